//! Known bugs that can be reintroduced, one at a time, for the simulator to find: a checker that has never failed
//! proves nothing.
//!
//! Without the feature `defects` (never enabled in a release) [`active`] is the constant `false`, and the compiler
//! removes the code behind it. With the feature, a thread selects one defect with `choose`. The simulator's table
//! (`host/tools/sim/src/defects.rs`) describes them by number; comments such as "Class 34" refer to it.

/// A bug to reintroduce.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "each is documented at the code it breaks and in the simulator's table")]
pub enum Defect {
    CommitByCountingEarlierTerms,
    ChangesWithoutWaiting,
    TermWrittenWithoutVote,
    AcknowledgedBeforeSync,
    AloneCommitsBeforeSync,
    ReadBeforeCommitInTerm,
    ReadRoundsReused,
    ReadCommitsUnmatched,
    LeaseSurvivesTransfer,
    HeartbeatCommitUnbounded,
    AutoLeaveForgotten,
    JointLeftOnRestart,
    ConfigurationNotRolledBack,
    CampaignsWithUnappliedChange,
    LearnerRefusesVote,
    RemovedLeaderCountsItself,
    MembershipOrderConfusesQuorum,
    OverwrittenAppendAcknowledged,
    StuckInProbeAfterSnapshot,
    WindowNeverFreed,
    NextBelowMatch,
    SnapshotsOvertakeEachOther,
    InstallationAborted,
    LastTermZeroWhenCompacted,
    NewestSnapshotRemoved,
    TermResetByRestore,
    LogBehindSnapshot,
    AppliedIndexApart,
    SyncRetried,
    CorruptionTakenForTornTail,
    TornWriteAccepted,
    FullDiskIgnored,
    RepeatedVoteDenied,
    NoPreVote,
    CheckQuorumSilence,
    LeaseIgnoresPauses,
    TransferNeverTimesOut,
    RejectionAdvancesCommit,
    SnapshotBlocksChange,
    RetryAppliedTwice,
    SessionExpiryByClock,
    NondeterministicGuest,
    AskedBeforeDurable,
    AloneReadsEarly,
    SnapshotOfStaleTerm,
    ArrivedSnapshotRemoved,
    QuiescentWithoutMember,
    FixedTimeouts,
}

#[cfg(feature = "defects")]
mod chosen {
    use super::Defect;
    use std::cell::Cell;

    thread_local! {
        static CHOSEN: Cell<Option<Defect>> = const { Cell::new(None) };
    }

    /// Enables a defect on this thread, or disables it again.
    pub fn choose(defect: Option<Defect>) {
        CHOSEN.set(defect);
    }

    /// Whether this defect is enabled.
    #[inline]
    pub fn active(defect: Defect) -> bool {
        CHOSEN.get() == Some(defect)
    }
}

#[cfg(feature = "defects")]
pub use chosen::{active, choose};

/// Whether this defect is enabled: never, in this build.
#[cfg(not(feature = "defects"))]
#[inline(always)]
pub const fn active(_: Defect) -> bool {
    false
}
