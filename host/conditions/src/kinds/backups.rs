//! The conditions of backups, the archives of logs, and restores.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &BACKUP_FAILING,
    &BACKUP_LATE,
    &BACKUP_DAMAGED,
    &BACKUP_UNRESTORABLE,
    &BACKUP_UNCHECKED,
    &BACKUP_COLD,
    &BACKUP_REMOVAL_REFUSED,
    &BACKUP_FORKED,
    &BACKUP_FOLDER_HELD,
    &ARCHIVE_FAILING,
    &ARCHIVE_GAP,
    &RESTORE_INCOMPLETE,
];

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

/// A file that is still kept cannot be restored, but the cluster's newest state can.
pub const BACKUP_DAMAGED: Kind = Kind {
    name: "backup_damaged",
    severity: Severity::Warning,
    summary: "Older backups, segments or records are damaged beyond repair, or a former machine has lost a backup.",
    action: "Find out what has changed or removed files in `backups.folder`. `telegraft backup list` shows what you can \
             still restore. The condition ends when the damaged files are replaced or removed.",
    runbook: "docs/operating/backup-storage.md",
    alert_after: Duration::from_mins(15),
};

/// Damage has reached the newest state of a machine, or the newest records, in the location.
pub const BACKUP_UNRESTORABLE: Kind = Kind {
    name: "backup_unrestorable",
    severity: Severity::Error,
    summary: "A machine's newest backup, a segment after it, or the newest file of the cluster's records is damaged.",
    action: "The host writes a new backup by itself. If the condition stays, run `telegraft backup` to another place, and \
             then find out what damages the files in `backups.folder`.",
    runbook: "docs/operating/backup-storage.md",
    alert_after: Duration::from_mins(15),
};

/// The checks of backups fail, or do not keep up.
pub const BACKUP_UNCHECKED: Kind = Kind {
    name: "backup_unchecked",
    severity: Severity::Warning,
    summary: "Backups are not checked in time, so damage may go unnoticed.",
    action: "Remove the cause that `telegraft status` names. If the checks are only too slow, raise \
             `backups.check_rate_max` or `backups.check_interval`.",
    runbook: "docs/operating/backup-storage.md",
    alert_after: Duration::from_hours(1),
};

/// A lifecycle rule has moved files to a storage class from which they cannot be read at once.
pub const BACKUP_COLD: Kind = Kind {
    name: "backup_cold",
    severity: Severity::Info,
    summary: "Some backups need objects in a cold storage class, and cannot be checked or restored at once.",
    action: "Do not remove them: they may be sound. Before you restore one, have the bucket retrieve its objects.",
    runbook: "docs/operating/backup-storage.md",
    alert_after: Duration::ZERO,
};

/// The location refuses to remove files that are no longer kept.
pub const BACKUP_REMOVAL_REFUSED: Kind = Kind {
    name: "backup_removal_refused",
    severity: Severity::Info,
    summary: "`backups.folder` refuses to remove old backups, so they take space and still have deleted data.",
    action: "If the bucket has a retention period, wait for its end. Otherwise allow the hosts to delete objects.",
    runbook: "docs/operating/backup-storage.md",
    alert_after: Duration::ZERO,
};

/// Two clusters with the same id have written to one location.
pub const BACKUP_FORKED: Kind = Kind {
    name: "backup_forked",
    severity: Severity::Error,
    summary: "A copy of the cluster has written to `backups.folder`, so a restore from there may give the copy's data.",
    action: "Stop the copy, or give it another `backups.folder`. Then set `backups.folder` on this cluster's hosts to the \
             branch that `telegraft status` names, or to a new place.",
    runbook: "docs/operating/backup-storage.md",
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

/// A restore of many machines still runs, or its command has ended early.
pub const RESTORE_INCOMPLETE: Kind = Kind {
    name: "restore_incomplete",
    severity: Severity::Error,
    summary: "A restore of many machines is not complete, so machines or records are missing.",
    action: "Unless the restore still runs, continue it with the command that `telegraft status` names. If its backup is \
             gone, run `telegraft cluster abandon-restore`.",
    runbook: "docs/operating/backup.md#if-a-restore-does-not-finish",
    alert_after: Duration::from_mins(15),
};

/// The stored `backups.folder` is that of the cluster from which this one was restored or recovered.
pub const BACKUP_FOLDER_HELD: Kind = Kind {
    name: "backup_folder_held",
    severity: Severity::Warning,
    summary: "The cluster is a copy, and writes no backups to the original's `backups.folder` before its release.",
    action: "If the original no longer runs, run `telegraft machine calls release --machine main`. Otherwise store \
             another folder, or unset the key.",
    runbook: "docs/operating/cluster-settings.md",
    alert_after: Duration::from_hours(1),
};
