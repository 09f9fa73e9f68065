//! Counts the steps of a statement against its limit. Three things are counted: SQLite's VM steps, which its progress
//! handler reports in ticks, and which are multiplied by the weight of the statement's reach ([`super::reach`]) and
//! offset ([`super::offsets`]); the charges of functions whose work VM steps do not reflect; and bytes written to
//! temporary files. All counts are the same on every replica, so a statement that exceeds the limit ends at the same
//! point on all of them.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use rusqlite::Error as SqlError;
use telegraft_ports::Cancellation;

use super::{offsets, reach, temporary};
use crate::bounds::VALUE_BYTES_HOST;

/// Number of VM steps between two checks of the step limit. Decides results, because a later check lets more steps run.
pub(crate) const STEPS_PER_TICK: i64 = 1000;

/// Bytes written to temporary files that cost one step. Decides results.
const TEMPORARY_BYTES_PER_STEP: u64 = 32;

/// The step counts of the running statement. Fields are atomic only because hooks and functions must be `Send`; one
/// thread uses them at a time.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// Whether a statement of the guest is running.
    counting: AtomicBool,
    ticks: AtomicI64,
    /// Number of further ticks that do not count ([`super::pages`]).
    skipped: AtomicI64,
    /// Number of VM steps that the host has added to the statement's program, and that the guest does not pay for.
    host_steps: AtomicI64,
    charged: AtomicI64,
    steps_max: AtomicI64,
    /// Bytes that this thread had written to temporary files when counting began.
    written_at_start: AtomicU64,
    exhausted: AtomicBool,
    /// Whether the last tick found the limit exceeded.
    over_at_tick: AtomicBool,
    /// The statement's reach, in bytes.
    reach: AtomicI32,
    /// The longest offset of the tables that the statement may use, in bytes.
    offset: AtomicI64,
    /// The steps that the offset may add for free ([`offsets::allowance`]).
    allowance: AtomicI64,
    /// Cancels the running read. `None` on a writing connection, because only events that are the same on every replica
    /// may end a write.
    cancellation: Option<Mutex<Cancellation>>,
}

impl Meter {
    /// The meter of a read-only connection.
    pub(crate) fn for_queries() -> Meter {
        Meter { cancellation: Some(Mutex::default()), ..Meter::default() }
    }

    /// Makes statements end once `cancellation` is canceled, as if they had exceeded their limit. Only on a read-only
    /// connection.
    pub(crate) fn set_cancellation(&self, cancellation: &Cancellation) {
        if let Some(place) = &self.cancellation {
            *place.lock() = cancellation.clone();
        }
    }

    pub(crate) fn is_canceled(&self) -> bool {
        let place = self.cancellation.as_ref();
        place.is_some_and(|place| place.lock().is_canceled())
    }

    /// Begins counting for a statement with this reach. The statement ends at the first tick or charge that exceeds
    /// `steps`. Counting must end on the same thread.
    pub(crate) fn begin(&self, steps: i64, reach: i32) {
        self.reach.store(reach, Relaxed);
        self.offset.store(0, Relaxed);
        self.allowance.store(0, Relaxed);
        self.written_at_start.store(temporary::written_bytes(), Relaxed);
        self.ticks.store(0, Relaxed);
        self.skipped.store(0, Relaxed);
        self.host_steps.store(0, Relaxed);
        self.charged.store(0, Relaxed);
        self.exhausted.store(false, Relaxed);
        self.over_at_tick.store(false, Relaxed);
        self.steps_max.store(steps, Relaxed);
        self.counting.store(true, Relaxed);
    }

    /// Charges work that was done. An exceeded limit is noticed at the next tick, or at the end.
    pub(crate) fn charge_afterward(&self, steps: u64) {
        if steps > 0 && self.counting.load(Relaxed) {
            let charged = self.charged.load(Relaxed);
            self.charged.store(charged.saturating_add(i64::try_from(steps).unwrap_or(i64::MAX)), Relaxed);
        }
    }

    /// Records that the statement may use a table with this offset. All its steps are weighted by the longest one, also
    /// earlier steps.
    pub(crate) fn raise_offset(&self, offset: i64) {
        self.offset.fetch_max(offset, Relaxed);
    }

    /// Lets the statement's offset add so many steps for free.
    pub(crate) fn set_allowance(&self, steps: i64) {
        self.allowance.store(steps, Relaxed);
    }

    /// Leaves out the statement's next `ticks`.
    pub(crate) fn skip_ticks(&self, ticks: i64) {
        self.skipped.fetch_add(ticks, Relaxed);
    }

    /// Notes that the next `steps` VM steps are the host's own. A tick is left out as soon as the first of its steps is
    /// noted, so that the ticks never count more than the guest's steps.
    pub(crate) fn add_host_steps(&self, steps: i64) {
        let ticks_for = |steps: i64| (steps + STEPS_PER_TICK - 1) / STEPS_PER_TICK;
        let earlier_steps = self.host_steps();
        self.host_steps.store(earlier_steps + steps, Relaxed);
        let more_ticks = ticks_for(earlier_steps + steps) - ticks_for(earlier_steps);
        if more_ticks > 0 {
            self.skip_ticks(more_ticks);
        }
    }

    /// The sum of all [`Meter::add_host_steps`] since counting began.
    pub(crate) fn host_steps(&self) -> i64 {
        self.host_steps.load(Relaxed)
    }

    /// What each VM step of the statement costs.
    pub(crate) fn weight(&self) -> i64 {
        reach::weight(self.reach.load(Relaxed)) + offsets::weight(self.offset.load(Relaxed))
    }

    /// The part of the allowance that so many VM steps use.
    pub(crate) fn waived_steps(&self, steps: i64) -> i64 {
        steps.saturating_mul(offsets::weight(self.offset.load(Relaxed))).min(self.allowance.load(Relaxed))
    }

    /// What so many VM steps cost.
    pub(crate) fn cost(&self, steps: i64) -> i64 {
        steps.saturating_mul(self.weight()) - self.waived_steps(steps)
    }

    /// The VM steps of all ticks since counting began.
    pub(crate) fn ticked_steps(&self) -> i64 {
        self.ticks.load(Relaxed).saturating_mul(STEPS_PER_TICK)
    }

    /// What the VM steps of all ticks cost.
    pub(crate) fn ticked_cost(&self) -> i64 {
        self.cost(self.ticked_steps())
    }

    /// Ends counting. Returns the steps that were charged in addition to VM steps.
    pub(crate) fn end(&self) -> i64 {
        self.counting.store(false, Relaxed);
        self.charged_steps()
    }

    /// The steps that functions, row changes and temporary files have cost so far.
    fn charged_steps(&self) -> i64 {
        let written = temporary::written_bytes().saturating_sub(self.written_at_start.load(Relaxed));
        self.charged.load(Relaxed).saturating_add_unsigned(written / TEMPORARY_BYTES_PER_STEP)
    }

    /// Whether a function's charge exceeded the limit.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.exhausted.load(Relaxed)
    }

    /// Whether the statement has exceeded its limit, or was canceled.
    fn is_over_limit(&self) -> bool {
        self.ticked_cost().saturating_add(self.charged_steps()) > self.steps_max.load(Relaxed) || self.is_canceled()
    }

    pub(crate) fn is_counting(&self) -> bool {
        self.counting.load(Relaxed)
    }

    /// Counts a tick. Returns whether the statement must be interrupted: at the second tick that finds the limit
    /// exceeded. When a statement that writes is interrupted, SQLite rolls back the whole transaction; when a function
    /// fails, it does not. So functions, which are charged ([`Meter::charge`]), have one more tick to end the
    /// statement.
    pub(crate) fn tick(&self) -> bool {
        if self.skipped.load(Relaxed) > 0 {
            self.skipped.fetch_sub(1, Relaxed);
            return false;
        }
        self.ticks.fetch_add(1, Relaxed);
        self.is_canceled() || (self.is_over_limit() && self.over_at_tick.swap(true, Relaxed))
    }

    /// Charges work that is about to be done. If that exceeds the limit, returns an error that ends the statement.
    /// Unlike an interrupt, an error does not roll back the transaction.
    pub(crate) fn charge(&self, steps: u64) -> Result<(), SqlError> {
        if steps == 0 || !self.counting.load(Relaxed) {
            return Ok(());
        }
        let charged = self.charged.load(Relaxed);
        self.charged.store(charged.saturating_add(i64::try_from(steps).unwrap_or(i64::MAX)), Relaxed);
        if self.is_over_limit() {
            self.exhausted.store(true, Relaxed);
            return Err(SqlError::UserFunctionError("the SQL step limit is exceeded".into()));
        }
        Ok(())
    }

    /// The length of the longest value that a function may return, in bytes.
    pub(crate) fn value_bytes(&self) -> u64 {
        let bytes = if self.is_counting() { self.reach.load(Relaxed) } else { VALUE_BYTES_HOST };
        bytes.unsigned_abs().into()
    }
}
