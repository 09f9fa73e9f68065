//! What the answers to forwarded calls have told of the machines that have no replica here: who leads them, which
//! replicas have failed, and which methods are reads. Also whether one of this host's own replicas is halted. A hint
//! that is missing or outdated only costs a hop or an attempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_directory::{State, first_leader};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;

/// Number of remembered read methods at which all of them are forgotten.
const READS_MAX: usize = 4_096;
/// Maximum length of the path of a method that is remembered, in bytes.
const PATH_BYTES_MAX: usize = 256;
/// How long a replica is avoided after a failure. Then one call finds out whether it works again.
const FAILURE_MEMORY: Duration = Duration::from_secs(30);
/// How often a halted replica repeats [`Hints::note_own_halt`]. That is forgotten like any other failure.
pub const HALT_REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// How a replica on another host has failed a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaFailure {
    /// Its host has said that it cannot serve the machine.
    Refused,
    /// The connection to its host, or that host's connection to the leader, has failed.
    Unreachable,
    /// It has not answered in time.
    Late,
}

#[derive(Clone, Copy)]
struct NotedLeader {
    id: NodeId,
    noted_at: Instant,
}

#[derive(Clone, Copy)]
struct NotedFailure {
    failure: ReplicaFailure,
    noted_at: Instant,
}

#[derive(Default)]
struct Failures {
    /// By group and host.
    newest: BTreeMap<(u64, NodeId), NotedFailure>,
    /// The number of entries above which the expired ones are removed.
    sweep_above: usize,
}

/// The hints of one host.
#[derive(Default)]
pub struct Hints {
    /// By group.
    leaders: Mutex<BTreeMap<u64, NotedLeader>>,
    failures: Mutex<Failures>,
    /// The paths of the methods that have turned out to be reads.
    reads: Mutex<BTreeSet<String>>,
    own_halt_noted_at: Mutex<Option<Instant>>,
}

impl Hints {
    /// Records who leads a machine. Forgets dropped machines before they outnumber the others.
    pub fn note_leader(&self, group: u64, leader: NodeId, directory: &State) {
        let mut leaders = self.leaders.lock();
        leaders.insert(group, NotedLeader { id: leader, noted_at: Instant::now() });
        if leaders.len() > 2 * directory.machines.len() {
            leaders.retain(|group, _| directory.machines.contains_key(group));
        }
    }

    /// The host that probably leads a machine: the last one that was named, or else its first leader. `None` if that
    /// host has failed a call since. If it still leads, the next answer of another replica names it again.
    pub fn leader(&self, record: &MachineRecord) -> Option<NodeId> {
        let named = self.leaders.lock().get(&record.group).copied();
        let id = named.map(|named| named.id).or_else(|| first_leader(&record.first_voters, record.group))?;
        // `None` is less than any time, so every recent failure counts against a first leader that was never named.
        let has_failed_since = self.failed_at(record.group, id) > named.map(|named| named.noted_at);
        (record.voters.contains(&id) && !has_failed_since).then_some(id)
    }

    /// Records that the replica of a group on the host `id` has failed a call.
    pub fn note_failure(&self, group: u64, id: NodeId, failure: ReplicaFailure) {
        let mut failures = self.failures.lock();
        failures.newest.insert((group, id), NotedFailure { failure, noted_at: Instant::now() });
        if failures.newest.len() > failures.sweep_above {
            failures.newest.retain(|_, noted| noted.noted_at.elapsed() < FAILURE_MEMORY);
            failures.sweep_above = 2 * failures.newest.len();
        }
    }

    /// Records that a replica has answered a call, so it is no longer avoided.
    pub fn note_answer(&self, group: u64, id: NodeId) {
        self.failures.lock().newest.remove(&(group, id));
    }

    /// When a replica has last failed a call, if that was recently.
    pub fn failed_at(&self, group: u64, id: NodeId) -> Option<Instant> {
        self.recent_failure(group, id).map(|noted| noted.noted_at)
    }

    /// Whether the host of a replica has recently said that it cannot serve the machine.
    pub fn has_refused(&self, group: u64, id: NodeId) -> bool {
        self.recent_failure(group, id).is_some_and(|noted| noted.failure == ReplicaFailure::Refused)
    }

    /// Records that some replica on this host is halted.
    pub fn note_own_halt(&self) {
        *self.own_halt_noted_at.lock() = Some(Instant::now());
    }

    /// Whether some replica on this host may be halted. It is faster than asking each of them.
    pub fn has_own_halt(&self) -> bool {
        self.own_halt_noted_at.lock().is_some_and(|noted_at| noted_at.elapsed() < FAILURE_MEMORY)
    }

    fn recent_failure(&self, group: u64, id: NodeId) -> Option<NotedFailure> {
        let noted = self.failures.lock().newest.get(&(group, id)).copied();
        noted.filter(|noted| noted.noted_at.elapsed() < FAILURE_MEMORY)
    }

    /// Records that the method with this path is a read.
    pub fn note_read(&self, path: &str) {
        let mut reads = self.reads.lock();
        if path.len() <= PATH_BYTES_MAX && !reads.contains(path) {
            if reads.len() >= READS_MAX {
                reads.clear();
            }
            reads.insert(path.to_owned());
        }
    }

    /// Whether a method was a read in some machine.
    pub fn is_read(&self, path: &str) -> bool {
        self.reads.lock().contains(path)
    }
}
