//! When a machine's calls need an operator, and what `telegraft status` and the console say then. All of it follows
//! from the machine's totals, so nothing is read.

use std::time::Duration;

use telegraft_conditions::{
    Condition, Subject,
    kinds::modules::{CALLS_HELD, CALLS_STUCK, MACHINE_HELD, RESULTS_FILL_DATABASE, RESULTS_PARKED},
};
use telegraft_config::settings::format_roughly;
use telegraft_machine::ALARM_ATTEMPTS_MAX;
use telegraft_proto::v1::CallSummary;
use telegraft_server_cluster::machines::{Machine, problems::Problems};

/// The time from which a pending call counts as stuck. With the default policy, six attempts have failed by then.
const STUCK_AFTER: Duration = Duration::from_mins(1);

/// A machine's calls at one moment.
#[derive(Clone, Copy)]
pub struct Backlog {
    /// Their totals.
    pub calls: CallSummary,
    /// The age of the oldest pending one; zero if there is none.
    pub oldest_age: Duration,
    /// Whether nothing is sent because results have filled the machine.
    pub lacks_room: bool,
    /// Whether its hold is worth a note even without pending calls.
    is_marked: bool,
    /// Whether a rollback is the reason for its hold.
    is_held_by_rollback: bool,
}

impl Backlog {
    /// The calls of a machine now. Cheap.
    pub fn of_machine(machine: &Machine) -> Self {
        let calls = machine.call_summary();
        let is_held_by_rollback = machine.reader.call_totals().is_held_by_rollback;
        let now_us = machine.host.clock.now_us();
        let waited = Duration::from_micros(if calls.pending == 0 { 0 } else { now_us.saturating_sub(calls.oldest_us) });
        Self {
            calls,
            oldest_age: waited,
            lacks_room: machine.reader.lacks_room_for_results(),
            is_marked: machine.hold.is_marked() || is_held_by_rollback,
            is_held_by_rollback,
        }
    }

    /// Whether calls wait for a release.
    pub fn is_held(&self) -> bool {
        self.calls.held && self.calls.pending > 0
    }

    /// Whether a call has waited for long, although the machine is not held.
    pub fn is_stuck(&self) -> bool {
        !self.calls.held && self.oldest_age >= STUCK_AFTER
    }

    /// Reports what needs an operator. `name` gives the machine's name, which most machines never need.
    pub fn report(&self, name: impl Fn() -> String, problems: &mut Problems) {
        if self.calls.parked > 0 {
            problems.add(self.parked_condition(name()));
        }
        if self.is_held() || self.is_stuck() {
            problems.add(self.waiting_condition(name()));
        } else if self.calls.held && self.is_marked {
            let name = name();
            let message = self.release_advice(&name);
            problems.add(Condition::new(&MACHINE_HELD, Subject::Machine(name), message));
        }
    }

    fn parked_condition(&self, name: String) -> Condition {
        let message = format!(
            "the handlers of {} of the module's calls failed {ALARM_ATTEMPTS_MAX} times, and their results are parked: \
             `telegraft machine calls --parked --machine {name}` says why. Fix the cause, then retry or cancel them; see \
             docs/operating/outgoing-calls.md",
            self.calls.parked
        );
        Condition::new(&RESULTS_PARKED, Subject::Machine(name), message)
    }

    /// The condition of calls that are held or stuck.
    fn waiting_condition(&self, name: String) -> Condition {
        let list_command = format!("`telegraft machine calls --machine {name}`");
        let (kind, advice) = if self.is_held() {
            (&CALLS_HELD, self.release_advice(&name))
        } else if self.lacks_room {
            let advice = format!("results that wait for their handlers have filled database_bytes: see {list_command}");
            (&RESULTS_FILL_DATABASE, advice)
        } else {
            (&CALLS_STUCK, format!("it is stuck: {list_command} says why"))
        };
        let pending = self.calls.pending;
        let waited = format_roughly(Duration::from_secs(self.oldest_age.as_secs()));
        let message = format!(
            "the oldest of the module's calls ({pending} pending) has waited for {waited}, and {advice}; see \
             docs/operating/outgoing-calls.md"
        );
        Condition::new(kind, Subject::Machine(name), message)
    }

    fn release_advice(&self, name: &str) -> String {
        let condition = if self.is_held_by_rollback {
            "a rollback has made calls pending again that had ended. Cancel those that must not be repeated; then"
        } else {
            "if its original no longer runs,"
        };
        format!("the machine is held: {condition} `telegraft machine calls release --machine {name}` lets it send")
    }
}

/// The calls of many machines, counted.
#[derive(Default)]
pub struct BacklogTotals {
    /// Number of pending calls.
    pub pending: u64,
    /// The age of the oldest one whose machine is not held.
    pub oldest_age_max: Duration,
    /// Number of machines with stuck calls.
    pub stuck: u64,
    /// Number of held machines with pending calls.
    pub held: u64,
    /// Number of machines with parked results.
    pub parked: u64,
}

impl BacklogTotals {
    /// Counts one machine.
    pub fn add(&mut self, backlog: &Backlog) {
        self.pending += backlog.calls.pending;
        self.oldest_age_max =
            self.oldest_age_max.max(if backlog.is_held() { Duration::ZERO } else { backlog.oldest_age });
        self.stuck += u64::from(backlog.is_stuck());
        self.held += u64::from(backlog.is_held());
        self.parked += u64::from(backlog.calls.parked > 0);
    }
}
