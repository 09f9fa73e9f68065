//! What must hold after a round: no acknowledged write is lost, all replicas are equal, no crash has damaged data,
//! and the clients' history is linearizable.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::Arc,
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use telegraft_client::{Client, Options};
use telegraft_linearizability::{
    History,
    kv::{KvOp, KvRet, check},
};
use telegraft_tests::{
    cluster::Cluster,
    kv::{Record, scan},
    polling::{PATIENCE, until},
};

use crate::{
    live::LIVE,
    load::{Key, MACHINES, Observed, WRITTEN_ONCE},
};

/// Notes in a host's output, between which it has files that the campaign has damaged.
pub const DAMAGE_BEGINS: &str = "damage begins";
pub const DAMAGE_ENDS: &str = "damage ends";

/// Whether a line of a host's output says that its own data is damaged.
pub fn reports_damage(line: &str) -> bool {
    [" is damaged", " were damaged", " has changed unseen"].iter().any(|text| line.contains(text))
}

/// Checks that hosts have found only the damage that the campaign did on purpose. They rebuild damaged databases by
/// themselves, which would hide from the other checks that a crash or a power loss has damaged one.
///
/// # Errors
///
/// If a host has found other damage.
pub fn no_crash_has_damaged_data(cluster: &Cluster) -> Result<()> {
    for id in cluster.ids() {
        let mut is_expected = false;
        for line in cluster.host(id)?.output()?.lines() {
            is_expected = line.contains(DAMAGE_BEGINS) || (is_expected && !line.contains(DAMAGE_ENDS));
            ensure!(is_expected || !reports_damage(line), "host {id} has found damage: {line}");
        }
    }
    Ok(())
}

/// Waits until all replicas of each machine have applied the same entries, and compares their state digests. `named`
/// are the machines of `names.rs`.
///
/// # Errors
///
/// If the replicas do not reach the same index, or their states differ. The latter is not retried, because it must
/// never occur.
pub async fn replicas_are_equal(cluster: &Cluster, named: &[&str]) -> Result<()> {
    let found = until("digests of one index", PATIENCE, async || {
        let mut found: BTreeMap<String, Vec<(u64, u64, String)>> = BTreeMap::new();
        for id in cluster.ids() {
            for machine in cluster.client(id)?.status(true).await?.machines {
                found.entry(machine.machine).or_default().push((machine.applied_index, id, machine.digest));
            }
        }
        for name in MACHINES.into_iter().chain([LIVE]).chain(named.iter().copied()) {
            let replicas = found.get(name).with_context(|| format!("no replica of {name}"))?;
            ensure!(replicas.len() > 1, "{name}: {replicas:?}");
        }
        for (name, replicas) in &found {
            let indexes: BTreeSet<u64> = replicas.iter().map(|(index, ..)| *index).collect();
            ensure!(indexes.len() == 1, "{name}: {replicas:?}");
        }
        Ok(found)
    })
    .await?;
    for (name, replicas) in found {
        let digests: BTreeSet<&str> = replicas.iter().map(|(.., digest)| &**digest).collect();
        ensure!(digests.len() == 1 && !digests.contains(""), "the replicas of {name} differ: {replicas:?}");
    }
    Ok(())
}

/// Checks on every host that each key that was written once has its value.
///
/// # Errors
///
/// If a write is lost, or a host does not answer.
pub async fn no_write_is_lost(cluster: &Cluster, observed: &Observed) -> Result<()> {
    for host in cluster.clients() {
        let client = Client::with_channels([(host.address().to_string(), host.channel())], Options::default())?;
        let mut stored = BTreeMap::new();
        for machine in MACHINES {
            let all = until("a scan", PATIENCE, async || scan(&client.machine(machine), WRITTEN_ONCE).await).await?;
            stored.extend(all.into_iter().map(|item| ((machine.to_owned(), item.key), item.value)));
        }
        let lost: Vec<&(Key, Bytes)> =
            observed.written_once.iter().filter(|(key, value)| stored.get(key) != Some(value)).collect();
        ensure!(
            lost.is_empty(),
            "{} of {} acknowledged writes are lost on {}, for example {:?}",
            lost.len(),
            observed.written_once.len(),
            host.address(),
            lost.first()
        );
    }
    Ok(())
}

/// Checks that the history of the shared keys is linearizable.
pub fn check_keys(history: &History<(Key, KvOp), KvRet>) -> Result<()> {
    let verdict = check(history);
    ensure!(verdict.is_linearizable(), "{verdict}");
    Ok(())
}

/// Checks a record. If that fails, its history is written to `file` in the cluster's folder.
///
/// # Errors
///
/// If it is not linearizable, or if that could not be decided.
pub async fn history_is_linearizable<O: Debug + Send + 'static, R: Debug + Send + 'static>(
    cluster: &Cluster,
    record: Arc<Record<O, R>>,
    judge: fn(&History<O, R>) -> Result<()>,
    file: &str,
) -> Result<()> {
    let judged = Arc::clone(&record);
    let Err(why) = tokio::task::spawn_blocking(move || judge(&judged.history())).await? else { return Ok(()) };
    let file = cluster.folder()?.join(file);
    let history = format!("{:?}", record.history());
    std::fs::write(&file, history).with_context(|| format!("writing {}", file.display()))?;
    Err(anyhow!("{why}\nthe whole history is in {}", file.display()))
}
