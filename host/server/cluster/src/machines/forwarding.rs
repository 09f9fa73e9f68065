//! Chooses the host to which a call is forwarded, if its machine has no working replica on this host.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
};

use telegraft_directory::{State, has_replica, is_on_all_hosts};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{
    host::state::HostState,
    peers::{liveness::Verdict, peer::PeerState},
};
use telegraft_server_replica::Replica;

use super::{directory_handle::DirectoryHandle, running::RunningMachines};

/// Finds the hosts that answer the calls of machines in this host's place. Cheap to clone.
#[derive(Clone)]
pub struct Forwarding {
    /// This host.
    pub host: Arc<HostState>,
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    examined: Arc<ExaminedMachines>,
}

/// What `follow` has found out about the directory's machines, so that a call need not look at all of them.
#[derive(Default)]
struct ExaminedMachines {
    /// The newest group that was examined.
    last_group: AtomicU64,
    /// Whether some machines up to that group have no replica on this host.
    some_are_elsewhere: AtomicBool,
}

impl Forwarding {
    pub(super) fn new(directory: DirectoryHandle, running: Arc<RunningMachines>) -> Self {
        Self { host: directory.host.clone(), directory, running, examined: Arc::default() }
    }

    /// Notes whether some machines up to `last_group` have no replica on this host.
    pub(super) fn set_examined(&self, last_group: u64, some_are_elsewhere: bool) {
        self.examined.some_are_elsewhere.store(some_are_elsewhere, SeqCst);
        self.examined.last_group.store(last_group, SeqCst);
    }

    /// Whether some machines have no replica on this host.
    pub fn some_are_elsewhere(&self) -> bool {
        let host = &self.host;
        let noted = self.examined.last_group.load(SeqCst);
        // The first call of a new machine may come before `follow` has seen it.
        let is_new_one = |state: Arc<State>| {
            state.last_group > noted && state.machines.range(noted + 1..).any(|(_, one)| !has_replica(one, host.id()))
        };
        self.examined.some_are_elsewhere.load(SeqCst) || is_new_one(host.directory.current())
    }

    /// Whether this host may have to forward a call: it lacks a replica of some machine, cannot start one, or has
    /// halted one.
    pub fn may_forward(&self) -> bool {
        self.some_are_elsewhere() || self.running.has_start_failures() || self.host.hints.has_own_halt()
    }

    /// The host to which a call of the machine `name` is forwarded first. An empty name stands for `main`.
    ///
    /// Returns `None` if this host should answer the call itself: it leads the machine or is one of its voters, the
    /// machine is on all hosts, or it does not exist. A call that `comes_from_host` was forwarded once already, and
    /// goes on only to a known leader.
    pub fn forwarding_target(&self, name: &str, comes_from_host: bool) -> Option<Arc<PeerState>> {
        let host = &self.host;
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
        let host = &self.host;
        let directory = host.directory.current();
        let record = directory.machine(name)?;
        let untried = record.voters.iter().filter(|id| !tried.contains(id) && **id != host.id() && !host.is_down(**id));
        self.healthiest(record.group, untried.filter_map(|id| host.peer(*id)).collect())
    }

    /// The first of the `peers` whose replica is most likely to answer. If all have failed a call recently, the one
    /// whose failure is the oldest is chosen, so they take turns.
    fn healthiest(&self, group: u64, peers: Vec<Arc<PeerState>>) -> Option<Arc<PeerState>> {
        let host = &self.host;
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
        let directory = self.host.directory.current();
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
        let host = &self.host;
        let replica = self.running.replica(host.directory.current().machine(name)?.group)?;
        let leader = replica.group.leader();
        let peer = host.peer(leader)?;
        if leader != host.id() && replica.group.status.halted().is_some() { Some(peer) } else { None }
    }

    /// Like [`Self::forwarding_target`], for a call that may be a write: it goes straight to the host that probably
    /// leads.
    pub fn forwarding_target_for_write(&self, name: &str, comes_from_host: bool) -> Option<Arc<PeerState>> {
        let host = &self.host;
        let any = self.forwarding_target(name, comes_from_host)?;
        let directory = host.directory.current();
        // The hints are used only without a replica here. With one, `forwarding_target` has already returned the leader if it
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
        self.directory.state_after_lookup(name).await;
        if may_write {
            self.forwarding_target_for_write(name, hops > 0)
        } else {
            self.forwarding_target(name, hops > 0)
        }
    }
}

/// The refusal of a call to a machine that is on other hosts, if the call cannot be forwarded.
pub(super) fn refuse_elsewhere(host: &HostState, record: &MachineRecord) -> Refusal {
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
