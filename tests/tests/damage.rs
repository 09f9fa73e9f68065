//! Whole-cluster tests of damaged and lost data: a host rebuilds the data of its machine from a snapshot and the log, or from
//! another host, and never answers from damaged data.

use std::{
    fs,
    io::{Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use telegraft_proto::{kv::PutRequest, v1::WriteCall};
use telegraft_tests::{
    chat::{self, Member},
    cluster::{Cluster, Plan},
    command::at,
    http,
    polling::{PATIENCE, until},
};

/// Entries after which a snapshot is taken.
const ENTRIES: u64 = 40;

/// The folder of the machine `main` on a host.
fn machine_folder(cluster: &Cluster, id: u64) -> Result<PathBuf> {
    Ok(cluster.host(id)?.data_dir().join("machines").join("1"))
}

/// The value of one of a host's metrics.
async fn metric(cluster: &Cluster, id: u64, name: &str) -> Result<u64> {
    let page = http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no {name} in\n{page}"))?.parse()?)
}

/// Overwrites a file with other bytes, from `from` to its end. Its size stays the same.
fn overwrite(file: &Path, from: u64) -> Result<()> {
    let length = fs::metadata(file)?.len();
    let mut open = fs::OpenOptions::new().write(true).open(file)?;
    open.seek(SeekFrom::Start(from))?;
    open.write_all(&vec![0xa5; usize::try_from(length.saturating_sub(from))?])?;
    Ok(())
}

/// Flips a bit wherever a file has these bytes. Returns whether it has.
fn flip_in(file: &Path, part: &[u8]) -> Result<bool> {
    let mut bytes = fs::read(file)?;
    let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(part)).collect();
    places.iter().for_each(|at| bytes[*at] ^= 1);
    fs::write(file, bytes)?;
    Ok(!places.is_empty())
}

/// Like [`flip_in`], for the first place in a file that a host is using.
fn flip_in_place(file: &Path, part: &[u8]) -> Result<bool> {
    let Some(at) = fs::read(file)?.windows(part.len()).position(|window| window == part) else { return Ok(false) };
    let mut open = fs::OpenOptions::new().write(true).open(file)?;
    open.seek(SeekFrom::Start(at as u64))?;
    open.write_all(&[part[0] ^ 1])?;
    Ok(true)
}

/// Sends messages until all hosts have compacted their logs. Returns how many.
async fn send_until_compacted(cluster: &Cluster, alice: &Member) -> Result<usize> {
    let (mut sent, begun) = (0, std::time::Instant::now());
    for id in 1..=3 {
        while metric(cluster, id, "telegraft_raft_first_index{machine=\"main\"}").await? <= 1 {
            ensure!(begun.elapsed() < PATIENCE, "host {id} keeps its log");
            for _ in 0..20 {
                chat::send(cluster.clients(), sent, alice, &format!("message {sent}")).await?;
                sent += 1;
            }
        }
    }
    Ok(sent)
}

/// Waits until all hosts have the same data, and all messages.
async fn check_all(cluster: &mut Cluster, alice: &Member, sent: usize) -> Result<()> {
    let agreed = cluster.wait_for_agreement().await?;
    for host in cluster.clients() {
        let messages = chat::read_all(host, &alice.user, agreed.index).await?;
        ensure!(messages.len() == sent, "{} of {sent} messages", messages.len());
    }
    ensure!(cluster.live().len() == 3, "a host has ended");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_and_lost_data_is_rebuilt() -> Result<()> {
    let tables = format!("[snapshots]\nentries = {ENTRIES}\n[telemetry]\nlog_level = \"info\"\n");
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let sent = send_until_compacted(&cluster, &alice).await?;
    check_all(&mut cluster, &alice, sent).await?;

    // While the host runs: reads find the damage, and are refused until the data is rebuilt.
    let leader = cluster.wait_for_leader().await?.id;
    overwrite(&machine_folder(&cluster, leader)?.join("machine.db"), 0)?;
    let (mut written, mut wrong) = (0, None);
    until("the damage to be found and repaired", PATIENCE, async || {
        // With a new entry, readers do not answer from their caches.
        let user = chat::create_user(cluster.clients(), 0, &format!("user {written}")).await;
        written += usize::from(user.is_ok());
        let answer = chat::read_all(cluster.client(leader)?, &alice.user, 0).await;
        wrong = wrong.or(answer.ok().map(|messages| messages.len()).filter(|count| *count != sent));
        ensure!(metric(&cluster, leader, "telegraft_machines_damaged").await? == 1);
        Ok(())
    })
    .await?;
    ensure!(wrong.is_none(), "{wrong:?} of {sent} messages");
    check_all(&mut cluster, &alice, sent).await?;
    let status = cluster.client(leader)?.status(false).await?;
    ensure!(status.alarms.iter().any(|alarm| alarm.contains("the data of main was damaged")), "{status:?}");

    // While it is down.
    let other = leader % 3 + 1;
    cluster.kill(other)?;
    overwrite(&machine_folder(&cluster, other)?.join("machine.db"), 4096)?;
    cluster.start_host(other).await?;
    check_all(&mut cluster, &alice, sent).await?;
    ensure!(metric(&cluster, other, "telegraft_machines_damaged").await? == 1);

    // One letter of a message, which leaves the structure of the file intact.
    ensure!(cluster.host_mut(other)?.terminate(PATIENCE)?.success());
    ensure!(flip_in(&machine_folder(&cluster, other)?.join("machine.db"), b"message 1")?);
    cluster.start_host(other).await?;
    check_all(&mut cluster, &alice, sent).await?;
    ensure!(metric(&cluster, other, "telegraft_machines_damaged").await? == 1);

    // Without any usable snapshot, the data comes from another host.
    cluster.kill(other)?;
    let folder = machine_folder(&cluster, other)?;
    fs::remove_file(folder.join("machine.db"))?;
    for snapshot in fs::read_dir(folder.join("snapshots"))? {
        // One may be incomplete.
        let database = snapshot?.path().join("machine.db");
        if database.exists() {
            overwrite(&database, 4096)?;
        }
    }
    cluster.start_host(other).await?;
    check_all(&mut cluster, &alice, sent).await?;

    // On request.
    let rebuilt = at(cluster.client(leader)?, &["--json", "machine", "rebuild"]).await?;
    ensure!(rebuilt.code == 0 && rebuilt.json()?["host_id"] == leader, "{rebuilt:?}");
    check_all(&mut cluster, &alice, sent).await?;
    chat::send(cluster.clients(), 0, &alice, "after all this").await?;
    check_all(&mut cluster, &alice, sent + 1).await?;
    cluster.passed()
}

/// Writes five values to `main`, stops a host, and flips a bit of the third value in its log.
async fn write_and_damage_an_entry(cluster: &mut Cluster, host: u64) -> Result<()> {
    // Each value fills a block of the log's table, and cannot be compressed.
    let values: Vec<Vec<u8>> = (0..5).map(|_| (0..40_000).map(|_| fastrand::u8(..)).collect()).collect();
    for value in &values {
        let payload = PutRequest { key: "key".to_owned(), value: value.clone().into() }.encode_to_vec().into();
        let put = WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload, ..WriteCall::default() };
        until("a write", PATIENCE, async || Ok(cluster.client(1)?.request(put.clone(), PATIENCE).await?)).await?;
    }
    cluster.wait_until_applied().await?;
    // A start moves the entries into a table.
    cluster.host_mut(host)?.terminate(PATIENCE)?;
    cluster.start_host(host).await?;
    cluster.host_mut(host)?.terminate(PATIENCE)?;
    let mut is_flipped = false;
    for file in fs::read_dir(cluster.host(host)?.data_dir().join("log"))? {
        is_flipped |= flip_in(&file?.path(), &values[2][1_000..1_016])?;
    }
    ensure!(is_flipped, "the log does not have the value");
    Ok(())
}

async fn until_quarantined(cluster: &Cluster, host: u64) -> Result<()> {
    until("the quarantine", PATIENCE, async || {
        ensure!(cluster.machine(host).await?.halted.contains("log is damaged"));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_only_replica_can_be_backed_up_although_its_log_is_damaged() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    write_and_damage_an_entry(&mut cluster, 1).await?;
    cluster.start_host(1).await?;
    until_quarantined(&cluster, 1).await?;
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("main.tar").to_string_lossy().into_owned();
    let select = ["sql", "SELECT length(value) FROM pairs", "--machine", "saved"];
    let mut printed = String::new();
    for command in [&["backup", &file][..], &["restore", &file, "--into", "saved", "--replicas", "1"], &select] {
        let done = at(cluster.client(1)?, command).await?;
        ensure!(done.code == 0, "{done:?}");
        printed = done.stdout;
    }
    ensure!(printed.contains("40000"), "{printed}");
    cluster.passed()
}

/// Writes a value to a machine of host 1.
async fn put(cluster: &Cluster, machine: &str, value: &[u8]) -> Result<()> {
    let payload = PutRequest { key: "key".to_owned(), value: value.to_vec().into() }.encode_to_vec().into();
    let (method, machine) = ("kv.v1.Kv/Put".to_owned(), machine.to_owned());
    let put = WriteCall { method, machine, payload, ..WriteCall::default() };
    until("a write", PATIENCE, async || Ok(cluster.client(1)?.request(put.clone(), PATIENCE).await?)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_continues_if_a_damaged_table_of_its_log_cannot_be_merged() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    let created = at(cluster.client(1)?, &["machine", "create", "other", "--from", "main", "--replicas", "1"]).await?;
    ensure!(created.code == 0, "{created:?}");
    let values: Vec<Vec<u8>> = (0..5).map(|_| (0..40_000).map(|_| fastrand::u8(..)).collect()).collect();
    for value in &values {
        put(&cluster, "main", value).await?;
    }
    // Tables overlap only if they have entries of both machines. A new log has no check after its start, so only a merge finds
    // the damage.
    let (mut is_flipped, filler) = (false, vec![0; 65_000]);
    for round in 0.. {
        ensure!(round < 200, "no merge has found the damage");
        put(&cluster, "main", b"small").await?;
        for _ in 0..8 {
            put(&cluster, "other", &filler).await?;
        }
        if metric(&cluster, 1, "telegraft_log_damaged").await? == 1 {
            break;
        }
        for file in fs::read_dir(cluster.host(1)?.data_dir().join("log"))? {
            let path = file?.path();
            if !is_flipped && path.extension().is_some_and(|extension| extension == "sst") {
                is_flipped = flip_in_place(&path, &values[2][1_000..1_016])?;
            }
        }
    }
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.kill(1)?;
            cluster.start_host(1).await?;
        }
        until_quarantined(&cluster, 1).await?;
        until("the damage to be reported", PATIENCE, async || {
            put(&cluster, "other", b"more").await?;
            ensure!(metric(&cluster, 1, "telegraft_log_damaged").await? == 1);
            Ok(())
        })
        .await?;
        let status = at(cluster.client(1)?, &["status", "--machine", "other"]).await?;
        let said = format!("{}{}", status.stdout, status.stderr);
        ensure!(status.code == 1 && said.contains("a table of this host's log is damaged"), "{status:?}");
    }
    let folder = tempfile::tempdir()?;
    for machine in ["main", "other"] {
        let file = folder.path().join(machine).to_string_lossy().into_owned();
        let saved = at(cluster.client(1)?, &["backup", &file, "--machine", machine]).await?;
        ensure!(saved.code == 0, "{saved:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_entry_quarantines_one_replica_until_the_host_is_repaired() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(telegraft_modules::KV).await?;
    let created = at(cluster.client(1)?, &["machine", "create", "other", "--from", "main"]).await?;
    ensure!(created.code == 0, "{created:?}");
    write_and_damage_an_entry(&mut cluster, 3).await?;
    cluster.start_host(3).await?;
    // The damage is found seconds later. By then this host leads, unless it was too slow, and the group is quiescent.
    at(cluster.client(1)?, &["cluster", "transfer-leader", "--to", "3"]).await?;
    until_quarantined(&cluster, 3).await?;
    until("a write without the quarantined replica", PATIENCE, async || {
        let put = at(cluster.client(1)?, &["call", "Kv/Put", r#"{"key": "a"}"#]).await?;
        ensure!(put.code == 0, "{put:?}");
        Ok(())
    })
    .await?;
    cluster.kill(3)?;
    cluster.start_host(3).await?;
    ensure!(cluster.machine(3).await?.halted.contains("log is damaged"), "it takes part after a restart");
    until("a write to the other machine", PATIENCE, async || {
        let put = at(cluster.client(3)?, &["call", "Kv/Put", r#"{"key": "a"}"#, "--machine", "other"]).await?;
        ensure!(put.code == 0, "{put:?}");
        Ok(())
    })
    .await?;
    let refused = at(cluster.client(3)?, &["host", "repair"]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("host repair --replace"), "{refused:?}");
    ensure!(refused.stderr.contains("`telegraft backup`. Only then stop"), "{refused:?}");

    // The damaged host cannot tell how far a drain is, so another one must be asked.
    let begun = at(cluster.client(3)?, &["cluster", "drain", "3", "--timeout", "1s"]).await?;
    ensure!(begun.stderr.contains("may have begun") && !begun.stderr.contains("nothing was written"), "{begun:?}");
    let drained = at(cluster.client(1)?, &["cluster", "drain", "3", "--timeout", "60s"]).await?;
    ensure!(drained.code == 0, "{drained:?}");

    let config = cluster.host(3)?.config().to_string_lossy().into_owned();
    let replace = ["host", "repair", "--replace", "--yes", "--timeout", "60s", "--config", &config];
    let refused = at(cluster.client(1)?, &replace).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("another process"), "{refused:?}");
    cluster.kill(3)?;
    until("the replacement", PATIENCE, async || {
        let replaced = at(cluster.client(1)?, &replace).await?;
        ensure!(replaced.code == 0, "{replaced:?}");
        Ok(())
    })
    .await?;
    ensure!(cluster.host(3)?.data_dir().join("replaced-3/log").exists());
    cluster.host_mut(3)?.start()?;
    until("the host to have both machines as a new member", PATIENCE, async || {
        let status = cluster.client(3)?.status(false).await?;
        let serving = status.machines.iter().filter(|machine| machine.halted.is_empty() && machine.module.is_some());
        ensure!(status.host_id == 4 && serving.count() == 2, "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
