//! Lets much time pass at once. The hosts' clocks jump from one alarm or attempt of a call to the next, so that each
//! happens at its own time.

use std::time::Duration;

use telegraft_raft::Index;
use telegraft_sim::settings::Micros;

use crate::{
    client::ANSWER_TIMEOUT_US,
    cluster::Cluster,
    failure::Failure,
    machine::Machine,
    streams::{EXPECTATION_TIMEOUT_US, POLL_INTERVAL},
};

/// Longest time that can be skipped at once: 100 years.
pub(crate) const ADVANCE_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3600);
/// Maximum number of jumps in one advance. Each takes a few entries' time to simulate.
const JUMPS_MAX: u32 = 5_000;

const STUCK_ADVICE: &str =
    "give each pending call a [[server]], its machine in [machines], or a step `answer`; correct a handler that fails";
const ENDLESS_ADVICE: &str =
    "end a loop of calls before this step, and make sure that a majority of the hosts is connected";

/// What is to come in all machines. Times are in microseconds since the Unix epoch.
struct UpcomingWork {
    alarm_us: Option<u64>,
    /// When something happens to a call, or a handler gets a result again.
    call_us: Option<u64>,
    /// Number of calls that are pending, or whose results wait.
    calls: u64,
}

/// An advance of the time that is under way.
pub(crate) struct TimeAdvance {
    /// The time that all clocks are to reach, in microseconds since the Unix epoch. `None`: until all calls are
    /// settled.
    until_us: Option<u64>,
    /// The newest entry of each machine that is known to be committed. Older states say nothing about the alarms.
    committed: Vec<Index>,
    /// The entries that subscribers must have reached before the next jump, which may let their events leave the
    /// window.
    delivered: Option<Vec<Index>>,
    jumps: u32,
    /// When the clocks have last jumped.
    since: Micros,
}

impl Cluster {
    /// Sets the clocks of all hosts forward, and waits until all alarms that become due have fired, each at its time.
    /// One that fails is tried again, and then parked, as on a host. Faults with a duration do not end earlier by this.
    ///
    /// # Errors
    /// Fails if alarms cannot fire, or never stop firing, or if a rule is violated.
    pub fn advance_time(&mut self, by: Duration) -> Result<(), Failure> {
        let mut advance = self.begin_advance(by);
        while !self.continue_advance(&mut advance)? {
            self.run_for(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Records the event `advance-time`, and returns the state for carrying it out. No clock moves yet. The goal is
    /// `by` after the time of the clock that is furthest ahead.
    pub(crate) fn begin_advance(&mut self, by: Duration) -> TimeAdvance {
        *self.tally.events.entry("advance-time").or_default() += 1;
        self.add_to_story(|| format!("the time advances by {}", humantime::format_duration(by)));
        self.advance_by(by)
    }

    /// Keeps the leaders of a machine from firing its alarms, so that calls can meet a deadline that has passed.
    pub(crate) fn hold_alarms(&mut self, machine: usize) {
        *self.tally.events.entry("hold-alarms").or_default() += 1;
        let prefix = self.machines[machine].prefix.clone();
        self.add_to_story(|| format!("{prefix}no alarm fires from now on"));
        self.machines[machine].world.holds_alarms = true;
    }

    /// Lets a machine's alarms fire again. The returned advance ends when the overdue ones have fired.
    pub(crate) fn release_alarms(&mut self, machine: usize) -> TimeAdvance {
        let prefix = self.machines[machine].prefix.clone();
        self.add_to_story(|| format!("{prefix}alarms fire again"));
        self.machines[machine].world.holds_alarms = false;
        self.advance_by(Duration::ZERO)
    }

    fn advance_by(&self, by: Duration) -> TimeAdvance {
        let latest_us = self.machines.iter().map(|machine| machine.world.clocks().1).max().unwrap_or_default();
        let until_us = latest_us.saturating_add(u64::try_from(by.min(ADVANCE_MAX).as_micros()).unwrap_or(0));
        TimeAdvance {
            until_us: Some(until_us),
            committed: self.committed(),
            delivered: None,
            jumps: 0,
            since: self.now(),
        }
    }

    /// Begins an advance that ends when all calls have their results, and the handlers have taken them.
    pub(crate) fn begin_settling(&mut self) -> TimeAdvance {
        self.add_to_story(|| "the time advances until all calls are settled".to_owned());
        TimeAdvance { until_us: None, committed: self.committed(), delivered: None, jumps: 0, since: self.now() }
    }

    /// Takes one step of an advance. If nothing is left to do at the clocks' time, lets them jump to the next alarm or
    /// attempt of a call, or to the end of the advance. Returns whether the advance is complete; if not, the caller
    /// lets simulated time pass, and calls this again.
    pub(crate) fn continue_advance(&mut self, advance: &mut TimeAdvance) -> Result<bool, Failure> {
        let waited = self.now() - advance.since;
        if waited > ANSWER_TIMEOUT_US {
            if self.outgoing.is_in_flight() {
                return Err(self.endless_calls_failure());
            }
            let what = "the wait for the end of the alarms and calls that are due".to_owned();
            return Err(Failure::NoAnswer { what, within: Duration::from_micros(ANSWER_TIMEOUT_US) });
        }
        let Some(UpcomingWork { alarm_us, call_us, calls }) = self.upcoming_work(&mut advance.committed) else {
            return Ok(false);
        };
        let until_us = match (advance.until_us, call_us) {
            (Some(until_us), _) | (None, Some(until_us)) => until_us,
            (None, None) if calls == 0 => return Ok(true),
            // Another branch may still answer them.
            (None, None) if waited < EXPECTATION_TIMEOUT_US => return Ok(false),
            (None, None) => return Err(self.unsettled_failure("calls are stuck", STUCK_ADVICE)),
        };
        let next_us = alarm_us.into_iter().chain(call_us).min().filter(|due_us| *due_us <= until_us);
        let now_us = self.clock_us();
        let to_us = next_us.unwrap_or(until_us);
        if to_us <= now_us {
            // The clocks are there already. Either the advance is complete, or the hosts have yet to do what is due.
            advance.delivered = None;
            return Ok(next_us.is_none());
        }
        // Subscribers must catch up first, because a jump may let their events leave the window.
        let delivered = advance.delivered.get_or_insert_with(|| advance.committed.clone());
        let is_behind = |(machine, index): (&Machine, &Index)| {
            machine.world.subscribers().any(|seen| seen.refused.is_none() && seen.position.complete_through() < *index)
        };
        if self.machines.iter().zip(&*delivered).any(is_behind) {
            return Ok(false);
        }
        // So must calls that wait, because the next alarm may take their answers away again.
        if self.has_call_behind(delivered) {
            return Ok(false);
        }
        match (advance.jumps, advance.until_us) {
            (JUMPS_MAX, None) => return Err(self.endless_calls_failure()),
            (JUMPS_MAX, Some(_)) => {
                let what = if call_us.is_some() { "alarms and calls" } else { "alarms" };
                return Err(Failure::bad_call(format!(
                    "{what} are due at more than {JUMPS_MAX} times: advance by less"
                )));
            }
            _ => self.machines.iter_mut().for_each(|machine| machine.world.advance_clocks(to_us - now_us)),
        }
        advance.delivered = None;
        advance.jumps += 1;
        advance.since = self.now();
        Ok(false)
    }

    /// What is due next in all machines, according to the newest replica of each. Raises `committed` to the indexes of
    /// those replicas. Returns `None` while that is not known: a replica is behind `committed`, pending calls have no
    /// sender yet, or entries for calls are in flight.
    fn upcoming_work(&mut self, committed: &mut [Index]) -> Option<UpcomingWork> {
        let earlier = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
        let mut due = UpcomingWork { alarm_us: None, call_us: self.outgoing.next_us(), calls: 0 };
        for (machine, committed) in committed.iter_mut().enumerate() {
            let holds_alarms = self.machines[machine].world.holds_alarms;
            let newest = self.machines[machine].world.newest_machine()?;
            let index = newest.applied_index();
            let reader = newest.reader()?;
            let alarms = reader.alarm_summary();
            let calls = reader.call_totals();
            if index < *committed {
                return None;
            }
            *committed = index;
            if calls.pending > 0 && !self.has_sender(machine, index) {
                return None;
            }
            if !holds_alarms {
                due.alarm_us = earlier(due.alarm_us, alarms.next_us);
            }
            due.call_us = earlier(due.call_us, calls.next_us);
            due.calls += calls.pending + calls.results;
        }
        (!self.outgoing.is_in_flight()).then_some(due)
    }

    fn endless_calls_failure(&mut self) -> Failure {
        self.unsettled_failure("the calls do not end", ENDLESS_ADVICE)
    }
}
