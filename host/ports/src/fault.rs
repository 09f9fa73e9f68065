//! Faults: failures of this host, each with a message for operators and the error that caused it. A message does not
//! repeat its source: show a fault with its [`chain`](crate::chain()).

use std::{error::Error, io, iter::successors, sync::Arc};

use crate::chain::ErrorWithAdvice;

/// The error that caused a fault.
type Source = Arc<dyn Error + Send + Sync>;

/// The consequence of a machine's fault. While entries are applied, every fault stops the host, except for the last
/// three kinds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FaultKind {
    /// Only this read fails; others may succeed.
    #[default]
    Other,
    /// The host has no memory or files left at the moment.
    Exhausted,
    /// The disk has no room for a write. A read fails, and the machine waits until there is room.
    NoSpace,
    /// A call needs more memory than this host gives it. A read fails, and the machine halts before such an entry.
    Oversized,
    /// The machine's data is damaged, so nothing that is read from it can be trusted. It is rebuilt.
    Damaged,
}

/// A failure of this host's machine (I/O, damaged data, another engine), which stops the host, or only the machine if
/// its data is damaged. A guest never causes it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("machine: {message}")]
pub struct MachineFault {
    /// What failed. The source says why.
    pub message: String,
    /// The consequence for a read.
    pub kind: FaultKind,
    /// Set if SQLite has found the database malformed although each page that it read had its checksum. Then the disk
    /// is not the likely cause, and other replicas may have the same fault.
    pub is_inconsistency: bool,
    source: Option<Source>,
}

impl MachineFault {
    /// A fault without a source.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), kind: FaultKind::Other, is_inconsistency: false, source: None }
    }

    /// The fault of a call for which [`memory::grow`](crate::memory::grow) has no bytes.
    #[must_use]
    pub fn oversized() -> Self {
        let message = "the call needs more memory than this host has for it (memory_max)";
        Self::new(message).with_kind(FaultKind::Oversized)
    }

    /// Sets the fault's kind.
    #[must_use]
    pub fn with_kind(self, kind: FaultKind) -> Self {
        Self { kind, ..self }
    }

    /// Marks the fault as damage that [no checksum has shown](Self::is_inconsistency).
    #[must_use]
    pub fn into_inconsistency(self) -> Self {
        Self { kind: FaultKind::Damaged, is_inconsistency: true, ..self }
    }

    /// Whether a bug has caused the fault, and not the disk, the system, or something else that an operator can change.
    #[must_use]
    pub fn is_defect(&self) -> bool {
        let source = self.source.as_deref().map(|source| source as &(dyn Error + 'static));
        let mut links = successors(source, |&link| link.source());
        self.kind == FaultKind::Other && !links.any(|link| link.is::<ErrorWithAdvice>() || link.is::<io::Error>())
    }

    /// Sets the error that caused the fault.
    #[must_use]
    pub fn caused_by(self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { source: Some(Arc::from(source.into())), ..self }
    }
}

/// A failure of this host's log, after which the log cannot be trusted. The node stops.
#[derive(Clone, Debug, thiserror::Error)]
#[error("log: {message}")]
pub struct LogFault {
    /// What failed. The source says why.
    pub message: String,
    source: Option<Source>,
}

impl LogFault {
    /// A fault without a source.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), source: None }
    }

    /// Sets the error that caused the fault.
    #[must_use]
    pub fn caused_by(self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { source: Some(Arc::from(source.into())), ..self }
    }
}
