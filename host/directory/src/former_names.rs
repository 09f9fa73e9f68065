//! What a machine's record keeps of its renames: the names by which it may have got calls, and since when it has its present
//! name and the settings of that.

use telegraft_proto::internal::{MachineRecord, directory_command::Body};

use crate::{features::ClusterFeature, state::State};

/// Maximum number of former names in a record.
pub const FORMER_NAMES_MAX: usize = 8;

/// Notes the time of a command that has changed the state from `before`, if it has given a machine a name.
pub(crate) fn note_time(before: &State, state: &mut State, body: Option<&Body>, time_us: u64) {
    let (name, named_us) = match body.filter(|_| state.supports(ClusterFeature::MachineDrops)) {
        Some(Body::CreateMachine(create)) if before.machine(&create.name).is_none() => {
            (&create.name, if create.asked_us == 0 { time_us } else { create.asked_us })
        }
        Some(Body::RenameMachine(rename)) => (&rename.to, time_us),
        _ => return,
    };
    if let Some(machine) = state.machine(name) {
        state.put_machine(MachineRecord { named_us, ..MachineRecord::clone(machine) });
    }
}

/// The newest of these names, each once and without the `present` one. The newest is the last.
pub(crate) fn newest(names: Vec<String>, present: &str) -> Vec<String> {
    let mut kept: Vec<String> = Vec::new();
    for name in names.into_iter().rev() {
        if name != present && kept.len() < FORMER_NAMES_MAX && !kept.contains(&name) {
            kept.insert(0, name);
        }
    }
    kept
}

/// Changes the record of a machine that is about to get the name `to`. If it replaces one, it may be that one's backup, and so
/// takes over its names too.
pub(crate) fn note_rename(state: &State, machine: &mut MachineRecord, to: &str) {
    let replaced = state.machine(to).into_iter().flat_map(|old| &old.former_names);
    let names = replaced.chain(&machine.former_names).chain([&machine.name]).cloned().collect();
    machine.former_names = newest(names, to);
    let settings = |name| state.rules.settings(name).into_iter().map(|rule| (&rule.name, &rule.value));
    if !settings(&machine.name).eq(settings(to)) {
        machine.named_at = state.index;
    }
}

impl State {
    /// The other machines that have had the name of this one, so that they may have applied calls of it. Copies of the same machine
    /// do not count. Visits all machines.
    pub fn former_holders<'s>(&'s self, holder: &'s MachineRecord) -> impl Iterator<Item = &'s MachineRecord> {
        let source = |machine: &'s MachineRecord| machine.source.as_ref().map(|source| &*source.origin);
        let is_twin =
            move |other| source(holder).is_some_and(|origin| !origin.is_empty() && source(other) == Some(origin));
        let all = self.machines.values().map(|machine| &**machine);
        all.filter(move |other| other.former_names.contains(&holder.name) && !is_twin(other))
    }
}
