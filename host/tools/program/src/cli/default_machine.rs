//! The machine of a command without `--machine`. In a project's folder it is the project's while `main` has no module. Owns that
//! this never redirects an operator's change: a script that prepares `main` must not change a project instead.

use std::path::Path;

use clap::{ArgMatches, parser::ValueSource};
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

use super::many::{
    commands::{command_of, takes_prefix},
    some_of,
};

/// What a command does with its machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    /// It shows the machine, or calls its module.
    Visits,
    /// It changes the machine without asking its module.
    Changes,
}

/// Gives the target the project's machine, where that is the default. Calls a host only in a project's folder.
pub fn chosen(mut target: Target, matches: &ArgMatches) -> Target {
    let (words, arguments) = command_of(matches);
    // An empty `--machine` is a choice too.
    let Some(used) = use_of(&words, arguments).filter(|_| target.machine.is_empty() && !has(arguments, &["machine"]))
    else {
        return target;
    };
    let Some(all) = machines_of_project() else { return target };
    let only = the_only(&all, takes_prefix(&words)).filter(|_| used == Use::Visits);
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return target };
    let applies = runtime.block_on(replaces_main(&target, only));
    runtime.shutdown_background();
    let note = match only {
        _ if !applies => return target,
        Some(machine) => {
            machine.clone_into(&mut target.machine);
            format!("this project's folder implies{}", machine_flag(machine))
        }
        None => {
            let own = some_of(all.iter().map(String::as_str));
            format!("without --machine, the machine is main. This project has {own}")
        }
    };
    if !is_stderr_json() {
        stderr_line(format_args!("note: {note}"));
    }
    target
}

/// Names the command's machine in the advice of its failure.
pub fn advised(failure: Failure, target: &Target, matches: &ArgMatches) -> Failure {
    let (words, arguments) = command_of(matches);
    let argument = match words[..] {
        ["machine", _] => arguments.try_get_one::<String>("name").ok().flatten(),
        ["restore"] => arguments.try_get_one::<String>("into").ok().flatten(),
        _ => None,
    };
    failure.for_machine(argument.unwrap_or(&target.machine))
}

/// `None` for a command that is not about the default machine.
fn use_of(words: &[&str], arguments: &ArgMatches) -> Option<Use> {
    let changes = has(arguments, &["write", "set", "bytes", "age", "add_table", "remove_table"]);
    match words {
        ["machine", "limits"] | ["module", "client"] | ["logs"] if has(arguments, &["defaults", "file", "hosts"]) => {
            None
        }
        ["sql"] | ["machine", "limits" | "events"] if changes => Some(Use::Changes),
        ["call" | "request" | "query" | "watch" | "logs" | "sql" | "export"]
        | ["machine", "limits" | "events" | "history" | "explain" | "alarms" | "backfills" | "calls"]
        | ["machine", "calls", "show"]
        | ["module", "list" | "rehearse" | "client"]
        | ["setting", "list"] => Some(Use::Visits),
        ["machine", "alarms" | "calls", _]
        | ["module", "upload" | "activate" | "rollback" | "remove" | "prune"]
        | ["setting", _]
        | ["secret" | "destination", "set" | "allow" | "remove"]
        | ["webhook", "create"] => Some(Use::Changes),
        _ => None,
    }
}

/// Whether the command line gives one of these arguments, which the command need not have.
fn has(arguments: &ArgMatches, names: &[&str]) -> bool {
    let mut known = arguments.ids().map(clap::Id::as_str).filter(|id| names.contains(id));
    known.any(|id| arguments.value_source(id) == Some(ValueSource::CommandLine))
}

/// The names and prefixes in this folder's project file, unless `main` is among them. `deploy` reports the file's mistakes.
fn machines_of_project() -> Option<Vec<String>> {
    let file: toml::Table = files::text(Path::new(MANIFEST_FILE)).ok()?.parse().ok()?;
    let all: Vec<String> = file.get("machines")?.as_table()?.keys().cloned().collect();
    let is_other = |machines: &String| check_machines(machines).is_ok() && !Selector(machines).covers(MAIN_NAME);
    (!all.is_empty() && all.iter().all(is_other)).then_some(all)
}

/// The only machine that is not one of a prefix's many, or else the only prefix.
fn the_only(all: &[String], may_be_prefix: bool) -> Option<&str> {
    let is_outermost = |one: &&str| !all.iter().any(|other| other.as_str() != *one && Selector(other).covers(one));
    let (prefixes, names): (Vec<&str>, Vec<&str>) =
        all.iter().map(String::as_str).filter(is_outermost).partition(|one| Selector(one).is_prefix());
    match (&names[..], &prefixes[..]) {
        ([name], _) => Some(*name),
        ([], [prefix]) if may_be_prefix => Some(*prefix),
        _ => None,
    }
}

/// Whether `main` has no module or is closed to the caller, and `machine` exists. The command itself reports any other trouble.
async fn replaces_main(target: &Target, machine: Option<&str>) -> bool {
    let Ok(connection) = target.connect().await else { return false };
    let describe = async |machine: &str| {
        let request = connection.request(DescribeModule { machine: machine.to_owned() });
        let reply = connection.modules().describe(request).await;
        reply.map_err(|status| Failure::of_read("describing the module", &status))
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
