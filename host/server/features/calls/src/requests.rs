//! What operators do with a machine's calls: they list, retry, cancel and release them. A list shows the module's data
//! only to callers with the permission `sql`.

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{ClusterFeature, MAIN_NAME, Permission};
use telegraft_machine::{CallFilter, Exchanges};
use telegraft_proto::{
    internal::{AmendCalls, AttemptsRequest, CallAttempts, Release, SetHold, command::Body, directory_command},
    v1::{
        CallList, CallState, CallSummary, ChangeCalls, ChangedCalls, ListCalls, ListedCall, call_result::Outcome,
        outgoing_call::Target,
    },
};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    levels::check_feature,
    machines::{Machines, hold::is_held_before, resolved::ResolvedMachine},
    requester::Requester,
};
use telegraft_server_member::calling::client::Call;
use telegraft_server_replica::routing::reads::read_blocking;

use crate::state::Calls;

/// Default and maximum number of calls on a page.
pub const PAGE_SIZE_DEFAULT: usize = 100;
pub const PAGE_SIZE_MAX: usize = 1_000;
/// Maximum length of a destination, in bytes. No URL is longer.
const DESTINATION_BYTES_MAX: usize = 8 << 10;

/// A page of at most `limit` calls.
pub async fn list(
    calls: &Calls,
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ListCalls,
    limit: usize,
) -> Result<CallList, Refusal> {
    let filter = parse_filter(request.id, request.state, &request.destination)?;
    let after = match &*request.page_token {
        "" => 0,
        token => {
            token.parse().map_err(|_| Refusal::bad_call("`page_token` is not the `next_page_token` of such a list"))?
        }
    };
    machine.check_not_halted()?;
    let permit = requester.host.ports.bounds.begin_inspection().await?;
    let CallSummary { held, alarms_held, .. } = machine.call_summary();
    let mut list =
        CallList { held, alarms_held, ..read_blocking(|| machine.reader.list_calls(&filter, after, limit))? };
    list.held_before = is_held_before(requester.host, &machine.reader.call_totals());
    if request.with_exchanges {
        let source =
            requester.host.directory.current().machines.get(&machine.group.id).and_then(|record| record.source.clone());
        let origin = machine.origin.clone();
        let source = source.unwrap_or_default().origin;
        let ledger =
            read_blocking(|| machine.reader.ledger(held.then(|| requester.host.origin_number(machine.group.id))))?;
        list.exchanges = Exchanges { origin, source, ledger }.encode().into();
    }
    drop(permit);
    list.lacks_attempts = add_attempts(calls, machine, &mut list.calls).await.is_none();
    if !requester.who.may(requester.host, Permission::Sql, &request.machine) {
        list.calls.iter_mut().for_each(redact_module_data);
    }
    Ok(list)
}

/// Adds what the leader has tried with the pending calls. `None` if the leader does not answer.
async fn add_attempts(calls: &Calls, machine: &ResolvedMachine, page: &mut [ListedCall]) -> Option<()> {
    let pending_id = |listed: &ListedCall| match &listed.call {
        Some(call) if listed.state() == CallState::Pending => Some(call.id),
        _ => None,
    };
    let ids: Vec<u64> = page.iter().filter_map(pending_id).collect();
    let group = machine.group.id;
    let reply = match machine.group.leader() {
        leader if ids.is_empty() || leader == machine.host.id() => calls.attempts(group, &ids),
        leader => Call::to(&machine.host, leader).attempts(AttemptsRequest { group, ids }).await.ok()?,
    };
    for CallAttempts { id, failures, failure, due_us, in_flight } in reply.calls {
        if let Some(listed) = page.iter_mut().find(|listed| pending_id(listed) == Some(id)) {
            listed.failures = failures;
            listed.failure = failure;
            listed.due_us = due_us;
            listed.in_flight = in_flight;
        }
    }
    Some(())
}

/// Removes the module's data from a listed call, for a caller that may not read the machine's rows.
fn redact_module_data(listed: &mut ListedCall) {
    if let Some(call) = &mut listed.call {
        call.value = Bytes::new();
        call.body = Bytes::new();
        if let Some(Target::Request(request)) = &mut call.target {
            request.url.truncate(request.url.find(['?', '#']).unwrap_or(request.url.len()));
            request.headers.iter_mut().for_each(|header| header.value.clear());
        }
    }
    match listed.result.as_mut().and_then(|result| result.outcome.as_mut()) {
        Some(Outcome::Response(response)) => {
            response.headers = Vec::new();
            response.body = Bytes::new();
        }
        Some(Outcome::Reply(bytes) | Outcome::Part(bytes)) => bytes.clear(),
        Some(Outcome::Failure(error)) => error.message.clear(),
        None => {}
    }
}

/// Retries or cancels calls.
pub async fn amend(
    machines: &Machines,
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ChangeCalls,
    cancel: bool,
) -> Result<ChangedCalls, Refusal> {
    let CallFilter { id, state, destination } = parse_filter(request.id, request.state, &request.destination)?;
    let mut detail = match (id, state) {
        (1.., _) => format!("the call {id}"),
        (0, CallState::Unspecified) => {
            return Err(Refusal::bad_call("the request must select calls by `id` or by `state`"));
        }
        (0, CallState::Pending) => "the pending calls".to_owned(),
        (0, CallState::Handling) => "the results whose handlers are retried".to_owned(),
        (0, CallState::Parked) => "the parked results".to_owned(),
    };
    if !destination.is_empty() {
        detail = format!("{detail} of {destination}");
    }
    let body = Body::AmendCalls(AmendCalls { id, state: state.into(), destination, cancel });
    let action = if cancel { "call.cancel" } else { "call.retry" };
    submit_audited(
        machines,
        machine,
        requester,
        AuditRecord { action, machine: &request.machine, detail: &detail },
        body,
    )
    .await
}

/// Ends the hold of a machine, which the request has called `name`. Releasing `main` also ends the hold of new
/// machines.
pub async fn release(
    machines: &Machines,
    calls: &Calls,
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    name: &str,
) -> Result<ChangedCalls, Refusal> {
    machine.check_not_halted()?;
    Box::pin(crate::release::check(machine, &calls.keys, requester.deadline())).await?;
    let detail = format!("for the origin {}", machine.origin);
    let audit = AuditRecord { action: "call.release", machine: name, detail: &detail };
    let changed = submit_audited(machines, machine, requester, audit, Body::Release(Release {})).await?;
    let directory = requester.host.directory.current();
    let is_main = directory.machine(MAIN_NAME).is_some_and(|main| main.group == machine.group.id);
    if directory.holds_new_machines && is_main {
        let end_hold = directory_command::Body::SetHold(SetHold::default());
        requester.change_directory(end_hold).await.map_err(Refusal::with_unknown_outcome)?;
    }
    Ok(changed)
}

/// What the audit log says of a change of calls.
struct AuditRecord<'a> {
    action: &'static str,
    machine: &'a str,
    detail: &'a str,
}

/// Submits a change of calls to the machine's log, and records it in the audit log.
async fn submit_audited(
    machines: &Machines,
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    audit: AuditRecord<'_>,
    body: Body,
) -> Result<ChangedCalls, Refusal> {
    machine.check_not_halted()?;
    let level = machines.directory.current_state(requester.deadline()).await?.level;
    check_feature(ClusterFeature::Calls, level, "a change of calls")?;
    let submitted = machine.change(body, requester.deadline());
    let (index, reply) = requester.audited(audit.action, audit.machine, audit.detail, submitted).await?;
    let changed = ChangedCalls::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    Ok(ChangedCalls { index, ..changed })
}

/// Checks which calls a request selects. An `id` of 0, an unspecified state and an empty destination each match all.
fn parse_filter(id: u64, state: i32, destination: &str) -> Result<CallFilter, Refusal> {
    let state = CallState::try_from(state).map_err(|e| Refusal::bad_call("`state` cannot be read").caused_by(e))?;
    // A URL is not reduced to its server: a change would then concern more calls than were meant.
    let (destination, is_valid) = match destination.split_once("://") {
        Some((_, server)) => {
            let has_more = server.strip_suffix('/').unwrap_or(server).contains(['/', '?', '#']);
            (destination.strip_suffix('/').unwrap_or(destination), !has_more)
        }
        None => (destination, !destination.contains(':')),
    };
    if !is_valid
        || destination.len() > DESTINATION_BYTES_MAX
        || !destination.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(Refusal::bad_call(
            "a destination is the name of a machine, or a server with its scheme and without a path, such as \
             https://api.example.com or http://127.0.0.1:8080. It selects all calls of that server",
        ));
    }
    Ok(CallFilter { id, state, destination: destination.to_ascii_lowercase() })
}
