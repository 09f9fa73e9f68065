//! Whether a machine can take the place of another one: a majority of its voters must have its data, because the other
//! machine's data is removed.

use telegraft_proto::internal::{ConditionRequest, MachineRecord};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::calling::client::Call;

use crate::machines::RunningMachines;

/// Number of entries that a voter may still have to apply: its log has them.
const LAG_MAX: u64 = 10_000;

/// Refuses a replacement by the machine `name` if its data is not on a majority of its voters yet.
pub async fn check(running: &RunningMachines, name: &str) -> Result<(), Refusal> {
    let Some(record) = running.host.directory.current().machine(name).cloned() else {
        // The directory refuses this, with similar names.
        return Ok(());
    };
    let calls = record.voters.iter().map(|id| applied_on(running, &record, *id));
    let applied: Vec<Index> = futures::future::join_all(calls).await.into_iter().flatten().collect();
    let newest = applied.iter().copied().max().unwrap_or(0);
    // A restored machine begins as a group of one, and the others join it.
    let members = running.replica(record.group).map(|replica| replica.group.members().voters);
    // A voter that is down need not have joined. It may be lost, and its replacement may be waiting for this change.
    let host = &running.host;
    let is_down = |id: &NodeId| host.peer(*id).is_some_and(|_| host.is_down_or_stalled(*id));
    let are_members = members.is_none_or(|members| {
        members.len() > record.voters.len() / 2 && record.voters.iter().all(|id| members.contains(id) || is_down(id))
    });
    let voters_with_data = applied.iter().filter(|index| **index > 0 && **index + LAG_MAX >= newest).count();
    if are_members && voters_with_data > record.voters.len() / 2 {
        return Ok(());
    }
    let message = format!(
        "the data of {name} is on {voters_with_data} of its {} voters, and is being copied to the others: try again soon",
        record.voters.len()
    );
    Err(Refusal::new(Cause::NotCaughtUp, message))
}

/// The newest entry that a host's replica has applied. `None` if the host does not answer or has halted the machine.
async fn applied_on(running: &RunningMachines, record: &MachineRecord, id: NodeId) -> Option<Index> {
    let host = &running.host;
    if id == host.id() {
        let group = &running.by_group(record.group)?.group;
        return group.status.halted().is_none().then(|| group.newest_applied_index());
    }
    let request = ConditionRequest { group: record.group, ..ConditionRequest::default() };
    let reply = Call::to(host, id).condition(request).await.ok()?;
    (!reply.halted).then_some(reply.applied_index)
}
