//! [`Owners`]: which host looks after a machine's files in the location.
//!
//! Hosts that share a location divide the machines among themselves, so that no host has to look into the location to
//! learn what another one has done. Each computes the same owner from what the heartbeats say. Ownership only saves
//! requests: while hosts disagree, or beside hosts of earlier releases, drafts keep two writers from harming each other.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::{HostCondition, MachineRecord};
use telegraft_raft::NodeId;
use telegraft_server_member::host::{
    condition::{clock_problem, own_condition},
    state::HostState,
};

use crate::sources::is_fit_peer;

/// How long a host that has started waits for the others' tokens. Without them, it would take all machines for its own.
const STARTUP_WAIT: Duration = Duration::from_secs(3);

/// What this host knows of the hosts that share its location. The controller in [`crate::presence`] finds that out.
pub struct Owners {
    /// When this host has begun to use the location.
    started_at: Instant,
    /// The tokens of other hosts, and whether the location has a file for each.
    pub(crate) examined_tokens: Mutex<BTreeMap<u64, bool>>,
    /// Whether this host has tried to write the file of its own token.
    pub(crate) has_tried: AtomicBool,
    /// Whether some work has failed since then, so that this host may have lost the location.
    pub(crate) is_in_doubt: AtomicBool,
}

impl Default for Owners {
    fn default() -> Self {
        Self {
            started_at: Instant::now(),
            examined_tokens: Mutex::default(),
            has_tried: AtomicBool::new(false),
            is_in_doubt: AtomicBool::new(false),
        }
    }
}

impl Owners {
    /// The hosts among which the work is divided now.
    pub fn division(&self, host: &HostState) -> Division {
        let own_id = host.id();
        let tokens = peer_tokens(host);
        let lacks_tokens = tokens.len() < host.peer_ids().len() && self.started_at.elapsed() < STARTUP_WAIT;
        if lacks_tokens || !self.has_tried.load(Relaxed) {
            return Division { own_id, hosts: Vec::new() };
        }
        // A host that cannot use the location does not know who shares it. It tries everything, and so reports that.
        if host.backups.token.load(Relaxed) == 0 {
            return Division { own_id, hosts: vec![own_id] };
        }
        let examined = self.examined_tokens.lock();
        // A new token is examined within a second. Until then, its host more likely shares the location than not.
        let sharing = tokens.into_iter().filter(|(_, token)| examined.get(token) != Some(&false));
        let mut hosts: Vec<NodeId> = sharing.map(|(id, _)| id).filter(|id| is_fit_peer(host, *id)).collect();
        if hosts.is_empty() || is_fit_itself(host) {
            hosts.push(own_id);
        }
        Division { own_id, hosts }
    }

    /// Has this host check soon whether it can still write to the location. If it cannot, the others take its machines.
    pub fn note_failure(&self) {
        self.is_in_doubt.store(true, Relaxed);
    }
}

/// The division of the work at one moment.
pub struct Division {
    own_id: NodeId,
    /// The fit hosts that share the location. Empty while this host does not know them yet.
    hosts: Vec<NodeId>,
}

impl Division {
    /// The fit hosts that share the location.
    pub fn hosts(&self) -> &[NodeId] {
        &self.hosts
    }

    /// The host that looks after a machine: one of its voters if possible, so that the state need not cross the network.
    pub fn owner_of(&self, record: &MachineRecord) -> Option<NodeId> {
        self.hosts.iter().copied().max_by_key(|id| (record.voters.contains(id), weight(record.group, *id)))
    }

    /// Whether this host looks after a machine.
    pub fn is_own(&self, record: &MachineRecord) -> bool {
        self.owner_of(record) == Some(self.own_id)
    }

    /// Whether this host looks after the files that belong to no machine of the cluster, such as its records.
    pub fn has_cluster_files(&self) -> bool {
        self.hosts.iter().max_by_key(|id| weight(DIRECTORY_GROUP, **id)) == Some(&self.own_id)
    }
}

/// The tokens that other hosts have announced.
pub(crate) fn peer_tokens(host: &HostState) -> BTreeMap<NodeId, u64> {
    let tokens = host.peer_ids().into_iter().filter_map(|id| Some((id, host.peer(id)?.condition().backups_token)));
    tokens.filter(|(_, token)| *token != 0).collect()
}

/// Whether the other hosts take this one to be fit. Its own view must not be stricter, or a machine would have no owner.
fn is_fit_itself(host: &HostState) -> bool {
    let HostCondition { disk_full, disk_stalled, held_up, stopping, clock_us, .. } =
        own_condition(host, Duration::ZERO);
    !(disk_full || disk_stalled || held_up || stopping) && clock_problem(host, clock_us).is_none()
}

/// The weight of a host for a group, in rendezvous hashing: when a host leaves, only its own machines get another owner.
/// Hosts of different releases must agree on it. The mixing is that of `SplitMix64`.
fn weight(group: u64, id: NodeId) -> u64 {
    let mut mixed = group.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ id.rotate_left(32);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owners(hosts: &[NodeId], voters: &[NodeId]) -> Vec<NodeId> {
        let division = Division { own_id: 1, hosts: hosts.to_vec() };
        let record = |group| MachineRecord { group, voters: voters.to_vec(), ..MachineRecord::default() };
        (1..=900).filter_map(|group| division.owner_of(&record(group))).collect()
    }

    #[test]
    fn machines_are_divided_evenly_and_only_those_of_a_lost_host_move() {
        let before = owners(&[1, 2, 3], &[1, 2, 3]);
        for id in 1..=3 {
            assert!((250..350).contains(&before.iter().filter(|owner| **owner == id).count()));
        }
        let after = owners(&[2, 1], &[1, 2, 3]);
        assert!(before.iter().zip(&after).all(|(before, after)| *before == 3 || before == after));
    }

    #[test]
    fn a_host_without_a_replica_owns_a_machine_only_if_no_voter_shares_the_location() {
        assert!(owners(&[1, 2, 3], &[2, 4]).iter().all(|owner| *owner == 2));
        assert_eq!(owners(&[1], &[2, 4]), [1; 900]);
    }
}
