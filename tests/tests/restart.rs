//! Whole-cluster tests of hosts that stop and restart: acknowledged writes are kept, missed ones are caught up, and a
//! host with damaged files reports it instead of serving.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use telegraft_disk::{Call, Failpoint, Failure, FileKind, Loss};
use telegraft_proto::{kv::PutRequest, v1::WriteCall};
use telegraft_tests::{
    chat,
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use crate::hosts::until_waiting;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_host_restarts_and_catches_up() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    chat::send(cluster.clients(), 0, &alice, "before").await?;
    cluster.wait_until_applied().await?;
    let leader = cluster.wait_for_leader().await?.id;
    let victim = if leader == 3 { 2 } else { 3 };
    cluster.kill(victim)?;
    let mut newest = 0;
    for count in 0..200 {
        let through = cluster
            .clients()
            .iter()
            .position(|host| host.address() == cluster.client(leader).map_or(host.address(), |it| it.address()));
        newest =
            chat::send(cluster.clients(), through.unwrap_or_default(), &alice, &format!("missed {count}")).await?.index;
    }
    cluster.start_host(victim).await?;
    let seen = chat::read_all(cluster.client(victim)?, &alice.user, newest).await?;
    ensure!(seen.len() == 201, "{} of 201 messages", seen.len());
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_hosts_were_all_killed_keeps_everything() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for count in 0..30 {
        chat::send(cluster.clients(), count, &alice, &format!("message {count}")).await?;
    }
    let before = cluster.wait_for_agreement().await?;
    let term = cluster.wait_for_leader().await?.term;
    for id in cluster.ids() {
        cluster.kill(id)?;
    }
    cluster.start_all().await?;
    let leader = cluster.wait_for_leader().await?;
    ensure!(leader.term > term, "term {} after term {term}: the term was lost", leader.term);
    let after = cluster.wait_for_agreement().await?;
    ensure!(after.index > before.index, "a new leader must add an entry: {} after {}", after.index, before.index);
    ensure!(after.digest == before.digest, "the state changed without writes");
    for host in cluster.clients() {
        ensure!(chat::read_all(host, &alice.user, 0).await?.len() == 30);
    }
    // The module is still active.
    chat::send(cluster.clients(), 0, &alice, "after the restart").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_stops_soon_and_cleanly_when_asked() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for id in cluster.ids() {
        let status = cluster.host_mut(id)?.terminate(Duration::from_secs(10))?;
        ensure!(status.success(), "host {id} ended with {status}");
        cluster.start_host(id).await?;
    }
    cluster.wait_for_leader().await?;
    chat::send(cluster.clients(), 0, &alice, "after the restarts").await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_its_log_in_memory_serves() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { log: "memory".to_owned(), ..Default::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for first in 0..3 {
        chat::send(cluster.clients(), first, &alice, &format!("through {first}")).await?;
    }
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

/// All files below `folder`, largest first.
fn files_below(folder: &Path) -> Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("reading {}", folder.display()))? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                folders.push(entry.path());
            } else {
                found.push((metadata.len(), entry.path()));
            }
        }
    }
    found.sort();
    found.reverse();
    Ok(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_a_damaged_log_reports_it_and_is_replaced_once_when_that_is_safe() -> Result<()> {
    let tables = Plan::default().tables + "[heal]\nafter = \"1s\"\n";
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    at(cluster.client(1)?, &["cluster", "healing", "pause", "--json"]).await?.json()?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for count in 0..20 {
        chat::send(cluster.clients(), count, &alice, &format!("message {count}")).await?;
    }
    cluster.wait_until_applied().await?;
    cluster.kill(3)?;

    // RocksDB's write-ahead logs are the .log files with a numeric name; only they have the log's
    // newest entries.
    let data = cluster.host(3)?.data_dir();
    let numbered =
        |path: &Path| path.file_stem().is_some_and(|stem| stem.to_string_lossy().bytes().all(|b| b.is_ascii_digit()));
    let journal = files_below(&data)?
        .into_iter()
        .find(|(size, path)| *size > 0 && path.extension().is_some_and(|end| end == "log") && numbered(path));
    let (size, journal) = journal.context("no write-ahead log below the data folder")?;
    let mut bytes = fs::read(&journal)?;
    // Damage the file at one third, where entries were synced and acknowledged long ago. This is not the torn end of a
    // write.
    let middle = usize::try_from(size)? / 3;
    for byte in bytes.iter_mut().skip(middle).take(64) {
        *byte ^= 0xff;
    }
    fs::write(&journal, bytes)?;

    cluster.host_mut(3)?.start()?;
    for part in ["healing is paused", "is damaged", "Keep this host's data folder", "telegraft host repair --replace"] {
        until_waiting(&cluster, 3, part).await?;
    }

    // The other hosts continue without this one.
    chat::send(&cluster.clients()[..2], 0, &alice, "without host 3").await?;
    cluster.kill(3)?;
    at(cluster.client(1)?, &["cluster", "healing", "resume", "--json"]).await?.json()?;
    cluster.kill(2)?;
    cluster.host_mut(3)?.start()?;
    until_waiting(&cluster, 3, "start the others first").await?;
    ensure!(journal.exists(), "the data was moved without a majority");

    cluster.start_host(2).await?;
    cluster.wait_for_members(3).await?;
    ensure!(cluster.client(3)?.status(false).await?.host_id == 4 && data.join("replaced-3/log").exists());
    let index = cluster.machine(1).await?.applied_index;
    ensure!(chat::read_all(cluster.client(3)?, &alice.user, index).await?.len() == 21);

    // The same disk fails again.
    cluster.kill(3)?;
    fs::remove_dir_all(data.join("log"))?;
    cluster.host_mut(3)?.start()?;
    ensure!(!cluster.host_mut(3)?.wait_for_end(PATIENCE)?.success());
    ensure!(cluster.host(3)?.output()?.contains("it was replaced before"));
    cluster.passed()
}

/// Lets all hosts lose power between a write to their logs and its sync, after an acknowledged write of the key
/// `kept-ROUND`.
async fn tear_logs(cluster: &mut Cluster, round: u64) -> Result<()> {
    let put = |key: String| {
        let payload = PutRequest { key, value: vec![7; 50_000].into() }.encode_to_vec().into();
        WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload, ..WriteCall::default() }
    };
    let host = cluster.client(1)?;
    let kept = put(format!("kept-{round}"));
    host.write(kept, PATIENCE).await?;
    let disks = cluster.ids().into_iter().map(|id| cluster.host(id)?.disk()).collect::<Result<Vec<_>>>()?;
    let failpoint = Failpoint { file: FileKind::LogWal, call: Call::Sync, failure: Failure::KillBefore };
    disks.iter().try_for_each(|disk| disk.set(failpoint, 0))?;
    until("the failpoint", PATIENCE, async || {
        ensure!(host.request(put("torn".to_owned()), Duration::from_secs(1)).await.is_err(), "it was acknowledged");
        ensure!(disks.iter().any(|disk| disk.is_hit()));
        Ok(())
    })
    .await?;
    for (id, disk) in cluster.ids().into_iter().zip(disks) {
        cluster.host_mut(id)?.end();
        disk.repair()?;
        disk.lose_power(Loss::Sectors, &mut fastrand::Rng::with_seed(round * 10 + id))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_loss_in_the_middle_of_a_write_needs_no_operator() -> Result<()> {
    for hosts in [1, 3] {
        let mut cluster = Cluster::prepare(Plan { hosts, ..Plan::default() }).await?;
        (1..=hosts).try_for_each(|id| cluster.host_mut(id)?.simulate_disk())?;
        cluster.start_all().await?;
        cluster.install(telegraft_modules::KV).await?;
        for round in 0..2 {
            tear_logs(&mut cluster, round).await?;
            if round == 1 {
                let config = cluster.host(1)?.config().display().to_string();
                let inspected = telegraft(&["cluster", "recover", "--dry-run", "--config", &config]).await?;
                ensure!(inspected.code == 0, "{inspected:?}");
            }
            cluster.start_all().await?;
        }
        until("both acknowledged writes", PATIENCE, async || {
            let keys = at(cluster.client(1)?, &["sql", "SELECT CAST(key AS TEXT) FROM pairs"]).await?;
            ensure!(keys.stdout.contains("kept-0") && keys.stdout.contains("kept-1"), "{keys:?}");
            Ok(())
        })
        .await?;
        until("the report", PATIENCE, async || {
            let outputs = (1..=hosts).map(|id| cluster.host(id)?.output()).collect::<Result<String>>()?;
            ensure!(outputs.contains("an incomplete write at the end of the log is dropped"), "no log was torn");
            Ok(())
        })
        .await?;
        cluster.passed()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_folder_is_used_by_one_process_at_a_time() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    // A second process with the same configuration must fail, without affecting the first.
    let status = tokio::process::Command::new(telegraft_tests::host::binary()?)
        .arg("serve")
        .arg("--config")
        .arg(cluster.host(1)?.config())
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(Duration::from_secs(20), status)
        .await
        .context("the second process is still running")??;
    ensure!(!output.status.success(), "{}", output.status);
    ensure!(!output.stderr.is_empty(), "it prints no error");
    until("the first to keep serving", Duration::from_secs(10), async || cluster.machine(1).await).await?;
    cluster.wait_for_leader().await?;
    cluster.passed()
}
