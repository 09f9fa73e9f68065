//! Why backups cannot be read, planned or replayed, and how warnings reach the caller.

use std::{
    io,
    path::{Path, PathBuf},
};

/// Gets each warning when it arises, because the work may take long, or fail afterwards.
pub type Warn = fn(&str);

/// Why a restore cannot go on.
#[derive(Debug)]
pub enum Error {
    /// A backup cannot be used, or the choice is wrong.
    Usage(String),
    /// The chosen state cannot be computed.
    Refused(String),
    /// This file cannot be read.
    NotRead(PathBuf, io::Error),
    /// This place has no scheduled backups of a cluster.
    NoCluster(PathBuf),
    /// The choice names none of the clusters that have written to this place.
    WhichCluster(PathBuf, Vec<Candidate>),
    /// The backups of these machines do not lead to the point.
    Unreachable(Vec<(String, Error)>),
}

/// A cluster that could be chosen.
#[derive(Debug)]
pub struct Candidate {
    /// The beginning of its id.
    pub cluster: String,
    /// The number of its machines that have backups.
    pub machines: u64,
    /// The times of its first and last backup, in microseconds since the Unix epoch.
    pub span_us: Option<(u64, u64)>,
}

impl Error {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self::Refused(message.into())
    }
}

pub(crate) fn not_read(file: &Path, error: io::Error) -> Error {
    Error::NotRead(file.to_owned(), error)
}

/// The error of reading a backup, which `why` names.
pub(crate) fn unusable(why: &anyhow::Error) -> Error {
    Error::Usage(format!("{why:#}"))
}
