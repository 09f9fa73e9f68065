//! Moves the machines to another engine while the cluster serves, when its hosts get another version one by one.
//!
//! 1. A host whose engine is not the one that a machine runs on waits: it stores the log and votes, but does not apply
//!    writes. The other hosts serve the machine.
//! 2. As soon as a majority of the voters has another engine, the leader proposes an entry that names this engine.
//! 3. Hosts without that engine halt before the entry. They offer the state that they have there.
//! 4. Hosts with that engine fetch this state, unless they have it already, apply the entry, and continue.
//!
//! docs/operating/upgrade.md has the cases of failure.
//!
//! A machine that has lost its data on this host continues in the same way, from any state that its log can follow. One
//! whose next entry fails on this host continues from a state after that entry.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use telegraft_machine::{decode_snapshot_info, engine_name, is_first_engine};
use telegraft_node::engines::ReplicaEngineState;
use telegraft_ports::{WaitReason, chain};
use telegraft_proto::internal::{SnapshotInfo, StateForRequest};
use telegraft_raft::Index;
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec, Trigger};
use telegraft_server_member::calling::client::Call;
use telegraft_server_replica::{group::engines::engine_of_majority, snapshots::fetch::SnapshotFetcher};

use super::{
    machine::Machine,
    resume::{ResumeMode, Resumer},
    running::RunningMachines,
};

/// Interval at which the machines are checked.
const INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of machines that are moved at once.
const JOBS_MAX: usize = 16;
/// The longest pause before a state is fetched again. It is short, because the replica applies nothing meanwhile.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time without progress after which a fetch is reported as hanging. Checking and restoring a large state show none.
const STALL_LIMIT: Duration = Duration::from_mins(10);

/// The controller that proposes the entry which names another engine.
pub(super) struct EngineProposals {
    pub(super) running: Arc<RunningMachines>,
    /// [`StateFetches`] wakes this, so that an idle host looks at all of its machines only once for both.
    pub(super) trigger: Trigger,
}

impl Controller for EngineProposals {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("engine_proposals", Scope::MachineLeader).scan_on_trigger(&self.trigger).concurrency(JOBS_MAX)
    }

    fn keys(&self) -> Vec<MachineKey> {
        let engines_differ = engines_differ(&self.running);
        let is_concerned = |machine: &Arc<Machine>| engines_differ || machine.group.status.waits_for().is_some();
        self.running.all().into_iter().filter(is_concerned).map(|machine| MachineKey(machine.group.id)).collect()
    }

    async fn reconcile(&self, key: &MachineKey, _: &Progress) -> anyhow::Result<Next> {
        if let Some(machine) = self.running.by_group(key.0) {
            propose_engine_change(&machine).await;
        }
        Ok(Next::AtNextScan)
    }
}

/// The controller that fetches another host's state for each replica that cannot continue from its own.
pub(super) struct StateFetches {
    pub(super) running: Arc<RunningMachines>,
    pub(super) resumer: Resumer,
    pub(super) fetcher: SnapshotFetcher,
    /// Wakes [`EngineProposals`].
    pub(super) proposals: Trigger,
}

impl Controller for StateFetches {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("state_fetches", Scope::Host)
            .scan_every(INTERVAL)
            .concurrency(JOBS_MAX)
            .retry_pause_max(RETRY_PAUSE_MAX)
            .stall_limit(STALL_LIMIT)
            .cancellation(Cancellation::Never)
    }

    fn scan_stretch(&self) -> u32 {
        self.running.scan_stretch()
    }

    fn keys(&self) -> Vec<MachineKey> {
        // There may be thousands, and almost always none of them waits.
        let mut waiting = self.running.all();
        waiting.retain(|machine| machine.group.status.waits_for().is_some());
        if !waiting.is_empty() || engines_differ(&self.running) {
            self.proposals.wake();
        }
        waiting.iter().filter(|machine| seeks_state(machine)).map(|machine| MachineKey(machine.group.id)).collect()
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let Some(machine) = self.running.by_group(key.0).filter(|machine| seeks_state(machine)) else {
            return Ok(Next::AtNextScan);
        };
        self.resumer.record_failed_entry(&machine.group);
        let fetched = seek_state(&machine, &self.fetcher, progress).await;
        Box::pin(leave_first_engine(&self.resumer, &machine)).await;
        fetched.map(|()| Next::AtNextScan)
    }
}

/// Whether some host has another engine than this one.
fn engines_differ(running: &RunningMachines) -> bool {
    running.host.peers.all().values().filter_map(|peer| peer.engine()).any(|engine| *engine != *engine_name())
}

/// Whether this host's replica needs another host's state.
fn seeks_state(machine: &Machine) -> bool {
    with_standing(machine, |replica| replica.seeks_state())
}

/// Makes a decision that depends on the standing of this host's replica.
fn with_standing<T>(Machine { group, reader, .. }: &Machine, decide: impl FnOnce(&ReplicaEngineState<'_>) -> T) -> T {
    let active = reader.active();
    decide(&ReplicaEngineState {
        active: active.as_ref().map(|active| (&*active.record.engine, active.record.activated_index)),
        waits_for: group.status.waits_for(),
        is_halted: group.status.halted().is_some(),
        applied: group.applied_index(),
        first_index: group.positions.first.get(),
        commit: group.positions.commit.get(),
        last_index: group.positions.last.get(),
    })
}

/// Proposes the entry that names another engine, if it is time.
async fn propose_engine_change(machine: &Machine) {
    let host = &machine.host;
    let group = &machine.group;
    // While replicas differ, it is unknown whose state is right.
    if group.status.unsettled().is_some() {
        return;
    }
    let Some(active) = machine.reader.active() else { return };
    // Voters that are about to leave do not count. A single replica could otherwise never move to a host with another
    // engine.
    let voters = group.members().voters;
    let staying = group.wanted_voters(host).filter(|wanted| wanted.iter().all(|id| voters.contains(id)));
    let majority_engine = engine_of_majority(host, &staying.unwrap_or(voters));
    let Some(engine) = majority_engine
        .filter(|majority_engine| with_standing(machine, |replica| replica.should_propose_engine(majority_engine)))
    else {
        return;
    };
    if Box::pin(machine.writes.set_engine(&engine)).await {
        tracing::info!(
            group = group.id,
            from = active.record.engine,
            to = &*engine,
            "the machine moves to another engine"
        );
    }
}

/// Has one replica apply the rest of a log that the first release wrote, if this host leads and no replica can
/// continue. No host of that release can do it, so there is nothing for an operator to decide.
async fn leave_first_engine(resumer: &Resumer, Machine { host, group, reader, writes, .. }: &Machine) {
    let needs_it = match group.status.waits_for() {
        Some(WaitReason::Named(engine)) => is_first_engine(&engine),
        Some(WaitReason::State) => reader.active().is_some_and(|active| is_first_engine(&active.record.engine)),
        _ => false,
    };
    if needs_it && group.leads() {
        let name = host.machine_name(group.id);
        match resumer.resume(&name, ResumeMode::NewEngine, None, writes.deadline(None)).await {
            Ok(order) => {
                tracing::warn!(group = group.id, by = ?order.stand_in, "no host of the release 21d23c1 has applied these entries: one replica applies them with its own engine")
            }
            Err(refusal) => tracing::debug!(group = group.id, why = %chain(&refusal), "the rest of the old log waits"),
        }
    }
}

/// Asks the other hosts for a state with which this host's machine can continue, and continues from the first one.
/// Fails if states were offered, and none could be fetched.
async fn seek_state(machine: &Machine, fetcher: &SnapshotFetcher, progress: &Progress) -> anyhow::Result<()> {
    let group = &machine.group;
    let mut fetched = Ok(());
    for id in machine.host.peer_ids() {
        let engine = engine_name().to_owned();
        let first_index = match group.status.waits_for() {
            Some(WaitReason::FailedEntry(entry)) => entry + 1,
            _ => group.positions.first.get(),
        };
        let request = StateForRequest { group: group.id, engine, first_index };
        let Ok(info) = Call::to(&machine.host, id).state_for(request).await else { continue };
        if !with_standing(machine, |replica| replica.can_use(info.index)) {
            continue;
        }
        let continued = fetcher.continue_from(group.id, id, info, progress).await;
        if continued.is_ok() || group.folder.is_closed() {
            return Ok(());
        }
        fetched = continued.with_context(|| format!("a state could not be fetched from host {id}"));
    }
    fetched
}

/// A snapshot with which a host of this engine can continue, whose log begins at `first_index`. If there is none, one
/// is taken soon.
pub fn state_for(machine: &Machine, engine: &str, first_index: Index) -> Option<SnapshotInfo> {
    let oldest = with_standing(machine, |replica| replica.oldest_state_for(engine))?;
    decode_snapshot_info(&machine.group.snapshots.newest_for_log(first_index.max(oldest + 1))?.data)
}
