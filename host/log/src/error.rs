//! Errors of opening a log, with the messages for operators.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use telegraft_ports::ErrorWithAdvice;

/// The advice for operators of a host whose log can no longer be used.
pub const KEEP_DATA_ADVICE: &str = "Keep this host's data folder: it may have writes that the other hosts lack. To replace it, use \
                             `telegraft host repair --replace`; or move it away, start the host with an empty one, and run \
                             `telegraft cluster replace` with the host's id; docs/operating/repair/lost-host.md has the steps";

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The parent of the log's folder does not exist. It is not created: a mistyped data folder, or a disk that is not
    /// mounted, must not become an empty log.
    #[error("log folder {path:?}: its parent folder does not exist; create it, or correct the configured data folder")]
    MissingParent {
        /// The log's folder.
        path: PathBuf,
    },
    /// The path is a file.
    #[error("log folder {path:?} is not a folder")]
    NotAFolder {
        /// The log's folder.
        path: PathBuf,
    },
    /// The folder contains something else.
    #[error("log folder {path:?} holds {found:?}, which is not part of a log; give the log a folder of its own")]
    Foreign {
        /// The log's folder.
        path: PathBuf,
        /// Name of a file that was found there.
        found: String,
    },
    /// Another process has the log open, or this one has it open already.
    #[error("log folder {path:?} is in use: another process (or this one) has the log open; stop it first")]
    Locked {
        /// The log's folder.
        path: PathBuf,
    },
    /// The log was written in a different format version.
    #[error(
        "log folder {path:?} has format version {found}, this build reads version {expected}; use a build that \
         reads version {found}"
    )]
    Format {
        /// The log's folder.
        path: PathBuf,
        /// The format version that was found.
        found: u32,
        /// The format version that this build reads and writes.
        expected: u32,
    },
    /// The stored data is damaged. Nothing was changed.
    #[error("log folder {path:?} is damaged (docs/operating/repair/damaged-log.md)")]
    Corrupt {
        /// The log's folder.
        path: PathBuf,
        /// What is damaged, and where.
        source: ErrorWithAdvice,
    },
    /// The operating system returned an error.
    #[error("log folder {path:?}: {action} failed")]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operation that failed.
        action: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// RocksDB returned another error.
    #[error("log folder {path:?} cannot be used")]
    Store {
        /// The log's folder.
        path: PathBuf,
        /// RocksDB's error.
        source: rocksdb::Error,
    },
}

impl OpenError {
    /// The stored data is damaged: `what` says where.
    pub(crate) fn corrupt(path: &Path, what: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let source = ErrorWithAdvice::new(what, format!("Nothing was changed. {KEEP_DATA_ADVICE}"));
        Self::Corrupt { path: path.into(), source }
    }
}
