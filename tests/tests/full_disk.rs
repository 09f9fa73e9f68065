//! Whole-cluster tests of disks that become full: clients' writes are refused in time, everything else continues, and
//! no host stops.

use std::{os::unix::fs::FileExt as _, time::Duration};

use anyhow::{Context, Result, ensure};
use telegraft_disk::Slot;
use telegraft_proto::v1::WriteCall;
use telegraft_tests::{
    chat::{self, Member},
    client::reason,
    cluster::{Cluster, Plan},
    command::{Ran, at},
    http,
    polling::{PATIENCE, until},
    probe::{self, PROBE, Probe, RUN},
};
use tonic::Code;

/// Free disk space in MiB, relative to the settings of these clusters: `disk.free_alarm` is 2 GiB and `disk.free_min` 1
/// GiB.
const ENOUGH: u64 = 50_000;
const LOW: u64 = 1_500;
const FULL: u64 = 600;
const RESERVE: u64 = 100;

/// Sets the free space of a host, and waits until it has noticed.
async fn set_free(cluster: &Cluster, id: u64, mebibytes: u64) -> Result<()> {
    cluster.host(id)?.simulate(&format!("free_bytes = {}", mebibytes << 20))?;
    until("the host to notice", PATIENCE, async || {
        let free = cluster.client(id)?.status(false).await?.disk_free_bytes >> 20;
        ensure!(free == mebibytes, "host {id} reports {free} MiB");
        Ok(())
    })
    .await
}

/// Starts three hosts with the chat, and with enough space.
async fn cluster() -> Result<(Cluster, Member)> {
    let tables = Plan::default().tables + "[disk]\nfree_alarm = \"2GiB\"\nfree_min = \"1GiB\"\n";
    let mut cluster = Cluster::prepare(Plan { tables, ..Plan::default() }).await?;
    for id in cluster.ids() {
        cluster.host(id)?.simulate(&format!("free_bytes = {}", ENOUGH << 20))?;
    }
    cluster.start_all().await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    Ok((cluster, alice))
}

/// Waits until a write through a host is refused for lack of space.
async fn until_refused(cluster: &Cluster, id: u64, alice: &Member) -> Result<()> {
    let host = [cluster.client(id)?.clone()];
    until("a refusal", PATIENCE, async || {
        let refused = chat::send(&host, 0, alice, "too much").await.err().context("a write was accepted")?;
        let (reason, metadata) = reason(&refused).context("no reason")?;
        ensure!((refused.code(), &*reason) == (Code::ResourceExhausted, "DISK_FULL"), "{refused:?}");
        ensure!(metadata["applied"] == "no" && refused.message().contains("Free some"), "{refused:?}");
        Ok(())
    })
    .await
}

async fn until_accepted(cluster: &Cluster, id: u64, alice: &Member) -> Result<()> {
    let host = [cluster.client(id)?.clone()];
    until("a write", PATIENCE, async || Ok(chat::send(&host, 0, alice, "accepted again").await.map(drop)?)).await
}

async fn run(cluster: &Cluster, id: u64, arguments: &[&str], expected: i32) -> Result<Ran> {
    let ran = at(cluster.client(id)?, arguments).await?;
    ensure!(ran.code == expected, "{arguments:?}: {ran:?}");
    Ok(ran)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_writes_are_refused_while_a_majority_of_the_disks_is_full() -> Result<()> {
    let (mut cluster, alice) = cluster().await?;
    run(&cluster, 1, &["machine", "create", "unneeded"], 0).await?;

    set_free(&cluster, 2, LOW).await?;
    let status = run(&cluster, 1, &["status"], 0).await?;
    ensure!(status.stdout.contains("note: host 2: 1500 MiB of disk space are free"), "{status:?}");
    ensure!(status.stdout.contains("note: TELEGRAFT_TEST_CONDITIONS is set on host"), "{status:?}");

    // One full host stops nobody, and leads no longer.
    let leader = cluster.wait_for_leader().await?.id;
    set_free(&cluster, leader, FULL).await?;
    until("another leader", PATIENCE, async || {
        let now = cluster.machine(leader).await?.leader_id;
        ensure!(now != 0 && now != leader, "host {now} leads");
        Ok(())
    })
    .await?;
    for id in cluster.ids() {
        chat::send(&[cluster.client(id)?.clone()], 0, &alice, "with one full disk").await?;
    }
    let status = run(&cluster, 1, &["status"], 1).await?;
    ensure!(status.stdout.contains(&format!("! host {leader}: 600 MiB of disk space are free")), "{status:?}");

    let other = leader % 3 + 1;
    set_free(&cluster, other, FULL).await?;
    for id in cluster.ids() {
        until_refused(&cluster, id, &alice).await?;
        ensure!(!chat::read_all(cluster.client(id)?, &alice.user, 0).await?.is_empty());
    }
    let page = http::get(cluster.host(other)?.addresses().http, "/metrics").await?.body;
    ensure!(
        page.contains("telegraft_disk_shortage 2") && page.contains("telegraft_disk_free_bytes 629145600"),
        "{page}"
    );
    let created = run(&cluster, 1, &["machine", "create", "more"], 1).await?;
    ensure!(created.stderr.contains("too little free disk space"), "{created:?}");
    // What frees space, and the administration of the cluster, continue.
    run(&cluster, 1, &["machine", "drop", "unneeded", "--yes"], 0).await?;
    run(&cluster, 2, &["module", "prune", "--keep", "0"], 0).await?;
    run(&cluster, 3, &["cluster", "transfer-leader", "--to", &leader.to_string()], 0).await?;
    run(&cluster, 1, &["cluster", "drain", "3"], 0).await?;
    run(&cluster, 1, &["cluster", "resume", "3"], 0).await?;

    set_free(&cluster, other, ENOUGH).await?;
    until_accepted(&cluster, 1, &alice).await?;
    set_free(&cluster, leader, ENOUGH).await?;
    cluster.wait_for_agreement().await?;
    for id in [leader, other] {
        cluster.host(id)?.until_logged("less than disk.free_min").await?;
        cluster.host(id)?.until_logged("there is enough disk space again").await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_has_halted_for_lack_of_space_resumes_when_there_is_some() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    // A disk without room for so small a machine takes no new activation, so the host applies the second one again.
    cluster.kill(1)?;
    std::fs::remove_dir_all(cluster.host(1)?.data_dir().join("machines/1"))?;
    cluster.host(1)?.simulate("free_bytes = 1000000")?;
    cluster.start_host(1).await?;
    until("the halt", PATIENCE, async || {
        let halted = cluster.machine(1).await?.halted;
        ensure!(halted.contains("MiB of free disk space"), "{halted}");
        Ok(())
    })
    .await?;
    set_free(&cluster, 1, ENOUGH).await?;
    until_accepted(&cluster, 1, &alice).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_disk_is_nearly_exhausted_takes_no_more_writes_and_catches_up_later() -> Result<()> {
    let (mut cluster, alice) = cluster().await?;
    let leader = cluster.wait_for_leader().await?.id;
    let follower = leader % 3 + 1;
    let other = (leader + 1) % 3 + 1;
    cluster.wait_until_applied().await?;
    set_free(&cluster, follower, RESERVE).await?;
    let last = cluster.machine(follower).await?.last_index;
    for count in 0..200 {
        chat::send(cluster.clients(), count, &alice, "without the full host").await?;
    }
    let now = cluster.machine(follower).await?;
    ensure!(now.last_index == last && now.leader_id != 0, "its log grew from {last}: {now:?}");
    // It still votes.
    cluster.kill(other)?;
    until_refused(&cluster, leader, &alice).await?;
    ensure!(cluster.machine(leader).await?.leader_id == leader);
    cluster.start_host(other).await?;
    until_accepted(&cluster, leader, &alice).await?;

    set_free(&cluster, follower, ENOUGH).await?;
    cluster.wait_for_agreement().await?;
    tokio::time::timeout(Duration::from_secs(10), chat::send(cluster.clients(), 0, &alice, "last")).await??;
    cluster.passed()
}

const MIB: u64 = 1 << 20;
/// `disk.free_min` of [`cluster_with_data`], and the reserve that follows from it.
const FREE_MIN_BYTES: u64 = 256 * MIB;
const RESERVE_BYTES: u64 = FREE_MIN_BYTES / 4;
/// A statement that needs 24 MiB: the 12 of the table `t` in the write-ahead log, and again in the database.
const COPY_ALL: &str = "CREATE TABLE copied AS SELECT * FROM t";

/// Starts three hosts whose disks can be given a size. The machine `main` has 12 MiB and a snapshot, and `other` is
/// empty.
async fn cluster_with_data() -> Result<Cluster> {
    let tables = Plan::default().tables + "[disk]\nfree_alarm = \"256MiB\"\nfree_min = \"256MiB\"\n";
    let mut cluster = Cluster::prepare(Plan { tables, ..Plan::default() }).await?;
    for id in cluster.ids() {
        cluster.host_mut(id)?.simulate_disk()?;
    }
    cluster.start_all().await?;
    cluster.install(&PROBE.build()?).await?;
    run(&cluster, 1, &["machine", "create", "other", "--module", &module_file(&cluster, &PROBE)?], 0).await?;
    let megabyte = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 256) \
                    INSERT INTO t(v) SELECT hex(zeroblob(2000)) FROM n";
    for _ in 0..12 {
        probe::write(cluster.client(1)?, RUN, megabyte).await?;
    }
    cluster.wait_until_applied().await?;
    for id in cluster.ids() {
        run(&cluster, id, &["machine", "snapshot"], 0).await?;
    }
    until_wals_are_short(&cluster).await?;
    Ok(cluster)
}

/// Each version of the probe has only its newest migration.
const ALLOW_EDITS: &str = "--allow-edited-migrations";

fn module_file(cluster: &Cluster, probe: &Probe) -> Result<String> {
    let path = cluster.folder()?.join(format!("schema-{}.wasm", probe.schema));
    std::fs::write(&path, probe.build()?)?;
    Ok(path.display().to_string())
}

async fn until_wals_are_short(cluster: &Cluster) -> Result<()> {
    until("short write-ahead logs", PATIENCE, async || {
        for id in cluster.ids() {
            let wal = cluster.host(id)?.data_dir().join("machines/1/machine.db-wal");
            let bytes = std::fs::metadata(wal).map_or(0, |file| file.len());
            ensure!(bytes <= 8 * MIB, "that of host {id} has {bytes} bytes");
        }
        Ok(())
    })
    .await
}

async fn until_written(cluster: &Cluster, machine: &str, sql: &str) -> Result<()> {
    let payload = sql.to_owned().into();
    let call = WriteCall { machine: machine.to_owned(), method: RUN.to_owned(), payload, ..WriteCall::default() };
    until("a write", PATIENCE, async || Ok(cluster.client(1)?.write(call.clone(), PATIENCE).await.map(drop)?)).await
}

/// Writes a row to the machine `other`, and waits until the replica of a host has it.
async fn until_other_runs(cluster: &Cluster, id: u64, text: &str) -> Result<()> {
    until_written(cluster, "other", &format!("INSERT INTO t(v) VALUES ('{text}')")).await?;
    until("the row", PATIENCE, async || {
        let rows = run(cluster, id, &["sql", "SELECT v FROM t", "--machine", "other"], 0).await?;
        ensure!(rows.stdout.contains(text), "{rows:?}");
        Ok(())
    })
    .await
}

/// Waits until `main` has halted on a host for lack of space. Returns the bytes that it asks for.
async fn until_waiting(cluster: &Cluster, id: u64) -> Result<u64> {
    until("the machine to wait", PATIENCE, async || {
        let halted = cluster.machine(id).await?.halted;
        let (before, _) =
            halted.split_once(" MiB of free disk space").with_context(|| format!("halted: {halted:?}"))?;
        Ok(before.rsplit(' ').next().unwrap_or_default().parse::<u64>()? * MIB)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_is_admitted_by_what_it_writes_on_the_fullest_replica() -> Result<()> {
    let mut cluster = cluster_with_data().await?;
    cluster.host(3)?.disk()?.leave_free(FREE_MIN_BYTES + 16 * MIB)?;
    let cheap = module_file(&cluster, &Probe { schema: 2, init: "ALTER TABLE t ADD COLUMN extra", ..PROBE })?;
    run(&cluster, 1, &["module", "activate", &cheap, ALLOW_EDITS], 0).await?;

    let copying = module_file(&cluster, &Probe { schema: 3, init: COPY_ALL, ..PROBE })?;
    for command in [
        &["module", "activate", &copying, ALLOW_EDITS][..],
        &["module", "activate", &copying, ALLOW_EDITS, "--machine", "ma*"],
    ] {
        let refused = run(&cluster, 1, command, 1).await?;
        let said = format!("{}{}", refused.stdout, refused.stderr);
        // A rollout's dry run is on the machine's leader, which may be host 3.
        ensure!(said.contains("host 3 needs") || said.contains("no room for the trial"), "{refused:?}");
    }
    // Here the dry run itself finds no room.
    cluster.host(3)?.disk()?.leave_free(FREE_MIN_BYTES + 8 * MIB)?;
    let refused = run(&cluster, 3, &["module", "activate", &copying, ALLOW_EDITS], 1).await?;
    ensure!(refused.stderr.contains("a dry run has used up"), "{refused:?}");

    cluster.host(3)?.disk()?.leave_free(FREE_MIN_BYTES + 36 * MIB)?;
    run(&cluster, 3, &["module", "activate", &copying, ALLOW_EDITS], 0).await?;
    cluster.wait_for_agreement().await?;
    until_wals_are_short(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_outgrows_a_disk_makes_only_that_replica_wait_even_after_a_restart() -> Result<()> {
    let mut cluster = cluster_with_data().await?;
    let disk = cluster.host(3)?.disk()?;
    disk.leave_free(RESERVE_BYTES + 18 * MIB)?;
    until_written(&cluster, "main", "CREATE TABLE IF NOT EXISTS copied AS SELECT * FROM t").await?;
    until_waiting(&cluster, 3).await?;
    until_other_runs(&cluster, 3, "meanwhile").await?;

    cluster.kill(3)?;
    cluster.start_host(3).await?;
    let needed = until_waiting(&cluster, 3).await?;
    ensure!((24 * MIB..30 * MIB).contains(&(needed - RESERVE_BYTES)), "it asks for {needed} bytes");
    until_other_runs(&cluster, 3, "after the restart").await?;
    until("its log to stop growing", PATIENCE, async || {
        until_written(&cluster, "main", "INSERT INTO t(v) VALUES ('without host 3')").await?;
        ensure!(cluster.machine(3).await?.last_index + 5 < cluster.machine(1).await?.commit_index);
        Ok(())
    })
    .await?;
    // The steps of the runbook.
    run(&cluster, 3, &["module", "prune", "--rollbacks", "0", "--machine", "other"], 0).await?;
    run(&cluster, 3, &["machine", "shrink", "other"], 0).await?;
    run(&cluster, 3, &["machine", "drop", "other", "--yes"], 0).await?;

    disk.leave_free(needed + MIB)?;
    cluster.wait_for_agreement().await?;
    until_wals_are_short(&cluster).await?;
    ensure!(!disk.has_refused_write(), "the disk was full");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_refuses_a_write_without_warning_stops_no_host() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    let system = cluster.host(1)?.system()?;
    cluster.start_all().await?;
    cluster.install(&PROBE.build()?).await?;
    system.set(Slot::TemporaryFilesFull, 1)?;
    let spilling = "CREATE TABLE counted AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 4000) \
                    SELECT count(*) AS n FROM (SELECT DISTINCT hex(zeroblob(400)) || i FROM n)";
    ensure!(probe::write(cluster.client(1)?, RUN, spilling).await.is_err());
    until_waiting(&cluster, 1).await?;
    system.set(Slot::TemporaryFilesFull, 0)?;
    // The entry was not rejected, so its table is there.
    until_written(&cluster, "main", "DELETE FROM counted").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_waits_for_space_and_its_old_files_go_without_a_write() -> Result<()> {
    const REBUILD_NEEDS: &str = "rebuilding the machine's data needs";
    let mut cluster = cluster_with_data().await?;
    // A host must keep running even if its only machine cannot be started.
    run(&cluster, 3, &["machine", "drop", "other", "--yes"], 0).await?;
    probe::write(cluster.client(1)?, RUN, "INSERT INTO t(v) VALUES ('for the second snapshot')").await?;
    cluster.wait_until_applied().await?;
    run(&cluster, 3, &["machine", "snapshot"], 0).await?;
    until("a compacted log", PATIENCE, async || {
        let page = http::get(cluster.host(3)?.addresses().http, "/metrics").await?.body;
        let first = page.lines().find_map(|line| line.strip_prefix("telegraft_raft_first_index{machine=\"main\"} "));
        ensure!(first.context("no first index")? != "1");
        Ok(())
    })
    .await?;
    let disk = cluster.host(3)?.disk()?;
    let damaged = cluster.host(3)?.data_dir().join("machines/1/damaged");
    let until_removed = async || {
        until("the old files to go", PATIENCE, async || {
            ensure!(!damaged.exists());
            Ok(())
        })
        .await
    };

    // The new database would fit, but only into the log's reserve.
    disk.leave_free(RESERVE_BYTES + 4 * MIB)?;
    let refused = run(&cluster, 3, &["machine", "rebuild"], 1).await?;
    ensure!(refused.stderr.contains(REBUILD_NEEDS) && !damaged.exists(), "{refused:?}");
    ensure!(cluster.host_mut(3)?.terminate(PATIENCE)?.success());
    let database = std::fs::File::options().write(true).open(damaged.with_file_name("machine.db"))?;
    database.write_all_at(b"no database", 0)?;
    // It may have a sound copy of that page.
    std::fs::write(damaged.with_file_name("machine.db-wal"), "")?;
    disk.leave_free(RESERVE_BYTES + 4 * MIB)?;
    cluster.host_mut(3)?.start()?;
    cluster.host(3)?.until_logged(REBUILD_NEEDS).await?;
    ensure!(damaged.join("machine.db").exists());
    // That is less than `disk.free_alarm`.
    disk.leave_free(RESERVE_BYTES + 60 * MIB)?;
    until_removed().await?;

    disk.leave_free(4 * FREE_MIN_BYTES)?;
    cluster.host(3)?.until_logged("there is enough disk space again").await?;
    cluster.wait_for_agreement().await?;
    run(&cluster, 3, &["machine", "rebuild"], 0).await?;
    cluster.wait_for_agreement().await?;
    let two_days_ago = std::time::SystemTime::now() - Duration::from_secs(48 * 3_600);
    std::fs::File::open(&damaged).context("the old files went at once")?.set_modified(two_days_ago)?;
    until_removed().await?;
    ensure!(!disk.has_refused_write(), "the disk was full");
    cluster.passed()
}
