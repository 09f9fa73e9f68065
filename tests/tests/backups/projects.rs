//! Restores of projects: the revision of the restore's moment, without the routes that were closed since.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use telegraft_fixtures::inbox;
use telegraft_tests::{
    cluster::Cluster,
    http,
    polling::{PATIENCE, until},
};

use super::site::Site;

/// Deploys a version of the module and of the page, with routes that are public or not. Returns when the backups have
/// it.
async fn deploy(site: &Site, cluster: &Cluster, version: u8, routes: &[(&str, bool)]) -> Result<()> {
    let mut file =
        "name = 'desk'\ndomains = ['desk.test']\npage.folder = 'page'\nmachines.main.module = 'm.wasm'\n".to_owned();
    for (path, public) in routes {
        file += &format!("routes.'GET {path}' = {{ machine = 'main', method = 'Show', public = {public} }}\n");
    }
    fs::create_dir_all(site.file("desk/page"))?;
    fs::write(site.file("desk/telegraft.toml"), file)?;
    fs::write(site.file("desk/m.wasm"), inbox(version, b'a'))?;
    fs::write(site.file("desk/page/index.html"), [version])?;
    // Records that have the token have the deployment.
    site.sh(cluster, &format!("telegraft deploy desk; telegraft token create after-{version} --role read")).await?;
    site.until_saved(cluster, u64::from(version - b'A') + 1).await
}

async fn until_first_version_is_served(cluster: &Cluster) -> Result<()> {
    let address = cluster.client(1)?.address();
    until("the earlier page and routes", PATIENCE, async || {
        for (path, status) in [("/", 200), ("/open", 200), ("/guarded", 401), ("/closed", 404), ("/added", 404)] {
            let page = http::send(address, &format!("GET {path}"), &[("host", "desk.test")], "").await?;
            ensure!(page.status == status && (path != "/" || page.body == "A"), "{path}: {page:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_gives_the_revision_of_its_moment_and_reopens_no_route() -> Result<()> {
    let site = Site::new().await?;
    let running = site.first_host(1, false).await?;
    site.sh(&running, "telegraft cluster init").await?;
    deploy(&site, &running, b'A', &[("/open", true), ("/guarded", true), ("/closed", true)]).await?;
    let then = site.sh(&running, "telegraft backup a.tar >/dev/null; printf %s $(date -u +%FT%T.%6NZ)").await?;
    deploy(&site, &running, b'B', &[("/open", true), ("/guarded", false), ("/added", true)]).await?;

    let copy = site.first_host(1, false).await?;
    let begun = site.try_sh(&copy, &format!("telegraft cluster init --from backups --at {then} --json")).await?;
    ensure!(begun.json()?["differing_modules"] == json!([]) && begun.stderr.contains("GET /closed"), "{begun:?}");
    until_first_version_is_served(&copy).await?;
    copy.passed()?;

    site.sh(&running, "telegraft backup b.tar").await?;
    let half = site.json(&running, "telegraft restore a.tar --records --replace --yes").await?;
    let differing = &half["differing_modules"][0];
    ensure!(differing["machine"] == "main" && differing["revision"] == 3, "{half}");
    let whole = site.json(&running, "telegraft restore a.tar --all --records --replace --yes").await?;
    ensure!(whole["differing_modules"] == json!([]), "{whole}");
    until_first_version_is_served(&running).await?;
    let one = site.json(&running, "telegraft restore b.tar --into main --replace --yes").await?;
    ensure!(one["differing_modules"] == half["differing_modules"], "{one} {half}");
    running.passed()
}
