//! Uses what a release has left in its cluster `shops`: bundles, a named migration, and a module that imports WASI.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::at,
};

use super::stored::{Release, ask, compare};
use crate::{
    backups::scheduled::{expect, files},
    tls::site::failed,
};

async fn compare_machines(release: &Release, host: &HostClient) -> Result<()> {
    for (machine, reports) in release.reported["shops"]["machines"].as_object().context("no machines")? {
        compare(host, machine, reports).await?;
    }
    Ok(())
}

async fn select(host: &HostClient, machine: &str, query: &str) -> Result<Value> {
    Ok(ask(host, machine, &["sql", query, "--consistency", "linearizable"]).await?["rows"].take())
}

/// The module gets a later time and another random number from WASI than in the release's three writes.
async fn check_wasi_module(host: &HostClient) -> Result<()> {
    ask(host, "main", &["request", "stamps/add", "--raw", ""]).await?;
    let query = "SELECT count(DISTINCT time_ns) AS times, count(DISTINCT random) AS numbers FROM stamps";
    assert_eq!(select(host, "main", query).await?, json!([{ "times": 4, "numbers": 4 }]));
    Ok(())
}

/// `spa` has run the migration `massage`. The merged module lists `yoga` before that one.
async fn check_named_migrations(release: &Release, host: &HostClient) -> Result<()> {
    let merged = release.path("merged.wasm");
    let other_branch = release.path("other-branch.wasm");
    let mut module = fs::read(&merged)?;
    while let Some(start) = module.windows("massage".len()).position(|part| part == b"massage") {
        module[start..start + "pilates".len()].copy_from_slice(b"pilates");
    }
    fs::write(&other_branch, module)?;
    let refused = at(host, &["module", "activate", &other_branch, "--machine", "spa"]).await?;
    failed(&refused, 1, &["massage", "has run, and this version does not have it"])?;

    ask(host, "spa", &["module", "activate", &merged]).await?;
    let names = select(host, "spa", "SELECT name FROM telegraft_migrations ORDER BY position").await?;
    assert_eq!(names, json!([{ "name": "massage" }, { "name": "yoga" }]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wasi_module_and_named_migrations_go_on() -> Result<()> {
    for release in Release::with_cluster("shops")? {
        let cluster = release.start("shops").await?;
        let host = cluster.client(1)?;
        compare_machines(&release, host).await?;
        check_wasi_module(host).await?;
        check_named_migrations(&release, host).await?;
        cluster.passed()?;
    }
    Ok(())
}

/// The replay also repeats the writes that have read WASI's clock and random numbers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_are_only_in_bundles_are_restored() -> Result<()> {
    for release in Release::with_cluster("shops")? {
        let backups = release.path("shops/backups");
        ensure!(!files(Path::new(&backups), ".bundle").is_empty(), "the release has written no bundle");
        expect(&["backup", "verify", &backups], 0, "all backups are complete and undamaged").await?;
        let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
        let host = cluster.client(1)?;
        at(host, &["--json", "restore", &backups, "--all"]).await?.json()?;
        compare_machines(&release, host).await?;
        cluster.passed()?;
    }
    Ok(())
}
