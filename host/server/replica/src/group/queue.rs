//! A bounded queue into a node's turns. Unlike tokio's channel, it needs no buffer while its group is idle, which
//! matters with thousands of groups. Its receiver never waits: the senders ring the node's bell.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Why a node did not accept an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnqueueError {
    /// The queue is full: try again later.
    Full,
    /// The node has stopped, because the host is stopping.
    Stopped,
}

/// A queue with many senders and one receiver.
pub struct Queue<T> {
    /// `None` once the queue is closed.
    items: Mutex<Option<VecDeque<T>>>,
    max: usize,
    /// Notified when a full queue has room again, or is closed.
    room: Notify,
}

impl<T> Queue<T> {
    /// Creates a queue for at most `max` items.
    pub fn new(max: usize) -> Self {
        Self { items: Mutex::new(Some(VecDeque::new())), max, room: Notify::new() }
    }

    /// Adds an item, or returns it.
    fn push(&self, item: T) -> Result<(), (EnqueueError, T)> {
        match &mut *self.items.lock() {
            None => return Err((EnqueueError::Stopped, item)),
            Some(items) if items.len() >= self.max => return Err((EnqueueError::Full, item)),
            Some(items) => items.push_back(item),
        }
        Ok(())
    }

    /// Adds an item if there is room.
    pub fn try_send(&self, item: T) -> Result<(), EnqueueError> {
        self.push(item).map_err(|(why, _)| why)
    }

    /// Adds an item as soon as there is room.
    pub async fn send(&self, mut item: T) -> Result<(), EnqueueError> {
        loop {
            // Created before the attempt, so that it misses no notification.
            let room = self.room.notified();
            match self.push(item) {
                Err((EnqueueError::Full, returned)) => item = returned,
                pushed => return pushed.map_err(|(why, _)| why),
            }
            room.await;
        }
    }

    /// Takes the oldest item.
    pub fn take(&self) -> Option<T> {
        let (was_full, item) = self.items.lock().as_mut().map(|items| (items.len() >= self.max, items.pop_front()))?;
        if was_full {
            self.room.notify_waiters();
        }
        item
    }

    /// Number of items that wait.
    pub fn len(&self) -> usize {
        self.items.lock().as_ref().map_or(0, VecDeque::len)
    }

    /// Whether no item waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Frees the memory that the waiting items do not need.
    pub fn shrink(&self) {
        self.items.lock().iter_mut().for_each(VecDeque::shrink_to_fit);
    }

    /// Drops the items that wait, and refuses further ones.
    pub fn close(&self) {
        let items = self.items.lock().take();
        drop(items);
        self.room.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_sender_waits_for_room_or_until_the_queue_is_closed() {
        let queue = Queue::new(1);
        assert_eq!((queue.try_send(1), queue.try_send(2)), (Ok(()), Err(EnqueueError::Full)));
        let [mut second, mut third] = [2, 3].map(|item| Box::pin(queue.send(item)));
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        assert_eq!((queue.take(), second.now_or_never()), (Some(1), Some(Ok(()))));
        assert!((&mut third).now_or_never().is_none() && queue.len() == 1);
        queue.close();
        assert_eq!(third.now_or_never(), Some(Err(EnqueueError::Stopped)));
    }
}
