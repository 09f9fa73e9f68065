//! A stream of a module's own service, on a host that has the machine (docs/modules/streams.md). Owns the order of its
//! steps, its cursor, and when it ends.
//!
//! The stream has no task. The transport polls the response's body only while the client reads, and only then do steps
//! run. So a slow client holds one step's messages and the cursor, and nothing queues up.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use http::HeaderMap;
use http_body::Frame;
use prost::Message as _;
use telegraft_directory::Permission;
use telegraft_machine::{HISTORY_KEPT, HistoryEvent, LiveDigest, Read};
use telegraft_ports::Outcome;
use telegraft_proto::{
    ON_STREAM,
    internal::Caller,
    v1::{StreamStep, StreamStepResult, stream_step::Kind},
};
use telegraft_raft::Index;
use telegraft_server_access::who::Who;
use telegraft_server_base::{
    admission::memory::Charge,
    refusal::{AppliedStatus, Cause, Refusal},
};
use telegraft_server_cluster::machines::{
    Machines,
    resolved::ResolvedMachine,
    stream_steps::{StepCall, StepSession},
};
use telegraft_server_events::subscriptions::{Subscriptions, live::LiveStream};
use telegraft_server_member::calling::refusals;
use telegraft_server_replica::routing::reads::read_blocking;
use telegraft_server_transport::listen::ShutdownReceiver;
use telegraft_wasm::Method;
use tonic::{Code, Response, Status, metadata::MetadataValue};

use crate::{
    codec::{
        frames::{PLAIN, put_frame},
        metadata::{POSITION_METADATA, STREAM_WRITES},
    },
    events::subscriptions::SubscriptionBody,
    own_writes,
    request::oversize,
};

/// Number of silent polls after which each further one comes after a pause. A client that reads nothing does not hold
/// them back, so a module whose cursor never rests would keep a thread busy.
const SILENT_POLLS_MAX: u32 = 1_000;
const SILENT_POLL_PAUSE: Duration = Duration::from_millis(100);

/// The client's messages.
pub type Requests = stream::BoxStream<'static, Result<Bytes, Status>>;

/// What a stream is called for, and by whom.
pub struct StreamTerms {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Their live reads.
    pub subscriptions: Arc<Subscriptions>,
    /// The name by which the client has called the machine.
    pub machine: String,
    /// The origin of that machine.
    pub origin: String,
    /// The method, as the module declared it when the stream began.
    pub method: Method,
    /// The index at which the module of the last step was activated.
    pub activated_index: Index,
    /// The caller.
    pub who: Who,
    /// The client's deadline.
    pub deadline: Option<Instant>,
}

/// What a stream does next.
enum StreamEvent {
    /// Run a step for a message, or for the end of the client's messages.
    Step(Kind, Bytes),
    /// A poll has a new result, in the state at this index.
    Polled(Index, Outcome),
    /// A poll has nothing new.
    Unchanged,
}

/// The live read that polls with the present cursor.
#[derive(Default)]
struct Poll {
    /// `None` until the read is live, and after each step for a message.
    live: Option<LiveStream>,
    /// The digest of its last result with this cursor. The same result does not count twice.
    last_result: Option<LiveDigest>,
    /// Whether it must run before the client's next message, so that a busy client cannot keep it from running.
    is_due: bool,
}

struct ModuleStream {
    terms: StreamTerms,
    /// `None` when the client has sent its last message.
    requests: Option<Requests>,
    session: StepSession,
    cursor: Bytes,
    /// Counts the cursor for the client's connection.
    cursor_charge: Charge,
    /// `None` if the module does not poll.
    poll: Option<Poll>,
    /// The index of the newest state that a step has seen. No later step sees an older one.
    index: Index,
    is_finished: bool,
    has_replied: bool,
    /// Whether a step has been applied as a write.
    has_written: bool,
    /// Number of polls in a row that have moved the cursor, but have seen no new entry and sent nothing.
    silent_polls: u32,
}

/// The response to a stream, which has the form of a subscription's, so that `events::delivery` treats it like one.
/// The first step sees at least the entry `min_index`. `charge` is an empty one of the client's connection.
pub fn respond(
    terms: StreamTerms,
    requests: Requests,
    min_index: Index,
    charge: Charge,
    stopped: ShutdownReceiver,
) -> Response<Bytes> {
    let writes = !terms.method.query;
    let module_stream = ModuleStream {
        terms,
        requests: Some(requests),
        session: StepSession::default(),
        cursor: Bytes::new(),
        cursor_charge: charge,
        poll: None,
        index: min_index,
        is_finished: false,
        has_replied: false,
        has_written: false,
        silent_polls: 0,
    };
    let next = move |state: Option<(ModuleStream, ShutdownReceiver)>| async move {
        let (mut module_stream, mut stopped) = state?;
        let deadline = module_stream.terms.deadline;
        let messages = tokio::select! {
            biased;
            refusal = until_interrupted(&mut stopped, deadline) => {
                Err(if writes { refusal.with_applied(AppliedStatus::Unknown) } else { refusal }.into())
            }
            messages = module_stream.next_messages() => messages,
        };
        Some(match messages {
            Ok(Some(messages)) => (Frame::data(messages), Some((module_stream, stopped))),
            Ok(None) => (trailers(&Status::ok("")), None),
            // What a failure says about its own step does not hold for the earlier ones.
            Err(status) if module_stream.has_written => {
                (trailers(&refusals::from_status(&status).with_applied(AppliedStatus::Unknown).into()), None)
            }
            Err(status) => (trailers(&status), None),
        })
    };
    let mut response = Response::new(Bytes::new());
    response.metadata_mut().insert(POSITION_METADATA, min_index.into());
    if writes {
        response.metadata_mut().insert(STREAM_WRITES, MetadataValue::from_static("1"));
    }
    response.extensions_mut().insert(SubscriptionBody::new(stream::unfold(Some((module_stream, stopped)), next)));
    response
}

/// Waits until the host stops, or the client's deadline passes.
async fn until_interrupted(stopped: &mut ShutdownReceiver, deadline: Option<Instant>) -> Refusal {
    let at_deadline = async {
        match deadline {
            Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = stopped.changed() => stream_ended(Cause::StartingOrStopping, "this host is stopping"),
        () = at_deadline => Refusal::new(Cause::Deadline, "the stream has reached the deadline of its call"),
    }
}

/// The refusal that ends a stream which the client can begin again. `why` completes "the stream ends because …".
fn stream_ended(cause: Cause, why: &str) -> Refusal {
    Refusal::new(cause, format!("the stream ends because {why}: call it again, at any host"))
}

/// The refusal that ends a stream whose module has not sent exactly one reply, although its method has one. The steps
/// so far stay applied.
fn wrong_reply_count(what: &str) -> Refusal {
    let message = format!("the module has sent {what}, but its method has exactly one reply");
    Refusal::new(Cause::Rejected(Code::Internal), message).with_applied(AppliedStatus::Unknown)
}

/// The frame that ends a stream.
fn trailers(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    // Only metadata that these statuses do not have could fail.
    let _ = status.add_header(&mut trailers);
    Frame::trailers(trailers)
}

impl StreamTerms {
    /// The permission that the stream's caller needs.
    pub fn permission(&self) -> Permission {
        if self.method.query { Permission::Read } else { Permission::Write }
    }

    /// Finds the machine and checks the caller for one step, as for a call of its own. A stream that waits for its
    /// client holds no machine, so it keeps none from being rebuilt or moved.
    async fn prepare_step(&mut self) -> Result<(ResolvedMachine, Option<Caller>), Refusal> {
        let caller = self.who.authorize_call(&self.machines.host, self.permission(), &self.machine)?;
        let machine = self.machines.resolver.resolve_for_calls(&self.machine).await?;
        if machine.origin != self.origin {
            return Err(stream_ended(Cause::Resume, "the machine was replaced"));
        }
        let form =
            |method: &Method| [method.query, method.streams_requests, method.streams_replies, method.runs_in_steps()];
        let active = machine.reader.active();
        if active.and_then(|active| active.service.method(&self.method.name).map(form)) != Some(form(&self.method)) {
            return Err(stream_ended(Cause::Resume, "the active module no longer has its method in this form"));
        }
        self.check_not_rolled_back(&machine)?;
        Ok((machine, caller))
    }

    /// Ends the stream if a rollback has come since its last step. The cursor may describe writes that are gone now.
    fn check_not_rolled_back(&mut self, machine: &ResolvedMachine) -> Result<(), Refusal> {
        let activated_index = machine.reader.active().map_or(0, |active| active.record.activated_index);
        let before = std::mem::replace(&mut self.activated_index, activated_index);
        if before == activated_index {
            return Ok(());
        }
        let history = read_blocking(|| machine.reader.history(HISTORY_KEPT as usize))?;
        if history.iter().any(|line| line.index > before && line.what == HistoryEvent::RolledBack.as_str()) {
            return Err(stream_ended(Cause::Resume, "its module was rolled back"));
        }
        Ok(())
    }
}

impl ModuleStream {
    /// Runs steps until one has messages, and returns these as frames. `None` when the stream has ended well.
    async fn next_messages(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.is_finished && (self.requests.is_some() || self.poll.is_some()) {
            let (index, result) = match self.next_event().await? {
                StreamEvent::Step(kind, message) => Box::pin(self.run_step(kind, message)).await?,
                StreamEvent::Polled(index, outcome) => {
                    // Another module may have answered the poll.
                    Box::pin(self.terms.prepare_step()).await?;
                    (index, outcome.map_err(Refusal::rejected)?)
                }
                StreamEvent::Unchanged => continue,
            };
            self.silent_polls = if index > self.index { 0 } else { self.silent_polls.saturating_add(1) };
            let messages = self.take_result(index, result)?;
            if !messages.is_empty() {
                self.silent_polls = 0;
                return Ok(Some(messages));
            }
        }
        if !self.has_replied && !self.terms.method.streams_replies {
            return Err(wrong_reply_count("no message").into());
        }
        Ok(None)
    }

    /// Waits for the client's next message, or for a result of the poll.
    async fn next_event(&mut self) -> Result<StreamEvent, Status> {
        if self.poll.as_ref().is_some_and(|poll| poll.live.is_none()) {
            if self.silent_polls > SILENT_POLLS_MAX {
                tokio::time::sleep(SILENT_POLL_PAUSE).await;
            }
            Box::pin(self.begin_poll()).await?;
        }
        let Self { requests, poll, .. } = self;
        let is_poll_due = poll.as_ref().is_some_and(|poll| poll.is_due);
        let request = async {
            match requests {
                Some(requests) if !is_poll_due => requests.next().await,
                _ => std::future::pending().await,
            }
        };
        let polled = async {
            match poll {
                Some(poll) => poll.next().await,
                None => std::future::pending().await,
            }
        };
        let request = tokio::select! {
            biased;
            request = request => request.transpose().map_err(|status| oversize(&status).unwrap_or(status))?,
            event = polled => return Ok(event?),
        };
        if request.is_none() || !self.terms.method.streams_requests {
            self.requests = None;
        }
        Ok(request
            .map_or(StreamEvent::Step(Kind::End, Bytes::new()), |message| StreamEvent::Step(Kind::Message, message)))
    }

    /// Makes the poll with the present cursor a live read.
    async fn begin_poll(&mut self) -> Result<(), Refusal> {
        let (machine, caller) = self.terms.prepare_step().await?;
        let payload = self.step(Kind::Poll, Bytes::new()).encode_to_vec().into();
        let read = Read { method: ON_STREAM.to_owned(), payload, caller };
        let Some(poll) = &mut self.poll else { return Ok(()) };
        let subscriptions = &self.terms.subscriptions;
        poll.live = Some(LiveStream::of_read(machine, subscriptions, read, poll.last_result, self.index).await?);
        Ok(())
    }

    /// Runs the step for a message of the client, or for the end of its messages.
    async fn run_step(&mut self, kind: Kind, message: Bytes) -> Result<(Index, Bytes), Refusal> {
        self.silent_polls = 0;
        // A result that the live read has found meanwhile would be older than this step.
        if let Some(poll) = &mut self.poll {
            poll.live = None;
            poll.is_due = true;
        }
        let (machine, caller) = self.terms.prepare_step().await?;
        let connection_class = self.cursor_charge.account().connection_class();
        let call = StepCall { step: self.step(kind, message), caller, connection_class };
        if self.terms.method.query {
            return machine.read_step(call, self.index).await;
        }
        let (index, result) = machine.write_step(call, &mut self.session).await?;
        self.has_written = true;
        own_writes::record_index(self.cursor_charge.account(), &self.terms.origin, index);
        Ok((index, result))
    }

    fn step(&self, kind: Kind, message: Bytes) -> StreamStep {
        StreamStep { method: self.terms.method.name.clone(), kind: kind.into(), message, cursor: self.cursor.clone() }
    }

    /// Does what the result of a step says, and returns its messages as frames.
    fn take_result(&mut self, index: Index, encoded: Bytes) -> Result<Bytes, Refusal> {
        let result = StreamStepResult::decode(encoded).map_err(|error| Refusal::undecodable("the module's", error))?;
        self.index = self.index.max(index);
        self.is_finished = result.finishes;
        if !self.terms.method.streams_replies && !result.messages.is_empty() {
            if result.messages.len() > 1 {
                return Err(wrong_reply_count("several messages"));
            }
            self.has_replied = true;
            self.is_finished = true;
        }
        let mut poll = self.poll.take().unwrap_or(Poll { is_due: true, ..Poll::default() });
        if result.cursor != self.cursor {
            self.cursor_charge.shrink(self.cursor.len() as u64);
            self.cursor_charge.grow(result.cursor.len() as u64)?;
            // A slice would keep the step's messages in memory for as long as the stream waits.
            self.cursor = Bytes::copy_from_slice(&result.cursor);
            poll = Poll { is_due: poll.is_due, ..Poll::default() };
        }
        self.poll = result.polls.then_some(poll);
        let mut frames = BytesMut::new();
        result.messages.iter().for_each(|message| put_frame(&mut frames, PLAIN, &[message]));
        Ok(frames.freeze())
    }
}

impl Poll {
    /// Waits until the live read has run. Dropping the future loses nothing.
    async fn next(&mut self) -> Result<StreamEvent, Refusal> {
        let Some(live) = &mut self.live else { return Ok(StreamEvent::Unchanged) };
        let mut results = live.next().await?;
        self.is_due = false;
        let Some((_, digest, outcome)) = results.update.results.pop() else { return Ok(StreamEvent::Unchanged) };
        self.last_result = Some(digest);
        Ok(StreamEvent::Polled(results.update.index, outcome))
    }
}
