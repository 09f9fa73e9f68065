//! Explanations of entries, for people. [`telegraft_machine::trial`] applies the entry again; this file owns what is
//! shown of that: never the entry's entropy, or the values of a caller's claims.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::{Output, TracedStatement, sql_value, trial::CallExplanation};
use telegraft_proto::{
    internal::{Command, caller::Kind, command::Body},
    v1::{
        CallOutcome, CallResult, ExplainedOutput, ExplainedResult, ExplainedStatement, Explanation, LogEntry,
        OutgoingCall, call_result, log_line::Source, outgoing_call::Target,
    },
};
use telegraft_raft::Index;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{activations::requests::module_info, machines::resolved::ResolvedMachine};
use telegraft_server_replica::records::{guests, outcomes};

use crate::entries;

/// Maximum bytes that are shown of a request, and of a reply.
const PAYLOAD_BYTES_MAX: usize = 256 << 10;
/// Maximum number of outputs that are shown.
const OUTPUTS_MAX: usize = 100;
/// Maximum bytes that are shown of an output's payload.
const OUTPUT_BYTES_MAX: usize = 4 << 10;
/// How long a host waits for an entry that it has not applied yet.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(5);

/// Applies the entry at `index` again on a copy, and describes what happens.
pub async fn explain(
    machine: ResolvedMachine,
    index: Index,
    timeout: Option<Duration>,
) -> Result<Explanation, Refusal> {
    if index == 0 {
        return Err(Refusal::bad_call("`index` must be that of a log entry: the first one has 1"));
    }
    let deadline = machine.writes.deadline(timeout);
    machine.reads.check_member()?;
    machine.check_not_halted()?;
    if index > machine.group.newest_applied_index() {
        // Another host may have answered the write just now. If this one cannot catch up, the refusal says how far it
        // is.
        let _ = machine.until_current(deadline.min(Instant::now() + CATCH_UP_TIME_MAX)).await;
    }
    machine.group.until_visible(index.min(machine.group.newest_applied_index()), deadline).await;
    let recorded = outcomes::outcomes_of_entries(machine.group.id, &(index..=index)).remove(&index);
    let explanation =
        machine.trials.explain(index, move |explained| to_explanation(explained, recorded.as_ref())).await?;
    machine.check_name()?;
    Ok(Explanation { host_id: machine.host.id(), ..explanation })
}

/// `recorded` is what this host remembers of its own run.
fn to_explanation(explained: CallExplanation, recorded: Option<&CallOutcome>) -> Explanation {
    let command = Command::decode(explained.entry.data.clone()).unwrap_or_default();
    let notes = notes(&explained, &command, recorded);
    let CallExplanation {
        entry,
        reach: (oldest_index, newest_index),
        module,
        repeats,
        alarm,
        result,
        trace,
        lines,
        cost,
        outcome,
    } = explained;
    let cost = cost.unwrap_or_default();
    let caller = command.caller.unwrap_or_default();
    let rejection = outcome.as_ref().err().map(outcomes::rejection_outcome).unwrap_or_default();
    let entry = LogEntry {
        outcome: Some(CallOutcome {
            fuel: cost.fuel,
            time_ns: recorded.map_or(0, |original| original.time_ns),
            ..rejection
        }),
        lines: lines.into_iter().map(|line| guests::to_log_line(line, Source::Command, command.time_us)).collect(),
        ..entries::to_log_entry(entry, PAYLOAD_BYTES_MAX)
    };
    // Only a module's reply is shown. The replies of other entries are meant for the host.
    let is_write = matches!(command.body, Some(Body::Call(_) | Body::Delivery(_)));
    let reply = if is_write { outcome.unwrap_or_default() } else { Default::default() };
    let caller_kind = match caller.kind() {
        Kind::Anonymous => "anonymous",
        Kind::Certificate => "certificate",
        Kind::Token => "token",
    };
    Explanation {
        host_id: 0,
        entry: Some(entry),
        oldest_index,
        newest_index,
        module: module.as_ref().map(|active| module_info(&active.record, true)),
        service: module.map(|active| Bytes::copy_from_slice(&active.service.bytes)).unwrap_or_default(),
        caller_kind: caller_kind.to_owned(),
        roles: caller.roles,
        claims: caller.claims.into_iter().map(|claim| claim.name).collect(),
        alarm,
        result: result.map(explain_result),
        repeats_index: repeats.unwrap_or_default(),
        statements: trace.statements.into_iter().map(explain_statement).collect(),
        statement_count: trace.statement_count,
        output_count: trace.outputs.len() as u64,
        outputs: trace.outputs.into_iter().take(OUTPUTS_MAX).map(explain_output).collect(),
        sql_steps: cost.sql_steps,
        reply: first_bytes(&reply, PAYLOAD_BYTES_MAX),
        reply_bytes: reply.len() as u64,
        notes,
    }
}

/// Says why no module has run, or why its run may differ from the original one.
fn notes(explained: &CallExplanation, command: &Command, recorded: Option<&CallOutcome>) -> Vec<String> {
    let mut notes = Vec::new();
    match (explained.repeats, &command.body) {
        (Some(first), _) => {
            notes.push(format!("entry {first} had the same session and request number, so this one was not run"));
        }
        (_, Some(Body::FireAlarm(_))) if explained.alarm.is_none() => notes.push("no alarm was due".to_owned()),
        (_, Some(Body::HandleResult(_))) if explained.result.is_none() => notes.push("no result was due".to_owned()),
        (_, Some(Body::Delivery(_))) if explained.cost.is_none() && explained.outcome.is_ok() => {
            notes.push("an earlier entry had the same call, so this one was not run".to_owned());
        }
        _ if explained.cost.is_none() => notes.push("no module has run for this entry".to_owned()),
        (_, Some(Body::Call(_) | Body::Delivery(_) | Body::EndCalls(_) | Body::HandleResult(_)))
            if explained.module.as_ref().is_some_and(|active| active.reuse) =>
        {
            notes.push("the machine reuses instances, and the copy had another one: the fuel may differ".to_owned());
        }
        _ => {}
    }
    let code = explained.outcome.as_ref().map_or_else(|rejection| rejection.code() as i32, |_| 0);
    if recorded.is_some_and(|original| original.code != code) {
        let why = "a reused instance has kept something in its memory, or the module or this host is not deterministic";
        notes.push(format!("the entry had another outcome when this host applied it: {why}"));
    }
    notes
}

/// Converts a traced SQL statement to the API's form. Its `error` is empty if the statement succeeded.
fn explain_statement(traced: TracedStatement) -> ExplainedStatement {
    let TracedStatement { number, sql, params, first_rows, rows, changed, steps, error, is_cut } = traced;
    ExplainedStatement {
        number,
        sql,
        parameters: params.into_iter().map(sql_value).collect(),
        columns: first_rows.columns,
        values: first_rows.values.into_iter().map(sql_value).collect(),
        rows,
        changed,
        steps,
        error: error.unwrap_or_default(),
        truncated: is_cut,
    }
}

/// Converts an entry's output to the API's form, with the payload cut to `OUTPUT_BYTES_MAX`. `name` is a topic, an
/// alarm's name, a file's id, a call's target or the name of canceled calls. `other` is the followed topic or a call's
/// handler. Fields that a kind does not have are empty or 0.
fn explain_output(output: Output) -> ExplainedOutput {
    let (kind, name, payload, other, at_us) = match output {
        Output::Emit { topic, payload } => ("event", topic, payload, String::new(), 0),
        Output::Follow { topic, other } => ("follow", topic, Vec::new(), other, 0),
        Output::Unfollow { topic, other } => ("unfollow", topic, Vec::new(), other, 0),
        Output::SetAlarm { name, at_us, payload } => ("set-alarm", name, payload, String::new(), at_us),
        Output::CancelAlarm { name } => ("cancel-alarm", name, Vec::new(), String::new(), 0),
        Output::File { id, is_attached: true } => ("attach-file", id, Vec::new(), String::new(), 0),
        Output::File { id, is_attached: false } => ("delete-file", id, Vec::new(), String::new(), 0),
        Output::CancelCall { name } => ("cancel-call", name, Vec::new(), String::new(), 0),
        Output::Call { encoded } => {
            let OutgoingCall { target, body, handler, .. } =
                OutgoingCall::decode(Bytes::from(encoded)).unwrap_or_default();
            let called = match target {
                Some(Target::Request(request)) => format!("{} {}", request.method, request.url),
                Some(Target::Write(write)) => format!("{} {}", write.machine, write.method),
                None => String::new(),
            };
            ("call", called, body.into(), handler, 0)
        }
    };
    let payload_bytes = payload.len() as u64;
    let payload = first_bytes(&payload, OUTPUT_BYTES_MAX);
    ExplainedOutput { kind: kind.to_owned(), name, payload, payload_bytes, other, at_us }
}

/// Converts the result of a call that an entry handled to the API's form. The payload is the response's body or the
/// reply, cut to `OUTPUT_BYTES_MAX`, and is empty for a failure.
fn explain_result(result: CallResult) -> ExplainedResult {
    let outcome = entries::describe_result(&result);
    let CallResult { id, handler, value, failures, outcome: ended, .. } = result;
    let payload = match ended {
        Some(call_result::Outcome::Response(response)) => response.body,
        Some(call_result::Outcome::Reply(bytes) | call_result::Outcome::Part(bytes)) => bytes,
        _ => Bytes::new(),
    };
    let payload_bytes = payload.len() as u64;
    let payload = first_bytes(&payload, OUTPUT_BYTES_MAX);
    ExplainedResult { id, handler, value, failures, outcome, payload, payload_bytes }
}

fn first_bytes(bytes: &[u8], max: usize) -> Bytes {
    Bytes::copy_from_slice(bytes.get(..max).unwrap_or(bytes))
}
