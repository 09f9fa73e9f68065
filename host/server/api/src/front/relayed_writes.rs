//! The leader's end of the writes that hosts without a replica send on their shared stream (`relay::shared_stream`).
//! Decides which calls are accepted that way. The sender forwards any other call again as a gRPC call of its own, which
//! takes all usual steps.

use std::time::Duration;

use prost::Message as _;
use telegraft_proto::{internal::ForwardRequest, v1::WriteCall};
use telegraft_server_base::{
    admission::memory::CALL_BYTES,
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
    telemetry::context::{InlineStr, ParentSpan, RequestId, Trace},
};
use telegraft_server_cluster::{
    from_peers::{ForwardAnswer, PeerWriteStream},
    machines::Machine,
};
use telegraft_server_member::host::leading::ShutdownPhase;

use super::call_telemetry;

/// Waits for room, and then has a write applied concurrently with the stream's others. `reply` gets the result, or
/// `None` if the write is not accepted this way. The write counts as in progress until `reply` has finished.
pub async fn submit<F: Future<Output = ()> + Send>(
    peer: &PeerWriteStream,
    request: ForwardRequest,
    reply: impl FnOnce(ForwardAnswer) -> F + Send + 'static,
) {
    let Some(permit) = peer.acquire_permit().await else { return };
    let write = request.relayed.unwrap_or_default();
    let call = WriteCall::decode(write.call.clone()).ok();
    let machine_and_call = call.and_then(|call| Some((peer.machines.running.by_name(&call.machine)?, call)));
    let Some((machine, call)) = machine_and_call else { return reply(None).await };
    if !is_acceptable(peer, &machine, &call.method, write.directory_index) {
        // This counts as a forwarded write too, so a host that is stopping waits until the others no longer send it
        // any.
        let _under_way = machine.group.positions.begin_forwarded();
        return reply(None).await;
    }
    // No other host can take over a machine with a single voter, so writes would keep coming until the stop cuts some
    // off.
    if machine.host.leading.phase() == ShutdownPhase::Closing && machine.group.members().voters == [machine.host.id()] {
        let message = "the only host of this machine is stopping: try again when it runs";
        return reply(Some(Err(Refusal::new(Cause::StartingOrStopping, message)))).await;
    }
    // The light clients of the other host must not be refused for what its heavy ones hold.
    let account = if write.is_light { peer.relayed_account.separate_account() } else { peer.relayed_account.clone() };
    let charge = match account.charge(CALL_BYTES + write.encoded_len() as u64) {
        Ok(charge) => charge,
        Err(refusal) => return reply(Some(Err(refusal))).await,
    };
    let machines = peer.machines.clone();
    let timeout = Duration::from_millis(request.timeout_ms);
    let untraced = if write.is_undecided { Trace::Undecided } else { Trace::Off };
    let trace = || ParentSpan::from_bytes(&request.parent).map_or(untraced, Trace::Below);
    let id = RequestId::Given(InlineStr::truncated(&write.request_id));
    let observed = call_telemetry::ObservedCall::begin_method(&machines, &call.machine, &call.method, id, trace);
    spawn_request_task(async move {
        let under_way = machine.group.positions.begin_forwarded();
        let has_session = !call.client_id.is_empty();
        let applied = observed.around_result(async {
            let named = machines.resolver.resolve_for_calls(&call.machine).await?;
            named.write(call, write.caller, Some(timeout), account.connection_class()).await
        });
        let answer = match applied.await {
            // A module that waits has just been activated. The sender repeats the write as a call of its own, which its
            // session answers, and which can wait.
            Err(refusal) if has_session && refusal.awaited_read().is_some() => None,
            applied => Some(applied.map(|reply| (reply.index, reply.encode_to_vec().into()))),
        };
        reply(answer).await;
        drop((permit, under_way, charge));
    });
}

/// Whether a call is a unary write of a machine that this host leads, and this host knows as much of the directory as the
/// sender.
fn is_acceptable(peer: &PeerWriteStream, machine: &Machine, method: &str, directory_index: u64) -> bool {
    let directory = machine.host.directory.current();
    directory.index >= directory_index
        // The stream may be older than the sender's removal.
        && directory.present_hosts().any(|host| host.id == peer.from)
        && peer.machines.directory.check_not_quarantined().is_ok()
        && machine.group.leads()
        // A write that waits would hold its place in the stream for too long.
        && machine.reader.active().is_some_and(|active| {
            !active.may_wait && active.service.method(method).is_some_and(|method| !method.query && method.is_unary())
        })
}
