//! Classifies SQLite's errors: whether the statement or the host caused them, and the text for the guest or the
//! operator.

use std::{borrow::Cow, fs::File};

use nix::errno::Errno;
use rusqlite::{Error as SqlError, ErrorCode, ffi};
use telegraft_ports::{CallAbort, Cause, ErrorWithAdvice, FaultKind, MachineFault, RootCause, cause::Limit};

use crate::{checksums, value::StoreError};

/// Tells operators how to rebuild a host's data. Nothing is lost: the log stays as it is, and the old files are kept
/// until the next snapshot.
pub const REBUILD_ADVICE: &str = "rebuild this host's copy of the data with `telegraft machine rebuild MACHINE --host ADDRESS`: it comes \
                           from a snapshot and the log, or from another host";

/// Why a guest's statement ended without a result.
#[derive(Debug)]
pub enum SqlEnd {
    /// The guest gets this error, and may continue.
    Guest(StoreError),
    /// The guest's call ends.
    Ended(CallAbort),
}

/// Whether only the statement's text and the data cause this error, so that it is the same on every replica. All other
/// errors are the host's. "Full" always refers to the disk, because `sqlite_sequence` and the largest row id are out of
/// a guest's reach.
#[must_use]
pub fn is_guest_error(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::ConstraintViolation
            | ErrorCode::TooBig
            | ErrorCode::AuthorizationForStatementDenied
            | ErrorCode::TypeMismatch
            | ErrorCode::ParameterOutOfRange
            | ErrorCode::Unknown
            | ErrorCode::OperationAborted
    )
}

/// Ends the call with this cause.
pub(crate) fn end_call(cause: Cause) -> SqlEnd {
    SqlEnd::Ended(cause.into())
}

/// Ends the call because it has reached this limit.
pub(crate) fn limit_reached(limit: Limit, max: u64) -> SqlEnd {
    end_call(Cause::LimitReached { limit, max, actual: None })
}

/// Converts an error of SQLite into a fault, with advice on what to do about it. `doing` says what failed.
#[must_use]
pub fn fault(doing: &str, error: SqlError) -> MachineFault {
    let is_malformed = error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt);
    let is_inconsistency = is_malformed && !checksums::has_damage();
    let (kind, advice) = kind_and_advice(&error);
    let fault = MachineFault::new(doing).with_kind(kind);
    let fault = if is_inconsistency { fault.into_inconsistency() } else { fault };
    match advice {
        Some(advice) => fault.caused_by(ErrorWithAdvice::new(RootCause(error), advice)),
        None => fault.caused_by(RootCause(error)),
    }
}

/// The kind of fault that an error of SQLite is, and what the operator should do about it, if that is known.
fn kind_and_advice(error: &SqlError) -> (FaultKind, Option<Cow<'static, str>>) {
    const NO_SPACE: &str = "The disk is full: free some space";
    const NO_MEMORY: &str = "This host is out of memory: give it more, or let it run fewer reads at a time";
    let (kind, advice) = match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            let page = checksums::take_damage().map(|page| format!(" ({page})"));
            let advice = format!("The database is damaged{}: {REBUILD_ADVICE}", page.unwrap_or_default());
            return (FaultKind::Damaged, Some(advice.into()));
        }
        Some(ErrorCode::DiskFull) => (FaultKind::NoSpace, NO_SPACE),
        // The index of the WAL could not grow.
        Some(ErrorCode::SystemIoFailure) if error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_SHMSIZE) => {
            (FaultKind::NoSpace, NO_SPACE)
        }
        Some(ErrorCode::OutOfMemory) => (FaultKind::Exhausted, NO_MEMORY),
        Some(ErrorCode::SystemIoFailure) if error.sqlite_extended_error_code() == Some(ffi::SQLITE_IOERR_NOMEM) => {
            (FaultKind::Exhausted, NO_MEMORY)
        }
        Some(ErrorCode::SystemIoFailure) => (FaultKind::Other, "The disk or its file system failed: check both"),
        Some(ErrorCode::CannotOpen) if no_file_can_be_opened() => (
            FaultKind::Exhausted,
            "This process has reached its limit of open files: raise that (`ulimit -n`, LimitNOFILE)",
        ),
        // SQLite does not say which file it means, and it may be a temporary one.
        Some(ErrorCode::CannotOpen) => (
            FaultKind::Other,
            "Check that the folder exists, that this user may write to it, and that its disk has free inodes (`df -i`). \
             If SQLITE_TMPDIR is set, check that folder too",
        ),
        Some(ErrorCode::PermissionDenied | ErrorCode::ReadOnly) => {
            (FaultKind::Other, "Check that the folder exists and that this user may write to it")
        }
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            (FaultKind::Other, "Another process uses the file: one host at a time can own it")
        }
        _ => return (FaultKind::Other, None),
    };
    (kind, Some(advice.into()))
}

/// Whether this process cannot open another file. SQLite does not report this, so this function tries to open one.
fn no_file_can_be_opened() -> bool {
    let errno = File::open("/dev/null").err().and_then(|error| error.raw_os_error()).map(Errno::from_raw);
    matches!(errno, Some(Errno::EMFILE | Errno::ENFILE))
}

/// The fault for a database that was lent and not returned, which is a defect of the code that borrowed it.
#[must_use]
pub fn database_lost() -> MachineFault {
    MachineFault::new("the connection to the database was lost in a guest call")
}

#[cfg(test)]
mod tests {
    use telegraft_ports::chain;

    use super::*;

    #[test]
    fn a_fault_says_whether_the_host_lacks_something_or_the_data_is_damaged() {
        for (code, kind, advice) in [
            (ffi::SQLITE_FULL, FaultKind::NoSpace, "free some space"),
            (ffi::SQLITE_IOERR_SHMSIZE, FaultKind::NoSpace, "free some space"),
            (ffi::SQLITE_NOMEM, FaultKind::Exhausted, "out of memory"),
            (ffi::SQLITE_IOERR_NOMEM, FaultKind::Exhausted, "out of memory"),
            (ffi::SQLITE_IOERR, FaultKind::Other, "the disk or its file system failed"),
            (ffi::SQLITE_CANTOPEN, FaultKind::Other, "this user may write to it"),
            (ffi::SQLITE_CANTOPEN, FaultKind::Other, "if sqlite_tmpdir is set"),
            (ffi::SQLITE_CORRUPT, FaultKind::Damaged, "it comes from a snapshot and the log"),
        ] {
            let fault = fault("cannot read", SqlError::SqliteFailure(ffi::Error::new(code), None));
            let text = chain(&fault).to_lowercase();
            assert!(fault.kind == kind && text.contains(advice), "{code}: {text}");
        }
    }
}
