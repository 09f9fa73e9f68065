//! Counts how often the rarer things happen in worlds. A campaign in which one of them never happens proves nothing
//! about it.

use std::{collections::BTreeMap, fmt};

/// A rare event that is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "`Counted::ALL` describes them")]
pub enum RareEvent {
    Compaction,
    SnapshotWritten,
    SnapshotStreamed,
    ChunkLost,
    FetchResumed,
    FileRefused,
    SnapshotWithdrawn,
    Quarantine,
    RebuiltHere,
    RebuiltFromPeer,
    BackupRestored,
    BackupRefused,
    HostUpgraded,
    HostDowngraded,
    EngineChanged,
    StateOfOtherEngine,
    LeaderIsolated,
    RolledBack,
    KeptStatePutBack,
    RowChangeReceived,
    SlowElection,
}

impl RareEvent {
    /// Everything that is counted, with its name in reports.
    pub const ALL: [(RareEvent, &str); 21] = [
        (Self::Compaction, "compactions"),
        (Self::SnapshotWritten, "snapshots kept as files"),
        (Self::SnapshotStreamed, "snapshots streamed"),
        (Self::ChunkLost, "chunks lost"),
        (Self::FetchResumed, "fetches resumed"),
        (Self::FileRefused, "damaged files refused"),
        (Self::SnapshotWithdrawn, "snapshots withdrawn"),
        (Self::Quarantine, "machines quarantined"),
        (Self::RebuiltHere, "machines rebuilt locally"),
        (Self::RebuiltFromPeer, "machines rebuilt from a peer"),
        (Self::BackupRestored, "backups restored"),
        (Self::BackupRefused, "damaged backups refused"),
        (Self::HostUpgraded, "hosts upgraded"),
        (Self::HostDowngraded, "hosts downgraded"),
        (Self::EngineChanged, "upgrades completed"),
        (Self::StateOfOtherEngine, "states fetched for an engine"),
        (Self::LeaderIsolated, "new leaders isolated"),
        (Self::RolledBack, "modules rolled back"),
        (Self::KeptStatePutBack, "kept states put back"),
        (Self::RowChangeReceived, "row changes received"),
        (Self::SlowElection, "leaders elected on slow disks or links"),
    ];
}

/// How often each thing has happened.
#[derive(Clone, Debug, Default)]
pub struct Counts(BTreeMap<RareEvent, u64>);

impl Counts {
    /// How often one thing has happened.
    pub fn get(&self, what: RareEvent) -> u64 {
        self.0.get(&what).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Counts) {
        other.0.iter().for_each(|(what, count)| *self.0.entry(*what).or_default() += count);
    }

    pub(crate) fn increment(&mut self, what: RareEvent) {
        *self.0.entry(what).or_default() += 1;
    }

    /// The counts as a JSON object.
    pub fn json(&self) -> String {
        let fields = RareEvent::ALL.map(|(what, name)| format!("\"{}\":{}", name.replace(' ', "_"), self.get(what)));
        format!("{{{}}}", fields.join(","))
    }
}

/// One line for each thing that has happened.
impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut happened = RareEvent::ALL.iter().filter(|(what, _)| self.get(*what) > 0);
        happened.try_for_each(|(what, name)| writeln!(f, "{:>9} {name}", self.get(*what)))
    }
}
