//! Hosts that join, drain, leave or are replaced. Owns the checks that come before the directory's own: those that need
//! to know which hosts are up.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_directory::{ClusterFeature, GroupMembers, State, command_by};
use telegraft_proto::internal::{
    Actor, AdmitHost, BalanceReplicas, BalancedReplicas, HostRecord, HostState as Standing, JoinReply, JoinRequest,
    SetHostState, directory_command::Body,
};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{calling::identity::timing_settings_text, host::state::HostState};

use super::claims;
use crate::{healing, machines::Machines};

/// Maximum number of hosts in a cluster. Each of them has connections to all others.
const HOSTS_MAX: usize = 64;

/// How long the progress of a change is reported from this host's own knowledge, before all groups are asked again.
const CONFIRMATION_TTL: Duration = Duration::from_secs(3);

/// A change to a host's part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Moves the host's votes and leadership to others. It stays a member.
    Drain,
    /// Lets a drained host vote and lead again.
    Resume,
    /// Removes the host permanently, after other hosts have replaced it in all groups.
    Remove,
    /// Removes a host whose data is lost, at once, so that a new host can take its place.
    Replace,
}

/// What is left to do of a change.
#[derive(Clone, Debug, Default)]
pub struct RemainingWork {
    /// Number of groups in which the host still votes.
    pub votes: usize,
    /// Number of groups that lack a member.
    pub short_groups: usize,
    /// The other hosts of all these groups that are down.
    pub down: BTreeSet<NodeId>,
    /// Whether a new host has yet to join.
    pub awaits_host: bool,
}

impl RemainingWork {
    fn is_done(&self) -> bool {
        self.votes == 0 && self.short_groups == 0 && !self.awaits_host
    }
}

/// Adds, drains and removes hosts. Cheap to clone.
#[derive(Clone)]
pub struct Hosts {
    host: Arc<HostState>,
    machines: Arc<Machines>,
    /// Who requests the changes, for the audit log.
    actor: Option<Actor>,
    /// When all groups have last confirmed their members for a change of a host.
    confirmed_at: Arc<Mutex<Option<Instant>>>,
}

impl Hosts {
    /// Creates the operations of the host that has these machines.
    pub fn new(machines: Arc<Machines>) -> Self {
        Self { host: machines.host.clone(), machines, actor: None, confirmed_at: Arc::default() }
    }

    /// The same operations, recorded in the audit log as those of `actor`.
    pub fn with_actor(&self, actor: Option<Actor>) -> Self {
        Self { actor, ..self.clone() }
    }

    /// Admits a host to the cluster. The directory's leader may be any host. `certificate_name` is the one that the
    /// caller's connection has proven: what the request says about it does not count.
    pub async fn join(
        &self,
        request: JoinRequest,
        certificate_name: Option<&str>,
        deadline: Instant,
    ) -> Result<JoinReply, Refusal> {
        let JoinRequest { host, timing: theirs, cluster_id, claim } = request;
        let name = certificate_name.unwrap_or_default().to_owned();
        let host = HostRecord { certificate_name: name, ..host.unwrap_or_default() };
        self.check_announcement(&host, &cluster_id)?;
        if let Some(claim) = claim {
            return claims::answer_member_claim(&self.machines, &host, claim);
        }
        self.host.outsiders.record_applicant(&host.folder_id, &host.client_address);
        let ours = timing_settings_text(&self.host.settings);
        if theirs != ours {
            let message = format!(
                "the hosts of this cluster run with {ours}, and this one runs with {theirs}: use the same configuration"
            );
            return Err(Refusal::new(Cause::NoMember, message));
        }
        let state = self.host.directory.current();
        if certificate_name.is_some() && state.cluster_id.is_empty() {
            return Err(Refusal::new(Cause::StartingOrStopping, "it is a member and is still starting"));
        }
        claims::check_returning_member(&self.machines, &host)?;
        let is_known = state.present_hosts().any(|known| known.folder_id == host.folder_id);
        if !is_known && state.present_hosts().count() >= HOSTS_MAX {
            return Err(Refusal::new(Cause::PreconditionFailed, format!("a cluster has at most {HOSTS_MAX} hosts")));
        }
        let host = self.announce(host, deadline).await?;
        let state = self.host.directory.current();
        let hosts = state.present_hosts().map(|host| HostRecord::clone(host)).collect();
        Ok(JoinReply {
            cluster_id: self.host.member.cluster_id.to_string(),
            cluster: self.host.member.cluster.clone(),
            host: Some(host),
            founder: self.host.member.founder,
            hosts,
            as_of: state.index,
            ..JoinReply::default()
        })
    }

    /// Refuses the addresses of a copy of a member: one of another cluster by now, or one whose original is up.
    fn check_announcement(&self, host: &HostRecord, cluster_id: &str) -> Result<(), Refusal> {
        if !cluster_id.is_empty() && cluster_id != self.host.member.cluster_id.to_string() {
            return Err(Refusal::new(Cause::WrongCluster, "the caller is a member of another cluster"));
        }
        let state = self.host.directory.current();
        let Some(id) = state.present_hosts().find(|known| known.folder_id == host.folder_id).map(|known| known.id)
        else {
            return Ok(());
        };
        let connected = self.host.peer(id).filter(|peer| peer.connected()).map(|peer| peer.address.peer.clone());
        match connected.or_else(|| (id == self.host.id()).then(|| self.host.address.peer.clone())) {
            Some(address) if address != host.peer_address => {
                Err(Refusal::new(Cause::NoMember, format!("host {id} has this data folder, and runs at {address}")))
            }
            _ => Ok(()),
        }
    }

    /// Writes a host's record to the directory. Returns the record as the directory has it now.
    async fn announce(&self, host: HostRecord, deadline: Instant) -> Result<HostRecord, Refusal> {
        self.machines.directory.ask(None, Body::AdmitHost(AdmitHost { host: Some(host) }), deadline).await
    }

    /// Changes a host's part in the cluster, and returns what is left to do.
    ///
    /// A change takes time, so the caller repeats the request with `continues` set until nothing is left. A repeated
    /// request begins nothing. It only reports progress, and finishes a removal once the host has no votes.
    pub async fn change(
        &self,
        id: NodeId,
        change: Change,
        continues: bool,
        deadline: Instant,
    ) -> Result<RemainingWork, Refusal> {
        let (to, checked) = match change {
            Change::Resume if continues => {
                let remaining =
                    self.progress(Some(id), deadline, |groups| self.remaining_to_resume(id, groups)).await?;
                let state = self.host.directory.current();
                let is_active = state.active_hosts().any(|host| host.id == id);
                return if is_active {
                    Ok(remaining)
                } else {
                    Err(precondition_failed(state.concurrent_change_message(id)))
                };
            }
            Change::Resume => (Standing::Active, None),
            Change::Replace => return self.replace(id, continues, deadline).await,
            Change::Drain | Change::Remove => {
                // Both begin by draining the host. A removal is finished by the first request that finds no votes left.
                let (remaining, checked) = self.drain(id, continues, deadline).await?;
                let is_draining = checked.host(id).is_some_and(|host| host.state() == Standing::Draining);
                if is_draining && (remaining.votes > 0 || change == Change::Drain) {
                    return Ok(remaining);
                }
                // If the host is not draining here, it is no member. The directory then refuses the change, and says
                // why.
                (if change == Change::Drain { Standing::Draining } else { Standing::Removed }, Some(checked))
            }
        };
        self.set_host_state(id, to, false, checked.as_deref(), deadline).await.map(|()| RemainingWork::default())
    }

    /// Removes a host whose data is lost, unless it is removed already. Returns what is left until others have its
    /// place.
    async fn replace(&self, id: NodeId, continues: bool, deadline: Instant) -> Result<RemainingWork, Refusal> {
        if continues {
            return self.progress(None, deadline, |groups| self.remaining_to_replace(id, groups)).await;
        }
        // First by this host's own knowledge: without a majority the groups cannot confirm their members, and would not
        // say why.
        self.check_lost(id, &self.machines.members.known())?;
        let groups = self.confirm_members(None, deadline).await?;
        let checked = self.host.directory.current();
        self.check_lost(id, &groups)?;
        self.set_host_state(
            id,
            Standing::Removed,
            checked.supports(ClusterFeature::HostVacancies),
            Some(&checked),
            deadline,
        )
        .await?;
        Ok(self.remaining_to_replace(id, &groups))
    }

    /// What is left of a change that has begun, as `remaining_in` computes it from the members of the groups.
    ///
    /// This host's own knowledge is enough to say that something is left. Only members that the groups have confirmed
    /// can show that nothing is. With a `voter`, only the groups in which that host should vote are asked.
    async fn progress(
        &self,
        voter: Option<NodeId>,
        deadline: Instant,
        remaining_in: impl Fn(&[GroupMembers]) -> RemainingWork,
    ) -> Result<RemainingWork, Refusal> {
        if let Some(remaining) = self.usable_estimate(remaining_in(&self.machines.members.known())) {
            return Ok(remaining);
        }
        Ok(remaining_in(&self.confirm_members(voter, deadline).await?))
    }

    /// Starts draining a host, unless it is draining already. Returns what is left, and the directory's state in which
    /// it was draining.
    async fn drain(
        &self,
        id: NodeId,
        continues: bool,
        deadline: Instant,
    ) -> Result<(RemainingWork, Arc<State>), Refusal> {
        let is_active = |state: &State| state.active_hosts().any(|host| host.id == id);
        let state = self.host.directory.current();
        if !continues {
            // First by this host's own knowledge: without a majority the groups cannot confirm their members, and would
            // not say why.
            state.check_drain(id, |id| !self.host.is_down_or_stalled(id)).map_err(precondition_failed)?;
        } else if let Some(left) = self.usable_estimate(self.remaining_votes(id, &self.machines.members.known()))
            && !is_active(&state)
        {
            return Ok((left, state));
        }
        let mut groups = self.confirm_members(None, deadline).await?;
        let mut state = self.host.directory.current();
        if is_active(&state) && !continues {
            state.check_drain(id, |id| !self.host.is_down_or_stalled(id)).map_err(precondition_failed)?;
            self.set_host_state(id, Standing::Draining, false, Some(&state), deadline).await?;
            // From here on the host gets no new votes.
            groups = self.machines.members.confirmed(None, deadline).await?;
            state = self.host.directory.current();
        }
        if is_active(&state) {
            return Err(precondition_failed(state.concurrent_change_message(id)));
        }
        Ok((self.remaining_votes(id, &groups), state))
    }

    /// Waits for the current members of all groups, and records when they were confirmed.
    async fn confirm_members(&self, voter: Option<NodeId>, deadline: Instant) -> Result<Vec<GroupMembers>, Refusal> {
        self.machines
            .members
            .confirmed(voter, deadline)
            .await
            .inspect(|_| *self.confirmed_at.lock() = Some(Instant::now()))
    }

    /// Returns this host's own `estimate` of what is left, if it can be reported without asking the groups: something
    /// is left, and all groups were asked a moment ago. Asking them again and again would keep them awake.
    fn usable_estimate(&self, estimate: RemainingWork) -> Option<RemainingWork> {
        let is_recent = self.confirmed_at.lock().is_some_and(|at| at.elapsed() < CONFIRMATION_TTL);
        if is_recent && !estimate.is_done() { Some(estimate) } else { None }
    }

    /// What is left of draining the host `id`: the groups in which it still votes, and those of their wanted voters
    /// that are missing.
    fn remaining_votes(&self, id: NodeId, groups: &[GroupMembers]) -> RemainingWork {
        let state = self.host.directory.current();
        let mut remaining = RemainingWork::default();
        for group in groups.iter().filter(|group| group.has_vote(id)) {
            remaining.votes += 1;
            remaining.down.extend(state.machines.get(&group.group).into_iter().flat_map(|record| &record.voters));
        }
        remaining.down.retain(|other| self.host.is_down_or_stalled(*other));
        remaining
    }

    /// Counts only the groups that still wait for this host's vote.
    fn remaining_to_resume(&self, id: NodeId, groups: &[GroupMembers]) -> RemainingWork {
        let state = self.host.directory.current();
        let waits = |group: &&GroupMembers| {
            let has_it = group.members.voters.contains(&id) && group.members.voters_outgoing.is_empty();
            !has_it && state.machines.get(&group.group).is_some_and(|record| record.voters.contains(&id))
        };
        self.add_short_groups(RemainingWork::default(), &state, groups.iter().filter(waits))
    }

    /// What is left of replacing the host `id`: its votes, the groups that lack a member, and the arrival of its
    /// successor.
    fn remaining_to_replace(&self, id: NodeId, groups: &[GroupMembers]) -> RemainingWork {
        // Both questions use the same state. In it, the new host is either still awaited or already wanted by groups,
        // so the replacement cannot look complete in between.
        let state = self.host.directory.current();
        let awaits_host =
            state.vacancies().any(|vacant| vacant == id) || !self.host.outsiders.applicants(&state).is_empty();
        self.add_short_groups(RemainingWork { awaits_host, ..self.remaining_votes(id, groups) }, &state, groups.iter())
    }

    /// Adds the groups that lack a member.
    fn add_short_groups<'a>(
        &self,
        mut remaining: RemainingWork,
        state: &State,
        groups: impl Iterator<Item = &'a GroupMembers>,
    ) -> RemainingWork {
        let short =
            |group: &GroupMembers| state.machines.get(&group.group).filter(|record| group.lacks_members(record));
        for record in groups.filter_map(short) {
            remaining.short_groups += 1;
            remaining.down.extend(record.voters.iter().filter(|id| self.host.is_down_or_stalled(**id)));
        }
        remaining
    }

    /// Spreads the replicas of the machines evenly over the hosts. Returns the number of machines that do not have the
    /// members yet that they should have. If there are any, no others are moved before the request is repeated.
    pub async fn balance(&self, deadline: Instant) -> Result<u32, Refusal> {
        let groups = self.machines.members.confirmed(None, deadline).await?;
        let state = self.host.directory.current();
        if let Some(down) =
            state.active_hosts().find(|host| self.host.is_down(host.id) && !state.lost_hosts.contains(&host.id))
        {
            let message = format!(
                "host {0} is down, and could get no replicas: start it first, or remove it (telegraft cluster remove {0}, or \
                 replace if its data is lost)",
                down.id
            );
            return Err(Refusal::new(Cause::PreconditionFailed, message));
        }
        let is_moving = |group: &&GroupMembers| {
            let wanted = state.machines.get(&group.group).map(|record| &record.voters);
            wanted.is_some_and(|wanted| *wanted != group.members.voters || !group.members.voters_outgoing.is_empty())
        };
        let moving = groups.iter().filter(is_moving).count();
        if moving > 0 {
            return Ok(u32::try_from(moving).unwrap_or(u32::MAX));
        }
        if state.supports(ClusterFeature::Healing) {
            return healing::requests::balance(&self.machines, self.actor.clone(), deadline).await;
        }
        let balance = Body::BalanceReplicas(BalanceReplicas {});
        let reply: BalancedReplicas = self.machines.directory.ask(self.actor.clone(), balance, deadline).await?;
        Ok(reply.moved)
    }

    /// Sets a host's state, also if this host's copy of the directory has it already: that copy may be outdated. Fails
    /// if another operator has changed hosts since the state in which the request was `checked`. With `replaces`, a new
    /// host is to follow.
    async fn set_host_state(
        &self,
        id: NodeId,
        to: Standing,
        replaces: bool,
        checked: Option<&State>,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let active = checked.map(State::active_ids).unwrap_or_default();
        let plan = match checked {
            Some(_) => {
                Box::pin(healing::requests::plan_vacating(&self.machines, self.actor.clone(), id, deadline)).await?
            }
            None => None,
        };
        let set = Body::SetHostState(SetHostState {
            host_id: id,
            state: to.into(),
            active,
            replaces,
            plan,
            ..SetHostState::default()
        });
        let (index, _) =
            self.machines.directory.replica.writes.submit(command_by(self.actor.clone(), set), deadline).await?;
        // Only then does this host know where the replicas are to be.
        self.host.directory.wait_until(deadline, |state| state.index >= index).await;
        Ok(())
    }

    /// Refuses to replace the host `id` unless the directory's rules allow that, given these members and the hosts that
    /// are up.
    fn check_lost(&self, id: NodeId, groups: &[GroupMembers]) -> Result<(), Refusal> {
        let is_up = |other| if other == id { !self.host.is_down(id) } else { !self.host.is_down_or_stalled(other) };
        self.host.directory.current().check_replace(id, groups, is_up).map_err(precondition_failed)
    }
}

fn precondition_failed(why: impl ToString) -> Refusal {
    Refusal::new(Cause::PreconditionFailed, why.to_string())
}
