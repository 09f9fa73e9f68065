//! The commands that begin and end [unfinished restores](crate::UnfinishedRestores), their limits, and their events in
//! the audit log.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{Code, Outcome, Rejection};
use telegraft_proto::{
    Selector,
    internal::{Actor, AwaitedMachine, BeginRestore, EndRestore, MachineRecord, UnfinishedRestore},
    v1::AwaitedItems,
};

use crate::{
    audit::AuditEvent,
    machine_names::machine_name_mistake,
    roles::check_machines,
    state::{MACHINES_MAX, State},
};

/// Maximum number of names in one [`BeginRestore`], which keeps its entry below 70 KiB.
pub const RESTORE_NAMES_PER_ENTRY_MAX: usize = 500;
/// Maximum number of unfinished restores. Each commit of the directory writes all of them.
const RESTORES_MAX: usize = 32;
/// Maximum number of awaited names: those of a whole cluster, and as many that an earlier restore has left.
const AWAITED_MAX: usize = 2 * MACHINES_MAX;
/// Maximum length of the command that continues a restore, in bytes.
const COMMAND_BYTES_MAX: usize = 2048;

/// Refuses a [`BeginRestore`] that is malformed, whatever the directory's state.
///
/// # Errors
///
/// Says what is wrong.
pub fn check_restore_beginning(begin: &BeginRestore) -> Result<(), Rejection> {
    let BeginRestore { command, names, .. } = begin;
    let mistake = if command.is_empty() || command.len() > COMMAND_BYTES_MAX || command.contains(char::is_control) {
        Some(format!("the command that continues a restore is one line of 1 to {COMMAND_BYTES_MAX} bytes"))
    } else if names.len() > AWAITED_MAX {
        Some(format!("a restore has at most {AWAITED_MAX} machines"))
    } else {
        names.iter().find_map(|name| machine_name_mistake(name))
    };
    mistake.map_or(Ok(()), |mistake| Err(Rejection::module(Code::InvalidArgument, mistake)))
}

/// Records a restore, or adds to the one with the same command.
pub(crate) fn begin(state: &mut State, begin: BeginRestore, actor: Option<Actor>) -> Outcome {
    check_restore_beginning(&begin)?;
    let BeginRestore { command, mut names, awaits_records, replaces_through } = begin;
    // An earlier attempt, or another command, may have restored a machine since this one has listed them.
    let has_arrived = |machine: &Arc<MachineRecord>| !machine.restored.is_empty() && machine.group > replaces_through;
    names.retain(|name| !state.machine(name).is_some_and(has_arrived));
    let mut next = state.unfinished_restores.clone();
    if awaits_records {
        next.stop_awaiting_records();
    }
    let number = if let Some(known) = next.restores.iter_mut().find(|known| known.command == command) {
        Arc::make_mut(known).awaits_records |= awaits_records;
        known.number
    } else {
        let number = state.index;
        let begun_by = actor.map(|actor| actor.principal).unwrap_or_default();
        next.restores.push(Arc::new(UnfinishedRestore { number, command, begun_by, awaits_records }));
        number
    };
    for name in names {
        next.awaited.insert(name.clone(), Arc::new(AwaitedMachine { name, restore: number }));
    }
    next.remove_finished();
    if next.restores.len() > RESTORES_MAX || next.awaited.len() > AWAITED_MAX {
        let message = format!(
            "a cluster records at most {RESTORES_MAX} unfinished restores with {AWAITED_MAX} machines: finish or abandon \
             those that `telegraft status` names"
        );
        return Err(Rejection::module(Code::ResourceExhausted, message));
    }
    state.unfinished_restores = next;
    Ok(Bytes::new())
}

/// Stops awaiting some machines, or the records. Replies with the [`AwaitedItems`] that were awaited until now.
pub(crate) fn end(state: &mut State, end: &EndRestore) -> Outcome {
    if !end.machines.is_empty() {
        check_machines(&end.machines).map_err(|why| Rejection::module(Code::InvalidArgument, why))?;
    }
    let restores = &mut state.unfinished_restores;
    let names: Vec<String> =
        restores.awaited.keys().filter(|name| Selector(&end.machines).covers(name)).cloned().collect();
    for name in &names {
        restores.awaited.remove(name);
    }
    let records = end.records && restores.awaits_records();
    if records {
        restores.stop_awaiting_records();
    }
    restores.remove_finished();
    Ok(AwaitedItems { names, records }.encode_to_vec().into())
}

/// The audit log's event for a [`BeginRestore`]; `None` unless the restore is new.
pub(crate) fn describe_beginning(after: &State) -> Option<AuditEvent> {
    let new = after.unfinished_restores.all().find(|restore| restore.number == after.index)?;
    Some(AuditEvent::new("restore.begin", after.name.clone(), new.command.clone()))
}

/// The audit log's event for an [`EndRestore`] with this reply; `None` unless it has abandoned anything.
pub(crate) fn describe_end(end: EndRestore, reply: &Bytes) -> Option<AuditEvent> {
    if end.machines.is_empty() || reply.is_empty() {
        return None;
    }
    let AwaitedItems { names, records } = AwaitedItems::decode(reply.clone()).ok()?;
    let detail = format!("machines={}, records={records}", names.len());
    Some(AuditEvent::new("restore.abandon", end.machines, detail))
}
