//! The *gate*: a project whose public route the operator closes during a fault, and whose secret is rotated.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use telegraft_fixtures::inbox;
use tokio::{task::JoinSet, time::sleep};

use super::{
    desk::{send, send_signed},
    episode::Episode,
    hosts::REVOCATION_TIME,
    operator::Operator,
};
use crate::plan::Feature;

const DOMAIN: &str = "gate.localhost";
const OLD_SECRET: &str = "the-secret-that-has-leaked";
const SET_SECRET: &str = "secret set hook --machine gate --for-routes --file gate.secret";
const PROJECT: &str = r#"name = "gate"
machines.gate = { module = "inbox.wasm", secrets.hook = {} }
routes."POST /hook/{sender}" = { method = "Take", public = true, signature = { scheme = "standard", secret = "hook" } }
"#;
const OPEN_ROUTE: &str = r#"routes."GET /show" = { method = "Show", public = true }"#;

fn write_files(route: &str, secret: &str) -> Result<()> {
    fs::create_dir_all("gate")?;
    fs::write("gate/inbox.wasm", inbox(b'A', b'a'))?;
    fs::write("gate/telegraft.toml", format!("{PROJECT}{route}"))?;
    Ok(fs::write("gate.secret", secret)?)
}

/// Calls the route without a token, and sends a new webhook with the old secret.
async fn knock(host: u8, now: Duration) -> (Result<String>, Result<String>) {
    let id = format!("gate/{host}-{}", now.as_micros());
    tokio::join!(send(host, DOMAIN, "GET /show", &[], ""), send_signed(host, DOMAIN, OLD_SECRET, &id))
}

/// What a command has taken back must stop working on every host, while the fault lasts.
pub async fn close_route(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, cast, .. } = episode;
    write_files(OPEN_ROUTE, OLD_SECRET)?;
    operator.insist(SET_SECRET).await?;
    operator.insist("deploy gate").await?;
    for host in hosts.members() {
        let is_open = async || {
            let (shown, taken) = knock(host, stage.now()).await;
            shown.and(taken)
        };
        stage.until("a host does not serve the deployment", is_open).await?;
    }
    let needs_token = hosts.requires_access() && stage.one_in(2);
    write_files(
        &if needs_token { OPEN_ROUTE.replace("true", "false") } else { String::new() },
        "the-secret-that-is-new",
    )?;

    episode.with_fault(stage.pause(0..4_000)).await?;
    let is_closed = operator.attempt(cast.terminal, "deploy gate").await?.is_done;
    let is_rotated = operator.attempt(cast.terminal, SET_SECRET).await?.is_done;
    sleep(REVOCATION_TIME).await;
    let (mut knocks, now) = (JoinSet::new(), stage.now());
    for host in hosts.members() {
        knocks.spawn_local(async move { (host, knock(host, now).await) });
    }
    for (host, (shown, taken)) in knocks.join_all().await {
        ensure!(!is_closed || shown.is_err(), "a closed route still works at host {host}");
        ensure!(!is_rotated || taken.is_err(), "a rotated secret still works at host {host}");
    }
    if is_closed && is_rotated {
        stage.occurs(Feature::ClosedRoute);
    }
    episode.end_fault().await?;
    operator.insist(SET_SECRET).await?;
    operator.insist("deploy gate").await.map(drop)
}
