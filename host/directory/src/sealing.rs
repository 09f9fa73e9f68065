//! The directory's part in taking a name away from a machine. First the intent is recorded here, then the machine's log
//! gets a fence with the next epoch, and only then does the name change. Raising a machine's epoch in the directory
//! ends the intent, whether or not the name has changed, and lets calls under the machine's present name pass the
//! fence.

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Outcome, Rejection};
use telegraft_proto::internal::{Fence, Fences, MachineRecord};

use crate::state::State;

/// The fences that the machines with these names need next.
pub(crate) fn next_fences(state: &State, names: &[&str]) -> Fences {
    let machines = names.iter().filter_map(|name| state.machine(name));
    Fences { fences: machines.map(|one| Fence { group: one.group, epoch: one.epoch.saturating_add(1) }).collect() }
}

/// Records the intent to seal machines. Several intents for one machine share its next epoch, and end together.
pub(crate) fn begin(state: &mut State, needed: &Fences) -> Bytes {
    for fence in &needed.fences {
        if let Some(machine) = state.machines.get(&fence.group) {
            state.put_machine(MachineRecord { sealing: true, ..MachineRecord::clone(machine) });
        }
    }
    needed.encode_to_vec().into()
}

/// Ends the intent of a drop or a rename, for which the fences `sealed` were set. Refuses the change if these are no
/// longer the `needed` fences. `sealed` is `None` for a command that has sealed nothing.
pub(crate) fn finish(state: &mut State, sealed: Option<&Fences>, needed: &Fences) -> Result<(), Rejection> {
    match sealed {
        None => Ok(()),
        Some(sealed) if sealed == needed => end(state, sealed).map(drop),
        Some(_) => Err(Rejection::module(
            Code::Aborted,
            "nothing was changed, because another command has changed the machine meanwhile, or this one took too long: try again",
        )),
    }
}

/// Raises the epochs of machines to those of their fences.
pub(crate) fn end(state: &mut State, sealed: &Fences) -> Outcome {
    for &Fence { group, epoch } in &sealed.fences {
        if let Some(machine) = state.machines.get(&group).filter(|machine| machine.epoch < epoch) {
            state.put_machine(MachineRecord { epoch, sealing: false, ..MachineRecord::clone(machine) });
        }
    }
    Ok(Bytes::new())
}
