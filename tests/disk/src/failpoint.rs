//! The names of failpoints: a kind of file, a call that changes it, and what goes wrong there.

use std::{fmt, path::Path};

/// What a file in a host's data folder is for (docs/internals/data-files.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileKind {
    LogWal,
    LogTable,
    /// RocksDB's list of files, and the file `CURRENT`, which names it.
    LogManifest,
    /// A machine's database.
    Database,
    DatabaseWal,
    /// A snapshot that this host takes, without its chunks.
    Snapshot,
    /// The chunks that a machine's snapshots and kept states share.
    Chunks,
    /// A state that is kept for a rollback, or its position in the WAL.
    Kept,
    /// A snapshot of another host, until it has replaced the database.
    Incoming,
    /// The directory's database, or its WAL.
    Directory,
    Module,
    Identity,
    Folder,
    Other,
}

impl FileKind {
    /// The kind of the regular file with this path, relative to the data folder. `None` in the cache of compiled
    /// modules: other processes write it, which may outlive their host for a moment.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let parts: Vec<&str> = path.to_str()?.split('/').collect();
        Some(match parts[..] {
            ["modules", ..] => return None,
            ["log", name] if name.ends_with(".log") => Self::LogWal,
            ["log", name] if name.ends_with(".sst") => Self::LogTable,
            ["log", name] if name.starts_with("MANIFEST-") || name == "CURRENT" => Self::LogManifest,
            ["machines", _, "machine.db"] => Self::Database,
            ["machines", _, "machine.db-wal"] => Self::DatabaseWal,
            ["machines", _, "states", name] if name.starts_with("chunks-") => Self::Chunks,
            ["machines", _, "snapshots" | "states", ..] => Self::Snapshot,
            ["machines", _, name] if name.starts_with("kept-") => Self::Kept,
            ["machines", _, "incoming" | "arrived" | "machine.restoring", ..] => Self::Incoming,
            ["directory", "directory.db" | "directory.db-wal"] => Self::Directory,
            ["directory", "modules", _] => Self::Module,
            ["identity" | "identity.new"] => Self::Identity,
            _ => Self::Other,
        })
    }

    /// The kind in a word.
    pub fn name(self) -> &'static str {
        match self {
            Self::LogWal => "log-wal",
            Self::LogTable => "log-table",
            Self::LogManifest => "log-manifest",
            Self::Database => "database",
            Self::DatabaseWal => "database-wal",
            Self::Snapshot => "snapshot",
            Self::Chunks => "chunks",
            Self::Kept => "kept",
            Self::Incoming => "incoming",
            Self::Directory => "directory",
            Self::Module => "module",
            Self::Identity => "identity",
            Self::Folder => "folder",
            Self::Other => "other",
        }
    }
}

/// What a host does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    Write,
    Sync,
    Truncate,
    /// The file's kind is that of its new name.
    Rename,
    Remove,
}

impl Call {
    /// The name of this call on a kind of file: `log-wal/sync`.
    pub fn on(self, file: FileKind) -> String {
        format!("{}/{self:?}", file.name()).to_lowercase()
    }
}

/// What goes wrong at a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// `kill -9` instead of the call.
    KillBefore,
    /// `kill -9` before the call returns.
    KillAfter,
    /// The call fails with EIO, and so do all later ones of its name.
    IoError,
    /// Half of a write succeeds. All later writes fail with ENOSPC, in any file, as on a file system that copies on
    /// write.
    NoSpace,
    /// The call and all later ones of its name report success, but do nothing. No host can survive that.
    Ignored,
}

impl Failure {
    pub(crate) const ALL: [Self; 5] = [Self::KillBefore, Self::KillAfter, Self::IoError, Self::NoSpace, Self::Ignored];

    /// The failure in a word.
    pub fn name(self) -> &'static str {
        match self {
            Self::KillBefore => "kill-before",
            Self::KillAfter => "kill-after",
            Self::IoError => "EIO",
            Self::NoSpace => "ENOSPC",
            Self::Ignored => "ignored",
        }
    }
}

/// A failure at a call. Its name is, for example, `log-wal/sync/kill-before`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Failpoint {
    pub file: FileKind,
    pub call: Call,
    pub failure: Failure,
}

impl fmt::Display for Failpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.call.on(self.file), self.failure.name())
    }
}
