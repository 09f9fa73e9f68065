//! The conditions of backups and the archives of logs.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[&BACKUP_FAILING, &BACKUP_LATE, &BACKUP_DAMAGED, &ARCHIVE_FAILING, &ARCHIVE_GAP];

/// A scheduled backup, or the backup of the cluster's records, cannot be written.
pub const BACKUP_FAILING: Kind = Kind {
    name: "backup_failing",
    severity: Severity::Warning,
    summary: "A scheduled backup cannot be written.",
    action: "Make `backups.folder` usable on the host, or remove the other cause that `telegraft status` names. The \
             host keeps trying.",
    runbook: "docs/operating/point-in-time.md",
    alert_after: Duration::from_mins(15),
};

/// A backup is overdue, whether or not an attempt has failed.
pub const BACKUP_LATE: Kind = Kind {
    name: "backup_late",
    severity: Severity::Warning,
    summary: "A scheduled backup is more than 30 minutes late.",
    action: "Check that `backups.folder` answers, and is fast enough to take all backups within `backups.interval`.",
    runbook: "docs/operating/point-in-time.md",
    alert_after: Duration::ZERO,
};

/// A backup that is still kept cannot be restored.
pub const BACKUP_DAMAGED: Kind = Kind {
    name: "backup_damaged",
    severity: Severity::Warning,
    summary: "Some of a machine's backups are damaged.",
    action: "Find out what has changed or removed files in `backups.folder`. `telegraft backup verify` shows which \
             backups you can still restore.",
    runbook: "docs/operating/point-in-time.md",
    alert_after: Duration::ZERO,
};

/// New entries of a log cannot be archived.
pub const ARCHIVE_FAILING: Kind = Kind {
    name: "archive_failing",
    severity: Severity::Warning,
    summary: "New log entries cannot be archived, so the newest writes could not be restored.",
    action: "Make `backups.folder` usable on the host, or remove the other cause that `telegraft status` names. The \
             host keeps trying.",
    runbook: "docs/operating/point-in-time.md",
    alert_after: Duration::from_mins(15),
};

/// The archive of a log lacks entries that no host has any more.
pub const ARCHIVE_GAP: Kind = Kind {
    name: "archive_gap",
    severity: Severity::Warning,
    summary: "The archive of a log lacks entries, so no point from there to the next backup can be restored.",
    action: "Wait for the early backup that the host writes. If gaps recur, give the hosts a faster `backups.folder`.",
    runbook: "docs/operating/point-in-time.md",
    alert_after: Duration::from_mins(15),
};
