//! What operators do with a machine's calls: they list, retry, cancel and release them. Owns what a list shows to whom.

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{MAIN_NAME, Permission};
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
    levels::check_level,
    machines::{Machines, hold::is_held_before, named::Named},
    requester::Requester,
};
use telegraft_server_member::calling::client::Call;
use telegraft_server_replica::routing::reads::read_blocking;

use crate::state::Calls;

/// Default and maximum number of calls on a page.
pub const PAGE: usize = 100;
pub const PAGE_MAX: usize = 1_000;
/// Maximum length of a destination, in bytes. No URL is longer.
const DESTINATION_BYTES_MAX: usize = 8 << 10;

/// A page of at most `limit` calls.
pub async fn list(
    all: &Calls,
    of: &Named,
    by: &Requester<'_>,
    asked: ListCalls,
    limit: usize,
) -> Result<CallList, Refusal> {
    let filter = filter(asked.id, asked.state, &asked.destination)?;
    let after = match &*asked.page_token {
        "" => 0,
        token => {
            token.parse().map_err(|_| Refusal::bad_call("`page_token` is not the `next_page_token` of such a list"))?
        }
    };
    of.check_not_halted()?;
    let turn = by.host.ports.bounds.begin_inspection().await?;
    let CallSummary { held, alarms_held, .. } = of.call_summary();
    let mut list = CallList { held, alarms_held, ..read_blocking(|| of.reader.list_calls(&filter, after, limit))? };
    list.held_before = is_held_before(by.host, &of.reader.call_totals());
    if asked.with_exchanges {
        let source = by.host.directory.current().machines.get(&of.group.id).and_then(|record| record.source.clone());
        let origin = of.origin.clone();
        let source = source.unwrap_or_default().origin;
        let ledger = read_blocking(|| of.reader.ledger(held.then(|| by.host.origin_number(of.group.id))))?;
        list.exchanges = Exchanges { origin, source, ledger }.encode().into();
    }
    drop(turn);
    list.lacks_attempts = add_attempts(all, of, &mut list.calls).await.is_none();
    if !by.who.may(by.host, Permission::Sql, &asked.machine) {
        list.calls.iter_mut().for_each(remove_data);
    }
    Ok(list)
}

/// Adds what the leader has tried with the pending calls. `None` if it does not answer.
async fn add_attempts(all: &Calls, of: &Named, calls: &mut [ListedCall]) -> Option<()> {
    let id_of =
        |listed: &ListedCall| listed.call.as_ref().filter(|_| listed.state() == CallState::Pending).map(|call| call.id);
    let ids: Vec<u64> = calls.iter().filter_map(id_of).collect();
    let told = match of.group.leader() {
        leader if ids.is_empty() || leader == of.host.id() => all.attempts(of.group.id, &ids),
        leader => Call::to(&of.host, leader).attempts(AttemptsRequest { group: of.group.id, ids }).await.ok()?,
    };
    for CallAttempts { id, failures, failure, due_us, in_flight } in told.calls {
        if let Some(listed) = calls.iter_mut().find(|listed| id_of(listed) == Some(id)) {
            (listed.failures, listed.failure, listed.due_us, listed.in_flight) = (failures, failure, due_us, in_flight);
        }
    }
    Some(())
}

/// Removes what is the module's data.
fn remove_data(listed: &mut ListedCall) {
    if let Some(call) = &mut listed.call {
        (call.value, call.body) = (Bytes::new(), Bytes::new());
        if let Some(Target::Request(request)) = &mut call.target {
            request.url.truncate(request.url.find(['?', '#']).unwrap_or(request.url.len()));
            request.headers.iter_mut().for_each(|header| header.value.clear());
        }
    }
    match listed.result.as_mut().and_then(|result| result.outcome.as_mut()) {
        Some(Outcome::Response(response)) => (response.headers, response.body) = (Vec::new(), Bytes::new()),
        Some(Outcome::Reply(reply)) => reply.clear(),
        Some(Outcome::Failure(error)) => error.message.clear(),
        None => {}
    }
}

/// Retries or cancels calls.
pub async fn amend(
    machines: &Machines,
    of: &Named,
    by: &Requester<'_>,
    asked: ChangeCalls,
    cancel: bool,
) -> Result<ChangedCalls, Refusal> {
    let CallFilter { id, state, destination } = filter(asked.id, asked.state, &asked.destination)?;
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
    change(machines, of, by, (if cancel { "call.cancel" } else { "call.retry" }, &asked.machine, &detail), body).await
}

/// Ends the hold of a machine, and with that of `main` the hold of new machines.
pub async fn release(
    (machines, all): (&Machines, &Calls),
    of: &Named,
    by: &Requester<'_>,
    machine: &str,
) -> Result<ChangedCalls, Refusal> {
    of.check_not_halted()?;
    Box::pin(crate::release::check(of, &all.keys, by.deadline())).await?;
    let detail = format!("for the origin {}", of.origin);
    let changed = change(machines, of, by, ("call.release", machine, &detail), Body::Release(Release {})).await?;
    let directory = by.host.directory.current();
    if directory.holds_new_machines && directory.machine(MAIN_NAME).is_some_and(|main| main.group == of.group.id) {
        by.change_directory(directory_command::Body::SetHold(SetHold::default())).await.map_err(Refusal::in_doubt)?;
    }
    Ok(changed)
}

async fn change(
    machines: &Machines,
    of: &Named,
    by: &Requester<'_>,
    (action, machine, detail): (&'static str, &str, &str),
    body: Body,
) -> Result<ChangedCalls, Refusal> {
    of.check_not_halted()?;
    check_level(machines.current_directory(by.deadline()).await?.level, "a change of calls")?;
    let (index, reply) = by.audited(action, machine, detail, of.change(body, by.deadline())).await?;
    let changed = ChangedCalls::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    Ok(ChangedCalls { index, ..changed })
}

fn filter(id: u64, state: i32, destination: &str) -> Result<CallFilter, Refusal> {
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
