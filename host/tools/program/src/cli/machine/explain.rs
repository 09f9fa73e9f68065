//! `telegraft machine explain`: has a host apply an entry again on a copy, and prints what happened, as text or as
//! JSON.

use std::collections::BTreeSet;

use bytes::Bytes;
use clap::Args;
use futures::future::join_all;
use serde_json::{Value, json};
use telegraft_cli_base::{
    advice::for_machine,
    connect::{Connection, Target},
    descriptors::{Method, Service},
    failure::{Failure, code_name},
    modules::info_json,
    operation::Operation,
    output::{Output, counted, format_count, format_elapsed, short_digest},
    safe_text::{SafeText, marked_lines, one_line},
};
use telegraft_proto::v1::{
    CallOutcome, ExplainEntry, ExplainedOutput, ExplainedResult, ExplainedStatement, Explanation, GetEntries, LogEntry,
    SqlValue,
};
use tonic::{Code, Status};

use crate::cli::{
    events::{DecodedPayload, decode_event},
    monitor::{each_host::monitor_client, logs::time_text},
    sql::{REBUILD_TIMEOUT, json_value, printable, value_text},
};

/// Maximum number of characters of a payload in the text. The JSON has all that the host has sent.
const PAYLOAD_CHARS_MAX: usize = 2_000;

/// `telegraft machine explain`
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// The entry's log index, as the error of a write, `telegraft dev`, `telegraft logs` and the console show it
    #[arg(value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    index: u64,
}

/// An explanation, with the methods of its module.
struct EntryReport {
    explanation: Explanation,
    entry: LogEntry,
    outcome: CallOutcome,
    methods: Vec<Method>,
    /// The methods of the machines that the entry calls, as far as the module does not have them.
    called_methods: Vec<Method>,
}

/// A payload, decoded as far as that is possible.
struct Payload {
    decoded: DecodedPayload,
    /// False if the host has sent only the beginning.
    is_whole: bool,
}

/// Explains an entry.
///
/// # Errors
///
/// Returns the host's refusal.
pub async fn run(target: &Target, args: &ExplainArgs, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let request = ExplainEntry { machine: connection.machine.clone(), index: args.index };
    let operation = Operation::repeatable(&format!("rebuilding the state before entry {}", args.index));
    let explanation =
        operation.wait(monitor_client(&connection).explain(connection.request_within(request, REBUILD_TIMEOUT))).await;
    let mut explanation = match explanation {
        Ok(reply) => reply.into_inner(),
        Err(status) => return Err(refusal_failure(&connection, &status).await),
    };
    let mut entry = explanation.entry.take().unwrap_or_default();
    let methods: Vec<_> =
        Service::decode(&explanation.service).map(|service| service.methods().collect()).unwrap_or_default();
    let called = fetch_called_methods(&connection, &explanation.outputs, &methods).await;
    let mut report = EntryReport {
        explanation,
        outcome: entry.outcome.take().unwrap_or_default(),
        entry,
        methods,
        called_methods: called,
    };
    if output.json {
        return output.json(&report.json());
    }
    report.outcome.message = for_machine(&report.outcome.message, &target.machine);
    report.print(output);
    Ok(())
}

/// The machine and the method that an output calls. A host sends both in `name`, as `MACHINE METHOD`. `None` for other
/// outputs, including HTTP calls, whose name has a URL in the second place.
fn callee(ExplainedOutput { kind, name, .. }: &ExplainedOutput) -> Option<(&str, &str)> {
    name.split_once(' ').filter(|(_, method)| kind == "call" && !method.contains("://"))
}

/// Fetches the methods that the entry calls in other machines, so that these requests can be decoded. A module's
/// descriptors leave out the services that it imports, so the receiving machines are asked. A machine that refuses is
/// left out.
async fn fetch_called_methods(
    connection: &Connection,
    outputs: &[ExplainedOutput],
    own_methods: &[Method],
) -> Vec<Method> {
    let unknown =
        outputs.iter().filter_map(callee).filter(|(_, name)| own_methods.iter().all(|method| method.name != *name));
    let ask = async |machine: &str| {
        let address = connection.address.clone();
        let channel = connection.channel.clone();
        Service::active(&Connection { address, channel, timeout: connection.timeout, machine: machine.to_owned() })
            .await
    };
    let machines: BTreeSet<&str> = unknown.map(|(machine, _)| machine).collect();
    let services: Vec<Service> =
        join_all(machines.into_iter().map(ask)).await.into_iter().flatten().flatten().collect();
    services.iter().flat_map(Service::methods).collect()
}

/// The failure for a host's refusal, which may mean that the host's release cannot explain entries.
///
/// Such a host answers PERMISSION_DENIED to all but admins, because it does not know which permission the method needs.
/// It still lists its entries, which need the same permission. So if that succeeds, the permission was not the cause.
async fn refusal_failure(connection: &Connection, status: &Status) -> Failure {
    let entries = GetEntries { machine: connection.machine.clone(), before: 1, limit: 1 };
    let is_older = match status.code() {
        Code::Unimplemented => true,
        Code::PermissionDenied => monitor_client(connection).entries(connection.request(entries)).await.is_ok(),
        _ => false,
    };
    if !is_older {
        return Failure::from_read_status("explaining the entry", status);
    }
    Failure::refused(format!(
        "{}, or the host to which it forwards this machine's calls, runs a release that cannot explain entries\n  what to do: \
         name an upgraded host that has the machine with --host ADDR; `telegraft cluster hosts` shows their versions",
        connection.address
    ))
}

impl Payload {
    /// The decoded `message`, or else the `bytes`. A message that was decoded from truncated bytes would be misleading.
    fn new(message: Option<Value>, bytes: &Bytes, is_whole: bool) -> Self {
        let decoded = match message {
            Some(message) if is_whole => DecodedPayload::Message(message),
            _ => DecodedPayload::from_bytes(bytes),
        };
        Self { decoded, is_whole }
    }

    fn json(self) -> Value {
        let (kind, value) = self.decoded.into_json_entry();
        json!({ kind: value, "truncated": !self.is_whole })
    }

    /// The payload for people, cut to `PAYLOAD_CHARS_MAX` characters. An ellipsis shows that this function or the host
    /// has cut it.
    fn text(&self) -> String {
        let text = self.decoded.text();
        let beginning: String = text.chars().take(PAYLOAD_CHARS_MAX).collect();
        match &*beginning {
            "" => "(empty)".to_owned(),
            _ if beginning.len() < text.len() => format!("{beginning}… (--json has more)"),
            _ if !self.is_whole => format!("{beginning}…"),
            _ => beginning,
        }
    }
}

/// What the text and the JSON have in common.
impl EntryReport {
    fn method(&self) -> Option<&Method> {
        self.methods.iter().find(|method| method.name == self.entry.method)
    }

    fn is_write(&self) -> bool {
        self.entry.kind == "write"
    }

    fn request(&self) -> Option<Payload> {
        let LogEntry { payload, truncated, .. } = &self.entry;
        let message = self.method().and_then(|method| method.decode_request(payload.clone()).ok());
        self.is_write().then(|| Payload::new(message, payload, !truncated))
    }

    fn reply(&self) -> Option<Payload> {
        let Explanation { reply, reply_bytes, .. } = &self.explanation;
        let message = self.method().and_then(|method| method.decode(reply.clone()).ok());
        let has_reply = self.is_write() && self.outcome.code == 0;
        has_reply.then(|| Payload::new(message, reply, reply.len() as u64 == *reply_bytes))
    }

    /// Decodes the payload of an entry's output: that of a call to a machine as the request of the called method, and
    /// that of a complete event by its topic. Any other payload stays bytes.
    fn payload_of(&self, output: &ExplainedOutput) -> Payload {
        let ExplainedOutput { kind, name, payload, payload_bytes, .. } = output;
        let is_whole = payload.len() as u64 == *payload_bytes;
        if let Some((_, name)) = callee(output) {
            let method = self.methods.iter().chain(&self.called_methods).find(|method| method.name == name);
            return Payload::new(
                method.and_then(|method| method.decode_request(payload.clone()).ok()),
                payload,
                is_whole,
            );
        }
        let is_event = kind == "event" && is_whole;
        Payload {
            decoded: if is_event {
                decode_event(&self.methods, name, payload)
            } else {
                DecodedPayload::from_bytes(payload)
            },
            is_whole,
        }
    }

    fn code(&self) -> &'static str {
        code_name(Code::from_i32(self.outcome.code))
    }
}

/// The JSON.
impl EntryReport {
    /// The whole report for `--json`. What the entry does not have, such as a session or an alarm, is null.
    fn json(&self) -> Value {
        let Self { explanation, entry, outcome, .. } = self;
        let session = json!({ "client_id": entry.client_id, "request_id": entry.request_id });
        let alarm = explanation.alarm.as_ref().map(|alarm| {
            let payload = Payload::new(None, &alarm.payload, true).json();
            json!({ "name": alarm.name, "at": time_text(alarm.at_us), "failures": alarm.failures, "payload": payload })
        });
        let result = explanation.result.as_ref().map(|result| {
            let [value, payload] = payloads_of(result).map(Payload::json);
            json!({
                "call": result.id, "handler": result.handler, "value": value, "failures": result.failures,
                "outcome": result.outcome, "payload": payload,
            })
        });
        let lines: Vec<_> = entry.lines.iter().map(|line| json!({ "level": line.level, "text": line.text })).collect();
        json!({
            "index": entry.index, "kind": entry.kind, "detail": entry.detail,
            "time": (entry.time_us > 0).then(|| time_text(entry.time_us)),
            "module": explanation.module.as_ref().map(info_json),
            "caller": { "principal": entry.principal, "kind": explanation.caller_kind, "roles": explanation.roles, "claims": explanation.claims },
            "session": (!entry.client_id.is_empty()).then_some(session),
            "repeats_index": (explanation.repeats_index > 0).then_some(explanation.repeats_index),
            "method": entry.method, "request": self.request().map(Payload::json), "alarm": alarm, "result": result,
            "statements": explanation.statements.iter().map(statement_json).collect::<Vec<_>>(),
            "statement_count": explanation.statement_count,
            "lines": lines,
            "outputs": explanation.outputs.iter().map(|one| self.output_json(one)).collect::<Vec<_>>(),
            "output_count": explanation.output_count,
            "outcome": {
                "code": self.code(), "message": outcome.message, "cause": outcome.cause, "reply": self.reply().map(Payload::json),
                "fuel": outcome.fuel, "sql_steps": explanation.sql_steps, "time_ns": (outcome.time_ns > 0).then_some(outcome.time_ns),
            },
            "notes": explanation.notes, "host_id": explanation.host_id, "oldest_index": explanation.oldest_index, "newest_index": explanation.newest_index,
        })
    }

    /// One output of the entry for `--json`. Its keys depend on its kind; the last case is `follow` and `unfollow`.
    fn output_json(&self, one: &ExplainedOutput) -> Value {
        let ExplainedOutput { kind, name, other, .. } = one;
        let payload = self.payload_of(one).json();
        match kind.as_str() {
            "event" => json!({ "kind": kind, "topic": name, "payload": payload }),
            "set-alarm" => json!({ "kind": kind, "name": name, "at": time_text(one.at_us), "payload": payload }),
            "attach-file" | "delete-file" => json!({ "kind": kind, "id": name }),
            "cancel-alarm" | "cancel-call" => json!({ "kind": kind, "name": name }),
            "call" => {
                json!({ "kind": kind, "target": name, "handler": (!other.is_empty()).then_some(other), "payload": payload })
            }
            _ => json!({ "kind": kind, "topic": name, "other": other }),
        }
    }
}

/// The value of a call, and the body of its response or its reply.
fn payloads_of(ExplainedResult { value, payload, payload_bytes, .. }: &ExplainedResult) -> [Payload; 2] {
    [Payload::new(None, value, true), Payload::new(None, payload, payload.len() as u64 == *payload_bytes)]
}

fn statement_json(statement: &ExplainedStatement) -> Value {
    let values = |values: &[SqlValue]| values.iter().map(json_value).collect::<Vec<_>>();
    let ExplainedStatement { number, sql, parameters, columns, rows, changed, steps, error, truncated, .. } = statement;
    json!({
        "number": number, "sql": sql, "parameters": values(parameters), "rows": rows, "changed": changed, "steps": steps,
        "columns": columns, "first_rows": first_rows(statement).map(values).collect::<Vec<_>>(),
        "error": (!error.is_empty()).then_some(error), "truncated": truncated,
    })
}

fn first_rows(statement: &ExplainedStatement) -> impl Iterator<Item = &[SqlValue]> {
    statement.values.chunks(statement.columns.len().max(1))
}

/// The text.
impl EntryReport {
    /// Prints the whole report for people: what caused the entry, its SQL statements, log lines and outputs, and its
    /// outcome. Statements and outputs that the host has left out are counted.
    fn print(&self, output: Output) {
        let Self { explanation, entry, .. } = self;
        self.print_head(output);
        if explanation.statement_count > 0 {
            output.line(&format!("\n{}", counted(explanation.statement_count, "statement")));
        }
        let mut next = 1;
        for statement in &explanation.statements {
            if statement.number > next {
                output.line(&format!("  … {} left out", format_count(statement.number - next)));
            }
            print_statement(statement, output);
            next = statement.number.saturating_add(1);
        }
        if !entry.lines.is_empty() {
            output.line("\nlog");
        }
        for line in &entry.lines {
            output.line(&format!("  {:<5} {}", line.level.to_uppercase(), marked_lines(&line.text)));
        }
        if explanation.output_count > 0 {
            let undone = if self.outcome.code == 0 { "" } else { ", undone with the entry" };
            let has_calls = explanation.outputs.iter().any(|one| one.kind == "call");
            output.line(&format!(
                "\n{}{undone}",
                if has_calls { "events, alarms and calls" } else { "events and alarms" }
            ));
        }
        explanation.outputs.iter().for_each(|one| output.line(&format!("  {}", self.output_text(one))));
        if let more @ 1.. = explanation.output_count.saturating_sub(explanation.outputs.len() as u64) {
            output.line(&format!("  … {} left out", format_count(more)));
        }
        self.print_outcome(output);
        let Explanation { host_id, oldest_index, newest_index, .. } = explanation;
        output.line(&format!(
            "\nThis ran on a copy, and changed nothing. Host {host_id} can explain the entries {oldest_index} to {newest_index}."
        ));
    }

    /// Prints the report's first lines: the entry, its module and caller, and its input, which is a request, an alarm
    /// or the result of a call.
    fn print_head(&self, output: Output) {
        let Self { explanation, entry, .. } = self;
        let what = if self.is_write() { &entry.method } else { &entry.detail };
        print_fact(output, "entry", format!("{}: {} {}", entry.index, entry.kind, one_line(what)).trim_end());
        if entry.time_us > 0 {
            print_fact(output, "time", &time_text(entry.time_us));
        }
        let has_run_module = self.is_write() || explanation.alarm.is_some() || explanation.result.is_some();
        if has_run_module && let Some(module) = &explanation.module {
            print_fact(
                output,
                "module",
                &format!("{} {} ({})", module.name, module.version, short_digest(&module.digest)),
            );
        }
        if self.is_write() || !entry.principal.is_empty() {
            let mut caller = match &*entry.principal {
                "" => explanation.caller_kind.clone(),
                machine if explanation.caller_kind == "anonymous" => printable(machine).to_string(),
                name => format!("{} ({})", printable(name), explanation.caller_kind),
            };
            for (title, names) in [("roles", &explanation.roles), ("claims", &explanation.claims)] {
                caller.extend((!names.is_empty()).then(|| format!("; {title}: {}", names.join(", "))));
            }
            print_fact(output, "caller", &caller);
        }
        if !entry.client_id.is_empty() {
            print_fact(output, "session", &format!("{}, request {}", printable(&entry.client_id), entry.request_id));
        }
        if let Some(request) = self.request() {
            print_fact(output, "request", &request.text());
        }
        if let Some(alarm) = &explanation.alarm {
            let name = printable(&alarm.name);
            let at = time_text(alarm.at_us);
            let attempt = u64::from(alarm.failures) + 1;
            print_fact(output, "alarm", &format!("{name}, set for {at}, attempt {attempt}"));
            print_fact(output, "payload", &Payload::new(None, &alarm.payload, true).text());
        }
        if let Some(result) = &explanation.result {
            let [value, payload] = payloads_of(result);
            let attempt = u64::from(result.failures) + 1;
            print_fact(
                output,
                "handler",
                &format!("{} for call {}, attempt {attempt}", printable(&result.handler), result.id),
            );
            print_fact(output, "value", &value.text());
            print_fact(output, "result", &result.outcome);
            if result.payload_bytes > 0 {
                print_fact(output, "payload", &payload.text());
            }
        }
    }

    /// Describes one output of the entry, such as an event, an alarm or a call, in a line for people.
    fn output_text(&self, one: &ExplainedOutput) -> String {
        let name = printable(&one.name);
        let payload = self.payload_of(one).text();
        match &*one.kind {
            "event" => format!("event {name}  {payload}"),
            "set-alarm" => format!("alarm {name} is set for {}  {payload}", time_text(one.at_us)),
            "attach-file" => format!("file {name} is attached"),
            "delete-file" => format!("file {name} is deleted"),
            "cancel-alarm" => format!("alarm {name} is canceled"),
            "cancel-call" => format!("calls named {name} are canceled"),
            "call" if one.other.is_empty() => format!("call {name}  {payload}"),
            "call" => format!("call {name}, then {}  {payload}", printable(&one.other)),
            "follow" => format!("topic {name} follows {}", printable(&one.other)),
            _ => format!("topic {name} no longer follows {}", printable(&one.other)),
        }
    }

    /// Prints the report's last facts: the entry's status, its reply, its cost if it used fuel, and the host's notes.
    fn print_outcome(&self, output: Output) {
        let CallOutcome { code, message, fuel, time_ns, .. } = &self.outcome;
        let why = if *code == 0 { String::new() } else { format!(": {}", marked_lines(message)) };
        output.print(
            &SafeText::new("\noutcome  ").and(&output.verdict(self.code(), *code == 0)).and(&SafeText::new(why)),
        );
        if let Some(reply) = self.reply() {
            print_fact(output, "reply", &reply.text());
        }
        if *fuel > 0 {
            let time = if *time_ns > 0 {
                format!(", {} when it was applied", format_elapsed(*time_ns))
            } else {
                String::new()
            };
            print_fact(
                output,
                "cost",
                &format!("{} fuel, {}{time}", format_count(*fuel), counted(self.explanation.sql_steps, "SQL step")),
            );
        }
        self.explanation.notes.iter().for_each(|note| print_fact(output, "note", note));
    }
}

fn print_fact(output: Output, title: &str, text: &str) {
    output.line(&format!("{title:<8} {}", one_line(text)));
}

/// Prints one SQL statement that the entry ran, with its parameters, and then its error or its counts and first rows.
fn print_statement(statement: &ExplainedStatement, output: Output) {
    let ExplainedStatement { number, sql, parameters, columns, rows, changed, steps, error, truncated, .. } = statement;
    let detail = |text: &str| output.line(&format!("       {text}"));
    output.line(&format!("{number:>5}  {}", marked_lines(sql.trim())));
    if !parameters.is_empty() {
        let numbered: Vec<_> =
            (1..).zip(parameters).map(|(at, value)| format!("?{at} = {}", value_text(value))).collect();
        detail(&numbered.join(", "));
    }
    let steps = counted(*steps, "step");
    let cut = if *truncated { " (long texts and values are cut here)" } else { "" };
    if !error.is_empty() {
        let why = SafeText::new(format_args!(" after {steps}: {}{cut}", one_line(error)));
        return output.print(&SafeText::new("       ").and(&output.verdict("failed", false)).and(&why));
    }
    detail(&format!("{} returned, {} changed, {steps}{cut}", counted(*rows, "row"), format_count(*changed)));
    for row in first_rows(statement) {
        let named = columns.iter().zip(row).map(|(name, value)| format!("{} = {}", printable(name), value_text(value)));
        detail(&format!("> {}", named.collect::<Vec<_>>().join(", ")));
    }
}
