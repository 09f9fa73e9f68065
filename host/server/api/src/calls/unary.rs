//! A unary write or read at a machine on this host, whichever service it came by, up to its reply. Owns what happens
//! when the module puts off its answer: the call then waits as a live read (docs/modules/waiting.md).

use std::time::{Duration, Instant};

use telegraft_machine::Read;
use telegraft_proto::{
    internal::{Call, Caller},
    v1::{CallReply, ReadCall, WriteCall},
};
use telegraft_raft::Index;
use telegraft_server_base::{
    admission::memory::ConnectionClass,
    refusal::{AppliedStatus, Cause, Refusal},
};
use telegraft_server_cluster::machines::{calls::module_changed, resolved::ResolvedMachine};
use telegraft_server_events::subscriptions::{Subscriptions, live::LiveStream};

/// Who makes a call, and on which terms.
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
}

impl Answer {
    /// Whether the reply is still to come.
    pub fn is_waiting(&self) -> bool {
        matches!(self, Self::Waiting(_))
    }

    /// The reply, as soon as there is one.
    pub async fn into_reply(self, subscriptions: &Subscriptions) -> Result<CallReply, Refusal> {
        match self {
            Self::Reply(reply) => Ok(reply),
            Self::Waiting(call) => Box::pin(call.until_answered(subscriptions)).await,
        }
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
    /// The caller for whom the read runs.
    pub fn caller(&self) -> Option<&Caller> {
        self.read.caller.as_ref()
    }

    /// The present name of the call's machine.
    pub fn machine_name(&self) -> String {
        self.machine.host.machine_name(self.machine.group.id)
    }

    /// Waits for the reply, until the client's deadline.
    pub async fn until_answered(self, subscriptions: &Subscriptions) -> Result<CallReply, Refusal> {
        let Self { machine, read, written_at, deadline } = self;
        let answer = first_answer(machine, subscriptions, read, written_at.unwrap_or(0));
        let answer = match deadline {
            None => answer.await,
            Some(deadline) => tokio::time::timeout_at(deadline.into(), answer).await.unwrap_or_else(|_| {
                Err(Refusal::new(Cause::Deadline, "the deadline passed while the module had no answer yet"))
            }),
        };
        answer.map_err(|refusal| match (written_at, &refusal.cause) {
            (None, _) => refusal,
            (Some(_), Cause::Rejected(_)) => refusal.with_applied(AppliedStatus::Yes),
            // The write was applied, but clients take `yes` as final. With `unknown`, they repeat the write in its
            // session, and so wait again.
            (Some(_), _) => refusal.with_unknown_outcome(),
        })
    }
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
                return Ok(CallReply { payload, index: results.update.index, origin: live.origin().to_owned() });
            }
            Some((_, _, Err(rejection))) if !rejection.cause.defers_answer() => {
                return Err(Refusal::rejected(rejection));
            }
            _ => {}
        }
    }
}
