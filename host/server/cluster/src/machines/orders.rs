//! How this host's replica follows its crashes and the directory's orders to [resume](super::resume): it starts with
//! them as options, and starts again when a new order concerns it.

use std::{fmt, sync::Arc};

use anyhow::bail;
use telegraft_directory::ClusterFeature;
use telegraft_machine::{
    CHECKPOINT_BYTES, Failpoint, HostEnvironment, MachineOptions, ReadClock, SESSION_ENTRIES, engine_name,
};
use telegraft_ports::WaitReason;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::Index;
use telegraft_server_base::{disk::space::Space, process::simulated::SimulatedConditions};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{Replica, ReplicaServices, process::crashes::Work};
use telegraft_server_transport::connections;

use super::space_recovery;
use crate::modules::stored::DirectoryModules;

/// What a machine needs to know of this host.
struct HostSurroundings(Arc<HostState>);

impl HostEnvironment for HostSurroundings {
    fn shares_chunks(&self) -> bool {
        self.0.directory.current().supports(ClusterFeature::ChunkedStates)
    }

    fn trial_reserve_bytes(&self) -> u64 {
        self.0.reserve_bytes_for_copies()
    }
}

impl fmt::Debug for HostSurroundings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ThisHost")
    }
}

/// The options with which a machine starts on this host, whose log ends at `last_index`. Fails if opening it has
/// crashed the host repeatedly.
pub(super) fn options_for(
    shared: &ReplicaServices,
    modules: &Arc<DirectoryModules>,
    record: &MachineRecord,
    last_index: Index,
) -> anyhow::Result<MachineOptions> {
    let host = &shared.host;
    let crash = shared.crashes.halting_crash(record.group, record.resumed());
    if let Some(crash) = crash.filter(|crash| crash.work == Work::Open) {
        bail!(crash.stop(&record.name).why);
    }
    // A stand-in is the one replica that an order to resume allows to apply a range of entries with its own engine.
    let stand_in = record.resumption.as_ref().and_then(|resumption| resumption.stand_in.as_ref());
    let stand_in = stand_in.filter(|by| by.host == host.id() && by.engine == engine_name());
    let clock_host = host.clone();
    Ok(MachineOptions {
        idle_readers_max: connections::idle_readers(&host.settings.machine),
        checkpoint_bytes: Some(SimulatedConditions::at_start().checkpoint_bytes.unwrap_or(CHECKPOINT_BYTES)),
        modules: Some(modules.clone()),
        host: Some(Arc::new(HostSurroundings(host.clone()))),
        read_clock: Some(ReadClock(Arc::new(move || clock_host.clock.agreed_now_us()))),
        read_entropy: Some(rand::random),
        crash_halt: crash.map(|crash| crash.stop(&record.name)),
        stands_in: stand_in.map(|by| by.after + 1..=by.through),
        commits_singly_through: if shared.crashes.was_in_commit(record.group) { last_index } else { 0 },
        session_entries: SimulatedConditions::at_start().session_entries.unwrap_or(SESSION_ENTRIES),
        failpoint: failpoint(),
        free_bytes: space_recovery::free_bytes,
        reserve_bytes: Space::reserve_bytes_for_transactions(&host.settings.disk),
        writable_bytes: Space::bytes_needed_for_writes(&host.settings.disk),
        ..MachineOptions::default()
    })
}

/// Whether the replica of a machine must be restarted for the newest order to resume. That is so if it was started
/// before the order, and has halted, is going to halt at an entry that has crashed the host, or would treat entries
/// differently.
pub(super) fn needs_restart_to_resume(shared: &ReplicaServices, replica: &Replica, record: &MachineRecord) -> bool {
    let Some(newest) = &record.resumption else { return false };
    let group = &replica.group;
    let own = &replica.group.resumption;
    let may_halt = group.status.halted().is_some() || shared.crashes.halting_crash(group.id, own.count).is_some();
    own.count < newest.count && (may_halt || own.skipped != newest.skipped || own.stand_in != newest.stand_in)
}

/// Whether a replica that is restarted for the newest order takes back the data that its rebuilds have set aside. That
/// is so if it has no other, and the order has found no voter that has applied anything. Releases up to 0.6.0 set the
/// data of all replicas aside when an entry failed on each.
pub(super) fn takes_back_data(replica: &Replica, record: &MachineRecord) -> bool {
    let stand_in = record.resumption.as_ref().and_then(|resumption| resumption.stand_in.as_ref());
    replica.group.status.waits_for() == Some(WaitReason::Data)
        && stand_in != replica.group.resumption.stand_in.as_ref()
        && stand_in.is_some_and(|by| by.after == 0 && by.engine == engine_name())
}

/// The failpoint that tests simulate for a machine that starts now.
fn failpoint() -> Option<Failpoint> {
    let SimulatedConditions { crash_on, crash_by, .. } = SimulatedConditions::now();
    Some(Failpoint { text: crash_on?, how: crash_by })
}
