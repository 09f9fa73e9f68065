//! The *gate*: a project whose public route the operator closes during a fault, and whose secrets are rotated. Another
//! of its routes is flooded.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use telegraft_fixtures::inbox;
use tokio::{task::JoinSet, time::sleep};

use super::{
    desk::{send, send_signed},
    episode::Episode,
    hosts::REVOCATION_TIME,
    operator::Operator,
    outside::Outside,
    overlap::Overlap,
    stage::Stage,
};
use crate::plan::Feature;

const DOMAIN: &str = "gate.localhost";
const OLD_SECRET: &str = "the-secret-that-has-leaked";
const SET_SECRET: &str = "secret set hook --machine gate --for-routes --file gate.secret";
const PROJECT: &str = r#"name = "gate"
machines.gate = { module = "inbox.wasm", secrets.hook = {}, secrets.overlap = {} }
routes."POST /hook/{sender}" = { method = "Take", public = true, signature = { scheme = "standard", secret = "hook" } }
routes."POST /hook/overlap" = { method = "Keep", public = true, signature = { scheme = "standard", secret = "overlap" } }
routes."GET /letters" = { method = "List", public = true, rate = 2 }
"#;
/// The rate of `/letters`.
const RATE: u64 = 2;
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

/// One caller behind a proxy exceeds a route's rate. A fault may fail the request of another one, but the rate may not.
async fn flood(stage: &Stage, host: u8) -> Result<()> {
    let ask = move |caller: &'static str| async move {
        send(host, DOMAIN, "GET /letters", &[("x-forwarded-for", caller)], "").await
    };
    let is_limited =
        |answer: &Result<String>| answer.as_ref().is_err_and(|error| error.to_string().contains("requests per second"));
    let mut requests = JoinSet::new();
    let began = stage.now();
    for _ in 0..5 * RATE {
        requests.spawn_local(ask("192.0.2.1"));
    }
    let answers = requests.join_all().await;
    let served = answers.iter().flatten().count() as u64;
    let taken = stage.now().saturating_sub(began);
    // A route may be two seconds ahead of its rate.
    ensure!(served <= RATE * (taken.as_secs() + 3), "host {host} has served {served} of a flood in {taken:.1?}");
    let other = ask("192.0.2.2").await;
    ensure!(!is_limited(&other), "one caller has used up a route's rate at host {host}");
    if other.is_ok() && answers.iter().any(is_limited) {
        stage.occurs(Feature::SharedRate);
    }
    Ok(())
}

/// Opens the gate, and closes it while an overlap runs out.
pub async fn close_route(episode: &Episode<'_>, operator: &Operator, outside: &Outside) -> Result<()> {
    open(episode, operator).await?;
    if !episode.hosts.knows_proxies() {
        return close(episode, operator).await;
    }
    let overlap = Overlap::begin(episode, operator, outside, DOMAIN).await?;
    tokio::try_join!(Box::pin(close(episode, operator)), overlap.watch())?;
    overlap.finish(operator).await
}

/// Deploys the open route. A host that serves it has both secrets, and has used nothing of the rates.
async fn open(Episode { stage, hosts, .. }: &Episode<'_>, operator: &Operator) -> Result<()> {
    Overlap::prepare(operator).await?;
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
    Ok(())
}

/// What a command has taken back must stop working on every host, while the fault lasts.
async fn close(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, cast, .. } = episode;
    let needs_token = hosts.requires_access() && stage.one_in(2);
    write_files(
        &if needs_token { OPEN_ROUTE.replace("true", "false") } else { String::new() },
        "the-secret-that-is-new",
    )?;

    episode.with_fault(stage.pause(0..4_000)).await?;
    if hosts.knows_proxies() {
        flood(stage, stage.pick(&hosts.members())).await?;
    }
    let is_closed = operator.attempt(cast.terminal, "deploy gate").await?.is_done;
    let is_rotated = operator.attempt(cast.terminal, SET_SECRET).await?.is_done;
    sleep(REVOCATION_TIME).await;
    let mut knocks = JoinSet::new();
    let now = stage.now();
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
