//! What a machine's record keeps of its renames: the names under which it may have received calls, and since when it
//! has had its present name and that name's settings.

use telegraft_proto::internal::{MachineRecord, directory_command::Body};

use crate::{features::ClusterFeature, state::State};

/// Maximum number of former names in a record.
pub const FORMER_NAMES_MAX: usize = 8;

/// Records when the machine that a command has created or renamed, if any, got its name. `before` is the state before
/// the command.
pub(crate) fn record_naming_time(before: &State, state: &mut State, body: Option<&Body>, time_us: u64) {
    if !state.supports(ClusterFeature::MachineDrops) {
        return;
    }
    let (name, named_us, named_by) = match body {
        Some(Body::CreateMachine(create)) if before.machine(&create.name).is_none() => {
            (&create.name, if create.asked_us == 0 { time_us } else { create.asked_us }, create.asked_by)
        }
        Some(Body::RenameMachine(rename)) => (&rename.to, time_us, 0),
        _ => return,
    };
    let named_index = if state.supports(ClusterFeature::OrderedDrops) { state.index } else { 0 };
    if let Some(machine) = state.machine(name) {
        state.put_machine(MachineRecord { named_us, named_index, named_by, ..MachineRecord::clone(machine) });
    }
}

/// The newest [`FORMER_NAMES_MAX`] of these names, without duplicates and without the `present` name. Both lists have
/// the newest name last.
pub(crate) fn newest_names(names: Vec<String>, present: &str) -> Vec<String> {
    let mut kept: Vec<String> = Vec::new();
    for name in names.into_iter().rev() {
        if name != present && kept.len() < FORMER_NAMES_MAX && !kept.contains(&name) {
            kept.insert(0, name);
        }
    }
    kept
}

/// Updates the former names of a machine that is about to get the name `to`. If it replaces another machine, it may
/// have been restored from that machine's backup, so it takes over that machine's former names too.
pub(crate) fn note_rename(state: &State, machine: &mut MachineRecord, to: &str) {
    let replaced = state.machine(to).into_iter().flat_map(|old| &old.former_names);
    let names = replaced.chain(&machine.former_names).chain([&machine.name]).cloned().collect();
    machine.former_names = newest_names(names, to);
    let settings = |name| state.rules.settings(name).into_iter().map(|rule| (&rule.name, &rule.value));
    if !settings(&machine.name).eq(settings(to)) {
        machine.named_at = state.index;
    }
}

impl State {
    /// The other machines that once had the name of `holder`, and so may have applied calls to that name. Machines that
    /// were restored from the same origin as `holder` do not count. This visits all machines.
    pub fn former_holders<'s>(&'s self, holder: &'s MachineRecord) -> impl Iterator<Item = &'s MachineRecord> {
        let source = |machine: &'s MachineRecord| machine.source.as_ref().map(|source| &*source.origin);
        let has_same_origin =
            move |other| source(holder).is_some_and(|origin| !origin.is_empty() && source(other) == Some(origin));
        let all = self.machines.values().map(|machine| &**machine);
        all.filter(move |other| other.former_names.contains(&holder.name) && !has_same_origin(other))
    }
}
