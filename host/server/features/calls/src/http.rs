//! One attempt of a module's HTTP call, by the host's [`Sender`](telegraft_server_outside::sender::Sender).

use std::time::Duration;

use telegraft_directory::ClusterFeature;
use telegraft_machine::{Attempt, IDEMPOTENCY_KEY, UNSENT_HEADERS, wants_parts};
use telegraft_proto::v1::{OutgoingCall, OutgoingHeader, outgoing_call::Target};
use telegraft_server_cluster::machines::Machine;
use telegraft_server_outside::{
    guarded::{Header, Request},
    parts::PartSink,
    sender::SendPermit,
    shares::Share,
};

use crate::{
    parts::PacedParts,
    permits,
    state::{Calls, MachineCalls},
};

/// Sends a call of a machine once. Also returns the memory of a large response.
pub async fn attempt(
    machine: &Machine,
    calls: &Calls,
    outgoing: &MachineCalls,
    call: &OutgoingCall,
    permit: SendPermit,
) -> (Attempt, Option<Share>) {
    let Some(Target::Request(target)) = &call.target else {
        return (Attempt::Refused("the call is no request".to_owned()), None);
    };
    // The time for attempts may have run out while the call waited for its permit.
    if machine.host.clock.now_us().saturating_sub(call.time_us) / 1_000 > target.give_up_after_ms {
        return (Attempt::Postponed("the call has waited for its turn".to_owned()), None);
    }
    let to_header = |OutgoingHeader { name, value, secret }| Header {
        name,
        value,
        secret: Some(secret).filter(|name| !name.is_empty()),
    };
    let key = Header { name: IDEMPOTENCY_KEY.to_owned(), value: target.idempotency_key.clone(), secret: None };
    let request = Request {
        method: target.method.clone(),
        url: target.url.clone(),
        headers: target
            .headers
            .iter()
            .filter(|header| !UNSENT_HEADERS.contains(&header.name.as_str()))
            .cloned()
            .map(to_header)
            .chain(Some(key).filter(|key| !key.value.is_empty()))
            .collect(),
        body: call.body.clone(),
        timeout: Duration::from_millis(target.timeout_ms.into()),
    };
    let allowed = permits::guard_request(machine, &calls.keys, &request).await;
    let has_parts = wants_parts(call) && machine.host.directory.current().supports(ClusterFeature::ResponseParts);
    let parts = PacedParts::new(outgoing, call.id);
    let sink: Option<&dyn PartSink> = if has_parts { Some(&parts) } else { None };
    calls.http.send_with_parts(permit, allowed, sink).await
}
