//! A bounded queue into a node's turns. Unlike tokio's channel, it needs no buffer while its group is idle, which matters with
//! thousands of groups. Its receiver never waits: the senders ring the node's bell.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Why a node did not accept an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// The queue is full: try again later.
    Full,
    /// The node has stopped, because the host is stopping.
    Stopped,
}

struct Shared<T> {
    /// `None` once the receiver is gone.
    items: Mutex<Option<VecDeque<T>>>,
    max: usize,
    /// Notified when a full queue has room again, or its receiver is gone.
    room: Notify,
}

impl<T> Shared<T> {
    fn items(&self) -> MutexGuard<'_, Option<VecDeque<T>>> {
        self.items.lock()
    }

    /// Adds an item, or returns it.
    fn push(&self, item: T) -> Result<(), (Refused, T)> {
        match &mut *self.items() {
            None => return Err((Refused::Stopped, item)),
            Some(items) if items.len() >= self.max => return Err((Refused::Full, item)),
            Some(items) => items.push_back(item),
        }
        Ok(())
    }
}

/// The sending end. Cheap to clone.
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving end. Dropping it drops the items that wait.
pub struct Receiver<T>(Arc<Shared<T>>);

/// Creates a queue for at most `max` items.
pub fn bounded<T>(max: usize) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Shared { items: Mutex::new(Some(VecDeque::new())), max, room: Notify::new() });
    (Sender(shared.clone()), Receiver(shared))
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Sender<T> {
    /// Adds an item if there is room.
    pub fn try_send(&self, item: T) -> Result<(), Refused> {
        self.0.push(item).map_err(|(why, _)| why)
    }

    /// Adds an item as soon as there is room.
    pub async fn send(&self, mut item: T) -> Result<(), Refused> {
        loop {
            // Created before the attempt, so that it misses no notification.
            let room = self.0.room.notified();
            match self.0.push(item) {
                Err((Refused::Full, returned)) => item = returned,
                pushed => return pushed.map_err(|(why, _)| why),
            }
            room.await;
        }
    }
}

impl<T> Receiver<T> {
    /// Takes the oldest item.
    pub fn take(&self) -> Option<T> {
        let (was_full, item) = self.0.items().as_mut().map(|items| (items.len() >= self.0.max, items.pop_front()))?;
        if was_full {
            self.0.room.notify_waiters();
        }
        item
    }

    /// Number of items that wait.
    pub fn len(&self) -> usize {
        self.0.items().as_ref().map_or(0, VecDeque::len)
    }

    /// Whether no item waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Frees the memory that the waiting items do not need.
    pub fn shrink(&self) {
        self.0.items().iter_mut().for_each(VecDeque::shrink_to_fit);
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let items = self.0.items().take();
        drop(items);
        self.0.room.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_sender_waits_for_room_or_for_the_end_of_the_receiver() {
        let (sender, receiver) = bounded(1);
        assert_eq!((sender.try_send(1), sender.try_send(2)), (Ok(()), Err(Refused::Full)));
        let [mut second, mut third] = [2, 3].map(|item| Box::pin(sender.send(item)));
        assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
        assert_eq!((receiver.take(), second.now_or_never()), (Some(1), Some(Ok(()))));
        assert!((&mut third).now_or_never().is_none() && receiver.len() == 1);
        drop(receiver);
        assert_eq!(third.now_or_never(), Some(Err(Refused::Stopped)));
    }
}
