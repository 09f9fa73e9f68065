//! Decides from the hosts' reports which voters can be relied on, and which hosts a group cannot do without. Has no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::{MachineRecord, ReplicaReport, replica_report::Activity};
use telegraft_raft::{Index, NodeId};

/// The smallest number of voters that keeps a majority without one of them.
const REDUNDANT_VOTERS_MIN: usize = 3;

/// Why a group cannot rely on one of its voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VoterShortcoming {
    /// The host is down, or has not answered.
    Silent,
    /// The host has been told to stop.
    Stopping,
    /// The host's disk does not answer.
    DiskStalled,
    /// The host does not count for clients' writes.
    DiskFull,
    /// The replica does not run yet.
    Starting,
    /// The replica's start has failed.
    CannotStart,
    /// The replica has halted, or differs from the others.
    Halted,
    /// The replica is moving to its host's engine, and may need the state of a host with the old one.
    ChangesEngine,
    /// The replica is still a learner.
    NoVote,
    /// The replica hears from no leader.
    NoLeader,
    /// The replica has not stored or applied all committed entries. Until then it cannot lead either.
    Behind,
}

/// How much a host's version can report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// All fields of its replicas.
    Complete,
    /// Only `last_index`, of the replicas that vote.
    LogEnds,
    /// Nothing. Its replicas are taken to be sound, or no upgrade from that version could end.
    Nothing,
}

/// What is known of a host that answers.
#[derive(Clone, Debug)]
pub struct HostReport {
    /// How much it has reported.
    pub detail: Detail,
    /// Its replicas, by group.
    pub replicas: BTreeMap<u64, ReplicaReport>,
    /// Whether it has not caught up since its start.
    pub is_catching_up: bool,
    /// The hosts that it takes to be down. Older hosts do not report them.
    pub unreachable_hosts: Vec<NodeId>,
    /// What concerns all of its replicas.
    pub shortcoming: Option<VoterShortcoming>,
}

/// The reports of the hosts that answer.
pub type Reports = BTreeMap<NodeId, HostReport>;

/// Lets each replica that is in an election keep the leader of its `earlier` report. Among thousands of groups, some
/// are almost always transferring their leadership, so it suffices that a replica has heard from a leader once during a
/// check.
pub fn remember_leaders(reports: &mut Reports, earlier: &Reports) {
    for (id, host) in reports {
        for replica in host.replicas.values_mut().filter(|replica| replica.leader == 0) {
            let before = earlier.get(id).and_then(|host| host.replicas.get(&replica.group));
            replica.leader = before.map_or(0, |before| before.leader);
        }
    }
}

/// The index that the voters of each group must reach.
pub struct Targets(BTreeMap<u64, Index>);

impl Targets {
    /// What the reports show to be committed.
    pub fn from_reports<'a>(groups: impl Iterator<Item = &'a MachineRecord>, reports: &Reports) -> Self {
        let target = |record: &MachineRecord| {
            let replicas = || reports.values().filter_map(|host| host.replicas.get(&record.group));
            let committed = replicas().map(|replica| replica.commit_index).max().unwrap_or(0);
            // An older host does not report its commit index, but what a majority has stored is about to be committed.
            let mut log_ends: Vec<Index> = replicas().map(|replica| replica.last_index).collect();
            log_ends.sort_unstable();
            let stored_by_majority = log_ends.into_iter().rev().nth(record.voters.len() / 2).unwrap_or(0);
            committed.max(stored_by_majority)
        };
        Self(groups.map(|record| (record.group, target(record))).collect())
    }
}

/// Two hosts, the one with the lower id first.
pub type Link = (NodeId, NodeId);

/// A group that has a voter with a shortcoming, a broken link, or too few voters to do without one.
#[derive(Debug)]
pub struct WeakGroup {
    /// The name of the machine, or "the directory".
    pub name: String,
    /// The hosts that vote, or should.
    pub voters: BTreeSet<NodeId>,
    /// The voters that cannot be relied on.
    pub shortcomings: BTreeMap<NodeId, VoterShortcoming>,
    /// The pairs of voters that cannot reach each other, although both may hear from the leader.
    pub broken_links: BTreeSet<Link>,
    /// The hosts that must not stop until the shortcomings and the broken links are gone.
    pub needed_hosts: BTreeSet<NodeId>,
    /// Whether a replica without a shortcoming runs the machine.
    pub is_served: bool,
}

impl WeakGroup {
    /// Whether the group pauses while one of its hosts is stopped, however long the operator waits.
    pub fn lacks_redundancy(&self) -> bool {
        self.voters.len() < REDUNDANT_VOTERS_MIN
    }

    /// Whether the machine is moving to another engine.
    pub fn changes_engine(&self) -> bool {
        self.shortcomings.values().any(|shortcoming| *shortcoming == VoterShortcoming::ChangesEngine)
    }
}

/// The state of all groups, as far as it matters for a stop.
#[derive(Debug)]
pub struct Assessment {
    /// The groups that could suffer from a stop.
    pub weak_groups: Vec<WeakGroup>,
    /// The hosts that were replaced, and whose successors have not joined.
    pub vacancies: Vec<NodeId>,
    /// The hosts whose version reports only a part.
    pub older_hosts: Vec<NodeId>,
    /// The hosts that answer, and have caught up since their start.
    pub settled_hosts: Vec<NodeId>,
}

impl Assessment {
    /// Assesses the groups that the directory has.
    pub fn from_reports<'a>(
        groups: impl Iterator<Item = &'a MachineRecord>,
        reports: &Reports,
        targets: &Targets,
        vacancies: Vec<NodeId>,
    ) -> Self {
        let hosts_where = |condition: fn(&HostReport) -> bool| -> Vec<NodeId> {
            reports.iter().filter(|(_, host)| condition(host)).map(|(id, _)| *id).collect()
        };
        let target = |record: &MachineRecord| targets.0.get(&record.group).copied().unwrap_or(0);
        Self {
            weak_groups: groups.filter_map(|record| assess_group(record, reports, target(record))).collect(),
            vacancies,
            older_hosts: hosts_where(|host| host.detail != Detail::Complete),
            settled_hosts: hosts_where(|host| !host.is_catching_up),
        }
    }

    /// Whether a voter only lacks entries or a leader, which it may have in a moment.
    pub fn has_transient_shortcoming(&self) -> bool {
        let mut shortcomings = self.weak_groups.iter().flat_map(|group| group.shortcomings.values());
        shortcomings.any(|shortcoming| matches!(shortcoming, VoterShortcoming::Behind | VoterShortcoming::NoLeader))
    }
}

/// Assesses one group, whose voters must have reached the index `target`. Returns `None` if the group has enough
/// voters, and can rely on all of them.
fn assess_group(record: &MachineRecord, reports: &Reports, target: Index) -> Option<WeakGroup> {
    let replica_on = |id: &NodeId| reports.get(id)?.replicas.get(&record.group);
    let informed = reports.keys().filter_map(|id| Some((*id, replica_on(id)?)));
    // The members are taken from the replica that knows best: the one with the highest term, preferably the leader.
    let best_informed = informed
        .filter(|(_, replica)| !replica.voters.is_empty())
        .max_by_key(|(id, replica)| (replica.term, replica.leader == *id, replica.applied_index))
        .map(|(_, replica)| replica);
    // While replicas move, the group needs majorities of its present voters, of the outgoing ones, and soon of the
    // wanted ones.
    let mut configurations = vec![&record.voters];
    if let Some(replica) = best_informed {
        configurations.extend([&replica.voters, &replica.voters_outgoing]);
    }
    let voters: BTreeSet<NodeId> = configurations.iter().copied().flatten().copied().collect();

    let mut shortcomings = BTreeMap::new();
    for id in &voters {
        let has_vote = best_informed.is_none_or(|best| best.voters.contains(id) || best.voters_outgoing.contains(id));
        let shortcoming = match reports.get(id) {
            None => Some(VoterShortcoming::Silent),
            Some(host) => shortcoming_of_replica(host, record.group, has_vote, target).or(host.shortcoming),
        };
        shortcomings.extend(shortcoming.map(|shortcoming| (*id, shortcoming)));
    }
    let broken_links = broken_links(reports, &voters);
    if shortcomings.is_empty() && broken_links.is_empty() && voters.len() >= REDUNDANT_VOTERS_MIN {
        return None;
    }

    let waits = |id: &NodeId| replica_on(id).is_some_and(|replica| replica.activity() == Activity::WaitsForUpgrade);
    let is_served = voters.iter().any(|id| !shortcomings.contains_key(id) && !waits(id));
    if !is_served {
        // No host is left with the engine for which these replicas wait.
        shortcomings.extend(voters.iter().filter(|id| waits(id)).map(|id| (*id, VoterShortcoming::Halted)));
    }
    let name = if record.group == DIRECTORY_GROUP { "the directory".to_owned() } else { record.name.clone() };
    let mut group = WeakGroup { name, voters, shortcomings, broken_links, needed_hosts: BTreeSet::new(), is_served };
    group.needed_hosts = if group.changes_engine() {
        group.voters.clone()
    } else {
        configurations.into_iter().flat_map(|voters| needed_for_majority(voters, &group)).collect()
    };
    Some(group)
}

/// The pairs of voters that both answer this check, while at least one takes the other to be down.
fn broken_links(reports: &Reports, voters: &BTreeSet<NodeId>) -> BTreeSet<Link> {
    let mut links = BTreeSet::new();
    for (id, host) in reports.iter().filter(|(id, _)| voters.contains(id)) {
        let unreachable =
            host.unreachable_hosts.iter().filter(|other| voters.contains(other) && reports.contains_key(other));
        links.extend(unreachable.map(|other| link(*id, *other)));
    }
    links
}

fn link(one: NodeId, other: NodeId) -> Link {
    (one.min(other), one.max(other))
}

/// Why the replica of `group` on a host that has answered cannot be relied on; `None` if it can. `has_vote` says
/// whether the group counts that host as a voter already.
fn shortcoming_of_replica(host: &HostReport, group: u64, has_vote: bool, target: Index) -> Option<VoterShortcoming> {
    if host.detail == Detail::Nothing {
        return None;
    }
    let Some(replica) = host.replicas.get(&group) else {
        return Some(if has_vote { VoterShortcoming::Starting } else { VoterShortcoming::NoVote });
    };
    match replica.activity() {
        Activity::CannotStart => Some(VoterShortcoming::CannotStart),
        Activity::Halted => Some(VoterShortcoming::Halted),
        Activity::ChangesEngine => Some(VoterShortcoming::ChangesEngine),
        _ if !has_vote => Some(VoterShortcoming::NoVote),
        _ if host.detail == Detail::Complete && replica.leader == 0 => Some(VoterShortcoming::NoLeader),
        Activity::Runs => (replica.applied_index < target).then_some(VoterShortcoming::Behind),
        // A replica that waits for an upgrade of the others applies nothing, but its log counts for the majority.
        Activity::WaitsForUpgrade | Activity::Unspecified => {
            (replica.last_index < target).then_some(VoterShortcoming::Behind)
        }
    }
}

/// The voters that must not stop, because no reliable voter could be elected without them.
///
/// A voter is left out if all others are reliable and connected. Its group then has fewer than three voters, and would
/// pause however long the operator waited.
fn needed_for_majority(voters: &[NodeId], group: &WeakGroup) -> Vec<NodeId> {
    let is_needed = |leaving: &NodeId| {
        let reliable_others = || voters.iter().filter(|id| *id != leaving && !group.shortcomings.contains_key(id));
        let votes_for = |candidate: &NodeId| {
            reliable_others().filter(|id| !group.broken_links.contains(&link(*candidate, **id))).count()
        };
        let most_votes = reliable_others().map(votes_for).max().unwrap_or(0);
        most_votes <= voters.len() / 2 && most_votes + 1 < voters.len()
    };
    voters.iter().copied().filter(is_needed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: u64 = 7;
    const COMMIT: Index = 100;

    /// The reports of a group whose voters have all applied everything. Host 1 leads.
    fn sound(voters: &[NodeId]) -> Reports {
        let replica = ReplicaReport {
            group: GROUP,
            activity: Activity::Runs.into(),
            term: 2,
            leader: 1,
            last_index: COMMIT,
            commit_index: COMMIT,
            applied_index: COMMIT,
            voters: voters.to_vec(),
            voters_outgoing: Vec::new(),
        };
        let replicas = BTreeMap::from([(GROUP, replica)]);
        let host = HostReport {
            detail: Detail::Complete,
            replicas,
            is_catching_up: false,
            unreachable_hosts: Vec::new(),
            shortcoming: None,
        };
        voters.iter().map(|id| (*id, host.clone())).collect()
    }

    fn replica(reports: &mut Reports, id: NodeId) -> &mut ReplicaReport {
        reports.get_mut(&id).unwrap().replicas.get_mut(&GROUP).unwrap()
    }

    fn needed_hosts(wanted_voters: &[NodeId], reports: &Reports) -> Vec<NodeId> {
        let records = [MachineRecord { group: GROUP, voters: wanted_voters.to_vec(), ..MachineRecord::default() }];
        let targets = Targets::from_reports(records.iter(), reports);
        let assessment = Assessment::from_reports(records.iter(), reports, &targets, Vec::new());
        assessment.weak_groups.into_iter().flat_map(|group| group.needed_hosts).collect()
    }

    #[test]
    fn a_voter_with_a_shortcoming_may_stop_but_the_other_two_may_not() {
        assert_eq!(needed_hosts(&[1, 2, 3], &sound(&[1, 2, 3])), [0; 0]);
        let faults: [fn(&mut Reports); 6] = [
            |reports| drop(reports.remove(&3)),
            |reports| reports.get_mut(&3).unwrap().replicas.clear(),
            |reports| reports.get_mut(&3).unwrap().shortcoming = Some(VoterShortcoming::Stopping),
            |reports| replica(reports, 3).applied_index = COMMIT - 1,
            |reports| replica(reports, 3).leader = 0,
            |reports| replica(reports, 3).set_activity(Activity::Halted),
        ];
        for fault in faults {
            let mut reports = sound(&[1, 2, 3]);
            fault(&mut reports);
            assert_eq!(needed_hosts(&[1, 2, 3], &reports), [1, 2], "{reports:?}");
        }
    }

    #[test]
    fn only_a_replica_that_lacks_a_leader_in_every_report_blocks_a_stop() {
        let mut earlier = sound(&[1, 2, 3]);
        replica(&mut earlier, 3).leader = 0;
        let mut reports = earlier.clone();
        replica(&mut reports, 2).leader = 0;
        remember_leaders(&mut reports, &earlier);
        assert_eq!(needed_hosts(&[1, 2, 3], &reports), [1, 2]);
    }

    #[test]
    fn a_host_is_needed_if_the_others_cannot_elect_a_leader_over_their_links() {
        let mut reports = sound(&[1, 2, 3]);
        reports.get_mut(&3).unwrap().unreachable_hosts = vec![2];
        assert_eq!(needed_hosts(&[1, 2, 3], &reports), [1]);

        let voters = [1, 2, 3, 4, 5];
        let mut reports = sound(&voters);
        reports.get_mut(&3).unwrap().unreachable_hosts = vec![4, 5];
        assert_eq!(needed_hosts(&voters, &reports), [0; 0]);
        reports.get_mut(&2).unwrap().unreachable_hosts = vec![4, 5];
        assert_eq!(needed_hosts(&voters, &reports), [1]);
    }

    #[test]
    fn five_voters_can_spare_a_second_host_but_not_a_third() {
        let voters = [1, 2, 3, 4, 5];
        let mut reports = sound(&voters);
        reports.remove(&5);
        assert_eq!(needed_hosts(&voters, &reports), [0; 0]);
        reports.remove(&4);
        assert_eq!(needed_hosts(&voters, &reports), [1, 2, 3]);
    }

    #[test]
    fn a_machine_without_redundancy_does_not_block_a_stop_forever() {
        assert_eq!(needed_hosts(&[1], &sound(&[1])), [0; 0]);
        assert_eq!(needed_hosts(&[1, 2], &sound(&[1, 2])), [0; 0]);
    }

    #[test]
    fn both_the_present_and_the_wanted_voters_must_keep_a_majority() {
        assert_eq!(needed_hosts(&[1, 2, 4], &sound(&[1, 2, 3])), [1, 2]);
    }

    #[test]
    fn a_replica_that_waits_for_an_upgrade_counts_but_one_that_moves_keeps_all_hosts() {
        let mut reports = sound(&[1, 2, 3]);
        replica(&mut reports, 3).set_activity(Activity::WaitsForUpgrade);
        replica(&mut reports, 3).applied_index = 0;
        assert_eq!(needed_hosts(&[1, 2, 3], &reports), [0; 0]);
        replica(&mut reports, 3).set_activity(Activity::ChangesEngine);
        assert_eq!(needed_hosts(&[1, 2, 3], &reports), [1, 2, 3]);
    }

    #[test]
    fn the_log_ends_of_older_hosts_show_that_a_voter_is_behind() {
        let mut reports = sound(&[1, 2, 3]);
        for id in [1, 2] {
            reports.get_mut(&id).unwrap().detail = Detail::LogEnds;
            *replica(&mut reports, id) = ReplicaReport { group: GROUP, last_index: COMMIT, ..ReplicaReport::default() };
        }
        assert_eq!(needed_hosts(&[1, 2, 3], &reports), [0; 0]);
        for id in [1, 2] {
            replica(&mut reports, id).last_index = COMMIT + 50;
        }
        assert_eq!(needed_hosts(&[1, 2, 3], &reports), [1, 2]);
    }
}
