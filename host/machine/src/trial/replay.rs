//! Replays the same writes on two machines side by side, and compares answers, effects and costs. One follows the log unchanged,
//! with every change of its module; the other has the candidate throughout.

use bytes::Bytes;
use prost::Message;
use telegraft_ports::{Cause, Code, Machine, Outcome, Rejection};
use telegraft_proto::{
    ON_ALARM, ON_RESULT,
    internal::{Call, Command, Delivery, command::Body},
    v1::RolledBack,
};
use telegraft_raft::{Entry, EntryKind, Index};
use telegraft_sqlite::{Journal, JournalScope};
use telegraft_wasm::Cost;

use super::{
    candidate::{nanoseconds, stalled_error},
    effect_differences::{EffectComparison, EntryEffects},
    setup::TrialError,
    window::body_of,
};
use crate::apply::machine::SqliteMachine;

/// Maximum bytes of a write's payload and of a reply that a [`Difference`] carries.
const BYTES_SHOWN_MAX: usize = 64 << 10;

/// A write that the two modules answered differently.
#[derive(Clone, Debug)]
pub struct Difference {
    /// Index of the write's entry.
    pub index: Index,
    /// The method that was called.
    pub method: String,
    /// The request, of which at most 64 KiB.
    pub payload: Bytes,
    /// The answer of the module that was active then.
    pub before: Answer,
    /// The answer of the candidate.
    pub after: Answer,
}

/// The answer of one module, and its cost.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The reply, of which at most 64 KiB, or the rejection.
    pub outcome: Outcome,
    /// Size of the whole reply, in bytes.
    pub reply_bytes: u64,
    /// The cost of the call; 0 if no module was called, for example for a repeated request.
    pub cost: Cost,
}

/// The cost of all replayed writes on one side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayCost {
    /// Number of writes that got a reply.
    pub replies: u64,
    /// Number of writes that were rejected, by the module or by the machine.
    pub rejections: u64,
    /// Number of rejections because of a trap.
    pub traps: u64,
    /// Number of rejections because a limit was reached.
    pub exhausted: u64,
    /// Total Wasm fuel.
    pub fuel: u64,
    /// Fuel of the most expensive write.
    pub fuel_max: u64,
    /// Total SQL steps.
    pub sql_steps: u64,
    /// Total time, in nanoseconds.
    pub time_ns: u64,
    /// Time of the slowest write, in nanoseconds.
    pub time_ns_max: u64,
}

impl ReplayCost {
    /// Adds one replayed command to the totals and maximums. A trap or an exhausted limit also counts as a rejection.
    fn add(&mut self, outcome: &Outcome, cost: &Cost) {
        match outcome {
            Ok(_) => self.replies += 1,
            Err(rejection) if rejection.cause.defers_answer() => self.replies += 1,
            Err(rejection) => {
                self.rejections += 1;
                self.traps += u64::from(is_trap(rejection));
                self.exhausted += u64::from(is_exhausted(rejection));
            }
        }
        self.fuel += cost.fuel;
        self.fuel_max = self.fuel_max.max(cost.fuel);
        self.sql_steps += cost.sql_steps;
        let time = nanoseconds(cost.time);
        self.time_ns += time;
        self.time_ns_max = self.time_ns_max.max(time);
    }
}

fn is_trap(rejection: &Rejection) -> bool {
    matches!(rejection.cause, Cause::Trapped { .. })
}

fn is_exhausted(rejection: &Rejection) -> bool {
    rejection.cause.limit().is_some() || rejection.code() == Code::ResourceExhausted
}

/// A change of the active module on the old side.
#[derive(Clone, Debug)]
pub(super) struct ModuleSwitch {
    /// Index of the activation or rollback.
    pub at: Index,
    /// The result of the rollback; `None` for an activation.
    pub rolled_back: Option<RolledBack>,
}

/// What is to be reported of one entry.
pub(super) struct ReplayedEntry {
    pub difference: Option<Difference>,
    pub switch: Option<ModuleSwitch>,
}

/// Two machines at the same index, and the cost of their calls so far.
pub(super) struct SideBySide {
    /// The machine that follows the log unchanged.
    pub old: SqliteMachine,
    /// The machine whose active module is always the candidate.
    pub new: SqliteMachine,
    pub before: ReplayCost,
    pub after: ReplayCost,
    /// Number of writes replayed.
    pub commands: u64,
    /// Number of writes that were answered differently.
    pub differing: u64,
    /// Number of entries that were left out on the new side, except changes of the module.
    pub left_out: u64,
    pub effects: EffectComparison,
}

impl SideBySide {
    pub(super) fn new(
        mut old: SqliteMachine,
        mut new: SqliteMachine,
        effects: EffectComparison,
    ) -> Result<SideBySide, TrialError> {
        for machine in [&mut old, &mut new] {
            machine.measure(true);
            machine.core().database()?.effects().keep_journal(JournalScope::Effects);
        }
        let before = ReplayCost::default();
        let after = ReplayCost::default();
        Ok(SideBySide { old, new, before, after, commands: 0, differing: 0, left_out: 0, effects })
    }

    /// Applies an entry on both sides, and compares them. A journal covers one entry, so entries are not batched.
    pub(super) fn apply(&mut self, entry: &Entry) -> Result<ReplayedEntry, TrialError> {
        let body = body_of(entry);
        let for_new = self.entry_for_candidate(entry, &body);
        let before = apply_measured(&mut self.old, entry)?;
        let after = apply_measured(&mut self.new, &for_new)?;
        let mut replayed = ReplayedEntry { difference: None, switch: None };
        if self.old.core().committed().meta.activated == entry.index {
            // `entry_for_candidate` has counted this entry as left out, but a change of the module is reported
            // separately.
            self.left_out -= 1;
            replayed.switch =
                Some(ModuleSwitch { at: entry.index, rolled_back: rolled_back(body.as_ref(), &before.outcome) });
        }
        let call = match body {
            Some(Body::Call(call) | Body::Delivery(Delivery { call: Some(call), .. })) => {
                self.commands += 1;
                self.before.add(&before.outcome, &before.cost);
                self.after.add(&after.outcome, &after.cost);
                call
            }
            // These are compared, but are not among the writes that were asked for.
            Some(Body::FireAlarm(_)) => Call { method: ON_ALARM.to_owned(), payload: Bytes::new() },
            Some(Body::EndCalls(_) | Body::HandleResult(_)) => {
                Call { method: ON_RESULT.to_owned(), payload: Bytes::new() }
            }
            _ => return Ok(replayed),
        };
        let old_effects = EntryEffects { journal: &before.journal, conn: self.old.core().conn()? };
        let new_effects = EntryEffects { journal: &after.journal, conn: self.new.core().conn()? };
        self.effects.add_entry(entry.index, &call.method, old_effects, new_effects)?;
        if before.outcome != after.outcome {
            self.differing += 1;
            replayed.difference = Some(Difference {
                index: entry.index,
                method: call.method,
                payload: truncated(&call.payload),
                before: before.into_answer(),
                after: after.into_answer(),
            });
        }
        Ok(replayed)
    }

    /// The entry as the new side applies it: without effect, at the same index, if it would have another meaning there. This
    /// concerns uploads, removals, changes of the module, and checkpoints with their reports.
    fn entry_for_candidate(&mut self, entry: &Entry, body: &Option<Body>) -> Entry {
        let applies_on_both_sides = match body {
            Some(
                Body::ChangeSettings(_)
                | Body::InheritSettings(_)
                | Body::ChangeFiles(_)
                | Body::ChangeAlarms(_)
                | Body::SetRoute(_)
                | Body::AmendCalls(_)
                | Body::Release(_)
                | Body::SetLimits(_)
                | Body::EndReuse(_)
                | Body::ResumeService(_)
                | Body::Seal(_),
            ) => true,
            Some(other) => other.is_of_data(),
            None => false,
        };
        if applies_on_both_sides {
            return entry.clone();
        }
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return entry.clone();
        }
        self.left_out += 1;
        // An entry without data would count as an election. A command without a body does nothing.
        Entry { data: Command { time_us: 1, ..Command::default() }.encode_to_vec().into(), ..entry.clone() }
    }
}

/// What a rollback has done, from its reply; `None` if the entry was no successful rollback.
fn rolled_back(body: Option<&Body>, outcome: &Outcome) -> Option<RolledBack> {
    match (body, outcome) {
        // An activation has such a reply if it has returned to an earlier module.
        (Some(Body::Rollback(_) | Body::Activate(_)), Ok(reply)) => {
            RolledBack::decode(reply.clone()).ok().filter(|done| !done.data.is_empty())
        }
        _ => None,
    }
}

/// The whole outcome of an entry on one side, its cost and its effects.
struct MeasuredOutcome {
    outcome: Outcome,
    cost: Cost,
    journal: Journal,
}

impl MeasuredOutcome {
    /// The form for a report, with a reply of bounded size.
    fn into_answer(self) -> Answer {
        let Self { outcome, cost, .. } = self;
        let reply_bytes = outcome.as_ref().map_or(0, |reply| reply.len() as u64);
        Answer { outcome: outcome.map(|reply| truncated(&reply)), reply_bytes, cost }
    }
}

fn apply_measured(machine: &mut SqliteMachine, entry: &Entry) -> Result<MeasuredOutcome, TrialError> {
    let outcome = machine.apply(std::slice::from_ref(entry))?.pop().ok_or_else(|| stalled_error(machine))?;
    // Discard the proposals: a trial proposes nothing.
    machine.take_proposals();
    machine.take_table_changes();
    // An entry may run twice: the last run counts.
    let cost = machine.take_costs().pop().map(|(_, cost)| cost).unwrap_or_default();
    Ok(MeasuredOutcome { outcome, cost, journal: machine.core().database()?.effects().take_journal() })
}

fn truncated(bytes: &Bytes) -> Bytes {
    bytes.slice(..bytes.len().min(BYTES_SHOWN_MAX))
}
