//! The replicas that move to other hosts from the groups that this host leads. Owns how many move at a time, and how
//! fast. A move is *urgent* if its machine lacks a replica, or replaces one that is down or far behind. The others
//! share one rate (`machine.move_rate_max`), for entries and for snapshots.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use telegraft_raft::NodeId;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// Maximum number of urgent moves at a time, and of the others.
const MOVES_MAX: usize = 8;
/// Time between the beginnings of two moves that are not urgent. Even an empty replica takes time to start.
const MOVE_PAUSE: Duration = Duration::from_millis(100);
/// The time for which unused bytes are saved. Longer than the interval of heartbeats, at which a group asks again.
const BURST_TIME_MAX: Duration = Duration::from_millis(100);

/// Time without a sent byte after which the moves count as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// The moves of a host.
pub struct MoveLimiter {
    urgent: Semaphore,
    paced: Semaphore,
    /// Held by the move that begins next.
    start_lock: tokio::sync::Mutex<()>,
    pace: RateLimiter,
}

impl MoveLimiter {
    /// Allows `rate` bytes a second for the moves that are not urgent.
    pub fn new(rate: u64) -> Self {
        Self {
            urgent: Semaphore::new(MOVES_MAX),
            paced: Semaphore::new(MOVES_MAX),
            start_lock: tokio::sync::Mutex::default(),
            pace: RateLimiter::new(rate),
        }
    }

    /// Waits until an urgent move may begin. It counts until the result is dropped.
    pub async fn begin_urgent(&self) -> Option<SemaphorePermit<'_>> {
        self.urgent.acquire().await.ok()
    }

    /// The same for a move that is not urgent.
    pub async fn begin_paced(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.paced.acquire().await.ok();
        let _turn = self.start_lock.lock().await;
        tokio::time::sleep(MOVE_PAUSE).await;
        permit
    }

    /// Whether moves that are not urgent have lately sent data. More of them would then only share the same rate.
    pub fn are_sending(&self, now: Instant) -> bool {
        now.saturating_duration_since(*self.pace.used_until.lock()) < STALLED_AFTER
    }

    /// The rate limit of the moves that are not urgent; `None` while an urgent move runs. A receiver takes only a few
    /// snapshots at a time, so an urgent move may be waiting for the others to finish.
    pub fn pace(&self) -> Option<&RateLimiter> {
        (self.urgent.available_permits() == MOVES_MAX).then_some(&self.pace)
    }
}

/// How a new voter gets its data in a move that is not urgent.
#[derive(Clone, Copy)]
pub struct PacedMove {
    /// Whether the data begins with a snapshot, even if the log has all entries.
    pub by_snapshot: bool,
    /// Whether it gets nothing for now, because a voter is down and the group could lose no other.
    pub is_paused: bool,
}

/// The state of a change of one group's members. `members` writes it, and healing names the late voters.
#[derive(Default)]
pub struct MemberChange {
    /// Notified when the group's members change, or its record in the directory.
    pub(crate) may_be_due: Notify,
    pub(crate) paced: Mutex<Option<PacedMove>>,
    late_voters: Mutex<Vec<NodeId>>,
}

impl MemberChange {
    /// On the leader: how a new voter gets its data, if that is sent at the host's limited rate.
    pub fn paced(&self) -> Option<PacedMove> {
        *self.paced.lock()
    }

    /// On the leader: records the voters whose logs are far behind. A move that replaces one of them is urgent.
    pub fn set_late_voters(&self, voters: Vec<NodeId>) {
        *self.late_voters.lock() = voters;
    }

    pub(crate) fn is_late(&self, voter: NodeId) -> bool {
        self.late_voters.lock().contains(&voter)
    }
}

/// A token bucket that limits the bytes per second.
pub struct RateLimiter {
    rate: f64,
    /// The time until which the rate is used up. It lies in the future after more was sent than was available.
    used_until: Mutex<Instant>,
}

impl RateLimiter {
    fn new(rate: u64) -> Self {
        Self { rate: rate.max(1) as f64, used_until: Mutex::new(Instant::now()) }
    }

    /// The bytes that may be sent at this time.
    fn available(&self, now: Instant) -> u64 {
        (now.saturating_duration_since(*self.used_until.lock()).min(BURST_TIME_MAX).as_secs_f64() * self.rate) as u64
    }

    /// Waits until any bytes are available, and then counts `bytes` as sent. It polls about as often as a group that
    /// sends entries asks for bytes, so that neither snapshots nor entries take the whole rate.
    pub async fn take(&self, bytes: u64) {
        while self.available(Instant::now()) == 0 {
            tokio::time::sleep(BURST_TIME_MAX / 2).await;
        }
        self.spend(bytes, Instant::now());
    }

    /// Counts bytes that were sent, even if they were not available.
    fn spend(&self, bytes: u64, now: Instant) {
        let mut until = self.used_until.lock();
        let begin = now.checked_sub(BURST_TIME_MAX).map_or(*until, |oldest| oldest.max(*until));
        *until = begin + Duration::from_secs_f64(bytes as f64 / self.rate);
    }
}

/// One group's budget for a move: the host's shared [`RateLimiter`], plus as many bytes as the group's machine has
/// applied since the move began. So the new replica catches up however fast the log grows.
#[derive(Default)]
pub struct MoveBudget {
    /// The part of the machine's applied bytes that has been used; `None` before the first use.
    used: Option<u64>,
}

impl MoveBudget {
    /// The bytes that the group may send now, if its machine has applied so many.
    pub fn available(&mut self, pace: &RateLimiter, applied_bytes: u64, now: Instant) -> u64 {
        pace.available(now) + applied_bytes.saturating_sub(*self.used.get_or_insert(applied_bytes))
    }

    /// Counts bytes that the group has sent: first against its own credit, and the rest against the shared rate.
    pub fn spend(&mut self, pace: &RateLimiter, applied_bytes: u64, bytes: u64, now: Instant) {
        let used = self.used.get_or_insert(applied_bytes);
        let from_credit = bytes.min(applied_bytes.saturating_sub(*used));
        *used += from_credit;
        if bytes > from_credit {
            pace.spend(bytes - from_credit, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_are_sending_only_while_they_use_the_rate() {
        let moves = MoveLimiter::new(1_000);
        let mut share = MoveBudget::default();
        let now = Instant::now() + STALLED_AFTER;
        share.spend(&moves.pace, 0, 0, now);
        assert!(!moves.are_sending(now), "a turn that sends nothing");
        share.spend(&moves.pace, 0, 500, now);
        assert!(moves.are_sending(now + STALLED_AFTER / 2) && !moves.are_sending(now + STALLED_AFTER * 2));
    }

    #[tokio::test]
    async fn an_urgent_move_waits_for_no_other_and_ends_the_limit() {
        let moves = MoveLimiter::new(1);
        let _paced = moves.paced.acquire_many(MOVES_MAX as u32).await;
        let urgent = tokio::time::timeout(Duration::from_secs(10), moves.begin_urgent()).await.unwrap();
        assert!(moves.pace().is_none());
        drop(urgent);
        assert!(moves.pace().is_some());
    }

    #[test]
    fn little_is_saved_and_a_debt_is_paid_first() {
        let pace = RateLimiter::new(10_000);
        let now = Instant::now() + Duration::from_secs(60);
        assert_eq!(pace.available(now), 1_000);
        pace.spend(11_000, now);
        assert_eq!(pace.available(now + Duration::from_secs(1)), 0);
        assert_eq!(pace.available(now + Duration::from_millis(1_050)), 500);
    }

    #[test]
    fn a_busy_machine_may_also_send_what_it_has_applied_since_the_move_began() {
        let pace = RateLimiter::new(10_000);
        let mut share = MoveBudget::default();
        let now = Instant::now() + Duration::from_secs(60);
        assert_eq!(share.available(&pace, 70_000, now), 1_000);
        assert_eq!(share.available(&pace, 75_000, now), 6_000);
        share.spend(&pace, 75_000, 5_500, now);
        assert_eq!((share.available(&pace, 75_000, now), pace.available(now)), (500, 500));
    }
}
