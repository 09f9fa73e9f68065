//! How many more hosts and zones the cluster can lose. Has no I/O and no clock.
//!
//! A group takes writes while a majority of its voters works. Its *margin* is the number of reliable voters beyond that
//! majority, and the cluster's margin is that of its weakest group. A group of one or two voters has no margin even if
//! all is well. That is an operator's choice, so it lowers the number, and is no condition.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_conditions::Margin;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;

/// Maximum number of machines that are named in one list. The others are only counted.
const NAMES_MAX: usize = 5;

/// What a host's votes are worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fitness {
    Reliable,
    /// It votes, but a majority should not depend on it: it is about to stop.
    Weak,
    /// It votes, but its disk has no room for clients' writes.
    Full,
    /// It is connected, but stores nothing.
    Stalled,
    Down,
}

/// What is known of one member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostView {
    pub zone: String,
    pub fitness: Fitness,
}

/// What is known of one group beyond its record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupView {
    /// The sets of voters of which the group needs a majority each, if it does not have the voters of its record yet.
    /// There are two during a change of members.
    pub configurations: Vec<Vec<NodeId>>,
    /// The hosts whose replicas have halted, fail, or have not caught up.
    pub weak_replicas: Vec<NodeId>,
}

/// What one host knows of the others and of the groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterView {
    /// A voter that is not listed counts as down.
    pub hosts: BTreeMap<NodeId, HostView>,
    /// Lists only the groups of which something is known.
    pub groups: BTreeMap<u64, GroupView>,
}

/// How a group stands, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// It has all the margin that its number of voters allows.
    Intact,
    /// Failures have taken a part of its margin.
    Reduced,
    /// Failures have taken all of its margin.
    Exhausted,
    /// Its majority needs a voter with a full disk, so clients' writes are refused.
    OutOfSpace,
    /// Too many of its voters are down or stalled.
    WithoutMajority,
}

/// Some groups: the names of the first, and the number of all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupList {
    pub names: Vec<String>,
    pub count: u32,
    /// The voters that these groups cannot rely on.
    pub unreliable_hosts: BTreeSet<NodeId>,
}

impl GroupList {
    fn add(&mut self, record: &MachineRecord, margin: &GroupMargin) {
        if self.names.len() < NAMES_MAX {
            self.names.push(if record.group == DIRECTORY_GROUP {
                "the directory".to_owned()
            } else {
                record.name.clone()
            });
        }
        self.count += 1;
        self.unreliable_hosts.extend(&margin.unreliable_hosts);
    }
}

/// The margin of a cluster, and the groups that have lost some of theirs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MarginAssessment {
    pub margin: Margin,
    /// The groups that are not [`Standing::Intact`].
    pub by_standing: BTreeMap<Standing, GroupList>,
    /// The groups without a majority whose hosts are all down.
    pub disconnected: GroupList,
}

/// The margin of one group.
#[derive(Clone, Debug)]
struct GroupMargin {
    standing: Standing,
    hosts: u32,
    zones: u32,
    unreliable_hosts: Vec<NodeId>,
    is_disconnected: bool,
}

/// Assesses the groups of the `records`. Returns `None` if there are none.
pub(super) fn assess<'r>(
    records: impl Iterator<Item = &'r MachineRecord>,
    view: &ClusterView,
) -> Option<MarginAssessment> {
    let mut assessment = MarginAssessment::default();
    let mut least_hosts = u32::MAX;
    let mut least_zones = u32::MAX;
    let mut weakest = GroupList::default();
    // Of the groups that can lose the fewest hosts, those are the weakest that can lose the fewest zones.
    let mut weakest_rank = (u32::MAX, u32::MAX);
    // Thousands of machines share a few sets of voters.
    let mut by_voters = BTreeMap::<&[NodeId], GroupMargin>::new();
    for record in records {
        let voters = if record.voters_so_far.is_empty() { &record.voters } else { &record.voters_so_far };
        let margin = match view.groups.get(&record.group) {
            Some(group) => &assess_group(voters, group, view),
            None => &*by_voters.entry(voters).or_insert_with(|| assess_voters(voters, &[], view)),
        };
        least_zones = least_zones.min(margin.zones);
        least_hosts = least_hosts.min(margin.hosts);
        let rank = (margin.hosts, margin.zones);
        if rank < weakest_rank {
            weakest_rank = rank;
            weakest = GroupList::default();
        }
        if rank == weakest_rank {
            weakest.add(record, margin);
        }
        if margin.standing != Standing::Intact {
            assessment.by_standing.entry(margin.standing).or_default().add(record, margin);
        }
        if margin.is_disconnected {
            assessment.disconnected.add(record, margin);
        }
    }
    if weakest.count == 0 {
        return None;
    }
    let without_majority = assessment.by_standing.get(&Standing::WithoutMajority);
    let weakest = without_majority.unwrap_or(&weakest);
    let zones: BTreeSet<&str> = view.hosts.values().map(|host| host.zone.as_str()).collect();
    assessment.margin = Margin {
        hosts: least_hosts,
        zones: (zones.len() > 1).then_some(least_zones),
        weakest_machines: weakest.names.clone(),
        weakest_count: weakest.count,
        machines_without_majority: without_majority.map_or(0, |groups| groups.count),
    };
    Some(assessment)
}

/// The margin of a group of which more is known than the voters of its record.
fn assess_group(recorded_voters: &[NodeId], group: &GroupView, view: &ClusterView) -> GroupMargin {
    let margins = group.configurations.iter().map(|voters| assess_voters(voters, &group.weak_replicas, view));
    let worst = margins.reduce(|one, other| GroupMargin {
        standing: one.standing.max(other.standing),
        hosts: one.hosts.min(other.hosts),
        zones: one.zones.min(other.zones),
        unreliable_hosts: [one.unreliable_hosts, other.unreliable_hosts].concat(),
        is_disconnected: one.is_disconnected && other.is_disconnected,
    });
    worst.unwrap_or_else(|| assess_voters(recorded_voters, &group.weak_replicas, view))
}

/// The margin of one set of voters.
fn assess_voters(voters: &[NodeId], weak_replicas: &[NodeId], view: &ClusterView) -> GroupMargin {
    let fitness = |id: &NodeId| view.hosts.get(id).map_or(Fitness::Down, |host| host.fitness);
    let (reliable, unreliable_hosts): (Vec<NodeId>, Vec<NodeId>) =
        voters.iter().partition(|id| fitness(id) == Fitness::Reliable && !weak_replicas.contains(id));
    let storing_count = voters.iter().filter(|id| matches!(fitness(id), Fitness::Reliable | Fitness::Weak)).count();
    let voting_count = storing_count + voters.iter().filter(|id| fitness(id) == Fitness::Full).count();
    let majority = voters.len() / 2 + 1;
    let spare = reliable.len().saturating_sub(majority);
    let spare_at_best = voters.len().saturating_sub(majority);
    let standing = if voting_count < majority {
        Standing::WithoutMajority
    } else if spare == spare_at_best {
        Standing::Intact
    } else if storing_count < majority {
        Standing::OutOfSpace
    } else if spare == 0 {
        Standing::Exhausted
    } else {
        Standing::Reduced
    };
    GroupMargin {
        standing,
        hosts: u32::try_from(spare).unwrap_or(u32::MAX),
        zones: spare_zones(&reliable, spare, view),
        unreliable_hosts,
        is_disconnected: voters.iter().all(|id| fitness(id) == Fitness::Down),
    }
}

/// The number of zones that can fail, whichever they are, without taking more than `spare` of the `reliable` voters.
fn spare_zones(reliable: &[NodeId], spare: usize, view: &ClusterView) -> u32 {
    let mut voters_by_zone = BTreeMap::<&str, usize>::new();
    for host in reliable.iter().filter_map(|id| view.hosts.get(id)) {
        *voters_by_zone.entry(&host.zone).or_default() += 1;
    }
    let mut zone_sizes: Vec<usize> = voters_by_zone.into_values().collect();
    zone_sizes.sort_unstable();
    let mut lost_voters = 0;
    let mut lost_zones = 0;
    // At worst, the largest zones fail first.
    while let Some(size) = zone_sizes.pop()
        && lost_voters + size <= spare
    {
        lost_voters += size;
        lost_zones += 1;
    }
    lost_zones
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reliable hosts from 1 on, with a letter for the zone of each.
    fn hosts_in(zones: &str) -> ClusterView {
        let host = |zone: char| HostView { zone: zone.to_string(), fitness: Fitness::Reliable };
        ClusterView { hosts: (1..).zip(zones.chars().map(host)).collect(), groups: BTreeMap::new() }
    }

    fn with(mut view: ClusterView, ids: &[NodeId], fitness: Fitness) -> ClusterView {
        for id in ids {
            view.hosts.get_mut(id).unwrap().fitness = fitness;
        }
        view
    }

    /// Assesses the directory, which has the first voters, and the machines `m1`, `m2` and so on.
    fn assess_all(voters: &[&[NodeId]], view: &ClusterView) -> MarginAssessment {
        let record = |group, voters: &[NodeId]| MachineRecord {
            group,
            name: format!("m{group}"),
            voters: voters.to_vec(),
            ..MachineRecord::default()
        };
        let records: Vec<_> = (0..).zip(voters).map(|(group, voters)| record(group, voters)).collect();
        assess(records.iter(), view).unwrap()
    }

    /// The spare hosts, the spare zones and the standing of one group.
    fn outcome(voters: &[NodeId], view: &ClusterView) -> (u32, Option<u32>, Standing) {
        let MarginAssessment { margin, by_standing, .. } = assess_all(&[voters], view);
        (margin.hosts, margin.zones, by_standing.into_keys().max().unwrap_or(Standing::Intact))
    }

    #[test]
    fn each_failure_takes_one_host_off_the_margin() {
        let after = |down| outcome(&[1, 2, 3, 4, 5], &with(hosts_in("aaaaa"), down, Fitness::Down));
        assert_eq!(after(&[]), (2, None, Standing::Intact));
        assert_eq!(after(&[1]), (1, None, Standing::Reduced));
        assert_eq!(after(&[1, 2]), (0, None, Standing::Exhausted));
        assert_eq!(after(&[1, 2, 3]), (0, None, Standing::WithoutMajority));
    }

    #[test]
    fn one_or_two_voters_have_no_margin_and_that_is_no_condition() {
        assert_eq!(outcome(&[1], &hosts_in("a")), (0, None, Standing::Intact));
        assert_eq!(outcome(&[1, 2], &hosts_in("ab")), (0, Some(0), Standing::Intact));
        assert_eq!(outcome(&[1, 2], &with(hosts_in("ab"), &[2], Fitness::Stalled)).2, Standing::WithoutMajority);
    }

    #[test]
    fn a_host_without_votes_may_be_down_and_a_removed_voter_counts_as_down() {
        assert_eq!(outcome(&[1, 2, 3], &with(hosts_in("aaaa"), &[4], Fitness::Down)), (1, None, Standing::Intact));
        assert_eq!(outcome(&[1, 2, 9], &hosts_in("aaa")), (0, None, Standing::Exhausted));
    }

    #[test]
    fn the_margin_of_zones_assumes_that_the_largest_fail_first() {
        assert_eq!(outcome(&[1, 2, 3], &hosts_in("abc")).1, Some(1));
        assert_eq!(outcome(&[1, 2, 3], &hosts_in("aab")).1, Some(0));
        assert_eq!(outcome(&[1, 2, 3, 4, 5], &hosts_in("abcde")).1, Some(2));
        assert_eq!(outcome(&[1, 2, 3, 4, 5], &hosts_in("aabbc")).1, Some(1));
        let without_c = with(hosts_in("aabbc"), &[5], Fitness::Down);
        assert_eq!(outcome(&[1, 2, 3, 4, 5], &without_c), (1, Some(0), Standing::Reduced));
    }

    #[test]
    fn weak_hosts_and_replicas_take_the_margin_but_not_the_majority() {
        let mut view = with(hosts_in("aaa"), &[1], Fitness::Weak);
        assert_eq!(outcome(&[1, 2, 3], &view), (0, None, Standing::Exhausted));
        view.groups.insert(0, GroupView { weak_replicas: vec![2], ..GroupView::default() });
        let assessment = assess_all(&[&[1, 2, 3]], &view);
        assert_eq!(assessment.by_standing[&Standing::Exhausted].unreliable_hosts, BTreeSet::from([1, 2]));
    }

    #[test]
    fn a_majority_that_needs_a_full_disk_has_less_than_no_margin() {
        let after = |full| outcome(&[1, 2, 3], &with(hosts_in("aaa"), full, Fitness::Full)).2;
        assert_eq!([after(&[1]), after(&[1, 2])], [Standing::Exhausted, Standing::OutOfSpace]);
    }

    #[test]
    fn the_machine_that_limits_the_zones_is_the_weakest() {
        let margin = assess_all(&[&[1, 3, 4], &[1, 2, 3]], &hosts_in("aabc")).margin;
        assert_eq!((margin.hosts, margin.zones, margin.weakest_machines), (1, Some(0), vec!["m1".to_owned()]));
    }

    #[test]
    fn a_group_that_moves_has_the_margin_of_the_voters_that_it_has_so_far() {
        let mut view = with(hosts_in("aaaa"), &[3], Fitness::Down);
        for (configurations, expected) in [
            (vec![vec![1, 2, 3]], Standing::Exhausted),
            (vec![vec![1, 2, 4], vec![1, 2, 3]], Standing::Exhausted),
            (Vec::new(), Standing::Intact),
        ] {
            view.groups.insert(0, GroupView { configurations, ..GroupView::default() });
            assert_eq!(outcome(&[1, 2, 4], &view).2, expected);
        }
    }

    #[test]
    fn the_weakest_machines_are_named_and_those_without_a_majority_come_first() {
        let voters: [&[NodeId]; 4] = [&[1, 2, 3, 4, 5], &[1, 2, 3], &[3, 4, 5], &[5]];
        assert_eq!(assess_all(&voters[..3], &hosts_in("aaaaa")).margin.weakest_machines, ["m1", "m2"]);
        let assessment = assess_all(&voters, &with(hosts_in("aaaaa"), &[5], Fitness::Down));
        assert_eq!(assessment.margin.weakest_machines, ["m3"]);
        assert_eq!(assessment.margin.machines_without_majority, 1);
        assert_eq!(assessment.disconnected.names, ["m3"]);
        assert_eq!(assessment.by_standing[&Standing::Exhausted].names, ["m2"]);
        assert_eq!(assessment.by_standing[&Standing::Reduced].names, ["the directory"]);
    }

    #[test]
    fn of_thousands_of_machines_a_few_are_named_and_all_are_counted() {
        let voters: Vec<&[NodeId]> = vec![&[1, 2, 3]; 10_000];
        let Margin { weakest_machines, weakest_count, .. } = assess_all(&voters, &hosts_in("abc")).margin;
        assert_eq!(weakest_machines.len(), NAMES_MAX);
        assert_eq!(weakest_count, 10_000);
    }
}
