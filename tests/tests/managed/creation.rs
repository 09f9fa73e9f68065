//! `serve --create`: the first cluster, and starts that are repeated or interrupted.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use telegraft_tests::{
    http,
    polling::{PATIENCE, stretched},
};

use super::fleet::{Fleet, ensure_private};
use crate::tls::site::failed;

/// The contents of the files that `--create` writes.
fn admin_files(fleet: &Fleet) -> Result<Vec<String>> {
    let read = |name: &str| anyhow::Ok(fs::read_to_string(fleet.file("admin").join(name))?);
    ["profile.toml", "ca.pem", "recovery.toml"].into_iter().map(read).collect()
}

/// Checks that a host serves only callers with TLS and a token, and its probes without.
async fn ensure_closed(fleet: &Fleet, number: u64) -> Result<()> {
    let list = format!("machine list --timeout 30s --host {}", fleet.client_address(number)?);
    failed(&fleet.run(&list).await?, 3, &["accepts only TLS"])?;
    failed(&fleet.run(&format!("{list} --ca admin/ca.pem")).await?, 1, &["UNAUTHENTICATED"])?;
    let probe = http::get(fleet.cluster.host(number)?.addresses().http, "/livez").await?;
    ensure!(probe.status == 200, "{probe:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_commands_make_a_cluster_with_tls_and_access_control() -> Result<()> {
    let mut fleet = Fleet::prepare(3, "").await?;
    fleet.create().await?;
    ensure_closed(&fleet, 1).await?;
    let invited = fleet.run("--profile ./admin/profile.toml cluster invite --timeout 30s").await?;
    let token = invited.stdout.trim_end();
    ensure!(invited.code == 0 && token.starts_with("tgj_") && !token.contains(char::is_whitespace), "{invited:?}");
    for advice in ["serve --join TOKEN", "token revoke invitation-", "loopback"] {
        ensure!(invited.stderr.contains(advice), "{invited:?}");
    }
    for number in [2, 3] {
        fleet.start(number, &["--join", token])?;
    }
    fleet.until_healthy(1, 3).await?;
    ensure_closed(&fleet, 3).await?;
    ensure_private(&fleet.file("admin/profile.toml"))?;
    ensure_private(&fleet.file("admin/recovery.toml"))?;
    ensure_private(&fleet.cluster.host(2)?.data_dir().join("credentials"))?;

    fs::create_dir(fleet.file("shop"))?;
    fs::write(fleet.file("shop/kv.wasm"), telegraft_modules::KV)?;
    let project = "name = 'shop'\nmachines.shop.module = 'kv.wasm'\nenvironments.live.profile = '../admin'";
    fs::write(fleet.file("shop/telegraft.toml"), project)?;
    fleet.run("deploy shop --env live --json --timeout 90s").await?.json()?;
    fleet.until_done(2, r#"call kv.v1.Kv/Put {"key":"color","value":"cmVk"} --machine shop"#).await?;
    let read =
        fleet.until_done(3, r#"call kv.v1.Kv/Get {"key":"color"} --machine shop --consistency linearizable"#).await?;
    ensure!(read["reply"]["value"] == "cmVk", "{read}");

    let shown = fleet.run_as("admin", 1, "cluster hosts").await?;
    ensure!(shown.stdout.contains("peer CA: generation 1, valid until"), "{shown:?}");
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_creation_changes_nothing_and_makes_no_second_cluster() -> Result<()> {
    let mut fleet = Fleet::start_cluster(1, "").await?;
    fleet.ask(1, "token create ada --role read").await?;
    let files = admin_files(&fleet)?;
    fleet.create().await?;
    ensure!(admin_files(&fleet)? == files, "a member has written its files again");

    // The operator has taken the files to a safe place.
    fs::rename(fleet.file("admin"), fleet.file("safe"))?;
    fleet.profile = "safe";
    fleet.create().await?;
    ensure!(!fleet.file("admin").exists(), "a member has made new files");
    let tokens = fleet.until_done(1, "token list").await?;
    ensure!(tokens.to_string().contains("\"ada\""), "{tokens}");

    fs::rename(fleet.file("safe"), fleet.file("admin"))?;
    fleet.lose_disk(1)?;
    fleet.start_to_create()?;
    fleet.expect_refusal(1, 2, &["a cluster was created before", "--recovery-file"])?;
    ensure!(admin_files(&fleet)? == files, "the files of the lost cluster were overwritten");
    fleet.cluster.passed()
}

/// Checks that the next start completes a creation, with files that fit the cluster. Then removes both.
async fn complete_and_remove(fleet: &mut Fleet) -> Result<()> {
    fleet.create().await?;
    let caller = fleet.run_as("admin/recovery.toml", 1, "whoami --json").await?.json()?;
    ensure!(caller["principal"] == "recovery", "{caller}");
    fleet.lose_disk(1)?;
    Ok(fs::remove_dir_all(fleet.file("admin"))?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_creation_is_completed_by_the_next_start() -> Result<()> {
    let mut fleet = Fleet::prepare(1, "").await?;
    // A folder in the place of a file ends the host exactly before that file.
    for name in ["profile.toml.new", "ca.pem.new", "recovery.toml.new"] {
        let obstacle = fleet.file("admin").join(name);
        fs::create_dir_all(&obstacle)?;
        fleet.start_to_create()?;
        fleet.expect_refusal(1, 1, &["cannot write"])?;
        fs::remove_dir(obstacle)?;
        complete_and_remove(&mut fleet).await?;
    }

    let data = fleet.cluster.host(1)?.data_dir();
    for sign in [fleet.file("admin/recovery.toml"), data.join("identity"), data.join("directory")] {
        fleet.start_to_create()?;
        let started_at = Instant::now();
        // The usual interval of polling would let the host get much further.
        while !sign.exists() {
            ensure!(started_at.elapsed() < stretched(PATIENCE), "{} does not appear", sign.display());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        fleet.cluster.kill(1)?;
        complete_and_remove(&mut fleet).await?;
    }
    fleet.cluster.passed()
}
