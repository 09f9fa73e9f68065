//! The clusters in which 0.6.0 has halted a machine and damaged indexes (`tests/releases/damage.py`).

use std::{fs, process::Command};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use super::stored::{self, Release, ask, compare, wait_for_engine};

fn recording() -> Result<Release> {
    Release::open(&stored::folder().join("c7c4a982/damaged"))
}

/// The ids of the rows that a query finds.
async fn ids(host: &HostClient, machine: &str, query: &str) -> Result<Vec<i64>> {
    let output = ask(host, machine, &["sql", query, "--consistency", "linearizable"]).await?;
    Ok(output["rows"].as_array().context("no rows")?.iter().filter_map(|row| row["id"].as_i64()).collect())
}

async fn write(host: &HostClient, machine: &str, statement: &str) -> Result<Value> {
    ask(host, machine, &["sql", "--write", statement]).await
}

/// Waits until `status` names the duplicates, or no longer does.
async fn until_duplicates_are_named(host: &HostClient, are_named: bool) -> Result<()> {
    until("the status of the duplicates", PATIENCE, async || {
        let status = at(host, &["status", "--machine", "duplicates"]).await?;
        ensure!(status.stdout.contains("accounts_email on accounts (email)") == are_named, "{status:?}");
        Ok(())
    })
    .await
}

/// Checks that the machines of the cluster `silent` have all rows, and that their indexes find them.
async fn check_repaired(release: &Release, host: &HostClient) -> Result<()> {
    for (machine, reports) in release.reported["silent"]["machines"].as_object().context("no machines")? {
        compare(host, machine, reports).await?;
    }
    ensure!(ids(host, "main", "SELECT id FROM pages WHERE owner IN ('ada', 'eve')").await? == [1]);
    let keys = "SELECT id FROM readings INDEXED BY readings_hex WHERE printf('%#06x', code) = printf('%#06x', 255)";
    ensure!(ids(host, "expressions", keys).await? == [1]);
    until_duplicates_are_named(host, true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_one_delete_has_halted_everywhere_comes_back_by_one_command() -> Result<()> {
    let release = recording()?;
    let cluster = release.launch("halted").await?;
    let host = cluster.client(1)?;
    until("the status to name the command", PATIENCE, async || {
        let status = at(host, &["status"]).await?;
        ensure!(status.stdout.contains("--new-engine"), "{status:?}");
        at(host, &["--json", "machine", "resume", "main", "--new-engine"]).await?.json()
    })
    .await?;
    wait_for_engine(&cluster).await?;
    write(host, "main", "INSERT INTO pages VALUES (5, '/again', 'eve')").await?;
    for host in cluster.clients() {
        ensure!(ids(host, "main", "SELECT id FROM pages INDEXED BY pages_owner ORDER BY owner").await? == [2, 3, 4, 5]);
    }
    cluster.passed()
}

/// Replaces the scheduled backups of the machine `duplicates` by the one that the release has made after the damage.
fn keep_only_the_damaged_backup(release: &Release, archive: &str) -> Result<()> {
    let files = fs::read_dir(archive)?.flatten().map(|file| file.path());
    files.filter(|file| file.extension().is_some_and(|extension| extension == "tar")).try_for_each(fs::remove_file)?;
    let unpacked = tempfile::tempdir()?;
    let tar = |arguments: &[&str]| stored::run(Command::new("tar").args(arguments).current_dir(unpacked.path()));
    tar(&["-xf", &release.path("silent.tar")])?;
    let contents: Value = serde_json::from_slice(&fs::read(unpacked.path().join("contents.json"))?)?;
    let machines = contents["machines"].as_array().context("no machines")?;
    let machine = machines.iter().find(|machine| machine["name"] == "duplicates").context("no machine")?;
    // A cluster's backup has each module once, beside its machines.
    let backup = format!("machines/{}.tar", machine["entry"]);
    for module in fs::read_dir(unpacked.path().join("modules"))? {
        tar(&["-rf", &backup, &format!("modules/{}", module?.file_name().display())])?;
    }
    let origin = machine["origin"].as_str().context("no origin")?;
    fs::copy(
        unpacked.path().join(backup),
        format!("{archive}/2027-01-01T00-00-00Z-{origin}-{}.tar", machine["index"]),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_move_repairs_indexes_and_is_replayed_from_the_archive() -> Result<()> {
    let release = recording()?;
    let archive = release.path("silent/backups/duplicates");
    let mut plan = release.plan("silent")?;
    plan.tables += &format!("[backups]\nfolder = {:?}\nlog_interval = \"200ms\"\n", release.path("silent/backups"));
    let mut cluster = Cluster::prepare(plan).await?;
    for id in cluster.ids() {
        let host = cluster.host_mut(id)?;
        fs::rename(release.path(&format!("silent/host-{id}/data")), host.data_dir())?;
        host.start()?;
    }
    wait_for_engine(&cluster).await?;
    let host = cluster.client(1)?;
    check_repaired(&release, host).await?;
    // Duplicates must not stop a script that upgrades only a healthy cluster.
    ask(host, "duplicates", &["status"]).await?;
    ensure!(ids(host, "duplicates", "SELECT id FROM accounts WHERE email = 'ada@example.test'").await? == [1, 3]);
    let export = at(host, &["export", &release.path("refused.db"), "--machine", "duplicates"]).await?;
    ensure!(export.stderr.contains("export tables as CSV") && !export.stderr.contains("what to do"), "{export:?}");

    // The old index lacks row 1.
    let deletion = "DELETE FROM accounts WHERE id = (SELECT min(id) FROM accounts WHERE email = 'ada@example.test')";
    let deleted = write(host, "duplicates", deletion).await?;
    let index = deleted["index"].as_u64().with_context(|| format!("{deleted}"))?.to_string();
    until_duplicates_are_named(host, false).await?;
    until("the deletion to be replayed from a backup of the release", 2 * PATIENCE, async || {
        keep_only_the_damaged_backup(&release, &archive)?;
        at(host, &["--json", "restore", &archive, "--at", &index, "--into", "replayed"]).await?.json()
    })
    .await?;
    for machine in ["duplicates", "replayed"] {
        ensure!(ids(host, machine, "SELECT id FROM accounts WHERE email = 'ada@example.test'").await? == [3]);
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_verify_names_the_indexes_that_a_restore_repairs() -> Result<()> {
    let release = recording()?;
    let backup = release.path("silent.tar");
    let verified = telegraft(&["backup", "verify", &backup]).await?;
    ensure!(verified.code == 0 && verified.stderr.contains("A restore rebuilds them"), "{verified:?}");
    let reports = telegraft(&["--json", "backup", "verify", &backup]).await?.json()?["indexes"].take();
    let differing = |machine: &str| {
        let report = reports.as_array().into_iter().flatten().find(|report| report["machine"] == machine);
        report.map(|report| report["differing"].clone())
    };
    ensure!(differing("duplicates") == Some(json!(["accounts_email"])), "{reports}");
    ensure!(differing("expressions") != Some(json!([])) && differing("sound") == Some(json!([])), "{reports}");

    let cluster = release.start_from_backup("silent").await?;
    let host = cluster.client(1)?;
    check_repaired(&release, host).await?;
    let repaired = release.path("repaired.tar");
    ask(host, "duplicates", &["backup", &repaired]).await?;
    let verified = telegraft(&["backup", "verify", &repaired]).await?;
    ensure!(verified.code == 0 && verified.stderr.contains("have duplicate keys: accounts_email"), "{verified:?}");
    ensure!(!verified.stderr.contains("differ"), "{verified:?}");
    cluster.passed()
}
