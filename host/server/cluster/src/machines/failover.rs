//! A call that this host forwards to a machine's replicas, one after another, until one of them can answer it. Owns
//! which refusals are the fault of one replica, and when a call may be sent again.
//!
//! A call that may have an effect is sent again only after a refusal that says that it was not applied. A read is also
//! sent again if its answer is lost or late. Each failure goes into the host's hints, so that later calls begin at
//! another replica.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{AppliedStatus, Cause, Refusal};
use telegraft_server_member::{
    calling::refusals,
    host::{hints::ReplicaFailure, state::HostState},
    peers::peer::PeerState,
};
use telegraft_server_replica::routing::deadline::deadline;
use tonic::{Code, Status, codegen::http};

use super::forwarding::Forwarding;

/// The shortest silence that counts against a replica. A caller with a shorter time limit says nothing about its
/// health.
const SILENCE_MIN: Duration = Duration::from_millis(250);
/// The longest silence before a read is sent to a second replica. Few reads run for so long, so few run twice.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The part of its time for which a read waits for the first replica alone: a third.
const SILENCE_DIVISOR: u32 = 3;

/// What a call may do to its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It only reads, or its receiver enforces [`Attempt::must_be_read`]. So it may be under way at two replicas.
    Read,
    /// It may change the machine, so it must take effect at most once.
    Change,
}

/// One attempt of a call.
pub struct Attempt {
    /// The host that gets it.
    pub peer: Arc<PeerState>,
    /// What is left of the caller's time limit, if it has one.
    pub timeout: Option<Duration>,
    /// Whether an earlier attempt may have been carried out. The receiver must then refuse the call unless it is a
    /// read.
    pub must_be_read: bool,
}

/// The answer to an attempt.
pub trait Answer {
    /// The refusal that it is; `None` if the call has succeeded.
    fn refusal(&self) -> Option<Refusal>;
}

impl<T> Answer for Result<T, Status> {
    fn refusal(&self) -> Option<Refusal> {
        self.as_ref().err().map(refusals::for_client)
    }
}

impl<B> Answer for http::Response<B> {
    fn refusal(&self) -> Option<Refusal> {
        let status = Status::from_header_map(self.headers())?;
        (status.code() != Code::Ok).then(|| refusals::for_client(&status))
    }
}

/// How a refusal reflects on the replica that was asked. `None` if any other replica would say the same.
fn failure_of(cause: &Cause) -> Option<ReplicaFailure> {
    match cause {
        Cause::StartingOrStopping
        | Cause::Fault
        | Cause::Halted
        | Cause::ReadFailed
        | Cause::ReadExhausted
        | Cause::ShutOut
        | Cause::NoCluster => Some(ReplicaFailure::Refused),
        Cause::LeaderChanged | Cause::Foreign { code: Code::Unavailable | Code::Unknown, reason: None } => {
            Some(ReplicaFailure::Unreachable)
        }
        Cause::NoLeader
        | Cause::NotCaughtUp
        | Cause::Deadline
        | Cause::Foreign { code: Code::Cancelled | Code::DeadlineExceeded, reason: None } => Some(ReplicaFailure::Late),
        // Another replica may have room, but an overload must reach the caller instead of spreading.
        _ => None,
    }
}

/// One forwarded call.
pub struct Failover<'a> {
    forwarding: &'a Forwarding,
    name: &'a str,
    effect: Effect,
    timeout: Option<Duration>,
    started_at: Instant,
    /// No attempt begins after this.
    deadline: Instant,
    can_be_resent: &'a (dyn Fn() -> bool + Sync),
}

impl Forwarding {
    /// Begins a forwarded call of the machine `name`, with its caller's time limit.
    pub fn failover<'a>(&'a self, name: &'a str, effect: Effect, timeout: Option<Duration>) -> Failover<'a> {
        let deadline = deadline(&self.host.settings, timeout);
        Failover {
            forwarding: self,
            name,
            effect,
            timeout,
            started_at: Instant::now(),
            deadline,
            can_be_resent: &|| true,
        }
    }
}

impl<'a> Failover<'a> {
    /// Makes further attempts only while this host still has the whole request.
    pub fn only_while(self, can_be_resent: &'a (dyn Fn() -> bool + Sync)) -> Self {
        Self { can_be_resent, ..self }
    }

    /// Sends the call to the host `first`, and then to others as necessary. If all fail, returns the last refusal.
    ///
    /// A read is *hedged*: if a host stays silent, the read is also sent to the others, and the first answer counts.
    pub async fn run<A: Answer, F: Future<Output = A>>(self, first: Arc<PeerState>, send: impl Fn(Attempt) -> F) -> A {
        let may_run_twice = self.effect == Effect::Read;
        let mut peer = first;
        let mut tried = Vec::new();
        loop {
            tried.push(peer.address.id);
            let hedged_read = async {
                tokio::time::sleep(self.hedge_delay()).await;
                Box::pin(self.read_from_others(tried.clone(), &send)).await
            };
            let (answer, refusal) = tokio::select! {
                biased;
                answered = self.attempt(peer, false, &send) => answered,
                Some(answer) = hedged_read, if may_run_twice => return answer,
            };
            let Some(refusal) = refusal else { return answer };
            // A read that has exceeded one host's time limit would exceed those of the others too.
            if failure_of(&refusal.cause).is_none() || refusal.cause == Cause::Deadline {
                return answer;
            }
            // The replica may have carried out the call, so only a read may be repeated.
            if refusal.applied != AppliedStatus::No {
                if !may_run_twice {
                    return answer;
                }
                return Box::pin(self.read_from_others(tried, &send)).await.unwrap_or(answer);
            }
            let Some(next) = self.next_peer(&tried) else { return answer };
            peer = next;
        }
    }

    /// Repeats a read that a replica may have carried out. Returns only an answer of the machine itself. A host's
    /// refusal would say that the call was not applied, which is not known if the method has turned out to be a write.
    async fn read_from_others<A: Answer, F: Future<Output = A>>(
        &self,
        mut tried: Vec<NodeId>,
        send: &impl Fn(Attempt) -> F,
    ) -> Option<A> {
        loop {
            let peer = self.next_peer(&tried)?;
            tried.push(peer.address.id);
            let (answer, refusal) = self.attempt(peer, true, send).await;
            match refusal.map(|refusal| refusal.cause) {
                None | Some(Cause::Rejected(_)) => return Some(answer),
                Some(cause) if failure_of(&cause).is_some() => {}
                Some(_) => return None,
            }
        }
    }

    /// Sends the call to one host, and records the outcome in the hints. Returns the answer, and its refusal if it is
    /// one.
    async fn attempt<A: Answer, F: Future<Output = A>>(
        &self,
        peer: Arc<PeerState>,
        must_be_read: bool,
        send: &impl Fn(Attempt) -> F,
    ) -> (A, Option<Refusal>) {
        let mut outcome = AttemptOutcome {
            host: &self.forwarding.host,
            name: self.name,
            peer_id: peer.address.id,
            sent_at: Instant::now(),
            failure: Some(ReplicaFailure::Late),
        };
        let timeout = self.timeout.map(|whole| whole.saturating_sub(self.started_at.elapsed()));
        let answer = send(Attempt { peer, timeout, must_be_read }).await;
        let refusal = answer.refusal();
        outcome.failure = refusal.as_ref().and_then(|refusal| failure_of(&refusal.cause));
        drop(outcome);
        (answer, refusal)
    }

    /// The host for the next attempt. `None` if no untried one is up, the deadline has passed, or the request cannot be
    /// sent again.
    fn next_peer(&self, tried: &[NodeId]) -> Option<Arc<PeerState>> {
        if Instant::now() >= self.deadline || !(self.can_be_resent)() {
            return None;
        }
        self.forwarding.other_replica(self.name, tried)
    }

    /// How long a read waits for one host before it is also sent to others.
    fn hedge_delay(&self) -> Duration {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        (time_left / SILENCE_DIVISOR).clamp(SILENCE_MIN, SILENCE_MAX)
    }
}

/// Tells the hints how an attempt has ended. It does so when it is dropped, because the caller of a replica that hangs
/// often leaves before any answer.
struct AttemptOutcome<'a> {
    host: &'a HostState,
    name: &'a str,
    peer_id: NodeId,
    sent_at: Instant,
    failure: Option<ReplicaFailure>,
}

impl Drop for AttemptOutcome<'_> {
    fn drop(&mut self) {
        let Some(group) = self.host.directory.current().machine(self.name).map(|record| record.group) else { return };
        match self.failure {
            None => self.host.hints.note_answer(group, self.peer_id),
            Some(ReplicaFailure::Late) if self.sent_at.elapsed() < SILENCE_MIN => {}
            Some(failure) => self.host.hints.note_failure(group, self.peer_id, failure),
        }
    }
}
