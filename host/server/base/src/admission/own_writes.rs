//! The newest writes of one client connection, so that its reads can wait for them (docs/clients/reads.md).

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Number of machines for which a connection's writes are remembered. By the time that a connection has written to so
/// many others, a healthy replica has long applied the write.
const MACHINES_MAX: usize = 64;

/// The index of a connection's newest write to one machine.
struct NewestWrite {
    /// Names the machine's log. A restored machine has another origin, so its reads do not wait for this index.
    origin: String,
    index: u64,
}

/// The newest writes of a connection, the most recent machine first.
#[derive(Default)]
pub struct OwnWrites(Mutex<VecDeque<NewestWrite>>);

impl OwnWrites {
    /// Records the reply to a write.
    pub fn record(&self, origin: &str, index: u64) {
        let mut writes = self.0.lock();
        let known = writes.iter().position(|write| write.origin == origin).and_then(|at| writes.remove(at));
        let mut write = known.unwrap_or_else(|| NewestWrite { origin: origin.to_owned(), index });
        write.index = write.index.max(index);
        writes.truncate(MACHINES_MAX - 1);
        writes.push_front(write);
    }

    /// The index of the newest write to the machine with this origin; 0 if there was none.
    pub fn newest_index(&self, origin: &str) -> u64 {
        self.0.lock().iter().find(|write| write.origin == origin).map_or(0, |write| write.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_in_any_order_give_the_highest_index_and_only_the_oldest_machine_is_forgotten() {
        let writes = OwnWrites::default();
        writes.record("c.oldest", 1);
        writes.record("c.busy", 9);
        for number in 0..MACHINES_MAX - 1 {
            writes.record(&format!("c.{number}"), 1);
            writes.record("c.busy", 7);
        }
        assert_eq!(["c.busy", "c.0", "c.oldest"].map(|origin| writes.newest_index(origin)), [9, 1, 0]);
    }
}
