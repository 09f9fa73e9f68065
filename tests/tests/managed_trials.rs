//! Managed certificates after a mistake, a second fault, or a long time.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::{
    cluster::Cluster,
    polling::{PATIENCE, until},
};

use crate::{
    managed::fleet::{Fleet, LONG, QUICK_HEALING},
    tls::site::{failed, text},
};

/// The profile of the operator of a cluster without TLS and access control.
const OPEN_PROFILE: &str = "open.toml";
/// The flags of the first round in which such a cluster moves to TLS.
const FIRST_ROUND: [&str; 4] = ["--tls-peer-plaintext", "send", "--tls-client-plaintext", "accept"];

async fn start_open_cluster() -> Result<Fleet> {
    let mut fleet = Fleet::around(Cluster::start().await?)?;
    fs::write(fleet.file(OPEN_PROFILE), "hosts = []")?;
    fleet.profile = OPEN_PROFILE;
    fleet.until_healthy(1, 3).await?;
    Ok(fleet)
}

fn start_in_first_round(fleet: &mut Fleet, number: u64, flag: &str, value: &str) -> Result<()> {
    let mut flags = vec![flag, value];
    flags.extend(FIRST_ROUND);
    fleet.start(number, &flags)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_replaces_itself_after_all_hosts_in_its_old_token_are_gone() -> Result<()> {
    let mut fleet = Fleet::prepare(4, QUICK_HEALING).await?;
    fleet.create().await?;
    let old = fleet.invite(1).await?;
    fleet.grow_to(4).await?;
    fleet.ask(2, "cluster remove 1").await?;
    fleet.until_only_peer_ca(2, 2).await?;
    fleet.cluster.kill(1)?;
    fleet.until_healthy(2, 3).await?;

    fleet.cluster.kill(3)?;
    fs::remove_file(fleet.cluster.host(3)?.data_dir().join("log/CURRENT"))?;
    fleet.start(3, &["--join", &old.token])?;
    until("the successor", LONG, async || {
        let members = fleet.members(2).await?;
        ensure!(members.iter().any(|host| host["host_id"] == 5), "{members:?}");
        Ok(())
    })
    .await?;
    fleet.until_healthy(3, 3).await?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_creation_that_fails_again_and_again_leaves_no_more_files() -> Result<()> {
    let mut fleet = Fleet::prepare(1, "").await?;
    fs::create_dir_all(fleet.file("admin/profile.toml.new"))?;
    for _ in 0..3 {
        fleet.start_to_create()?;
        fleet.expect_refusal(1, 1, &["cannot write"])?;
    }
    let file_count = fs::read_dir(fleet.cluster.host(1)?.data_dir().join("credentials"))?.count();
    ensure!(file_count == 2, "{file_count} files");
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_move_is_not_completed_without_the_operators_files() -> Result<()> {
    let mut fleet = start_open_cluster().await?;
    let admin = fleet.file("admin");
    fs::create_dir_all(admin.join("profile.toml.new"))?;
    fleet.cluster.host_mut(1)?.terminate(PATIENCE)?;
    start_in_first_round(&mut fleet, 1, "--create", text(&admin))?;
    fleet.expect_refusal(1, 1, &["cannot write"])?;

    fleet.start(1, &FIRST_ROUND)?;
    fleet.expect_refusal(1, 2, &["was interrupted", "To do without them, remove"])?;
    fs::remove_dir_all(fleet.cluster.host(1)?.data_dir().join("credentials"))?;
    fleet.start(1, &[])?;
    fleet.until_healthy(1, 3).await?;
    failed(&fleet.run_as(OPEN_PROFILE, 1, "cluster invite").await?, 1, &["managed certificates"])?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_has_begun_a_second_move_enrolls_with_a_token() -> Result<()> {
    let mut fleet = start_open_cluster().await?;
    let admin = fleet.file("admin");
    let second = fleet.file("second");
    fleet.cluster.host_mut(3)?.terminate(PATIENCE)?;
    fleet.cluster.host_mut(1)?.terminate(PATIENCE)?;
    start_in_first_round(&mut fleet, 1, "--create", text(&admin))?;
    fleet.profile = "admin";
    let invitation = fleet.invite(1).await?;

    // This host's copy of the directory has no CAs yet.
    start_in_first_round(&mut fleet, 3, "--create", text(&second))?;
    fleet.until_logged(3, "this host is up").await?;
    start_in_first_round(&mut fleet, 3, "--join", &invitation.token)?;
    fleet.until_logged(3, "this host has enrolled").await?;
    let read_keys =
        |number| anyhow::Ok(fs::read(fleet.cluster.host(number)?.data_dir().join("credentials/secrets.key"))?);
    ensure!(read_keys(3)? == read_keys(1)?, "the hosts have different keys of secrets");
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_the_majority_needs_is_told_to_use_the_recovery_file() -> Result<()> {
    let mut fleet = Fleet::start_cluster(2, "").await?;
    let invitation = fleet.invite(1).await?;
    fleet.cluster.host_mut(2)?.terminate(PATIENCE)?;
    fs::remove_dir_all(fleet.cluster.host(2)?.data_dir().join("credentials"))?;
    fleet.start(2, &["--join", &invitation.token])?;
    fleet.until_logged(2, "start it with `--recovery-file` instead of the token").await?;

    let recovery_file = fleet.file("admin/recovery.toml");
    fleet.start(2, &["--recovery-file", text(&recovery_file)])?;
    fleet.until_healthy(2, 2).await?;
    fleet.cluster.passed()
}
