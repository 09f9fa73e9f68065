//! What the hosts have reported to the planner, and what follows from that for one replica or host: whether it votes,
//! whether it is sound, and whether a failure is the host's fault or the machine's.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_proto::internal::{
    HostHealth, LedGroup, MachineRecord, ReplicaFailure,
    replica_failure::{Cause, Stage},
};
use telegraft_raft::NodeId;

use crate::state::{State, is_on_all_hosts};

/// The disk space that a replica with so much data needs: its database, and the chunks of its snapshots and kept
/// states.
#[must_use]
pub fn replica_bytes(data_bytes: u64) -> u64 {
    data_bytes.saturating_mul(5) / 2
}

/// The free disk space of a host, in bytes. Negative if it has less than the limit.
#[derive(Clone, Copy, Debug)]
pub struct FreeSpace {
    /// Beyond `disk.free_alarm`.
    pub before_warning: i64,
    /// Beyond `disk.free_min`.
    pub usable: i64,
}

/// The hosts that are down or stalled, as one host sees them.
#[derive(Clone, Debug, Default)]
pub struct MissedHosts {
    /// At this moment.
    pub now: Vec<NodeId>,
    /// For `heal.after`, in one outage or in many.
    pub for_long: Vec<NodeId>,
}

impl MissedHosts {
    /// Whether a host is missed in either way.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.now.contains(&id) || self.for_long.contains(&id)
    }
}

/// What the host that plans has seen of all hosts over time.
#[derive(Clone, Debug, Default)]
pub struct HostHistory {
    /// The hosts that have been there for `heal.after` without a break.
    pub steady: BTreeSet<NodeId>,
    /// The hosts that keep stopping or stalling.
    pub flapping: BTreeSet<NodeId>,
    /// The hosts that have been low on space for long enough to shed replicas.
    pub filling: BTreeSet<NodeId>,
    /// The hosts that are owed their share, and can take it.
    pub owed: BTreeSet<NodeId>,
    /// Whether the hosts' engines differ. A move could then take a machine back to an old engine, so moves that are not
    /// urgent wait.
    pub is_upgrading: bool,
}

/// What the hosts have reported.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The free space of the hosts that answer, and whose disks answer.
    pub hosts: BTreeMap<NodeId, FreeSpace>,
    /// What each of these hosts says about its own health.
    pub health: BTreeMap<NodeId, HostHealth>,
    /// Which hosts each of these hosts does not hear from.
    pub missed: BTreeMap<NodeId, MissedHosts>,
    /// The groups that have a leader.
    pub groups: BTreeMap<u64, LedGroup>,
    /// The replicas that fail or have failed, by group and host.
    pub failures: BTreeMap<(u64, NodeId), ReplicaFailure>,
}

impl Survey {
    /// Adds the failure of a replica. The replica's host and its leader may both report one, and only the more
    /// significant report is kept. A halt counts most, because it forbids a replacement. Then comes the later stage,
    /// and then the host's own report, which names the cause.
    pub fn add_failure(&mut self, failure: ReplicaFailure) {
        let weight = |one: &ReplicaFailure| {
            let is_halted = one.cause() == Cause::Halted && one.stage() != Stage::Past;
            (is_halted, one.stage(), one.cause() != Cause::NoProgress)
        };
        let known = self.failures.entry((failure.group, failure.host)).or_insert(failure);
        if weight(&failure) > weight(known) {
            *known = failure;
        }
    }

    /// Whether a host has answered the survey.
    pub(super) fn is_host_up(&self, id: NodeId) -> bool {
        self.hosts.contains_key(&id)
    }

    pub(super) fn is_full(&self, id: NodeId) -> bool {
        self.hosts.get(&id).is_some_and(|room| room.usable < 0)
    }

    /// Whether no link has failed between a host and those of the `others` that work.
    pub(super) fn is_linked(&self, id: NodeId, others: &[NodeId]) -> bool {
        let misses = |from: NodeId, to: NodeId| self.missed.get(&from).is_some_and(|missed| missed.contains(to));
        others.iter().all(|other| !self.is_host_up(*other) || !misses(id, *other) && !misses(*other, id))
    }

    /// Whether the leader of a machine has missed a host for `heal.after`.
    pub(super) fn is_cut_off_from_leader(&self, id: NodeId, machine: &MachineRecord) -> bool {
        let missed = self.groups.get(&machine.group).and_then(|led| self.missed.get(&led.leader));
        missed.is_some_and(|missed| missed.for_long.contains(&id))
    }

    /// The hosts that vote now; none if the machine has no leader.
    pub(super) fn voters(&self, machine: &MachineRecord) -> &[NodeId] {
        self.groups.get(&machine.group).map_or(&[], |led| &led.voters)
    }

    /// The failure that a replica has now.
    pub(super) fn failure(&self, id: NodeId, machine: &MachineRecord) -> Option<&ReplicaFailure> {
        self.failures.get(&(machine.group, id)).filter(|failure| failure.stage() != Stage::Past)
    }

    /// Whether a machine should not go to a host, because its replica fails there or has lately. One that has recovered
    /// before it lost its vote may stay.
    pub(super) fn has_failed(&self, id: NodeId, machine: &MachineRecord) -> bool {
        let is_remembered = self.failures.contains_key(&(machine.group, id)) && !self.voters(machine).contains(&id);
        is_remembered || self.failure(id, machine).is_some()
    }

    /// Whether a host works, and its replica of a machine does not fail.
    #[must_use]
    pub fn is_sound(&self, id: NodeId, machine: &MachineRecord) -> bool {
        self.is_host_up(id) && self.failure(id, machine).is_none()
    }

    /// Whether a replica helps to commit entries. One that is halted or slow does.
    pub(super) fn takes_part(&self, id: NodeId, machine: &MachineRecord) -> bool {
        let is_absent = |failure: &ReplicaFailure| matches!(failure.cause(), Cause::CannotStart | Cause::Quarantined);
        self.is_host_up(id) && !self.failure(id, machine).is_some_and(is_absent)
    }

    /// Whether a majority of these voters of a machine would take part.
    pub(super) fn is_majority(&self, voters: &[NodeId], machine: &MachineRecord) -> bool {
        voters.iter().filter(|id| self.takes_part(**id, machine)).count() > voters.len() / 2
    }

    /// Whether a machine has a leader and a majority.
    pub(super) fn has_majority(&self, machine: &MachineRecord) -> bool {
        self.is_majority(self.voters(machine), machine)
    }

    /// Whether most voters of a machine are sound, without the `flapping` hosts. Otherwise the machine itself is the
    /// likely cause of its failures, and would take them to any other host.
    pub(super) fn has_sound_majority(&self, machine: &MachineRecord, flapping: &BTreeSet<NodeId>) -> bool {
        let voters = self.voters(machine);
        let sound = voters.iter().filter(|id| self.is_sound(**id, machine) && !flapping.contains(*id));
        sound.count() > voters.len() / 2
    }

    /// The health of the hosts. One on which a replica fails that works elsewhere is doubtful at best.
    pub(super) fn health_of_hosts(&self, state: &State) -> BTreeMap<NodeId, HostHealth> {
        let mut health = self.health.clone();
        for failure in self.failures.values().filter(|failure| failure.cause() != Cause::Halted) {
            let machine = state.machines.get(&failure.group);
            if machine.is_some_and(|machine| self.has_sound_majority(machine, &BTreeSet::new())) {
                let known = health.entry(failure.host).or_insert(HostHealth::Sound);
                *known = HostHealth::Doubtful.max(*known);
            }
        }
        health
    }

    /// Whether a machine is known to have the voters that it should have.
    #[must_use]
    pub fn has_wanted_voters(&self, machine: &MachineRecord) -> bool {
        self.voters(machine) == machine.voters
    }

    /// Whether a machine is on its way to other voters, and each new one can take it.
    #[must_use]
    pub fn is_moving(&self, machine: &MachineRecord) -> bool {
        let can_vote = |id: &NodeId| self.voters(machine).contains(id) || self.is_host_up(*id) && !self.is_full(*id);
        self.groups.contains_key(&machine.group)
            && !self.has_wanted_voters(machine)
            && machine.voters.iter().all(can_vote)
    }

    /// Whether a machine is moving, and waits for no new replica that fails.
    #[must_use]
    pub fn is_move_progressing(&self, machine: &MachineRecord) -> bool {
        let holds_up = |id: &NodeId| self.failure(*id, machine).is_some() && !self.voters(machine).contains(id);
        self.is_moving(machine) && !machine.voters.iter().any(holds_up)
    }

    /// The size of the data that a new voter must copy. It is 0 for the directory and `main`, which all hosts already
    /// have.
    pub(super) fn bytes_to_copy(&self, machine: &MachineRecord) -> u64 {
        if is_on_all_hosts(machine) { 0 } else { self.groups.get(&machine.group).map_or(0, |led| led.bytes) }
    }

    /// The disk space that a new voter needs.
    pub(super) fn space_needed(&self, machine: &MachineRecord) -> i64 {
        i64::try_from(replica_bytes(self.bytes_to_copy(machine))).unwrap_or(i64::MAX)
    }
}
