//! `telegraft machine`: shows a machine's limits, sets them through the log, and shows its history. `cli::lifecycle`
//! creates, renames and drops machines, takes their snapshots, and rebuilds their data. `template` is
//! `telegraft template`.

mod alarms;
mod backfills;
mod calls;
mod events;
mod explain;
mod list;
pub mod replicas;
mod resume;
mod shrink;
pub mod template;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use telegraft_cli_base::{
    advice::machine_flag,
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::{Output, format_count, format_time, number_cell, short_digest},
};
pub use telegraft_ports::limit_names::Setting;
use telegraft_ports::limit_names::{LIMITS, Limit, size};
use telegraft_proto::v1::{
    DetailPart, GetDefaultLimits, GetHistory, GetLimits, HistoryEntry, Limits, MachineLimits, SetClusterLimits,
    SetMachineLimits, detail_part::Part,
};

use self::{
    alarms::AlarmsArgs,
    calls::CallsArgs,
    events::EventsArgs,
    explain::ExplainArgs,
    list::ListArgs,
    resume::{ResumeArgs, resume},
};
use crate::cli::{
    backup::salvage,
    lifecycle::{self, CreateArgs, DropArgs, RebuildArgs, RenameArgs, SnapshotArgs},
    many::{self, MachineReport},
};

/// `telegraft machine`
#[derive(Subcommand, Debug)]
pub enum MachineCommand {
    /// Create a machine: a state machine with its own module, data and log
    #[command(after_help = "\
Examples:
  telegraft machine create orders --module orders.wasm
  telegraft machine create orders/acme --from orders
  telegraft call Orders/Place '{}' --machine orders")]
    Create(CreateArgs),
    /// List the machines of the cluster, with their modules, schema versions and sizes
    List(ListArgs),
    /// Rename a machine, or let it replace another one
    #[command(after_help = "\
Examples:
  telegraft machine rename orders orders/2026
  telegraft machine rename main-copy main --replace      drops the old `main` and its data")]
    Rename(RenameArgs),
    /// Remove a machine with all of its data, permanently
    Drop(DropArgs),
    /// Change the number of the machine's replicas, while it serves
    Replicas(replicas::ReplicasArgs),
    /// Show the machine's limits, or set some, on every host at the same log index
    #[command(after_help = "\
Examples:
  telegraft machine limits
  telegraft machine limits --set fuel=500000000 --set value_bytes=2MiB
  telegraft machine limits --set rows=50000 --machine 'venue/*'      in each of these machines
  telegraft machine limits --defaults --set database_bytes=1GiB      for new machines

A call that exceeds a limit is undone, and its error names the limit. A new machine gets the cluster's default limits, or else \
those in the hosts' configuration (machine.fuel and so on); after that, only this command changes them.")]
    Limits(LimitsArgs),
    /// Show or set which events the machine keeps, and the tables whose changes become events
    Events(EventsArgs),
    /// Take a snapshot of the machine now, on one host
    #[command(after_help = "\
Examples:
  telegraft machine snapshot
  telegraft machine snapshot orders --host 10.0.0.2:7400
  telegraft machine snapshot --machine 'venue/*'

Hosts take snapshots by themselves (`telegraft config`, [snapshots]). Take one to read the \
data of this moment later (`telegraft sql --at-index`). A host keeps the newest two, and its log from the older \
one on: each new one gives up older states. The others are not affected.")]
    Snapshot(SnapshotArgs),
    /// Give the machine's free pages back to the disk, on one host after the other, while it serves
    #[command(after_help = "\
Examples:
  telegraft machine shrink orders
  telegraft machine shrink 'venue/*'
  telegraft machine shrink orders --here --host 10.0.0.2:7400

Each host needs disk space for a copy of the data that is left. It also replaces its snapshots by a new one, so states from \
before that can no longer be read (`telegraft sql --at-index`). No row, result or digest changes.")]
    Shrink(shrink::ShrinkArgs),
    /// Rebuild the data of the machine on one host, which has halted it
    #[command(after_help = "\
Examples:
  telegraft machine rebuild --host 10.0.0.2:7400
  telegraft machine rebuild orders --host 10.0.0.2:7400

The host copies a snapshot and applies its log from there, or copies the data of another host. Nothing is lost, and the other \
hosts serve the machine meanwhile. A host does this by itself when it finds that the data is damaged.")]
    Rebuild(RebuildArgs),
    /// Continue a machine that crashes of its hosts have halted, or whose engine no host has any more
    Resume(ResumeArgs),
    /// Continue a machine that has lost its majority for good, from the best replica that is left
    Recover(salvage::RecoverArgs),
    /// Show what was done to the machine: activations, rollbacks, limits, warnings; newest first
    History(HistoryArgs),
    /// Apply a log entry again on a copy, and show its request, SQL, log lines, events and outcome
    #[command(after_help = "\
Examples:
  telegraft machine explain 4711
  telegraft machine explain 4711 --machine orders --json | jq '.statements[] | select(.error)'

The host rebuilds the state before the entry from a snapshot and its log, as for `telegraft sql --at-index`. Nothing is changed \
or sent. It needs the permission `sql`. The exit code is 0 also if the entry was rejected.")]
    Explain(ExplainArgs),
    /// List the alarms that the machine's module has set; retry or cancel them
    #[command(after_help = "\
Examples:
  telegraft machine alarms
  telegraft machine alarms --parked --machine orders
  telegraft machine alarms retry --parked --machine 'venue/*'
  telegraft machine alarms cancel expire/17

An alarm whose command fails is tried again after growing pauses. After ten failures it is parked: it fires only when you retry \
it, for example after you have activated a corrected module.")]
    Alarms(AlarmsArgs),
    /// Show how far the backfills of the module's newest migration are
    #[command(after_help = "\
Examples:
  telegraft machine backfills
  telegraft machine backfills --machine 'venue/*' --json | jq .done

A backfill changes the rows of a table in small steps, between clients' writes. A machine whose backfills are all done lists \
none. The exit code is 1 if one does not continue by itself. It needs the permissions `sql` and `inspect`.")]
    Backfills,
    /// List the calls that the machine's module has made; retry or cancel them, or release a restored machine
    #[command(after_help = "\
Examples:
  telegraft machine calls --machine orders
  telegraft machine calls --machine '*'                      the machines that have calls, or are held
  telegraft machine calls show 17
  telegraft machine calls retry --parked
  telegraft machine calls cancel --pending --destination https://api.example.com
  telegraft machine calls release --machine 'venue/*'

States:
  pending    it has no result yet; `in flight` while it is being sent
  held       the same, in a machine that sends nothing until it is released
  handling   it has a result, which its handler gets after a pause
  parked     its handler has failed ten times, and runs again only when you retry it

Bodies, values, the values of headers and the queries of URLs are shown only with the permission `sql`.")]
    Calls(CallsArgs),
}

/// `telegraft machine limits`
#[derive(Args, Debug)]
pub struct LimitsArgs {
    /// Set a limit. Counts: fuel=500000000; bytes: also value_bytes=2MiB. May be given several
    /// times
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<Setting>,
    /// Show or set the cluster's default limits, which new machines get, instead of a machine's
    #[arg(long)]
    defaults: bool,
}

/// `telegraft machine history`
#[derive(Args, Debug)]
pub struct HistoryArgs {
    /// Show only the newest N entries [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
}

/// A limit's name and its value in a machine, with the default if that differs.
fn limit_line(limit: &Limit, of: &MachineLimits) -> String {
    let [value, default] = [of.limits, of.default].map(|limits| (limit.of)(&limits.unwrap_or_default()));
    let default = if value == default { String::new() } else { format!(" (default: {})", limit.format_value(default)) };
    format!("{:<15} {}{default}", limit.name, limit.format_value(value))
}

/// Runs a `machine` command.
pub async fn run(target: &Target, command: &MachineCommand, output: Output) -> Result<(), Failure> {
    match command {
        MachineCommand::Create(args) => lifecycle::create(target, args, output).await,
        MachineCommand::List(args) => list::run(target, args, output).await,
        MachineCommand::Rename(args) => lifecycle::rename(target, args, output).await,
        MachineCommand::Drop(args) => lifecycle::drop(target, args, output).await,
        MachineCommand::Snapshot(args) => lifecycle::snapshot(target, args, output).await,
        MachineCommand::Shrink(args) => shrink::run(target, args, output).await,
        MachineCommand::Replicas(args) => replicas::run(target, args, output).await,
        MachineCommand::Resume(args) => resume(target, args, output).await,
        MachineCommand::Recover(args) => salvage::recover(target, args, output).await,
        MachineCommand::Rebuild(args) => lifecycle::rebuild(target, args, output).await,
        MachineCommand::Events(args) => events::run(target, args, output).await,
        MachineCommand::Limits(args) => run_limits(target, args, output).await,
        MachineCommand::Alarms(args) => alarms::run(target, args, output).await,
        MachineCommand::Backfills => backfills::run(target, output).await,
        MachineCommand::Calls(args) => calls::run(target, args, output).await,
        MachineCommand::Explain(args) => explain::run(target, args, output).await,
        MachineCommand::History(args) => {
            let connection = target.connect().await?;
            let request = GetHistory { machine: connection.machine.clone(), limit: args.limit.unwrap_or(0) };
            let history = connection.machines().history(connection.request(request)).await;
            let history =
                history.map_err(|status| Failure::from_read_status("getting the machine's history", &status))?;
            print_history(&history.into_inner().entries, &target.machine, output)
        }
    }
}

/// Runs `telegraft machine limits`: shows or changes the limits of one machine, of all machines of a prefix, or with
/// `--defaults` those that new machines get.
async fn run_limits(target: &Target, args: &LimitsArgs, output: Output) -> Result<(), Failure> {
    let mut wanted = Limits::default();
    for Setting { limit, value } in &args.set {
        if (limit.of)(&wanted) != 0 {
            return Err(Failure::usage(format!("{} is set twice", limit.name)));
        }
        (limit.set)(&mut wanted, *value);
    }
    if many::is_prefix(&target.machine) {
        let work = async |connection: Connection| {
            let (before, after) = change_limits(&connection, args, wanted).await?;
            let lines = match &after {
                Some(after) => describe_changes(&args.set, &before, after, ""),
                None => LIMITS.iter().map(|limit| limit_line(limit, &before)).collect(),
            };
            Ok(MachineReport::new(lines.join("\n"), limits_json(&after.unwrap_or(before))))
        };
        return many::run(target, "the limits", output, work).await;
    }
    match change_limits(&target.connect().await?, args, wanted).await? {
        (before, Some(after)) if !output.json => {
            let scope = if args.defaults {
                " for new machines".to_owned()
            } else {
                format!(" on every host since log index {}", after.index)
            };
            output.line(&describe_changes(&args.set, &before, &after, &scope).join("\n"));
            Ok(())
        }
        (before, after) => print_limits(&after.unwrap_or(before), args.defaults, output),
    }
}

/// Sets the limits that are `wanted`, if there are any. Returns all limits before, and after that.
async fn change_limits(
    connection: &Connection,
    args: &LimitsArgs,
    wanted: Limits,
) -> Result<(MachineLimits, Option<MachineLimits>), Failure> {
    let mut client = connection.machines();
    let machine = connection.machine.clone();
    let limits = Some(wanted);
    let before = if args.defaults {
        client.default_limits(connection.request(GetDefaultLimits {})).await
    } else {
        client.limits(connection.request(GetLimits { machine: machine.clone() })).await
    };
    let before = before.map_err(|status| Failure::from_read_status("getting the limits", &status))?.into_inner();
    if args.set.is_empty() {
        return Ok((before, None));
    }
    check_maximums(&args.set, before.max.as_ref())?;
    let after = if args.defaults {
        let operation = Operation::new("setting the limits", "machine limits --defaults");
        operation.run(client.set_default_limits(connection.request(SetClusterLimits { limits }))).await?
    } else {
        let operation = Operation::in_machine(&machine, "setting the limits", "machine limits");
        operation.run(client.set_limits(connection.request(SetMachineLimits { machine, limits }))).await?
    };
    Ok((before, Some(after)))
}

/// A line for each limit that was set. `scope` follows its new value.
fn describe_changes(set: &[Setting], before: &MachineLimits, after: &MachineLimits, scope: &str) -> Vec<String> {
    let was = before.limits.unwrap_or_default();
    let is = after.limits.unwrap_or_default();
    let line = |Setting { limit, .. }: &Setting| {
        format!(
            "{} is {}{scope}; it was {}",
            limit.name,
            limit.format_value((limit.of)(&is)),
            limit.format_value((limit.of)(&was))
        )
    };
    set.iter().map(line).collect()
}

/// Rejects values above the maximum before they are sent, with readable units.
fn check_maximums(settings: &[Setting], max: Option<&Limits>) -> Result<(), Failure> {
    let wrong: Vec<String> = settings
        .iter()
        .filter_map(|Setting { limit, value }| {
            let most = (limit.of)(max?);
            (*value > most).then(|| {
                format!(
                    "{} can be at most {}, but {} was given",
                    limit.name,
                    limit.format_value(most),
                    limit.format_value(*value)
                )
            })
        })
        .collect();
    if wrong.is_empty() { Ok(()) } else { Err(Failure::usage(wrong.join("; "))) }
}

/// A machine's limits for `--json`: the current, default and maximum values, each as an object by the limits' names.
fn limits_json(limits: &MachineLimits) -> Value {
    let object = |limits: Option<Limits>| -> Value {
        let pairs = LIMITS.iter().map(|limit| (limit.name.to_owned(), json!((limit.of)(&limits.unwrap_or_default()))));
        Value::Object(pairs.collect::<Map<_, _>>())
    };
    json!({
        "index": limits.index, "limits": object(limits.limits), "default": object(limits.default), "max": object(limits.max),
        "database_bytes_used": limits.database_bytes_used,
    })
}

/// Prints limits with their defaults and maximums. `are_defaults` says that these are the limits for new machines, not
/// those of one machine.
fn print_limits(limits: &MachineLimits, are_defaults: bool, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&limits_json(limits));
    }
    let now = limits.limits.unwrap_or_default();
    let default = limits.default.unwrap_or_default();
    let max = limits.max.unwrap_or_default();
    let [value, default_heading] = if are_defaults { ["for new machines", "built in"] } else { ["value", "default"] };
    let mut table = output.table(&["limit", value, default_heading, "maximum", "applies to"]);
    for limit in LIMITS {
        let bounds = match limit.name {
            "database_bytes" if !are_defaults => {
                format!("{}; {} used", limit.bounds, usage_text(limits.database_bytes_used, now.database_bytes))
            }
            _ => limit.bounds.to_owned(),
        };
        let text = |limits: &Limits| number_cell(limit.format_value((limit.of)(limits)));
        table.add_row(vec![limit.name.into(), text(&now), text(&default), text(&max), bounds.into()]);
    }
    output.print_table(&table);
    Ok(())
}

/// Formats a size in bytes, with its percentage of the limit `of`.
fn usage_text(bytes: u64, of: u64) -> String {
    let percent = u128::from(bytes) * 100 / u128::from(of.max(1));
    format!("{} bytes ({percent}%)", format_count(bytes))
}

/// Prints a machine's history as a table or as JSON. `entries` must be ordered newest first.
fn print_history(entries: &[HistoryEntry], machine: &str, output: Output) -> Result<(), Failure> {
    if output.json {
        let entries: Vec<Value> = entries.iter().map(entry_json).collect();
        return output.json(&json!({ "entries": entries }));
    }
    if entries.is_empty() {
        let flag = machine_flag(machine);
        output.line(&format!("the machine's history is empty; start with: telegraft module activate FILE{flag}"));
        return Ok(());
    }
    let mut table = output.table(&["index", "time", "what", "module", "schema", "writes", "engine", "detail"]);
    for (place, entry) in entries.iter().enumerate() {
        let what = match entry.what.as_str() {
            "activation-refused" | "rollback-refused" | "reuse-ended" | "replicas-differ" => output.bad(&entry.what),
            _ => entry.what.as_str().into(),
        };
        let older = entries.get(place + 1..).unwrap_or_default();
        // A refused rollback leaves the active module as it is, so the row shows that module. The entry itself names
        // the module that the rollback would have activated, which goes into the detail.
        let refused = entry.what == "rollback-refused";
        let concerned =
            if refused { activating_entry(older) } else { Some(entry).filter(|entry| !entry.digest.is_empty()) };
        let schema = concerned.map(|entry| entry.schema.to_string()).unwrap_or_default();
        let detail = if refused { refused_rollback_detail(entry, concerned) } else { format_detail(entry) };
        table.add_row(vec![
            number_cell(entry.index),
            format_time(entry.time_us).into(),
            what,
            concerned.map(module_label).unwrap_or_default().trim_start().into(),
            number_cell(schema),
            number_cell(format_count(entry.commands)),
            concerned.map_or("", |entry| &entry.engine).into(),
            detail.into(),
        ]);
    }
    output.print_table(&table);
    Ok(())
}

/// The name and version of an entry's module.
fn module_label(entry: &HistoryEntry) -> String {
    format!("{} {} ({})", entry.name, entry.version, short_digest(&entry.digest))
}

/// The newest of these entries that has activated a module. They are sorted newest first. `None` if they do not go back
/// to an activation or a rollback.
fn activating_entry(entries: &[HistoryEntry]) -> Option<&HistoryEntry> {
    entries.iter().find(|entry| matches!(entry.what.as_str(), "activated" | "rolled-back"))
}

/// The detail of a refused rollback: its target, and the reason.
fn refused_rollback_detail(entry: &HistoryEntry, active: Option<&HistoryEntry>) -> String {
    let why = format_detail(entry);
    // If the host that received the request was behind, the entry names the active module itself.
    let itself = active.is_some_and(|active| active.digest == entry.digest);
    if entry.digest.is_empty() || itself { why } else { format!("not rolled back to {}: {why}", module_label(entry)) }
}

/// Formats an entry's detail: sizes with their units, grouped digits, shortened digests.
fn format_detail(entry: &HistoryEntry) -> String {
    // Hosts of earlier versions send no parts.
    if entry.parts.is_empty() {
        return entry.detail.clone();
    }
    let text = |part: &DetailPart| match &part.part {
        Some(Part::Words(text)) => text.clone(),
        Some(Part::Count(number)) => format_count(*number),
        Some(Part::Bytes(bytes)) => size(*bytes),
        Some(Part::Digest(digest)) => short_digest(digest).to_owned(),
        None => String::new(),
    };
    entry.parts.iter().map(text).collect()
}

fn entry_json(entry: &HistoryEntry) -> Value {
    json!({
        "index": entry.index, "time_us": entry.time_us, "time": format_time(entry.time_us), "what": entry.what,
        "digest": entry.digest, "name": entry.name, "version": entry.version, "schema": entry.schema,
        "engine": entry.engine, "detail": entry.detail, "commands": entry.commands,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(text: &str) -> Result<Setting, String> {
        text.parse()
    }

    #[test]
    fn limits_are_written_like_settings() {
        assert_eq!(setting("fuel=500_000_000").unwrap().value, 500_000_000);
        assert_eq!(setting("value_bytes = 2MiB").unwrap().value, 2 << 20);
        assert_eq!(setting("rows=7").unwrap().limit.name, "rows");
    }

    #[test]
    fn an_unknown_limit_is_refused_with_the_list_of_limits() {
        assert!(setting("fule=1").unwrap_err().contains("the limits are fuel, memory_bytes"));
        assert!(setting("fuel").unwrap_err().contains("NAME=VALUE"));
        assert!(setting("fuel=2MiB").unwrap_err().contains("whole number"));
        assert!(setting("value_bytes=2MB").unwrap_err().contains("MiB"));
        assert!(setting("rows=0").unwrap_err().contains("greater than 0"));
    }

    #[test]
    fn a_value_above_the_maximum_is_refused_with_both_values() {
        let max = Limits { value_bytes: 1 << 20, rows: 10, ..Limits::default() };
        let settings = [setting("value_bytes=2MiB").unwrap(), setting("rows=10").unwrap()];
        let refused = check_maximums(&settings, Some(&max)).unwrap_err();
        assert_eq!(refused.message, "value_bytes can be at most 1MiB, but 2MiB was given");
        assert_eq!(refused.kind.exit_code(), 2);
        assert!(check_maximums(&settings[1..], Some(&max)).is_ok());
    }

    #[test]
    fn times_beyond_the_calendar_are_shown_in_microseconds() {
        assert_eq!(format_time(1_700_000_000_000_000), "2023-11-14T22:13:20Z");
        assert_eq!(format_time(u64::MAX), "18446744073709551615 us");
    }

    #[test]
    fn a_history_entry_has_readable_units() {
        let words = |text: &str| Part::Words(text.to_owned());
        let parts = [
            words("fuel from "),
            Part::Count(1_000_000_000),
            words(" to "),
            Part::Count(5),
            words(", value_bytes: "),
            Part::Bytes(2 << 20),
            words(", module "),
            Part::Digest("0123456789abcdef".repeat(4)),
        ];
        let parts = parts.map(|part| DetailPart { part: Some(part) }).into();
        let entry = HistoryEntry { detail: "the same".to_owned(), parts, ..HistoryEntry::default() };
        assert_eq!(format_detail(&entry), "fuel from 1,000,000,000 to 5, value_bytes: 2MiB, module 0123456789ab");
        let of_an_older_host = HistoryEntry { detail: "rows from 1000 to 5".to_owned(), ..HistoryEntry::default() };
        assert_eq!(format_detail(&of_an_older_host), "rows from 1000 to 5");
    }

    #[test]
    fn a_refused_rollback_shows_the_module_that_stays_active() {
        let entry = |what: &str, version: &str, detail: &str| HistoryEntry {
            what: what.into(),
            name: "probe".into(),
            version: version.into(),
            digest: version.repeat(20),
            detail: detail.into(),
            ..HistoryEntry::default()
        };
        // The newest entry comes first: a rollback sent to a host that was behind, and one to the previous module.
        let entries = [
            entry("rollback-refused", "2.0", "the active module is another"),
            entry("rollback-refused", "1.0", "no downgrade"),
            entry("activation-refused", "3.0", "init failed"),
            entry("activated", "2.0", ""),
            entry("activated", "1.0", ""),
        ];
        let still_active = activating_entry(&entries[2..]);
        assert_eq!(still_active.map(|entry| entry.version.as_str()), Some("2.0"));
        assert_eq!(
            refused_rollback_detail(&entries[1], still_active),
            "not rolled back to probe 1.0 (1.01.01.01.0): no downgrade"
        );
        assert_eq!(refused_rollback_detail(&entries[0], still_active), "the active module is another");
        assert_eq!(activating_entry(&entries[..3]), None);
    }

    #[test]
    fn usage_is_shown_as_a_percentage() {
        assert_eq!(usage_text(2_500, 10_000), "2,500 bytes (25%)");
        assert_eq!(usage_text(5, 0), "5 bytes (500%)");
    }
}
