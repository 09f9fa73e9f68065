//! Many calls in one gRPC stream (`docs/clients/streams.md`). Matches replies with their callers.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use telegraft_proto::v1::{
    CallReply, StreamCall, stream_call::Call, stream_reply::Outcome, telegraft_client::TelegraftClient,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, transport::Channel};

use crate::error::{Applied, Error};

/// Maximum number of calls that wait for the transport. Further callers wait for a place.
const UNSENT_MAX: usize = 1_024;

/// One stream to one host. It is canceled when it is dropped.
pub(crate) struct Stream {
    unsent: mpsc::Sender<StreamCall>,
    callers: Callers,
    task: JoinHandle<()>,
}

#[derive(Clone, Default)]
struct Callers(Arc<Mutex<PendingCalls>>);

#[derive(Default)]
struct PendingCalls {
    by_id: HashMap<u64, oneshot::Sender<Result<CallReply, Error>>>,
    last_id: u64,
    /// Why the stream has ended.
    end: Option<Error>,
}

/// A caller's entry among the pending calls, with its id. Dropping it removes the entry, also if the call is canceled.
struct CallerGuard<'a>(&'a Callers, u64);

impl Drop for CallerGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().by_id.remove(&self.1);
    }
}

type Calls = ReceiverStream<StreamCall>;

impl Stream {
    pub fn open(service: TelegraftClient<Channel>, request: impl FnOnce(Calls) -> Request<Calls>) -> Self {
        let (unsent, calls) = mpsc::channel(UNSENT_MAX);
        let callers = Callers::default();
        let task = tokio::spawn(callers.clone().serve(service, request(ReceiverStream::new(calls))));
        Self { unsent, callers, task }
    }

    pub fn has_ended(&self) -> bool {
        self.callers.lock().end.is_some()
    }

    pub async fn send(&self, call: Call, deadline: Instant) -> Result<CallReply, Error> {
        let (caller, reply) = oneshot::channel();
        let guard = self.callers.add(caller)?;
        // If the transport takes no more calls, the task is about to say why.
        if let Ok(slot) = self.unsent.reserve().await {
            let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis().max(1);
            slot.send(StreamCall {
                id: guard.1,
                timeout_ms: timeout_ms.try_into().unwrap_or(u32::MAX),
                call: Some(call),
            });
        }
        reply.await.unwrap_or_else(|_| Err(stream_ended_error()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Callers {
    fn lock(&self) -> MutexGuard<'_, PendingCalls> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, caller: oneshot::Sender<Result<CallReply, Error>>) -> Result<CallerGuard<'_>, Error> {
        let mut waiting = self.lock();
        if let Some(end) = &waiting.end {
            return Err(end.clone());
        }
        waiting.last_id += 1;
        let id = waiting.last_id;
        waiting.by_id.insert(id, caller);
        Ok(CallerGuard(self, id))
    }

    /// The stream's task: delivers replies until the stream ends, and then fails all calls that are still pending.
    async fn serve(self, service: TelegraftClient<Channel>, request: Request<Calls>) {
        // The status is about the stream. It does not tell what has become of a call without a reply.
        let end = match self.deliver(service, request).await {
            Ok(()) => stream_ended_error(),
            Err(status) => Error { applied: Applied::Unknown, ..Error::from_status(&status) },
        };
        let mut waiting = self.lock();
        for (_, caller) in waiting.by_id.drain() {
            let _ = caller.send(Err(end.clone()));
        }
        waiting.end = Some(end);
    }

    async fn deliver(&self, mut service: TelegraftClient<Channel>, request: Request<Calls>) -> Result<(), Status> {
        let mut replies = service.client_stream(request).await?.into_inner();
        while let Some(reply) = replies.message().await? {
            let outcome = match reply.outcome {
                Some(Outcome::Reply(reply)) => Ok(reply),
                Some(Outcome::Failure(failure)) => Err(Error::from_call_failure(failure)),
                None => return Err(Status::internal("a reply of the stream has no outcome")),
            };
            if let Some(caller) = self.lock().by_id.remove(&reply.id) {
                let _ = caller.send(outcome);
            }
        }
        Ok(())
    }
}

pub(crate) fn stream_ended_error() -> Error {
    Error::new(Code::Unavailable, "the stream has ended", Applied::Unknown)
}
