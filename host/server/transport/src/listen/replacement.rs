//! Lets a new connection replace an old one when a port is full, so that idle connections cannot keep others out.
//!
//! On the monitoring port, any connection can be replaced, because its requests are short. On the peer port, only a
//! connection that has made no call can be replaced. A real peer calls as soon as it has connected, but on a slow link
//! that takes so long that a time limit cannot tell the peer from a silent client.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::Context,
};

use futures::task::AtomicWaker;

/// Whether one connection may be replaced, and whether it has been.
#[derive(Default)]
pub struct ReplacementState {
    is_exempt: AtomicBool,
    is_replaced: AtomicBool,
    socket_task: AtomicWaker,
}

impl ReplacementState {
    /// From now on, no other connection replaces this one.
    pub fn exempt(&self) {
        self.is_exempt.store(true, SeqCst);
    }

    /// Whether the connection must close. If not, the task of `context` is woken when it must.
    pub fn poll_replaced(&self, context: &Context<'_>) -> bool {
        self.socket_task.register(context.waker());
        self.is_replaced.load(SeqCst)
    }
}

/// The open connections of a port, the oldest first.
#[derive(Default)]
pub struct ReplacementQueue(VecDeque<Weak<ReplacementState>>);

impl ReplacementQueue {
    /// Adds the newest connection, and forgets those that have closed.
    pub fn push(&mut self, connection: &Arc<ReplacementState>) {
        self.0.retain(|open| open.strong_count() > 0);
        self.0.push_back(Arc::downgrade(connection));
    }

    /// Number of connections that were open at the last [`push`](Self::push), and have not been told to close.
    pub fn count(&self) -> u64 {
        self.0.len() as u64
    }

    /// Tells the oldest connection that is not exempt to close. Returns whether there was one.
    pub fn close_oldest(&mut self) -> bool {
        while let Some(oldest) = self.0.pop_front() {
            if let Some(oldest) = oldest.upgrade()
                && !oldest.is_exempt.load(SeqCst)
            {
                oldest.is_replaced.store(true, SeqCst);
                oldest.socket_task.wake();
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn the_oldest_connection_that_is_not_exempt_is_replaced() {
        let connections: [Arc<ReplacementState>; 3] = Default::default();
        let mut queue = ReplacementQueue::default();
        for connection in &connections {
            queue.push(connection);
        }
        connections[0].exempt();
        let context = Context::from_waker(Waker::noop());
        let replaced = || connections.each_ref().map(|connection| connection.poll_replaced(&context));

        assert!(queue.close_oldest());
        assert_eq!(replaced(), [false, true, false]);
        connections[2].exempt();
        assert!(!queue.close_oldest());
        assert_eq!(replaced(), [false, true, false]);
    }
}
