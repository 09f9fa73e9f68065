//! Which machines belong to a copy of a cluster, and so need a release before they send anything. The directory only marks them.
//! Whether one was released is in its own state.

use bytes::Bytes;
use telegraft_proto::internal::{MachineRecord, SetHold};

use crate::{
    features::ClusterFeature,
    state::{DIRECTORY_GROUP, State},
};

/// Applies the command.
pub(crate) fn set(state: &mut State, SetHold { holds_new_machines, holds_all }: SetHold) -> Bytes {
    state.holds_new_machines = holds_new_machines;
    if holds_all {
        // The lost hosts may have had a lower level, but none of them comes back.
        state.raise_level(ClusterFeature::Holds.level());
        for machine in state.machines.clone().values().filter(|machine| machine.group != DIRECTORY_GROUP) {
            state.put_machine(MachineRecord { needs_release: true, ..MachineRecord::clone(machine) });
        }
    }
    Bytes::new()
}
