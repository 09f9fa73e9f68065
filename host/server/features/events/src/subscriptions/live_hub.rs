//! [`LiveHub`]: the live reads of one machine on this host, and the task that runs them. A *turn* is one run of the
//! reads of a lane that are out of date, on a thread for reads. Slow clients have a lane of their own, so they delay no
//! others.

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_config::settings::Settings;
use telegraft_machine::{LiveLane, LiveReads};
use telegraft_ports::Cancellation;
use telegraft_proto::v1::Consistency;
use telegraft_raft::Index;
use telegraft_retry::Backoff;
use telegraft_server_base::{
    process::{faults::spawn_task, simulated::SimulatedConditions},
    refusal::{Cause, Refusal, subscription_ended},
};
use telegraft_server_replica::process::threads::cpu_time;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::{
    staleness::{TICK, until_stale},
    stored::EventSource,
};

/// Time after which a turn of the quick lane is canceled, which moves the client that holds it up to the slow lane.
const QUICK_TURN_MAX: Duration = Duration::from_millis(100);
/// The pauses after turns that could not run.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
/// How long a turn may be due, beyond its time limit, before the streams end. The threads for reads may hang on a disk.
const TURN_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// Tells a stream why its hub has closed. A hub counts as unused only when no stream holds such a receiver.
pub type CloseReceiver = watch::Receiver<Option<Refusal>>;

/// Since when a turn serves clients, and what cancels it.
type TurnStart = OnceLock<(Instant, Cancellation)>;

/// The live reads of one machine.
pub struct LiveHub {
    pub stored: Arc<EventSource>,
    pub reads: Arc<LiveReads>,
    /// Why its streams must end.
    closed: watch::Sender<Option<Refusal>>,
    /// Since when a turn of each lane should have run.
    due_since: Arc<Mutex<[Option<Instant>; 2]>>,
}

impl LiveHub {
    /// Begins to listen to the machine, and starts the task. Also admits the first stream.
    pub fn open(stored: Arc<EventSource>) -> (Arc<Self>, CloseReceiver) {
        let due = Arc::new([Notify::new(), Notify::new()]);
        let notified = due.clone();
        let reads = LiveReads::new(stored.reader.clone(), move |lane| notified[lane as usize].notify_one());
        let (closed, first) = watch::channel(None);
        let hub = Arc::new(Self { stored, reads, closed, due_since: Arc::default() });
        spawn_task("live reads", hub.stored.faults.clone(), run(hub.clone(), due));
        (hub, first)
    }

    /// Admits a further stream, unless the hub is closed.
    pub fn enter(&self) -> Option<CloseReceiver> {
        Some(self.closed.subscribe()).filter(|closed| closed.borrow().is_none())
    }

    /// Ends all streams.
    pub fn close(&self, why: Refusal) {
        self.closed.send_modify(|closed| *closed = closed.take().or(Some(why)));
    }

    /// Runs a turn of one lane whenever some of its reads are out of date, as often as the throttle allows. `due` is
    /// notified when that begins.
    async fn run_lane(&self, lane: LiveLane, due: &Notify) {
        let mut earliest = Instant::now();
        let mut retry_pauses = RETRY_PAUSES;
        let throttle = &self.stored.subscribers.live_throttles[lane as usize];
        loop {
            if self.reads.index_for_next_turn(lane).is_none() {
                self.due_since.lock()[lane as usize] = None;
                due.notified().await;
                continue;
            }
            throttle.until_paid(earliest).await;
            let Some(needed) = self.reads.index_for_next_turn(lane) else { continue };
            // Waits before taking a permit, because the machine may be busy with a long write.
            if !self.stored.group.until_visible(needed, Instant::now() + TICK).await {
                continue;
            }
            self.due_since.lock()[lane as usize].get_or_insert_with(Instant::now);
            let _permit = throttle.acquire_permit().await;
            let requested_at = Instant::now();
            earliest = match self.run_turn(lane, needed).await {
                Ok(time) => {
                    retry_pauses.reset();
                    throttle.spend(requested_at, time)
                }
                Err(_) => Instant::now() + retry_pauses.next_pause(),
            };
        }
    }

    /// Runs a turn on a thread for reads, in a state with the entry `needed`. Returns its CPU time.
    async fn run_turn(&self, lane: LiveLane, needed: Index) -> Result<Duration, Refusal> {
        let EventSource { host, reads, subscribers, .. } = &*self.stored;
        let live = self.reads.clone();
        let deadline = Instant::now() + host.settings.requests.timeout_max;
        let serving = Arc::new(TurnStart::new());
        let turn_start = serving.clone();
        let subscribers = subscribers.clone();
        let due_since = self.due_since.clone();
        let turn = Box::new(move |canceled: &Cancellation| {
            let before = cpu_time();
            let stall_ms = SimulatedConditions::at_start().live_stall_ms;
            let clock = || {
                let (since, _) = turn_start.get_or_init(|| (Instant::now(), canceled.clone()));
                if stall_ms > 0 && needed.is_multiple_of(3) {
                    std::thread::sleep(Duration::from_millis(stall_ms));
                }
                since.elapsed()
            };
            // Counted on this thread, because the caller may have timed out although the turn has served clients.
            subscribers.count_runs(live.run_turn(lane, canceled, clock)?);
            due_since.lock()[lane as usize] = None;
            Ok(Some((needed, cpu_time().saturating_sub(before))))
        });
        let mut turned = pin!(reads.run("live reads".to_owned(), turn, Consistency::AtLeast, needed.max(1), deadline));
        let (_, time) = tokio::select! {
            biased;
            done = &mut turned => done?,
            () = cancel_when_long(&serving), if lane == LiveLane::Quick => turned.await?,
        };
        Ok(time)
    }

    /// Waits until the hub should close: it is unused, was closed, or a turn is overdue. Returns why.
    async fn until_unused_or_stuck(&self) -> Refusal {
        let timeout = overdue_timeout(&self.stored.host.settings);
        loop {
            sleep(TICK).await;
            self.reads.tidy();
            if self.closed.receiver_count() == 0 && self.reads.count() == 0 {
                return subscription_ended(Cause::Resume, "it had no reads");
            }
            if let Some(why) = self.closed.borrow().clone() {
                return why;
            }
            if self.due_since.lock().iter().flatten().any(|since| since.elapsed() >= timeout) {
                return subscription_ended(
                    Cause::NotCaughtUp,
                    "this host does not get to run the machine's live reads",
                );
            }
        }
    }
}

/// How long a turn may be due before the streams end.
fn overdue_timeout(settings: &Settings) -> Duration {
    let time_max = settings.machine.query_time_max;
    TURN_GRACE_PERIOD.saturating_add(if time_max.is_zero() { settings.requests.timeout_max } else { time_max })
}

/// Cancels a turn when it has served clients for [`QUICK_TURN_MAX`].
async fn cancel_when_long(serving: &TurnStart) {
    loop {
        sleep(QUICK_TURN_MAX).await;
        if let Some((since, cancellation)) = serving.get() {
            sleep(QUICK_TURN_MAX.saturating_sub(since.elapsed())).await;
            cancellation.cancel();
            return;
        }
    }
}

/// The task of a hub. Runs both lanes until the hub closes.
async fn run(hub: Arc<LiveHub>, due: Arc<[Notify; 2]>) {
    tokio::select! {
        why = hub.stored.group.status.until_halted() => hub.close(Refusal::halted(&why)),
        why = until_stale(&hub.stored) => hub.close(why),
        why = hub.until_unused_or_stuck() => hub.close(why),
        () = hub.run_lane(LiveLane::Quick, &due[LiveLane::Quick as usize]) => {}
        () = hub.run_lane(LiveLane::Slow, &due[LiveLane::Slow as usize]) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_outlast_a_slow_turn_that_only_its_deadline_ends() {
        let mut settings = Settings::default();
        settings.machine.query_time_max = Duration::ZERO;
        assert!(overdue_timeout(&settings) > settings.requests.timeout_max);
    }
}
