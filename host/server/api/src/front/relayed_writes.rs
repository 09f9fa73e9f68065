//! The leader's end of the writes that hosts without a replica send on their shared stream (`relay::shared`). Owns which calls are
//! taken that way. Any other one comes again by itself, and takes all steps of a call.

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use telegraft_proto::{
    internal::{ForwardRequest, RelayedWrite},
    v1::WriteCall,
};
use telegraft_server_base::{
    admission::memory::CALL_BYTES,
    telemetry::context::{Parent, RequestId, Short, Trace},
};
use telegraft_server_cluster::{
    from_peers::{Answer, FromPeer},
    machines::Machine,
};

use super::observed;

/// Waits for room, and has a write applied concurrently with the others. It is in progress until `reply` has ended.
pub async fn submit<F: Future<Output = ()> + Send>(
    peer: &FromPeer,
    request: ForwardRequest,
    reply: impl FnOnce(Answer) -> F + Send + 'static,
) {
    let Some(permit) = peer.room().await else { return };
    let write = request.relayed.unwrap_or_default();
    let Some((call, machine)) = taken(peer, &write) else { return reply(None).await };
    // The light clients of the other host must not be refused for what its heavy ones hold.
    let account = if write.is_light { peer.account.apart() } else { peer.account.clone() };
    let charge = match account.charge(CALL_BYTES + write.encoded_len() as u64) {
        Ok(charge) => charge,
        Err(refusal) => return reply(Some(Err(refusal))).await,
    };
    let (machines, timeout) = (peer.machines.clone(), Duration::from_millis(request.timeout_ms));
    let untraced = if write.is_undecided { Trace::Undecided } else { Trace::Off };
    let trace = || Parent::of_bytes(&request.parent).map_or(untraced, Trace::Below);
    let id = RequestId::Given(Short::of(&write.request_id));
    let observed = observed::Call::of(&machines, (&call.machine, &call.method), id, trace);
    tokio::spawn(async move {
        let under_way = machine.group.positions.begin_forwarded();
        let applied = observed.around_result(async {
            let named = machines.named_for_calls(&call.machine).await?;
            named.write(call, write.caller, Some(timeout), account.weight()).await
        });
        reply(Some(applied.await.map(|reply| (reply.index, reply.encode_to_vec().into())))).await;
        drop((permit, under_way, charge));
    });
}

/// The call and its machine, if it is a write of a machine that this host leads, and this host knows as much as the sender.
fn taken(peer: &FromPeer, write: &RelayedWrite) -> Option<(WriteCall, Arc<Machine>)> {
    let (machines, call) = (&peer.machines, WriteCall::decode(write.call.clone()).ok()?);
    let directory = machines.shared().host.directory.current();
    // The stream may be older than the sender's removal.
    let is_current = directory.index >= write.directory_index
        && directory.present().any(|host| host.id == peer.from)
        && machines.check_directory().is_ok();
    let machine = machines.running_as(&call.machine).filter(|machine| is_current && machine.group.leads())?;
    let is_write = machine.reader.active()?.is_query(&call.method) == Some(false);
    is_write.then_some((call, machine))
}
