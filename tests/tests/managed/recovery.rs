//! Recovery files: a cluster that begins with one, as that of the Helm chart does, and a new file for a running cluster.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::{
    polling::{PATIENCE, until},
    process,
};

use super::fleet::{Fleet, LONG, QUICK_HEALING, ensure_private};
use crate::tls::site::{failed, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_with_one_recovery_file_form_one_cluster_and_replace_a_lost_volume() -> Result<()> {
    let mut fleet = Fleet::prepare(3, QUICK_HEALING).await?;
    fleet.run("cluster recovery-file recovery.toml --new --name shop --json").await?.json()?;
    fleet.profile = "recovery.toml";
    let file = fleet.file("recovery.toml");
    let peers = [fleet.peer_address(1)?, fleet.peer_address(2)?, fleet.peer_address(3)?].join(",");
    let hosts = [fleet.client_address(1)?, fleet.client_address(2)?, fleet.client_address(3)?].join(",");
    let flags = ["--recovery-file", text(&file), "--join", &peers];
    let init_once = format!("cluster init --once --profile recovery.toml --host {hosts} --timeout 90s --json");
    for number in 1..=3 {
        fleet.start(number, &flags)?;
    }
    let first = fleet.run(&init_once).await?.json()?;
    ensure!(first["created"] == true && first["name"] == "shop", "{first}");
    fleet.until_healthy(1, 3).await?;
    fleet.ask(1, "cluster rotate-ca").await?;

    // This is the host with which the command would create another cluster.
    fleet.lose_disk(1)?;
    fleet.start(1, &flags)?;
    let second = fleet.run(&init_once).await?.json()?;
    ensure!(second["created"] == false && second["cluster_id"] == first["cluster_id"], "{second}");
    until("the replacement of the first host", LONG, async || {
        let members = fleet.members(2).await?;
        ensure!(members.iter().any(|host| host["host_id"] == 4), "{members:?}");
        Ok(())
    })
    .await?;
    fleet.until_healthy(1, 3).await?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_recovery_file_ends_the_old_token_only_once_it_is_written() -> Result<()> {
    const OLD: &str = "admin/recovery.toml";
    let fleet = Fleet::start_cluster(1, "").await?;
    let old_text = fs::read_to_string(fleet.file(OLD))?;
    failed(&fleet.run_as(OLD, 1, "cluster recovery-file admin/recovery.toml").await?, 2, &["name a new file"])?;
    failed(&fleet.run_as(OLD, 1, "cluster recovery-file missing/new.toml").await?, 1, &["cannot write"])?;
    ensure!(fs::read_to_string(fleet.file(OLD))? == old_text);

    fleet.run_as(OLD, 1, "cluster recovery-file new.toml --json").await?.json()?;
    ensure_private(&fleet.file("new.toml"))?;
    until("the end of the old token", PATIENCE, async || {
        failed(&fleet.run_as(OLD, 1, "token list").await?, 1, &["UNAUTHENTICATED"])
    })
    .await?;

    // The profile gets a token of its own, and replaces no other.
    failed(&fleet.run_as("new.toml", 1, "cluster profile admin").await?, 2, &["name a new file"])?;
    let written = fleet.run_as("new.toml", 1, "cluster profile mine.toml --json").await?.json()?;
    ensure_private(&fleet.file("mine.toml"))?;
    let whoami = "whoami --profile mine.toml --json";
    let caller = until("the new token to count", PATIENCE, async || fleet.run(whoami).await?.json()).await?;
    ensure!(caller["principal"] == written["created_token"] && caller["grants"][0] == "admin", "{caller} {written}");
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_work_only_on_files_read_no_profile() -> Result<()> {
    let fleet = Fleet::start_cluster(1, "").await?;
    fleet.install_kv().await?;
    fleet.ask(1, "backup all.tar").await?;
    process::set_variable("TELEGRAFT_PROFILE", "missing.toml");
    for line in ["backup verify all.tar", "backup inspect all.tar", "cluster recovery-file other.toml --new"] {
        let ran = fleet.run(line).await?;
        ensure!(ran.code == 0, "{line}: {ran:?}");
    }
    failed(&fleet.run("backup second.tar").await?, 2, &["cannot read the profile"])?;
    failed(&fleet.run("cluster recovery-file bad.toml --new --name a/b").await?, 2, &["letters"])?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_fails_while_the_recovery_file_lacks_a_key_that_is_used() -> Result<()> {
    let fleet = Fleet::start_cluster(1, "").await?;
    let key_file = fleet.cluster.host(1)?.data_dir().join("credentials/secrets.key");
    let both_keys = format!("{}\n{}", "ab".repeat(32), fs::read_to_string(&key_file)?);
    let new_key_file = key_file.with_extension("edited");
    fs::write(&new_key_file, both_keys)?;
    fs::rename(&new_key_file, &key_file)?;
    fleet.until_done(1, "secret reencrypt").await?;
    until("the condition", PATIENCE, async || {
        failed(&fleet.run_as("admin", 1, "status").await?, 1, &["the recovery file lacks the key"])
    })
    .await?;

    let written = fleet.run_as("admin", 1, "cluster recovery-file new.toml").await?;
    ensure!(written.code == 0 && written.stdout.contains("hosts that start with `--recovery-file`"), "{written:?}");
    fleet.until_healthy(1, 1).await?;
    fleet.cluster.passed()
}
