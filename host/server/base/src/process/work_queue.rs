//! The queue of work for a pool of threads. Work is taken in the order of its arrival, by the thread that has worked
//! last: its caches are warm, and the others stay asleep. Idle threads do not spin, because other threads need the
//! cores.

use std::{
    collections::VecDeque,
    thread::{self, Thread},
};

use parking_lot::Mutex;

/// A queue for threads that live as long as the process. Its users bound its length.
pub struct Queue<T>(Mutex<State<T>>);

struct State<T> {
    items: VecDeque<T>,
    /// The threads that wait for an item, the one that has worked last at the end.
    idle: Vec<Thread>,
    /// Number of the items that [`Queue::pop`] has returned.
    taken: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self(Mutex::new(State { items: VecDeque::new(), idle: Vec::new(), taken: 0 }))
    }
}

impl<T> Queue<T> {
    /// Adds an item, and wakes a thread for it.
    pub fn push(&self, item: T) {
        let mut state = self.0.lock();
        state.items.push_back(item);
        let idle = state.idle.pop();
        drop(state);
        if let Some(thread) = idle {
            thread.unpark();
        }
    }

    /// Adds an item without waking a thread. Only for a thread that calls [`Self::pop`] next.
    pub fn push_without_waking(&self, item: T) {
        self.0.lock().items.push_back(item);
    }

    /// Detects a backlog: items wait although no thread is idle. Then returns the number of items that [`Self::pop`]
    /// has returned so far, with which [`Self::pop_if_stuck`] can tell later whether the threads have made progress.
    pub fn backlog(&self) -> Option<u64> {
        let state = self.0.lock();
        (!state.items.is_empty() && state.idle.is_empty()).then_some(state.taken)
    }

    /// Takes the next item if the pool is stuck: no thread is idle, and none has taken an item since [`Self::backlog`]
    /// returned `taken`. Otherwise leaves the items to the pool's threads, wakes an idle one, and returns `None`.
    pub fn pop_if_stuck(&self, taken: u64) -> Option<T> {
        let mut state = self.0.lock();
        if state.taken == taken && state.idle.is_empty() {
            return state.items.pop_front();
        }
        if !state.items.is_empty() {
            state.idle.pop().inspect(Thread::unpark);
        }
        None
    }

    /// Waits for the next item.
    pub fn pop(&self) -> T {
        let mut state = self.0.lock();
        loop {
            if let Some(item) = state.items.pop_front() {
                state.taken += 1;
                return item;
            }
            let me = thread::current();
            state.idle.push(me.clone());
            drop(state);
            thread::park();
            state = self.0.lock();
            // A thread may wake without a reason.
            state.idle.retain(|thread| thread.id() != me.id());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_thread_that_became_idle_last_gets_the_next_item() {
        let queue = Queue::default();
        thread::scope(|scope| {
            let [first, second] = [1, 2].map(|count| {
                let waiting = scope.spawn(|| queue.pop());
                while queue.0.lock().idle.len() < count {
                    thread::yield_now();
                }
                waiting
            });
            queue.push("early");
            while !first.is_finished() && !second.is_finished() {
                thread::yield_now();
            }
            queue.push("late");
            assert_eq!((first.join().unwrap(), second.join().unwrap()), ("late", "early"));
        });
    }
}
