//! The voters that a restored machine has so far. Such a machine begins as a group of one, and its leader reports the
//! voters that join. This file decides when the machine has enough voters to accept clients' writes.

use telegraft_proto::internal::{MachineRecord, ReportVoters};
use telegraft_raft::NodeId;

use crate::{features::ClusterFeature, state::State};

/// The value of `voters_so_far` for a machine that is to have `wanted` voters from now on. When a restored machine
/// begins to grow, the list starts with its present voters. An empty list means that the machine is not waiting for
/// any.
pub(crate) fn voters_so_far(state: &State, machine: &MachineRecord, wanted: usize) -> Vec<NodeId> {
    let grows =
        state.supports(ClusterFeature::RestoredCopies) && !machine.restored.is_empty() && machine.voters.len() < wanted;
    if grows && machine.voters_so_far.is_empty() { machine.voters.clone() } else { machine.voters_so_far.clone() }
}

/// A machine's record after a report of its leader. `None` if that changes nothing.
///
/// The machine takes writes when it has all voters. It does not wait for hosts that are down, if the others are a
/// majority: a write then has as many copies as that of any other machine.
#[must_use]
pub fn record_after_voters_report(machine: &MachineRecord, report: &ReportVoters) -> Option<MachineRecord> {
    if machine.voters_so_far.is_empty() {
        return None;
    }
    let voter_count = report.voters.len();
    let wanted_count = machine.voters.len();
    let is_enough = voter_count >= wanted_count || (report.others_are_down && voter_count > wanted_count / 2);
    let voters_so_far = if voter_count >= wanted_count { Vec::new() } else { report.voters.clone() };
    let after = MachineRecord { voters_so_far, awaits_copies: machine.awaits_copies && !is_enough, ..machine.clone() };
    (voter_count > 0 && after != *machine).then_some(after)
}

/// Records a report.
pub(crate) fn report(state: &mut State, report: &ReportVoters) {
    if let Some(after) =
        state.machines.get(&report.group).and_then(|machine| record_after_voters_report(machine, report))
    {
        state.put_machine(after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_machine_waits_for_all_voters_that_are_up_and_for_a_majority() {
        let voters = vec![1, 2, 3];
        let voters_so_far = vec![1];
        let restored = MachineRecord { voters, voters_so_far, awaits_copies: true, ..MachineRecord::default() };
        let after = |machine: &MachineRecord, voters: &[NodeId], others_are_down| {
            record_after_voters_report(machine, &ReportVoters { group: 0, voters: voters.to_vec(), others_are_down })
        };
        assert_eq!(after(&restored, &[1], true), None);
        assert!(after(&restored, &[1, 2], false).unwrap().awaits_copies);
        let two = after(&restored, &[1, 2], true).unwrap();
        assert_eq!((two.awaits_copies, &*two.voters_so_far), (false, &[1, 2][..]));
        assert_eq!(after(&two, &[1, 2], false), None, "writes continue when the host returns");
        let all = after(&restored, &[1, 2, 3], false).unwrap();
        assert!(!all.awaits_copies && all.voters_so_far.is_empty());
        assert_eq!(after(&all, &[1], false), None, "a late report changes nothing");
    }
}
