//! Which failed attempts of calls a leader adds to the machine's log lines, for `telegraft logs` and `telegraft dev`.
//! The lines need only the permission `inspect`, so they have no body, header or query.

use prost::Message as _;
use telegraft_machine::{Attempt, Shipment, ShipmentOutcome};
use telegraft_proto::{
    internal::{CallAttempts, DeliverReply},
    v1::{CallResult, OutgoingCall, call_result::Outcome, outgoing_call::Target},
};
use telegraft_server_base::{refusal::code_name, telemetry::meters::METERS};
use telegraft_server_replica::records::guests::{Logger, call_failed};

/// Number of consecutive shipments without an effect from which they are logged. The pauses between that many outlast
/// an election, so an ordinary change of leader logs nothing.
const FAILED_SHIPMENTS_LOGGED_MIN: u32 = 8;

/// Counts an attempt of an HTTP request in the metrics, and logs its failure. A final failure is always logged, and one
/// that is retried only in the call's first, second, fourth attempt and so on. `earlier` describes the earlier
/// attempts.
pub fn record_attempt(logger: &Logger, call: &OutgoingCall, earlier: &CallAttempts, attempt: &Attempt, now_us: u64) {
    let Some(Target::Request(request)) = &call.target else { return };
    let log = |what: &str| {
        let url = request.url.split(['?', '#']).next().unwrap_or_default();
        call_failed(logger, call.index, || format!("call {} ({} {url}) {what}", call.id, request.method));
    };
    let attempt_number = earlier.failures.saturating_add(1);
    METERS.requests.add(u64::from(!matches!(attempt, Attempt::Postponed(_))));
    let record_retried_failure = |why: &str| {
        METERS.requests_failed.add(1);
        if attempt_number.is_power_of_two() {
            log(&format!("has failed in attempt {attempt_number}: {why}"));
        }
    };
    match attempt {
        // A retryable status with `Retry-After` ends the call if that pause outlasts the call's time for attempts. Any
        // other status from 300 on is the call's result, and is logged only if no handler will see it.
        Attempt::Responded(response, retry_after_us) => match response.status {
            status
                if *retry_after_us > 0
                    && (matches!(status, 408 | 429 | 500 | 502..=504) || request.statuses.contains(&status)) =>
            {
                let why = Attempt::describe_status(status, *retry_after_us);
                if now_us.saturating_add(*retry_after_us).saturating_sub(call.time_us) / 1_000
                    > request.give_up_after_ms
                {
                    METERS.requests_failed.add(1);
                    log(&format!("has no further attempt: {why}, which outlasts the time for attempts"));
                } else {
                    record_retried_failure(&why);
                }
            }
            status if matches!(status, 408 | 429 | 500..) || request.statuses.contains(&status) => {
                record_retried_failure(&Attempt::describe_status(status, 0));
            }
            status @ 300.. if call.handler.is_empty() => log(&format!("has the status {status}, and no handler")),
            _ => {}
        },
        Attempt::Refused(why) | Attempt::TooLarge(why) => {
            METERS.requests_failed.add(1);
            log(&format!("has failed for good: {why}"));
        }
        Attempt::Postponed(why) if *why != earlier.failure => log(&format!("has to wait: {why}")),
        Attempt::Postponed(_) => {}
        Attempt::NotConnected(why) | Attempt::Broken(why) | Attempt::TimedOut(why) => record_retried_failure(why),
    }
}

/// Logs calls of another machine that are refused, or that keep waiting. `failures` counts the shipments before this
/// one that have had no effect.
pub fn log_shipment(logger: &Logger, shipment: &Shipment, failures: u32, shipped: &ShipmentOutcome) {
    if let ShipmentOutcome::Sent(reply) = shipped {
        log_rejections(logger, shipment, reply);
    }
    let (what, why) = match shipped {
        ShipmentOutcome::Refused(_, why) => ("has failed for good", why),
        _ if failures < FAILED_SHIPMENTS_LOGGED_MIN || !failures.is_power_of_two() => return,
        ShipmentOutcome::Postponed(why) => ("has to wait", why),
        ShipmentOutcome::Sent(reply) if reply.results.is_empty() && !reply.closed => ("has to wait", &reply.why),
        ShipmentOutcome::Sent(_) | ShipmentOutcome::Routed => return,
    };
    let [first, others @ ..] = shipment.slots.as_slice() else { return };
    call_failed(logger, first.index, || {
        let more = if others.is_empty() { String::new() } else { format!(", with {} more", others.len()) };
        format!("call {} (of the machine {}{more}) {what}: {why}", first.id, shipment.name)
    });
}

/// Logs the calls without a handler that their receiver has rejected. A rejection's message is the receiver's data, so
/// it is left out, except for drops, whose messages come from the host.
fn log_rejections(logger: &Logger, shipment: &Shipment, reply: &DeliverReply) {
    for result in reply.results.iter().filter_map(|result| CallResult::decode(result.clone()).ok()) {
        if let Some(Outcome::Failure(error)) = result.outcome
            && let Some(call) =
                shipment.slots.iter().find(|slot| slot.id == result.id).and_then(|slot| slot.call.as_ref())
            && let (Some(Target::Write(write)), "") = (&call.target, &*call.handler)
        {
            call_failed(logger, call.index, || {
                let method = &write.method;
                let machine = &write.machine;
                let code = code_name(error.code);
                let why = if shipment.is_drop { format!(": {}", error.message) } else { String::new() };
                format!(
                    "call {} ({method} of the machine {machine}) is rejected with {code}, and has no handler{why}",
                    call.id
                )
            });
        }
    }
}

/// Logs that a call's handler has failed in the entry at `index`, which has brought this `result`.
pub fn log_handler_failure(logger: &Logger, index: u64, call: &OutgoingCall, result: &CallResult) {
    call_failed(logger, index, || describe_handler_failure(call, result));
}

fn describe_handler_failure(call: &OutgoingCall, result: &CallResult) -> String {
    let failure = format!("the handler {} has failed for call {} ({})", call.handler, call.id, call.destination());
    match result.outcome {
        Some(Outcome::Part(_)) => format!("{failure} on a part of the response, so the call ends with ABORTED"),
        _ => format!("{failure}, and is retried"),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_handler_is_retried_for_a_result_but_not_for_a_part() {
        let describe = |outcome: Outcome| {
            let result = CallResult { outcome: Some(outcome), ..CallResult::default() };
            describe_handler_failure(&OutgoingCall::default(), &result)
        };
        assert!(describe(Outcome::Reply(Bytes::new())).ends_with("is retried"));
        assert!(describe(Outcome::Part(Bytes::new())).ends_with("ends with ABORTED"));
    }
}
