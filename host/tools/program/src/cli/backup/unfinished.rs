//! Tells the cluster what a restore of many machines is about to do, so that the cluster knows if the command dies.
//! Also has `telegraft cluster abandon-restore`.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::Connection,
    error_details::Reason,
    failure::Failure,
    machines,
    operation::Operation,
    output::{Output, counted},
    streams::stderr_line,
};
use telegraft_directory::machine_name_mistake;
use telegraft_proto::v1::{AwaitedItems, ListAwaitedItems, RestoreEnding, RestoreIntent};
use telegraft_restore::plan::Plan;
use tonic::Code;

use super::{choice::restore_command, failures::escape_line};
use crate::cli::many::abbreviate_names;

/// `telegraft cluster abandon-restore`
#[derive(Args, Debug)]
pub struct AbandonArgs {
    /// The machines to do without [default: those of --machine, otherwise all, and the cluster's records]
    #[arg(value_name = "NAME|PREFIX*")]
    machines: Option<String>,
}

/// Whether the cluster has recorded a restore.
pub enum Recording {
    Done,
    /// It cannot, for this reason. The restore must work all the same.
    Impossible(String),
}

impl Recording {
    /// Says what is not guarded, unless the restore is recorded.
    pub fn warn_if_impossible(&self) {
        if let Self::Impossible(why) = self {
            stderr_line(format_args!(
                "warning: the cluster does not record this restore, because {why}. If the restore does not finish, `telegraft \
                 status` will not say so, and a write may create an empty machine in the place of a missing one"
            ));
        }
    }
}

/// Why this cluster records no restore for this caller, if that is what a `failure` says.
fn lack_of_support(failure: &Failure) -> Option<&'static str> {
    if failure.has_code(Code::Unimplemented) || failure.has_code(Code::FailedPrecondition) {
        Some("that needs all hosts to run this version")
    } else if failure.has_code(Code::PermissionDenied) {
        Some("you lack the permission `restore` for a part of it")
    } else {
        None
    }
}

/// Records a restore before it begins.
///
/// # Errors
///
/// Returns a refusal that may pass, such as that of a cluster without a leader.
pub async fn record(connection: &Connection, mut intent: RestoreIntent) -> Result<Recording, Failure> {
    // A backup may have any name, but no machine can get an invalid one.
    intent.names.retain(|name| machine_name_mistake(name).is_none());
    if intent.names.is_empty() && !intent.records {
        return Ok(Recording::Done);
    }
    let request = connection.request(RestoreIntent { command: escape_line(&intent.command), ..intent });
    let recorded =
        Operation::repeatable("recording the restore").run(connection.machines().begin_restore(request)).await;
    let Err(failure) = recorded else { return Ok(Recording::Done) };
    if let Some(why) = lack_of_support(&failure) {
        Ok(Recording::Impossible(why.to_owned()))
    } else if failure.has_reason(Reason::Rejected) {
        Ok(Recording::Impossible("it has too many unfinished restores, or the backup's path is too long".to_owned()))
    } else {
        Err(failure)
    }
}

/// The machines of a plan that cannot be restored, and that the cluster lacks. A restore awaits these too, so that an
/// operator decides about them, and not a client's write.
///
/// # Errors
///
/// Returns the cluster's refusal of the list of machines.
pub async fn lost_names(connection: &Connection, plan: &Plan) -> Result<BTreeSet<String>, Failure> {
    let mut names: BTreeSet<String> = plan.lost.iter().map(|(name, _)| name.clone()).collect();
    if !names.is_empty() {
        for machine in machines::freshest_list(connection, "").await? {
            names.remove(&machine.name);
        }
    }
    Ok(names)
}

/// Tells the cluster that its records are restored.
///
/// # Errors
///
/// Returns the refusal of a cluster that records restores.
pub async fn report_restored_records(connection: &Connection) -> Result<(), Failure> {
    let request = connection.request(RestoreEnding { machines: String::new(), records: true });
    match Operation::repeatable("ending the restore").run(connection.machines().end_restore(request)).await {
        Err(failure) if lack_of_support(&failure).is_none() => Err(failure),
        _ => Ok(()),
    }
}

/// The names that restores await. Empty if the cluster does not tell, because they only add to a command's advice.
pub async fn awaited_names(connection: &Connection) -> BTreeSet<String> {
    let listed = connection.machines().list_awaited(connection.request(ListAwaitedItems {})).await;
    listed.map(|items| items.into_inner().names.into_iter().collect()).unwrap_or_default()
}

/// Refuses to replace machines that an unfinished restore of the same machines has already put into service. They may
/// have acknowledged writes since. `replaced` has the planned machines that exist, and `with_records` says whether the
/// command restores the records too.
///
/// # Errors
///
/// Names those machines. Also fails if a cluster that records restores does not answer.
pub async fn refuse_repeated_replacement(
    connection: &Connection,
    plan: &Plan,
    replaced: &[&str],
    with_records: bool,
) -> Result<(), Failure> {
    let request = connection.request(ListAwaitedItems {});
    let listed =
        Operation::repeatable("asking for unfinished restores").run(connection.machines().list_awaited(request)).await;
    let AwaitedItems { names, records } = match listed {
        Err(failure) if lack_of_support(&failure).is_some() => return Ok(()),
        listed => listed?,
    };
    let awaited: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let is_unfinished = (records && with_records) || planned_names(plan).any(|name| awaited.contains(name));
    let in_service: Vec<&str> = replaced.iter().copied().filter(|name| !awaited.contains(name)).collect();
    if !is_unfinished || in_service.is_empty() {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "nothing was replaced, because an earlier restore is not complete. This command would discard the new writes of {} \
         that it no longer awaits: {}\n  `telegraft status` names the command that continues that restore\n  to begin \
         again and lose those writes, first run `telegraft cluster abandon-restore`",
        counted(in_service.len() as u64, "machine"),
        abbreviate_names(in_service.into_iter())
    )))
}

/// The names of a plan's machines, including those that cannot be restored.
fn planned_names(plan: &Plan) -> impl Iterator<Item = &str> {
    plan.machines.iter().map(|machine| &*machine.name).chain(plan.lost.iter().map(|(name, _)| name.as_str()))
}

/// Refuses a backup of the machines whose names begin with `prefix` while a restore awaits some of them. Such a backup
/// would look complete, and could replace the very file that the restore needs.
///
/// # Errors
///
/// Names the awaited machines.
pub async fn refuse_backup_if_incomplete(connection: &Connection, prefix: &str) -> Result<(), Failure> {
    let mut awaited = awaited_names(&connection.to_machine("")).await;
    awaited.retain(|name| name.starts_with(prefix));
    if awaited.is_empty() {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "a restore is not complete, so the backup would lack {}: {}\n  `telegraft status` says how to continue the restore. \
         `--machine NAME` backs up a single machine meanwhile",
        counted(awaited.len() as u64, "machine"),
        abbreviate_names(awaited.iter().map(String::as_str))
    )))
}

/// The failure of a command that has ended while the cluster still awaits machines of its plan. `is_kept` says whether
/// the command has left the cluster's own machine of a name alone.
pub async fn check_complete(connection: &Connection, plan: &Plan, is_kept: impl Fn(&str) -> bool) -> Option<Failure> {
    let awaited = awaited_names(connection).await;
    let names: Vec<&str> = planned_names(plan).filter(|name| awaited.contains(*name)).collect();
    if names.is_empty() {
        return None;
    }
    let mut message = format!(
        "the restore is not complete, so `telegraft status` fails. The cluster still awaits {}: {}",
        counted(names.len() as u64, "machine"),
        abbreviate_names(names.iter().copied())
    );
    if let Some(name) = names.iter().find(|name| is_kept(name)) {
        let latest = if plan.file.is_none() && plan.repeat_choice.at.is_none() { " --at latest" } else { "" };
        let command = restore_command(plan, &format!("{latest} --machine {name} --into {name} --replace"));
        message += &format!(
            "\n  {name} exists, but was not restored. To drop its data for that of the backup, run `{command}`"
        );
    }
    message += "\n  to do without the rest, run `telegraft cluster abandon-restore`";
    Some(Failure::refused(message))
}

/// `telegraft cluster abandon-restore`
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn abandon(connection: &Connection, args: &AbandonArgs, output: Output) -> Result<(), Failure> {
    let of_flag = Some(connection.machine.clone()).filter(|machines| !machines.is_empty());
    let ending = match args.machines.clone().or(of_flag) {
        Some(machines) => RestoreEnding { machines, records: false },
        None => RestoreEnding { machines: "*".to_owned(), records: true },
    };
    let connection = connection.to_machine("");
    let request = connection.request(ending);
    let AwaitedItems { names, records } =
        Operation::repeatable("abandoning the restore").run(connection.machines().end_restore(request)).await?;
    if output.json {
        return output.json(&json!({ "machines": names, "records": records }));
    }
    if !names.is_empty() {
        output.line(&format!(
            "the cluster no longer awaits {}: {}\nwhere a template allows it, the next write to a missing name creates an empty machine",
            counted(names.len() as u64, "machine"),
            abbreviate_names(names.iter().map(String::as_str))
        ));
    }
    if records {
        output.line("the cluster no longer awaits the records of a backup");
    }
    // The list only adds advice, so a failure to get it is none of this command.
    for machine in machines::freshest_list(&connection, "").await.unwrap_or_default() {
        if let Some(name) = machine.name.strip_suffix(".restored").filter(|name| names.iter().any(|own| own == name)) {
            output.line(&format!(
                "the restore has left {name}.restored. If it has the data that you want, run `telegraft machine rename \
                 {name}.restored {name} --replace`; otherwise drop it"
            ));
        }
    }
    if names.is_empty() && !records {
        output.line("nothing was abandoned: no unfinished restore awaits that");
    }
    Ok(())
}
