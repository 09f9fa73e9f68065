//! Handles a write whose machine was not found. If a template covers the machine's name, the write is a *first write*:
//! the machine is created, and the write goes to a host that has it. Any other such write is refused.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::{Permission, has_replica};
use telegraft_proto::{
    internal::{Call, MachineRecord},
    v1::{WriteCall, stream_call},
};
use telegraft_server_access::who::Who;
use telegraft_server_base::{
    admission::memory::ConnectionClass,
    refusal::{Cause, INDEX_KEY, ORIGIN_KEY, Refusal},
};
use telegraft_server_cluster::machines::{
    Machines,
    calls::{check_form, check_session},
};
use tonic::Status;

use super::{
    forward::forward,
    unary::{self, Answer, CallTerms},
};

/// A write whose machine was not found, and how it has arrived.
pub struct UnresolvedWrite {
    /// The write.
    pub call: WriteCall,
    /// Why its machine was not found.
    pub refusal: Refusal,
    /// Its caller.
    pub who: Who,
    /// Whether another host has forwarded it. Then it is not forwarded again.
    pub is_forwarded: bool,
    /// The caller's time limit.
    pub timeout: Option<Duration>,
    /// The class of its client's connection, which decides how early the machine's queue refuses it.
    pub connection_class: ConnectionClass,
}

/// Whether a write could have created the machine with this name, or could create it now.
pub fn may_create_machine(machines: &Machines, name: &str) -> bool {
    let directory = machines.host.directory.current();
    directory.creating_template(name).is_some() && directory.machine(name).is_none_or(|record| record.takes_module)
}

/// Applies a first write, and creates its machine unless that exists by now. Any other write fails with its `refusal`.
pub async fn write(machines: &Arc<Machines>, write: UnresolvedWrite) -> Result<Answer, Status> {
    let UnresolvedWrite { call, refusal, who, is_forwarded, timeout, connection_class } = write;
    let host = &machines.host;
    let name = &call.machine;
    if !may_create_machine(machines, name) {
        return Err(refusal.into());
    }
    let caller = who.authorize_call(host, Permission::Write, name)?;
    let deadline = machines.directory.replica.writes.deadline(timeout);
    // Another first write may have created it meanwhile.
    let known = host.directory.current().machine(name).map(|record| MachineRecord::clone(record));
    let (is_new, record) = match known {
        Some(record) => (matches!(refusal.cause, Cause::NoSuchTarget | Cause::NotCaughtUp), record),
        None => (true, create(machines, &who, &call, refusal, deadline).await?),
    };
    let time_left = || Some(deadline.saturating_duration_since(Instant::now()));
    if !has_replica(&record, host.id())
        && !is_forwarded
        && let Some(peer) = machines.forwarding.forwarding_target_for_write(name, false)
    {
        let call = stream_call::Call::Write(call);
        return Ok(forward(machines.clone(), peer, who, connection_class, call, timeout.and(time_left())));
    }
    let machine = loop {
        match machines.resolver.resolve_for_calls(name).await {
            // Machines that are created at the same time start one after the other, so a new one may not run yet.
            Err(Refusal { cause: Cause::StartingOrStopping, .. })
                if is_new && machines.running.will_run(record.group) && Instant::now() < deadline =>
            {
                tokio::task::yield_now().await;
            }
            result => break result?,
        }
    };
    // A client without a time limit may wait for the answer as long as it likes.
    let terms = CallTerms { caller, timeout: timeout.and(time_left()), connection_class };
    Ok(unary::write_or_read(machine, call, &who, terms).await?)
}

/// Checks a first write, and creates its machine. `unknown` is the refusal for a machine that does not exist.
async fn create(
    machines: &Machines,
    who: &Who,
    call: &WriteCall,
    unknown: Refusal,
    deadline: Instant,
) -> Result<MachineRecord, Refusal> {
    machines.first_writes.permit_first_write(who, &call.machine, unknown)?;
    check_form(&machines.host, &call.method, call.payload.len())?;
    check_session(&call.client_id, call.request_id)?;
    if !call.origin.is_empty() {
        // A call with an origin was meant for an earlier machine of this name, which may have applied it before it was
        // dropped. A client that wants a new machine starts over, without an origin.
        let message =
            "the call's index belongs to a machine that no longer has this name, so the call creates no new one";
        return Err(Refusal::new(Cause::OtherOrigin, message)
            .with_metadata(ORIGIN_KEY, "")
            .with_metadata(INDEX_KEY, 0));
    }
    let first = Call { method: call.method.clone(), payload: call.payload.clone() };
    machines.first_writes.create_by_write(who, &call.machine, &first, None, deadline).await
}
