//! A unary write or read at a machine on this host, whichever service it came by, up to its reply. Owns what happens
//! when the module puts off its answer: the call then waits as a live read (docs/modules/waiting.md).

use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use telegraft_directory::Permission;
use telegraft_machine::Read;
use telegraft_proto::{
    internal::{Call, Caller},
    v1::{CallReply, Consistency, ReadCall, WriteCall},
};
use telegraft_raft::Index;
use telegraft_server_access::who::Who;
use telegraft_server_base::{
    admission::memory::ConnectionClass,
    refusal::{AppliedStatus, Cause, Refusal},
};
use telegraft_server_cluster::machines::{calls::module_changed, resolved::ResolvedMachine};
use telegraft_server_events::subscriptions::{Subscriptions, live::LiveStream};
use tonic::{Code, Response, Status, metadata::MetadataValue};

use crate::codec::metadata::WAITED;

/// Who makes a call, and on which terms.
#[derive(Clone)]
pub struct CallTerms {
    /// The caller, as the module sees it.
    pub caller: Option<Caller>,
    /// The caller's time limit.
    pub timeout: Option<Duration>,
    /// The class of its client's connection, which decides how early the machine's queue refuses it.
    pub connection_class: ConnectionClass,
}

/// What a machine has made of a call.
pub enum Answer {
    /// The call has its reply.
    Reply(CallReply),
    /// The module has put off the reply.
    Waiting(Box<WaitingCall>),
    /// Another host is to answer, where the call may wait too.
    Forwarded(BoxFuture<'static, FinalAnswer>),
}

impl Answer {
    /// Waits until the call has ended.
    pub async fn finish(self, subscriptions: &Subscriptions) -> FinalAnswer {
        match self {
            Self::Reply(reply) => FinalAnswer { result: Ok(reply), has_waited: false },
            Self::Waiting(call) => {
                let result = Box::pin(call.until_answered(subscriptions)).await;
                FinalAnswer { result: result.map_err(Status::from), has_waited: true }
            }
            Self::Forwarded(answer) => answer.await,
        }
    }
}

/// How a call has ended.
pub struct FinalAnswer {
    /// Its reply or its failure.
    pub result: Result<CallReply, Status>,
    /// Whether it has waited. Its caller's credentials must then be checked again before it gets the result.
    pub has_waited: bool,
}

impl FinalAnswer {
    /// The answer that another host has sent.
    pub fn from_response(response: Result<Response<CallReply>, Status>) -> Self {
        let metadata = response.as_ref().map_or_else(Status::metadata, Response::metadata);
        Self { has_waited: metadata.contains_key(WAITED), result: response.map(Response::into_inner) }
    }

    /// The answer for the client, whose reply `encode` turns into a response.
    pub fn into_response<T>(self, encode: impl FnOnce(CallReply) -> Response<T>) -> Result<Response<T>, Status> {
        let mut response = self.result.map(encode);
        if self.has_waited {
            let metadata = response.as_mut().map_or_else(Status::metadata_mut, Response::metadata_mut);
            metadata.insert(WAITED, MetadataValue::from_static("1"));
        }
        response
    }
}

/// A call whose reply is the first result of a read that does not wait.
pub struct WaitingCall {
    machine: ResolvedMachine,
    read: Read,
    /// The index of the write that has named the read; `None` if the client has called the read itself.
    written_at: Option<Index>,
    /// The client's own deadline. `requests.timeout_max` does not limit the wait.
    deadline: Option<Instant>,
}

/// Has a write applied. If its method only reads, runs it as a linearizable read instead, which takes no log entry.
pub async fn write_or_read(
    machine: ResolvedMachine,
    call: WriteCall,
    who: &Who,
    terms: CallTerms,
) -> Result<Answer, Refusal> {
    match is_read(&machine, &call.method) {
        Some(false) => write(machine, call, terms).await,
        Some(true) => Box::pin(read_linearizably(machine, call, who, terms)).await,
        None => Box::pin(call_unknown_method(machine, call, who, terms)).await,
    }
}

/// Whether a method only reads; `None` if the active module of this replica does not declare it.
fn is_read(machine: &ResolvedMachine, method: &str) -> Option<bool> {
    machine.reader.active()?.is_query(method)
}

/// Calls a method that this replica does not know. The log decides about it first: the module may declare no service,
/// or the session may have the reply of an earlier module. But the method may also be a read of a module that this
/// replica has not activated yet.
async fn call_unknown_method(
    machine: ResolvedMachine,
    call: WriteCall,
    who: &Who,
    terms: CallTerms,
) -> Result<Answer, Refusal> {
    let refusal = match write(machine.clone(), call.clone(), terms.clone()).await {
        Err(refusal) if refusal.cause == Cause::Rejected(Code::Unimplemented) => refusal,
        answer => return answer,
    };
    machine.catch_up(terms.timeout).await?;
    if is_read(&machine, &call.method) == Some(true) {
        return read_linearizably(machine, call, who, terms).await;
    }
    Err(refusal)
}

/// Runs a read that was sent as a write. Its session is ignored, because a read may run any number of times.
async fn read_linearizably(
    machine: ResolvedMachine,
    call: WriteCall,
    who: &Who,
    terms: CallTerms,
) -> Result<Answer, Refusal> {
    // A custom role may write without reading.
    let caller = who.authorize_methods(&machine.host, Permission::Read, &call.machine, [call.method.as_str()])?;
    let call = ReadCall {
        machine: call.machine,
        method: call.method,
        payload: call.payload,
        origin: call.origin,
        consistency: Consistency::Linearizable.into(),
        ..ReadCall::default()
    };
    read(machine, call, CallTerms { caller, ..terms }).await
}

/// Has a write applied.
pub async fn write(machine: ResolvedMachine, call: WriteCall, terms: CallTerms) -> Result<Answer, Refusal> {
    let CallTerms { caller, timeout, connection_class } = terms;
    let deadline = client_deadline(timeout);
    let refusal = match machine.write(call, caller.clone(), timeout, connection_class).await {
        Ok(reply) => return Ok(Answer::Reply(reply)),
        Err(refusal) => refusal,
    };
    let Some(Call { method, payload }) = refusal.awaited_read() else { return Err(refusal) };
    let read = Read { method, payload, caller };
    Ok(Answer::Waiting(Box::new(WaitingCall { machine, read, written_at: refusal.index(), deadline })))
}

/// Runs a read.
pub async fn read(machine: ResolvedMachine, call: ReadCall, terms: CallTerms) -> Result<Answer, Refusal> {
    let CallTerms { caller, timeout, connection_class } = terms;
    let deadline = client_deadline(timeout);
    let copy_of_read = || Read { method: call.method.clone(), payload: call.payload.clone(), caller: caller.clone() };
    let read = machine.reader.active().is_some_and(|active| active.may_wait).then(copy_of_read);
    match machine.read(call, caller, timeout, connection_class).await {
        Ok(reply) => Ok(Answer::Reply(reply)),
        Err(refusal) if refusal.is_not_yet() => {
            let read = read.ok_or_else(module_changed)?;
            Ok(Answer::Waiting(Box::new(WaitingCall { machine, read, written_at: None, deadline })))
        }
        Err(refusal) => Err(refusal),
    }
}

/// The end of a client's time limit.
pub fn client_deadline(timeout: Option<Duration>) -> Option<Instant> {
    timeout.and_then(|time| Instant::now().checked_add(time))
}

impl WaitingCall {
    /// Waits for the reply, until the client's deadline.
    async fn until_answered(self, subscriptions: &Subscriptions) -> Result<CallReply, Refusal> {
        let Self { machine, read, written_at, deadline } = self;
        let answer = first_answer(machine, subscriptions, read, written_at.unwrap_or(0));
        let answer = match deadline {
            None => answer.await,
            Some(deadline) => tokio::time::timeout_at(deadline.into(), answer).await.unwrap_or_else(|_| {
                Err(Refusal::new(Cause::Deadline, "the deadline passed while the module had no answer yet"))
            }),
        };
        answer.map_err(with_advice_for_waits).map_err(|refusal| match (written_at, &refusal.cause) {
            (None, _) => refusal,
            (Some(_), Cause::Rejected(_)) => refusal.with_applied(AppliedStatus::Yes),
            // The write was applied, but clients take `yes` as final. With `unknown`, they repeat the write in its
            // session, and so wait again.
            (Some(_), _) => refusal.with_unknown_outcome(),
        })
    }
}

/// Replaces the message with which live reads end, which tells a subscriber to resume at its position.
fn with_advice_for_waits(refusal: Refusal) -> Refusal {
    let why = match refusal.cause {
        Cause::StartingOrStopping => "this host or its replica is stopping",
        Cause::NoLeader | Cause::NotCaughtUp => "this host cannot keep its replica current",
        Cause::Resume => "the machine has lost its name",
        _ => return refusal,
    };
    Refusal { message: format!("the call no longer waits because {why}: repeat it, at any host"), ..refusal }
}

/// Makes a read live, and returns its first result that does not wait. With a `min_index` of 0, the read sees all that
/// is committed.
async fn first_answer(
    machine: ResolvedMachine,
    subscriptions: &Subscriptions,
    read: Read,
    min_index: Index,
) -> Result<CallReply, Refusal> {
    let mut live = LiveStream::of_read(machine, subscriptions, read, None, min_index).await?;
    loop {
        let mut results = live.next().await?;
        match results.update.results.pop() {
            Some((_, _, Ok(payload))) => {
                let origin = live.origin().to_owned();
                return Ok(CallReply { payload, index: results.update.index, origin, json: None });
            }
            Some((_, _, Err(rejection))) if !rejection.cause.defers_answer() => {
                return Err(Refusal::rejected(rejection));
            }
            _ => {}
        }
    }
}
