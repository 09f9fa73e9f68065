//! A machine's calls as a table, one of them in detail, and both as JSON.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::{Failure, code_name, explain_command},
    output::{Output, counted, format_count, format_time, number_cell},
    safe_text::one_line,
};
use telegraft_config::settings::format_duration;
use telegraft_ports::truncate_text;
use telegraft_proto::v1::{
    CallList, CallState, ListedCall, OutgoingCall, OutgoingHeader, OutgoingRequest, call_result::Outcome,
    outgoing_call::Target,
};
use tonic::Code;

use crate::cli::{events::DecodedPayload, held_machines::HeldMachines};

/// Maximum length of a request or a failure in the table, in bytes. `show` has all of it.
const CELL_BYTES_MAX: usize = 80;

/// Prints a list with its totals.
pub fn print_list(list: &CallList, machine: &str, output: Output) -> Result<(), Failure> {
    let has_more = !list.next_page_token.is_empty();
    if output.json {
        let mut all = totals_json(machine, list);
        all["calls"] = list.calls.iter().map(call_json).collect();
        all["truncated"] = json!(has_more);
        all["lacks_attempts"] = json!(list.lacks_attempts);
        return output.json(&all);
    }
    let mut table =
        output.table(&["call", "made", "destination", "request", "state", "next attempt", "failures", "last failure"]);
    for (listed, call) in list.calls.iter().filter_map(|listed| Some((listed, listed.call.as_ref()?))) {
        let request = match &call.target {
            Some(Target::Request(request)) => {
                format!("{} {}", request.method, request.url.get(listed.destination.len()..).unwrap_or_default())
            }
            Some(Target::Write(write)) => write.method.clone(),
            None => String::new(),
        };
        let state = state_text(listed, list);
        let needs_operator = match listed.state() {
            CallState::Pending => list.held && !listed.in_flight,
            CallState::Parked => true,
            CallState::Handling | CallState::Unspecified => false,
        };
        table.add_row([
            number_cell(call.id),
            Cell::new(format_time(call.time_us)),
            Cell::new(&listed.destination),
            truncated_cell(&request),
            if needs_operator { output.bad(state) } else { Cell::new(state) },
            Cell::new(due_us(listed).map(format_time).unwrap_or_default()),
            number_cell(listed.failures),
            truncated_cell(&listed.failure),
        ]);
    }
    if !list.calls.is_empty() {
        output.print_table(&table);
        output.line("");
    }
    let [pending, handling, parked] = [list.pending, list.handling, list.parked].map(format_count);
    output.line(&match list.pending + list.handling + list.parked {
        0 => "the machine has no calls that are not done".to_owned(),
        all => {
            let more = match list.calls.len() as u64 {
                0 => "; none of them matches".to_owned(),
                shown if has_more => format!("; --limit shows more than these {}", format_count(shown)),
                _ => String::new(),
            };
            format!("{}: {pending} pending, {handling} handling, {parked} parked{more}", counted(all, "call"))
        }
    });
    print_notes(list, machine, output);
    Ok(())
}

fn truncated_cell(text: &str) -> Cell {
    let shown = truncate_text(text, CELL_BYTES_MAX);
    Cell::new(if shown.len() < text.len() { format!("{shown}…") } else { shown.to_owned() })
}

fn print_notes(list: &CallList, machine: &str, output: Output) {
    if list.lacks_attempts {
        output.line("note: the leader has not answered, so the attempts of pending calls are missing");
    }
    if list.held {
        HeldMachines::One(machine).print(output);
    }
}

fn due_us(listed: &ListedCall) -> Option<u64> {
    Some(listed.due_us).filter(|due_us| *due_us > 0)
}

fn state_name(state: CallState) -> &'static str {
    match state {
        CallState::Pending => "pending",
        CallState::Handling => "handling",
        CallState::Parked => "parked",
        CallState::Unspecified => "unknown",
    }
}

fn state_text(listed: &ListedCall, list: &CallList) -> &'static str {
    match listed.state() {
        CallState::Pending if listed.in_flight => "in flight",
        CallState::Pending if list.held => "held",
        state => state_name(state),
    }
}

fn code_text(number: u32) -> &'static str {
    code_name(Code::from_i32(number.cast_signed()))
}

/// Prints one call of a list.
pub fn print_call(listed: &ListedCall, list: &CallList, machine: &str, output: Output) -> Result<(), Failure> {
    if output.json {
        let mut object = call_json(listed);
        object["held"] = json!(list.held);
        object["lacks_attempts"] = json!(list.lacks_attempts);
        return output.json(&object);
    }
    let call = listed.call.clone().unwrap_or_default();
    let mut facts = vec![
        ("call", format!("{}, {}", call.id, state_text(listed, list))),
        ("made", format!("{}; see `{}`", format_time(call.time_us), explain_command(call.index, machine))),
    ];
    match &call.target {
        Some(Target::Request(request)) => facts.extend(request_facts(request)),
        Some(Target::Write(write)) => {
            facts.extend([("machine", write.machine.clone()), ("method", write.method.clone())])
        }
        None => {}
    }
    let body = match (call.body.len() as u64, call.body_bytes) {
        (shown, all) if shown == all => payload_text(&call.body),
        (0, all) => counted(all, "byte"),
        (_, all) => format!("{}… ({})", payload_text(&call.body), counted(all, "byte")),
    };
    facts.extend([("body", body), ("handler", call.handler), ("value", payload_text(&call.value))]);
    match listed.result.as_ref().and_then(|result| result.outcome.as_ref()) {
        Some(Outcome::Response(response)) => {
            facts.push(("result", format!("the status {}", response.status)));
            facts.extend(
                response.headers.iter().map(|object| ("  header", format!("{}: {}", object.name, object.value))),
            );
            facts.push(("  body", payload_text(&response.body)));
        }
        Some(Outcome::Reply(reply)) => {
            facts.extend([("result", "a reply".to_owned()), ("  body", payload_text(reply))])
        }
        Some(Outcome::Failure(error)) => {
            let arrived = if error.may_have_arrived { "may have" } else { "has not" };
            facts.push(("result", format!("{}; the call {arrived} arrived", code_text(error.code))));
            facts.push(("  message", error.message.clone()));
        }
        // A machine stores no parts.
        Some(Outcome::Part(_)) | None => {}
    }
    let of = if listed.state() == CallState::Pending { "to send it, by this leader" } else { "of the handler" };
    facts.extend([
        ("failures", format!("{} {of}", counted(listed.failures.into(), "attempt"))),
        ("last failure", listed.failure.clone()),
        ("next attempt", due_us(listed).map(format_time).unwrap_or_default()),
    ]);
    for (title, text) in facts.iter().filter(|(_, text)| !text.is_empty()) {
        output.line(&format!("{title:<13} {}", one_line(text)));
    }
    print_notes(list, machine, output);
    Ok(())
}

fn payload_text(bytes: &Bytes) -> String {
    DecodedPayload::from_bytes(bytes).text()
}

/// Describes a module's HTTP request and its retry policy as pairs of a label and a text. The text is empty where there
/// is nothing to say. A secret in a header appears only by its name.
fn request_facts(request: &OutgoingRequest) -> Vec<(&'static str, String)> {
    let header = |OutgoingHeader { name, value, secret }: &OutgoingHeader| match &**secret {
        "" => ("header", format!("{name}: {value}")),
        _ => ("header", format!("{name}: {value}<the secret {secret}>")),
    };
    let [timeout, first, longest, all] = [
        request.timeout_ms.into(),
        request.first_pause_ms.into(),
        request.pause_max_ms.into(),
        request.give_up_after_ms,
    ]
    .map(|milliseconds| format_duration(Duration::from_millis(milliseconds)));
    let attempts = match request.attempts {
        0 => "attempts".to_owned(),
        most => format!("at most {}", counted(most.into(), "attempt")),
    };
    let statuses: Vec<String> = request.statuses.iter().map(u32::to_string).collect();
    let mut facts = vec![("request", format!("{} {}", request.method, request.url))];
    facts.extend(request.headers.iter().map(header));
    facts.extend([
        ("key", request.idempotency_key.clone()),
        ("policy", format!("{attempts} for {all}, with a timeout of {timeout}, and pauses from {first} to {longest}")),
        ("also retried", statuses.join(", ")),
    ]);
    facts
}

/// The totals of a machine's calls.
pub fn totals_json(machine: &str, list: &CallList) -> Value {
    let oldest_us = (list.pending > 0).then_some(list.oldest_us);
    json!({
        "machine": machine, "index": list.index, "held": list.held, "pending": list.pending, "handling": list.handling,
        "alarms_held": list.alarms_held, "held_before": list.held_before,
        "parked": list.parked, "oldest_us": oldest_us, "oldest": oldest_us.map(format_time),
    })
}

/// An outgoing call for `--json`, with bytes in Base64. Either `request` is set, for an HTTP call, or `write`, for a
/// call to a machine. `result` is null while the call has none.
fn call_json(listed: &ListedCall) -> Value {
    let OutgoingCall { id, index, time_us, handler, value, body, body_bytes, target, .. } =
        listed.call.clone().unwrap_or_default();
    let (request, write) = match &target {
        Some(Target::Request(request)) => (Some(request_json(request)), None),
        Some(Target::Write(write)) => (None, Some(json!({ "machine": write.machine, "method": write.method }))),
        None => (None, None),
    };
    let result = listed.result.as_ref().and_then(|result| result.outcome.as_ref()).map(|outcome| match outcome {
        Outcome::Response(response) => {
            let headers: Value =
                response.headers.iter().map(|one| json!({ "name": one.name, "value": one.value })).collect();
            json!({ "status": response.status, "headers": headers, "body": STANDARD.encode(&response.body) })
        }
        Outcome::Reply(reply) => json!({ "reply": STANDARD.encode(reply) }),
        Outcome::Part(_) => Value::Null,
        Outcome::Failure(error) => {
            json!({ "code": code_text(error.code), "message": error.message, "may_have_arrived": error.may_have_arrived })
        }
    });
    json!({
        "id": id, "index": index, "made_us": time_us, "made": format_time(time_us), "state": state_name(listed.state()),
        "destination": listed.destination, "request": request, "write": write,
        "body": STANDARD.encode(body), "body_bytes": body_bytes,
        "handler": (!handler.is_empty()).then_some(&handler), "value": STANDARD.encode(value), "result": result,
        "in_flight": listed.in_flight, "due_us": due_us(listed), "due": due_us(listed).map(format_time),
        "failures": listed.failures, "failure": listed.failure,
    })
}

/// An HTTP request for `--json`. `attempts` is null if their number is not limited.
fn request_json(request: &OutgoingRequest) -> Value {
    let header = |OutgoingHeader { name, value, secret }: &OutgoingHeader| json!({ "name": name, "value": value, "secret": (!secret.is_empty()).then_some(secret) });
    json!({
        "method": request.method, "url": request.url, "headers": request.headers.iter().map(header).collect::<Value>(),
        "idempotency_key": (!request.idempotency_key.is_empty()).then_some(&request.idempotency_key),
        "timeout_ms": request.timeout_ms, "attempts": (request.attempts > 0).then_some(request.attempts),
        "first_pause_ms": request.first_pause_ms, "pause_max_ms": request.pause_max_ms,
        "give_up_after_ms": request.give_up_after_ms, "statuses": request.statuses,
    })
}
