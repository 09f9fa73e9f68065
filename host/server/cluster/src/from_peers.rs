//! Which commands a leader takes from other hosts, how many at a time, and their submission.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::{
    ON_ALARM, ON_RESULT,
    internal::{Command, DirectoryCommand, ForwardRequest, command::Body},
};
use telegraft_raft::{Index, NodeId};
use telegraft_server_base::{
    admission::{
        bounds::Bound,
        memory::{Account, CALL_BYTES},
    },
    process::tasks::spawn_request_task,
    refusal::{Cause, Refusal},
    telemetry::context::{Context, ParentSpan, Trace},
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::deadline::deadline_in;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::machines::Machines;

/// Maximum size of a command, in bytes, in addition to the payload of a client's write. The largest ones have a chunk
/// of a module.
const COMMAND_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of writes in progress for one peer. When it is reached, the peer's stream is not read.
const UNDER_WAY_MAX: usize = 16_384;

/// A write's log index and the machine's answer; `None` if this host does not lead.
pub type ForwardAnswer = Option<Result<(Index, Bytes), Refusal>>;

/// The writes that one host forwards on one stream.
pub struct PeerWriteStream {
    /// The machines of this host.
    pub machines: Arc<Machines>,
    /// The host that sends the writes.
    pub from: NodeId,
    /// Counts the writes of machines that have no replica there, so that a flood of them leaves room for its followers'
    /// writes.
    pub relayed_account: Arc<Account>,
    account: Arc<Account>,
    permits: Arc<Semaphore>,
}

impl PeerWriteStream {
    /// Takes writes of the host `from`. They count for `account` until they are answered.
    pub fn new(machines: Arc<Machines>, from: NodeId, account: Arc<Account>) -> Self {
        Self {
            machines,
            from,
            relayed_account: account.separate_account(),
            account,
            permits: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
        }
    }

    /// Waits until another write may be in progress. The write counts until the permit is dropped.
    pub async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().acquire_owned().await.ok()
    }

    /// Waits for room, and proposes a write concurrently with the others. It is in progress until `reply` has ended.
    pub async fn submit<F: Future<Output = ()> + Send>(
        &self,
        request: ForwardRequest,
        reply: impl FnOnce(ForwardAnswer) -> F + Send + 'static,
    ) {
        let Some(permit) = self.acquire_permit().await else { return };
        let group = request.group;
        let deadline = deadline_in(request.timeout_ms);
        let context =
            Context { id: None, trace: ParentSpan::from_bytes(&request.parent).map_or(Trace::Off, Trace::Below) };
        let bytes = CALL_BYTES + request.command.len() as u64;
        let command = decode_forwarded_command(&self.machines.host, self.from, request);
        let (command, charge) = match command.and_then(|command| Ok((command, self.account.charge(bytes)?))) {
            Ok(admitted) => admitted,
            Err(refusal) => return reply(Some(Err(refusal))).await,
        };
        let machines = self.machines.clone();
        spawn_request_task(async move {
            // A host on which the group does not run cannot lead it.
            let replica = machines.running.wait_for_replica(group).await;
            let under_way = replica.as_ref().map(|replica| replica.group.positions.begin_forwarded());
            let answer = match &replica {
                Some(replica) => context.scope(replica.writes.submit_if_leader(command, deadline)).await,
                None => None,
            };
            reply(answer).await;
            drop((permit, under_way, charge));
        });
    }
}

/// Decodes the command of a forwarded write. Refuses a kind or a size that a correct host would never forward.
fn decode_forwarded_command(host: &HostState, from: NodeId, request: ForwardRequest) -> Result<Command, Refusal> {
    let refuse = |what: &str| {
        let message = format!("host {} refuses a command that host {from} has forwarded: {what}", host.id());
        host.ports.bounds.refuse(Bound::PeerCommand, Cause::BadCall, message)
    };
    let bytes = request.command.len() as u64;
    let command = Command::decode(request.command).map_err(|e| refuse("it cannot be decoded").caused_by(e))?;
    let is_of_directory = request.group == DIRECTORY_GROUP;
    let may_be_forwarded = match &command.body {
        // The directory would halt at a command that it does not know completely. Decoding drops unknown fields, so a
        // command that has any is shorter when it is encoded again.
        Some(Body::Call(call)) if is_of_directory => DirectoryCommand::decode(call.payload.clone())
            .is_ok_and(|inner| inner.body.is_some() && inner.encoded_len() == call.payload.len()),
        _ if is_of_directory => false,
        Some(Body::Call(call)) if call.method == ON_ALARM => return Err(refuse("only an alarm calls its method")),
        Some(Body::Call(call)) if call.method == ON_RESULT => return Err(refuse("only a result calls its method")),
        Some(Body::DigestReport(report)) => report.host_id == from,
        Some(
            Body::Call(_)
            | Body::ModuleChunk(_)
            | Body::Activate(_)
            | Body::SetLimits(_)
            | Body::ChangeSettings(_)
            | Body::InheritSettings(_)
            | Body::RunSql(_)
            | Body::ChangeFiles(_)
            | Body::Rollback(_)
            | Body::EndReuse(_)
            | Body::Remove(_)
            | Body::ChangeAlarms(_)
            | Body::AmendCalls(_)
            | Body::Release(_)
            | Body::Seal(_)
            | Body::ResumeService(_)
            | Body::RepairIndexes(_)
            | Body::SetEvents(_),
        ) => true,
        // Only a leader proposes these.
        Some(
            Body::Checkpoint(_)
            | Body::SetEngine(_)
            | Body::FireAlarm(_)
            | Body::Delivery(_)
            | Body::EndCalls(_)
            | Body::HandleResult(_)
            | Body::SetRoute(_),
        )
        | None => false,
    };
    if !may_be_forwarded {
        return Err(refuse("hosts of this version do not forward this kind"));
    }
    let payload = match &command.body {
        Some(Body::Call(call)) if !is_of_directory => call.payload.len() as u64,
        Some(Body::RunSql(entry)) => entry.values.len() as u64,
        _ => 0,
    };
    let payload_max = host.live_settings().requests.payload_bytes_max;
    if payload > payload_max {
        let what = format!(
            "its payload has {payload} bytes, and the leader allows {payload_max} (requests.payload_bytes_max)"
        );
        return Err(refuse(&what));
    }
    if bytes - payload > COMMAND_BYTES_MAX {
        return Err(refuse(&format!("it has {bytes} bytes, and no command of its kind is so large")));
    }
    Ok(command)
}
