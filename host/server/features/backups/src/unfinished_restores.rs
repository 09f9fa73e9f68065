//! The requests by which a command line records its restore of many machines, and the condition of a restore that is
//! not complete. The directory keeps these restores, and guards the names that they await.

use prost::Message as _;
use telegraft_conditions::{Condition, Subject, kinds::backups::RESTORE_INCOMPLETE};
use telegraft_directory::{ClusterFeature, Permission, RESTORE_NAMES_PER_ENTRY_MAX, State, check_restore_beginning};
use telegraft_proto::{
    internal::{BeginRestore, EndRestore, UnfinishedRestore, directory_command::Body},
    v1::{AwaitedItems, RestoreEnding, RestoreIntent},
};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{machines::Machines, requester::Requester};

/// Maximum number of names in a condition's message.
const NAMED_MAX: usize = 10;
/// Maximum length of a name or a prefix, in bytes.
const SELECTOR_BYTES_MAX: usize = 129;
/// What the refusal below the feature's level names.
const FEATURE_NAME: &str = "recorded restores";

/// Records a restore, in several entries if it has many names.
///
/// # Errors
///
/// Fails if the caller may not restore all of it, or if the directory refuses. A repetition adds what is missing.
pub async fn begin(requester: &Requester<'_>, intent: RestoreIntent) -> Result<(), Refusal> {
    let RestoreIntent { command, names, records: awaits_records, replaces_through } = intent;
    let whole = BeginRestore { command, names, awaits_records, replaces_through };
    check_restore_beginning(&whole).map_err(Refusal::rejected)?;
    let BeginRestore { command, names, .. } = whole;
    if awaits_records {
        requester.permit(Permission::Restore, "*")?;
    }
    for name in &names {
        requester.permit(Permission::Restore, name)?;
    }
    requester.require_feature(ClusterFeature::RecordedRestores, FEATURE_NAME).await?;
    let mut parts: Vec<&[String]> = names.chunks(RESTORE_NAMES_PER_ENTRY_MAX).collect();
    if parts.is_empty() && awaits_records {
        parts.push(&[]);
    }
    for part in parts {
        let begin = BeginRestore { command: command.clone(), names: part.to_vec(), awaits_records, replaces_through };
        requester.change_directory(Body::BeginRestore(begin)).await?;
    }
    Ok(())
}

/// Stops awaiting some machines, or the records. Returns what was awaited until now.
///
/// # Errors
///
/// Fails if the caller may not restore these, or if the directory refuses.
pub async fn end(requester: &Requester<'_>, ending: RestoreEnding) -> Result<AwaitedItems, Refusal> {
    let RestoreEnding { machines, records } = ending;
    if machines.len() > SELECTOR_BYTES_MAX || (machines.is_empty() && !records) {
        return Err(Refusal::bad_call("set `records`, or set `machines` to NAME, PREFIX* or *"));
    }
    requester.permit(Permission::Restore, if records { "*" } else { &machines })?;
    requester.require_feature(ClusterFeature::RecordedRestores, FEATURE_NAME).await?;
    let (_, reply) = requester.change_directory(Body::EndRestore(EndRestore { machines, records })).await?;
    AwaitedItems::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))
}

/// What restores await now, as far as the caller may restore it.
///
/// # Errors
///
/// Fails if no majority confirms the directory's state.
pub async fn awaited(machines: &Machines, requester: &Requester<'_>) -> Result<AwaitedItems, Refusal> {
    let state = machines.directory.current_state(requester.deadline()).await?;
    let may_restore = |name: &str| requester.who.may(requester.host, Permission::Restore, name);
    let all_names = state.unfinished_restores.awaited_machines().map(|machine| &machine.name);
    let names = all_names.filter(|name| may_restore(name)).cloned().collect();
    Ok(AwaitedItems { names, records: state.unfinished_restores.awaits_records() && may_restore("*") })
}

/// A condition for each restore that is not complete.
pub(crate) fn conditions(state: &State) -> impl Iterator<Item = Condition> {
    let restores = state.unfinished_restores.all();
    restores.map(|restore| Condition::new(&RESTORE_INCOMPLETE, Subject::Cluster, message(state, restore)))
}

fn message(state: &State, restore: &UnfinishedRestore) -> String {
    let awaited = state.unfinished_restores.awaited_machines().filter(|machine| machine.restore == restore.number);
    let (existing, missing): (Vec<&str>, Vec<&str>) =
        awaited.map(|machine| &*machine.name).partition(|name| state.machine(name).is_some());
    let mut remaining_work = Vec::new();
    remaining_work.extend(list_machines(&missing).map(|machines| format!("create {machines}")));
    remaining_work.extend(list_machines(&existing).map(|machines| format!("replace {machines}")));
    if restore.awaits_records {
        remaining_work.push("restore the cluster's records".to_owned());
    }
    // The command is a client's text, so the reader is told whose.
    let author = if restore.begun_by.is_empty() { String::new() } else { format!(" by {}", restore.begun_by) };
    format!(
        "a restore{author} is not complete: it has yet to {}. Unless it still runs, continue it with `{}`. To do without \
         the rest, run `telegraft cluster abandon-restore`",
        remaining_work.join(", and to "),
        restore.command
    )
}

/// Counts machines, and names the first ones. `None` if there are none.
fn list_machines(names: &[&str]) -> Option<String> {
    let (first, more) = names.split_at(names.len().min(NAMED_MAX));
    match first {
        [] => None,
        [only] => Some(format!("the machine {only}")),
        _ if more.is_empty() => Some(format!("{} machines ({})", names.len(), first.join(", "))),
        _ => Some(format!("{} machines ({} and {} more)", names.len(), first.join(", "), more.len())),
    }
}
