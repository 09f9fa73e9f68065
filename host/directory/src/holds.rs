//! Marks the machines that belong to a copy of a cluster. Such a machine sends nothing until an operator releases it.
//! The directory only marks the machines: whether one was released is in that machine's own state.

use bytes::Bytes;
use telegraft_proto::internal::{MachineRecord, SetHold};

use crate::{
    features::ClusterFeature,
    state::{DIRECTORY_GROUP, State},
};

/// Sets whether new machines are held. With `holds_all`, also holds all existing machines.
pub(crate) fn set(state: &mut State, SetHold { holds_new_machines, holds_all }: SetHold) -> Bytes {
    state.holds_new_machines = holds_new_machines;
    if !holds_new_machines {
        state.hold_backup_folder(false);
    }
    if holds_all {
        state.hold_backup_folder(true);
        // The hosts that this copy has lost may have kept its level too low for holds, but none of them comes back.
        state.raise_level(ClusterFeature::Holds.level());
        for machine in state.machines.clone().values().filter(|machine| machine.group != DIRECTORY_GROUP) {
            state.put_machine(MachineRecord { needs_release: true, ..MachineRecord::clone(machine) });
        }
    }
    Bytes::new()
}
