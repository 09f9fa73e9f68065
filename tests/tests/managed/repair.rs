//! Members that have lost their disk, their log or their credentials.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::polling::until;

use super::fleet::{Fleet, LONG, QUICK_HEALING};
use crate::tls::site::{failed, text};

/// Waits until host 3 has joined again as host 4, and the cluster is healthy.
async fn until_replaced(fleet: &Fleet) -> Result<()> {
    until("a new member", LONG, async || {
        let members = fleet.members(1).await?;
        ensure!(members.iter().any(|host| host["host_id"] == 4), "{members:?}");
        Ok(())
    })
    .await?;
    fleet.until_healthy(3, 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_a_new_disk_returns_with_a_token_and_its_old_disk_becomes_worthless() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, "").await?;
    fleet.install_kv().await?;
    fleet.put(1, "before").await?;
    fleet.lose_disk(3)?;
    let invitation = fleet.invite(1).await?;
    fleet.start(3, &["--join", &invitation.token])?;
    fleet.until_logged(3, "telegraft cluster replace 3").await?;
    fleet.until_done(1, "cluster replace 3").await?;
    until_replaced(&fleet).await?;
    fleet.expect_key(3, "before").await?;
    fleet.until_only_peer_ca(1, 2).await?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_a_damaged_log_replaces_itself_without_a_token() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, QUICK_HEALING).await?;
    let before = fleet.until_member(3).await?;
    fleet.cluster.kill(3)?;
    let data = fleet.cluster.host(3)?.data_dir();
    fs::remove_file(data.join("log/CURRENT"))?;
    fleet.start(3, &[])?;
    until_replaced(&fleet).await?;
    let after = fleet.until_member(3).await?;
    ensure!(after["certificate_name"] == before["certificate_name"], "{before} became {after}");
    ensure!(data.join("replaced-3").exists());
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_credentials_keeps_its_data_and_gets_them_again() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, "").await?;
    let invitation = fleet.invite(1).await?;
    for number in [3, 1] {
        let before = fleet.until_member(number).await?;
        fleet.cluster.kill(number)?;
        fs::remove_dir_all(fleet.cluster.host(number)?.data_dir().join("credentials"))?;
        fleet.start(number, &[])?;
        fleet.expect_refusal(number, 1, &["cannot start without its credentials", "cluster invite"])?;
        if number == 1 {
            // The first host has the recovery file, in the folder of `--create`.
            fleet.start_to_create()?;
        } else {
            fleet.start(number, &["--join", &invitation.token])?;
        }
        fleet.until_healthy(number, 3).await?;
        let after = fleet.until_member(number).await?;
        let is_same = after["host_id"] == number && after["certificate_name"] == before["certificate_name"];
        ensure!(is_same, "{before} became {after}");
    }
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_repair_of_a_host_and_its_vacancy_advise_an_invitation() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, "").await?;
    fleet.cluster.kill(3)?;
    let config = fleet.cluster.host(3)?.config();
    let line = format!("host repair --replace --yes --config {}", text(&config));
    until("the repair", LONG, async || {
        let ran = fleet.run_as("admin", 1, &line).await?;
        ensure!(ran.code == 0 && ran.stdout.contains("a token from `telegraft cluster invite`"), "{ran:?}");
        Ok(())
    })
    .await?;
    until("the vacancy", LONG, async || {
        failed(&fleet.run_as("admin", 1, "status").await?, 1, &["`telegraft cluster invite` prints its token"])
    })
    .await?;

    let invitation = fleet.invite(1).await?;
    fleet.start(3, &["--join", &invitation.token])?;
    until_replaced(&fleet).await?;
    fleet.cluster.passed()
}
