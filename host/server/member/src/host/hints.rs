//! What the answers to forwarded calls have told of the machines that have no replica here: who leads them, and which methods are
//! reads. A hint that is missing or outdated only costs a hop.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use telegraft_directory::{State, first_leader};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;

/// Number of reads at which all are forgotten, and the length of a path, in bytes, above which it is not remembered.
const READS_MAX: usize = 4_096;
const PATH_BYTES_MAX: usize = 256;

/// The hints of one host.
#[derive(Default)]
pub struct Hints {
    /// By group.
    leaders: Mutex<BTreeMap<u64, NodeId>>,
    reads: Mutex<BTreeSet<String>>,
}

impl Hints {
    /// Records who leads a machine. Forgets dropped machines before they outnumber the others.
    pub fn note_leader(&self, group: u64, leader: NodeId, directory: &State) {
        let mut leaders = self.leaders.lock();
        leaders.insert(group, leader);
        if leaders.len() > 2 * directory.machines.len() {
            leaders.retain(|group, _| directory.machines.contains_key(group));
        }
    }

    /// The host that probably leads a machine: the last one that was named, or else its first leader.
    pub fn leader(&self, record: &MachineRecord) -> Option<NodeId> {
        let named = self.leaders.lock().get(&record.group).copied();
        named.or_else(|| first_leader(&record.first_voters, record.group)).filter(|id| record.voters.contains(id))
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
