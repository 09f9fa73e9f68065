//! The messages of the next frame to a peer. Owns which of them can wait, and which are not needed any more.
//!
//! A leader announces each new commit index in an append without entries, which the follower acknowledges. Under load the
//! next append follows at once and has the index too. So an empty append waits a moment for other messages, and is left
//! out if another append follows it. To Raft, this is a network that delays and loses messages.

use std::time::Duration;

use telegraft_raft::{Message, MessageKind};

use crate::server::state::host::Outgoing;

/// How long empty appends wait for other messages. The runtime's timers may add a millisecond.
pub const HOLD: Duration = Duration::from_millis(1);

fn is_empty_append(message: &Message) -> bool {
    message.kind == MessageKind::Append && message.entries.is_empty()
}

/// Whether all of these messages can wait for [`HOLD`].
pub fn can_wait(messages: &[Outgoing]) -> bool {
    messages.iter().all(|(_, message)| is_empty_append(message))
}

/// Removes each empty append that is directly followed by an append of its group at the same position.
pub fn drop_repeated(messages: &mut Vec<Outgoing>) {
    messages.dedup_by(|(group, next), (earlier_group, earlier)| {
        let repeats = is_empty_append(earlier)
            && next.kind == MessageKind::Append
            && (*group, next.term, next.index) == (*earlier_group, earlier.term, earlier.index);
        if repeats {
            // `dedup_by` keeps the earlier place.
            std::mem::swap(next, earlier);
        }
        repeats
    });
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use telegraft_raft::{Entry, EntryKind, Index};

    use super::*;

    fn append(group: u64, index: Index, entries: u64) -> Outgoing {
        let entry = |number| Entry { term: 1, index: index + number, kind: EntryKind::Normal, data: Bytes::new() };
        let entries = (1..=entries).map(entry).collect();
        (group, Message { term: 1, index, entries, ..Message::new(MessageKind::Append, 1, 2) })
    }

    #[test]
    fn only_empty_appends_wait() {
        assert!(can_wait(&[append(1, 5, 0), append(2, 5, 0)]));
        assert!(!can_wait(&[append(1, 5, 0), append(2, 5, 1)]));
        assert!(!can_wait(&[append(1, 5, 0), (1, Message::new(MessageKind::ReadIndexResponse, 1, 2))]));
    }

    #[test]
    fn an_empty_append_is_left_out_only_if_the_next_one_says_the_same() {
        let kept = [append(1, 5, 2), append(1, 5, 1), append(1, 7, 0), append(2, 7, 0), append(2, 3, 1)];
        let mut messages = [&[append(1, 5, 0), append(1, 5, 0)], &kept[..]].concat();
        drop_repeated(&mut messages);
        assert_eq!(messages, kept);
    }
}
