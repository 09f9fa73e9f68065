//! The messages of the next frame to a peer. Owns which of them can wait, and which are not needed any more.
//!
//! A leader announces each new commit index in an append without entries. Under load the
//! next append follows at once and has the index too. So an empty append waits a moment for other messages, and is left
//! out if another append follows it. To Raft, this is a network that delays and loses messages.

use std::time::{Duration, Instant};

use telegraft_raft::{Index, Message, MessageKind, Term};

use super::outboxes::OutgoingMessage;

/// How long empty appends wait for other messages. The runtime's timers may add a millisecond.
pub const EMPTY_APPEND_DELAY: Duration = Duration::from_millis(1);
/// Size of an append's entries, in bytes, from which the append is not sent twice within [`REPEATED_AFTER`].
const LARGE_BYTES: usize = 64 << 10;
/// Time after which a large append may be sent again.
const REPEATED_AFTER: Duration = Duration::from_millis(500);

/// The large appends that a stream has carried lately. A leader repeats its probe whenever a heartbeat is answered, and
/// heartbeats overtake appends: on a slow link, the copies would pile up.
#[derive(Default)]
pub struct RecentLargeAppends(Vec<(AppendPosition, Instant)>);

/// Where an append begins. Two large appends with the same position count as copies.
#[derive(Clone, Copy, PartialEq, Eq)]
struct AppendPosition {
    group: u64,
    term: Term,
    index: Index,
}

impl RecentLargeAppends {
    /// Removes the large appends that begin where a recent one did, and records the others.
    pub fn drop_copies(&mut self, messages: &mut Vec<OutgoingMessage>) {
        messages.retain(|(group, message)| {
            if message.entries.iter().map(|entry| entry.data.len()).sum::<usize>() < LARGE_BYTES {
                return true;
            }
            let position = AppendPosition { group: *group, term: message.term, index: message.index };
            let now = Instant::now();
            self.0.retain(|(_, sent_at)| now - *sent_at < REPEATED_AFTER);
            let is_new = self.0.iter().all(|(known, _)| *known != position);
            if is_new {
                self.0.push((position, now));
            }
            is_new
        });
    }
}

fn is_empty_append(message: &Message) -> bool {
    message.kind == MessageKind::Append && message.entries.is_empty()
}

/// Whether all of these messages can wait for [`EMPTY_APPEND_DELAY`].
pub fn can_wait(messages: &[OutgoingMessage]) -> bool {
    messages.iter().all(|(_, message)| is_empty_append(message))
}

/// Removes each empty append that is directly followed by an append of its group at the same position.
pub fn drop_superseded_empty_appends(messages: &mut Vec<OutgoingMessage>) {
    messages.dedup_by(|(group, next), (earlier_group, earlier)| {
        let repeats = is_empty_append(earlier)
            && next.kind == MessageKind::Append
            && (*group, next.term, next.index) == (*earlier_group, earlier.term, earlier.index);
        if repeats {
            // `dedup_by` keeps the earlier element and drops the later one, so the two must change places.
            std::mem::swap(next, earlier);
        }
        repeats
    });
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use telegraft_raft::{Entry, EntryKind};

    use super::*;

    fn append(group: u64, index: Index, entries: u64) -> OutgoingMessage {
        let entry = |number| Entry { term: 1, index: index + number, kind: EntryKind::Normal, data: Bytes::new() };
        let entries = (1..=entries).map(entry).collect();
        (group, Message { term: 1, index, entries, ..Message::new(MessageKind::Append, 1, 2) })
    }

    #[test]
    fn only_empty_appends_wait() {
        assert!(can_wait(&[append(1, 5, 0), append(2, 5, 0)]));
        assert!(!can_wait(&[append(1, 5, 0), append(2, 5, 1)]));
        assert!(!can_wait(&[(1, Message::new(MessageKind::ReadIndexResponse, 1, 2))]));
    }

    #[test]
    fn a_large_append_is_not_sent_twice_at_once() {
        let large = |group, index| {
            let (group, mut message) = append(group, index, 1);
            message.entries[0].data = vec![0; LARGE_BYTES].into();
            (group, message)
        };
        let kept = [large(1, 5), large(2, 5), large(1, 6), append(1, 5, 1), append(1, 5, 1)];
        let mut messages = [&kept[..], &[large(1, 5)]].concat();
        RecentLargeAppends::default().drop_copies(&mut messages);
        assert!(messages == kept);
    }

    #[test]
    fn an_empty_append_is_left_out_only_if_the_next_one_says_the_same() {
        let kept = [append(1, 5, 2), append(1, 5, 1), append(1, 7, 0), append(2, 7, 0), append(2, 3, 1)];
        let mut messages = [&[append(1, 5, 0), append(1, 5, 0)], &kept[..]].concat();
        drop_superseded_empty_appends(&mut messages);
        assert_eq!(messages, kept);
    }
}
