//! Facts that hosts of earlier releases send only as text.
//!
//! Commands branch on typed values, never on the words of a message. This file is the exception. Each function returns
//! the typed value if the host has sent one, and reads the host's words only if it has not. The words are those of
//! released hosts, so they must not follow later changes of a message.

use telegraft_proto::v1::{BadRow, HistoryEntry, HostStatus, bad_row::Violation, detail_part::Part};

use crate::error_details::Refusal;

/// Whether a call has failed because it names a table that does not exist. `message` is the host's text.
pub(crate) fn is_table_missing(refusal: &Refusal, message: &str) -> bool {
    if let Some(is_missing) = refusal.is_table_missing {
        return is_missing;
    }
    message.starts_with("no such table: ") || message.starts_with("the machine has no table ")
}

/// How the rollback that a history entry records has treated the data: `unchanged`, `downgraded` or `kept-state`. Empty
/// if the entry does not say.
pub(crate) fn rollback_data(entry: &HistoryEntry) -> &str {
    if !entry.rollback_data.is_empty() {
        return &entry.rollback_data;
    }
    let data = entry.parts.iter().find_map(|part| match &part.part {
        Some(Part::Words(words)) => words.strip_prefix(": data "),
        _ => None,
    });
    data.unwrap_or_default()
}

/// What a row of an import has violated. The result is never `Unspecified`.
pub fn row_violation(row: &BadRow) -> Violation {
    if row.violation() != Violation::Unspecified {
        row.violation()
    } else if row.message.contains("UNIQUE constraint") {
        Violation::Unique
    } else if row.message.contains("FOREIGN KEY constraint") {
        Violation::ForeignKey
    } else {
        Violation::Other
    }
}

/// Whether a host reports that its data disk does not answer.
pub fn is_disk_stalled(status: &HostStatus) -> bool {
    if let Some(is_stalled) = status.disk_stalled {
        return is_stalled;
    }
    let mut problems = status.alarms.iter().chain(status.machines.iter().flat_map(|machine| &machine.troubles));
    problems.any(|problem| problem.starts_with("the disk has stalled"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use telegraft_proto::v1::DetailPart;
    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;
    use crate::failure::Failure;

    #[test]
    fn the_metadata_decides_whether_a_table_is_missing() {
        let is_missing = |stated: Option<&str>, message: &str| {
            let metadata: HashMap<_, _> =
                stated.iter().map(|value| ("table_missing".to_owned(), (*value).to_owned())).collect();
            let details = ErrorDetails::with_error_info("BAD_CALL", "telegraft", metadata);
            let status = Status::with_error_details(Code::InvalidArgument, message, details);
            Failure::from_read_status("reading", &status).details.is_table_missing
        };
        assert!(is_missing(Some("true"), "in other words"));
        assert!(!is_missing(Some("false"), "no such table: t"));
        assert!(is_missing(None, "no such table: t"));
        assert!(is_missing(None, "the machine has no table \"t\""));
        assert!(!is_missing(None, "no such column: c"));
    }

    #[test]
    fn the_field_decides_how_a_rollback_has_treated_the_data() {
        let parts = vec![DetailPart { part: Some(Part::Words(": data unchanged".to_owned())) }];
        let mut entry = HistoryEntry { parts, ..HistoryEntry::default() };
        assert_eq!(rollback_data(&entry), "unchanged");
        entry.rollback_data = "downgraded".to_owned();
        assert_eq!(rollback_data(&entry), "downgraded");
    }

    #[test]
    fn the_field_decides_what_a_row_has_violated() {
        for (stated, message, expected) in [
            (Violation::Unique, "in other words", Violation::Unique),
            (Violation::Other, "UNIQUE constraint failed: t.k", Violation::Other),
            (Violation::Unspecified, "UNIQUE constraint failed: t.k", Violation::Unique),
            (Violation::Unspecified, "FOREIGN KEY constraint failed", Violation::ForeignKey),
            (Violation::Unspecified, "NOT NULL constraint failed: t.v", Violation::Other),
        ] {
            let row = BadRow { violation: stated.into(), message: message.to_owned(), ..BadRow::default() };
            assert_eq!(row_violation(&row), expected, "{message}");
        }
    }

    #[test]
    fn the_field_decides_whether_a_disk_has_stalled() {
        let is_stalled = |disk_stalled, alarm: &str| {
            is_disk_stalled(&HostStatus { disk_stalled, alarms: vec![alarm.to_owned()], ..HostStatus::default() })
        };
        assert!(is_stalled(Some(true), "in other words"));
        assert!(!is_stalled(Some(false), "the disk has stalled: a sync"));
        assert!(is_stalled(None, "the disk has stalled: a sync"));
        assert!(!is_stalled(None, "the disk is slow"));
    }
}
