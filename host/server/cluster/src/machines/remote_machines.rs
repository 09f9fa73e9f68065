//! Machines that have no replica on this host: which host has one, who their members are, and when this host's own
//! replica may be removed after the directory has placed a machine on other hosts.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::{Duration, Instant},
};

use telegraft_directory::{GroupMembers, State, has_replica, is_on_all_hosts};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::peers::{liveness::Verdict, peer::PeerState};
use telegraft_server_replica::{Replica, integrity::forks};
use tokio::task::spawn_blocking;

use super::{Machines, group_members::ask_peers_for_members};

/// Time limit for learning whether a group still counts on this host's replica.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for learning whether a machine that this host does not know exists.
const DIRECTORY_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for confirming that it does not exist.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(2);

impl Machines {
    /// The directory's state. If this host knows no machine of this name, first asks a majority for a moment: the
    /// machine may have been created through another host just now.
    pub async fn directory_after_lookup(&self, name: &str) -> Arc<State> {
        let state = self.shared.host.directory.current();
        if state.machine(name).is_some() {
            return state;
        }
        let _ = Box::pin(self.directory.current_state(Instant::now() + DIRECTORY_TIMEOUT)).await;
        self.shared.host.directory.current()
    }

    /// The refusal of a call to a machine that this host does not know. It is final only if this host is not behind.
    pub(super) async fn refuse_unknown(&self, name: &str) -> Refusal {
        let unknown = self.shared.host.unknown_machine(name);
        if unknown.cause != Cause::NoSuchTarget {
            return unknown;
        }
        let current =
            self.directory.current_state(Instant::now() + self.shared.host.majority_timeout(UNKNOWN_TIMEOUT)).await;
        if current.is_ok_and(|state| state.machine(name).is_none()) {
            return unknown;
        }
        Refusal::new(
            Cause::NotCaughtUp,
            format!("this host knows no machine {name}, but may be behind: ask another host"),
        )
    }

    /// Whether some machines have no replica on this host.
    pub fn some_are_elsewhere(&self) -> bool {
        let host = &self.shared.host;
        let noted = self.last_examined_group.load(SeqCst);
        // The first call of a new machine may come before `follow` has seen it.
        let is_new_one = |state: Arc<State>| {
            state.last_group > noted && state.machines.range(noted + 1..).any(|(_, one)| !has_replica(one, host.id()))
        };
        self.some_are_elsewhere.load(SeqCst) || is_new_one(host.directory.current())
    }

    /// Whether this host may have to forward a call: it lacks a replica of some machine, cannot start one, or has
    /// halted one.
    pub fn may_forward(&self) -> bool {
        self.some_are_elsewhere() || self.running.has_start_failures() || self.shared.host.hints.has_own_halt()
    }

    /// The host to which a call of the machine `name` is forwarded first. An empty name stands for `main`.
    ///
    /// Returns `None` if this host should answer the call itself: it leads the machine or is one of its voters, the
    /// machine is on all hosts, or it does not exist. A call that `comes_from_host` was forwarded once already, and
    /// goes on only to a known leader.
    pub fn forwarding_target(&self, name: &str, comes_from_host: bool) -> Option<Arc<PeerState>> {
        let host = &self.shared.host;
        let directory = host.directory.current();
        let record = directory.machine(name)?;
        let replica = self.running.replica(record.group);
        if is_on_all_hosts(record) && replica.is_some() {
            return None;
        }
        let leader = replica.as_ref().map_or(0, |replica| replica.group.leader());
        let is_voter = replica.as_ref().is_some_and(|replica| replica.is_voter(host.id()));
        if leader == host.id() || (is_voter && has_replica(record, host.id())) {
            return None;
        }
        if let Some(leader) = host.peer(leader) {
            return Some(leader);
        }
        let mut peers: Vec<_> = record.voters.iter().filter_map(|id| host.peer(*id)).collect();
        if comes_from_host || peers.is_empty() {
            return None;
        }
        // A host to which the machine is still moving has no data yet, and knows no leader. So the present voters are
        // preferred.
        let voters = replica.map(|replica| replica.group.members().voters.clone()).unwrap_or_default();
        if peers.iter().any(|peer| voters.contains(&peer.address.id) && peer.connected()) {
            peers.retain(|peer| voters.contains(&peer.address.id));
        }
        // Spread the calls of this host's clients over the hosts that have the machine.
        let start = usize::try_from(host.id()).unwrap_or_default() % peers.len();
        peers.rotate_left(start);
        self.healthiest(record.group, peers)
    }

    /// The host to which a call of the machine goes after those that were `tried` have failed it.
    pub(super) fn other_replica(&self, name: &str, tried: &[NodeId]) -> Option<Arc<PeerState>> {
        let host = &self.shared.host;
        let directory = host.directory.current();
        let record = directory.machine(name)?;
        let untried = record.voters.iter().filter(|id| !tried.contains(id) && **id != host.id() && !host.is_down(**id));
        self.healthiest(record.group, untried.filter_map(|id| host.peer(*id)).collect())
    }

    /// The first of the `peers` whose replica is most likely to answer. If all have failed a call recently, the one
    /// whose failure is the oldest is chosen, so they take turns.
    fn healthiest(&self, group: u64, peers: Vec<Arc<PeerState>>) -> Option<Arc<PeerState>> {
        let host = &self.shared.host;
        peers.into_iter().min_by_key(|peer| {
            let id = peer.address.id;
            let verdict = host.verdict(id);
            (
                host.is_down_or_stalled(id),
                verdict >= Verdict::Suspect,
                host.is_stopping(id),
                host.hints.failed_at(group, id),
                verdict,
            )
        })
    }

    /// Another host to forward a call to, if this host's replica of the machine cannot be started, or has halted.
    /// `None` if this host's replica works, or no other one is up.
    pub fn target_if_replica_broken(&self, name: &str) -> Option<Arc<PeerState>> {
        let directory = self.shared.host.directory.current();
        let record = directory.machine(name)?;
        // A replica that only waits, as for another engine, is not broken: it has other hosts answer its reads.
        let has_halted = |replica: Arc<Replica>| {
            replica.group.status.halted().is_some() && replica.group.status.waits_for().is_none()
        };
        let is_broken = self.running.start_failure(record.group).is_some()
            || self.running.replica(record.group).is_some_and(has_halted);
        if is_broken { self.other_replica(name, &[]) } else { None }
    }

    /// The leader of a machine that has halted on this host, if that is another host.
    pub fn leader_if_halted(&self, name: &str) -> Option<Arc<PeerState>> {
        let host = &self.shared.host;
        let replica = self.running.replica(host.directory.current().machine(name)?.group)?;
        let leader = replica.group.leader();
        let peer = host.peer(leader)?;
        if leader != host.id() && replica.group.status.halted().is_some() { Some(peer) } else { None }
    }

    /// Like [`Self::forwarding_target`], for a call that may be a write: it goes straight to the host that probably
    /// leads.
    pub fn forwarding_target_for_write(&self, name: &str, comes_from_host: bool) -> Option<Arc<PeerState>> {
        let host = &self.shared.host;
        let any = self.forwarding_target(name, comes_from_host)?;
        let directory = host.directory.current();
        // The hints are used only without a replica here. With one, `elsewhere` has already returned the leader if it
        // is known.
        let record = directory.machine(name).filter(|record| self.running.replica(record.group).is_none());
        let leader = record.and_then(|record| host.hints.leader(record)).filter(|id| host.verdict(*id) == Verdict::Up);
        // A host that is stopping has passed its leadership on, and a call that reaches it as it ends would be lost.
        let leader = leader.filter(|id| !host.is_stopping(*id));
        leader.and_then(|id| host.peer(id)).or(Some(any))
    }

    /// Like [`Self::forwarding_target`], for a call that hosts have forwarded `hops` times. A call that another host
    /// has forwarded is forwarded at most once more, to the leader.
    pub async fn next_hop(&self, name: &str, hops: u8, may_write: bool) -> Option<Arc<PeerState>> {
        if hops > 1 || (hops == 0 && !self.some_are_elsewhere()) {
            return None;
        }
        self.directory_after_lookup(name).await;
        if may_write {
            self.forwarding_target_for_write(name, hops > 0)
        } else {
            self.forwarding_target(name, hops > 0)
        }
    }

    /// A warning that names a machine whose voters this host cannot reach, if there is one. No host reports its status
    /// then.
    pub fn unreachable_machines_warning(&self) -> Option<String> {
        let host = &self.shared.host;
        let directory = self.shared.host.directory.current();
        let is_down = |id: &u64| host.is_down(*id);
        let mut down =
            directory.machines.values().filter(|record| !is_on_all_hosts(record) && record.voters.iter().all(is_down));
        let first = down.next()?;
        let more = match down.count() {
            0 => String::new(),
            more => format!(", nor are those of {more} more"),
        };
        Some(format!("no host of the machine {} is connected{more}: see `telegraft machine list`", first.name))
    }

    /// The refusal of a call to a machine that is on other hosts, if the call cannot be forwarded.
    pub(super) fn refuse_elsewhere(&self, record: &MachineRecord) -> Refusal {
        let host = &self.shared.host;
        let addresses: Vec<String> = record.voters.iter().map(|id| host.client_address(*id)).collect();
        let message = format!(
            "the machine {} has no replica on this host: call {}, or name the machine in the metadata `{}`, so that this host \
             can forward the call",
            record.name,
            addresses.join(" or "),
            telegraft_proto::MACHINE_METADATA
        );
        Refusal::new(Cause::StartingOrStopping, message)
    }

    /// The members of all groups of the cluster, as far as this host knows. Of those that do not run here, it only
    /// knows who should be one.
    pub fn members(&self) -> Vec<GroupMembers> {
        let directory = self.shared.host.directory.current();
        let members_of_record = |record: &Arc<MachineRecord>| match self.running.replica(record.group) {
            Some(replica) => GroupMembers { group: record.group, members: replica.group.members() },
            None => GroupMembers::wanted(record),
        };
        directory.machines.values().map(members_of_record).collect()
    }

    /// The members of all groups of the cluster, with all changes that were committed before this call. With a `voter`,
    /// only of the groups in which that host should vote.
    ///
    /// # Errors
    ///
    /// Fails if the directory or one of these groups has no majority.
    pub async fn confirmed_members(&self, voter: Option<u64>, deadline: Instant) -> Result<Vec<GroupMembers>, Refusal> {
        self.confirmed_members_where(&|record| voter.is_none_or(|id| record.voters.contains(&id)), deadline).await
    }

    /// Like [`Self::confirmed_members`], for any choice of groups. The others are not woken.
    pub(crate) async fn confirmed_members_where(
        &self,
        is_selected: &(dyn Fn(&MachineRecord) -> bool + Sync),
        deadline: Instant,
    ) -> Result<Vec<GroupMembers>, Refusal> {
        let host = &self.shared.host;
        let state = self.directory.current_state(deadline).await?;
        let mut replicas = Vec::new();
        let mut elsewhere = Vec::new();
        for record in state.machines.values().filter(|record| is_selected(record)) {
            // Only a replica that keeps up with its group can confirm the members here. One that is still catching up,
            // or that was replaced, would not learn them in time.
            let is_informed = |one: &Arc<Replica>| {
                is_on_all_hosts(record)
                    || one.group.leads()
                    || has_replica(record, host.id()) && one.is_voter(host.id())
            };
            // A replica that has halted before the end of its log, as during an upgrade, would not learn them either.
            let is_stuck = |one: &Replica| {
                one.group.status.halted().is_some() && one.group.applied_index() < one.group.positions.commit.get()
            };
            match self.running.replica(record.group).filter(|one| is_informed(one) && !is_stuck(one)) {
                Some(replica) => replicas.push(replica),
                None => elsewhere.push(record),
            }
        }
        futures::future::try_join_all(replicas.iter().map(|replica| replica.until_current(host, deadline))).await?;
        let local_members =
            replicas.iter().map(|one| GroupMembers { group: one.group.id, members: one.group.members() });
        let mut all: Vec<GroupMembers> = local_members.collect();
        let groups: Vec<u64> = elsewhere.iter().map(|record| record.group).collect();
        let others = ask_peers_for_members(host, &groups, deadline).await;
        let is_found = |group| others.binary_search_by_key(&group, |one| one.group).is_ok();
        if let Some(record) = elsewhere.iter().find(|record| !is_found(record.group)) {
            let message = format!(
                "no host knows for certain who has the machine {0}: see `telegraft status --machine {0}`. If most of its \
                 voters are permanently lost, run `telegraft machine recover {0}`",
                record.name
            );
            return Err(Refusal::new(Cause::NoLeader, message));
        }
        all.extend(others);
        Ok(all)
    }

    /// Removes this host's replica of a machine that the directory has placed on other hosts, if the group has already
    /// replaced this host. Otherwise returns `false`.
    ///
    /// # Errors
    ///
    /// Fails if the replica's promises cannot be written, or its data cannot be removed.
    pub(super) async fn remove_replaced_replica(self: Arc<Self>, group: u64) -> anyhow::Result<bool> {
        // The log of a replica that has forked may have writes that the others lack.
        let has_forked = self.running.replica(group).is_some_and(|replica| replica.group.status.has_forked());
        if has_forked || self.is_needed(group).await {
            return Ok(false);
        }
        self.before_removal(self.shared.host.directory.current().machines.get(&group).cloned()).await;
        let machines = self.clone();
        spawn_blocking(move || machines.stop_one(group)).await?;
        // The machine may have returned just before the replica stopped. Then it is started again.
        if self.is_needed(group).await {
            return Ok(false);
        }
        spawn_blocking(move || self.give_up(group)).await??;
        Ok(true)
    }

    /// Like [`Self::remove_replaced_replica`], for a replica whose start has failed. That is reported until it is
    /// removed.
    pub(super) async fn remove_replaced_unstarted_replica(self: Arc<Self>, group: u64) -> anyhow::Result<bool> {
        if self.is_needed(group).await {
            return Ok(false);
        }
        let remove = move || match forks::recorded_fork(&self.shared.host.settings.data_dir, group)? {
            Some(_) => Ok(false),
            None => self.give_up(group).map(|()| true),
        };
        spawn_blocking(remove).await?
    }

    /// Whether the other members of a group may count on this host, or will.
    async fn is_needed(&self, group: u64) -> bool {
        let host = &self.shared.host;
        let deadline = Instant::now() + host.majority_timeout(MEMBERS_TIMEOUT);
        let members = ask_peers_for_members(host, &[group], deadline).await;
        host.directory.current().needs_replica(host.id(), group, members.first())
    }
}
