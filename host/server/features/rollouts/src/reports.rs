//! What operators see of rollouts: in replies, and as conditions.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use telegraft_conditions::{Condition, Subject, kinds::projects::ROLLOUT_STOPPED};
use telegraft_directory::{MachineOutcome, State};
use telegraft_ports::Digest;
use telegraft_proto::{
    internal::{RolloutRecord, rollout_record::State as RolloutState},
    v1::{Rollout, RolloutOutcome, RolloutPendingWork, rollout_outcome::Kind},
};

/// Describes a rollout, without the outcomes of single machines.
pub fn summary(state: &State, rollout: &RolloutRecord) -> Rollout {
    let module = rollout.module.clone().unwrap_or_default();
    let tally = state.tally(rollout);
    Rollout {
        number: rollout.number,
        machines: rollout.machines.clone(),
        digest: Digest::try_from(&*module.digest).map(|digest| digest.to_string()).unwrap_or_default(),
        name: module.name,
        version: module.version,
        schema: module.schema,
        // The enums of both packages have the same numbers.
        state: rollout.state,
        stage: rollout.stage,
        rolls_back: rollout.back.is_some(),
        why: rollout.why.clone(),
        started_by: rollout.started_by.clone(),
        started_us: rollout.started_us,
        changed_us: rollout.changed_us,
        max_failures: rollout.max_failures,
        total: tally.total,
        changed: tally.changed,
        unchanged: tally.unchanged,
        refused: tally.refused,
        unavailable: tally.unavailable,
        first: rollout.first.iter().filter_map(|group| Some(state.machines.get(group)?.name.clone())).collect(),
        turn: rollout.turn,
        allowed_losses: rollout.allowed_losses.clone(),
        ..Rollout::default()
    }
}

/// The machines of a rollout by their outcomes, as far as `is_visible` with their names.
pub fn outcomes(state: &State, rollout: &RolloutRecord, is_visible: impl Fn(&str) -> bool) -> Vec<RolloutOutcome> {
    let mut all: BTreeMap<MachineOutcome<'_>, Vec<String>> = BTreeMap::new();
    for (machine, reached) in state.machine_outcomes(rollout).filter(|(machine, _)| is_visible(&machine.name)) {
        all.entry(reached).or_default().push(machine.name.clone());
    }
    let shown = |(reached, mut machines): (MachineOutcome<'_>, Vec<String>)| {
        let (kind, reason) = match reached {
            MachineOutcome::Changed => (Kind::Changed, ""),
            MachineOutcome::Unchanged => (Kind::Unchanged, ""),
            MachineOutcome::Refused(reason) => (Kind::Refused, reason),
            MachineOutcome::Unavailable(reason) => (Kind::Unavailable, reason),
            MachineOutcome::Pending => (Kind::Pending, ""),
        };
        machines.sort_unstable();
        RolloutOutcome { kind: kind.into(), reason: reason.to_owned(), machines }
    };
    all.into_iter().map(shown).collect()
}

/// The work that modules have taken over in the machines of a rollout, as far as `is_visible` with their names.
pub fn pending_work(
    state: &State,
    rollout: &RolloutRecord,
    is_visible: impl Fn(&str) -> bool,
) -> Vec<RolloutPendingWork> {
    let mut all = Vec::new();
    for work in rollout.outcomes.iter().flat_map(|outcomes| &outcomes.pending_work) {
        if let Some(machine) = state.machines.get(&work.group).filter(|machine| is_visible(&machine.name)) {
            all.push(RolloutPendingWork { machine: machine.name.clone(), alarms: work.alarms, results: work.results });
        }
    }
    all.sort_unstable_by(|one, other| one.machine.cmp(&other.machine));
    all
}

/// A condition for each rollout that has stopped.
pub fn conditions(state: &State) -> Vec<Condition> {
    let stopped = state.rollouts.values().filter(|rollout| rollout.state() == RolloutState::Stopped);
    stopped.map(|rollout| stopped_condition(rollout)).collect()
}

fn stopped_condition(rollout: &RolloutRecord) -> Condition {
    let RolloutRecord { number, machines, why, changed_us, .. } = rollout;
    let message = format!(
        "rollout {number} for {machines} has stopped: {why}. See `telegraft rollout show {number}` and \
         docs/operating/rollouts.md"
    );
    let stopped_at = UNIX_EPOCH + Duration::from_micros(*changed_us);
    Condition::new(&ROLLOUT_STOPPED, Subject::Rollout(*number), message).since(stopped_at)
}
