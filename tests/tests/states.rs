//! Whole-cluster tests of states that share chunks: work follows the change, no write waits for a kept state, and
//! damage is mended.

use std::{fs, os::unix::fs::FileExt as _, path::PathBuf, sync::atomic::Ordering::Relaxed};

use anyhow::{Context as _, Result, ensure};
use telegraft_disk::{Call, Loss};
use telegraft_proto::v1::{Consistency, WriteCall};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
    probe::{self, PROBE, Probe, RUN},
};

const SECOND: Probe = Probe { version: "2.0.0", schema: 2, init: "CREATE TABLE second(k)", ..PROBE };
const THIRD: Probe = Probe { version: "3.0.0", schema: 3, init: "CREATE TABLE third(k)", ..PROBE };
const ROLL_BACK: &str = "module rollback --discard-since-activation --yes";

/// Hosts that do nothing by themselves, and do not run yet.
async fn prepare(hosts: u64) -> Result<Cluster> {
    let tables = format!("{}[machine]\ndigest_interval = \"0s\"\n", Plan::default().tables);
    Cluster::prepare(Plan { hosts, tables, ..Plan::default() }).await
}

/// Starts them, with rows that compress to half their size.
async fn fill(cluster: &mut Cluster, megabytes: u64) -> Result<()> {
    cluster.start_all().await?;
    cluster.install(&PROBE.build()?).await?;
    let numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 250)";
    for _ in 0..megabytes {
        write(cluster, &format!("{numbers} INSERT INTO t(v) SELECT hex(randomblob(2000)) FROM n")).await?;
    }
    Ok(())
}

async fn write(cluster: &Cluster, sql: &str) -> Result<()> {
    let call = WriteCall { method: RUN.to_owned(), payload: sql.to_owned().into(), ..WriteCall::default() };
    Ok(cluster.client(1)?.write(call, PATIENCE).await.map(drop)?)
}

/// Gives the rows from the first to the `last` other values.
async fn change(cluster: &Cluster, last: u32) -> Result<()> {
    write(cluster, &format!("UPDATE t SET v = hex(randomblob(2000)) WHERE k <= {last}")).await
}

/// The beginnings of all rows, as a host has them.
async fn rows(cluster: &Cluster, id: u64) -> Result<Vec<u8>> {
    let host = cluster.client(id)?;
    let sql = "SELECT group_concat(substr(v, 1, 4)) FROM t";
    until("the rows", PATIENCE, async || {
        Ok(probe::read(host, sql, Consistency::Linearizable, 0).await?.payload.to_vec())
    })
    .await
}

async fn run(cluster: &Cluster, id: u64, line: &str) -> Result<()> {
    let ran = at(cluster.client(id)?, &line.split(' ').collect::<Vec<_>>()).await?;
    ensure!(ran.code == 0, "{line}: {ran:?}");
    Ok(())
}

/// Has host 1 take so many snapshots, each after a change of a few rows.
async fn take_snapshots(cluster: &Cluster, count: u32) -> Result<()> {
    for _ in 0..count {
        change(cluster, 3).await?;
        run(cluster, 1, "machine snapshot").await?;
    }
    Ok(())
}

fn file(cluster: &Cluster, id: u64, name: &str) -> Result<PathBuf> {
    Ok(cluster.host(id)?.data_dir().join("machines/1").join(name))
}

/// Waits until host 1 has written a kept state, and no longer reads it from its pinned commit.
pub async fn until_kept(cluster: &Cluster, index: u64) -> Result<()> {
    let list = file(cluster, 1, &format!("kept-{index}.state"))?;
    until("the kept state", PATIENCE, async || {
        ensure!(list.exists() && !list.with_extension("pinned").exists());
        Ok(())
    })
    .await
}

/// The bytes that host 1 has read, and those that it has written.
fn traffic(cluster: &Cluster) -> Result<[u64; 2]> {
    let counts = fs::read_to_string(format!("/proc/{}/io", cluster.host(1)?.process().load(Relaxed)))?;
    let count = |name| counts.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).context("no count");
    Ok([count("rchar: ")?, count("wchar: ")?])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_snapshot_a_dry_run_and_a_migration_touch_a_twentieth_of_the_data() -> Result<()> {
    const MEGABYTES: u64 = 20;
    let mut cluster = prepare(1).await?;
    fill(&mut cluster, MEGABYTES).await?;
    let module = cluster.folder()?.join("second.wasm");
    fs::write(&module, SECOND.build_after(&PROBE)?)?;
    let digest = cluster.upload(1, &SECOND.build()?).await?.digest;
    // The rows leave the WAL with the second one, so the third reads them again.
    take_snapshots(&cluster, 3).await?;

    let mut before = traffic(&cluster)?;
    let mut costs = Vec::new();
    let mut count = |what: &'static str| {
        let after = traffic(&cluster)?;
        costs.push((what, after[0] - before[0], after[1] - before[1]));
        before = after;
        anyhow::Ok(())
    };
    take_snapshots(&cluster, 1).await?;
    count("a snapshot")?;
    run(&cluster, 1, &format!("module activate {} --dry-run", module.display())).await?;
    count("a dry run")?;
    until_kept(&cluster, cluster.activate(1, &digest).await?.index).await?;
    count("a migration")?;
    take_snapshots(&cluster, 1).await?;
    count("a snapshot with a kept state")?;
    ensure!(costs.iter().all(|(_, read, written)| *read.max(written) < MEGABYTES * 50_000), "read, written: {costs:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_do_not_wait_for_kept_states_and_these_survive_an_end_before_they_are_written() -> Result<()> {
    let mut cluster = prepare(1).await?;
    cluster.host_mut(1)?.simulate_disk()?;
    // WAL checkpoints must try to overwrite the pinned pages.
    cluster.host(1)?.simulate("checkpoint_bytes = 100000")?;
    fill(&mut cluster, 1).await?;
    let disk = cluster.host(1)?.disk()?;
    // There is no snapshot in the first round.
    for loss in [None, Some(Loss::Part), Some(Loss::All)] {
        disk.stall(Call::Write, "states/")?;
        let mut kept = Vec::new();
        for module in [SECOND, THIRD] {
            kept.push((rows(&cluster, 1).await?, cluster.install(&module.build()?).await?.index));
            for last in [100, 30, 60] {
                change(&cluster, last).await?;
                // This commits the write.
                cluster.machine(1).await?;
            }
        }
        let newest = rows(&cluster, 1).await?;
        cluster.kill(1)?;
        for (_, index) in &kept {
            let pinned = file(&cluster, 1, &format!("kept-{index}.pinned"))?;
            ensure!(pinned.exists() && !pinned.with_extension("state").exists(), "{index} is written");
        }
        disk.resume()?;
        loss.map_or(Ok(()), |loss| disk.lose_power(loss, &mut fastrand::Rng::with_seed(1)))?;
        cluster.start_host(1).await?;
        ensure!(rows(&cluster, 1).await? == newest, "writes are lost after {loss:?}");
        for (expected, index) in kept.into_iter().rev() {
            until_kept(&cluster, index).await?;
            run(&cluster, 1, ROLL_BACK).await?;
            ensure!(rows(&cluster, 1).await? == expected, "another state was kept at {index}, after {loss:?}");
        }
        take_snapshots(&cluster, 1).await?;
    }
    ensure!(!cluster.host(1)?.output()?.contains("damaged"));
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_chunk_is_mended_from_the_database_or_else_from_another_host() -> Result<()> {
    let mut cluster = prepare(3).await?;
    cluster.host(1)?.simulate("check_interval_ms = 200")?;
    fill(&mut cluster, 1).await?;
    let expected = rows(&cluster, 1).await?;
    let index = cluster.install(&SECOND.build()?).await?.index;
    until_kept(&cluster, index).await?;
    let chunks = file(&cluster, 1, "states/chunks-1")?;
    let sound = fs::read(&chunks)?;
    let middle = sound.len() / 2;
    let damage = || fs::File::options().write(true).open(&chunks)?.write_all_at(&[!sound[middle]], middle as u64);
    damage()?;
    cluster.host(1)?.until_logged("mended=1 lost_states=0").await?;
    ensure!(fs::read(&chunks)? == sound && !cluster.host(1)?.output()?.contains("rebuilt"));

    // Now neither its database nor its log has those rows, and no old frame of the database's WAL.
    change(&cluster, 250).await?;
    take_snapshots(&cluster, 3).await?;
    ensure!(cluster.host_mut(1)?.terminate(PATIENCE)?.success());
    fs::write(file(&cluster, 1, "machine.db-wal")?, "")?;
    cluster.start_host(1).await?;
    damage()?;
    // The host asks the others for the single chunk and for a whole state at once. Either may arrive first.
    until("data from another host", PATIENCE, async || {
        let output = cluster.host(1)?.output()?;
        ensure!(
            output.contains("mended with chunks from other hosts") || output.contains("state restored from a snapshot")
        );
        Ok(())
    })
    .await?;
    cluster.wait_for_agreement().await?;
    run(&cluster, 1, ROLL_BACK).await?;
    ensure!(rows(&cluster, 1).await? == expected);
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_fetches_less_than_its_data_and_can_return_to_each_kept_state() -> Result<()> {
    const MEGABYTES: u64 = 4;
    let mut cluster = prepare(1).await?;
    let mut kept = Vec::new();
    fill(&mut cluster, MEGABYTES).await?;
    for module in [SECOND, THIRD] {
        kept.push(rows(&cluster, 1).await?);
        cluster.install(&module.build()?).await?;
        take_snapshots(&cluster, 2).await?;
    }
    let id = cluster.join(1)?;
    cluster.host(id)?.until_logged("state restored from a snapshot").await?;
    cluster.wait_for_agreement().await?;
    run(&cluster, id, "machine snapshot").await?;
    // The file that has arrived, with what its own snapshot has added.
    let stored =
        fs::read_dir(file(&cluster, id, "states")?)?.map(|file| Ok(file?.metadata()?.len())).sum::<Result<u64>>()?;
    ensure!((MEGABYTES * 500_000..MEGABYTES * 700_000).contains(&stored), "{stored} bytes");
    for expected in kept.into_iter().rev() {
        run(&cluster, id, ROLL_BACK).await?;
        ensure!(rows(&cluster, id).await? == expected);
    }
    cluster.wait_for_agreement().await?;
    cluster.passed()
}
