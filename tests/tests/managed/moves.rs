//! Running clusters that move to managed certificates, one host at a time.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    cluster::Cluster,
    polling::{PATIENCE, until},
};

use super::fleet::{Fleet, Invitation};
use crate::tls::site::{Site, failed, text};

/// The profile of the operator while the cluster moves. It has no token, like the cluster's clients so far.
const PROFILE: &str = "moving.toml";

/// Stops a host as an operator does, starts it with these flags, and waits until the next host may stop.
///
/// `status` itself fails in the first round, because only some hosts have the key of secrets yet.
async fn restart(fleet: &mut Fleet, number: u64, flags: &[&str]) -> Result<()> {
    fleet.cluster.host_mut(number)?.terminate(PATIENCE)?;
    // Without this flag, the move would close the cluster.
    fleet.start(number, &[flags, &["--insecure", "true"]].concat())?;
    fleet.until_connected(number, 3).await?;
    let question = format!("status --may-stop {}", number % 3 + 1);
    until("permission to stop the next host", PATIENCE, async || fleet.ask(number, &question).await.map(drop)).await
}

/// The first round: one host creates the CAs, and the others enroll. All get `flags` too.
async fn enroll_all(fleet: &mut Fleet, flags: &[&str]) -> Result<()> {
    let admin = fleet.file("admin");
    restart(fleet, 1, &[&["--create", text(&admin)], flags].concat()).await?;
    // Only an admin gets an invitation. The host still presents its former certificate, if it has had one.
    let former_ca = if fleet.file("trusted.pem").exists() { " --ca trusted.pem" } else { "" };
    let invite = format!("cluster invite --json{former_ca}");
    let invited = until("an invitation", PATIENCE, async || fleet.run_as("admin", 1, &invite).await?.json()).await?;
    let invitation = Invitation::from_json(&invited)?;
    for number in [2, 3] {
        restart(fleet, number, &[&["--join", invitation.token.as_str()], flags].concat()).await?;
    }
    Ok(())
}

/// Checks that the cluster has only managed certificates, and still the same members and open access.
async fn ensure_moved(fleet: &mut Fleet) -> Result<()> {
    fleet.profile = "admin";
    fleet.until_only_peer_ca(1, 1).await?;
    fleet.ask(2, "cluster rotate-ca").await?;
    restart(fleet, 3, &[]).await?;
    fleet.until_healthy(3, 3).await?;
    let ids: Vec<Value> = fleet.members(3).await?.iter().map(|host| host["host_id"].clone()).collect();
    ensure!(ids == [1, 2, 3], "{ids:?}");
    ensure!(fleet.ask(3, "whoami").await?["principal"] == "admin");
    let list = format!("machine list --json --timeout 30s --host {}", fleet.client_address(3)?);
    failed(&fleet.run(&list).await?, 3, &["accepts only TLS"])?;
    fleet.run(&format!("{list} --ca admin/ca.pem")).await?.json().map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_from_its_own_ca_and_keeps_its_names() -> Result<()> {
    let site = Site::start(3).await?;
    let old_ca = fs::read_to_string(site.client_ca())?;
    let mut fleet = Fleet::around(site.cluster)?;
    fs::write(fleet.file(PROFILE), "ca_file = 'trusted.pem'")?;
    fs::write(fleet.file("trusted.pem"), &old_ca)?;
    fleet.profile = PROFILE;
    enroll_all(&mut fleet, &[]).await?;

    fs::write(fleet.file("trusted.pem"), old_ca + &fs::read_to_string(fleet.file("admin/ca.pem"))?)?;
    for number in 1..=3 {
        let config = fleet.cluster.host(number)?.config();
        let settings = fs::read_to_string(&config)?;
        fs::write(config, settings.split_once("\n[tls]\n").context("no table for TLS")?.0)?;
        restart(&mut fleet, number, &[]).await?;
    }
    ensure_moved(&mut fleet).await?;
    let names: Vec<Value> = fleet.members(1).await?.iter().map(|host| host["certificate_name"].clone()).collect();
    ensure!(names == ["host-1", "host-2", "host-3"], "{names:?}");
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_from_no_tls() -> Result<()> {
    let mut fleet = Fleet::around(Cluster::start().await?)?;
    fs::write(fleet.file(PROFILE), "hosts = []")?;
    fleet.profile = PROFILE;
    failed(&fleet.run_as(PROFILE, 1, "cluster invite").await?, 1, &["managed certificates"])?;

    // The others could not talk to a host that begins with TLS at once.
    let admin = fleet.file("admin");
    fleet.cluster.host_mut(1)?.terminate(PATIENCE)?;
    fleet.start(1, &["--create", text(&admin)])?;
    fleet.expect_refusal(1, 2, &["was not moved", "tls.peer.plaintext"])?;
    fleet.start(1, &[])?;
    fleet.until_healthy(1, 3).await?;

    enroll_all(&mut fleet, &["--tls-peer-plaintext", "send", "--tls-client-plaintext", "accept"]).await?;
    fleet.profile = "admin";
    for flags in [&["--tls-peer-plaintext", "accept"][..], &[]] {
        for number in 1..=3 {
            restart(&mut fleet, number, flags).await?;
        }
    }
    ensure_moved(&mut fleet).await?;
    until("the names of the certificates", PATIENCE, async || {
        let members = fleet.members(1).await?;
        ensure!(members.iter().all(|host| host["certificate_name"] != ""), "{members:?}");
        Ok(())
    })
    .await?;
    fleet.cluster.passed()
}
