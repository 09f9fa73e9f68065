//! Rotations of the CAs: who keeps working, and who is locked out.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::{
    http,
    polling::{PATIENCE, until},
};

use super::fleet::Fleet;
use crate::tls::site::failed;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_names_a_host_that_is_off_and_ends_when_it_returns() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, "").await?;
    fleet.cluster.kill(3)?;
    let interrupted = fleet.spawn(1, "cluster rotate-ca")?;
    interrupted.until_printed("peer CA: waiting for host 3").await?;
    drop(interrupted);
    until("status to name the host", PATIENCE, async || {
        let status = fleet.run_as("admin", 1, "status").await?;
        ensure!(status.stdout.contains("earlier peer CA, because host 3 is down"), "{status:?}");
        Ok(())
    })
    .await?;

    let repeated = fleet.spawn(1, "cluster rotate-ca")?;
    repeated.until_printed("peer CA: before the next rotation, waiting for host 3").await?;
    ensure!(fleet.generation(1, "client").await? == 2 && fleet.generation(1, "peer").await? == 2);
    fleet.start(3, &[])?;
    let output = repeated.finish().await?;
    ensure!(output.contains("the new client CA (generation 3)") && output.contains("cluster profile"), "{output}");
    fleet.until_only_peer_ca(3, 3).await?;

    // Only new connections show that the hosts accept each other's new certificates.
    fleet.start(2, &[])?;
    fleet.until_healthy(2, 3).await?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_ca_is_rotated_again_and_again_while_a_host_is_off() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, "").await?;
    fleet.cluster.kill(3)?;
    for generation in [2, 3] {
        let ran = fleet.run_as("admin", 1, "cluster rotate-ca --clients").await?;
        let note = format!("(generation {generation}); host 3 will get it");
        ensure!(ran.code == 0 && ran.stdout.contains(&note), "{ran:?}");
    }
    fleet.start(3, &[])?;
    fleet.until_healthy(3, 3).await?;
    until("the returned host to use the new CA", PATIENCE, async || {
        let listed = fleet.ask(3, "cluster hosts").await?;
        let ca = &listed["authorities"]["client"];
        ensure!(ca["generation"] == 3 && ca["pending_hosts"] == serde_json::json!([]), "{ca}");
        Ok(())
    })
    .await?;
    fleet.cluster.passed()
}

/// The number of failed handshakes on the peer ports of the hosts 2 to 4.
async fn failed_handshakes(fleet: &Fleet) -> Result<u64> {
    let mut count = 0;
    for number in 2..=4 {
        count += fleet.metric(number, "telegraft_tls_handshakes_failed_total{port=\"peer\"}").await?;
    }
    Ok(count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_first_host_is_not_needed_for_rotations_and_returns_only_with_a_token() -> Result<()> {
    let mut fleet = Fleet::start_cluster(4, "").await?;
    fleet.ask(2, "cluster remove 1").await?;
    fleet.until_only_peer_ca(2, 2).await?;
    fleet.cluster.kill(1)?;
    let rotated = fleet.ask(2, "cluster rotate-ca").await?;
    ensure!(rotated["authorities"]["client"]["generation"] == 2, "{rotated}");
    fleet.until_only_peer_ca(2, 3).await?;

    let failures_before = failed_handshakes(&fleet).await?;
    fleet.start(1, &[])?;
    until("the refusal of the removed host", PATIENCE, async || {
        ensure!(failed_handshakes(&fleet).await? > failures_before);
        let ready = http::get(fleet.cluster.host(1)?.addresses().http, "/readyz").await?;
        ensure!(ready.status == 503, "{ready:?}");
        Ok(())
    })
    .await?;
    fleet.until_healthy(2, 3).await?;

    fleet.cluster.kill(1)?;
    let credentials = fleet.cluster.host(1)?.data_dir().join("credentials");
    fs::rename(&credentials, fleet.file("kept"))?;
    fleet.lose_disk(1)?;
    fs::rename(fleet.file("kept"), &credentials)?;
    let member = fleet.peer_address(2)?;
    fleet.start(1, &["--join", &member])?;
    fleet.until_logged(1, "its credentials are outdated").await?;
    ensure!(fleet.members(2).await?.len() == 3);

    let invitation = fleet.invite(2).await?;
    fleet.start(1, &["--join", &invitation.token])?;
    let returned = fleet.until_member(1).await?;
    ensure!(returned["host_id"] == 5, "{returned}");
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_profile_and_an_old_join_token_work_after_two_rotations() -> Result<()> {
    let mut fleet = Fleet::prepare(2, "").await?;
    fleet.create().await?;
    let invitation = fleet.invite(1).await?;
    for _ in 0..2 {
        fleet.ask(1, "cluster rotate-ca --clients").await?;
    }
    ensure!(fleet.generation(1, "client").await? == 3 && fleet.generation(1, "peer").await? == 1);
    fleet.start(2, &["--join", &invitation.token])?;
    fleet.until_member(2).await?;

    let first_ca = fs::read_to_string(fleet.file("admin/ca.pem"))?;
    until("a profile with only the new CA", PATIENCE, async || {
        fleet.ask(2, "cluster profile admin").await?;
        let profile: toml::Table = fs::read_to_string(fleet.file("admin/profile.toml"))?.parse()?;
        ensure!(profile["ca"].as_str().is_some_and(|ca| !ca.contains(first_ca.trim())), "it has the first CA");
        ensure!(profile["hosts"].as_array().is_some_and(|hosts| hosts.len() == 2), "it lacks a host");
        Ok(())
    })
    .await?;
    let profile: toml::Table = fs::read_to_string(fleet.file("admin/profile.toml"))?.parse()?;
    let ca = fs::read_to_string(fleet.file("admin/ca.pem"))?;
    ensure!(profile["ca"].as_str().map(str::trim) == Some(ca.trim()), "ca.pem differs from the profile's CA");
    fs::create_dir(fleet.file("other"))?;
    fs::write(fleet.file("other/ca.pem"), "of something else")?;
    failed(&fleet.run_as("admin", 1, "cluster profile other").await?, 2, &["name another folder"])?;
    let caller = fleet.run("whoami --profile admin --json --timeout 30s").await?.json()?;
    ensure!(caller["principal"] == "admin", "{caller}");
    failed(&fleet.run_as("admin", 1, "cluster profile admin/recovery.toml").await?, 2, &["another file"])?;
    fleet.cluster.passed()
}
