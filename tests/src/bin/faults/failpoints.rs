//! Makes a host reach a failpoint, and starts it again.

use std::{os::unix::process::ExitStatusExt as _, time::Duration};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use nix::sys::signal::Signal;
use telegraft_disk::{Call, Failpoint, Failure, FileKind, Loss};
use telegraft_tests::{
    cluster::Cluster,
    polling::{PATIENCE, until},
    probe::PROBE,
};

use crate::{
    load::MAIN,
    migration,
    operations::{Begun, applies_more, compact, leader},
    plan::Operation,
    points::{Occasion, Point},
};

/// The power losses after a failure.
const LOSSES: [Option<Loss>; 4] = [None, Some(Loss::Part), Some(Loss::Sectors), Some(Loss::All)];
/// How long a host that may continue runs with a failing disk.
const FAILING: Duration = Duration::from_millis(300);
/// After this long, a leader's compaction knows which entries a follower has. The leader publishes that every 100 ms.
const PROGRESS_IS_KNOWN: Duration = Duration::from_millis(200);
/// Time limit for a host to reach a failpoint, which may take several starts.
const REACH: Duration = Duration::from_secs(90);

/// Lets a call of a host fail. The host must recover by itself when it is started with a sound disk, also if it has
/// lost power meanwhile.
///
/// # Errors
///
/// If the host does not reach the failpoint, does not stop as it promises, or does not recover.
pub async fn hit(cluster: &mut Cluster, point: Point, failure: Failure, host: u64, rng: &mut Rng) -> Result<()> {
    let disk = cluster.host(host)?.disk()?;
    let failpoint = point.with(failure);
    let spared = rng.u32(..point.calls);
    let loss = LOSSES[rng.usize(..LOSSES.len())];
    cluster.host(host)?.note(&format!("{failpoint} after {spared} calls, then a power loss: {loss:?}"))?;
    disk.set(failpoint, spared)?;
    let joining = match point.occasion {
        Occasion::Join => Some(Begun::begin(cluster, Operation::Replace, host, rng).await?),
        _ => None,
    };
    tokio::select! {
        biased;
        hit = until("the failpoint", REACH, async || disk.is_hit().then_some(()).context("not reached")) => hit?,
        // The failure itself may be what has ended the occasion.
        Err(error) = bring_about(cluster, point.occasion, host) => ensure!(disk.is_hit(), error),
    }
    let process = cluster.host_mut(host)?;
    match process.wait_for_end(if must_stop(failpoint) { PATIENCE } else { FAILING }) {
        Ok(status) => {
            let is_killed = status.signal() == Some(Signal::SIGKILL as i32);
            ensure!(is_killed || status.code().is_some_and(|code| code != 0), "host {host} has ended with {status}");
        }
        Err(error) if must_stop(failpoint) => return Err(error),
        Err(_) => process.end(),
    }
    disk.repair()?;
    if let Some(loss) = loss {
        disk.lose_power(loss, rng)?;
    }
    cluster.start_host(host).await?;
    if let Some(joining) = joining {
        joining.end(cluster).await?;
    }
    if matches!(point.occasion, Occasion::Migration) {
        migration::end(cluster, host).await?;
    }
    applies_more(cluster, host, MAIN).await
}

/// Whether a host cannot continue after this, because an entry is not stored or not applied (ARCHITECTURE.md,
/// invariants 6 and 7). A machine that only lacks space waits.
fn must_stop(Failpoint { file, call, failure }: Failpoint) -> bool {
    match (file, call) {
        (FileKind::LogWal, Call::Write | Call::Sync) => true,
        (FileKind::DatabaseWal, Call::Write) => failure != Failure::NoSpace,
        _ => false,
    }
}

/// Brings an occasion about again and again. Returns only with an error.
async fn bring_about(cluster: &mut Cluster, occasion: Occasion, host: u64) -> Result<()> {
    let other = cluster.ids().into_iter().find(|id| *id != host).context("no other host")?;
    if matches!(occasion, Occasion::Migration) {
        migration::begin(cluster).await?;
    }
    loop {
        match occasion {
            Occasion::Load | Occasion::Join | Occasion::Migration => std::future::pending().await,
            Occasion::Snapshot => compact(cluster, host, MAIN).await?,
            Occasion::Upload => drop(cluster.upload(other, &new_module()?).await?),
            Occasion::Start => {
                cluster.host_mut(host)?.end();
                cluster.start_host(host).await?;
            }
            Occasion::Fetch => {
                // A leader keeps entries for a host that has fetched a snapshot, until a compaction finds it up to
                // date.
                compact_at_leader(cluster).await?;
                cluster.host_mut(host)?.end();
                compact_at_leader(cluster).await?;
                cluster.start_host(host).await?;
            }
        }
        applies_more(cluster, host, MAIN).await?;
        if matches!(occasion, Occasion::Fetch) {
            tokio::time::sleep(PROGRESS_IS_KNOWN).await;
        }
    }
}

async fn compact_at_leader(cluster: &mut Cluster) -> Result<()> {
    let leader = leader(cluster).await?;
    compact(cluster, leader, MAIN).await
}

/// A module that no host has: a small one, with a custom section of random bytes and without a name.
fn new_module() -> Result<Vec<u8>> {
    Ok([&PROBE.build()?[..], &[0, 9, 0], &fastrand::u64(..).to_le_bytes()].concat())
}
