//! The *short reads* that wait for the writer. They see the entries of its open transaction, so they need no commit
//! ([`crate::apply::short_reads`] runs them). This file decides which reads are tried, and how much of the writer's
//! time they get. Nothing here affects a result: a read that is declined runs on a read-only connection, after a
//! commit.

use std::{
    collections::{BTreeMap, VecDeque},
    iter, mem,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_ports::Outcome;
use telegraft_proto::internal::Caller;
use telegraft_raft::Index;

/// Maximum number of reads that wait.
const WAITING_MAX: usize = 1_024;

/// Maximum length of a short read's payload, in bytes.
const PAYLOAD_BYTES_MAX: usize = 64 << 10;

/// How long a method is not tried after one of its reads was long, and how long no read is tried after the writer was
/// too busy.
const PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of methods that are remembered as long. With more, no read is tried.
const LONG_METHODS_MAX: usize = 64;

/// The time for reads between two batches of entries, unless the first batch took longer.
const TURN_MIN: Duration = Duration::from_millis(1);

/// The longest time for which the writer may do only one kind of work. If a batch of entries takes longer, reads should
/// not wait for the next batch. If reads exceed their share by more, they should run in parallel on read threads. In
/// both cases, short reads are paused.
const BUSY_TIME_MAX: Duration = Duration::from_millis(50);

/// A call of a module's read method.
#[derive(Clone, Debug, PartialEq)]
pub struct Read {
    /// The full name of the method.
    pub method: String,
    /// The encoded request message.
    pub payload: Bytes,
    /// Who made the call; `None` if the caller is anonymous and has no roles.
    pub caller: Option<Caller>,
}

/// Receives the index and the outcome of a short read. It is dropped if the read is declined.
pub type ReadAnswer = Box<dyn FnOnce(Index, Outcome) + Send>;

/// The short reads of one machine.
#[derive(Default)]
pub(crate) struct ShortReads {
    /// A read is gone with its caller.
    waiting: VecDeque<(Weak<Read>, ReadAnswer)>,
    /// The methods that were long, each with the time at which it is tried again.
    long_methods: BTreeMap<String, Instant>,
    paused_until: Option<Instant>,
    /// The time at which the writer will have had as much time for entries as it has spent on reads. Each turn of reads
    /// moves it by twice the turn's duration.
    balanced_at: Option<Instant>,
    /// How long the batch of entries since the last turn of reads took.
    last_batch_time: Duration,
}

impl ShortReads {
    /// Whether a read is worth trying.
    pub(crate) fn admits(&self, read: &Read, now: Instant) -> bool {
        read.payload.len() <= PAYLOAD_BYTES_MAX
            && self.paused_until.iter().chain(self.long_methods.get(&read.method)).all(|until| *until <= now)
    }

    /// Adds a read, if there is room.
    pub(crate) fn push(&mut self, read: &Arc<Read>, answer: ReadAnswer) {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back((Arc::downgrade(read), answer));
        }
    }

    /// Takes the oldest read whose caller still waits.
    pub(crate) fn pop(&mut self) -> Option<(Arc<Read>, ReadAnswer)> {
        iter::from_fn(|| self.waiting.pop_front()).find_map(|(read, answer)| Some((read.upgrade()?, answer)))
    }

    pub(crate) fn decline_all(&mut self) {
        self.waiting.clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Records that a read of this method was abandoned.
    pub(crate) fn record_long_read(&mut self, method: &str, now: Instant) {
        self.long_methods.retain(|_, until| *until > now);
        if self.long_methods.len() < LONG_METHODS_MAX {
            self.long_methods.insert(method.to_owned(), now + PAUSE);
        } else {
            self.pause(now);
        }
    }

    /// Records a batch of entries.
    pub(crate) fn record_batch(&mut self, started_at: Instant, now: Instant) {
        self.last_batch_time = now - started_at;
        if self.last_batch_time > BUSY_TIME_MAX {
            self.pause(now);
        }
    }

    /// Begins a turn of reads, and returns the time after which no further one may begin.
    pub(crate) fn begin_turn(&mut self, now: Instant) -> Instant {
        now + mem::take(&mut self.last_batch_time).max(TURN_MIN)
    }

    /// Records a turn of reads. Pauses short reads if they have had too much more than half of the writer's time.
    pub(crate) fn end_turn(&mut self, started_at: Instant, now: Instant) {
        let even_at = self.balanced_at.map_or(started_at, |even_at| even_at.max(started_at)) + 2 * (now - started_at);
        self.balanced_at = Some(even_at);
        if even_at > now + BUSY_TIME_MAX {
            self.pause(even_at);
        }
    }

    fn pause(&mut self, from: Instant) {
        self.paused_until = self.paused_until.max(Some(from + PAUSE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn read(method: &str) -> Arc<Read> {
        Arc::new(Read { method: method.to_owned(), payload: Bytes::new(), caller: None })
    }

    #[test]
    fn a_long_method_is_tried_again_after_a_pause() {
        let mut reads = ShortReads::default();
        let now = Instant::now();
        reads.record_long_read("a", now);
        assert!(!reads.admits(&read("a"), now) && reads.admits(&read("b"), now));
        assert!(reads.admits(&read("a"), now + PAUSE));
        (0..1_000).for_each(|number| reads.record_long_read(&number.to_string(), now));
        assert!(reads.long_methods.len() == LONG_METHODS_MAX && !reads.admits(&read("b"), now));
    }

    #[test]
    fn reads_get_half_of_the_time_and_then_leave_the_writer() {
        let start = Instant::now();
        let paused_after = |period: Duration| {
            let mut reads = ShortReads::default();
            (0..10_000).find(|turn| {
                let begun = start + period * *turn;
                reads.end_turn(begun, begun + MS);
                !reads.admits(&read("a"), begun + MS)
            })
        };
        assert_eq!([2 * MS, MS * 3 / 2, MS].map(paused_after), [None, Some(99), Some(50)]);
    }

    #[test]
    fn a_turn_is_as_long_as_the_batch_before_it_unless_that_was_slow() {
        let mut reads = ShortReads::default();
        let now = Instant::now();
        reads.record_batch(now, now + 5 * MS);
        assert_eq!([reads.begin_turn(now), reads.begin_turn(now)], [now + 5 * MS, now + TURN_MIN]);
        assert!(reads.admits(&read("a"), now));
        reads.record_batch(now, now + 2 * BUSY_TIME_MAX);
        assert!(!reads.admits(&read("a"), now + PAUSE));
    }

    #[test]
    fn the_queue_is_bounded() {
        let mut reads = ShortReads::default();
        let read = read("a");
        (0..2 * WAITING_MAX).for_each(|_| reads.push(&read, Box::new(|_, _| ())));
        assert_eq!(iter::from_fn(|| reads.pop()).count(), WAITING_MAX);
    }
}
