//! What an open host serves under a project's domain, which a proxy may have made public.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use telegraft_fixtures::BOARD;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    http,
    polling::{PATIENCE, until},
};

const PROJECT: &str = "name = 'desk'\ndomains = ['desk.test']\nmachines.front.module = 'board.wasm'\n";
const DOMAIN: (&str, &str) = ("host", "desk.test");
const LIST: &str = "telegraft.v1.Machines/List";

async fn deploy(cluster: &Cluster, tables: &str) -> Result<()> {
    let folder = cluster.folder()?;
    fs::write(folder.join("board.wasm"), BOARD)?;
    fs::write(folder.join("telegraft.toml"), format!("{PROJECT}{tables}"))?;
    at(cluster.client(1)?, &["--json", "deploy", &folder.to_string_lossy()]).await?.json().map(drop)
}

/// Waits until a call about the machine `front` gets this status.
async fn expect_status(cluster: &Cluster, method: &str, headers: &[(&str, &str)], status: u16) -> Result<()> {
    let mut headers = [headers, &[("content-type", "application/json"), ("telegraft-machine", "front")]].concat();
    if !headers.contains(&DOMAIN) {
        headers.push(("host", "127.0.0.1"));
    }
    until(&format!("{status} for {method}"), PATIENCE, async || {
        let page = http::send(cluster.client(1)?.address(), &format!("POST /{method}"), &headers, "{}").await?;
        ensure!(page.status == status, "{page:?}");
        Ok(())
    })
    .await
}

async fn bearer(cluster: &Cluster, role: &str) -> Result<String> {
    let created = at(cluster.client(1)?, &["--json", "token", "create", role, "--role", role]).await?.json()?;
    Ok(format!("Bearer {}", created["token"].as_str().context("no token")?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administration_under_a_domain_needs_a_permission() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    deploy(&cluster, "").await?;
    expect_status(&cluster, "board.v1.Board/Look", &[DOMAIN], 200).await?;
    expect_status(&cluster, LIST, &[], 200).await?;
    for method in [LIST, "telegraft.v1.Machines/Drop", "telegraft.v1.Access/CreateToken", "telegraft.v1.Templates/Set"]
    {
        expect_status(&cluster, method, &[DOMAIN], 401).await?;
        expect_status(&cluster, method, &[("origin", "http://desk.test")], 401).await?;
    }
    expect_status(&cluster, LIST, &[DOMAIN, ("authorization", &bearer(&cluster, "write").await?)], 403).await?;
    expect_status(&cluster, LIST, &[DOMAIN, ("authorization", &bearer(&cluster, "admin").await?)], 200).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rules_for_visitors_hold_under_a_domain() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    deploy(&cluster, "[visitors]\nmethods.front = ['Look']\n").await?;
    expect_status(&cluster, "board.v1.Board/Look", &[DOMAIN], 200).await?;
    expect_status(&cluster, "board.v1.Board/Audit", &[DOMAIN], 401).await?;
    expect_status(&cluster, "board.v1.Board/Audit", &[], 200).await?;
    cluster.passed()
}
