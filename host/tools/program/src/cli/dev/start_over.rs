//! Lets machines of `telegraft dev` start over without their data, after a migration that they have run was
//! edited or removed.

use std::{
    io::{self, IsTerminal as _},
    sync::LazyLock,
    time::{Duration, Instant},
};

use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    error_details::WriteEffect,
    failure::Failure,
    machines,
    operation::Operation,
    output::Output,
    streams::stderr_line,
};
use telegraft_directory::Grant;
use telegraft_proto::{
    Selector,
    v1::{CreateMachine, RenameMachine, WantedMachines},
};
use tokio::sync::{Mutex, mpsc};
use tonic::Code;

use crate::cli::many::abbreviate_names;

/// The name of an empty machine until it replaces another. Machines are replaced instead of dropped and created again,
/// because `main` cannot be dropped.
const INTERIM_NAME: &str = "starting-over";
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The lines that are typed. A read of the terminal cannot be canceled, so one thread does all of them.
static TYPED_LINES: LazyLock<Mutex<mpsc::UnboundedReceiver<String>>> = LazyLock::new(|| {
    let (lines, typed) = mpsc::unbounded_channel();
    std::thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| lines.send(line)));
    Mutex::new(typed)
});

/// The machines that a failure names for an edited migration.
pub fn edited_machines(failure: &Failure) -> Vec<String> {
    failure.details.edited.clone().unwrap_or_default()
}

/// Adds the machines that call those `names`, or are called by them, directly or through others. One that kept its data
/// would refer to data that is gone. `entries` are those of the project's file.
pub async fn with_linked_machines(
    target: &Target,
    entries: &[WantedMachines],
    names: &[String],
) -> Result<Vec<String>, Failure> {
    let calls = |from: &WantedMachines, to: &WantedMachines| {
        from.grants.iter().any(|grant| Selector(Grant::split(grant).machines.unwrap_or("*")).overlaps(&to.machines))
    };
    let has_named_machine = |entry: &&WantedMachines| names.iter().any(|name| Selector(&entry.machines).covers(name));
    let mut unvisited: Vec<_> = entries.iter().filter(has_named_machine).collect();
    let mut linked: Vec<&str> = Vec::new();
    while let Some(entry) = unvisited.pop() {
        for other in entries.iter().filter(|other| calls(entry, other) || calls(other, entry)) {
            if !linked.contains(&&*other.machines) {
                linked.push(&other.machines);
                unvisited.push(other);
            }
        }
    }
    let all = machines::confirmed_list(&target.connect().await?).await?.into_iter().map(|machine| machine.name);
    let is_linked = |name: &String| !names.contains(name) && linked.iter().any(|entry| Selector(entry).covers(name));
    Ok(names.iter().cloned().chain(all.filter(is_linked)).collect())
}

/// If a failure is about an edited migration, says that `--start-over` is about to delete data. Returns whether it has
/// printed that, in which case the caller does not report the failure as an error. Prints nothing with `--json`.
pub fn announce_if_edited(failure: &Failure, output: Output) -> bool {
    let names = edited_machines(failure);
    if output.json || names.is_empty() {
        return false;
    }
    let names = abbreviate_names(names.iter().map(String::as_str));
    output.line(&format!("a migration was edited or removed, so --start-over deletes the data of {names}"));
    true
}

/// Offers to start the machines `names` over, and returns when the user accepts. With `always`, returns at once. Never
/// returns if there are no such machines, or if the user cannot be asked.
pub async fn wait_for_consent(names: &[String], always: bool, output: Output) {
    if always && !names.is_empty() {
        return;
    }
    if !names.is_empty() && !output.json {
        let offer = format!("To start {} over without the data,", abbreviate_names(names.iter().map(String::as_str)));
        if io::stdin().is_terminal() {
            let mut typed = TYPED_LINES.lock().await;
            // What was typed before the question is no answer to it.
            while typed.try_recv().is_ok() {}
            stderr_line(format_args!("{offer} type y and Enter. Or undo the change."));
            while let Some(line) = typed.recv().await {
                if matches!(line.trim(), "y" | "Y" | "yes") {
                    return;
                }
            }
        } else {
            stderr_line(format_args!("{offer} run `telegraft dev` with --start-over. Or undo the change."));
        }
    }
    std::future::pending().await
}

/// Replaces machines by empty ones without a module.
pub async fn run(target: &Target, names: &[String], output: Output) -> Result<(), Failure> {
    let connection: Connection = target.connect().await?;
    let operation = Operation::repeatable("starting over");
    let all = machines::confirmed_list(&connection).await?;
    // An earlier attempt may have left an empty machine, which then serves for the first replacement.
    let mut has_leftover = all.iter().any(|machine| machine.name == INTERIM_NAME);
    for machine in all.into_iter().filter(|machine| names.contains(&machine.name)) {
        if !std::mem::take(&mut has_leftover) {
            // `main` is on all hosts, and has no number of replicas.
            let replicas = match machine.replicas {
                0 if target.hosts.len() < 3 => 1,
                0 => 3,
                replicas => replicas,
            };
            let create =
                CreateMachine { name: INTERIM_NAME.to_owned(), replicas, own_module: true, ..CreateMachine::default() };
            operation.run(connection.machines().create(connection.request_within(create, TIMEOUT))).await?;
        }
        let rename = RenameMachine { name: INTERIM_NAME.to_owned(), to: machine.name, replace: true, force: false };
        let started_at = Instant::now();
        while let Err(failure) =
            operation.run(connection.machines().rename(connection.request_within(rename.clone(), TIMEOUT))).await
        {
            // A machine replaces another only once most of its replicas have begun.
            let may_retry =
                failure.has_code(Code::Unavailable) && failure.details.applied == Some(WriteEffect::NotApplied);
            if !may_retry || started_at.elapsed() > TIMEOUT {
                return Err(failure);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
    if output.json {
        return output.json(&json!({ "event": "started_over", "machines": names }));
    }
    output.line(&format!("started over: {}", abbreviate_names(names.iter().map(String::as_str))));
    Ok(())
}
