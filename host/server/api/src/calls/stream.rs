//! `ClientStream`: many calls in one stream (docs/clients/streams.md). Owns the limits of a stream, and how it ends.
//!
//! One task runs all calls of a stream. It keeps running them while the client reads no replies, so they never hold on
//! to anything that others wait for. Each call looks up its machine, like a separate call, so a stream outlasts a
//! machine that is dropped, replaced, rebuilt or moved.

use std::{
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use parking_lot::Mutex;
use prost::Message as _;
use telegraft_directory::Permission;
use telegraft_proto::internal::Caller;
use telegraft_proto::v1::{
    CallReply, ReadCall, StreamCall, StreamReply, WriteCall, stream_call::Call, stream_reply::Outcome,
};
use telegraft_server_access::{guard::StreamCredentials, who::Who};
use telegraft_server_base::{
    admission::memory::{CALL_BYTES, Charge},
    process::tasks::spawn_in,
    refusal::{Cause, Refusal},
    telemetry::context::Context,
};
use telegraft_server_cluster::machines::{Machines, failover::Effect};
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_transport::listen::ShutdownReceiver;
use tokio::{
    sync::{Semaphore, mpsc},
    task::{JoinSet, coop::unconstrained, yield_now},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{
    first_write::{self, UnresolvedWrite},
    forward::{self, forward},
    unary::{self, Answer, CallTerms, FinalAnswer},
};
use crate::{
    checks::{admission::CallMemory, naming},
    own_writes,
    request::{call_failure, oversize},
};

/// Number of calls that run or whose replies wait, at which a stream is no longer read. Enough to fill several batches
/// of the log.
const CALLS_MAX: usize = 1_024;
/// Size of these calls and replies at which a stream is no longer read, in bytes.
const BYTES_MAX: usize = 16 << 20;
/// Maximum number of a stream's calls that wait. They do not count for the two limits above.
pub const WAITING_MAX: usize = 2_048;
/// Time after which a forwarded call counts as one that waits.
const FORWARDED_WAIT_AFTER: Duration = Duration::from_millis(250);
/// Minimum size with which a running read counts, in bytes: its reply may be large, and all clients share the queue of
/// reads.
const READ_BYTES: usize = BYTES_MAX / 128;
/// How long the task may read calls before it yields to other tasks, such as Raft's. Reading can take long, because
/// small compressed messages may inflate to large calls.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// Interval of the checks for a client that reads none of its waiting replies.
const UNREAD_INTERVAL: Duration = Duration::from_secs(30);

/// The stream of replies to a client.
pub type Replies = BoxStream<'static, Result<StreamReply, Status>>;

/// Replies that were ready together. The transport sends them in one frame.
type Batch = Vec<Result<StreamReply, Status>>;

/// The end of a call's work.
enum CallEnd<'a> {
    /// It has its reply.
    Replied(StreamReply),
    /// It waits for its reply. It then no longer counts against the stream's limits: otherwise the
    /// call that ends the wait might never be read.
    Waits(BoxFuture<'a, StreamReply>),
}

/// What all calls of one stream have in common.
pub struct StreamContext {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Their live reads, as which calls wait.
    pub subscriptions: Arc<Subscriptions>,
    /// The machine that the stream's metadata names, or empty.
    pub metadata_machine: String,
    /// Authenticates the client again for each call. `None` if the client is anonymous.
    pub renewal: Option<StreamCredentials>,
    /// The memory that the stream holds of its connection's account.
    pub memory: CallMemory,
    /// The free places for calls that wait.
    pub waiting_seats: Semaphore,
}

/// Serves a stream until the client ends it or the host stops.
pub fn serve(context: StreamContext, calls: Streaming<StreamCall>, stopped: ShutdownReceiver) -> Replies {
    let (replies, batches) = mpsc::channel(1);
    let charge = context.memory.account().empty_charge();
    let outbox = Outbox::new(ReceiverStream::new(batches).flat_map(stream::iter).boxed(), charge);
    let filled = outbox.clone();
    let watched = outbox.clone();
    let mut tasks = JoinSet::new();
    spawn_in(
        &mut tasks,
        Context::current().scope(async move {
            let answer = |call| answer(&context, &filled, call);
            run(calls, answer, replies, stopped, TIME_SLICE).await;
        }),
    );
    spawn_in(&mut tasks, async move {
        loop {
            tokio::time::sleep(UNREAD_INTERVAL).await;
            watched.end_if_unread();
        }
    });
    outbox.into_replies(tasks)
}

/// The replies that the transport has not taken yet. The transport does not poll a stream whose client does not read,
/// so a separate task has to notice that, and free the replies.
#[derive(Clone)]
struct Outbox(Arc<Mutex<OutboxState>>);

struct OutboxState {
    replies: Replies,
    /// The memory of the replies.
    charge: Charge,
    /// The numbers of replies that were added, and that the transport has taken.
    answered: u64,
    taken: u64,
    /// Whether replies waited at the last check, and none was taken since.
    is_stalled: bool,
}

impl Outbox {
    fn new(replies: Replies, charge: Charge) -> Self {
        Self(Arc::new(Mutex::new(OutboxState { replies, charge, answered: 0, taken: 0, is_stalled: false })))
    }

    /// Counts a reply that is to be sent. Returns it, or a refusal in its place if the connection has no room for it.
    fn add(&self, mut reply: StreamReply) -> StreamReply {
        let mut state = self.0.lock();
        let bytes = reply.encoded_len() as u64;
        state.answered += 1;
        if bytes <= CALL_BYTES {
            state.charge.force_grow(bytes);
        } else if let Err(refusal) = state.charge.grow(bytes) {
            reply.outcome = Some(failure(&Refusal::reply_dropped(refusal).into()));
            state.charge.force_grow(reply.encoded_len() as u64);
        }
        reply
    }

    /// Runs periodically. Replaces all replies by an error if some were waiting at the last check, and none was taken
    /// since.
    fn end_if_unread(&self) {
        let mut state = self.0.lock();
        if state.is_stalled {
            let seconds = UNREAD_INTERVAL.as_secs();
            let message = format!("no reply was read for {seconds} s: the calls without one may have been applied");
            state.replies = stream::iter([Err(Refusal::new(Cause::Deadline, message).into())]).boxed();
            state.charge.shrink(u64::MAX);
        }
        state.is_stalled = state.answered > state.taken;
    }

    /// The stream for the transport. `tasks` end when it is dropped.
    fn into_replies(self, tasks: JoinSet<()>) -> Replies {
        Box::pin(stream::poll_fn(move |context| {
            let _owned = &tasks;
            let mut state = self.0.lock();
            let reply = std::task::ready!(state.replies.poll_next_unpin(context));
            if let Some(Ok(reply)) = &reply {
                state.charge.shrink(reply.encoded_len() as u64);
            }
            state.taken += 1;
            state.is_stalled = false;
            Poll::Ready(reply)
        }))
    }
}

/// Reads calls while there is room, and answers every call that it has read, unless the client is gone.
async fn run<'a, F: Future<Output = CallEnd<'a>>>(
    mut calls: impl Stream<Item = Result<StreamCall, Status>> + Unpin,
    answer: impl Fn(StreamCall) -> F,
    replies: mpsc::Sender<Batch>,
    mut stopped: ShutdownReceiver,
    time_slice: Duration,
) {
    let mut running = FuturesUnordered::new();
    let mut running_bytes = 0;
    let mut waiting = FuturesUnordered::new();
    let mut ready = Batch::new();
    let mut ready_bytes = 0;
    let mut stopped = pin!(stopped.changed());
    let mut client_gone = pin!(replies.closed());
    // Set once no more calls are read, to the status with which the stream ends after the remaining replies.
    let mut end: Option<Result<(), Status>> = None;
    // Since when this task has been reading calls without giving up the thread.
    let mut busy_since: Option<Instant> = None;
    while end.is_none() || !running.is_empty() || !waiting.is_empty() || !ready.is_empty() {
        let has_room = running.len() + ready.len() < CALLS_MAX && running_bytes + ready_bytes < BYTES_MAX;
        tokio::select! {
            biased;
            // Without `unconstrained`, tokio's budget would interrupt a large batch, and its other calls would be
            // polled in vain.
            Some((call_end, bytes)) = unconstrained(running.next()) => {
                running_bytes -= bytes;
                match call_end {
                    CallEnd::Replied(reply) => {
                        ready_bytes += StreamReply::encoded_len(&reply);
                        ready.push(Ok(reply));
                    }
                    CallEnd::Waits(reply) => waiting.push(reply),
                }
            }
            Some(reply) = waiting.next() => {
                ready_bytes += StreamReply::encoded_len(&reply);
                ready.push(Ok(reply));
            }
            Ok(permit) = replies.reserve(), if !ready.is_empty() => {
                permit.send(std::mem::take(&mut ready));
                ready_bytes = 0;
            }
            _ = &mut stopped, if end.is_none() => {
                let message = "this host is stopping: send the calls that have no reply to another host";
                end = Some(Err(Refusal::new(Cause::StartingOrStopping, message).into()));
            }
            call = calls.next(), if end.is_none() && has_room => match call {
                Some(Ok(call)) => {
                    let bytes = counted_bytes(&call);
                    running_bytes += bytes;
                    running.push(answer(call).map(move |call_end| (call_end, bytes)));
                    if busy_since.get_or_insert_with(Instant::now).elapsed() >= time_slice {
                        yield_now().await;
                        busy_since = Some(Instant::now());
                    }
                }
                Some(Err(status)) => end = Some(Err(oversize(&status).unwrap_or(status))),
                None => end = Some(Ok(())),
            },
            () = &mut client_gone => return,
            // This branch never completes. It is polled only if nothing else is ready, when the task gives up the
            // thread.
            () = poll_fn(|_| { busy_since = None; Poll::<()>::Pending }) => {}
        }
    }
    if let Some(Err(status)) = end {
        // The client may be gone.
        let _ = replies.send(vec![Err(status)]).await;
    }
}

/// The size with which a running call counts against [`BYTES_MAX`].
fn counted_bytes(call: &StreamCall) -> usize {
    call.encoded_len().max(if matches!(call.call, Some(Call::Read(_))) { READ_BYTES } else { 0 })
}

/// Runs a call, and counts its reply in the `outbox`.
async fn answer<'a>(context: &'a StreamContext, outbox: &'a Outbox, call: StreamCall) -> CallEnd<'a> {
    let StreamCall { id, timeout_ms, call } = call;
    let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()));
    let is_write = matches!(call, Some(Call::Write(_)));
    let reply = move |answer: Result<CallReply, Status>| {
        if is_write && let Ok(reply) = &answer {
            own_writes::record(context.memory.account(), reply);
        }
        let outcome = answer.map_or_else(|status| failure(&status), Outcome::Reply);
        outbox.add(StreamReply { id, outcome: Some(outcome) })
    };
    let BegunCall { mut answer, grant, charge } = match execute_call(context, call, timeout).await {
        Ok(begun) => begun,
        Err(status) => return CallEnd::Replied(reply(Err(status))),
    };
    // Only the other host knows whether a forwarded call waits, so this takes a slow one to do so.
    if let Answer::Forwarded(forwarded) = &mut answer
        && let Ok(ended) = tokio::time::timeout(FORWARDED_WAIT_AFTER, forwarded).await
    {
        return CallEnd::Replied(reply(grant.release(context, ended).await));
    }
    if let Answer::Reply(answer) = answer {
        return CallEnd::Replied(reply(Ok(answer)));
    }
    let is_forwarded = matches!(answer, Answer::Forwarded(_));
    let seat = context.waiting_seats.try_acquire().ok();
    let has_seat = seat.is_some();
    if !has_seat && !is_forwarded {
        let message = format!("{WAITING_MAX} calls of this stream are waiting, which is the most: use another stream");
        return CallEnd::Replied(reply(Err(Refusal::new(Cause::Overloaded, message).with_unknown_outcome().into())));
    }
    let replied = Box::pin(async move {
        let _counted = (seat, charge);
        reply(grant.release(context, answer.finish(&context.subscriptions).await).await)
    });
    if has_seat { CallEnd::Waits(replied) } else { CallEnd::Replied(replied.await) }
}

/// A call that has passed its checks.
struct BegunCall {
    answer: Answer,
    grant: CallGrant,
    /// Counts the call for its connection.
    charge: Charge,
}

/// What the caller of a call was allowed when the call began.
struct CallGrant {
    machine: String,
    permission: Permission,
    caller: Option<Caller>,
}

impl CallGrant {
    /// The result for the client. After a wait, it gets the machine's answer only if it may still make that call.
    async fn release(self, context: &StreamContext, answer: FinalAnswer) -> Result<CallReply, Status> {
        if answer.has_waited {
            Box::pin(self.check_again(context)).await.map_err(Refusal::with_unknown_outcome)?;
        }
        answer.result
    }

    async fn check_again(self, context: &StreamContext) -> Result<(), Refusal> {
        let who = current_caller(context).await?;
        if who.authorize_call(&context.machines.host, self.permission, &self.machine)? == self.caller {
            return Ok(());
        }
        Err(Refusal::new(Cause::Resume, "the caller's roles have changed while the call waited: try again"))
    }
}

/// Who the stream's credentials prove the client to be now.
async fn current_caller(context: &StreamContext) -> Result<Who, Refusal> {
    match &context.renewal {
        Some(renewal) => renewal.who().await,
        None => Ok(Who::ANONYMOUS),
    }
}

fn failure(status: &Status) -> Outcome {
    Outcome::Failure(call_failure(status))
}

/// Checks one call of a stream, and runs it here or forwards it to another host.
async fn execute_call(
    context: &StreamContext,
    call: Option<Call>,
    timeout: Option<Duration>,
) -> Result<BegunCall, Status> {
    let StreamContext { machines, metadata_machine, memory, .. } = context;
    let mut call = call.ok_or_else(|| Refusal::bad_call("a call of a stream needs `write` or `read`"))?;
    let charge = memory.account().charge(CALL_BYTES + call.encoded_len() as u64)?;
    let (Call::Write(WriteCall { machine, payload, json, .. }) | Call::Read(ReadCall { machine, payload, json, .. })) =
        &mut call;
    if json.is_some() {
        let message = "a call of a stream cannot have `json`: use `payload`, or call ClientRequest or ClientQuery";
        return Err(Refusal::bad_call(message).into());
    }
    if naming::agreed_name(metadata_machine, machine)? != machine {
        metadata_machine.clone_into(machine);
    }
    memory.detach(payload);
    let connection_class = memory.account().connection_class();
    if let Call::Read(read) = &mut call {
        let written = own_writes::newest_index_by_name(memory.account(), &machines.host, &read.machine);
        own_writes::require(read, written);
    }
    let (Call::Write(WriteCall { machine, .. }) | Call::Read(ReadCall { machine, .. })) = &call;
    machines.directory.check_not_quarantined()?;
    let who = current_caller(context).await?;
    let permission = if matches!(call, Call::Write(_)) { Permission::Write } else { Permission::Read };
    let caller = who.authorize_call(&machines.host, permission, machine)?;
    let grant = CallGrant { machine: machine.clone(), permission, caller: caller.clone() };
    let effect = if permission == Permission::Write { Effect::Change } else { Effect::Read };
    if let Some(peer) = forward::target(machines, machine, effect) {
        let answer = forward(machines.clone(), peer, who, connection_class, call, timeout);
        return Ok(BegunCall { answer, grant, charge });
    }
    let terms = CallTerms { caller, timeout, connection_class };
    let answer = match (machines.resolver.resolve_for_calls(machine).await, call) {
        (Ok(calls), Call::Write(write)) => unary::write_or_read(calls, write, &who, terms).await?,
        (Err(refusal), Call::Write(call)) => {
            first_write::write(
                machines,
                UnresolvedWrite { call, refusal, who, is_forwarded: false, timeout, connection_class },
            )
            .boxed()
            .await?
        }
        (calls, Call::Read(read)) => unary::read(calls?, read, terms).await?,
    };
    Ok(BegunCall { answer, grant, charge })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::sync::watch;

    use super::*;
    use telegraft_server_transport::connections::Port;

    /// Offers endless copies of a call, and reads no replies. Returns how many calls begin while none finishes, and how
    /// many have begun when all finish.
    fn begun_without_reading(call: Call, reply_bytes: usize) -> (usize, usize) {
        let begun = Cell::new(0);
        let finished = Cell::new(0);
        let may_finish = watch::Sender::new(false);
        let stop = watch::Sender::new(());
        let reply = CallReply { payload: vec![0; reply_bytes].into(), ..CallReply::default() };
        let answer = |_| async {
            begun.set(begun.get() + 1);
            may_finish.subscribe().wait_for(|may| *may).await.unwrap();
            finished.set(finished.get() + 1);
            CallEnd::Replied(StreamReply { id: 0, outcome: Some(Outcome::Reply(reply.clone())) })
        };
        let calls = stream::repeat(Ok(StreamCall { call: Some(call), ..StreamCall::default() }));
        let (replies, unread) = mpsc::channel(1);
        let mut task = pin!(run(calls, answer, replies, stop.subscribe(), Duration::MAX));
        assert!(task.as_mut().now_or_never().is_none());
        let at_once = begun.get();
        may_finish.send_replace(true);
        assert!(task.as_mut().now_or_never().is_none());
        assert_eq!(finished.get(), begun.get(), "calls finish although their replies are not read");
        assert_eq!(unread.len(), 1);
        drop(unread);
        assert!(task.now_or_never().is_some(), "the client is gone");
        (at_once, begun.get())
    }

    #[test]
    fn a_stream_is_read_only_while_it_has_room() {
        let write = |bytes| Call::Write(WriteCall { payload: vec![0; bytes].into(), ..WriteCall::default() });
        assert_eq!(begun_without_reading(write(1), 1), (CALLS_MAX, 2 * CALLS_MAX));
        assert_eq!(begun_without_reading(write(1 << 20), 1), (16, 16 + CALLS_MAX));
        assert_eq!(begun_without_reading(Call::Read(ReadCall::default()), 1 << 20), (128, 128 + 16));
    }

    #[test]
    fn reading_pauses_when_the_turn_is_over() {
        let read = Cell::new(0);
        let stop = watch::Sender::new(());
        let (replies, _unread) = mpsc::channel(1);
        let calls = stream::repeat(Ok(StreamCall::default())).inspect(|_| read.set(read.get() + 1));
        run(calls, |_| std::future::pending(), replies, stop.subscribe(), Duration::ZERO).now_or_never();
        assert_eq!(read.get(), 1);
    }

    #[test]
    fn a_stream_ends_only_if_waiting_replies_stay_unread() {
        let charge = Port::new("client", 1).new_account().empty_charge();
        let outbox = Outbox::new(stream::repeat(Ok(StreamReply::default())).boxed(), charge);
        let mut replies = outbox.clone().into_replies(JoinSet::new());
        for (answered, checks, continues) in [(0, 3, true), (9, 1, true), (9, 1, true), (9, 2, false)] {
            outbox.0.lock().answered = answered;
            (0..checks).for_each(|_| outbox.end_if_unread());
            assert_eq!(replies.next().now_or_never().flatten().unwrap().is_ok(), continues);
        }
    }
}
