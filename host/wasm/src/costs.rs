//! What the calls of guests have cost during the newest watch on this thread. The list is used again by the next watch,
//! so a call allocates nothing.

use std::{cell::RefCell, time::Duration};

/// Maximum number of calls in the list: several batches of entries. Beyond it the older half is dropped.
const CALLS_MAX: usize = 8_192;

/// The cost of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuestCallCost {
    /// The index in the call's context.
    pub index: u64,
    /// The fuel that the call used.
    pub fuel: u64,
    /// The call's duration.
    pub time: Duration,
}

thread_local! {
    static CALLS: RefCell<Vec<GuestCallCost>> = const { RefCell::new(Vec::new()) };
}

/// Calls `read` with the calls of the newest [`watch`](crate::watch()) on this thread, in the order of their indexes.
/// `read` must not run a guest.
pub fn with_call_costs<T>(read: impl FnOnce(&[GuestCallCost]) -> T) -> T {
    CALLS.with_borrow(|calls| read(calls))
}

/// Empties the list.
pub(crate) fn clear() {
    CALLS.with_borrow_mut(Vec::clear);
}

/// Adds a call. The machine may run an entry again, also after later ones. Only the last run counts.
pub(crate) fn add(call: GuestCallCost) {
    CALLS.with_borrow_mut(|calls| {
        while calls.pop_if(|last| last.index >= call.index).is_some() {}
        if calls.len() == CALLS_MAX {
            calls.drain(..CALLS_MAX / 2);
        }
        calls.push(call);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_run_of_an_entry_counts_and_the_list_is_bounded() {
        let run = |(index, fuel)| add(GuestCallCost { index, fuel, time: Duration::ZERO });
        [1, 2, 3, 2, 3, 3].into_iter().zip(10..).for_each(run);
        assert!(with_call_costs(|calls| calls.iter().map(|call| (call.index, call.fuel)).eq([
            (1, 10),
            (2, 13),
            (3, 15)
        ])));
        (4..100_000).zip(0..).for_each(run);
        assert!(with_call_costs(|calls| calls.len() <= CALLS_MAX && calls.last().unwrap().index == 99_999));
    }
}
