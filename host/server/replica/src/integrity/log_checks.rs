//! The controller that reads the logs of replicas in the background, slowly and one at a time, and quarantines a replica
//! whose log is [damaged](super::damaged_log).

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_raft::{Index, Storage};
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec, Trigger};
use telegraft_server_member::host::state::HostState;
use tokio::task::spawn_blocking;

use super::damaged_log::{check_step, quarantine};
use crate::group::state::GroupState;

/// Time from the request for a check until its beginning. After a replica's start, the host has more urgent work.
const CHECK_DELAY: Duration = Duration::from_secs(3);
/// Pause between two pieces of one log.
const PIECE_PAUSE: Duration = Duration::from_millis(5);

/// The logs that wait for their check.
pub struct LogChecks {
    host: Arc<HostState>,
    /// The oldest request first. A replica owns its check, so that the check ends when the replica stops.
    queue: Mutex<VecDeque<Weak<LogCheck>>>,
    requested: Trigger,
}

/// The check of one log. Dropping it cancels the check.
pub(crate) struct LogCheck {
    group: Arc<GroupState>,
    log: Arc<dyn Storage + Send + Sync>,
    due_at: Instant,
    /// The first entry that has not been read.
    next: AtomicU64,
    /// The first entry that the log did not have at the request.
    end: Index,
}

impl LogChecks {
    /// Creates an empty queue.
    pub fn new(host: Arc<HostState>) -> Arc<Self> {
        Arc::new(Self { host, queue: Mutex::default(), requested: Trigger::default() })
    }

    /// Requests a check of all entries that a log has now.
    pub(crate) fn request(&self, group: Arc<GroupState>, log: Arc<dyn Storage + Send + Sync>) -> Arc<LogCheck> {
        let end = log.last_index().saturating_add(1);
        let due_at = Instant::now() + CHECK_DELAY;
        let check = Arc::new(LogCheck { group, log, due_at, next: AtomicU64::new(0), end });
        self.queue.lock().push_back(Arc::downgrade(&check));
        self.requested.wake();
        check
    }

    /// The oldest check that is still needed. Removes those before it.
    fn first_check(&self) -> Option<Arc<LogCheck>> {
        let mut queue = self.queue.lock();
        loop {
            match queue.front()?.upgrade() {
                Some(check) if !check.group.status.has_forked() => return Some(check),
                _ => queue.pop_front(),
            };
        }
    }
}

impl Controller for LogChecks {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("log_checks", Scope::Host).scan_on_trigger(&self.requested).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        if self.queue.lock().is_empty() { Vec::new() } else { vec![()] }
    }

    /// Reads one piece of the first log.
    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let Some(check) = self.first_check() else { return Ok(Next::AtNextScan) };
        if let Some(wait) = check.due_at.checked_duration_since(Instant::now()) {
            return Ok(Next::Postponed(wait));
        }
        let weak_check = Arc::downgrade(&check);
        let read = spawn_blocking(move || check_step(&*check.log, check.next.load(Relaxed), check.end)).await;
        // A log whose reader panics must not keep the others from being checked.
        let read = read.inspect_err(|_| self.queue.lock().rotate_left(1))?;
        // The log of a replica that has stopped may be half removed, which is no damage.
        match (weak_check.upgrade(), read) {
            (Some(check), Ok(Some(next))) => {
                check.next.store(next, Relaxed);
                return Ok(Next::After(PIECE_PAUSE));
            }
            (Some(check), Err(error)) => quarantine(&self.host, &check.group, &error).await,
            (None, _) | (_, Ok(None)) => {}
        }
        self.queue.lock().pop_front();
        Ok(Next::After(Duration::ZERO))
    }
}
