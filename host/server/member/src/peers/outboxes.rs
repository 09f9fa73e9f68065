//! The two queues of Raft messages to another host. Each has a stream and a connection of its own, so that a large
//! entry never delays a heartbeat or a vote. To Raft, this is a network that reorders messages.

use std::sync::Arc;

use telegraft_raft::{Message, MessageKind};
use tokio::sync::{SetOnce, mpsc};

/// Maximum number of messages that wait for one stream.
const OUTBOX_MAX: usize = 4_096;

/// A Raft message to another host, with the number of its group.
pub type OutgoingMessage = (u64, Message);

/// The sending ends of the queues. Dropping them ends the streams.
#[derive(Clone)]
pub struct Outboxes {
    urgent: mpsc::Sender<OutgoingMessage>,
    appends: mpsc::Sender<OutgoingMessage>,
    has_sent: Arc<SetOnce<()>>,
}

/// The receiving ends of the queues.
pub struct OutboxReceivers {
    /// Small messages: votes, heartbeats, acknowledgements, read indexes.
    pub urgent: mpsc::Receiver<OutgoingMessage>,
    /// Appends, and offers of snapshots.
    pub appends: mpsc::Receiver<OutgoingMessage>,
    /// Is set by the first message of either kind, which makes the host a [partner](super::heartbeats).
    pub has_sent: Arc<SetOnce<()>>,
}

impl Outboxes {
    /// Creates the queues.
    pub fn new() -> (Self, OutboxReceivers) {
        let (urgent_sender, urgent_receiver) = mpsc::channel(OUTBOX_MAX);
        let (appends_sender, appends_receiver) = mpsc::channel(OUTBOX_MAX);
        let first = Arc::<SetOnce<()>>::default();
        (
            Self { urgent: urgent_sender, appends: appends_sender, has_sent: first.clone() },
            OutboxReceivers { urgent: urgent_receiver, appends: appends_receiver, has_sent: first },
        )
    }

    /// Queues a message. Returns `false` if its queue is full.
    pub fn send(&self, group: u64, message: Message) -> bool {
        let _ = self.has_sent.set(());
        let is_large = matches!(message.kind, MessageKind::Append | MessageKind::Snapshot);
        let queue = if is_large { &self.appends } else { &self.urgent };
        queue.try_send((group, message)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heartbeat_does_not_wait_behind_appends() {
        let (outboxes, mut queued) = Outboxes::new();
        while outboxes.send(1, Message::new(MessageKind::Append, 1, 2)) {}
        assert!(outboxes.send(1, Message::new(MessageKind::Heartbeat, 1, 2)));
        assert_eq!(queued.urgent.try_recv().unwrap().1.kind, MessageKind::Heartbeat);
        assert_eq!(queued.appends.len(), OUTBOX_MAX);
    }
}
