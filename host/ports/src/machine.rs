//! The port of the replicated state machine.

use std::fmt::Debug;
use std::time::Instant;

use bytes::Bytes;
use telegraft_proto::internal::Caller;
use telegraft_raft::{Entry, Index, Snapshot, SnapshotMeta};

use crate::{cancel::Cancellation, digest::Digest, fault::MachineFault, outcome::Outcome};

/// What a machine waits for before it can continue: an entry, or the state of another host. Meanwhile other hosts
/// answer its calls. The text says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// The machine has applied everything so far. It continues when an entry names this host's engine.
    #[error(
        "this host waits until most hosts have its version of Telegraft, and the others serve the machine: upgrade them too, \
         one after the other"
    )]
    Entry,
    /// The next entry needs the other engine. The machine continues from another host's state as soon as that is at an
    /// entry that names this host's engine.
    #[error(
        "this host waits until most hosts have its version of Telegraft, and the others serve the machine: upgrade them too, \
         one after the other. If all have it and none serves the machine, `telegraft status --machine NAME` says what to do"
    )]
    State,
    /// The next entry names this engine. Hosts that have it can continue from this machine's state. This host needs
    /// that engine, or the state of a host that has continued with this host's engine.
    #[error(
        "this host waits until it has the same version of Telegraft as most hosts: upgrade them all, one after the other. The \
         machine continues on the engine [{0}], which this host does not have"
    )]
    Named(String),
    /// This host has lost the machine's data, and its log does not have all entries any more. The machine continues
    /// from another host's state.
    #[error(
        "this host has lost the machine's data, and copies it from another host: start the other hosts. If none has the data, \
         restore a backup. But if all hosts have lost it at one write before an upgrade, they still have its files: run \
         `telegraft machine resume NAME --new-engine`"
    )]
    Data,
    /// The entry at this index fails on this host, although the machine's files are sound. The machine continues from
    /// the state of a host that has applied it, or after an operator's order.
    #[error(
        "entry {0} fails on this host, although the machine's files are sound. If another replica applies it, this one \
         continues from there. If it fails on all replicas, that is a bug in Telegraft: please report it. `telegraft machine \
         resume NAME --skip {0}` records that entry as failed on all hosts, and continues after it; see \
         docs/operating/repair/failing-entry.md"
    )]
    FailedEntry(Index),
}

impl WaitReason {
    /// Whether the machine waits because its module runs on another engine than this host's.
    #[must_use]
    pub fn is_engine(&self) -> bool {
        matches!(self, Self::Entry | Self::State | Self::Named(_))
    }
}

/// What the reads that were offered to a machine's writing half need next, after [`Machine::answer_reads`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PendingReads {
    /// No read is left.
    Nothing,
    /// Some reads are left for another call of [`Machine::answer_reads`].
    Turn,
    /// The writing half has declined some reads. They need a commit, by [`Machine::make_visible`].
    Commit,
}

/// The writing half of a machine: the state that results from committed entries. Owned by one
/// thread.
pub trait Machine: Send {
    /// Index of the newest entry whose effects are in the state. As soon as they are
    /// [visible](Machine::make_visible), both survive a restart.
    fn applied_index(&self) -> Index;

    /// Applies committed entries, consecutive and beginning at `applied_index() + 1`, in one
    /// transaction that also advances the applied index. Entries at or below the applied index are
    /// skipped. Returns one outcome for each entry passed, in order; an empty reply for entries
    /// without a command (empty entries of a new leader, configuration changes). Returns fewer only
    /// where the machine [is halted](Machine::halted) or [lacks a module](Machine::missing_module).
    ///
    /// # Errors
    ///
    /// Only for faults of this host. A guest's failure is an outcome.
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault>;

    /// Applies entries like [`Machine::apply`], but may leave their transaction open, so that further entries join it.
    /// Until [`Machine::make_visible`], reads may not see their effects, and a crash undoes them; the log has the
    /// entries. They get the same outcomes again, unless a module with reuse keeps state in memory.
    ///
    /// # Errors
    ///
    /// Only for faults of this host.
    fn apply_ahead(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        self.apply(entries)
    }

    /// Applies entries like [`Machine::apply_ahead`], but stops at the deadline `_end`, though not before the first
    /// entry is applied. The `bool` tells whether it has stopped early: then pass the remaining entries again.
    ///
    /// # Errors
    ///
    /// Only for faults of this host.
    fn apply_until(&mut self, entries: &[Entry], _end: Instant) -> Result<(Vec<Outcome>, bool), MachineFault> {
        Ok((self.apply_ahead(entries)?, false))
    }

    /// The index at which the request of this entry, which the last batch has applied, took effect. That is an earlier
    /// entry if this one is a retry that its session has answered.
    fn index_of_effect(&self, entry: Index) -> Index {
        entry
    }

    /// Whether [`Machine::apply_until`] has stopped before the next entry because that may take long, like the
    /// migration of much data. The next call applies it.
    fn is_next_long(&self) -> bool {
        false
    }

    /// Answers some of the reads that were offered to the writing half, from all applied entries. Call it between
    /// batches.
    ///
    /// # Errors
    ///
    /// Only for faults of this host that affect more than a read.
    fn answer_reads(&mut self) -> Result<PendingReads, MachineFault> {
        Ok(PendingReads::Nothing)
    }

    /// Makes the effects of all applied entries visible to reads.
    ///
    /// # Errors
    ///
    /// Only for faults of this host.
    fn make_visible(&mut self) -> Result<(), MachineFault> {
        Ok(())
    }

    /// Index of the newest entry whose effects reads see.
    fn visible_index(&self) -> Index {
        self.applied_index()
    }

    /// Makes all applied entries survive a power loss, and returns the index of the newest one. The log may be
    /// compacted only up to that index: a power loss may undo newer entries, and then the log must still have them.
    ///
    /// # Errors
    ///
    /// Only for faults of this host.
    fn make_durable(&mut self) -> Result<Index, MachineFault>;

    /// Index up to which the state is known to survive a power loss, or 0. A busy machine advances it by itself, so the
    /// log can be compacted without a pause for [`Machine::make_durable`].
    fn durable_index(&self) -> Index {
        0
    }

    /// Replaces the state with a snapshot's, durably before it returns; a crash meanwhile leaves
    /// the old state or the new one. The applied index is then the snapshot's. A snapshot at or
    /// below the applied index changes nothing.
    ///
    /// This port does not take snapshots, and a large state never passes through it: the snapshot's data then describes
    /// files that have arrived before.
    ///
    /// # Errors
    ///
    /// For faults of this host, and for data that is not a machine's state.
    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault>;

    /// The snapshot that the state was last restored from. If a host stops between the restoration and the write that
    /// records it in the log (see [`LogWrite::snapshot`](crate::LogWrite::snapshot)), it repairs the log with this
    /// information at its next start.
    fn restored_from(&self) -> Option<SnapshotMeta>;

    /// Why the machine is halted, and what to do about it; `None` if it is running. A machine halts if it would have to
    /// guess a result (its engine differs from the activation's), or if its state differs from that of the other
    /// replicas. [`Machine::apply`] then returns outcomes only for the entries before the one at which it halted. The
    /// host keeps running: it votes and keeps the log.
    fn halted(&self) -> Option<String> {
        None
    }

    /// What the machine waits for; `None` if it waits for nothing, or is halted for another reason. It must not be read
    /// meanwhile. Pass the entries for which [`Machine::apply`] returned no
    /// outcomes again after a restoration.
    fn waits_for(&self) -> Option<WaitReason> {
        None
    }

    /// Whether the machine is halted because the disk has no room for its next entries. That may follow a fault of the
    /// kind [`NoSpace`](crate::FaultKind::NoSpace), which loses the open transaction. It continues when it is opened
    /// again.
    fn lacks_space(&self) -> bool {
        false
    }

    /// Whether the machine's files take disk space that [`Machine::shrink_files`] could give back. Cheap.
    fn has_oversized_files(&self) -> bool {
        false
    }

    /// Takes a step toward giving that space back. Call it from time to time while no entries come.
    ///
    /// # Errors
    ///
    /// Only for faults of this host.
    fn shrink_files(&mut self) -> Result<(), MachineFault> {
        Ok(())
    }

    /// The module that this host must have before the next entry can be applied; `None` if none is missing. Pass the
    /// remaining entries to [`Machine::apply`] again when it is in the [`ModuleStore`].
    fn missing_module(&self) -> Option<Digest> {
        None
    }

    /// The newest checkpoint at which replicas differ and no majority shows which is right; `None` if there is none.
    /// Until that is settled, writes and linearizable reads must not be answered.
    fn unsettled_checkpoint(&self) -> Option<Index> {
        None
    }

    /// Closes the machine's files and frees the memory that it can fill again from them. The next call that needs them
    /// opens them again; reads may continue meanwhile.
    ///
    /// # Errors
    ///
    /// Only for faults of this host.
    fn close(&mut self) -> Result<(), MachineFault> {
        Ok(())
    }

    /// Takes the commands that the machine has asked to be proposed since the last call, as encoded
    /// `telegraft.internal.v1.Command` without time and entropy: reports of checkpoints, and the end of reuse. Each may
    /// be lost, or proposed more than once.
    fn take_proposals(&mut self) -> Vec<Bytes> {
        Vec::new()
    }
}

/// The modules that a cluster keeps once for all of its machines. Every host gets them, but not at the same log index
/// as the machines' entries that name them.
pub trait ModuleStore: Debug + Send + Sync {
    /// Whether this host has all bytes of the module. Cheap.
    fn has(&self, digest: &Digest) -> bool;

    /// The bytes of a module.
    ///
    /// # Errors
    ///
    /// If this host does not have them, or cannot read them.
    fn bytes(&self, digest: &Digest) -> Result<Vec<u8>, MachineFault>;
}

/// The reading half of a machine, shared by the threads that answer reads.
pub trait Queries: Send + Sync {
    /// Runs one read on the newest applied state. `caller` is `None` for an anonymous caller without roles. Returns the
    /// index of that state and the outcome, or `None` if the read was canceled.
    ///
    /// # Errors
    ///
    /// Only for faults of this host. A guest's failure is an outcome.
    fn query_until(
        &self,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
        cancellation: &Cancellation,
    ) -> Result<Option<(Index, Outcome)>, MachineFault>;

    /// Runs one read of an anonymous caller that cannot be canceled.
    ///
    /// # Errors
    ///
    /// As for [`Queries::query_until`].
    fn query(&self, method: &str, payload: &[u8]) -> Result<(Index, Outcome), MachineFault> {
        let no_caller = None;
        self.query_as(method, payload, no_caller)
    }

    /// Runs one read of `caller` that cannot be canceled.
    ///
    /// # Errors
    ///
    /// As for [`Queries::query_until`].
    fn query_as(
        &self,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
    ) -> Result<(Index, Outcome), MachineFault> {
        let answer = self.query_until(method, payload, caller, &Cancellation::default())?;
        answer.ok_or_else(|| MachineFault::new("a query ended without an answer although it was not canceled"))
    }
}
