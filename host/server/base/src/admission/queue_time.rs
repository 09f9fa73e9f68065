//! Admission by queue time. A call that would wait too long is refused before any work is done for it, so the calls that are
//! admitted are answered in time, whatever the load.
//!
//! A call that found `n` others ahead of it and was answered after `t` shows that each of them took `t / n`. The next call
//! can expect that time for each call ahead of it. Each host estimates this for its own clients, wherever the leader is.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::{
    bounds::{Bound, Bounds},
    memory::Weight,
};
use crate::refusal::{Cause, Refusal};

/// Number of waiting calls below which none is refused. With so few, a slow answer means a slow call or an election.
const SHORT_QUEUE: u64 = 16;
/// Number of waiting calls below which only a call's own deadline counts. One `ClientStream` has at most so many.
const LONG_QUEUE: u64 = 1_024;
/// Number of calls ahead from which a call's time says something about the queue.
const AHEAD_MIN: u64 = 4;
/// Maximum factor by which a sample is extrapolated. A short queue is one batch, whose time is mostly that of the disks and the
/// network, and says little about a long one.
const EXTRAPOLATION_MAX: u64 = 20;
/// Time below which a call has not waited. Then it changes nothing that other threads read.
const WAITED_MIN: Duration = Duration::from_millis(10);
/// Minimum time for which an estimate holds. Otherwise it holds twice as long as the call took that it comes from.
const ESTIMATE_LASTS_MIN: Duration = Duration::from_secs(1);
/// Time for which an estimate is not extrapolated after a pause of the machine has more than doubled it. The first answers
/// then are those of the calls with the fewest ahead, which overstate the time for each call. The answers that follow correct that.
const SETTLING: Duration = Duration::from_millis(100);

/// The writes or the reads of one machine that this host has admitted and not answered.
pub struct QueueTime {
    /// Whether calls are carried out even after their deadlines, like writes. Then those that time out count as samples too:
    /// a machine answers a batch at once, so under overload all of its calls may be late.
    runs_late_calls: bool,
    waiting: AtomicU64,
    /// Whether the machine answers nothing for a long time, so that there are no samples.
    is_stalled: AtomicBool,
    /// The time that each waiting call adds, in nanoseconds. 0 while calls do not wait.
    each_ns: AtomicU64,
    /// Number of calls that this estimate comes from.
    calls: AtomicU64,
    /// When that estimate is outdated, in nanoseconds after `created`.
    outdated_ns: AtomicU64,
    /// When that estimate has settled, in nanoseconds after `created`.
    settled_ns: AtomicU64,
    created: Instant,
}

impl QueueTime {
    /// Creates the queue of a machine's writes.
    pub fn of_writes() -> Self {
        Self { runs_late_calls: true, ..Self::of_reads() }
    }

    /// Creates the queue of a machine's reads.
    pub fn of_reads() -> Self {
        let (waiting, is_stalled, each_ns, calls, outdated_ns, settled_ns) = Default::default();
        let created = Instant::now();
        Self { runs_late_calls: false, waiting, is_stalled, each_ns, calls, outdated_ns, settled_ns, created }
    }

    /// Whether the machine is busy with a migration.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    /// Sets whether it is. Meanwhile the queue stays short, so that it leaves the host's memory to the other machines' calls.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Relaxed);
    }

    /// Admits a call, unless it would wait for more than half of its time, or comes from a heavy connection and would wait
    /// for more than `overload.queue_time_max`.
    pub fn admit(&self, bounds: &Bounds, weight: Weight, deadline: Instant) -> Result<Admitted<'_>, Refusal> {
        self.admit_at(Instant::now(), bounds, weight, deadline)
    }

    fn admit_at(
        &self,
        now: Instant,
        bounds: &Bounds,
        weight: Weight,
        deadline: Instant,
    ) -> Result<Admitted<'_>, Refusal> {
        let ahead = self.waiting.fetch_add(1, Relaxed);
        let admitted = Admitted { queue: self, ahead, since: now, is_ended: false };
        let Some(refusal) = self.refusal(ahead, (bounds, weight), now, deadline) else { return Ok(admitted) };
        bounds.count(Bound::QueueTime, &refusal.message);
        Err(refusal)
    }

    /// The refusal of a call behind so many others, if it would wait too long.
    fn refusal(
        &self,
        ahead: u64,
        (bounds, weight): (&Bounds, Weight),
        now: Instant,
        deadline: Instant,
    ) -> Option<Refusal> {
        if ahead < SHORT_QUEUE {
            return None;
        }
        if ahead >= LONG_QUEUE && weight == Weight::Heavy && self.is_stalled() {
            let message =
                format!("the machine migrates its data, and {ahead} calls wait for it already: try again later");
            return Some(Refusal::new(Cause::Overloaded, message).with_retry_after(ESTIMATE_LASTS_MIN));
        }
        let extrapolation = if self.is_settled(now) { EXTRAPOLATION_MAX } else { 1 };
        let calls = ahead.min(self.calls.load(Relaxed).saturating_mul(extrapolation));
        let expected = Duration::from_nanos(self.each_ns(now).saturating_mul(calls));
        let limit = if expected > deadline.saturating_duration_since(now) / 2 {
            "half of its time limit"
        } else if weight == Weight::Heavy && ahead >= LONG_QUEUE && expected > bounds.settings.queue_time_max {
            "overload.queue_time_max"
        } else {
            return None;
        };
        let ms = expected.as_millis();
        let message =
            format!("the call would wait about {ms} ms behind {ahead} others, more than {limit}: try again later");
        // Soon enough that the queue is not empty by then.
        Some(Refusal::new(Cause::Overloaded, message).with_retry_after(expected / 4))
    }

    fn each_ns(&self, now: Instant) -> u64 {
        if nanoseconds(now - self.created) < self.outdated_ns.load(Relaxed) { self.each_ns.load(Relaxed) } else { 0 }
    }

    fn is_settled(&self, now: Instant) -> bool {
        nanoseconds(now - self.created) >= self.settled_ns.load(Relaxed)
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// A call that waits, until this is dropped.
pub struct Admitted<'a> {
    queue: &'a QueueTime,
    ahead: u64,
    since: Instant,
    is_ended: bool,
}

impl Admitted<'_> {
    /// Ends the call, and learns from its time. Most refusals say nothing about the machine's speed.
    pub fn end<T>(mut self, answer: &Result<T, Refusal>) {
        self.is_ended = true;
        match answer.as_ref().err().map(|refusal| &refusal.cause) {
            None | Some(Cause::Rejected(_)) => self.learn(self.since.elapsed(), false),
            Some(Cause::Deadline) if self.queue.runs_late_calls => self.learn(self.since.elapsed(), true),
            Some(_) => {}
        }
    }

    fn learn(&self, time: Duration, is_late: bool) {
        let queue = self.queue;
        let now = self.since + time;
        let each_ns = if time < WAITED_MIN { 0 } else { nanoseconds(time) / (self.ahead + 1) };
        let before = queue.each_ns(now);
        // A late call would have taken longer. One with few others ahead has mostly waited for disks and the network.
        let counts = if each_ns > before { self.ahead >= AHEAD_MIN } else { each_ns < before && !is_late };
        // Only once for the calls that waited together. Otherwise fast answers among slow ones would keep it from settling.
        let follows_pause = time >= SETTLING && queue.is_settled(self.since);
        if counts && follows_pause && each_ns > before.saturating_mul(2) {
            queue.settled_ns.store(nanoseconds(now - queue.created + SETTLING), Relaxed);
        }
        if counts {
            queue.each_ns.store(each_ns, Relaxed);
            queue.calls.store(self.ahead + 1, Relaxed);
        }
        if counts || (is_late && each_ns > before / 2 && before > 0) {
            queue.outdated_ns.store(nanoseconds(now - queue.created + ESTIMATE_LASTS_MIN.max(time * 2)), Relaxed);
        }
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        // A client often cancels just before its deadline. If all do, the estimate would be outdated, and admit a burst.
        if !self.is_ended && self.queue.runs_late_calls && self.since.elapsed() >= ESTIMATE_LASTS_MIN {
            self.learn(self.since.elapsed(), true);
        }
        self.queue.waiting.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::OverloadSettings;

    use super::*;

    /// The number of calls with this time limit that are admitted after these samples: calls ahead, time, whether it was late.
    fn admitted(samples: &[(u64, u64, bool)], weight: Weight, seconds: u64) -> usize {
        let queue = QueueTime::of_writes();
        let bounds = Bounds::new(OverloadSettings::default());
        let admit = |now| queue.admit_at(now, &bounds, weight, now + Duration::from_secs(seconds)).ok();
        let mut now = Instant::now();
        for (ahead, seconds, is_late) in samples {
            let mut call = admit(now).unwrap();
            call.ahead = *ahead;
            call.learn(Duration::from_secs(*seconds), *is_late);
            now += Duration::from_secs(*seconds) + SETTLING;
        }
        std::iter::from_fn(|| admit(now)).take(5_000).collect::<Vec<_>>().len()
    }

    #[test]
    fn a_pause_of_the_machine_refuses_no_call_but_a_slow_machine_does() {
        for (answers, is_refused) in [(80, false), (5, true)] {
            let queue = QueueTime::of_writes();
            let bounds = Bounds::new(OverloadSettings::default());
            let admit = |now| queue.admit_at(now, &bounds, Weight::Light, now + Duration::from_secs(5));
            let begun = Instant::now();
            let pause = Duration::from_millis(500);
            let mut calls: Vec<_> = (0..80).map(|_| admit(begun).unwrap()).collect();
            // Each client calls again when it has its answer.
            for (call, ms) in calls.iter_mut().take(answers).zip(0..) {
                let time = pause + Duration::from_millis(ms);
                call.learn(time, false);
                *call = admit(begun + time).unwrap();
            }
            assert_eq!(admit(begun + pause + SETTLING * 2).is_err(), is_refused);
        }
    }

    #[test]
    fn a_few_fast_answers_among_slow_ones_do_not_end_the_refusals() {
        // The second wait is too long only when it is extrapolated, and that pauses for 100 ms about once a second.
        for (seconds, waiting, refused_min) in [(3, 100, 9_000), (1, 1_000, 8_000)] {
            let queue = QueueTime::of_reads();
            let bounds = Bounds::new(OverloadSettings::default());
            queue.waiting.store(waiting, Relaxed);
            let slow = Duration::from_secs(seconds);
            let begun = Instant::now() + slow;
            let is_refused = |ms: &u64| {
                let now = begun + Duration::from_millis(*ms);
                let time = if ms.is_multiple_of(20) { Duration::ZERO } else { slow };
                queue.waiting.fetch_add(1, Relaxed);
                Admitted { queue: &queue, ahead: 100, since: now.checked_sub(time).unwrap(), is_ended: true }
                    .learn(time, false);
                queue.admit_at(now, &bounds, Weight::Light, now + Duration::from_secs(5)).is_err()
            };
            let refused = (0..10_000).filter(is_refused).count();
            assert!(refused > refused_min, "{refused} with {waiting} waiting");
        }
    }

    #[test]
    fn a_queue_is_as_long_as_its_calls_can_wait() {
        assert_eq!(admitted(&[(9, 70, false)], Weight::Light, 1_000), 72);
        assert_eq!(admitted(&[(9, 70, false)], Weight::Light, 5), 16);
        assert_eq!(admitted(&[(99, 30, false)], Weight::Heavy, 1_000), 1_024);
        assert_eq!(admitted(&[(99, 30, false)], Weight::Light, 1_000), 1_667);
    }

    #[test]
    fn a_migration_keeps_heavy_connections_from_filling_the_host_with_its_calls() {
        let queue = QueueTime::of_writes();
        let bounds = Bounds::new(OverloadSettings::default());
        let admit = |weight| queue.admit(&bounds, weight, Instant::now() + Duration::from_secs(60)).ok();
        queue.set_stalled(true);
        let waiting: Vec<_> = std::iter::from_fn(|| admit(Weight::Heavy)).take(5_000).collect();
        assert!(waiting.len() == 1_024 && admit(Weight::Light).is_some());
        queue.set_stalled(false);
        assert!(admit(Weight::Heavy).is_some());
    }

    #[test]
    fn one_slow_batch_of_few_calls_does_not_refuse_a_burst() {
        assert_eq!(admitted(&[(4, 1, false)], Weight::Light, 60), 5_000);
    }

    #[test]
    fn late_calls_only_raise_the_estimate_and_single_ones_only_lower_it() {
        assert_eq!(admitted(&[(9, 70, true), (99, 30, true)], Weight::Light, 1_000), 72);
        assert_eq!(admitted(&[(0, 70, false)], Weight::Heavy, 5), 5_000);
        assert_eq!(admitted(&[(9, 70, true), (0, 0, false)], Weight::Heavy, 5), 5_000);
    }

    #[test]
    fn a_write_whose_client_has_given_up_counts_as_late() {
        for (is_ended, expected) in [(false, 16), (true, 100)] {
            let queue = QueueTime::of_writes();
            let bounds = Bounds::new(OverloadSettings::default());
            let now = Instant::now();
            let admit = |now| queue.admit_at(now, &bounds, Weight::Light, now + Duration::from_secs(5)).ok();
            let mut call = admit(now.checked_sub(Duration::from_secs(5)).unwrap()).unwrap();
            call.ahead = AHEAD_MIN;
            if is_ended {
                call.end::<()>(&Err(Refusal::new(Cause::NoLeader, "no leader")));
            } else {
                drop(call);
            }
            assert_eq!(std::iter::from_fn(|| admit(now)).take(100).collect::<Vec<_>>().len(), expected);
        }
    }
}
