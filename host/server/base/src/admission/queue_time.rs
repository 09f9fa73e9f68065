//! Admission by queue time. A call that would wait too long is refused before any work is done for it, so the calls
//! that are admitted are answered in time, whatever the load.
//!
//! A call that found `n` others ahead of it and was answered after `t` shows that each of them took `t / n`. The next
//! call can expect that time for each call ahead of it. Each host estimates this for its own clients, wherever the
//! leader is.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use super::{
    bounds::{Bound, Bounds},
    memory::ConnectionClass,
};
use crate::refusal::{Cause, Refusal};

/// Number of waiting calls below which none is refused. With so few, a slow answer means a slow call or an election.
const SHORT_QUEUE: u64 = 16;
/// Number of waiting calls below which only a call's own deadline can refuse it, and `overload.queue_time_max` cannot.
/// One `ClientStream` has at most so many calls under way.
const LONG_QUEUE: u64 = 1_024;
/// Minimum number of calls that must have been ahead of a call for its latency to raise the estimate.
const AHEAD_MIN: u64 = 4;
/// Maximum factor by which a sample is extrapolated. A short queue is one batch, whose time is mostly that of the disks
/// and the network, and says little about a long one.
const EXTRAPOLATION_MAX: u64 = 20;
/// Latency below which a call counts as not having waited. An idle queue then keeps its estimate of 0, and writes to no
/// field of the estimate, which other threads read.
const WAITED_MIN: Duration = Duration::from_millis(10);
/// Minimum lifetime of an estimate. An estimate lasts twice the latency of its sample, if that is longer.
const ESTIMATE_LIFETIME_MIN: Duration = Duration::from_secs(1);
/// Time for which an estimate is not extrapolated after a pause of the machine has more than doubled it. The first
/// answers then are those of the calls with the fewest ahead, which overstate the time for each call. The answers that
/// follow correct that.
const SETTLING_TIME: Duration = Duration::from_millis(100);

/// The writes or the reads of one machine that this host has admitted and not answered.
pub struct QueueTime {
    /// Whether calls are carried out even after their deadlines, like writes. Then those that time out count as samples
    /// too: a machine answers a batch at once, so under overload all of its calls may be late.
    runs_late_calls: bool,
    waiting: AtomicU64,
    /// Whether the machine answers nothing for a long time, so that there are no samples.
    is_stalled: AtomicBool,
    /// The time that each waiting call adds, in nanoseconds. 0 while calls do not wait.
    ns_per_call: AtomicU64,
    /// Length of the queue when the call was admitted that the estimate comes from, including that call.
    sample_calls: AtomicU64,
    /// When that estimate is outdated, in nanoseconds after `created_at`.
    expires_at_ns: AtomicU64,
    /// When that estimate has settled, in nanoseconds after `created_at`.
    settles_at_ns: AtomicU64,
    created_at: Instant,
}

impl QueueTime {
    /// Creates the queue of a machine's writes.
    pub fn for_writes() -> Self {
        Self { runs_late_calls: true, ..Self::for_reads() }
    }

    /// Creates the queue of a machine's reads.
    pub fn for_reads() -> Self {
        Self {
            runs_late_calls: false,
            waiting: AtomicU64::new(0),
            is_stalled: AtomicBool::new(false),
            ns_per_call: AtomicU64::new(0),
            sample_calls: AtomicU64::new(0),
            expires_at_ns: AtomicU64::new(0),
            settles_at_ns: AtomicU64::new(0),
            created_at: Instant::now(),
        }
    }

    /// Whether the machine is busy with a migration.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    /// Sets whether the machine is busy with a migration. While it is, heavy connections cannot make the queue longer
    /// than `LONG_QUEUE`, which leaves the host's memory to the calls of other machines.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Relaxed);
    }

    /// Admits a call, unless it would wait for more than half of its time, or comes from a heavy connection and would
    /// wait for more than `overload.queue_time_max`.
    pub fn admit(
        &self,
        bounds: &Bounds,
        connection_class: ConnectionClass,
        deadline: Instant,
    ) -> Result<QueuedCall<'_>, Refusal> {
        self.admit_at(Instant::now(), bounds, connection_class, deadline)
    }

    /// Does the work of `admit` at the time `now`, which tests can choose. The call counts as waiting until the result
    /// is dropped. A refusal is counted in `bounds`.
    fn admit_at(
        &self,
        now: Instant,
        bounds: &Bounds,
        connection_class: ConnectionClass,
        deadline: Instant,
    ) -> Result<QueuedCall<'_>, Refusal> {
        let ahead = self.waiting.fetch_add(1, Relaxed);
        let admitted = QueuedCall { queue: self, ahead, admitted_at: now, is_ended: false };
        // After a refusal, dropping `admitted` takes the call out of the count again.
        let Some(refusal) = self.refusal_if_too_slow(ahead, bounds, connection_class, now, deadline) else {
            return Ok(admitted);
        };
        bounds.count_refusal(Bound::QueueTime, &refusal.message);
        Err(refusal)
    }

    /// The refusal for a call that has `ahead` calls before it, or `None` if the call is expected to be answered in
    /// time.
    fn refusal_if_too_slow(
        &self,
        ahead: u64,
        bounds: &Bounds,
        connection_class: ConnectionClass,
        now: Instant,
        deadline: Instant,
    ) -> Option<Refusal> {
        if ahead < SHORT_QUEUE {
            return None;
        }
        if ahead >= LONG_QUEUE && connection_class == ConnectionClass::Heavy && self.is_stalled() {
            let message =
                format!("the machine migrates its data, and {ahead} calls wait for it already: try again later");
            return Some(Refusal::new(Cause::Overloaded, message).with_retry_after(ESTIMATE_LIFETIME_MIN));
        }
        let extrapolation = if self.is_settled(now) { EXTRAPOLATION_MAX } else { 1 };
        let calls = ahead.min(self.sample_calls.load(Relaxed).saturating_mul(extrapolation));
        let expected = Duration::from_nanos(self.current_ns_per_call(now).saturating_mul(calls));
        let limit = if expected > deadline.saturating_duration_since(now) / 2 {
            "half of its time limit"
        } else if connection_class == ConnectionClass::Heavy
            && ahead >= LONG_QUEUE
            && expected > bounds.settings.queue_time_max
        {
            "overload.queue_time_max"
        } else {
            return None;
        };
        let ms = expected.as_millis();
        let message =
            format!("the call would wait about {ms} ms behind {ahead} others, more than {limit}: try again later");
        // The client should retry soon enough that the queue has not run empty by then.
        Some(Refusal::new(Cause::Overloaded, message).with_retry_after(expected / 4))
    }

    /// The estimated time that each waiting call adds, in nanoseconds. 0 if the estimate has expired.
    fn current_ns_per_call(&self, now: Instant) -> u64 {
        if nanoseconds(now - self.created_at) < self.expires_at_ns.load(Relaxed) {
            self.ns_per_call.load(Relaxed)
        } else {
            0
        }
    }

    /// Whether the estimate may be extrapolated to longer queues than that of its sample; see [`SETTLING_TIME`].
    fn is_settled(&self, now: Instant) -> bool {
        nanoseconds(now - self.created_at) >= self.settles_at_ns.load(Relaxed)
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// An admitted call. It counts as waiting until this is dropped.
pub struct QueuedCall<'a> {
    queue: &'a QueueTime,
    ahead: u64,
    admitted_at: Instant,
    is_ended: bool,
}

impl QueuedCall<'_> {
    /// Ends the call, and updates the estimate from its latency. Refusals are left out, because they say nothing about
    /// the machine's speed, except for rejections by the machine and for writes that have missed their deadline.
    pub fn end<T>(mut self, answer: &Result<T, Refusal>) {
        self.is_ended = true;
        match answer.as_ref().err().map(|refusal| &refusal.cause) {
            None | Some(Cause::Rejected(_)) => self.record_sample(self.admitted_at.elapsed(), false),
            Some(Cause::Deadline) if self.queue.runs_late_calls => self.record_sample(self.admitted_at.elapsed(), true),
            Some(_) => {}
        }
    }

    /// Updates the queue's estimate with this call as a sample. `is_late` means that the call was given up before its
    /// answer, so that `latency` is only a lower bound.
    fn record_sample(&self, latency: Duration, is_late: bool) {
        let queue = self.queue;
        let now = self.admitted_at + latency;
        let sample_ns = if latency < WAITED_MIN { 0 } else { nanoseconds(latency) / (self.ahead + 1) };
        let estimate_ns = queue.current_ns_per_call(now);
        let replaces_estimate = if sample_ns > estimate_ns {
            // A call with few others ahead has mostly waited for disks and the network, not for the queue.
            self.ahead >= AHEAD_MIN
        } else {
            // A late call would have taken longer, so it cannot show that the queue has become faster.
            sample_ns < estimate_ns && !is_late
        };
        // Calls that waited through the same pause start the settling time only once. Otherwise fast answers among slow
        // ones would keep the estimate from settling.
        let follows_pause = latency >= SETTLING_TIME && queue.is_settled(self.admitted_at);
        if replaces_estimate && follows_pause && sample_ns > estimate_ns.saturating_mul(2) {
            queue.settles_at_ns.store(nanoseconds(now - queue.created_at + SETTLING_TIME), Relaxed);
        }
        if replaces_estimate {
            queue.ns_per_call.store(sample_ns, Relaxed);
            queue.sample_calls.store(self.ahead + 1, Relaxed);
        }
        // A late call that roughly agrees with the estimate shows that the overload lasts, and extends its lifetime.
        let confirms_estimate = is_late && sample_ns > estimate_ns / 2 && estimate_ns > 0;
        if replaces_estimate || confirms_estimate {
            queue
                .expires_at_ns
                .store(nanoseconds(now - queue.created_at + ESTIMATE_LIFETIME_MIN.max(latency * 2)), Relaxed);
        }
    }
}

impl Drop for QueuedCall<'_> {
    fn drop(&mut self) {
        // Clients often cancel a call just before its deadline, so a canceled write is a sample too. Otherwise, if all
        // clients did that, the estimate would expire, and the queue would admit a burst of calls.
        if !self.is_ended && self.queue.runs_late_calls && self.admitted_at.elapsed() >= ESTIMATE_LIFETIME_MIN {
            self.record_sample(self.admitted_at.elapsed(), true);
        }
        self.queue.waiting.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::OverloadSettings;

    use super::*;

    /// The number of calls with this time limit that are admitted after these samples: calls ahead, time, whether it
    /// was late.
    fn admitted(samples: &[(u64, u64, bool)], connection_class: ConnectionClass, seconds: u64) -> usize {
        let queue = QueueTime::for_writes();
        let bounds = Bounds::new(OverloadSettings::default());
        let admit = |now| queue.admit_at(now, &bounds, connection_class, now + Duration::from_secs(seconds)).ok();
        let mut now = Instant::now();
        for (ahead, seconds, is_late) in samples {
            let mut call = admit(now).unwrap();
            call.ahead = *ahead;
            call.record_sample(Duration::from_secs(*seconds), *is_late);
            now += Duration::from_secs(*seconds) + SETTLING_TIME;
        }
        std::iter::from_fn(|| admit(now)).take(5_000).collect::<Vec<_>>().len()
    }

    #[test]
    fn a_pause_of_the_machine_refuses_no_call_but_a_slow_machine_does() {
        for (answers, is_refused) in [(80, false), (5, true)] {
            let queue = QueueTime::for_writes();
            let bounds = Bounds::new(OverloadSettings::default());
            let admit = |now| queue.admit_at(now, &bounds, ConnectionClass::Light, now + Duration::from_secs(5));
            let begun = Instant::now();
            let pause = Duration::from_millis(500);
            let mut calls: Vec<_> = (0..80).map(|_| admit(begun).unwrap()).collect();
            // Each client calls again when it has its answer.
            for (call, ms) in calls.iter_mut().take(answers).zip(0..) {
                let time = pause + Duration::from_millis(ms);
                call.record_sample(time, false);
                *call = admit(begun + time).unwrap();
            }
            assert_eq!(admit(begun + pause + SETTLING_TIME * 2).is_err(), is_refused);
        }
    }

    #[test]
    fn a_few_fast_answers_among_slow_ones_do_not_end_the_refusals() {
        // The second wait is too long only when it is extrapolated, and that pauses for 100 ms about once a second.
        for (seconds, waiting, refused_min) in [(3, 100, 9_000), (1, 1_000, 8_000)] {
            let queue = QueueTime::for_reads();
            let bounds = Bounds::new(OverloadSettings::default());
            queue.waiting.store(waiting, Relaxed);
            let slow = Duration::from_secs(seconds);
            let begun = Instant::now() + slow;
            let is_refused = |ms: &u64| {
                let now = begun + Duration::from_millis(*ms);
                let time = if ms.is_multiple_of(20) { Duration::ZERO } else { slow };
                queue.waiting.fetch_add(1, Relaxed);
                QueuedCall { queue: &queue, ahead: 100, admitted_at: now.checked_sub(time).unwrap(), is_ended: true }
                    .record_sample(time, false);
                queue.admit_at(now, &bounds, ConnectionClass::Light, now + Duration::from_secs(5)).is_err()
            };
            let refused = (0..10_000).filter(is_refused).count();
            assert!(refused > refused_min, "{refused} with {waiting} waiting");
        }
    }

    #[test]
    fn a_queue_is_as_long_as_its_calls_can_wait() {
        assert_eq!(admitted(&[(9, 70, false)], ConnectionClass::Light, 1_000), 72);
        assert_eq!(admitted(&[(9, 70, false)], ConnectionClass::Light, 5), 16);
        assert_eq!(admitted(&[(99, 30, false)], ConnectionClass::Heavy, 1_000), 1_024);
        assert_eq!(admitted(&[(99, 30, false)], ConnectionClass::Light, 1_000), 1_667);
    }

    #[test]
    fn a_migration_keeps_heavy_connections_from_filling_the_host_with_its_calls() {
        let queue = QueueTime::for_writes();
        let bounds = Bounds::new(OverloadSettings::default());
        let admit =
            |connection_class| queue.admit(&bounds, connection_class, Instant::now() + Duration::from_secs(60)).ok();
        queue.set_stalled(true);
        let waiting: Vec<_> = std::iter::from_fn(|| admit(ConnectionClass::Heavy)).take(5_000).collect();
        assert!(waiting.len() == 1_024 && admit(ConnectionClass::Light).is_some());
        queue.set_stalled(false);
        assert!(admit(ConnectionClass::Heavy).is_some());
    }

    #[test]
    fn one_slow_batch_of_few_calls_does_not_refuse_a_burst() {
        assert_eq!(admitted(&[(4, 1, false)], ConnectionClass::Light, 60), 5_000);
    }

    #[test]
    fn late_calls_only_raise_the_estimate_and_single_ones_only_lower_it() {
        assert_eq!(admitted(&[(9, 70, true), (99, 30, true)], ConnectionClass::Light, 1_000), 72);
        assert_eq!(admitted(&[(0, 70, false)], ConnectionClass::Heavy, 5), 5_000);
        assert_eq!(admitted(&[(9, 70, true), (0, 0, false)], ConnectionClass::Heavy, 5), 5_000);
    }

    #[test]
    fn a_write_whose_client_has_given_up_counts_as_late() {
        for (is_ended, expected) in [(false, 16), (true, 100)] {
            let queue = QueueTime::for_writes();
            let bounds = Bounds::new(OverloadSettings::default());
            let now = Instant::now();
            let admit = |now| queue.admit_at(now, &bounds, ConnectionClass::Light, now + Duration::from_secs(5)).ok();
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
