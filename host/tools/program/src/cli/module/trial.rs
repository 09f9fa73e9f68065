//! `telegraft module activate --dry-run` and `module rehearse`: show what another module would do before it is
//! activated.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use comfy_table::Cell;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::Connection,
    descriptors::{Method, Service},
    failure::{Failure, FailureKind, code_name},
    modules::{UPLOAD_CHUNK_BYTES, info_json},
    operation::Operation,
    output::{Output, counted, format_count, format_elapsed, number_cell, short_digest},
    safe_text::{SafeText, marked_lines, one_line},
    token,
};
use telegraft_project::{describe_edited_migration, describe_loss, describe_pending_work, describe_value_change};
use telegraft_proto::ON_ALARM;
use telegraft_proto::v1::{
    DryRunReport, EditedMigration, RehearsalCost, RehearsalDifference, RehearsalEvent, RehearsalProgress,
    RehearsalReport, RehearsedAnswer, RehearsedModule, TryModule, ValueExample, edited_migration::Kind,
    rehearsal_event::Event,
};
use tokio_stream::Stream;
use tonic::{Code, Streaming};

use super::pending_work;
use super::rehearsal_verdict::{Expectations, parse_subject, uncompared_writes};
use crate::cli::{call::to_hex, losses::with_loss_refusal};

/// Default deadline of a dry run: compiling a large module, and migrating a large state, can each take minutes.
const DRY_RUN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3600);
/// The wait of writes from which a dry run advises a backfill, in microseconds.
const LONG_WAIT_US: u64 = 1_000_000;
/// Number of differences shown in the text output.
const DIFFERENCES_SHOWN_MAX: usize = 20;
/// Number of bytes shown of data that is not a known message.
const BYTES_SHOWN_MAX: usize = 48;

/// What hosts of 0.5.0 do not look for in a dry run.
pub const NEWER_CHECKS: &str =
    "lost data, missing migrations, edited parameters, or alarms and results that another module gets";

/// `telegraft module rehearse`
#[derive(Args, Debug)]
pub struct RehearseArgs {
    /// The component
    pub file: PathBuf,
    /// Number of newest writes to replay, whichever modules were active; writes from before the
    /// machine's first module are left out
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    last: u64,
    /// Keep one guest instance for many entries, as with `activate --reuse`
    #[arg(long)]
    reuse: bool,
    /// Every rehearsal is strict, but scripts of 0.6.0 say so
    #[arg(long = "strict", hide = true)]
    _strict: bool,
    /// Accept the differences in table:NAME, events, alarms, calls, files, replies or large-writes. May be repeated
    #[arg(long, value_name = "WHAT", value_parser = parse_subject)]
    accept: Vec<String>,
}

/// Runs a dry run and prints what activating a component would do. A refused activation is a failure.
///
/// # Errors
///
/// Returns the cluster's refusal, including that of the tried activation.
pub async fn dry_run(
    connection: &Connection,
    bytes: Bytes,
    reuse: bool,
    allowed_losses: Vec<String>,
    output: Output,
) -> Result<(), Failure> {
    let report =
        request_dry_run(connection, bytes, TryModule { reuse, allowed_losses, ..TryModule::default() }).await?;
    let report = with_loss_refusal(report);
    if output.json {
        output.json(&dry_run_json(&report))?;
    } else {
        print_dry_run(&report, output);
    }
    if report.refused.is_empty() { Ok(()) } else { Err(Failure::silent(FailureKind::Refused)) }
}

/// Has a host try a module on the connection's machine. `head` has the other parameters.
pub async fn request_dry_run(connection: &Connection, bytes: Bytes, head: TryModule) -> Result<DryRunReport, Failure> {
    let chunks = chunks(bytes, TryModule { machine: connection.machine.clone(), ..head });
    let request = connection.request_within(chunks, DRY_RUN_TIMEOUT);
    let report = Operation::repeatable("the dry run").wait(connection.modules().dry_run(request)).await;
    Ok(report.map_err(|status| Failure::from_read_status("the dry run", &status))?.into_inner())
}

/// Runs a rehearsal and prints how another module would have applied the newest writes.
///
/// # Errors
///
/// Returns the cluster's refusal, or fails if there are differences that count.
pub async fn rehearse(
    connection: &Connection,
    bytes: Bytes,
    args: &RehearseArgs,
    output: Output,
) -> Result<(), Failure> {
    let expectations = Expectations { accepted: args.accept.clone() };
    let machine = connection.machine.clone();
    let reuse = args.reuse;
    let last = args.last;
    let head = TryModule { machine, reuse, last, ..TryModule::default() };
    // There is no deadline, because the time to rebuild the state grows with the log. The host ends the rehearsal when
    // this process ends.
    let events = connection.modules().rehearse(token::request(chunks(bytes, head))).await;
    let events = events.map_err(|status| Failure::from_read_status("the rehearsal", &status))?.into_inner();
    let bar = if output.json { ProgressBar::hidden() } else { rehearsal_bar() };
    let rehearsal = Operation::repeatable("the rehearsal")
        .with_bar(bar.clone())
        .counting("steps")
        .wait(receive(events, &bar))
        .await?;
    let sides = ComparedModules::from_rehearsal(&rehearsal);
    if output.json {
        output.json(&rehearsal_json(&rehearsal, &sides, &expectations))?;
    } else {
        print_rehearsal(&rehearsal, &sides, &expectations, output);
    }
    if expectations.are_met(&rehearsal.report) { Ok(()) } else { Err(Failure::silent(FailureKind::Refused)) }
}

/// Splits a module into chunks. `head` has everything but the bytes, and is sent with the first chunk.
fn chunks(mut rest: Bytes, head: TryModule) -> impl Stream<Item = TryModule> + Send + 'static {
    let mut head = Some(head);
    tokio_stream::iter(std::iter::from_fn(move || {
        let data = rest.split_to(rest.len().min(UPLOAD_CHUNK_BYTES));
        match head.take() {
            Some(head) => Some(TryModule { data, ..head }),
            None => (!data.is_empty()).then(|| TryModule { data, ..TryModule::default() }),
        }
    }))
}

/// The events of a rehearsal that a host has sent.
struct Rehearsal {
    report: RehearsalReport,
    /// The modules that were active during the replayed writes, in order.
    modules: Vec<RehearsedModule>,
    /// The writes with different answers.
    differences: Vec<Difference>,
}

/// A write that gets different answers from the two modules.
struct Difference {
    /// The position in [`Rehearsal::modules`] of the module that was active.
    module_position: usize,
    write: RehearsalDifference,
}

/// Collects the events of a rehearsal up to its final report, and shows its progress on `bar`. Fails if the stream ends
/// without a report.
async fn receive(mut events: Streaming<RehearsalEvent>, bar: &ProgressBar) -> Result<Rehearsal, Failure> {
    let mut modules = Vec::new();
    let mut differences = Vec::new();
    loop {
        let event =
            events.message().await.map_err(|status| Failure::from_read_status("the rehearsal failed", &status))?;
        match event {
            Some(RehearsalEvent { event: Some(Event::Progress(RehearsalProgress { stage, done, total })) }) => {
                bar.set_length(total);
                bar.set_position(done);
                bar.set_message(one_line(&stage).into_owned());
            }
            Some(RehearsalEvent { event: Some(Event::Module(module)) }) => modules.push(module),
            Some(RehearsalEvent { event: Some(Event::Difference(difference)) }) => {
                // A host sends each module before the differences of its writes.
                differences.push(Difference { module_position: modules.len().saturating_sub(1), write: difference });
            }
            Some(RehearsalEvent { event: Some(Event::Report(report)) }) => {
                return Ok(Rehearsal { report, modules, differences });
            }
            // An event that only a newer version knows.
            Some(RehearsalEvent { event: None }) => {}
            None => {
                return Err(Failure::refused(
                    "the host ended the rehearsal without a report; it may be stopping: try again with another host",
                ));
            }
        }
    }
}

fn rehearsal_bar() -> ProgressBar {
    let bar = ProgressBar::new(1);
    if let Ok(style) = ProgressStyle::with_template("{msg:22} {wide_bar} {human_pos}/{human_len} {elapsed}") {
        bar.set_style(style);
    }
    bar
}

/// The modules on the two sides of the comparison.
struct ComparedModules {
    /// The modules that were active: name and version, and the service if the module declares one.
    before: Vec<(String, Option<Service>)>,
    /// The service of the new module.
    after: Option<Service>,
}

impl ComparedModules {
    fn from_rehearsal(rehearsal: &Rehearsal) -> Self {
        let decode = |bytes: &[u8]| if bytes.is_empty() { None } else { Service::decode(bytes).ok() };
        let before = rehearsal.modules.iter().map(|RehearsedModule { module, service }| {
            let label = module.as_ref().map(|m| format!("{} {}", m.name, m.version)).unwrap_or_default();
            (label, decode(service))
        });
        let after = rehearsal.report.activation.as_ref().and_then(|activation| decode(&activation.service));
        Self { before: before.collect(), after }
    }

    /// The name of the module that was active. `None` if there were several.
    fn sole_original_label(&self) -> Option<&str> {
        match self.before.as_slice() {
            [(label, _)] => Some(label),
            _ => None,
        }
    }

    /// The name of the module that was active at index `at` of [`Self::before`].
    fn label(&self, at: usize) -> &str {
        self.before.get(at).map_or("", |(label, _)| label)
    }

    /// The descriptors of a write's method on both sides.
    fn methods(&self, Difference { module_position, write }: &Difference) -> MethodPair {
        let before = self.before.get(*module_position).and_then(|(_, service)| service.as_ref());
        MethodPair { old: find_method(before, &write.method), new: find_method(self.after.as_ref(), &write.method) }
    }
}

/// A method in the module that was active, and in the new one. `None` where a module does not declare it.
struct MethodPair {
    old: Option<Method>,
    new: Option<Method>,
}

fn find_method(service: Option<&Service>, name: &str) -> Option<Method> {
    service.and_then(|service| service.methods().find(|method| method.name == name))
}

/// Formats an answer as JSON: the reply, decoded with the module's descriptors or in hexadecimal, or the rejection.
fn answer_json(answer: &RehearsedAnswer, method: Option<&Method>) -> Value {
    if answer.code != 0 {
        return json!({ "code": code_name(Code::from_i32(answer.code)), "message": answer.message });
    }
    match decode_reply(answer, method) {
        Some(reply) => json!({ "reply": reply }),
        None => json!({ "reply_hex": to_hex(&answer.reply), "reply_bytes": answer.reply_bytes }),
    }
}

fn answer_text(answer: &RehearsedAnswer, method: Option<&Method>) -> String {
    if answer.code != 0 {
        return format!("{}: {}", code_name(Code::from_i32(answer.code)), answer.message);
    }
    match decode_reply(answer, method) {
        Some(reply) => reply.to_string(),
        None => hex_text(&answer.reply, answer.reply_bytes),
    }
}

/// The reply of an entry that fires an alarm is the alarm's name.
fn alarm_text(answer: &RehearsedAnswer) -> String {
    if answer.reply.is_empty() {
        return "no alarm is due".to_owned();
    }
    format!("fires the alarm {}", String::from_utf8_lossy(&answer.reply))
}

/// Decodes the reply of an answer. `None` if the host has truncated it, or if it is no known message.
fn decode_reply(answer: &RehearsedAnswer, method: Option<&Method>) -> Option<Value> {
    let is_whole = answer.reply.len() as u64 == answer.reply_bytes;
    if is_whole { method?.decode(answer.reply.clone()).ok() } else { None }
}

fn request_text(payload: &Bytes, method: Option<&Method>) -> String {
    let decoded = method.and_then(|method| method.decode_request(payload.clone()).ok());
    decoded.map_or_else(|| hex_text(payload, payload.len() as u64), |request| request.to_string())
}

/// Formats the beginning of data that is not a known message.
fn hex_text(bytes: &[u8], all: u64) -> String {
    let shown = bytes.get(..bytes.len().min(BYTES_SHOWN_MAX)).unwrap_or_default();
    let more = if (shown.len() as u64) < all { "…" } else { "" };
    format!("{}{more} ({})", to_hex(shown), counted(all, "byte"))
}

/// A dry run's report for programs.
pub fn dry_run_json(report: &DryRunReport) -> Value {
    let schema: Vec<Value> = report
        .schema_changes
        .iter()
        .map(|change| {
            json!({ "change": change.change, "kind": change.kind, "name": change.name, "before": change.before, "after": change.after })
        })
        .collect();
    let tables: Vec<Value> = report
        .table_changes
        .iter()
        .map(|table| {
            json!({ "table": table.table, "inserted": table.inserted, "updated": table.updated, "deleted": table.deleted })
        })
        .collect();
    let refused = (!report.refused.is_empty())
        .then(|| json!({ "code": code_name(Code::from_i32(report.refused_code)), "message": report.refused }));
    let losses = report.data_losses.iter().map(|loss| {
        let reason = loss.reason().as_str_name().trim_start_matches("REASON_").to_lowercase().replace('_', "-");
        json!({
            "table": loss.table, "column": loss.column, "count": loss.count,
            "reason": if reason == "unspecified" { "deleted" } else { &reason },
            "example": loss.example.as_ref().map(example_json),
        })
    });
    let value_changes: Vec<Value> = report
        .value_changes
        .iter()
        .map(|change| {
            json!({
                "table": change.table, "column": change.column, "count": change.count,
                "example": change.example.as_ref().map(example_json),
            })
        })
        .collect();
    // An empty list would say that nothing is lost.
    let losses: Option<Vec<Value>> = report.has_data_checks.then(|| losses.collect());
    json!({
        "would_activate": report.refused.is_empty(), "refused": refused,
        "digest": report.digest, "name": report.name, "version": report.version,
        "schema": report.schema, "from_schema": report.from_schema, "init_runs": report.init_runs,
        "schema_changes": schema, "table_changes": tables, "data_losses": losses, "migrations": report.migrations,
        "value_changes": value_changes, "fuel": report.fuel, "sql_steps": report.sql_steps,
        "init_us": report.init_us, "copy_us": report.copy_us, "compile_us": report.compile_us, "wait_us": report.wait_us,
        "index": report.index, "database_bytes": report.database_bytes, "breaking_changes": report.breaking_changes,
        "edited_migration": report.edited_migration.as_ref().map(edit_json),
        "edited_parameters": report.edited_parameters.as_ref().map(edit_json),
        "pending_work": pending_work::to_json(report.pending_work.as_ref()), "has_data_checks": report.has_data_checks,
    })
}

fn example_json(ValueExample { key, before, after }: &ValueExample) -> Value {
    json!({ "key": key, "before": before, "after": after })
}

fn edit_json(edit: &EditedMigration) -> Value {
    let kind = match edit.kind() {
        Kind::Unspecified => "edited",
        Kind::Missing => "missing",
        Kind::Displaced => "displaced",
        Kind::Undone => "undone",
        Kind::OtherSchema => "other-schema",
    };
    json!({ "number": edit.number, "name": edit.name, "kind": kind, "was": edit.was, "is": edit.is })
}

/// Prints for people whether the module would be activated, what the activation did to a copy of the state, and what it
/// cost.
fn print_dry_run(report: &DryRunReport, output: Output) {
    let verdict = if report.refused.is_empty() {
        output.verdict("would be activated", true)
    } else {
        let code = code_name(Code::from_i32(report.refused_code));
        output.verdict(&format!("would be refused: {code}: {}", marked_lines(&report.refused)), false)
    };
    let module = format!("{} {} ({}) ", report.name, report.version, short_digest(&report.digest));
    output.print(&SafeText::new(module).and(&verdict));
    output.line(&format!(
        "run on a copy of the state at log index {} ({} bytes); nothing was changed",
        format_count(report.index),
        format_count(report.database_bytes)
    ));
    // A refusal names the edit already.
    if let Some(edited) = describe_edited_migration(report).filter(|edited| !report.refused.contains(edited)) {
        output.line(&format!("warning: {edited}"));
    }
    print_activation(report, output);
    output.line("");
    output.line(&format!(
        "fuel {}, SQL steps {}, init {}; opening the state {}, compiling {}",
        format_count(report.fuel),
        format_count(report.sql_steps),
        format_elapsed(report.init_us.saturating_mul(1_000)),
        format_elapsed(report.copy_us.saturating_mul(1_000)),
        format_elapsed(report.compile_us.saturating_mul(1_000)),
    ));
    if let Some(wait) = wait_text(report) {
        output.line(&wait);
    }
}

/// Says how long writes would wait for the activation, even if it is refused. `None` for a host of an earlier release,
/// which does not report that.
fn wait_text(report: &DryRunReport) -> Option<String> {
    let wait = format_elapsed(report.wait_us.saturating_mul(1_000));
    let advice = if report.wait_us < LONG_WAIT_US {
        ""
    } else {
        "\n  Clients give up after 5 s by default. A backfill changes rows in small steps between writes: if `init` updates \
         many rows, use one. A new index takes this long in any case"
    };
    (report.wait_us > 0).then(|| format!("writes to this machine will wait about {wait} during the activation{advice}"))
}

/// Prints how an activation changes the data.
fn print_activation(report: &DryRunReport, output: Output) {
    output.line(&match (report.init_runs, report.from_schema) {
        (true, None) => {
            format!("init runs: {} is new on this machine, its schema version is {}", report.name, report.schema)
        }
        (true, Some(from)) => format!("init runs: the schema version changes from {from} to {}", report.schema),
        (false, _) => format!("init does not run: the schema version is {} already", report.schema),
    });
    // A migration that fails has no effects, unlike one that is refused for its losses.
    if !report.refused.is_empty() && report.schema_changes.is_empty() && report.table_changes.is_empty() {
        return;
    }
    report.migrations.iter().for_each(|name| output.line(&format!("runs the migration {}", one_line(name))));
    if report.schema_changes.is_empty() {
        output.line("schema: no changes");
    } else {
        output.line("");
        let mut table = output.table(&["schema", "kind", "name", "SQL"]);
        for change in &report.schema_changes {
            let sql = match (change.before.as_str(), change.after.as_str()) {
                ("", after) => after.to_owned(),
                (before, "") => format!("before: {before}"),
                (before, after) => format!("before: {before}\nafter:  {after}"),
            };
            // A statement may have several lines. Only the first row of the table has the other cells.
            let mut first = [&*change.change, &change.kind, &change.name];
            for line in sql.replace('\t', "    ").split('\n') {
                table.add_row(std::mem::take(&mut first).into_iter().chain([line.trim_end()]).map(Cell::new));
            }
        }
        output.print_table(&table);
    }
    if report.table_changes.is_empty() && report.data_losses.is_empty() {
        output.line("rows: no changes");
    } else if !report.table_changes.is_empty() {
        output.line("");
        let mut table = output.table(&["table", "inserted", "updated", "deleted"]);
        for rows in &report.table_changes {
            let counts = [rows.inserted, rows.updated, rows.deleted];
            let cells = counts.map(|count| number_cell(format_count(count)));
            table.add_row(std::iter::once(Cell::new(&rows.table)).chain(cells));
        }
        output.print_table(&table);
    }
    report.value_changes.iter().for_each(|change| output.line(&describe_value_change(change)));
    if !report.refused.is_empty() {
        return;
    }
    for change in &report.breaking_changes {
        output.line(&format!("breaks deployed clients: {}", one_line(change)));
    }
    for loss in &report.data_losses {
        output.print(&output.verdict(&format!("warning: loses {}", describe_loss(loss)), false));
    }
    if !report.has_data_checks {
        output.line(&format!("warning: this host is of an earlier release, and has not looked for {NEWER_CHECKS}"));
    }
    if let Some(work) = &report.pending_work {
        output.print(&output.verdict(&format!("warning: {}", describe_pending_work(work)), false));
    }
}

/// A rehearsal for `--json`. Throughout, `before` is the replay with the original modules and `after` that with the new
/// one. `sides` has the methods that decode requests and answers.
fn rehearsal_json(rehearsal: &Rehearsal, sides: &ComparedModules, expectations: &Expectations) -> Value {
    let report = &rehearsal.report;
    let cost = |cost: &Option<RehearsalCost>| {
        let c = cost.unwrap_or_default();
        json!({
            "replies": c.replies, "rejections": c.rejections, "traps": c.traps, "exhausted": c.exhausted,
            "fuel": c.fuel, "fuel_max": c.fuel_max, "sql_steps": c.sql_steps, "time_ns": c.time_ns, "time_ns_max": c.time_ns_max,
        })
    };
    let answers: Vec<Value> = rehearsal
        .differences
        .iter()
        .map(|found| {
            let MethodPair { old, new } = sides.methods(found);
            let Difference { module_position: at, write: difference } = found;
            let request = old.as_ref().or(new.as_ref()).and_then(|m| m.decode_request(difference.payload.clone()).ok());
            let side_json = |answer: &Option<RehearsedAnswer>, method: Option<&Method>| {
                let answer = answer.clone().unwrap_or_default();
                let mut value = answer_json(&answer, method);
                if let Some(object) = value.as_object_mut() {
                    object.insert("fuel".to_owned(), answer.fuel.into());
                    object.insert("sql_steps".to_owned(), answer.sql_steps.into());
                    object.insert("time_ns".to_owned(), answer.time_ns.into());
                }
                value
            };
            json!({
                "index": difference.index, "method": difference.method, "request": request, "module_before": sides.label(*at),
                "before": side_json(&difference.before, old.as_ref()), "after": side_json(&difference.after, new.as_ref()),
            })
        })
        .collect();
    let modules: Vec<Value> = rehearsal
        .modules
        .iter()
        .filter_map(|rehearsed| rehearsed.module.as_ref())
        .map(|m| json!({ "digest": m.digest, "name": m.name, "version": m.version, "schema": m.schema, "since": m.activated_index }))
        .collect();
    json!({
        "safe": expectations.are_met(report), "commands": report.commands, "differing": report.differing,
        "first_index": report.first_index, "last_index": report.last_index, "notes": report.notes,
        "before": { "module": report.module_before.as_ref().map(info_json), "modules": modules, "cost": cost(&report.before) },
        "after": { "activation": report.activation.as_ref().map(dry_run_json), "cost": cost(&report.after) },
        "differences": answers, "effect_differences": expectations.effects_json(report),
        "uncompared_writes": uncompared_writes(report),
    })
}

/// Prints a rehearsal for people: the verdict, the costs with the original modules and the new one, the activation, and
/// the answers and effects that differ. If the activation is refused, only that is printed, with the notes.
fn print_rehearsal(rehearsal: &Rehearsal, sides: &ComparedModules, expectations: &Expectations, output: Output) {
    let report = &rehearsal.report;
    let activation = report.activation.clone().unwrap_or_default();
    let print_notes = || report.notes.iter().for_each(|note| output.line(&format!("note: {note}")));
    if !activation.refused.is_empty() {
        print_dry_run(&activation, output);
        print_notes();
        return;
    }
    let old = sides.sole_original_label().unwrap_or("the original modules").to_owned();
    let mut new = format!("{} {}", activation.name, activation.version);
    if new == old {
        new = format!("{new} ({})", short_digest(&activation.digest));
    }
    output.line(&format!(
        "{}, from log index {} to {}, replayed with {old} and with {new}",
        counted(report.commands, "write"),
        format_count(report.first_index),
        format_count(report.last_index)
    ));
    output.print(&verdict(report, output));
    print_notes();

    output.line("");
    print_costs(report, &old, &new, output);

    output.line("");
    output.line(&format!("{new} was activated first, on the state at log index {}:", format_count(activation.index)));
    print_activation(&activation, output);

    print_differences(rehearsal, sides, output);
    expectations.print_effects(report, output);
    if report.commands > 0 {
        expectations.print_verdict(report, output);
    }
    if activation.init_runs {
        output.line(
            "note: the migrations ran before these writes, on older data. `telegraft module activate --dry-run` shows \
             what they do to the present data",
        );
    }
}

/// Summarizes in one line whether the replies differ.
fn verdict(report: &RehearsalReport, output: Output) -> SafeText {
    let text = match report.differing {
        _ if report.commands == 0 => "there was no write to compare".to_owned(),
        0 => "every write gets the same reply".to_owned(),
        1 => "1 write gets a different reply".to_owned(),
        several => format!("{} get different replies", counted(several, "write")),
    };
    output.verdict(&text, report.differing == 0 && report.commands > 0)
}

/// Prints the costs of the writes on both sides.
fn print_costs(report: &RehearsalReport, old: &str, new: &str, output: Output) {
    let before = report.before.unwrap_or_default();
    let after = report.after.unwrap_or_default();
    let mut table = output.table(&["", old, new]);
    // An increase of rejections is highlighted. Small increases of fuel and time are normal.
    let count = |name: &str, before: u64, after: u64, worse: bool| {
        let after =
            if worse && after > before { output.bad(format_count(after)) } else { Cell::new(format_count(after)) };
        vec![name.into(), number_cell(format_count(before)), after.set_alignment(comfy_table::CellAlignment::Right)]
    };
    table.add_row(count("replies", before.replies, after.replies, false));
    table.add_row(count("rejections", before.rejections, after.rejections, true));
    table.add_row(count("  of which traps", before.traps, after.traps, true));
    table.add_row(count("  of which exceeded a limit", before.exhausted, after.exhausted, true));
    table.add_row(count("fuel, total", before.fuel, after.fuel, false));
    table.add_row(count("fuel, most expensive write", before.fuel_max, after.fuel_max, false));
    table.add_row(count("SQL steps, total", before.sql_steps, after.sql_steps, false));
    for (name, before, after) in
        [("time, total", before.time_ns, after.time_ns), ("time, longest write", before.time_ns_max, after.time_ns_max)]
    {
        table.add_row(vec![name.into(), number_cell(format_elapsed(before)), number_cell(format_elapsed(after))]);
    }
    output.print_table(&table);
}

/// Prints the first differences, with the request and both answers.
fn print_differences(rehearsal: &Rehearsal, sides: &ComparedModules, output: Output) {
    let Rehearsal { report, differences, .. } = rehearsal;
    for found in differences.iter().take(DIFFERENCES_SHOWN_MAX) {
        let MethodPair { old, new } = sides.methods(found);
        let Difference { module_position: at, write: difference } = found;
        output.line("");
        let module =
            if sides.sole_original_label().is_some() { String::new() } else { format!("  ({})", sides.label(*at)) };
        output.line(&format!("index {}  {}{module}", format_count(difference.index), one_line(&difference.method)));
        let is_alarm = difference.method == ON_ALARM;
        if !is_alarm {
            output.line(&format!("  request {}", request_text(&difference.payload, old.as_ref().or(new.as_ref()))));
        }
        for (label, answer, method) in [("before", &difference.before, old), ("after ", &difference.after, new)] {
            let text = match answer {
                Some(answer) if is_alarm && answer.code == 0 => alarm_text(answer),
                Some(answer) => answer_text(answer, method.as_ref()),
                None => String::new(),
            };
            output.line(&format!("  {label}  {}", one_line(&text)));
        }
    }
    let shown = differences.len().min(DIFFERENCES_SHOWN_MAX) as u64;
    if report.differing > shown {
        output.line("");
        output.line(&format!("and {} more (--json shows up to 1,000)", format_count(report.differing - shown)));
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use telegraft_proto::chat::{FILE_DESCRIPTOR_SET, SendMessageReply};
    use tokio_stream::StreamExt;

    use super::*;

    fn send_message() -> Option<Method> {
        find_method(Service::decode(FILE_DESCRIPTOR_SET).ok().as_ref(), "chat.v1.Chat/SendMessage")
    }

    #[test]
    fn a_reply_is_decoded_by_the_modules_descriptors_or_shown_in_hexadecimal() {
        let reply = SendMessageReply { message_id: "m".into(), time_us: 5 }.encode_to_vec();
        let answer = RehearsedAnswer { reply_bytes: reply.len() as u64, reply: reply.into(), ..Default::default() };
        let shown = answer_text(&answer, send_message().as_ref());
        assert_eq!(shown, r#"{"messageId":"m","timeUs":"5"}"#);
        assert!(answer_text(&answer, None).ends_with("(5 bytes)"), "{}", answer_text(&answer, None));
        // A truncated reply cannot be decoded.
        let cut = RehearsedAnswer { reply_bytes: 70_000, ..answer };
        assert!(answer_text(&cut, send_message().as_ref()).ends_with("… (70,000 bytes)"));
    }

    #[test]
    fn losses_that_a_host_has_not_looked_for_are_no_empty_list() {
        let losses = |has_data_checks| {
            dry_run_json(&DryRunReport { has_data_checks, ..DryRunReport::default() })["data_losses"].clone()
        };
        assert_eq!([losses(true), losses(false)], [json!([]), Value::Null]);
    }

    #[test]
    fn a_rejection_is_shown_with_its_code() {
        let answer = RehearsedAnswer { code: 10, message: "the module trapped".into(), ..Default::default() };
        assert_eq!(answer_text(&answer, send_message().as_ref()), "ABORTED: the module trapped");
    }

    #[test]
    fn only_equal_answers_after_a_good_activation_are_safe() {
        let is_safe = |report: &RehearsalReport| Expectations::default().are_met(report);
        let activation = Some(DryRunReport::default());
        let effects = Some(Default::default());
        let good = RehearsalReport { activation, effects, commands: 1, ..Default::default() };
        assert!(is_safe(&good));
        assert!(!is_safe(&RehearsalReport { commands: 0, ..good.clone() }));
        assert!(!is_safe(&RehearsalReport { differing: 1, ..good.clone() }));
        let refused = DryRunReport { refused: "init failed".into(), ..Default::default() };
        assert!(!is_safe(&RehearsalReport { activation: Some(refused), ..good }));
        assert!(!is_safe(&RehearsalReport::default()));
    }

    #[tokio::test]
    async fn only_the_first_part_has_the_options_and_no_byte_is_lost() {
        let bytes = Bytes::from(vec![7; UPLOAD_CHUNK_BYTES * 2 + 1]);
        let head = TryModule { last: 3, reuse: true, ..Default::default() };
        let sent: Vec<TryModule> = chunks(bytes.clone(), head).collect().await;
        assert_eq!(
            sent.iter().map(|chunk| (chunk.last, chunk.reuse)).collect::<Vec<_>>(),
            [(3, true), (0, false), (0, false)]
        );
        assert_eq!(sent.iter().flat_map(|chunk| chunk.data.clone()).collect::<Vec<_>>(), bytes);
        // An empty file is sent too, so that the host reports what is wrong with it.
        assert_eq!(chunks(Bytes::new(), TryModule::default()).collect::<Vec<_>>().await.len(), 1);
    }
}
