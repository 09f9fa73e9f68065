//! What the subscribers of all machines hold on this host, and its bounds (docs/clients/events.md).

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use telegraft_conditions::{Condition, Subject, kinds::modules::SUBSCRIBERS_AT_LIMIT};
use telegraft_config::settings::{EventSettings, Settings, format_size};
use telegraft_machine::{LiveWork, Subscription};
use telegraft_ports::memory::{HOST, Holder, Pressure};
use telegraft_server_base::{
    admission::bounds::{Bound, Bounds},
    refusal::{Cause, Refusal},
    telemetry::histogram::Histogram,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::throttle::LiveThrottle;

/// Bytes with which a selected topic counts in addition to two copies of its text.
const TOPIC_BYTES: usize = 192;
/// Maximum number of prefixes of a subscription. An I/O thread compares each with the topic of every event.
const PREFIXES_MAX: usize = 64;
/// Pause after which a subscriber that was refused may try again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The subscribers of a host.
pub struct Subscribers {
    /// Their bounds.
    settings: EventSettings,
    /// Number of subscribers, including those whose streams come from other hosts.
    count: AtomicU64,
    /// Size of their selections of topics, in bytes.
    selected_bytes: AtomicU64,
    /// Size of the events in their queues, in bytes.
    queued_bytes: AtomicU64,
    /// Number of events that were sent to clients since the start.
    sent: AtomicU64,
    /// Number of reads of events from databases since the start.
    reads: AtomicU64,
    /// Number of runs of live reads since the start.
    runs: AtomicU64,
    /// Number of their statements that got the rows of an equal one.
    shared_statements: AtomicU64,
    /// How late their results were.
    pub(super) live_delays: Histogram,
    read_permits: Arc<Semaphore>,
    /// One for each lane of live reads: the quick one and the slow one.
    pub(super) live_throttles: [LiveThrottle; 2],
}

/// Counts a subscriber and its topics until it is dropped.
pub struct SubscriberPermit {
    subscribers: Arc<Subscribers>,
    selected_bytes: u64,
}

/// Counts queued events until it is dropped.
pub struct MemoryReservation(Arc<Subscribers>, u64);

impl Subscribers {
    /// Creates the state of a host without subscribers.
    pub fn new(settings: &Settings) -> Arc<Self> {
        let turns = Arc::new(Semaphore::new((settings.machine.query_threads / 2).max(1)));
        let (count, selected_bytes, queued_bytes, sent, reads, runs, shared_statements, live_delays) =
            Default::default();
        // Slow reads leave half of the threads to the others.
        let live_shares = [settings.machine.query_threads, settings.machine.query_threads / 2].map(LiveThrottle::new);
        Arc::new(Self {
            settings: settings.events.clone(),
            count,
            selected_bytes,
            queued_bytes,
            sent,
            reads,
            runs,
            shared_statements,
            live_delays,
            read_permits: turns,
            live_throttles: live_shares,
        })
    }

    /// The metrics of subscribers: the name after `telegraft_`, the help text and the value of each.
    pub fn metrics(&self) -> [(&'static str, &'static str, u64); 7] {
        let bytes = self.queued_bytes.load(Relaxed) + self.selected_bytes.load(Relaxed);
        [
            (
                "subscribers",
                "Subscribers of events, and streams of live reads, on this host.",
                self.count.load(Relaxed),
            ),
            ("subscribers_max", "The setting events.subscribers_max.", self.settings.subscribers_max),
            ("subscriber_bytes", "Size of the queues and topics of all subscribers.", bytes),
            ("events_sent_total", "Events that this host has sent to subscribers.", self.sent.load(Relaxed)),
            ("event_reads_total", "Reads of earlier events from databases, for subscribers.", self.reads.load(Relaxed)),
            ("live_runs_total", "Runs of live reads.", self.runs.load(Relaxed)),
            (
                "live_shared_statements_total",
                "Statements of live reads that got the rows of an equal one.",
                self.shared_statements.load(Relaxed),
            ),
        ]
    }

    /// The condition of a host that admits no further subscriber.
    pub fn limit_condition(&self) -> Option<Condition> {
        let max = self.settings.subscribers_max;
        // With a limit of zero, the operator has turned subscriptions off.
        if max == 0 || self.count.load(Relaxed) < max {
            return None;
        }
        let message = format!("this host has {max} subscribers, and refuses further ones (events.subscribers_max)");
        Some(Condition::new(&SUBSCRIBERS_AT_LIMIT, Subject::Host, message))
    }

    /// Counts events that were sent to a client.
    pub fn count_sent(&self, events: usize) {
        self.sent.fetch_add(events as u64, Relaxed);
    }

    /// Counts runs of live reads.
    pub fn count_runs(&self, work: LiveWork) {
        self.runs.fetch_add(work.runs, Relaxed);
        self.shared_statements.fetch_add(work.shared_statements, Relaxed);
    }

    /// Admits a subscriber, or refuses it at `events.subscribers_max`.
    pub fn admit(self: &Arc<Self>, bounds: &Bounds) -> Result<SubscriberPermit, Refusal> {
        // Created first, so that dropping it undoes the increment if the subscriber is refused.
        let seat = SubscriberPermit { subscribers: self.clone(), selected_bytes: 0 };
        let max = self.settings.subscribers_max;
        if self.count.fetch_add(1, Relaxed) >= max {
            return Err(overloaded(bounds, &format!("has {max} subscribers already (events.subscribers_max)")));
        }
        Ok(seat)
    }

    /// Checks the numbers of a subscription's topics and prefixes.
    pub fn check_topics(&self, topics: usize, prefixes: usize, bounds: &Bounds) -> Result<(), Refusal> {
        let max = self.settings.topics_max;
        if (topics + prefixes) as u64 <= max && prefixes <= PREFIXES_MAX {
            return Ok(());
        }
        let message = format!(
            "the subscription has {topics} topics and {prefixes} prefixes; at most {max} in all are allowed \
             (events.topics_max), and at most {PREFIXES_MAX} prefixes"
        );
        Err(bounds.refuse(Bound::Subscribers, Cause::BadCall, message))
    }

    /// Reserves memory for events in queues. `None` if there is no room.
    pub fn try_reserve(self: &Arc<Self>, bytes: u64) -> Option<MemoryReservation> {
        let queued = MemoryReservation(self.clone(), bytes);
        HOST.count(Holder::Subscribers, bytes);
        let held = self.queued_bytes.fetch_add(bytes, Relaxed) + bytes + self.selected_bytes.load(Relaxed);
        // Under memory pressure the queues get less. That loses nothing: subscribers then read from the database.
        let max = self.settings.memory_max / if HOST.pressure() >= Pressure::Wait { 4 } else { 1 };
        (held <= max).then_some(queued)
    }

    /// Counts events that a subscriber has read from a database, or refuses it if there is no room.
    pub fn reserve(self: &Arc<Self>, bytes: u64, bounds: &Bounds) -> Result<MemoryReservation, Refusal> {
        let max = || format_size(self.settings.memory_max);
        self.try_reserve(bytes).ok_or_else(|| overloaded(bounds, &format!("uses all of events.memory_max ({})", max())))
    }

    /// Waits until a subscriber may read a database, and refuses it at the deadline.
    pub async fn acquire_read_permit(&self, deadline: Instant) -> Result<OwnedSemaphorePermit, Refusal> {
        let Ok(Ok(permit)) = tokio::time::timeout_at(deadline.into(), self.read_permits.clone().acquire_owned()).await
        else {
            let message = "too many subscribers read earlier events on this host: try again, or ask another host";
            return Err(Refusal::new(Cause::NotCaughtUp, message));
        };
        self.reads.fetch_add(1, Relaxed);
        Ok(permit)
    }
}

fn overloaded(bounds: &Bounds, what: &str) -> Refusal {
    let message = format!("this host {what}: try again later, or ask another host");
    bounds.refuse(Bound::Subscribers, Cause::Overloaded, message).with_retry_after(RETRY_PAUSE)
}

impl SubscriberPermit {
    /// Counts the subscriber's topics instead of its earlier ones, or refuses them if they are too many or too large.
    pub fn account_for_topics(&mut self, subscription: &Subscription, bounds: &Bounds) -> Result<(), Refusal> {
        self.subscribers.check_topics(subscription.topics().len(), subscription.prefixes().len(), bounds)?;
        let memory_max = self.subscribers.settings.memory_max;
        let texts = subscription.topics().iter().chain(subscription.prefixes());
        let bytes = texts.map(|text| (TOPIC_BYTES + 2 * text.len()) as u64).sum();
        let before = std::mem::replace(&mut self.selected_bytes, bytes);
        self.subscribers.selected_bytes.fetch_sub(before, Relaxed);
        // A selection that does not grow is always accepted.
        if self.subscribers.selected_bytes.fetch_add(bytes, Relaxed) + bytes > memory_max / 2 && bytes > before {
            let max = format_size(memory_max);
            return Err(overloaded(
                bounds,
                &format!("uses half of events.memory_max ({max}) for its subscribers' topics"),
            ));
        }
        Ok(())
    }
}

impl Drop for SubscriberPermit {
    fn drop(&mut self) {
        self.subscribers.count.fetch_sub(1, Relaxed);
        self.subscribers.selected_bytes.fetch_sub(self.selected_bytes, Relaxed);
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.0.queued_bytes.fetch_sub(self.1, Relaxed);
        HOST.release(Holder::Subscribers, self.1);
    }
}
