//! Reads of a machine that this host does not serve itself, because it waits for the machine to move to its engine, or
//! for its disk. Another host answers them, so that clients do not notice.

use std::time::{Duration, Instant};

use bytes::Bytes;
use telegraft_proto::internal::{ReadReply, ReadRequest};
use telegraft_raft::{Index, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{
    calling::{
        client::{Call, Failure},
        refusals,
    },
    host::state::HostState,
};
use tonic::Code;

use crate::group::state::GroupState;

/// Pauses before the other hosts are asked again while none of them serves the machine.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(100));

/// Whether this host's disk has stalled, and the leader's has not.
pub fn has_stalled_behind_leader(host: &HostState, group: &GroupState) -> bool {
    host.delays.is_stalled() && !host.is_down_or_stalled(group.leader())
}

/// Gets a read answered by another host: by the leader, if it serves the machine.
///
/// # Errors
///
/// Returns the other host's refusal, or that this host waits if no other serves the machine until the deadline.
pub async fn read(
    host: &HostState,
    group: &GroupState,
    request: ReadRequest,
    deadline: Instant,
) -> Result<(Index, Bytes), Refusal> {
    let mut pauses = RETRY_PAUSES;
    loop {
        let mut others = host.peer_ids();
        others.retain(|id| !host.is_stalled(*id));
        // `false` sorts first, so the leader is asked first.
        others.sort_by_key(|id| *id != group.leader());
        for id in others {
            if let Some(answer) = read_from_host(host, id, request.clone(), deadline).await {
                return answer;
            }
        }
        if let Some(stall) = host.delays.stall_message() {
            return Err(Refusal::new(Cause::NotCaughtUp, format!("ask another host, because on this one {stall}")));
        }
        let why = group.status.halted();
        let pause = pauses.next_pause();
        if why.is_none() || Instant::now() + pause >= deadline {
            let why = why.unwrap_or_else(|| "It has just begun to serve the machine: try again".into());
            return Err(Refusal::halted(&why).with_leader(&host.client_address(group.leader())));
        }
        tokio::time::sleep(pause).await;
    }
}

/// Asks one host. Returns `None` if it does not serve the machine, or does not answer.
async fn read_from_host(
    host: &HostState,
    id: NodeId,
    mut request: ReadRequest,
    deadline: Instant,
) -> Option<Result<(Index, Bytes), Refusal>> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    request.timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    match Call::to(host, id).with_timeout(timeout).read(request).await {
        Ok(ReadReply { index, payload }) => Some(Ok((index, payload))),
        Err(Failure::Unknown | Failure::TimedOut) => None,
        Err(Failure::Status(status)) => {
            let refusal = refusals::from_status_if_shut_out(&status)
                .or_else(|| refusals::from_status_if_sent_by_host(&status))?;
            // A module's own failure may have that code too.
            let is_unavailable =
                refusal.cause.code() == Code::Unavailable && !matches!(refusal.cause, Cause::Rejected(_));
            let another_host_may_answer = refusal.cause == Cause::Halted || is_unavailable;
            if another_host_may_answer { None } else { Some(Err(refusal)) }
        }
    }
}
