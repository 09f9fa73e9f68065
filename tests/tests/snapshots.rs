//! Whole-cluster tests of compacted logs: snapshots bring a host up to date that was down, that is new, or that is
//! killed again and again meanwhile.

use std::{
    collections::BTreeMap,
    ops::Range,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use telegraft_disk::Loss;
use telegraft_proto::{
    chat::CreateUserRequest,
    kv::{GetRequest, PutRequest, kv_client::KvClient},
    v1::WriteCall,
};
use telegraft_tests::{
    chat::{self, Member},
    client::HostClient,
    cluster::{Cluster, Plan},
    command::at,
    http,
    polling::{PATIENCE, until},
};
use tokio::task::JoinSet;
use tonic::Code;

/// Entries after which a snapshot is taken.
const ENTRIES: u64 = 40;

/// Starts three hosts with the chat that compact their logs soon.
async fn cluster() -> Result<Cluster> {
    let tables = format!("[snapshots]\nentries = {ENTRIES}\n[telemetry]\nlog_level = \"info\"\n");
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    Ok(cluster)
}

/// The value of one of a host's metrics.
async fn metric(cluster: &Cluster, id: u64, name: &str) -> Result<u64> {
    let page = http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no {name} in\n{page}"))?.parse()?)
}

/// The index of the oldest entry in a host's log of the machine `main`.
async fn first_index(cluster: &Cluster, id: u64) -> Result<u64> {
    metric(cluster, id, "telegraft_raft_first_index{machine=\"main\"}").await
}

/// Sends messages through the live hosts until all of them have compacted their logs beyond `index`. Returns how many.
async fn send_until_compacted(cluster: &mut Cluster, alice: &Member, index: u64) -> Result<usize> {
    let live = cluster.live();
    let hosts = live.iter().map(|id| cluster.client(*id).cloned()).collect::<Result<Vec<_>>>()?;
    let mut sent = 0;
    loop {
        for _ in 0..20 {
            chat::send(&hosts, sent, alice, &format!("message {sent}")).await?;
            sent += 1;
        }
        let mut behind = 0;
        for id in &live {
            behind += usize::from(first_index(cluster, *id).await? <= index);
        }
        if behind == 0 {
            return Ok(sent);
        }
        ensure!(sent < 4_000, "{behind} hosts keep their logs");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Puts a value of 64 KiB under each key, through host 1. It cannot be compressed.
async fn put_large(cluster: &Cluster, keys: Range<u32>) -> Result<()> {
    for key in keys {
        let mut value = vec![0; 1 << 16];
        fastrand::fill(&mut value);
        let payload = PutRequest { key: key.to_string(), value: value.into() }.encode_to_vec().into();
        let put = WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload, ..WriteCall::default() };
        cluster.client(1)?.write(put, PATIENCE).await?;
    }
    Ok(())
}

/// Waits until a host has no entries up to `index`, so that it got a snapshot.
async fn has_snapshot(cluster: &Cluster, id: u64, index: u64) -> Result<()> {
    until("the snapshot", PATIENCE, async || {
        let first = first_index(cluster, id).await?;
        ensure!(first > index, "its log begins at {first}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_entries_are_compacted_catches_up_with_a_snapshot() -> Result<()> {
    let mut cluster = cluster().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let seen = cluster.wait_until_applied().await?;
    cluster.kill(3)?;
    // The state before this activation is kept for a rollback, and is a part of the snapshot.
    let first = cluster.clients()[..2].to_vec();
    chat::send(&first, 0, &alice, "before the other module").await?;
    let other = cluster.upload(1, telegraft_modules::KV).await?;
    cluster.activate(1, &other.digest).await?;
    let back = at(cluster.client(1)?, &["module", "rollback"]).await?;
    ensure!(back.code == 0, "{back:?}");
    cluster.activate(1, &other.digest).await?;
    let back = at(cluster.client(1)?, &["module", "rollback"]).await?;
    ensure!(back.code == 0, "{back:?}");
    let sent = send_until_compacted(&mut cluster, &alice, seen).await?;

    cluster.start_host(3).await?;
    let agreed = cluster.wait_for_agreement().await?;
    has_snapshot(&cluster, 3, seen).await?;
    let messages = chat::read_all(cluster.client(3)?, &alice.user, agreed.index).await?;
    ensure!(messages.len() == sent + 1, "{} of {} messages", messages.len(), sent + 1);
    // It counts toward the majority, and survives a restart.
    cluster.kill(1)?;
    chat::send(&cluster.clients()[1..], 0, &alice, "with the restored host").await?;
    cluster.kill(3)?;
    cluster.start_host(3).await?;
    cluster.start_host(1).await?;
    cluster.wait_for_agreement().await?;

    // The database is lost.
    cluster.kill(2)?;
    for file in ["machine.db", "machine.db-wal", "machine.db-shm"] {
        let machine = cluster.host(2)?.data_dir().join("machines").join("1");
        std::fs::rename(machine.join(file), cluster.folder()?.join(file))?;
    }
    cluster.start_host(2).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

/// Only a WAL checkpoint between the two snapshots makes the machine durable before its log is compacted up to the
/// first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_machine_survives_a_power_loss_just_after_its_log_is_compacted() -> Result<()> {
    // More than the 16,288 pages at which the writer waits for a WAL checkpoint.
    const KEYS: u32 = 1_100;
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.host_mut(1)?.simulate_disk()?;
    cluster.start_all().await?;
    cluster.install(telegraft_modules::KV).await?;
    let seen = cluster.wait_until_applied().await?;
    for keys in [0..10, 10..KEYS] {
        put_large(&cluster, keys).await?;
        let taken = at(cluster.client(1)?, &["machine", "snapshot"]).await?;
        ensure!(taken.code == 0, "{taken:?}");
    }
    has_snapshot(&cluster, 1, seen + 10).await?;

    cluster.kill(1)?;
    cluster.host(1)?.disk()?.lose_power(Loss::All, &mut fastrand::Rng::with_seed(0))?;
    cluster.start_host(1).await?;
    until("all keys", PATIENCE, async || {
        let sql = at(cluster.client(1)?, &["sql", "SELECT count(*) FROM pairs"]).await?;
        ensure!(sql.stdout.split_whitespace().any(|word| word == KEYS.to_string()), "not {KEYS}: {sql:?}");
        Ok(())
    })
    .await?;
    // A snapshot would hide the loss.
    let output = cluster.host(1)?.output()?;
    ensure!(!output.contains("rebuilt"), "{output}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_host_joins_a_cluster_with_compacted_logs() -> Result<()> {
    let mut cluster = cluster().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let sent = send_until_compacted(&mut cluster, &alice, ENTRIES).await?;
    let id = cluster.join(1)?;
    until("the new host to be a member", PATIENCE, async || {
        let status = cluster.client(id)?.status(false).await?;
        ensure!(status.host_id == id && !status.machines.is_empty(), "{status:?}");
        Ok(())
    })
    .await?;
    let agreed = cluster.wait_for_agreement().await?;
    has_snapshot(&cluster, id, ENTRIES).await?;
    let messages = chat::read_all(cluster.client(id)?, &alice.user, agreed.index).await?;
    ensure!(messages.len() == sent, "{} of {sent} messages", messages.len());

    // A rehearsal begins at the oldest snapshot.
    let file = cluster.folder()?.join("chat.wasm");
    std::fs::write(&file, telegraft_modules::CHAT)?;
    let path = file.to_str().context("a path that is not UTF-8")?;
    let rehearsed = at(cluster.client(1)?, &["module", "rehearse", path, "--last", "100000"]).await?;
    ensure!(rehearsed.code == 0, "{rehearsed:?}");
    ensure!(rehearsed.stdout.contains("snapshots go back to"), "{rehearsed:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_killed_while_it_catches_up_loses_nothing() -> Result<()> {
    let mut cluster = cluster().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let mut sent = 0;
    for round in 0..6_u64 {
        let seen = cluster.wait_until_applied().await?;
        cluster.kill(3)?;
        sent += send_until_compacted(&mut cluster, &alice, seen).await?;
        for attempt in 0..4 {
            cluster.host_mut(3)?.start()?;
            // Later each time: while it starts, fetches the snapshot, restores it, or applies the rest.
            tokio::time::sleep(Duration::from_millis(60 * (attempt + 1) + 23 * round)).await;
            cluster.kill(3)?;
        }
        cluster.start_host(3).await?;
        let agreed = cluster.wait_for_agreement().await?;
        let messages = chat::read_all(cluster.client(3)?, &alice.user, agreed.index).await?;
        ensure!(messages.len() == sent, "round {round}: {} of {sent} messages", messages.len());
    }
    cluster.passed()
}

fn modules_folder(cluster: &Cluster, id: u64) -> Result<PathBuf> {
    Ok(cluster.host(id)?.data_dir().join("directory").join("modules"))
}

/// The modules that a host keeps for all machines.
fn stored_modules(cluster: &Cluster, id: u64) -> Result<Vec<String>> {
    let files = std::fs::read_dir(modules_folder(cluster, id)?)?;
    files.map(|file| Ok(file?.file_name().to_string_lossy().into_owned())).collect()
}

/// Changes the directory through a host until its log is compacted.
async fn compact_directory(cluster: &Cluster, id: u64) -> Result<()> {
    let mut changes = 0;
    while metric(cluster, id, "telegraft_directory_first_index").await? <= ENTRIES {
        ensure!(changes < 20 * ENTRIES, "the log is not compacted");
        let from = format!("m{changes}");
        let to = format!("m{}", changes + 1);
        let change = if changes == 0 { vec!["machine", "create", &to] } else { vec!["machine", "rename", &from, &to] };
        let changed = at(cluster.client(id)?, &change).await?;
        ensure!(changed.code == 0, "{changed:?}");
        changes += 1;
    }
    Ok(())
}

/// Writes to a machine.
async fn write_to(host: HostClient, machine: String, numbers: Range<u64>) -> Result<()> {
    for number in numbers {
        let payload = CreateUserRequest { name: format!("user {number}") }.encode_to_vec().into();
        let machine = machine.clone();
        let method = "chat.v1.Chat/CreateUser".to_owned();
        host.request(WriteCall { machine, method, payload, ..WriteCall::default() }, PATIENCE).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_needs_snapshots_of_everything_gets_them() -> Result<()> {
    let mut cluster = cluster().await?;
    let names: Vec<String> = (0..8).map(|number| format!("chat-{number}")).collect();
    for name in &names {
        let created = at(cluster.client(1)?, &["machine", "create", name, "--from", "main"]).await?;
        ensure!(created.code == 0, "{created:?}");
    }
    cluster.kill(3)?;
    // The directory is behind too, and the snapshots of the machines wait for it.
    compact_directory(&cluster, 1).await?;
    for numbers in [0..ENTRIES + 5, ENTRIES + 5..2 * ENTRIES + 10] {
        let host = cluster.client(1)?;
        let write = |name: &String| write_to(host.clone(), name.clone(), numbers.clone());
        let writing: JoinSet<_> = names.iter().map(write).collect();
        writing.join_all().await.into_iter().collect::<Result<()>>()?;
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    cluster.start_host(3).await?;
    until("all machines to catch up", PATIENCE, async || {
        let applied = async |id| {
            let machines = cluster.client(id)?.status(false).await?.machines;
            let names = machines.iter().filter(|machine| machine.machine.starts_with("chat-"));
            anyhow::Ok(names.map(|one| (one.machine.clone(), one.applied_index)).collect::<BTreeMap<_, _>>())
        };
        let leading = applied(1).await?;
        let behind = applied(3).await?;
        ensure!(leading.len() == names.len() && leading == behind, "{leading:?}\n{behind:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_modules_leave_the_disks_and_new_hosts_get_the_others() -> Result<()> {
    // A module is removed two times this limit after the last machine has stopped needing it.
    let requests = "[requests]\ntimeout = \"3s\"\ntimeout_max = \"3s\"\n";
    let snapshots = format!("[snapshots]\nentries = {ENTRIES}\nlog_bytes = \"64KiB\"\n");
    let tables = format!("{snapshots}{requests}[telemetry]\nlog_level = \"info\"\n");
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    let chat = cluster.install(telegraft_modules::CHAT).await?;
    let chat = chat.module.context("no module")?.digest;
    let kv = cluster.upload(1, telegraft_modules::KV).await?;
    cluster.wait_until_applied().await?;
    for id in 1..=3 {
        ensure!(stored_modules(&cluster, id)?.len() == 2, "{:?}", stored_modules(&cluster, id)?);
    }
    let removed = at(cluster.client(1)?, &["module", "remove", &kv.digest]).await?;
    ensure!(removed.code == 0, "{removed:?}");
    // A host could still apply the log from before the removal. It is compacted although nobody writes.
    until("the module to be removed", PATIENCE, async || {
        for id in 1..=3 {
            let stored = stored_modules(&cluster, id)?;
            ensure!(stored == [chat.clone()], "host {id} has {stored:?}");
        }
        Ok(())
    })
    .await?;

    compact_directory(&cluster, 1).await?;
    let id = cluster.join(1)?;
    cluster.wait_for_agreement().await?;
    ensure!(stored_modules(&cluster, id)? == [chat.clone()], "{:?}", stored_modules(&cluster, id)?);
    ensure!(metric(&cluster, id, "telegraft_directory_first_index").await? > ENTRIES);

    // A file that is lost is fetched from another host, and a damaged one is not sent. Without its compiled modules,
    // the host cannot start its machines before that.
    cluster.kill(2)?;
    std::fs::remove_file(modules_folder(&cluster, 2)?.join(&chat))?;
    std::fs::remove_dir_all(cluster.host(2)?.data_dir().join("modules"))?;
    let damaged = modules_folder(&cluster, 1)?.join(&chat);
    std::fs::write(&damaged, vec![7; std::fs::read(&damaged)?.len()])?;
    cluster.start_host(2).await?;
    cluster.wait_for_agreement().await?;
    ensure!(std::fs::read(modules_folder(&cluster, 2)?.join(&chat))? == telegraft_modules::CHAT);
    let again = cluster.upload(2, telegraft_modules::KV).await?;
    cluster.activate(2, &again.digest).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_taken_when_an_operator_asks_for_it() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let created = at(cluster.client(2)?, &["machine", "create", "other"]).await?;
    ensure!(created.code == 0, "{created:?}");
    let mut indexes = Vec::new();
    for count in 0..2 {
        chat::send(cluster.clients(), count, &alice, "more").await?;
        let seen = cluster.wait_until_applied().await?;
        let taken = at(cluster.client(2)?, &["--json", "machine", "snapshot"]).await?.json()?;
        let index = taken["index"].as_u64().context("no index")?;
        ensure!(index >= seen && taken["existed"] == false && taken["host_id"] == 2, "{taken}");
        ensure!(taken["bytes"].as_u64() > Some(0) && taken["machine"] == "main", "{taken}");
        indexes.push(index);
    }
    // The log begins after the older one, and the other hosts keep theirs.
    until("a compacted log", PATIENCE, async || {
        let first = first_index(&cluster, 2).await?;
        ensure!(first == indexes[0] + 1, "it begins at {first}, not after {indexes:?}");
        Ok(())
    })
    .await?;
    ensure!(first_index(&cluster, 1).await? == 1);
    // The hosts may still be comparing their replicas, which takes entries.
    until("an idle machine", PATIENCE, async || {
        let again = at(cluster.client(2)?, &["machine", "snapshot", "main"]).await?;
        ensure!(again.code == 0 && again.stdout.contains("already"), "{again:?}");
        Ok(())
    })
    .await?;

    let other = at(cluster.client(1)?, &["machine", "snapshot", "other"]).await?;
    ensure!(other.code == 0 && other.stdout.starts_with("host 1 took a snapshot of other at index "), "{other:?}");
    let unknown = at(cluster.client(1)?, &["machine", "snapshot", "nowhere"]).await?;
    ensure!(unknown.code == 1 && unknown.stderr.contains("NOT_FOUND"), "{unknown:?}");
    let twice = at(cluster.client(1)?, &["--machine", "main", "machine", "snapshot", "other"]).await?;
    ensure!(twice.code == 2, "{twice:?}");
    cluster.passed()
}

/// Runs a command on a host until it succeeds.
async fn insist(cluster: &Cluster, id: u64, arguments: &[&str]) -> Result<()> {
    until("a command to succeed", PATIENCE, async || {
        let ran = at(cluster.client(id)?, arguments).await?;
        ensure!(ran.code == 0, "{ran:?}");
        Ok(())
    })
    .await
}

/// Writes to the key-value module and takes snapshots until a host's log begins after `index`.
async fn compact_beyond(cluster: &Cluster, id: u64, index: u64) -> Result<()> {
    until("a compaction", PATIENCE, async || {
        insist(cluster, id, &["call", "Kv/Put", r#"{"key": "a"}"#]).await?;
        insist(cluster, id, &["machine", "snapshot"]).await?;
        ensure!(first_index(cluster, id).await? > index);
        Ok(())
    })
    .await
}

/// Checks that a new host sends clients to the others while its first snapshot arrives.
async fn is_not_ready_without_data(cluster: &Cluster, id: u64) -> Result<()> {
    let has_data = async || cluster.machine(id).await.is_ok_and(|machine| machine.applied_index > 0);
    let incoming = cluster.host(id)?.data_dir().join("machines/1/incoming");
    until("a part of the snapshot", PATIENCE, async || {
        ensure!(std::fs::read_dir(&incoming).is_ok_and(|mut files| files.next().is_some()) || has_data().await);
        Ok(())
    })
    .await?;
    let ready = http::get(cluster.host(id)?.addresses().http, "/readyz").await?;
    let read = KvClient::new(cluster.client(id)?.channel()).get(GetRequest { key: "a".into() }).await;
    let is_refused = ready.status == 503 && read.as_ref().is_err_and(|status| status.code() == Code::Unavailable);
    ensure!(is_refused || has_data().await, "{ready:?}, {read:?}");
    let sql = at(cluster.client(id)?, &["sql", "SELECT count(*) FROM pairs"]).await?;
    ensure!(sql.code == 0 || sql.stderr.contains("still copying"), "{sql:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_transfer_is_resumed_and_the_restored_host_sends_its_state_as_a_leader() -> Result<()> {
    let tables = "[snapshots]\nsend_rate_max = \"512KiB\"\n[telemetry]\nlog_level = \"info\"\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    let seen = cluster.wait_until_applied().await?;
    cluster.kill(3)?;
    put_large(&cluster, 0..32).await?;
    for id in [1, 2] {
        compact_beyond(&cluster, id, seen + 32).await?;
    }

    let begun = Instant::now();
    let incoming = cluster.host(3)?.data_dir().join("machines/1/incoming");
    cluster.host_mut(3)?.start()?;
    until("a part of the snapshot", PATIENCE, async || {
        ensure!(std::fs::read_dir(&incoming)?.flatten().any(|file| file.metadata().is_ok_and(|file| file.len() > 0)));
        Ok(())
    })
    .await?;
    cluster.kill(3)?;
    cluster.start_host(3).await?;
    has_snapshot(&cluster, 3, seen).await?;
    ensure!(begun.elapsed() > Duration::from_secs(3), "2 MiB have arrived in {:?}", begun.elapsed());
    // An election may have brought another host's snapshot, which begins again.
    until("the lines of the transfer", PATIENCE, async || {
        let output = cluster.host(3)?.output()?;
        let elections =
            output.lines().filter(|line| line.contains("group=1 ") && line.contains("role=Follower leader="));
        let leaders = [1, 2].map(|id| elections.clone().any(|line| line.contains(&format!("leader={id}"))));
        ensure!(output.contains("a transfer is resumed") || leaders == [true, true], "the transfer began again");
        Ok(())
    })
    .await?;

    cluster.wait_for_agreement().await?;
    insist(&cluster, 1, &["cluster", "transfer-leader", "--to", "3"]).await?;
    let id = cluster.join(3)?;
    is_not_ready_without_data(&cluster, id).await?;
    has_snapshot(&cluster, id, seen).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_is_damaged_on_its_sender_is_replaced() -> Result<()> {
    // No snapshot becomes due by itself.
    let mut cluster = Cluster::start_with(Plan::default()).await?;
    cluster.install(telegraft_modules::KV).await?;
    let seen = cluster.wait_until_applied().await?;
    cluster.kill(3)?;
    for id in [1, 2] {
        compact_beyond(&cluster, id, seen + 1).await?;
        let chunks = cluster.host(id)?.data_dir().join("machines/1/states/chunks-1");
        std::fs::write(&chunks, vec![7; std::fs::read(&chunks)?.len()])?;
    }
    cluster.start_host(3).await?;
    has_snapshot(&cluster, 3, seen).await?;
    cluster.wait_for_agreement().await?;
    cluster.host(3)?.until_logged("states arrived damaged").await?;
    cluster.passed()
}

/// The messages of host 1 about snapshots that fail.
async fn snapshot_failures(cluster: &Cluster) -> Result<Vec<String>> {
    let conditions = cluster.client(1)?.status(false).await?.conditions.unwrap_or_default().conditions;
    let failing = conditions.into_iter().filter(|condition| condition.kind == "snapshot_failing");
    Ok(failing.map(|condition| condition.message).collect())
}

/// Starts one host on a simulated disk, with the chat as `main` and as `other`. The folder of `other` is `machines/2`.
async fn host_with_two_machines() -> Result<Cluster> {
    let tables = format!("[snapshots]\nentries = {ENTRIES}\n");
    let mut cluster = Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.host_mut(1)?.simulate_disk()?;
    cluster.start_all().await?;
    cluster.install(telegraft_modules::CHAT).await?;
    insist(&cluster, 1, &["machine", "create", "other", "--from", "main"]).await?;
    Ok(cluster)
}

/// Waits until host 1 has a snapshot of a machine, or has begun one.
async fn until_snapshot_entry(cluster: &Cluster, group: u64, is_meant: impl Fn(&str) -> bool) -> Result<()> {
    let folder = cluster.host(1)?.data_dir().join(format!("machines/{group}/snapshots"));
    until("a snapshot", PATIENCE, async || {
        let mut entries = std::fs::read_dir(&folder)?.flatten();
        ensure!(entries.any(|entry| is_meant(&entry.file_name().to_string_lossy())));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_hangs_holds_up_no_other_machine() -> Result<()> {
    let cluster = host_with_two_machines().await?;
    cluster.host(1)?.disk()?.stall(telegraft_disk::Call::Sync, "machines/2/snapshots")?;
    write_to(cluster.client(1)?.clone(), "other".to_owned(), 0..ENTRIES + 5).await?;
    until_snapshot_entry(&cluster, 2, |name| name == "new").await?;

    write_to(cluster.client(1)?.clone(), "main".to_owned(), 0..ENTRIES + 5).await?;
    until_snapshot_entry(&cluster, 1, |name| name != "new").await?;
    insist(&cluster, 1, &["machine", "snapshot"]).await?;
    ensure!(cluster.host(1)?.data_dir().join("machines/2/snapshots/new").exists(), "the snapshot has not hung");

    cluster.host(1)?.disk()?.resume()?;
    until_snapshot_entry(&cluster, 2, |name| name != "new").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_keeps_growing_is_a_condition_until_a_snapshot_succeeds() -> Result<()> {
    let cluster = host_with_two_machines().await?;
    write_to(cluster.client(1)?.clone(), "other".to_owned(), 0..1).await?;
    // A file is in the place of the folder into which a snapshot is written.
    let folder = cluster.host(1)?.data_dir().join("machines/2/snapshots");
    std::fs::create_dir_all(&folder)?;
    std::fs::write(folder.join("new"), "")?;
    write_to(cluster.client(1)?.clone(), "other".to_owned(), 1..ENTRIES + 5).await?;
    until("the condition", PATIENCE, async || {
        let failures = snapshot_failures(&cluster).await?;
        let is_expected = |message: &str| message.contains("the machine other") && message.contains("keeps growing");
        ensure!(matches!(&failures[..], [message] if is_expected(message)), "{failures:?}");
        Ok(())
    })
    .await?;

    std::fs::remove_file(folder.join("new"))?;
    until("the condition to end", 2 * PATIENCE, async || {
        ensure!(snapshot_failures(&cluster).await?.is_empty());
        Ok(())
    })
    .await?;
    until_snapshot_entry(&cluster, 2, |name| name != "new").await
}
