//! Transfers leadership: on an operator's request, before a planned stop, and while the leader's machine has halted or
//! its host should not lead. Owns how a request is forwarded to the leader, and the wait until another host leads. The
//! leader's node chooses that host ([`successor`](crate::group::successor)).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_ports::WaitReason;
use telegraft_proto::internal::{ConditionReply, ConditionRequest, TransferReply, TransferRequest};
use telegraft_raft::{NodeId, Role, Term};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{
    calling::{
        client::{Call, Failure, URGENT_TIMEOUT},
        refusals,
    },
    host::{condition, state::HostState},
};

use crate::group::{
    inbox::NodeHandle,
    state::{GroupState, Leadership},
    successor::TransferError,
};

/// Pauses before the request is forwarded to a leader again.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(40));

/// Pause before a leader that should not lead looks again for another host.
const UNFIT_PAUSE: Duration = Duration::from_millis(500);
/// How often the others are asked before a command is refused because none has answered.
const CONDITION_ATTEMPTS: u32 = 4;
/// Number of entries by which another host's machine may be behind to get leadership that this host need not give up.
const OFFER_LAG_MAX: u64 = 1_000;

/// A completed transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedTransfer {
    /// The new leader.
    pub leader: NodeId,
    /// The term in which the new leader leads.
    pub term: Term,
    /// The leader before the transfer.
    pub previous: NodeId,
}

/// Transfers the leadership of one group. Cheap to clone.
#[derive(Clone)]
pub struct LeadershipTransfers {
    host: Arc<HostState>,
    group: Arc<GroupState>,
    node: NodeHandle,
}

impl LeadershipTransfers {
    /// Creates the transfers of `group`.
    pub fn new(host: Arc<HostState>, group: Arc<GroupState>, node: NodeHandle) -> Self {
        Self { host, group, node }
    }

    /// Transfers leadership to `to`, or to any suitable host, whichever host leads now.
    pub async fn transfer(&self, to: Option<NodeId>, deadline: Instant) -> Result<CompletedTransfer, Refusal> {
        let mut leadership = self.group.watch_leadership();
        let mut pauses = RETRY_PAUSES;
        loop {
            let current = *leadership.borrow_and_update();
            if deadline <= Instant::now() {
                return Err(self.no_leader_refusal(current));
            }
            let answer = match current {
                Leadership { role: Role::Leader, .. } => self.transfer_if_leader(to, deadline).await,
                Leadership { leader: 0, .. } => None,
                _ => self.forward_to_leader(current, to, deadline).await,
            };
            if let Some(answer) = answer {
                return answer;
            }
            let pause = Instant::now() + pauses.next_pause();
            let wait = if current.leader == 0 { deadline } else { pause.min(deadline) };
            let _ = tokio::time::timeout_at(wait.into(), leadership.changed()).await;
        }
    }

    /// Transfers leadership if this host leads, and returns `None` if it does not. For requests that other hosts
    /// forward.
    pub async fn transfer_if_leader(
        &self,
        to: Option<NodeId>,
        deadline: Instant,
    ) -> Option<Result<CompletedTransfer, Refusal>> {
        let before = self.group.leadership();
        let chosen = match self.node.transfer_leadership(to).await {
            Err(_) => {
                let message = "this host is stopping, or busy with other transfers: try again";
                return Some(Err(self.with_leader_address(Refusal::new(Cause::StartingOrStopping, message))));
            }
            Ok(Err(TransferError::NotLeader)) => return None,
            Ok(Err(unfit)) => return Some(Err(self.refusal_for(unfit))),
            Ok(Ok(chosen)) => chosen,
        };
        let me = self.host.id();
        if chosen == me {
            return Some(Ok(CompletedTransfer { leader: me, term: before.term, previous: me }));
        }
        // The core gives up after an election timeout. An election that began just before that may take another one.
        let raft = &self.host.settings.raft;
        let end = deadline.min(Instant::now() + raft.election_min + raft.election_max);
        Some(match self.until_another_leads(end).await {
            Some(now) if now.leader == chosen => {
                Ok(CompletedTransfer { leader: now.leader, term: now.term, previous: me })
            }
            Some(now) => Err(self.not_transferred_refusal(format!(
                "host {chosen} was chosen to lead, but host {} won the election and leads now: try again",
                now.leader
            ))),
            None => Err(self.not_transferred_refusal(format!(
                "host {chosen} did not take over leadership in time: it may be far behind, slow or disconnected"
            ))),
        })
    }

    /// Forwards the request to the leader. Returns `None` if that host does not lead or cannot be reached.
    async fn forward_to_leader(
        &self,
        before: Leadership,
        to: Option<NodeId>,
        deadline: Instant,
    ) -> Option<Result<CompletedTransfer, Refusal>> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let request = TransferRequest { group: self.group.id, to: to.unwrap_or(0), timeout_ms };
        match Call::to(&self.host, before.leader).with_timeout(timeout).transfer(request).await {
            Ok(TransferReply { not_leader, leader_id, term, previous_leader_id }) => {
                let done = CompletedTransfer { leader: leader_id, term, previous: previous_leader_id };
                (!not_leader).then_some(Ok(done))
            }
            // The leader's refusal of the transfer is passed to the client unchanged.
            Err(Failure::Status(status)) => {
                match refusals::from_status_if_shut_out(&status)
                    .or_else(|| refusals::from_status_if_sent_by_host(&status))
                {
                    Some(refusal) => Some(Err(refusal)),
                    None => self.observed_transfer(before, to).map(Ok),
                }
            }
            Err(Failure::Unknown | Failure::TimedOut) => self.observed_transfer(before, to).map(Ok),
        }
    }

    /// Returns the transfer if it happened although the leader's answer was lost. Without `to`, any new leader counts.
    fn observed_transfer(&self, before: Leadership, to: Option<NodeId>) -> Option<CompletedTransfer> {
        let current = self.group.leadership();
        let has_moved =
            current.leader != 0 && current.leader != before.leader && to.is_none_or(|to| to == current.leader);
        has_moved.then_some(CompletedTransfer { leader: current.leader, term: current.term, previous: before.leader })
    }

    /// Transfers leadership before a planned stop, within two election timeouts. Clients are served meanwhile. Returns
    /// whether this host led.
    pub async fn transfer_before_stop(&self) -> bool {
        if !self.group.leads() {
            return false;
        }
        let deadline = Instant::now() + self.host.settings.raft.election_max * 2;
        while self.group.leads() && Instant::now() < deadline {
            match self.node.transfer_leadership(None).await {
                Ok(Ok(to)) => {
                    // The core gives up after an election timeout. By then another host may be suitable.
                    let end = deadline.min(Instant::now() + self.host.settings.raft.election_max);
                    if self.until_another_leads(end).await.is_some() {
                        tracing::info!(
                            group = self.group.id,
                            leader = to,
                            "leadership was transferred before the stop"
                        );
                    } else {
                        tracing::warn!(group = self.group.id, to, "leadership was not taken over in time");
                    }
                }
                Ok(Err(unfit)) => {
                    tracing::info!(group = self.group.id, ?unfit, "leadership is not transferred");
                    break;
                }
                Err(_) => break,
            }
        }
        true
    }

    /// Transfers leadership to another voter whenever this host leads although its machine has halted, or although it
    /// should not lead. If there is no suitable voter this host keeps leading, since one may come back. Runs as long as
    /// the group.
    pub async fn transfer_while_unfit(self) {
        let mut leadership = self.group.watch_leadership();
        let mut unfit = self.host.leading.watch_unfit();
        loop {
            tokio::select! {
                _ = self.group.status.until_halted() => {}
                _ = unfit.wait_for(|unfit| *unfit) => {}
            }
            if leadership.wait_for(|now| now.role == Role::Leader).await.is_err() {
                return;
            }
            // Both may have changed meanwhile.
            let is_halted = self.group.status.halted().is_some();
            let is_unfit = is_halted || *unfit.borrow();
            if is_unfit {
                Box::pin(self.transfer_to_best_voter(is_halted)).await;
                // Without a pause, two unfit hosts that each consider the other one fit would pass leadership back and
                // forth.
                tokio::time::sleep(UNFIT_PAUSE).await;
            }
        }
    }

    /// Transfers leadership away from this host. `is_halted` says that its machine has halted; otherwise the host only
    /// should not lead. The candidates are tried in this order:
    ///
    /// 1. voters that should lead and whose machines run, the one that has applied most first;
    /// 2. if `is_halted`: other voters whose machines run, since even an unfit leader is better than a halted one;
    /// 3. if `is_halted`: voters whose machines only wait for the entry that sets their engine, which they can propose
    ///    as the leader. These are left out if this host's machine waits for just that too.
    async fn transfer_to_best_voter(&self, is_halted: bool) {
        let may_set_engine = self.group.status.waits_for() == Some(WaitReason::Entry);
        let peers = self.host.peers.all();
        let is_fit = |id: &NodeId| peers.get(id).is_some_and(|peer| condition::is_fit_to_lead(&self.host, peer));
        let voters = self.group.members().voters;
        let requests = peers
            .keys()
            .filter(|id| voters.contains(id) && (is_halted || is_fit(id)))
            .map(|id| self.request_condition(*id));
        let mut others: Vec<(NodeId, ConditionReply)> =
            futures::future::join_all(requests).await.into_iter().flatten().collect();
        others.retain(|(_, other)| self.can_lead(other) || (is_halted && other.awaits_engine && !may_set_engine));
        others.sort_unstable_by_key(|(id, other)| {
            (other.halted, !is_fit(id), std::cmp::Reverse(other.applied_index), *id)
        });
        for (id, _) in others {
            match self.node.transfer_leadership(Some(id)).await {
                Ok(Ok(_)) => {
                    // The core gives up after an election timeout.
                    let end = Instant::now() + self.host.settings.raft.election_max;
                    if self.until_another_leads(end).await.is_some() {
                        let group = self.group.id;
                        let why =
                            if is_halted { "the machine here has halted" } else { "this host should not lead now" };
                        tracing::info!(group, to = id, "leadership was transferred: {why}");
                        return;
                    }
                }
                Ok(Err(unfit)) => {
                    tracing::debug!(group = self.group.id, ?unfit, to = id, "leadership is not transferred");
                }
                Err(_) => return,
            }
        }
    }

    /// Waits until another host leads. Returns `None` if none does at the `end`.
    async fn until_another_leads(&self, end: Instant) -> Option<Leadership> {
        let mut leadership = self.group.watch_leadership();
        let moved = leadership.wait_for(|now| now.leader != 0 && now.leader != self.host.id());
        Some(*tokio::time::timeout_at(end.into(), moved).await.ok()?.ok()?)
    }

    /// Transfers leadership to a voter, if its machine runs and has kept up. Returns whether the transfer has
    /// begun, and does not wait for its result.
    pub async fn offer_to(&self, id: NodeId) -> bool {
        let needed = self.group.newest_applied_index().saturating_sub(OFFER_LAG_MAX).max(1);
        let has_kept_up = |(_, other): (NodeId, ConditionReply)| self.can_lead(&other) && other.applied_index >= needed;
        self.group.match_index(id) >= needed
            && self.request_condition(id).await.is_some_and(has_kept_up)
            && matches!(self.node.transfer_leadership(Some(id)).await, Ok(Ok(_)))
    }

    /// Whether a transfer to this voter would end within an election timeout. It needs a sync there, and then one here.
    /// If that takes longer, this leader resumes its writes, and the transfer turns into a long election without any
    /// leader.
    pub fn is_quick_to_take_over(&self, id: NodeId) -> bool {
        let peer_disk_ms = self.host.peer(id).and_then(|peer| peer.condition().disk_ms).unwrap_or(0);
        let sync_time = self.host.delays.disk_time() + Duration::from_millis(peer_disk_ms.into());
        sync_time < self.host.settings.raft.election_min
    }

    /// Whether another voter answers that its machine is not halted; `None` if there are others, and none answers.
    pub async fn runs_elsewhere(&self) -> Option<bool> {
        let voters = self.group.members().voters;
        let mut is_known = voters.iter().all(|id| *id == self.host.id());
        for _ in 0..CONDITION_ATTEMPTS {
            let others = self.host.peer_ids().into_iter().filter(|id| voters.contains(id));
            let conditions = futures::future::join_all(others.map(|id| self.request_condition(id))).await;
            is_known |= conditions.iter().any(Option::is_some);
            if conditions.into_iter().flatten().any(|(_, condition)| !condition.halted) {
                return Some(true);
            }
        }
        is_known.then_some(false)
    }

    /// Whether another voter would accept leadership now. A voter does not campaign before it has applied all changes
    /// of members, and a new one must first compile its module. This is checked beforehand, because all writes wait
    /// during an attempt to transfer leadership.
    pub(crate) fn can_lead(&self, other: &ConditionReply) -> bool {
        !other.halted && other.applied_index >= self.group.positions.members.get()
    }

    /// The condition of another host's machine. `None` if the host does not answer.
    pub(crate) async fn request_condition(&self, id: NodeId) -> Option<(NodeId, ConditionReply)> {
        let request = ConditionRequest { group: self.group.id, ..ConditionRequest::default() };
        Some((id, Call::to(&self.host, id).with_timeout(URGENT_TIMEOUT).condition(request).await.ok()?))
    }

    /// The refusal that a client gets when no host, or not the requested one, can take over the leadership.
    fn refusal_for(&self, unfit: TransferError) -> Refusal {
        match unfit {
            TransferError::NotLeader => self.not_transferred_refusal("this host no longer leads: try again"),
            TransferError::Unknown(id) => {
                let voters: Vec<String> = self.group.members().voters.iter().map(NodeId::to_string).collect();
                let message = format!("host {id} has no replica of this machine; its voters are {}", voters.join(", "));
                self.with_leader_address(Refusal::new(Cause::NoSuchTarget, message))
            }
            TransferError::Learner(id) => {
                let message = format!("host {id} is a learner: it has no vote and cannot lead");
                self.with_leader_address(Refusal::new(Cause::NoVote, message))
            }
            TransferError::Silent(id) => self
                .not_transferred_refusal(format!("host {id} has not been heard from lately: is it up and connected?")),
            TransferError::Alone => self.not_transferred_refusal("this host has heard from no other voter lately"),
        }
    }

    fn no_leader_refusal(&self, leadership: Leadership) -> Refusal {
        if leadership.leader == 0 {
            let message = "no leader was known until the deadline: is a majority of the hosts up and connected?";
            self.with_leader_address(Refusal::new(Cause::NoLeader, message))
        } else {
            let message = "the leader could not be reached until the deadline";
            self.with_leader_address(Refusal::new(Cause::LeaderChanged, message))
        }
    }

    fn not_transferred_refusal(&self, message: impl Into<String>) -> Refusal {
        self.with_leader_address(Refusal::new(Cause::NotTransferred, message))
    }

    /// Adds the leader's address to a refusal.
    fn with_leader_address(&self, refusal: Refusal) -> Refusal {
        refusal.with_leader(&self.host.client_address(self.group.leader()))
    }
}
