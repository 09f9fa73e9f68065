//! `telegraft machine create`, `rename`, `drop`, `snapshot` and `rebuild`. Backups and imports use them too.

use std::{
    io::{IsTerminal as _, Write as _},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use clap::{Args, builder::NonEmptyStringValueParser};
use comfy_table::Cell;
use indicatif::HumanBytes;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, TIMEOUT, Target},
    failure::{Failure, may_have_been_done},
    modules::{UPLOAD_TIMEOUT, read, upload},
    operation::Operation,
    output::{Output, format_count},
    safe_text::SafeText,
    streams::stderr_line,
    switch::activate,
};
use telegraft_directory::MAIN_NAME;
use telegraft_ports::chain;
use telegraft_project::losses::ALL_LOSSES;
use telegraft_proto::v1::{
    CreateMachine, DropMachine, ListMachines, ListWebhooks, MachineInfo, RebuildMachine, RebuiltMachine, RenameMachine,
    TakeSnapshot, TakenSnapshot, Webhook,
};
use telegraft_wasm::{check_complexity, check_preamble};
use tonic::Code;

use crate::cli::{
    many::{self, MachineReport, Selection},
    uploaded_files::may_have_files,
};

/// Deadline of commands that copy a machine's data, unless `--timeout` sets another. A host copies about 100 MB a
/// second.
pub const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval at which to look whether data has been copied.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the host may fail to answer meanwhile.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Interval at which progress is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Number of snapshots that are requested at once. It is small, because the snapshots of one host wait for each other.
const SNAPSHOTS_AT_ONCE: usize = 4;
/// The headings of the [`machine_cells`].
pub const HEADINGS: [&str; 3] = ["machine", "replicas", "voters"];

/// `telegraft machine create`
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// Name of the machine: lowercase letters, digits, '-', '_', '.' or '/'
    name: String,
    /// Number of hosts that keep the machine's log and vote on it: 1, 3 or 5
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = replicas)]
    replicas: u32,
    /// Component to upload to the machine and activate
    #[arg(long, value_name = "FILE")]
    module: Option<PathBuf>,
    /// Machine from which to copy the active module, the limits and the own settings, but no data
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true, conflicts_with = "module")]
    from: String,
}

/// `telegraft machine rename`
#[derive(Args, Debug)]
pub struct RenameArgs {
    /// Current name of the machine
    name: String,
    /// New name of the machine
    to: String,
    /// Replace the machine that has the new name: drop it with all of its data. This is the only way to replace `main`
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "replace")]
    yes: bool,
    /// Continue even if a machine that loses its name has no majority or is halted. Hosts that are cut off may then
    /// still serve it by that name, and writes that they acknowledge are lost if it is replaced
    #[arg(long)]
    force: bool,
}

/// `telegraft machine drop`
#[derive(Args, Debug)]
pub struct DropArgs {
    /// Name of the machine
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Drop it even if it has no majority or is halted. Hosts that are cut off may then still acknowledge writes to it,
    /// which are lost
    #[arg(long)]
    force: bool,
}

/// `telegraft machine rebuild`
#[derive(Args, Debug)]
pub struct RebuildArgs {
    /// Name of the machine, like --machine
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
}

/// `telegraft machine snapshot`
#[derive(Args, Debug)]
pub struct SnapshotArgs {
    /// Name of the machine, like --machine
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
}

/// Parses a number of replicas.
pub fn replicas(text: &str) -> Result<u32, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("a machine has 1, 3 or 5 replicas".to_owned()),
    }
}

/// Creates a machine. If a module is given, uploads and activates it.
///
/// # Errors
///
/// Returns the cluster's refusal, or fails if the module's file is not a valid component.
pub async fn create(target: &Target, args: &CreateArgs, output: Output) -> Result<(), Failure> {
    let module = args.module.as_deref().map(read_checked_module).transpose()?;
    let connection = target.connect().await?;
    let message = CreateMachine {
        name: args.name.clone(),
        replicas: args.replicas,
        from: args.from.clone(),
        own_module: module.is_some(),
    };
    let request = connection.request_within(message, if args.from.is_empty() { TIMEOUT } else { UPLOAD_TIMEOUT });
    let mut operation = Operation::new("creating the machine", &format!("machine list {}", args.name));
    if module.is_some() || !args.from.is_empty() {
        operation = operation
            .and_advise(&format!("It may lack its module: see `telegraft module list --machine {}`", args.name));
    }
    let created = operation.run(connection.machines().create(request)).await?;
    if let Some(bytes) = module {
        let machine_connection = Connection { machine: created.name.clone(), ..connection };
        let installed = async {
            let uploaded = upload(&machine_connection, bytes, !output.json).await?;
            // The module may replace that of a template, whose data nobody has seen yet.
            activate(&machine_connection, &uploaded.digest, false, vec![ALL_LOSSES.to_owned()]).await
        }
        .await;
        let name = &created.name;
        installed.map_err(|failure| {
            failure.with_note(&format!(
                "the machine {name} was created. Give it a module with `telegraft module activate FILE --machine {name}`, or \
                 remove it with `telegraft machine drop {name}`"
            ))
        })?;
    }
    print_machines(&[created], output)
}

/// Reads a module, and makes the checks that need no compiler. This comes before a machine is created, so that a wrong
/// file does not leave a machine without a module.
pub fn read_checked_module(file: &Path) -> Result<Bytes, Failure> {
    let bytes = read(file)?;
    let refused = |bad| Failure::usage(format!("no machine was created: {}: {}", file.display(), chain(&bad)));
    check_preamble(&bytes).and_then(|()| check_complexity(&bytes)).map_err(refused)?;
    Ok(bytes)
}

/// Renames a machine.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn rename(target: &Target, args: &RenameArgs, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    if args.replace && may_have_files(&connection, &args.to).await {
        let RenameArgs { name, to, .. } = args;
        stderr_line(format_args!(
            "warning: if {to} has uploaded files that {name} has not got from a backup, replacing it ends their links, \
             and hosts later remove their bytes: see docs/modules/files.md"
        ));
    }
    if args.replace && !args.yes {
        confirm_replacement(&args.to).await?;
    }
    if args.replace {
        return print_machines(&[replace(&connection, &args.name, &args.to, args.force).await?], output);
    }
    let request = connection.request(RenameMachine {
        name: args.name.clone(),
        to: args.to.clone(),
        replace: false,
        force: args.force,
    });
    let operation = Operation::new("renaming the machine", "machine list");
    let renamed = operation.wait(connection.machines().rename(request)).await;
    print_machines(&[print_warning_of(renamed.map_err(|status| operation.failure(&status))?)], output)
}

/// Has the user confirm that a machine is replaced by another one.
pub async fn confirm_replacement(name: &str) -> Result<(), Failure> {
    let question = format!("This permanently removes the data that the machine {name} has now.\nType its name");
    if ask_to_confirm_async(question, name.to_owned()).await {
        Ok(())
    } else {
        Err(Failure::refused(format!("{name} was not replaced: type its name, or give --yes")))
    }
}

/// Gives the machine `name` the place of the machine `to`, as soon as a majority of its voters have its data. Names
/// the webhooks that this removes.
pub async fn replace(connection: &Connection, name: &str, to: &str, force: bool) -> Result<MachineInfo, Failure> {
    // The webhooks are listed first, because the replacement removes them. Not every caller may list them.
    let webhooks = connection.webhooks().list(connection.request(ListWebhooks::default())).await;
    let webhooks = webhooks.map(|listed| listed.into_inner().webhooks).unwrap_or_default();
    let replaced = rename_over(connection, name, to, force).await?;
    for Webhook { name, url, .. } in webhooks.iter().filter(|webhook| webhook.machine == to) {
        stderr_line(format_args!("the webhook {name} to {url} was removed with the old {to}: create it again"));
    }
    Ok(replaced)
}

/// Renames the machine `name` to `to`, which drops the machine that had that name. Retries while the cluster answers
/// UNAVAILABLE, as it does until a majority of the new machine's voters have its data.
async fn rename_over(connection: &Connection, name: &str, to: &str, force: bool) -> Result<MachineInfo, Failure> {
    let started_at = Instant::now();
    let group = find(connection, name).await?.map(|machine| machine.group);
    let mut reported_at = started_at;
    let mut uncertain_attempt = None;
    loop {
        let request =
            connection.request(RenameMachine { name: name.to_owned(), to: to.to_owned(), replace: true, force });
        let status = match connection.machines().rename(request).await {
            Ok(renamed) => return Ok(print_warning_of(renamed)),
            Err(status) => status,
        };
        if status.code() == Code::NotFound
            && let Some(machine) =
                find(connection, to).await.ok().flatten().filter(|machine| Some(machine.group) == group)
        {
            // An earlier attempt has done it, and its answer was lost.
            return Ok(machine);
        }
        if status.code() != Code::Unavailable || started_at.elapsed() >= connection.timeout.or(COPY_TIMEOUT) {
            // If an earlier attempt may have succeeded, that is reported, because the last refusal does not rule it
            // out.
            return Err(
                Operation::new("replacing the machine", "machine list").failure(&uncertain_attempt.unwrap_or(status))
            );
        }
        uncertain_attempt = uncertain_attempt.or_else(|| may_have_been_done(&status).then(|| status.clone()));
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            stderr_line(format_args!("waiting: {}", status.message()));
        }
        tokio::time::sleep(COPY_POLL_INTERVAL).await;
    }
}

/// Waits until a restored machine has been copied to its voters, so that it takes writes. Returns it as it is then.
pub async fn wait_until_copied(connection: &Connection, mut machine: MachineInfo) -> Result<MachineInfo, Failure> {
    let started_at = Instant::now();
    let name = machine.name.clone();
    let mut reported_at = started_at;
    let mut answered_at = started_at;
    while machine.awaits_copies {
        let progress = format!("the data of {name} is on {} of {} hosts", machine.voters.len(), machine.replicas);
        if started_at.elapsed() >= connection.timeout.or(COPY_TIMEOUT) {
            return Err(Failure::refused(format!(
                "{progress}, and the cluster keeps copying it. The machine exists, and takes writes when that is done: see \
                 `telegraft status --machine {name}`"
            )));
        }
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            stderr_line(format_args!("waiting: {progress}, and is being copied to the others"));
        }
        tokio::time::sleep(COPY_POLL_INTERVAL).await;
        match find(connection, &name).await {
            Ok(Some(current)) if current.group == machine.group => {
                machine = current;
                answered_at = Instant::now();
            }
            Ok(_) => {
                let message = format!("{name} was restored, but is not listed: see `telegraft machine list`");
                return Err(Failure::refused(message));
            }
            Err(_) if answered_at.elapsed() < SILENCE_MAX => {}
            Err(failure) => return Err(failure.with_note(&format!("the machine was restored, and {progress}"))),
        }
    }
    Ok(machine)
}

/// Prints the warning of a reply, if it has one, and returns its message.
fn print_warning_of<T>(reply: tonic::Response<T>) -> T {
    if let Some(Ok(warning)) = reply.metadata().get_bin(telegraft_proto::WARNING_METADATA).map(|text| text.to_bytes()) {
        stderr_line(format_args!("warning: {}", String::from_utf8_lossy(&warning).replace(char::is_control, " ")));
    }
    reply.into_inner()
}

/// Finds a machine by its name.
pub async fn find(connection: &Connection, name: &str) -> Result<Option<MachineInfo>, Failure> {
    let request = ListMachines { prefix: name.to_owned(), limit: 1, page_token: String::new() };
    let page = connection.machines().list(connection.request(request)).await;
    let page = page.map_err(|status| Failure::from_read_status("looking for the machine", &status))?.into_inner();
    Ok(page.machines.into_iter().find(|machine| machine.name == name))
}

/// Has a host rebuild its copy of a machine's data.
///
/// # Errors
///
/// Returns the host's refusal.
pub async fn rebuild(target: &Target, args: &RebuildArgs, output: Output) -> Result<(), Failure> {
    let machine = machine_argument(target, args.name.as_ref());
    let connection = target.connect().await?;
    let request = connection.request_within(RebuildMachine { name: machine.to_owned() }, COPY_TIMEOUT);
    let operation = Operation::in_machine(machine, "rebuilding the data", "status");
    let rebuilt = operation.run(connection.machines().rebuild(request)).await?;
    let RebuiltMachine { host_id, applied_index } = rebuilt;
    let machine = if machine.is_empty() { MAIN_NAME } else { machine };
    if output.json {
        return output.json(&json!({ "machine": machine, "host_id": host_id, "applied_index": applied_index }));
    }
    output.line(&format!(
        "host {host_id} has rebuilt its data of {machine} up to index {}, and applies the rest of its log",
        format_count(applied_index)
    ));
    Ok(())
}

/// The machine that a command is about, which is named as an argument or with `--machine`.
pub fn machine_argument<'a>(target: &'a Target, argument: Option<&'a String>) -> &'a str {
    argument.unwrap_or(&target.machine)
}

/// Removes a machine with its data, after the user has confirmed its name.
///
/// # Errors
///
/// Returns the cluster's refusal, or fails without a confirmation.
pub async fn drop(target: &Target, args: &DropArgs, output: Output) -> Result<(), Failure> {
    let name = &args.name;
    if !args.yes
        && !ask_to_confirm(
            &format!("This permanently removes the machine {name} with all of its data.\nType its name"),
            name,
        )
    {
        return Err(Failure::refused(format!("{name} was not dropped: type its name, or give --yes")));
    }
    let connection = target.connect().await?;
    let request = connection.request(DropMachine { name: name.clone(), force: args.force });
    let operation = Operation::new("dropping the machine", "machine list");
    let dropped = operation.wait(connection.machines().drop(request)).await;
    print_warning_of(dropped.map_err(|status| operation.failure(&status))?);
    if output.json {
        return output.json(&json!({ "dropped": name }));
    }
    output.line(&format!("dropped {name} and its data"));
    Ok(())
}

/// Has a host take a snapshot of a machine.
///
/// # Errors
///
/// Returns the host's refusal.
pub async fn snapshot(target: &Target, args: &SnapshotArgs, output: Output) -> Result<(), Failure> {
    let machine = machine_argument(target, args.name.as_ref());
    let take = async |connection: Connection| {
        let request = connection.request_within(TakeSnapshot { machine: connection.machine.clone() }, COPY_TIMEOUT);
        let taken = Operation::repeatable("taking a snapshot").run(connection.machines().snapshot(request)).await?;
        let TakenSnapshot { host_id, index, bytes, duration_ms, existed } = taken;
        let name = if connection.machine.is_empty() { MAIN_NAME } else { &connection.machine };
        let at = format_count(index);
        let size = HumanBytes(bytes);
        let text = match (many::is_prefix(machine), existed) {
            (true, true) => format!("host {host_id} has a snapshot already, and no entry since"),
            (true, false) => format!("host {host_id} took a snapshot"),
            (_, true) => {
                format!("host {host_id} has a snapshot of {name} at index {at} already ({size}), and no entry since")
            }
            (_, false) => {
                format!("host {host_id} took a snapshot of {name} at index {at}: {size}, in {duration_ms} ms")
            }
        };
        let json = json!({
            "machine": name, "host_id": host_id, "index": index, "bytes": bytes, "duration_ms": duration_ms, "existed": existed,
        });
        Ok(MachineReport::new(text, json))
    };
    if !many::is_prefix(machine) {
        return take(target.connect().await?.to_machine(machine)).await?.print(output);
    }
    let selection = Selection::resolve(target, machine).await?.at_once(SNAPSHOTS_AT_ONCE);
    selection.run_each("taking snapshots", take).await.report(output)
}

/// Asks on a terminal for a confirmation, which is the text `expected`. Without a terminal, nothing is confirmed.
pub fn ask_to_confirm(question: &str, expected: &str) -> bool {
    let input = std::io::stdin();
    if !input.is_terminal() {
        return false;
    }
    let mut prompt = std::io::stderr();
    let _ = write!(prompt, "{} to confirm: ", SafeText::new(question));
    let _ = prompt.flush();
    let mut answer = String::new();
    let _ = input.read_line(&mut answer);
    answer.trim() == expected
}

/// Like [`ask_to_confirm`], for a command that handles signals meanwhile.
pub async fn ask_to_confirm_async(question: String, expected: String) -> bool {
    tokio::task::spawn_blocking(move || ask_to_confirm(&question, &expected)).await.unwrap_or(false)
}

/// Prints machines as a table, or as JSON.
pub fn print_machines(machines: &[MachineInfo], output: Output) -> Result<(), Failure> {
    if output.json {
        let machines: Vec<Value> = machines.iter().map(machine_json).collect();
        return output.json(&json!({ "machines": machines }));
    }
    let mut table = output.table(&HEADINGS);
    table.add_rows(machines.iter().map(machine_cells));
    output.print_table(&table);
    Ok(())
}

/// A machine for people: its name and where its replicas are.
pub fn machine_cells(machine: &MachineInfo) -> [Cell; 3] {
    let voters: Vec<String> = machine.voters.iter().map(u64::to_string).collect();
    let replicas = match machine.replicas as usize {
        _ if machine.name == MAIN_NAME => "all hosts".to_owned(),
        wanted if wanted == voters.len() => wanted.to_string(),
        wanted => format!("{} of {wanted}", voters.len()),
    };
    [Cell::new(&machine.name), Cell::new(replicas), Cell::new(voters.join(", "))]
}

/// A machine for programs. `replicas` is the number that was asked for; `main` has none, since it is on all hosts.
pub fn machine_json(MachineInfo { name, group, replicas, voters, .. }: &MachineInfo) -> Value {
    json!({ "name": name, "group": group, "replicas": (name != MAIN_NAME).then_some(replicas), "voters": voters })
}
