//! The points of the persistence path: the calls with which a host changes each kind of file, and when it makes them.

use telegraft_disk::{Call, Failpoint, Failure, FileKind};

/// When a host makes a call.
#[derive(Clone, Copy, Debug)]
pub enum Occasion {
    /// Clients write.
    Load,
    /// It starts: RocksDB moves its write-ahead files into tables, and merges tables.
    Start,
    /// It takes a snapshot, makes the database durable, and compacts the log.
    Snapshot,
    /// It fetches a snapshot, and restores it.
    Fetch,
    /// It keeps a state for a rollback.
    Migration,
    /// A module is uploaded.
    Upload,
    /// It joins the cluster with an empty data folder.
    Join,
}

/// A call on a kind of file.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    pub file: FileKind,
    pub call: Call,
    pub occasion: Occasion,
    /// One of this many next calls fails: about as many as the occasion has. `Join` and `Migration` are not repeated,
    /// so they must have them.
    pub calls: u32,
}

/// All points: the rows of the matrix.
pub const POINTS: [Point; 37] = [
    Point::new(FileKind::LogWal, Call::Write, Occasion::Load, 10),
    Point::new(FileKind::LogWal, Call::Sync, Occasion::Load, 10),
    Point::new(FileKind::LogWal, Call::Remove, Occasion::Start, 1),
    Point::new(FileKind::LogTable, Call::Write, Occasion::Start, 2),
    Point::new(FileKind::LogTable, Call::Sync, Occasion::Start, 2),
    Point::new(FileKind::LogTable, Call::Remove, Occasion::Start, 2),
    Point::new(FileKind::LogManifest, Call::Write, Occasion::Start, 6),
    Point::new(FileKind::LogManifest, Call::Sync, Occasion::Start, 1),
    Point::new(FileKind::LogManifest, Call::Rename, Occasion::Start, 1),
    Point::new(FileKind::Database, Call::Write, Occasion::Snapshot, 8),
    Point::new(FileKind::Database, Call::Sync, Occasion::Snapshot, 1),
    Point::new(FileKind::Database, Call::Rename, Occasion::Fetch, 1),
    Point::new(FileKind::DatabaseWal, Call::Write, Occasion::Load, 20),
    Point::new(FileKind::DatabaseWal, Call::Sync, Occasion::Snapshot, 2),
    Point::new(FileKind::DatabaseWal, Call::Truncate, Occasion::Fetch, 1),
    Point::new(FileKind::DatabaseWal, Call::Remove, Occasion::Fetch, 1),
    Point::new(FileKind::Snapshot, Call::Write, Occasion::Snapshot, 2),
    Point::new(FileKind::Snapshot, Call::Sync, Occasion::Snapshot, 2),
    Point::new(FileKind::Snapshot, Call::Rename, Occasion::Snapshot, 4),
    Point::new(FileKind::Snapshot, Call::Remove, Occasion::Snapshot, 3),
    Point::new(FileKind::Chunks, Call::Write, Occasion::Snapshot, 4),
    Point::new(FileKind::Chunks, Call::Sync, Occasion::Snapshot, 1),
    Point::new(FileKind::Chunks, Call::Rename, Occasion::Fetch, 1),
    Point::new(FileKind::Kept, Call::Write, Occasion::Migration, 2),
    Point::new(FileKind::Kept, Call::Sync, Occasion::Migration, 2),
    Point::new(FileKind::Kept, Call::Rename, Occasion::Migration, 1),
    Point::new(FileKind::Incoming, Call::Write, Occasion::Fetch, 3),
    Point::new(FileKind::Incoming, Call::Sync, Occasion::Fetch, 3),
    Point::new(FileKind::Incoming, Call::Rename, Occasion::Fetch, 2),
    Point::new(FileKind::Directory, Call::Write, Occasion::Upload, 4),
    Point::new(FileKind::Directory, Call::Sync, Occasion::Upload, 1),
    Point::new(FileKind::Module, Call::Write, Occasion::Upload, 1),
    Point::new(FileKind::Module, Call::Sync, Occasion::Upload, 1),
    Point::new(FileKind::Identity, Call::Write, Occasion::Join, 3),
    Point::new(FileKind::Identity, Call::Sync, Occasion::Join, 3),
    Point::new(FileKind::Identity, Call::Rename, Occasion::Join, 3),
    Point::new(FileKind::Folder, Call::Sync, Occasion::Snapshot, 3),
];

/// The failures that hosts must survive: the columns of the matrix.
pub const FAILURES: [Failure; 4] = [Failure::KillBefore, Failure::KillAfter, Failure::IoError, Failure::NoSpace];

impl Point {
    const fn new(file: FileKind, call: Call, occasion: Occasion, calls: u32) -> Self {
        Self { file, call, occasion, calls }
    }

    /// The failpoint of a failure here.
    pub fn with(self, failure: Failure) -> Failpoint {
        Failpoint { file: self.file, call: self.call, failure }
    }
}

/// Each point with each failure that it can have: the cells of the matrix.
pub fn cells() -> impl Iterator<Item = (Point, Failure)> {
    let all = POINTS.into_iter().flat_map(|point| FAILURES.map(|failure| (point, failure)));
    all.filter(|(point, failure)| match failure {
        Failure::IoError => matches!(point.call, Call::Write | Call::Sync),
        Failure::NoSpace => point.call == Call::Write,
        _ => true,
    })
}
