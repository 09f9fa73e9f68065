//! `telegraft sql --write`: changes rows with one statement, or shows what it would change. The statement is retried in
//! a session, so that it is applied at most once.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use clap::Args;
use serde_json::{Map, Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{CallAdvice, Failure, may_have_been_done, was_rejected},
    operation::Operation,
    output::{Output, counted, format_count, format_elapsed},
    signals::StopSignals,
    streams::stderr_line,
};
use telegraft_machine::SESSION_ENTRIES;
use telegraft_proto::v1::{
    ChangeRows, ChangedRows, LocateMachine, SqlValue, TriedRow, TriedRows, TriedTable,
    telegraft_client::TelegraftClient,
};
use tonic::Code;

use super::{
    many::{self, MachineReport, Selection},
    sql::{self, REBUILD_TIMEOUT, SqlArgs, json_value, printable, value_text},
};

/// Deadline of one attempt, unless `--timeout` sets another. Hosts allow no longer one by default.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long to keep asking for the outcome of a statement that may have been applied.
const UNKNOWN_OUTCOME_TIMEOUT: Duration = Duration::from_secs(180);
/// How long to keep trying while no host takes the statement.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of characters of a value in a dry run.
const VALUE_CHARS_MAX: usize = 100;
/// What to do about a statement that reaches a limit of the machine. The usual advice is meant for a module's call.
const LIMIT_ADVICE: &str =
    "change fewer rows at once, or raise the limit with `telegraft machine limits --set NAME=VALUE`";

/// `telegraft sql`
#[derive(Args, Debug)]
pub struct SqlCommand {
    #[command(flatten)]
    read: SqlArgs,
    /// Run one INSERT, UPDATE or DELETE through the log. Needs the permission `repair`
    #[arg(long, conflicts_with_all = ["schema", "csv", "at_index", "consistency"])]
    write: bool,
    /// Run it on a copy, and show the rows that it would change
    #[arg(long, requires = "write")]
    dry_run: bool,
}

/// Runs a statement that reads, or one that writes.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn run(target: &Target, command: &SqlCommand, output: Output) -> Result<(), Failure> {
    if !command.write {
        return sql::run(target, &command.read, output).await;
    }
    let sql = command.read.text()?;
    let is_one = !many::is_prefix(&target.machine);
    if command.dry_run {
        let work = async |connection: Connection| {
            dry_run(&connection, &sql).await.map(|tried| describe_dry_run(&tried, is_one))
        };
        let tried = many::run_or_one(target, "trying the statement", output, work).await;
        return tried.map_err(|failure| failure.with_default_machine_note(&target.machine));
    }
    let work = async |connection: Connection| {
        let ChangedRows { changed, index } = change(target, connection, &sql)
            .await
            .map_err(|failure| failure.with_default_machine_note(&target.machine))?;
        let at = if is_one { format!(" at index {}", format_count(index)) } else { String::new() };
        Ok(MachineReport::new(
            format!("changed {}{at}", counted(changed, "row")),
            json!({ "changed": changed, "index": index }),
        ))
    };
    if is_one { work(target.connect().await?).await?.print(output) } else { change_all(target, output, work).await }
}

/// Runs the statement in each machine of a prefix. A second run would change them again, so an interrupted one has a
/// report too.
async fn change_all(
    target: &Target,
    output: Output,
    work: impl AsyncFn(Connection) -> Result<MachineReport, Failure>,
) -> Result<(), Failure> {
    let selection = Selection::resolve(target, &target.machine).await?;
    let mut signals = StopSignals::without_hangup()?;
    let is_interrupted = Cell::new(false);
    let unless_interrupted = async |connection: Connection| {
        if is_interrupted.get() {
            Err(Failure::refused("interrupted: the statement was not sent"))
        } else {
            work(connection).await
        }
    };
    let gave_up = async {
        signals.wait().await;
        is_interrupted.set(true);
        stderr_line("interrupted: waiting for the machines that have begun, unless you interrupt again");
        signals.wait().await;
    };
    let outcomes = tokio::select! {
        outcomes = selection.run_each("running the statement", unless_interrupted) => outcomes,
        () = gave_up => {
            return Err(Failure::refused("interrupted: `telegraft audit` shows which machines have run the statement"));
        }
    };
    let changed = outcomes.done.len() as u64;
    outcomes.report(output).map_err(|mut failure| {
        if changed > 0 {
            let note = format!(
                "the statement has run in {}, and the same command would run it there again: repeat it only where it was not applied",
                counted(changed, "machine")
            );
            failure.message.push_str(&format!("\n\nnote: {note}"));
            failure.details.note = Some(note);
        }
        failure
    })
}

/// Sends the statement until its outcome is known or the time is up. A session makes it safe to send again, also to
/// another host. The origin in the request keeps it from being applied to another machine that gets the name meanwhile.
async fn change(target: &Target, mut connection: Connection, sql: &str) -> Result<ChangedRows, Failure> {
    let machine = connection.machine.clone();
    let request = connection.request(LocateMachine { machine: machine.clone() });
    let located = TelegraftClient::new(connection.channel.clone()).locate(request).await;
    let located = located.map_err(|status| Failure::from_read_status("finding the machine", &status))?.into_inner();
    let request = ChangeRows {
        machine: machine.clone(),
        sql: sql.to_owned(),
        client_id: format!("sql-{:032x}", rand::random::<u128>()),
        request_id: 1,
        // The request expires while the machine still remembers its session, so that a late copy cannot be applied
        // again.
        expires_index: located.index + SESSION_ENTRIES / 2,
        origin: located.origin,
    };
    let attempts = async {
        let started_at = Instant::now();
        let mut uncertain_attempt = None;
        loop {
            let status = match connection.data().change(connection.request_within(request.clone(), TIMEOUT)).await {
                Ok(reply) => return Ok(reply.into_inner()),
                // The machine has seen the session, so a rejection is the final outcome of all attempts.
                Err(status) if was_rejected(&status) => return Err(status),
                Err(status) => status,
            };
            let is_uncertain = may_have_been_done(&status);
            let is_transient = status.code() == Code::Unavailable;
            let time_limit = connection.timeout.or(if is_uncertain || uncertain_attempt.is_some() {
                UNKNOWN_OUTCOME_TIMEOUT
            } else {
                UNAVAILABLE_TIMEOUT
            });
            if !(is_uncertain || is_transient) || started_at.elapsed() >= time_limit {
                // If an earlier attempt may have been applied, that is reported, because the last refusal does not rule
                // it out.
                return Err(uncertain_attempt.unwrap_or(status));
            }
            uncertain_attempt = uncertain_attempt.or(is_uncertain.then_some(status));
            tokio::time::sleep(RETRY_PAUSE).await;
            if let Ok(other) = Connection::to_any(&target.hosts, target.timeout).await {
                connection = other.to_machine(&machine);
            }
        }
    };
    let operation =
        Operation::in_machine(&machine, "running the statement", "machine history").with_limit_advice(LIMIT_ADVICE);
    operation.wait(attempts).await.map_err(|status| with_upgrade_advice(operation.failure(&status)))
}

/// Has the host try the statement `sql` without changing the machine, and returns the rows that it would change.
async fn dry_run(connection: &Connection, sql: &str) -> Result<TriedRows, Failure> {
    let request = ChangeRows { machine: connection.machine.clone(), sql: sql.to_owned(), ..ChangeRows::default() };
    let mut client = connection.data();
    let doing = "trying the statement";
    let tried =
        Operation::repeatable(doing).wait(client.dry_run(connection.request_within(request, REBUILD_TIMEOUT))).await;
    let advice = CallAdvice { if_outcome_unknown: None, if_limit_reached: Some(LIMIT_ADVICE) };
    tried
        .map(tonic::Response::into_inner)
        .map_err(|status| with_upgrade_advice(Failure::from_call(doing, &status, advice)))
}

/// Advises an upgrade if the host's release does not know statements that write.
fn with_upgrade_advice(mut failure: Failure) -> Failure {
    if failure.has_code(Code::Unimplemented) {
        failure.message.push_str("\n  what to do: upgrade all hosts to this version");
    }
    failure
}

/// The result of a dry run. The text has the rows and the times only if the command `is_one` machine's, because these
/// differ between any two machines, which could then not be reported together.
fn describe_dry_run(tried: &TriedRows, is_one: bool) -> MachineReport {
    let mut lines = Vec::new();
    for table @ TriedTable { name, inserted, updated, deleted, columns, rows } in &tried.tables {
        let counts = [(inserted, "inserted"), (updated, "updated"), (deleted, "deleted")];
        let counts = counts.into_iter().filter(|(count, _)| **count > 0);
        let counts: Vec<String> = counts.map(|(count, done)| format!("{} {done}", format_count(*count))).collect();
        lines.push(format!("{}: {}", printable(name), counts.join(", ")));
        if is_one {
            lines.extend(rows.iter().map(|row| format!("  {}", row_line(columns, row))));
            lines.extend(
                (hidden_row_count(table) > 0)
                    .then(|| format!("  {} not shown", counted(hidden_row_count(table), "row"))),
            );
        }
    }
    let all: u64 = tried.tables.iter().map(|table| table.inserted + table.updated + table.deleted).sum();
    if all > tried.changed {
        lines.push(format!("{} in all, with those that triggers, foreign keys or REPLACE change", counted(all, "row")));
    }
    let cost = format!(
        " of the state at index {}; writes would wait {}",
        format_count(tried.index),
        format_elapsed(tried.time_ns)
    );
    let changed = counted(tried.changed, "row");
    let cost = if is_one { &*cost } else { "" };
    lines.push(format!("dry run: the statement would change {changed}{cost}. Nothing was changed"));
    let tables: Vec<Value> = tried.tables.iter().map(table_json).collect();
    let json = json!({ "dry_run": true, "changed": tried.changed, "index": tried.index, "time_ns": tried.time_ns, "tables": tables });
    MachineReport::new(lines.join("\n"), json)
}

fn hidden_row_count(table: &TriedTable) -> u64 {
    (table.inserted + table.updated + table.deleted).saturating_sub(table.rows.len() as u64)
}

/// A changed row in one line, with an arrow in each value that changes.
fn row_line(columns: &[String], TriedRow { before, after }: &TriedRow) -> String {
    let short = |value: &SqlValue| {
        let text = value_text(value);
        let cut: String = text.chars().take(VALUE_CHARS_MAX).collect();
        if cut.len() < text.len() { format!("{cut}…") } else { text }
    };
    let values = columns.iter().enumerate().map(|(at, name)| {
        let value = match (before.get(at), after.get(at)) {
            (Some(old), Some(new)) if old != new => format!("{} → {}", short(old), short(new)),
            (old, new) => old.or(new).map(short).unwrap_or_default(),
        };
        format!("{}: {value}", printable(name))
    });
    let sign = match (before.is_empty(), after.is_empty()) {
        (true, _) => '+',
        (_, true) => '-',
        _ => '~',
    };
    format!("{sign} {}", values.collect::<Vec<_>>().join(", "))
}

/// A dry run's changes to one table for `--json`. An inserted row's `before` and a deleted row's `after` are null.
/// `truncated` says that more rows changed than are listed.
fn table_json(table: &TriedTable) -> Value {
    let TriedTable { name, inserted, updated, deleted, columns, rows } = table;
    let side = |values: &[SqlValue]| {
        let object: Map<String, Value> = columns.iter().cloned().zip(values.iter().map(json_value)).collect();
        (!values.is_empty()).then_some(object)
    };
    let rows: Vec<Value> =
        rows.iter().map(|row| json!({ "before": side(&row.before), "after": side(&row.after) })).collect();
    json!({
        "table": name, "inserted": inserted, "updated": updated, "deleted": deleted, "rows": rows, "truncated": hidden_row_count(table) > 0,
    })
}
