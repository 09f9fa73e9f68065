//! Chooses the machine of a command without `--machine`. Usually that is `main`. In a project's folder it is the
//! project's machine, as long as `main` has no module.
//!
//! Only commands that show a machine or call its module are redirected like that. An operator's change never is,
//! because a script that prepares `main` must not change a project's machine instead.

use std::path::Path;

use clap::ArgMatches;
use telegraft_author::MANIFEST_FILE;
use telegraft_cli_base::{
    advice::machine_flag,
    connect::Target,
    error_details::Reason,
    failure::Failure,
    files,
    streams::{is_stderr_json, stderr_line},
};
use telegraft_directory::{MAIN_NAME, check_machines};
use telegraft_proto::{Selector, v1::DescribeModule};
use tonic::Code;

use super::{
    many::abbreviate_names,
    shared_options::{Scope, command_of, is_any_given},
};

/// What a command does with its machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MachineUse {
    /// It shows the machine, or calls its module.
    ShowsOrCalls,
    /// It changes the machine without asking its module.
    Changes,
}

/// Returns the target with the project's machine, if that is the default for this command. In a project's folder this
/// calls a host, and may print a note.
pub fn apply_default(mut target: Target, matches: &ArgMatches) -> Target {
    let (words, arguments) = command_of(matches);
    let Some(machine_use) = machine_use_of(&words, arguments) else { return target };
    if !target.machine.is_empty() {
        return target;
    }
    let Some(project_machines) = machines_of_project() else { return target };
    let implied = if machine_use == MachineUse::ShowsOrCalls {
        sole_machine(&project_machines, Scope::of_command(&words) == Scope::Machines)
    } else {
        None
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return target };
    let should_leave_main = runtime.block_on(is_main_unused(&target, implied));
    runtime.shutdown_background();
    let note = match implied {
        _ if !should_leave_main => return target,
        Some(machine) => {
            machine.clone_into(&mut target.machine);
            format!("this project's folder implies{}", machine_flag(machine))
        }
        None => {
            let names = abbreviate_names(project_machines.iter().map(String::as_str));
            format!("without --machine, the machine is main. This project has {names}")
        }
    };
    if !is_stderr_json() {
        stderr_line(format_args!("note: {note}"));
    }
    target
}

/// Names the command's machine in the advice of its failure.
pub fn name_machine_in_advice(failure: Failure, target: &Target, matches: &ArgMatches) -> Failure {
    let (words, arguments) = command_of(matches);
    let argument = match words[..] {
        ["machine", _] => arguments.try_get_one::<String>("name").ok().flatten(),
        ["restore"] => arguments.try_get_one::<String>("into").ok().flatten(),
        _ => None,
    };
    failure.for_machine(argument.unwrap_or(&target.machine))
}

/// What the command with these `words` does with the default machine. `None` if it is not about that machine.
fn machine_use_of(words: &[&str], arguments: &ArgMatches) -> Option<MachineUse> {
    let changes = is_any_given(arguments, &["write", "set", "bytes", "age", "add_table", "remove_table"]);
    match words {
        ["machine", "limits"] | ["module", "client"] | ["logs"]
            if is_any_given(arguments, &["defaults", "file", "hosts"]) =>
        {
            None
        }
        ["sql"] | ["machine", "limits" | "events"] if changes => Some(MachineUse::Changes),
        ["call" | "request" | "query" | "watch" | "logs" | "sql" | "export"]
        | ["machine", "limits" | "events" | "history" | "explain" | "alarms" | "backfills" | "calls"]
        | ["machine", "calls", "show"]
        | ["module", "list" | "rehearse" | "client"]
        | ["setting", "list"] => Some(MachineUse::ShowsOrCalls),
        ["machine", "alarms" | "calls", _]
        | ["module", "upload" | "activate" | "rollback" | "remove" | "prune"]
        | ["setting", _]
        | ["secret" | "destination", "set" | "allow" | "remove"]
        | ["webhook", "create"] => Some(MachineUse::Changes),
        _ => None,
    }
}

/// The names and prefixes in the project file of the current folder. `None` if there is no usable file, or if one of
/// them covers `main`. Mistakes in the file are left for `deploy` to report.
fn machines_of_project() -> Option<Vec<String>> {
    let file: toml::Table = files::read_text(Path::new(MANIFEST_FILE)).ok()?.parse().ok()?;
    let all: Vec<String> = file.get("machines")?.as_table()?.keys().cloned().collect();
    let is_other = |machines: &String| check_machines(machines).is_ok() && !Selector(machines).covers(MAIN_NAME);
    (!all.is_empty() && all.iter().all(is_other)).then_some(all)
}

/// The project's only machine, not counting those that one of its prefixes covers. If it has only a prefix and the
/// command takes one, that prefix. Otherwise `None`.
fn sole_machine(all: &[String], may_be_prefix: bool) -> Option<&str> {
    let is_outermost = |one: &&str| !all.iter().any(|other| other.as_str() != *one && Selector(other).covers(one));
    let (prefixes, names): (Vec<&str>, Vec<&str>) =
        all.iter().map(String::as_str).filter(is_outermost).partition(|one| Selector(one).is_prefix());
    match (&names[..], &prefixes[..]) {
        ([name], _) => Some(*name),
        ([], [prefix]) if may_be_prefix => Some(*prefix),
        _ => None,
    }
}

/// Whether `main` has no module or is closed to the caller, and `machine` exists. If a host cannot be reached, the
/// answer is false, and the command itself reports that.
async fn is_main_unused(target: &Target, machine: Option<&str>) -> bool {
    let Ok(connection) = target.connect().await else { return false };
    let describe = async |machine: &str| {
        let request = connection.request(DescribeModule { machine: machine.to_owned() });
        let reply = connection.modules().describe(request).await;
        reply.map_err(|status| Failure::from_read_status("describing the module", &status))
    };
    let is_unusable = |failure: Failure| failure.has_reason(Reason::NoModule) || failure.has_reason(Reason::Denied);
    if !describe(MAIN_NAME).await.is_err_and(is_unusable) {
        return false;
    }
    match machine.filter(|machine| !Selector(machine).is_prefix()) {
        Some(name) => !describe(name).await.is_err_and(|failure| failure.has_code(Code::NotFound)),
        None => true,
    }
}
