//! Which applied entries reads can see. The machine answers writes before it commits their SQLite transaction, and
//! commits many writes at once. "Commit" in this file means SQLite's, not Raft's. A read that would miss an applied
//! entry is offered to the machine's task, which answers it if it is short. Any other such read has the machine commit
//! first.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Instant,
};

use telegraft_ports::PendingReads;
use telegraft_raft::Index;
use tokio::sync::{Notify, watch};

/// The entries that the machine has applied, and the reads that wait to see them.
#[derive(Default)]
pub struct UncommittedEntries {
    applied: watch::Sender<Index>,
    /// Whether there was a read since the last batch. Then the next read is likely to need the next batch.
    was_read: AtomicBool,
    /// Counts the reads that wait for a commit: each holds a clone, so that a canceled read stops counting by itself.
    waiting: Arc<()>,
    commit_wanted: Notify,
    turn_wanted: Notify,
}

impl UncommittedEntries {
    /// Records the newest applied entry after a batch. Returns whether the machine should commit now, because a read
    /// waits for that, or one has come since the last batch.
    pub(crate) fn record_applied(&self, index: Index) -> bool {
        self.applied.send_replace(index);
        self.was_read.swap(false, SeqCst) || Arc::strong_count(&self.waiting) > 1
    }

    /// Index of the newest applied entry; 0 if there was none since the start.
    pub fn index(&self) -> Index {
        *self.applied.borrow()
    }

    /// Waits until the entry at `index` is applied, and asks for no commit.
    pub async fn until_applied(&self, index: Index) {
        let _ = self.applied.subscribe().wait_for(|applied| *applied >= index).await;
    }

    /// Wakes the machine's task for reads.
    pub fn wake_machine(&self, need: PendingReads) {
        match need {
            PendingReads::Nothing => {}
            PendingReads::Turn => self.turn_wanted.notify_one(),
            PendingReads::Commit => self.commit_wanted.notify_one(),
        }
    }

    /// Waits until short reads ask for a turn.
    pub async fn until_turn_wanted(&self) {
        self.turn_wanted.notified().await;
    }

    /// Waits until a read asks for the entries that are not visible.
    pub async fn until_commit_wanted(&self) {
        self.commit_wanted.notified().await;
    }

    /// Waits until reads see the entry at `index`. Returns whether they do at the deadline.
    /// `visible` is the newest visible entry.
    pub async fn until_visible(&self, index: Index, visible: &watch::Sender<Index>, deadline: Instant) -> bool {
        self.was_read.store(true, SeqCst);
        if *visible.borrow() >= index {
            return true;
        }
        let _waiting = self.waiting.clone();
        self.commit_wanted.notify_one();
        let mut visible = visible.subscribe();
        tokio::time::timeout_at(deadline.into(), visible.wait_for(|seen| *seen >= index)).await.is_ok()
    }
}
