//! The audit log: the newest records of who has changed what, numbered without gaps.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;
use telegraft_ports::cut;
use telegraft_proto::internal::{Actor, AuditRecord};

/// Number of records that are kept. Each host has them in memory.
pub const AUDIT_RECORDS_MAX: usize = 20_000;
/// The outcome of an action that has taken effect.
pub const DONE: &str = "done";
/// Maximum length of each text of a record, in bytes. Longer ones are cut.
const TEXT_BYTES_MAX: usize = 256;

/// The newest records of the audit log. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuditLog {
    pub(crate) records: OrdMap<u64, Arc<AuditRecord>>,
}

impl AuditLog {
    /// The number of the newest record; 0 if there is none.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.records.get_max().map_or(0, |(number, _)| *number)
    }

    /// The records after the one with this number, the oldest first.
    pub fn after(&self, number: u64) -> impl Iterator<Item = &AuditRecord> {
        self.records.range((Bound::Excluded(number), Bound::Unbounded)).map(|(_, record)| &**record)
    }

    /// Adds a record with the next number, which it returns. Removes the oldest one if there are too many.
    pub(crate) fn append(&mut self, mut record: AuditRecord) -> u64 {
        let number = self.last().saturating_add(1);
        let AuditRecord { actor, action, target, detail, .. } = &mut record;
        let of_actor = actor.iter_mut().flat_map(|Actor { principal, proof, address }| [principal, proof, address]);
        for text in of_actor.chain([action, target, detail]) {
            *text = cut(text, TEXT_BYTES_MAX).to_owned();
        }
        self.records.insert(number, Arc::new(AuditRecord { number, ..record }));
        if self.records.len() > AUDIT_RECORDS_MAX
            && let Some((oldest, _)) = self.records.get_min().cloned()
        {
            self.records.remove(&oldest);
        }
        number
    }

    /// Sets the outcome of a record that has none.
    pub(crate) fn end(&mut self, number: u64, outcome: &str) {
        if let Some(record) = self.records.get_mut(&number).filter(|record| record.outcome.is_empty()) {
            cut(outcome, TEXT_BYTES_MAX).clone_into(&mut Arc::make_mut(record).outcome);
        }
    }
}

impl FromIterator<AuditRecord> for AuditLog {
    fn from_iter<I: IntoIterator<Item = AuditRecord>>(records: I) -> Self {
        Self { records: records.into_iter().map(|record| (record.number, Arc::new(record))).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_records_are_kept_and_an_outcome_is_set_once() {
        let mut log = AuditLog::default();
        for _ in 0..AUDIT_RECORDS_MAX + 2 {
            log.append(AuditRecord { detail: "é".repeat(TEXT_BYTES_MAX), ..AuditRecord::default() });
        }
        assert_eq!((log.after(0).count(), log.last()), (AUDIT_RECORDS_MAX, AUDIT_RECORDS_MAX as u64 + 2));
        log.end(3, DONE);
        log.end(3, "failed");
        let oldest = log.after(0).next().unwrap();
        assert_eq!((oldest.number, oldest.outcome.as_str(), oldest.detail.len()), (3, DONE, TEXT_BYTES_MAX));
    }
}
