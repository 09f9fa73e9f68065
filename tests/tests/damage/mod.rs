//! Whole-cluster tests of damaged and lost data: a host rebuilds the data of its machine from a snapshot and the log,
//! or from another host, and never answers from damaged data.

mod chunks;
mod indexes;
mod kept;
mod twice;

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
    let mut sent = 0;
    let begun = std::time::Instant::now();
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

/// Overwrites the database of a killed host, and then empties it, which SQLite would take for a new one.
async fn damage_while_down(cluster: &mut Cluster, id: u64, alice: &Member, sent: usize) -> Result<()> {
    for is_emptied in [false, true] {
        cluster.kill(id)?;
        let database = machine_folder(cluster, id)?.join("machine.db");
        if is_emptied {
            fs::write(database, "")?
        } else {
            overwrite(&database, 4096)?
        }
        cluster.start_host(id).await?;
        check_all(cluster, alice, sent).await?;
        ensure!(metric(cluster, id, "telegraft_machines_damaged").await? == 1);
    }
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
    let mut written = 0;
    let mut wrong = None;
    until("the damage to be found and repaired", PATIENCE, async || {
        // With a new entry, readers do not answer from their caches.
        let user = chat::create_user(cluster.clients(), 0, &format!("user {written}")).await;
        written += usize::from(user.is_ok());
        // The status commits that entry, so the read does not run on the writer's connection.
        let _ = cluster.machine(leader).await;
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
    damage_while_down(&mut cluster, other, &alice, sent).await?;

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
    for file in fs::read_dir(folder.join("states"))? {
        let chunks = file?.path();
        if chunks.extension().is_none() {
            overwrite(&chunks, 0)?;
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

/// Writes five values to `main`. Each fills a block of the log's table, and cannot be compressed.
async fn write_large_values(cluster: &mut Cluster) -> Result<Vec<Vec<u8>>> {
    let values: Vec<Vec<u8>> = (0..5).map(|_| (0..40_000).map(|_| fastrand::u8(..)).collect()).collect();
    for value in &values {
        let payload = PutRequest { key: "key".to_owned(), value: value.clone().into() }.encode_to_vec().into();
        let put = WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload, ..WriteCall::default() };
        cluster.client(1)?.write(put, PATIENCE).await?;
    }
    cluster.wait_until_applied().await?;
    Ok(values)
}

/// Flips a bit of a value in the log of a stopped host.
async fn damage_entry(cluster: &mut Cluster, host: u64, value: &[u8]) -> Result<()> {
    // A start moves the entries into a table.
    cluster.start_host(host).await?;
    cluster.host_mut(host)?.terminate(PATIENCE)?;
    let mut is_flipped = false;
    for file in fs::read_dir(cluster.host(host)?.data_dir().join("log"))? {
        is_flipped |= flip_in(&file?.path(), &value[1_000..1_016])?;
    }
    ensure!(is_flipped, "the log does not have the value");
    Ok(())
}

/// Writes five values to `main`, stops a host, and flips a bit of the third value in its log.
async fn write_and_damage_an_entry(cluster: &mut Cluster, host: u64) -> Result<()> {
    let values = write_large_values(cluster).await?;
    cluster.host_mut(host)?.terminate(PATIENCE)?;
    damage_entry(cluster, host, &values[2]).await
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
    let method = "kv.v1.Kv/Put".to_owned();
    let machine = machine.to_owned();
    let put = WriteCall { method, machine, payload, ..WriteCall::default() };
    cluster.client(1)?.write(put, PATIENCE).await?;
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
    // Tables overlap only if they have entries of both machines. A new log has no check after its start, so only a
    // merge finds the damage.
    let mut is_flipped = false;
    let filler = vec![0; 65_000];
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
    ensure!(refused.stderr.contains("--machine NAME`. Only then stop"), "{refused:?}");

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_a_damaged_entry_serves_until_no_machine_needs_it_and_is_then_replaced() -> Result<()> {
    let mut cluster = with_accounts(3, "[heal]\nafter = \"1s\"\n").await?;
    // Each host gets one.
    let singles = ["a", "b", "c"];
    for name in singles {
        succeed(&cluster, 1, &format!("machine create {name} --replicas 1")).await?;
    }
    write_and_damage_an_entry(&mut cluster, 3).await?;
    cluster.start_host(3).await?;
    cluster.host(3)?.until_logged("has no majority without host 3").await?;
    for name in singles {
        succeed(&cluster, 1, &format!("machine drop {name} --yes")).await?;
    }
    until("a new member", PATIENCE, async || {
        ensure!(cluster.client(3)?.status(false).await?.host_id == 4);
        Ok(())
    })
    .await?;
    cluster.wait_for_members(3).await?;
    check_accounts(&cluster, 3).await?;
    succeed(&cluster, 1, "status").await?;
    ensure!(succeed(&cluster, 1, "audit").await?.contains("its log of the machine main is damaged"));
    ensure!(cluster.host(3)?.data_dir().join("replaced-3/machines/1/machine.db").exists());
    cluster.passed()
}

/// Runs a command at a host until it succeeds, and returns what it prints.
async fn succeed(cluster: &Cluster, host: u64, line: &str) -> Result<String> {
    let arguments: Vec<&str> = line.split(' ').collect();
    until(line, PATIENCE, async || {
        let ran = at(cluster.client(host)?, &arguments).await?;
        ensure!(ran.code == 0, "{ran:?}");
        Ok(ran.stdout)
    })
    .await
}

/// Starts hosts with the machines `acct2` and `acct3`, of which the latter has a value.
async fn with_accounts(hosts: u64, tables: &str) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts, tables: tables.to_owned(), ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    for name in ["acct2", "acct3"] {
        succeed(&cluster, 1, &format!("machine create {name} --from main")).await?;
    }
    succeed(&cluster, 1, r#"call Kv/Put {"key":"third"} --machine acct3"#).await?;
    Ok(cluster)
}

/// Checks that a host has both machines, each with its own data.
async fn check_accounts(cluster: &Cluster, host: u64) -> Result<()> {
    for (name, has_it) in [("acct3", true), ("acct2", false)] {
        let select = format!("sql SELECT*FROM(pairs) --machine {name}");
        until(&select, PATIENCE, async || {
            let rows = succeed(cluster, host, &select).await?;
            // The key, in hexadecimal.
            ensure!(rows.contains("7468697264") == has_it, "{name}: {rows}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Stops a host, and returns its directory's file, which then has all changes.
fn stopped_directory(cluster: &mut Cluster, host: u64) -> Result<PathBuf> {
    cluster.host_mut(host)?.terminate(PATIENCE)?;
    let file = cluster.host(host)?.data_dir().join("directory/directory.db");
    rusqlite::Connection::open(&file)?.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")?;
    Ok(file)
}

/// Changes the directory for so long that the hosts usually compact its log.
async fn compact_directory(cluster: &Cluster) -> Result<()> {
    // The log is examined once a second, and is compacted the second time.
    for round in 0..2 {
        for _ in 0..10 {
            succeed(cluster, 1, &format!("token create t{round}-{} --role read", fastrand::u32(..))).await?;
        }
        tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_directory_is_rebuilt_from_its_log() -> Result<()> {
    let mut cluster = with_accounts(1, "").await?;
    let file = stopped_directory(&mut cluster, 1)?;
    // `acct3` becomes `acct2`.
    let mut bytes = fs::read(&file)?;
    let names: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"acct3")).collect();
    names.iter().for_each(|at| bytes[at + 4] ^= 1);
    fs::write(&file, &bytes)?;
    cluster.start_host(1).await?;
    check_accounts(&cluster, 1).await?;
    cluster.host(1)?.until_logged("directory.db is damaged").await?;
    ensure!(fs::read(file.with_file_name("damaged/directory.db"))? == bytes);
    ensure!(succeed(&cluster, 1, "status").await?.contains("the cluster's directory was damaged"));

    fs::remove_file(stopped_directory(&mut cluster, 1)?)?;
    fs::remove_dir_all(cluster.host(1)?.data_dir().join("machines/3"))?;
    cluster.start_host(1).await?;
    check_accounts(&cluster, 1).await?;
    cluster.host(1)?.until_logged("directory.db is missing").await?;
    cluster.host(1)?.until_logged("the machine's database is missing").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_with_a_compacted_log_is_copied_from_another_host() -> Result<()> {
    let mut cluster = with_accounts(3, "[snapshots]\nentries = 10\n").await?;
    let mut is_compacted = false;
    for _ in 0..5 {
        compact_directory(&cluster).await?;
        let before = cluster.host(3)?.output()?.len();
        fs::write(stopped_directory(&mut cluster, 3)?, "")?;
        cluster.start_host(3).await?;
        check_accounts(&cluster, 3).await?;
        is_compacted = cluster.host(3)?.output()?[before..].contains("rebuilt from another host's state");
        if is_compacted {
            break;
        }
    }
    ensure!(is_compacted && succeed(&cluster, 3, "token list").await?.contains("t0-"));

    // Without a majority, it does not know whether it has all tokens, and serves nothing.
    let file = stopped_directory(&mut cluster, 3)?;
    [1, 2].into_iter().try_for_each(|id| cluster.kill(id))?;
    fs::remove_file(file)?;
    cluster.host_mut(3)?.start()?;
    until("the host to say why it waits", PATIENCE, async || {
        let status = cluster.client(3)?.status(false).await?;
        ensure!(status.waiting.contains("rebuilds its copy") && status.machines.is_empty(), "{status:?}");
        Ok(())
    })
    .await?;
    // It also waits after a restart.
    cluster.kill(3)?;
    cluster.host_mut(3)?.start()?;
    cluster.start_host(1).await?;
    check_accounts(&cluster, 3).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_host_does_not_start_with_a_directory_that_cannot_be_rebuilt() -> Result<()> {
    let mut cluster = with_accounts(1, "[snapshots]\nentries = 10\n").await?;
    let (file, bytes) = until("a refusal", 4 * PATIENCE, async || {
        compact_directory(&cluster).await?;
        let file = stopped_directory(&mut cluster, 1)?;
        let bytes = fs::read(&file)?;
        fs::write(&file, &bytes[..5000])?;
        // It starts if its log was not compacted yet.
        ensure!(cluster.start_host(1).await.is_err());
        Ok((file, bytes))
    })
    .await?;
    ensure!(cluster.host(1)?.output()?.contains("cannot be rebuilt") && fs::read(&file)? == bytes[..5000]);
    cluster.host_mut(1)?.end();
    fs::remove_file(&file)?;
    ensure!(cluster.start_host(1).await.is_err() && !file.exists());
    cluster.host_mut(1)?.end();
    fs::write(&file, bytes)?;
    cluster.start_host(1).await?;
    check_accounts(&cluster, 1).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_serves_its_other_machines_if_the_last_entry_of_main_is_damaged() -> Result<()> {
    // Without checkpoints and elections, no entry follows the last value.
    let mut cluster = with_accounts(3, "[machine]\ndigest_interval = \"0s\"\n").await?;
    let values = write_large_values(&mut cluster).await?;
    [3, 2, 1].into_iter().try_for_each(|id| cluster.kill(id))?;
    damage_entry(&mut cluster, 3, &values[4]).await?;
    // The other machines have no majority without this host.
    cluster.start_host(1).await?;
    cluster.start_host(3).await?;
    succeed(&cluster, 3, r#"call Kv/Put {"key":"third"} --machine acct3"#).await?;
    check_accounts(&cluster, 3).await?;
    let ready = http::get(cluster.host(3)?.addresses().http, "/readyz").await?.body;
    ensure!(ready.contains("not ready") && ready.contains("is damaged"), "{ready}");

    cluster.start_host(2).await?;
    succeed(&cluster, 1, r#"call Kv/Put {"key":"a"}"#).await?;
    until("the problem", PATIENCE, async || {
        let status = at(cluster.client(3)?, &["status"]).await?;
        ensure!(status.code == 1 && status.stdout.contains("cannot start"), "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_on_which_no_machine_can_start_shows_the_status_of_the_others() -> Result<()> {
    let mut cluster = with_accounts(3, "").await?;
    check_accounts(&cluster, 3).await?;
    cluster.kill(3)?;
    let promises = cluster.host(3)?.data_dir().join("given-up");
    fs::create_dir_all(&promises)?;
    ["1", "2", "3"].into_iter().try_for_each(|group| fs::write(promises.join(group), "{"))?;
    cluster.start_host(3).await?;
    until("the leader among the others", PATIENCE, async || {
        let own = cluster.client(3)?.status(false).await?.machines;
        ensure!(own.len() == 3 && own.iter().all(|machine| machine.halted.contains("cannot be started")), "{own:?}");
        let status = at(cluster.client(3)?, &["status"]).await?;
        ensure!(status.stdout.contains("cannot start") && !status.stdout.contains("there is no leader"), "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_cannot_start_is_a_problem() -> Result<()> {
    let mut cluster = with_accounts(3, "").await?;
    cluster.kill(3)?;
    let promises = cluster.host(3)?.data_dir().join("given-up");
    fs::create_dir_all(&promises)?;
    fs::write(promises.join("2"), "{")?;
    cluster.start_host(3).await?;
    until("the problem", PATIENCE, async || {
        let all = at(cluster.client(1)?, &["status"]).await?;
        ensure!(all.code == 1 && all.stdout.contains("other machines have problems: acct2"), "{all:?}");
        let one = at(cluster.client(1)?, &["status", "--machine", "acct2"]).await?;
        ensure!(one.code == 1 && one.stdout.contains("cannot start") && one.stdout.contains("is damaged"), "{one:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_after_a_recovery_has_no_row_for_the_lost_hosts_of_a_machine() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    for name in ["a", "b", "c"] {
        succeed(&cluster, 1, &format!("machine create {name} --replicas 1")).await?;
    }
    cluster.ids().into_iter().try_for_each(|id| cluster.kill(id))?;
    let config = cluster.host(1)?.config();
    succeed(&cluster, 1, &format!("cluster recover --yes --config {}", config.display())).await?;
    cluster.start_host(1).await?;
    until("a machine whose hosts are gone", PATIENCE, async || {
        let machines = cluster.client(1)?.status(false).await?.machines;
        ensure!(machines.iter().flat_map(|machine| &machine.peers).any(|peer| peer.client_address.is_empty()));
        let status = at(cluster.client(1)?, &["status"]).await?;
        ensure!(status.stdout.contains("have problems") && !status.stdout.contains("cannot be reached"), "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
