//! Prepares a log before its node starts. A log may need its first members, a record of what its machine did right
//! before a crash, and the promises of an earlier replica on the same host. Hosts and the simulator both start their
//! nodes with [`prepare_log`].

use telegraft_ports::{IndexedConfState, LogWrite};
use telegraft_raft::{
    ConfState, HardState, Index, NodeId, SnapshotMeta, Storage, StorageError, Term,
    defects::{self, Defect},
};

/// What a replica had promised when its host gave it up. If the group returns to that host, the new replica must not
/// contradict it: the old one may have voted, and acknowledged entries that are now in the logs of fewer hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaPromises {
    /// The newest term in which the replica may have voted.
    pub term: Term,
    /// Term and index of the last entry in its log.
    pub last_entry: (Term, Index),
}

impl ReplicaPromises {
    /// The promises of the replica with this log, which no longer runs, and those of an `earlier` one that it had not
    /// caught up with.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn from_log(log: &impl Storage, earlier: Option<Self>) -> Result<Self, StorageError> {
        let earlier = earlier.unwrap_or_default();
        let last = log.last_index();
        Ok(Self {
            term: earlier.term.max(log.initial_state()?.0.term),
            last_entry: earlier.last_entry.max((log.term(last)?, last)),
        })
    }
}

/// What a host knows of a replica besides its log.
#[derive(Clone, Debug, Default)]
pub struct StartContext<'a> {
    /// The voters with which the group was created.
    pub first_voters: &'a [NodeId],
    /// The machine's applied index.
    pub applied: Index,
    /// The snapshot that the machine was last restored from.
    pub restored_from: Option<SnapshotMeta>,
    /// The promises of an earlier replica of the group on this host.
    pub promises: Option<ReplicaPromises>,
}

/// Why a node cannot start on a log.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum UnusableLog {
    /// The log cannot be read.
    #[error(transparent)]
    Read(#[from] StorageError),
    /// The machine is ahead of the log.
    #[error("the machine has applied entry {applied}, but the log ends at {last}")]
    Behind {
        /// The machine's applied index.
        applied: Index,
        /// The log's last index.
        last: Index,
    },
}

/// Returns the writes that a log needs, in this order, before a node starts on it.
///
/// # Errors
///
/// Fails if the log cannot be read, or if log and machine do not belong together.
pub fn prepare_log(log: &impl Storage, context: StartContext<'_>) -> Result<Vec<LogWrite>, UnusableLog> {
    let StartContext { first_voters, applied, restored_from, promises: promised } = context;
    let (mut stored, mut members) = log.initial_state()?;
    let mut writes = Vec::new();
    // The machine is restored before the log records the snapshot, so a crash in between leaves the log behind, and
    // it must be repaired here. Class 27 omits the repair.
    if !defects::active(Defect::LogBehindSnapshot)
        && let Some(meta) = restored_from
        && meta.index == applied
        && lacks_snapshot(log, &meta)
    {
        // The node would have written this if the host had not stopped directly after the machine was restored. The
        // term in which the snapshot arrived may be lost too. This host promised nothing in that term, and did not
        // vote.
        stored = HardState { commit: stored.commit.max(meta.index), ..with_term_at_least(stored, meta.term) };
        members = meta.conf_state.clone();
        writes.push(LogWrite { hard_state: Some(stored), snapshot: Some(meta), ..synced_write() });
    } else if applied > log.last_index() {
        return Err(UnusableLog::Behind { applied, last: log.last_index() });
    }
    if members == ConfState::default() {
        let conf_state = ConfState { voters: first_voters.to_vec(), ..ConfState::default() };
        writes.push(LogWrite { conf_state: Some(IndexedConfState { index: 0, conf_state }), ..synced_write() });
    }
    // The commit index is written without a sync, together with the next entries. After a power loss the machine's
    // index may be higher.
    let mut needed = HardState { commit: stored.commit.max(applied), ..stored };
    if let Some(promised) = promised {
        // The replica starts in a later term than the earlier one knew. So it cannot vote twice in one term, and it
        // deposes the current leader, which may count on entries that the earlier replica had acknowledged.
        needed = with_term_at_least(needed, promised.term + 1);
    }
    if needed != stored {
        writes.push(LogWrite { hard_state: Some(needed), ..synced_write() });
    }
    Ok(writes)
}

fn synced_write() -> LogWrite {
    LogWrite { must_sync: true, ..LogWrite::default() }
}

/// The hard state with its term raised to `term`, and without a vote in that term. Unchanged if `term` is not later.
fn with_term_at_least(state: HardState, term: Term) -> HardState {
    if term > state.term { HardState { term, vote: 0, ..state } } else { state }
}

/// Whether the log lacks a snapshot: it begins before the snapshot's end, and does not contain the snapshot's last
/// entry.
fn lacks_snapshot(log: &impl Storage, meta: &SnapshotMeta) -> bool {
    let begins_later = log.first_index() > meta.index + 1;
    !begins_later && log.term(meta.index).ok() != Some(meta.term)
}
