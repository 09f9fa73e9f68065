//! Checks whether replicas work: this host's own, and the others in the groups that it leads. Owns how old a commit may
//! be that a replica has not stored or applied. Its age is counted in checks, so neither the rate of writes nor a pause
//! of this host matters.
//!
//! A check reads only what the groups have published, so it wakes none.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_conditions::{Condition, Subject, kinds::placement::VOTER_BEHIND};
use telegraft_config::settings::format_duration;
use telegraft_ports::WaitReason;
use telegraft_proto::internal::{MachineRecord, replica_failure::Cause, replica_standing::Halt};
use telegraft_raft::{ConfState, Index, NodeId};
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::group::{state::GroupState, status::ReplicaStatus};

use super::failures::{Failures, Observation, Placement, ReplicaId};
use crate::machines::{DirectoryHandle, Machine, Machines, Resumer, RunningMachines};

/// Interval of the checks.
const INTERVAL: Duration = Duration::from_secs(3);
/// Number of intervals in which each replica must store and apply a committed entry.
const INTERVALS_MAX: u8 = 5;
/// Time after the last part of a snapshot in which its receiver counts as installing it.
const INSTALL_TIME: Duration = Duration::from_secs(60);
/// The due index of a replica that has restarted, until it knows what was committed without it.
const ALL_ENTRIES: Index = Index::MAX;
/// The same, for a replica that has heard from a leader. A leader's first heartbeat commits only what the replica's log
/// has already, so only the next check can trust the commit index.
const ALL_ENTRIES_UNTIL_NEXT_CHECK: Index = ALL_ENTRIES - 1;

/// Where a replica was at one check.
#[derive(Clone, Copy)]
struct Sample {
    commit: Index,
    /// The newest entry that it had stored or applied.
    position: Index,
}

/// The latest checks at which a replica was behind, oldest first.
#[derive(Default)]
struct Lag(VecDeque<Sample>);

impl Lag {
    fn add(&mut self, sample: Sample) {
        if self.0.len() > INTERVALS_MAX.into() {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// The index that the replica must have by now: the commit index of [`INTERVALS_MAX`] checks ago. 0 if the replica
    /// has not been behind for so long.
    fn due_index(&self) -> Index {
        self.0.iter().rev().nth(INTERVALS_MAX.into()).map_or(0, |sample| sample.commit)
    }

    /// What is wrong with the replica; `None` if it is in time.
    fn assess(&self) -> Option<Observation> {
        let oldest = self.0.front()?;
        let newest = self.0.back()?;
        let gap = |sample: &Sample| sample.commit.saturating_sub(sample.position);
        if newest.position >= self.due_index() {
            None
        } else if gap(newest) < gap(oldest) {
            Some(Observation::Recovers)
        } else {
            Some(Observation::Fails(Cause::NoProgress))
        }
    }
}

/// What the last check has found.
#[derive(Default)]
pub(super) struct ProgressFindings {
    /// The replicas that were behind. For this host's own that means applying, and for the others storing.
    lags: Mutex<BTreeMap<ReplicaId, Lag>>,
    /// The groups with a replica that does not work or is catching up, or with other voters than their records have.
    irregular_groups: Mutex<BTreeSet<u64>>,
}

impl ProgressFindings {
    /// The groups of which this host may know more than the directory and the hosts' conditions say.
    pub fn irregular_groups(&self) -> BTreeSet<u64> {
        self.irregular_groups.lock().clone()
    }

    /// The other voters of a group whose logs are too far behind now.
    pub fn late_voters(&self, host: &HostState, group: &GroupState) -> Vec<NodeId> {
        let lags = self.lags.lock();
        let of_group = ReplicaId { group: group.id, host: 0 }..=ReplicaId { group: group.id, host: NodeId::MAX };
        let late = lags.range(of_group).filter(|(replica, lag)| {
            is_expected_to_keep_up(host, replica.host)
                && group.progress(replica.host).is_some_and(|index| index < lag.due_index())
                && group.members().voters.contains(&replica.host)
        });
        late.map(|(replica, _)| replica.host).collect()
    }

    /// A condition for each of the [late voters](Self::late_voters) of a machine.
    pub fn conditions(&self, Machine { host, group, .. }: &Machine) -> Vec<Condition> {
        let describe = |id| {
            let message = format!(
                "host {id} lacks entries that were committed more than {} ago: unless it is catching up after an outage, check \
                 the network between the two hosts; see docs/operating/healing.md",
                format_duration(INTERVAL * INTERVALS_MAX.into())
            );
            Condition::new(&VOTER_BEHIND, Subject::Machine(host.machine_name(group.id)), message)
        };
        self.late_voters(host, group).into_iter().map(describe).collect()
    }
}

/// Checks all replicas at intervals, and publishes their failures in the host's findings.
pub(super) struct ProgressWatch {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    resumer: Resumer,
    findings: Arc<ProgressFindings>,
    failures: Mutex<Failures>,
}

impl Controller for ProgressWatch {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("replica_progress", Scope::Host).scan_every(INTERVAL)
    }

    fn scan_stretch(&self) -> u32 {
        self.running.scan_stretch()
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let observations = self.check();
        if is_isolated(&self.directory) {
            return Ok(Next::AtNextScan);
        }
        let host = &self.directory.host;
        let state = host.directory.current();
        let placement = |replica: ReplicaId| match state.machines.get(&replica.group) {
            Some(record) if record.voters.contains(&replica.host) => Placement::Wanted,
            Some(_) => Placement::Replaced,
            None => Placement::Dropped,
        };
        let mut failures = self.failures.lock();
        failures.set_after(host.live_settings().heal.after);
        failures.advance(self.running.scan_interval(INTERVAL), &observations, placement);
        host.findings.set_failures(failures.report());
        Ok(Next::AtNextScan)
    }
}

impl ProgressWatch {
    pub fn new(machines: &Machines, findings: Arc<ProgressFindings>) -> Self {
        Self {
            directory: machines.directory.clone(),
            running: machines.running.clone(),
            resumer: machines.resumer.clone(),
            findings,
            failures: Mutex::new(Failures::new(machines.host.live_settings().heal.after)),
        }
    }

    /// Checks all replicas once. Returns the observations of those that do not work.
    fn check(&self) -> BTreeMap<ReplicaId, Observation> {
        let host = &self.directory.host;
        let state = host.directory.current();
        let mut lags = self.findings.lags.lock();
        let mut check = ProgressCheck {
            host,
            earlier_lags: std::mem::take(&mut *lags),
            lags: BTreeMap::new(),
            observations: BTreeMap::new(),
        };
        let mut irregular_groups = BTreeSet::new();
        check.observe_failed_starts(&self.running, &self.resumer);
        for replica in self.running.replicas() {
            let group = &replica.group;
            check.observe_own_replica(group);
            if group.leads() {
                check.observe_followers(group);
            }
            let is_moving =
                state.machines.get(&group.id).is_some_and(|record| actual_members(host, group, record).is_some());
            if is_moving || group.positions.apply_due.get() > 0 {
                irregular_groups.insert(group.id);
            }
        }
        *lags = check.lags;
        let failing = check.observations.iter().filter(|(_, observation)| **observation != Observation::Excused);
        irregular_groups.extend(failing.map(|(replica, _)| replica.group));
        *self.findings.irregular_groups.lock() = irregular_groups;
        check.observations
    }
}

/// The members of a group, if this host knows them and their voters are not those that the record wants. A leader
/// knows them. Without a leader they cannot change, so each voter does.
pub(super) fn actual_members(host: &HostState, group: &GroupState, record: &MachineRecord) -> Option<ConfState> {
    let lacks_leader = group.leader() == 0 && !group.is_quiescent() && group.status.halted().is_none();
    if !group.leads() && !lacks_leader {
        return None;
    }
    let members = group.members();
    let is_as_wanted = members.voters_outgoing.is_empty()
        && members.voters.len() == record.voters.len()
        && members.voters.iter().all(|id| record.voters.contains(id));
    (!is_as_wanted && members.voters.contains(&host.id())).then_some(members)
}

/// Has a replica that starts with data count as behind until it has applied all that is committed.
pub(super) fn note_start(group: &GroupState) {
    if group.applied_index() > 0 {
        group.positions.set_apply_due(ALL_ENTRIES);
    }
}

/// Whether this host is without the others. What it sees then says nothing about them, nor about its own replicas.
pub(super) fn is_isolated(directory: &DirectoryHandle) -> bool {
    let group = &directory.replica.group;
    group.leader() == 0 || group.is_cut_off(&directory.host)
}

/// One check of all replicas.
struct ProgressCheck<'m> {
    host: &'m HostState,
    earlier_lags: BTreeMap<ReplicaId, Lag>,
    lags: BTreeMap<ReplicaId, Lag>,
    observations: BTreeMap<ReplicaId, Observation>,
}

impl ProgressCheck<'_> {
    /// Records the replicas that this host cannot start.
    fn observe_failed_starts(&mut self, running: &RunningMachines, resumer: &Resumer) {
        for group in running.start_failures().into_keys() {
            let crashes_host = resumer.standing(group).is_some_and(|standing| standing.halt() == Halt::Unopened);
            let cause = if crashes_host { Cause::Halted } else { Cause::CannotStart };
            self.observations.insert(ReplicaId { group, host: self.host.id() }, Observation::Fails(cause));
        }
    }

    /// Records what is wrong with one of this host's running replicas, if anything is.
    fn observe_own_replica(&mut self, group: &GroupState) {
        let replica = ReplicaId { group: group.id, host: self.host.id() };
        let observation = match group.status.current() {
            ReplicaStatus::Runs | ReplicaStatus::Unsettled(_) => self.assess_apply_progress(replica, group),
            _ if group.status.has_forked() => Some(Observation::Fails(Cause::Quarantined)),
            ReplicaStatus::Waits(WaitReason::Data, _) => Some(Observation::Recovers),
            ReplicaStatus::Waits(reason, _) if reason.is_engine() => None,
            ReplicaStatus::Unusable(_) => Some(Observation::Fails(Cause::DamagedData)),
            _ if group.status.lacks_space() => Some(Observation::Fails(Cause::LacksSpace)),
            _ => Some(Observation::Fails(Cause::Halted)),
        };
        self.observations.extend(observation.map(|observation| (replica, observation)));
    }

    /// Judges how one of this host's machines applies its log, and tells `telegraft status` whether it is catching up.
    fn assess_apply_progress(&mut self, replica: ReplicaId, group: &GroupState) -> Option<Observation> {
        let sample = Sample { commit: group.positions.commit.get(), position: group.newest_applied_index() };
        // All replicas take long for a migration.
        let is_behind = sample.position < sample.commit && !group.is_migrating();
        let observation = if is_behind { self.continue_lag(replica, Some(sample)).assess() } else { None };
        let due = group.positions.apply_due.get();
        let has_leader = group.leader() != 0 || group.is_quiescent();
        // A restarted replica counts as catching up at least until it has learned what was committed without it.
        if due != ALL_ENTRIES {
            let is_catching_up = sample.position < due || observation.is_some();
            group.positions.set_apply_due(if is_catching_up { sample.commit } else { 0 });
        } else if has_leader {
            group.positions.set_apply_due(ALL_ENTRIES_UNTIL_NEXT_CHECK);
        }
        observation
    }

    /// Judges the logs of the voters of a group that this host leads, and of the learners that are to vote.
    fn observe_followers(&mut self, group: &GroupState) {
        let commit = group.positions.commit.get();
        let members = group.members();
        let mut late_voters = Vec::new();
        for &id in members.voters.iter().chain(&members.learners) {
            let position = group.match_index(id);
            if id == self.host.id() || position >= commit {
                continue;
            }
            let votes = members.voters.contains(&id);
            let is_installing = group.snapshots.last_sent(id).is_some_and(|sent_at| sent_at.elapsed() < INSTALL_TIME);
            let needs_snapshot = is_installing || position + 1 < group.positions.first.get();
            // A new replica's first copy takes as long as its size and the rate of moves require.
            let is_copying = needs_snapshot || position == 0 || group.change.paced().is_some();
            let is_to_vote = || group.wanted_voters(self.host).is_some_and(|wanted| wanted.contains(&id));
            if !votes && (is_copying || !is_to_vote()) {
                continue;
            }
            let replica = ReplicaId { group: group.id, host: id };
            if !is_expected_to_keep_up(self.host, id) {
                // A bad link also breaks connections, which must not start the count again.
                self.continue_lag(replica, None);
                self.observations.insert(replica, Observation::Excused);
                continue;
            }
            let Some(observation) = self.continue_lag(replica, Some(Sample { commit, position })).assess() else {
                continue;
            };
            if votes {
                late_voters.push(id);
                self.observations.insert(replica, if needs_snapshot { Observation::Recovers } else { observation });
            } else if observation != Observation::Recovers {
                self.observations.insert(replica, observation);
            }
        }
        group.change.set_late_voters(late_voters);
    }

    /// Carries the lag of a replica that is still behind over to this check, and adds a sample to it. The lags of all
    /// other replicas are dropped at the end of the check.
    fn continue_lag(&mut self, replica: ReplicaId, sample: Option<Sample>) -> &Lag {
        let mut lag = self.earlier_lags.remove(&replica).unwrap_or_default();
        if let Some(sample) = sample {
            lag.add(sample);
        }
        self.lags.entry(replica).or_insert(lag)
    }
}

/// Whether a peer can be expected to keep up with this host's logs. One that is down, stalled or on another engine
/// cannot, and is reported for that reason instead.
fn is_expected_to_keep_up(host: &HostState, id: NodeId) -> bool {
    host.peer(id).is_some_and(|peer| peer.has_same_engine()) && !host.is_down_or_stalled(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after six checks, between which the commit index and the replica advance by so many entries.
    fn judge(first_gap: Index, committed: Index, stored: Index) -> Option<Observation> {
        let mut lag = Lag::default();
        for check in 0..6 {
            assert_eq!(lag.assess(), None, "nothing is due at first");
            lag.add(Sample { commit: first_gap + check * committed, position: check * stored });
        }
        lag.assess()
    }

    #[test]
    fn a_replica_fails_if_it_lacks_old_commits_and_does_not_gain() {
        let fails = Some(Observation::Fails(Cause::NoProgress));
        assert_eq!(judge(1, 0, 0), fails);
        assert_eq!(judge(1_000, 100, 50), fails);
        assert_eq!(judge(1_000, 100, 150), Some(Observation::Recovers));
        assert_eq!(judge(1_000, 9_000, 9_000), None, "a busy replica is always a little behind");
    }
}
