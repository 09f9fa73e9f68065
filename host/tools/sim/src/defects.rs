//! The known bugs that can be reintroduced: a table of bug classes found in real systems, with the defect that
//! represents each and the worlds in which it is searched for. A checker that has never failed proves nothing.

use telegraft_raft::defects::Defect;

use crate::settings::MachineKind;

/// A class of bugs, and the defect that represents it.
#[derive(Clone, Copy, Debug)]
pub struct BugClass {
    /// The class's number in the table.
    pub number: u32,
    /// The bug, and the system in which it was found.
    pub name: &'static str,
    /// The defect that reintroduces it.
    pub defect: Defect,
    /// The machine of the worlds in which the bug is searched for.
    pub machine: MachineKind,
    /// Number of voters in these worlds; 0: the seed decides.
    pub voters: u64,
    /// Whether too few worlds show the bug for a search of minutes.
    pub is_rare: bool,
}

const fn class(number: u32, name: &'static str, defect: Defect) -> BugClass {
    BugClass { number, name, defect, machine: MachineKind::Plain, voters: 0, is_rare: false }
}

const fn wasm(class: BugClass) -> BugClass {
    BugClass { machine: MachineKind::Wasm, ..class }
}

const fn with_voters(voters: u64, class: BugClass) -> BugClass {
    BugClass { voters, ..class }
}

const fn rare(class: BugClass) -> BugClass {
    BugClass { is_rare: true, ..class }
}

/// Bugs that Telegraft itself had or guards against, numbered from 101: once reintroduced, they must be found again.
pub const FOUND_HERE: &[BugClass] = &[
    class(
        101,
        "a candidate asks before its own vote is durable, and forgets that it asked",
        Defect::AskedBeforeDurable,
    ),
    with_voters(
        1,
        class(
            102,
            "a single voter answers reads by the commit index it had before its restart",
            Defect::AloneReadsEarly,
        ),
    ),
    class(
        104,
        "a snapshot carries the term of an entry that its log has yet to overwrite",
        Defect::SnapshotOfStaleTerm,
    ),
    class(
        103,
        "a stale leader is not told the term by a node without pre-vote and check-quorum",
        Defect::CheckQuorumSilence,
    ),
    wasm(class(
        105,
        "a snapshot that arrives removes the files of one whose restoration is waiting",
        Defect::ArrivedSnapshotRemoved,
    )),
    rare(wasm(class(
        106,
        "a group becomes quiescent without a member that is behind, and does not know that it votes",
        Defect::QuiescentWithoutMember,
    ))),
    class(107, "elections time out before slow disks have stored the votes, again and again", Defect::FixedTimeouts),
];

/// Finds the class whose defect has this name.
pub fn class_by_defect_name(name: &str) -> Option<&'static BugClass> {
    CLASSES.iter().chain(FOUND_HERE).find(|class| format!("{:?}", class.defect) == name)
}

/// All classes, in the order of their numbers.
pub const CLASSES: &[BugClass] = &[
    class(1, "an entry of an earlier term committed by counting (logcabin#44)", Defect::CommitByCountingEarlierTerms),
    class(2, "a change while another is uncommitted (Ongaro, raft-dev)", Defect::ChangesWithoutWaiting),
    class(3, "term and vote not written together (hashicorp/raft#661)", Defect::TermWrittenWithoutVote),
    class(4, "acknowledged before fsync (NATS 2.12.1, etcd#14143)", Defect::AcknowledgedBeforeSync),
    with_voters(
        1,
        class(5, "a single node acknowledges before its log is durable (etcd#14370)", Defect::AloneCommitsBeforeSync),
    ),
    class(6, "read index served before a commit in the leader's own term (etcd#7331)", Defect::ReadBeforeCommitInTerm),
    class(7, "read-index context reused, late heartbeats (etcd#20418)", Defect::ReadRoundsReused),
    class(8, "read barrier commits an unmatched log (scylladb#10578)", Defect::ReadCommitsUnmatched),
    class(9, "stale read after a leadership transfer (tikv#9239)", Defect::LeaseSurvivesTransfer),
    class(10, "heartbeat commit beyond the last index (tikv#528)", Defect::HeartbeatCommitUnbounded),
    class(11, "auto-leave of a joint configuration lost with its leader (etcd#12136)", Defect::AutoLeaveForgotten),
    class(12, "joint state left too early after recovery (camunda#61854)", Defect::JointLeftOnRestart),
    class(
        13,
        "an uncommitted or later configuration in a snapshot (canonical/raft#354)",
        Defect::ConfigurationNotRolledBack,
    ),
    class(14, "campaigning with an unapplied configuration change (raft-rs#221)", Defect::CampaignsWithUnappliedChange),
    class(15, "a learner refuses a vote that is needed (etcd#10998)", Defect::LearnerRefusesVote),
    class(16, "a removed leader counts itself", Defect::RemovedLeaderCountsItself),
    class(17, "replica ordering breaks the quorum count (openraft#1802)", Defect::MembershipOrderConfusesQuorum),
    class(18, "late acknowledgement of an overwritten append (ABA)", Defect::OverwrittenAppendAcknowledged),
    class(19, "follower stuck in probe after a snapshot (etcd#10308)", Defect::StuckInProbeAfterSnapshot),
    class(20, "in-flight window never freed (etcd#14633)", Defect::WindowNeverFreed),
    class(21, "next index below match index (etcd-io/raft#149)", Defect::NextBelowMatch),
    class(22, "two snapshots close together (etcd#18055)", Defect::SnapshotsOvertakeEachOther),
    class(23, "aborted snapshot installation (tikv#11618)", Defect::InstallationAborted),
    class(
        24,
        "last log term 0 when the log is compacted to its end (RedisLabs/raft#2)",
        Defect::LastTermZeroWhenCompacted,
    ),
    class(25, "the newest snapshot removed (hashicorp/raft#395)", Defect::NewestSnapshotRemoved),
    class(26, "term reset by a restore (camunda#14509)", Defect::TermResetByRestore),
    class(27, "log behind the snapshot at start (RaftKeeper#312)", Defect::LogBehindSnapshot),
    wasm(class(28, "applied index not atomic with the data (etcd#13766, etcd#14685)", Defect::AppliedIndexApart)),
    class(29, "fsync failed, then retried (USENIX ATC'20)", Defect::SyncRetried),
    class(30, "corruption mistaken for a torn tail (FAST'18, NATS)", Defect::CorruptionTakenForTornTail),
    class(31, "torn write at the log's end accepted", Defect::TornWriteAccepted),
    class(32, "disk full in the middle of an append", Defect::FullDiskIgnored),
    class(33, "repeated vote request denied", Defect::RepeatedVoteDenied),
    class(34, "livelock under partial connectivity", Defect::NoPreVote),
    class(35, "pre-vote and check-quorum leave a node stuck", Defect::CheckQuorumSilence),
    class(36, "lease with clock drift or a pause", Defect::LeaseIgnoresPauses),
    class(37, "a transfer never times out", Defect::TransferNeverTimesOut),
    class(38, "a rejection advances the commit index", Defect::RejectionAdvancesCommit),
    class(39, "a snapshot in flight blocks a configuration change (tikv#17213)", Defect::SnapshotBlocksChange),
    wasm(class(40, "a retry applied twice (etcd#18424)", Defect::RetryAppliedTwice)),
    wasm(class(41, "session expiry decided outside the log", Defect::SessionExpiryByClock)),
    wasm(class(42, "a nondeterministic guest", Defect::NondeterministicGuest)),
];
