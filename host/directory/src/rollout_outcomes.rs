//! Which machines belong to a rollout, and what has become of each. They are known by their groups, so a rollout
//! follows them through renames, and forgets those that are dropped.

use std::{collections::BTreeSet, sync::Arc};

use telegraft_ports::truncate_text;
use telegraft_proto::{
    Selector,
    internal::{FailedMachines, MachineRecord, RolloutOutcomes, RolloutRecord, rollout_record::State as RolloutState},
};

use crate::{cluster_modules::prefix_covers, features::ClusterFeature, state::State};

/// Maximum length of a reason, in bytes.
pub const REASON_BYTES_MAX: usize = 1 << 10;
/// Maximum number of different reasons in a record. Further machines share [`OTHER_REASON`].
const REASONS_MAX: usize = 64;
const OTHER_REASON: &str = "the rollout has too many reasons to keep this one: see `telegraft machine history`";

/// What has become of one machine of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineOutcome<'r> {
    /// The rollout has activated the module, or has rolled it back.
    Changed,
    /// There was nothing to do.
    Unchanged,
    /// It has refused, for this reason.
    Refused(&'r str),
    /// It did not answer, for this reason.
    Unavailable(&'r str),
    /// Nothing is recorded yet.
    Pending,
}

impl<'r> MachineOutcome<'r> {
    /// What has become of the machine with this `group`. It is pending if `outcomes` does not list it, or is `None`.
    fn look_up(outcomes: Option<&'r RolloutOutcomes>, group: u64) -> Self {
        let has = |groups: &[u64]| groups.binary_search(&group).is_ok();
        match outcomes {
            Some(outcomes) if has(&outcomes.changed) => Self::Changed,
            Some(outcomes) if has(&outcomes.unchanged) => Self::Unchanged,
            _ => outcomes
                .and_then(|all| all.failed.iter().find(|one| has(&one.groups)))
                .map_or(Self::Pending, outcome_of_failure),
        }
    }

    /// Records this as the outcome of a machine that has none.
    pub fn add_to(self, outcomes: &mut RolloutOutcomes, group: u64) {
        let groups = match self {
            Self::Changed => &mut outcomes.changed,
            Self::Unchanged => &mut outcomes.unchanged,
            Self::Refused(reason) => groups_failed_with(&mut outcomes.failed, reason, /* are_unavailable */ false),
            Self::Unavailable(reason) => {
                groups_failed_with(&mut outcomes.failed, reason, /* are_unavailable */ true)
            }
            Self::Pending => return,
        };
        if let Err(position) = groups.binary_search(&group) {
            groups.insert(position, group);
        }
    }
}

fn outcome_of_failure(machines: &FailedMachines) -> MachineOutcome<'_> {
    if machines.are_unavailable {
        MachineOutcome::Unavailable(&machines.reason)
    } else {
        MachineOutcome::Refused(&machines.reason)
    }
}

/// The list of the groups that have failed for this reason and in this way. It is created if it is missing.
fn groups_failed_with<'a>(all: &'a mut Vec<FailedMachines>, reason: &str, are_unavailable: bool) -> &'a mut Vec<u64> {
    let find = |reason: &str| all.iter().position(|one| one.reason == reason && one.are_unavailable == are_unavailable);
    let reason = truncate_text(reason, REASON_BYTES_MAX);
    let reason = if find(reason).is_some() || all.len() < REASONS_MAX { reason } else { OTHER_REASON };
    let position = find(reason).unwrap_or(all.len());
    if position == all.len() {
        all.push(FailedMachines { groups: Vec::new(), reason: reason.to_owned(), are_unavailable });
    }
    &mut all[position].groups
}

/// The numbers of a rollout's machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RolloutTally {
    /// All of them. The other fields count those with each [`MachineOutcome`].
    pub total: u32,
    /// See [`MachineOutcome::Changed`].
    pub changed: u32,
    /// See [`MachineOutcome::Unchanged`].
    pub unchanged: u32,
    /// See [`MachineOutcome::Refused`].
    pub refused: u32,
    /// See [`MachineOutcome::Unavailable`].
    pub unavailable: u32,
    /// See [`MachineOutcome::Pending`].
    pub pending: u32,
}

impl State {
    /// The machines of a rollout with their outcomes: first those that have its prefix, by name, and then those that
    /// were renamed away from it. Machines that its revision has deferred are left out.
    pub fn machine_outcomes<'s>(
        &'s self,
        rollout: &'s RolloutRecord,
    ) -> impl Iterator<Item = (&'s Arc<MachineRecord>, MachineOutcome<'s>)> {
        let all = self
            .machines_with_prefix(Selector(&rollout.machines).stem(), /* after */ None)
            .chain(self.outside_prefix(rollout));
        let all = all.filter(move |machine| rollout.deferred.binary_search(&machine.group).is_err());
        // A machine without an outcome in a finished rollout was created after its end, and does not belong to it.
        let is_over = matches!(rollout.state(), RolloutState::Done | RolloutState::RolledBack);
        let all = all.map(|machine| (machine, MachineOutcome::look_up(rollout.outcomes.as_ref(), machine.group)));
        all.filter(move |(_, reached)| !is_over || *reached != MachineOutcome::Pending)
    }

    /// The machines that a rollout has followed to names without its prefix.
    pub fn outside_prefix<'s>(&'s self, rollout: &'s RolloutRecord) -> impl Iterator<Item = &'s Arc<MachineRecord>> {
        let renamed = rollout.renamed.iter().filter_map(|group| self.machines.get(group));
        renamed.filter(|machine| !prefix_covers(&rollout.machines, &machine.name))
    }

    /// Counts the machines of a rollout.
    #[must_use]
    pub fn tally(&self, rollout: &RolloutRecord) -> RolloutTally {
        let mut tally = RolloutTally::default();
        for (_, reached) in self.machine_outcomes(rollout) {
            tally.total += 1;
            *match reached {
                MachineOutcome::Changed => &mut tally.changed,
                MachineOutcome::Unchanged => &mut tally.unchanged,
                MachineOutcome::Refused(_) => &mut tally.refused,
                MachineOutcome::Unavailable(_) => &mut tally.unavailable,
                MachineOutcome::Pending => &mut tally.pending,
            } += 1;
        }
        tally
    }

    /// Adds the reported outcomes of a rollout's pending machines.
    pub(crate) fn add_outcomes(&self, rollout: &mut RolloutRecord, reported: &RolloutOutcomes) {
        let pending = self.machine_outcomes(rollout).filter(|(_, reached)| *reached == MachineOutcome::Pending);
        let mut pending: BTreeSet<u64> = pending.map(|(machine, _)| machine.group).collect();
        if self.supports(ClusterFeature::DataLossChecks) {
            for work in reported.pending_work.iter().filter(|work| pending.contains(&work.group)) {
                rollout.outcomes.get_or_insert_default().pending_work.push(*work);
            }
        }
        let lists = [(&reported.changed, MachineOutcome::Changed), (&reported.unchanged, MachineOutcome::Unchanged)];
        for (groups, reached) in
            lists.into_iter().chain(reported.failed.iter().map(|one| (&one.groups, outcome_of_failure(one))))
        {
            for group in groups.iter().filter(|group| pending.remove(group)) {
                reached.add_to(rollout.outcomes.get_or_insert_default(), *group);
            }
        }
    }

    /// Keeps a machine in its rollouts although its new name, `to`, lacks their prefix. Call this before the rename.
    pub(crate) fn follow_rename(&mut self, machine: &MachineRecord, to: &str) {
        for (number, rollout) in &self.rollouts.clone() {
            if prefix_covers(&rollout.machines, &machine.name) && !prefix_covers(&rollout.machines, to) {
                let mut rollout = RolloutRecord::clone(rollout);
                rollout.renamed.retain(|group| *group != machine.group && self.machines.contains_key(group));
                rollout.renamed.push(machine.group);
                self.rollouts.insert(*number, Arc::new(rollout));
            }
        }
    }
}
