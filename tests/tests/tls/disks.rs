//! Disks that are missing or swapped, on hosts whose certificates prove who they are
//! (docs/operating/repair/wrong-disk.md).

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
};

use super::site::{Site, text};
use crate::disks::{contents, mount, unmount};

/// Starts three hosts with the key-value module, which replace a host without its data after a second.
async fn start() -> Result<Site> {
    let tables = Plan::default().tables + "[heal]\nafter = \"1s\"\n";
    let mut site = Site::beside(Cluster::prepare(Plan { tables, ..Plan::default() }).await?).await?;
    (1..=3).try_for_each(|id| site.configure(id, id, ""))?;
    site.create().await?;
    let module = site.cluster.folder()?.join("kv.wasm");
    fs::write(&module, telegraft_modules::KV)?;
    site.ask(1, &["module", "activate", text(&module)]).await?.json()?;
    Ok(site)
}

/// Waits until the third host is the member with this id, and serves a write that is made then.
async fn until_third_is(site: &Site, member_id: u64) -> Result<()> {
    until("the member", 2 * PATIENCE, async || {
        let hosts = site.hosts().await?;
        ensure!(hosts.len() == 3 && hosts[2]["host_id"] == member_id, "{hosts:?}");
        Ok(())
    })
    .await?;
    site.wait_until_healthy().await?;
    let put = format!(r#"{{"key":"{member_id}","value":"cmVk"}}"#);
    let get = format!(r#"{{"key":"{member_id}"}}"#);
    site.ask(1, &["call", "kv.v1.Kv/Put", &put]).await?.json()?;
    site.ask(3, &["call", "kv.v1.Kv/Get", &get, "--consistency", "linearizable"]).await?.json().map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_was_replaced_without_its_disk_returns_to_that_disk_without_an_operator() -> Result<()> {
    let mut site = start().await?;
    let data = site.cluster.host(3)?.data_dir();
    let disk = site.cluster.folder()?.join("disk");
    site.cluster.kill(3)?;
    unmount(&data, &disk)?;
    site.cluster.host_mut(3)?.start()?;
    until_third_is(&site, 4).await?;

    let on_disk = contents(&disk)?;
    mount(&disk, &data, &site.cluster.folder()?.join("hidden"))?;
    ensure!(!site.cluster.host_mut(3)?.wait_for_end(PATIENCE)?.success());
    ensure!(contents(&data)? == on_disk, "the host has changed a disk that it had not locked");

    // A supervisor does this.
    site.cluster.host_mut(3)?.start()?;
    until_third_is(&site, 5).await?;
    ensure!(data.join("replaced-3/log").exists(), "the old data was not kept");
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_an_id_in_its_settings_is_refused_with_another_hosts_disk() -> Result<()> {
    let mut site = start().await?;
    let config = site.cluster.host(3)?.config();
    let settings = fs::read_to_string(&config)?.replace("host_id = 3\n", "\n");
    let without_hosts: Vec<&str> = settings.split("\n\n").filter(|table| !table.contains("[[hosts]]")).collect();
    fs::write(config, without_hosts.join("\n\n"))?;
    let data = site.cluster.host(3)?.data_dir();
    let other_disk = site.cluster.host(2)?.data_dir();
    let own_disk = site.cluster.folder()?.join("own-disk");
    site.cluster.kill(2)?;
    site.cluster.kill(3)?;

    mount(&other_disk, &data, &own_disk)?;
    site.cluster.host_mut(3)?.start()?;
    site.wait_for_status(3, "the certificate of host 2 must have the name `host-2`").await?;

    site.cluster.kill(3)?;
    mount(&own_disk, &data, &other_disk)?;
    for id in [2, 3] {
        site.cluster.host_mut(id)?.start()?;
    }
    until_third_is(&site, 3).await?;
    site.cluster.passed()
}
