//! This host's own replica of a machine that may have lost its majority: what it has, and whether that can be used.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::has_replica;
use telegraft_proto::v1::SurvivingReplica;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_replica::group::status::ReplicaStatus;

use crate::machines::{Machine, RunningMachines};

/// Time in which a majority would answer, even after an election.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(2);

/// The replica of a machine on this host, be it a voter or not. A fence in its log does not matter: no majority can
/// lift it.
pub fn find_replica(running: &RunningMachines, name: &str) -> Result<Arc<Machine>, Refusal> {
    let host = &running.host;
    let record = host.directory.current().machine(name).cloned().ok_or_else(|| host.unknown_machine(name))?;
    match (running.by_group(record.group), running.start_failure(record.group)) {
        (Some(machine), _) => Ok(machine),
        // Its files may have the newest log.
        (None, Some(why)) => Err(Refusal::new(Cause::Halted, format!("its replica cannot be started: {why}"))),
        (None, None) if has_replica(&record, host.id()) => {
            Err(Refusal::new(Cause::StartingOrStopping, format!("{name} is starting on this host: try again")))
        }
        (None, None) => Err(Refusal::new(Cause::NoSuchTarget, format!("no replica of {name} runs on this host"))),
    }
}

/// Why a replica's data cannot be used; `None` if it can.
pub fn unusable_reason(machine: &Machine) -> Option<String> {
    match machine.group.status.current() {
        ReplicaStatus::Runs => (machine.log.last_index() == 0).then(|| "it has no data yet".to_owned()),
        ReplicaStatus::Unsettled(why) => Some(why.to_string()),
        halted => halted.unsound().map(|why| format!("it has halted: {why}")),
    }
}

/// Describes the replica, after it has tried to reach a majority.
pub async fn describe(running: &RunningMachines, name: &str) -> Result<SurvivingReplica, Refusal> {
    let machine = find_replica(running, name)?;
    let deadline = Instant::now() + running.host.majority_timeout(MAJORITY_TIMEOUT);
    let has_majority = machine.until_current(deadline).await.is_ok();
    // Clients may have seen the entries of the open transaction.
    machine.group.refresh().await;
    let members = machine.group.members();
    let last_index = machine.log.last_index();
    let last_term = tokio::task::block_in_place(|| machine.log.term(last_index));
    Ok(SurvivingReplica {
        group: machine.group.id,
        has_majority,
        last_term: last_term.map_err(|e| Refusal::new(Cause::ReadFailed, "the log cannot be read").caused_by(e))?,
        last_index,
        applied_index: machine.group.applied_index(),
        voters: members.voters,
        former_voters: members.voters_outgoing,
        unusable: unusable_reason(&machine).unwrap_or_default(),
        alarms_held: machine.call_summary().alarms_held,
    })
}
