//! What guests do on this thread while the host watches: the lines that they log, and their slow calls. Nothing here
//! affects a result.

use std::{
    cell::RefCell,
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::costs::{self, GuestCallCost};

/// Maximum number of lines that are kept of one [`watch`]. The oldest ones are dropped.
const LINES_MAX: usize = 1_000;
/// Maximum number of slow calls that are kept of one [`watch`].
const SLOW_CALLS_MAX: usize = 16;

/// What guests have done during one [`watch`].
#[derive(Debug, Default)]
pub struct GuestActivity {
    /// The newest lines, the oldest first.
    pub lines: VecDeque<Line>,
    /// Number of older lines that were dropped.
    pub dropped: u64,
    /// The first slow calls.
    pub slow: Vec<SlowCall>,
}

/// A line that a guest has logged.
#[derive(Debug)]
pub struct Line {
    /// The index in the call's context.
    pub index: u64,
    /// Number of lines with this index before this one.
    pub position: u32,
    /// The level, in lowercase.
    pub level: &'static str,
    /// The module's label.
    pub module: Arc<str>,
    /// The text. It may have several lines, and has no control characters except their line feeds.
    pub text: String,
}

/// A call of a guest that took long.
#[derive(Debug)]
pub struct SlowCall {
    /// The index in the call's context.
    pub index: u64,
    /// The module's label.
    pub module: Arc<str>,
    /// The method as the client named it, or `init` or `downgrade`.
    pub method: String,
    /// The call's duration.
    pub time: Duration,
    /// The fuel that the call used.
    pub fuel: u64,
}

struct WatchState {
    slow_after: Duration,
    /// The index of the running call; `None` between calls.
    index: Option<u64>,
    /// Whether this is a [`watch_inspection`].
    is_inspection: bool,
    seen: GuestActivity,
}

thread_local! {
    static CURRENT_WATCH: RefCell<Option<WatchState>> = const { RefCell::new(None) };
}

/// Runs `work`, and returns what guests have done in it. A call is slow if it takes `slow_after` or longer.
pub fn watch<T>(slow_after: Duration, work: impl FnOnce() -> T) -> (T, GuestActivity) {
    costs::clear();
    watch_with(WatchState { slow_after, index: None, is_inspection: false, seen: GuestActivity::default() }, work)
}

/// Runs the inspection of a module, and returns what its instantiation and `describe` have logged. These have no
/// entry, so their lines get the index 0.
pub(crate) fn watch_inspection<T>(work: impl FnOnce() -> T) -> (T, GuestActivity) {
    let seen = GuestActivity::default();
    watch_with(WatchState { slow_after: Duration::MAX, index: Some(0), is_inspection: true, seen }, work)
}

/// Whether this thread is within [`watch_inspection`].
pub(crate) fn is_inspecting() -> bool {
    CURRENT_WATCH.with_borrow(|watching| watching.as_ref().is_some_and(|state| state.is_inspection))
}

fn watch_with<T>(state: WatchState, work: impl FnOnce() -> T) -> (T, GuestActivity) {
    let outer = CURRENT_WATCH.replace(Some(state));
    let result = work();
    (result, CURRENT_WATCH.replace(outer).map(|watching| watching.seen).unwrap_or_default())
}

/// Records the beginning of a call. Returns the time, if the host watches.
pub(crate) fn begin(index: u64, is_write: bool) -> Option<Instant> {
    CURRENT_WATCH.with_borrow_mut(|watching| {
        let watching = watching.as_mut()?;
        watching.index = Some(index);
        // The machine may run a write again, also after later ones. Only the last run counts.
        while is_write && watching.seen.lines.back().is_some_and(|line| line.index >= index) {
            watching.seen.lines.pop_back();
        }
        Some(Instant::now())
    })
}

/// Records the end of a call.
pub(crate) fn end(started_at: Instant, module: &Arc<str>, method: &str, fuel: u64) {
    CURRENT_WATCH.with_borrow_mut(|watching| {
        let Some(WatchState { slow_after, index, seen, .. }) = watching else { return };
        let index = index.take().unwrap_or_default();
        let time = started_at.elapsed();
        costs::add(GuestCallCost { index, fuel, time });
        if time >= *slow_after && seen.slow.len() < SLOW_CALLS_MAX {
            seen.slow.push(SlowCall { index, module: Arc::clone(module), method: method.to_owned(), time, fuel });
        }
    });
}

/// Runs `log`, whose lines belong to the call with this index, which has ended.
pub(crate) fn after_call(index: u64, log: impl FnOnce()) {
    let set = |index| CURRENT_WATCH.with_borrow_mut(|watching| watching.iter_mut().for_each(|it| it.index = index));
    set(Some(index));
    log();
    set(None);
}

/// Records a line of the running call.
pub(crate) fn record_line(level: &'static str, module: &Arc<str>, text: &str) {
    CURRENT_WATCH.with_borrow_mut(|watching| {
        let Some(WatchState { index: Some(index), seen, .. }) = watching else { return };
        let before = seen.lines.back().filter(|line| line.index == *index);
        let position = before.map_or(0, |line| line.position.saturating_add(1));
        if seen.lines.len() == LINES_MAX {
            seen.lines.pop_front();
            seen.dropped += 1;
        }
        seen.lines.push_back(Line {
            index: *index,
            position,
            level,
            module: Arc::clone(module),
            text: text.to_owned(),
        });
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(index: u64, lines: usize) {
        let module = Arc::from("a 1");
        let started_at = begin(index, true);
        (0..lines).for_each(|_| record_line("info", &module, "text"));
        started_at.into_iter().for_each(|started_at| end(started_at, &module, "a/B", 7));
    }

    #[test]
    fn a_write_that_runs_again_has_its_lines_once() {
        let ((), seen) = watch(Duration::MAX, || [1, 2, 3, 2, 3, 3].into_iter().for_each(|index| write(index, 2)));
        let lines: Vec<_> = seen.lines.iter().map(|line| (line.index, line.position)).collect();
        assert_eq!(lines, [(1, 0), (1, 1), (2, 0), (2, 1), (3, 0), (3, 1)]);
        assert!(seen.slow.is_empty());
    }

    #[test]
    fn what_is_seen_is_bounded() {
        write(1, 5);
        let ((), seen) = watch(Duration::ZERO, || (1..=30).for_each(|index| write(index, 100)));
        assert_eq!((seen.lines.len(), seen.dropped, seen.slow.len()), (LINES_MAX, 2_000, SLOW_CALLS_MAX));
    }
}
