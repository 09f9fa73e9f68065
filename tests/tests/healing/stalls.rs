//! Disks and links that hang or crawl.

use std::{fs, time::Duration};

use telegraft_disk::Call;
use telegraft_proto::kv::PutRequest;
use telegraft_tests::{client::Session, command::telegraft, http};

use super::*;

/// Writes through another host until that one follows a new leader.
async fn until_deposed(cluster: &Cluster, leader: u64) -> Result<()> {
    until("another leader", PATIENCE, async || {
        until_written(cluster, leader % 3 + 1, "main", "a").await?;
        ensure!(![0, leader].contains(&cluster.machine(leader % 3 + 1).await?.leader_id));
        Ok(())
    })
    .await
}

async fn a_stalled_leader_gives_way(call: Call, files: &str, label: &str) -> Result<()> {
    let mut cluster = start(Plan::default(), "5m").await?;
    let leader = cluster.wait_for_leader().await?.id;
    let host = cluster.host(leader)?;
    host.disk()?.stall(call, files)?;
    until_deposed(&cluster, leader).await?;
    until_written(&cluster, leader, "main", "through-it").await?;
    until_read(&cluster, leader, "main", "through-it").await?;
    until_status(&cluster, leader, false, &format!("host {leader}: the disk has stalled")).await?;
    ensure!(cluster.client(leader)?.status(false).await?.disk_stalled == Some(true));
    let ready = http::get(host.addresses().http, "/readyz").await?;
    ensure!(ready.status == 503 && ready.body.contains("the disk has stalled"), "{}", ready.body);
    until("the metric and the log", PATIENCE, async || {
        let metrics = http::get(host.addresses().http, "/metrics").await?.body;
        ensure!(
            metrics.contains(&format!("telegraft_overdue{{what=\"{label}\"}} 1"))
                && host.output()?.contains("the disk has stalled")
        );
        Ok(())
    })
    .await?;
    until("the machine to rest", PATIENCE, async || {
        let metrics = http::get(cluster.host(leader % 3 + 1)?.addresses().http, "/metrics").await?.body;
        ensure!(metrics.contains("telegraft_machines_quiescent 1\n"));
        Ok(())
    })
    .await?;
    host.disk()?.resume()?;
    until_status(&cluster, leader, true, "").await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_log_stalls_gives_way_says_so_and_still_serves_its_clients() -> Result<()> {
    a_stalled_leader_gives_way(Call::Sync, "", "log").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_database_stalls_gives_way() -> Result<()> {
    a_stalled_leader_gives_way(Call::Write, "machine.db", "database").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_to_a_prefix_does_not_wait_for_a_stalled_host() -> Result<()> {
    // A rollout waits this long for a host that is merely behind.
    let tables = Plan::default().tables + "[requests]\ntimeout_max = \"10m\"\n";
    let cluster = start(Plan { tables, ..Plan::default() }, "1h").await?;
    replicas::create(&cluster, "shop/a", 3).await?;
    let folder = cluster.folder()?.join("project");
    fs::create_dir_all(&folder)?;
    // A custom section gives the module another digest.
    fs::write(folder.join("app.wasm"), [telegraft_modules::KV, [0_u8, 2, 1, b'n'].as_slice()].concat())?;
    fs::write(folder.join("telegraft.toml"), "name = 'app'\nmachines.'shop/*'.module = 'app.wasm'")?;
    cluster.host(3)?.disk()?.stall(Call::Sync, "")?;
    until_status(&cluster, 1, false, "host 3 reports a stalled disk").await?;
    until_written(&cluster, 1, "shop/a", "during").await?;
    until("host 3 not to be ready", PATIENCE, async || {
        ensure!(http::get(cluster.host(3)?.addresses().http, "/readyz").await?.status == 503);
        Ok(())
    })
    .await?;
    let hosts = format!("--host={},{}", cluster.client(3)?.address(), cluster.client(1)?.address());
    let folder = folder.display().to_string();
    let deployed =
        tokio::time::timeout(4 * PATIENCE, telegraft(&["deploy", &folder, &hosts, "--json", "--timeout=30s"]))
            .await??
            .json()?;
    ensure!(deployed["revision"] == 1, "{deployed}");
    cluster.host(3)?.disk()?.resume()?;
    until_status(&cluster, 1, true, "").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_slow_disk_gives_way_only_to_faster_ones() -> Result<()> {
    let mut cluster = start(Plan::default(), "5m").await?;
    for id in cluster.ids() {
        cluster.host(id)?.disk()?.slow(Call::Sync, Duration::from_millis(500), "log/")?;
    }
    for key in ["a", "b", "c", "d", "e", "f"] {
        until_written(&cluster, 1, "main", key).await?;
    }
    let leader = cluster.wait_for_leader().await?.id;
    ensure!(
        cluster
            .ids()
            .iter()
            .all(|id| cluster.host(*id).is_ok_and(|host| !host.tail(1_000).contains("should not lead")))
    );
    for id in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.host(id)?.disk()?.resume()?;
    }
    until_deposed(&cluster, leader).await?;
    until_status(&cluster, leader, false, &format!("host {leader}: the disk is slow")).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_disk_that_has_only_the_databases_is_found() -> Result<()> {
    let mut cluster = start(Plan::default(), "5m").await?;
    let data = cluster.host(3)?.data_dir();
    cluster.kill(3)?;
    fs::rename(data.join("machines"), data.join("second-disk"))?;
    std::os::unix::fs::symlink("second-disk", data.join("machines"))?;
    cluster.start_host(3).await?;
    cluster.host(3)?.disk()?.slow(Call::Sync, Duration::from_millis(700), "second-disk/")?;
    until_status(&cluster, 1, false, "host 3: the disk of the folder `machines` is slow").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_heartbeats_arrive_but_whose_entries_do_not_gives_way() -> Result<()> {
    let mut cluster = start(Plan { network: true, ..Plan::default() }, "5m").await?;
    let leader = cluster.wait_for_leader().await?.id;
    cluster.network()?.lose_large_packets(leader);
    let request = PutRequest { key: "large".to_owned(), value: vec![7; 20_000].into() };
    let other = [cluster.client(leader % 3 + 1)?.clone()];
    Session::new("put").write::<()>(&other, 0, "kv.v1.Kv/Put", &request, PATIENCE).await?;
    until_status(&cluster, leader, false, &format!("host {leader}: this host's entries did not reach")).await?;
    cluster.heal()?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_behind_a_crawling_link_is_named_until_it_has_caught_up() -> Result<()> {
    let mut cluster = start(Plan { network: true, ..Plan::default() }, "5m").await?;
    let leader = cluster.wait_for_leader().await?.id;
    let follower = leader % 3 + 1;
    cluster.network()?.crawl(cluster.ids().into_iter().map(|id| (id, follower)));
    let request = PutRequest { key: "large".to_owned(), value: vec![7; 60_000].into() };
    let hosts = [cluster.client(leader)?.clone()];
    for name in ["a", "b", "c", "d"] {
        Session::new(name).write::<()>(&hosts, 0, "kv.v1.Kv/Put", &request, PATIENCE).await?;
    }
    until_status(&cluster, leader, false, &format!("host {follower} lacks entries that were committed")).await?;
    cluster.heal()?;
    until_status(&cluster, leader, true, "").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_one_link_cuts_off_from_the_directorys_leader_is_not_lost_and_follows_again() -> Result<()> {
    let cluster = start(Plan { network: true, ..Plan::default() }, "1s").await?;
    // The founder leads the directory.
    cluster.cut([(1, 3), (3, 1)])?;
    until("a change", PATIENCE, async || run(&cluster, 2, "machine limits --defaults --set rows=777").await?.json())
        .await?;
    until("host 3 to learn of it", PATIENCE, async || {
        let audit = run(&cluster, 3, "audit").await?.stdout;
        ensure!(audit.contains("rows=777") && !audit.contains("host.lose"), "{audit}");
        Ok(())
    })
    .await?;
    until_status(&cluster, 2, false, "host 1 does not reach host 3").await?;
    cluster.passed()
}
