//! Uses what a release has left of its cluster `managed`: credentials folders with rotated CAs, stored settings, a
//! profile, and a recovery file.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_disk::{SYSTEM_VARIABLE, Slot, System};
use telegraft_tests::{built, process::set_variable};

use super::stored::{Release, compare_output, items};
use crate::{
    managed::fleet::Fleet,
    tls::site::{failed, text},
};

/// Prepares hosts, and gives their operator the release's folder `admin`. A CA lasts for ten years, and these files for
/// longer, so all hosts and commands get a clock that shows the time of the recording.
async fn prepare(release: &Release, host_count: u64) -> Result<Fleet> {
    let fleet = Fleet::prepare(host_count, "").await?;
    fs::rename(release.path("managed/admin"), fleet.file("admin"))?;
    let system_file = fleet.file("system");
    System::of(&system_file)?.set(Slot::ClockAheadS, release.clock_offset_s("managed")?)?;
    set_variable(SYSTEM_VARIABLE, text(&system_file));
    set_variable("LD_PRELOAD", text(&built::find("examples/libsystem_preload.so")?));
    Ok(fleet)
}

/// Checks the data, the records and the effect of the stored settings, through the first host.
async fn check(release: &Release, fleet: &Fleet) -> Result<()> {
    let reported = &release.reported["managed"];
    fleet.expect_key(1, "a").await?;
    for report in items(&reported["records"])? {
        let words: Vec<&str> = items(&report["arguments"])?.iter().filter_map(Value::as_str).collect();
        compare_output(&fleet.until_done(1, &words.join(" ")).await?, report)?;
    }
    assert_eq!(fleet.generation(1, "client").await?, 2);

    let large_put = format!(r#"call Put {{"key":"large","value":"{}"}}"#, "AAAA".repeat(25_000));
    failed(&fleet.run_as("admin", 1, &large_put).await?, 1, &["payload_bytes_max"])?;

    // An application that has only the first CA verifies the hosts, and needs its token.
    let get = format!(r#"call Get {{"key":"a"}} --ca admin/ca.pem --host {}"#, fleet.client_address(1)?);
    failed(&fleet.run(&get).await?, 1, &["UNAUTHENTICATED"])?;
    fs::write(fleet.file("ada.token"), reported["token"].as_str().context("no token")?)?;
    let got = fleet.run(&format!("{get} --token-file ada.token --json")).await?.json()?;
    ensure!(got["reply"]["value"] == "cmVk", "{got}");
    fleet.put(1, "b").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_keep_their_cas_and_stored_settings() -> Result<()> {
    for release in Release::with_cluster("managed")? {
        let mut fleet = prepare(&release, 3).await?;
        // The hosts have other addresses now, and must find each other.
        let peers = [fleet.peer_address(1)?, fleet.peer_address(2)?, fleet.peer_address(3)?].join(",");
        for number in 1..=3 {
            let data_dir = fleet.cluster.host(number)?.data_dir();
            fs::rename(release.path(&format!("managed/host-{number}/data")), data_dir)?;
            fleet.start(number, &["--join", &peers])?;
        }
        fleet.until_healthy(1, 3).await?;
        check(&release, &fleet).await?;
        fleet.ask(1, "cluster rotate-ca").await?;
        fleet.until_only_peer_ca(1, 3).await?;
        fleet.expect_key(3, "b").await?;
        fleet.cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_file_and_the_backups_bring_back_the_cluster() -> Result<()> {
    for release in Release::with_cluster("managed")? {
        let mut fleet = prepare(&release, 1).await?;
        let recovery_file = fleet.file("admin/recovery.toml");
        fs::rename(release.path("managed/backups"), fleet.file("backups"))?;
        fleet.start(1, &["--recovery-file", text(&recovery_file)])?;
        fleet.until_logged(1, "belongs to no cluster yet").await?;
        fleet.run_as("admin/recovery.toml", 1, "cluster init --from backups --json").await?.json()?;
        check(&release, &fleet).await?;
        fleet.cluster.passed()?;
    }
    Ok(())
}
