//! The audit log: numbered records of who has changed what. When it is full, the actor with the most records loses its
//! oldest one, so that no actor can push out the records of another one that has fewer.

use std::{cmp::Reverse, ops::Bound, sync::Arc};

use imbl::{OrdMap, OrdSet};
use telegraft_ports::truncate_text;
use telegraft_proto::internal::{Actor, AuditRecord};

/// Number of records that are kept. Each host has them in memory.
pub const AUDIT_RECORDS_MAX: usize = 20_000;
/// The outcome of an action that has taken effect.
pub const AUDIT_OUTCOME_DONE: &str = "done";
/// Maximum length of each text of a record, in bytes. Longer ones are cut.
const TEXT_BYTES_MAX: usize = 256;

/// Number of the newest records that are searched for who has made a change.
const RECENT_RECORDS: usize = 1_000;

/// What the audit log says about one change. The record adds the actor, the time and the outcome.
pub(crate) struct AuditEvent {
    /// The kind of change, such as `machine.create`.
    pub(crate) action: String,
    /// What was changed, such as the machine's name.
    pub(crate) target: String,
    /// Further details. May be empty.
    pub(crate) detail: String,
}

impl AuditEvent {
    pub(crate) fn new(action: impl Into<String>, target: String, detail: String) -> Self {
        Self { action: action.into(), target, detail }
    }
}

/// Who has made the change of a record, for people; `None` if a host did so by itself.
pub(crate) fn actor_name(record: &AuditRecord) -> Option<String> {
    let Actor { principal, address, .. } = record.actor.as_ref()?;
    let name = if principal.is_empty() { "an anonymous caller" } else { principal };
    Some(if address.is_empty() { name.to_owned() } else { format!("{name} (at {address})") })
}

/// The records of the audit log that are kept. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AuditLog {
    pub(crate) records: OrdMap<u64, Arc<AuditRecord>>,
    /// The numbers of the records, by the proof and the principal of their actor.
    by_actor: OrdMap<(String, String), OrdSet<u64>>,
}

impl AuditLog {
    /// The number of the newest record; 0 if there is none.
    #[must_use]
    pub fn last_number(&self) -> u64 {
        self.records.get_max().map_or(0, |(number, _)| *number)
    }

    /// The records after the one with this number, the oldest first.
    pub fn after(&self, number: u64) -> impl Iterator<Item = &AuditRecord> {
        self.records.range((Bound::Excluded(number), Bound::Unbounded)).map(|(_, record)| &**record)
    }

    /// The newest record for which `is_wanted` holds. Only the newest [`RECENT_RECORDS`] records are searched.
    pub(crate) fn find_recent(&self, is_wanted: impl Fn(&AuditRecord) -> bool) -> Option<&AuditRecord> {
        self.records.values().rev().take(RECENT_RECORDS).map(|record| &**record).find(|record| is_wanted(record))
    }

    /// Adds a record with the next number, which it returns. Removes another one if there are too many.
    pub(crate) fn append(&mut self, mut record: AuditRecord) -> u64 {
        let number = self.last_number().saturating_add(1);
        let AuditRecord { actor, action, target, detail, .. } = &mut record;
        let of_actor = actor.iter_mut().flat_map(|Actor { principal, proof, address }| [principal, proof, address]);
        for text in of_actor.chain([action, target, detail]) {
            *text = truncate_text(text, TEXT_BYTES_MAX).to_owned();
        }
        // Evict before inserting. The new record must not be evicted, because the next number is derived from it.
        if self.records.len() >= AUDIT_RECORDS_MAX {
            self.evict_one();
        }
        self.insert(AuditRecord { number, ..record });
        number
    }

    fn insert(&mut self, record: AuditRecord) {
        let Actor { proof, principal, .. } = record.actor.clone().unwrap_or_default();
        self.by_actor.entry((proof, principal)).or_default().insert(record.number);
        self.records.insert(record.number, Arc::new(record));
    }

    /// Removes the oldest record of the actor with the most records. Among such actors, the oldest record of all goes.
    fn evict_one(&mut self) {
        let largest = self.by_actor.iter().min_by_key(|(_, numbers)| (Reverse(numbers.len()), numbers.get_min()));
        let Some((actor, numbers)) = largest else { return };
        let actor = actor.clone();
        let (oldest, rest) = numbers.without_min();
        if rest.is_empty() {
            self.by_actor.remove(&actor);
        } else {
            self.by_actor.insert(actor, rest);
        }
        if let Some(oldest) = oldest {
            self.records.remove(&oldest);
        }
    }

    /// Sets the outcome of a record that has none.
    pub(crate) fn set_outcome(&mut self, number: u64, outcome: &str) {
        if let Some(record) = self.records.get_mut(&number).filter(|record| record.outcome.is_empty()) {
            truncate_text(outcome, TEXT_BYTES_MAX).clone_into(&mut Arc::make_mut(record).outcome);
        }
    }
}

impl FromIterator<AuditRecord> for AuditLog {
    fn from_iter<I: IntoIterator<Item = AuditRecord>>(records: I) -> Self {
        let mut log = Self::default();
        records.into_iter().for_each(|record| log.insert(record));
        log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_actor_does_not_remove_the_records_of_others() {
        let by = |principal: &str| AuditRecord {
            actor: Some(Actor { principal: principal.into(), ..Actor::default() }),
            ..AuditRecord::default()
        };
        let mut log = AuditLog::default();
        log.append(by("ada"));
        for _ in 0..AUDIT_RECORDS_MAX + 5 {
            log.append(by("mallory"));
        }
        assert_eq!(log.after(0).take(2).map(|record| record.number).collect::<Vec<_>>(), [1, 8]);
        assert_eq!(log.after(0).cloned().collect::<AuditLog>(), log);
    }

    #[test]
    fn the_newest_records_are_kept_and_an_outcome_is_set_once() {
        let mut log = AuditLog::default();
        for _ in 0..AUDIT_RECORDS_MAX + 2 {
            log.append(AuditRecord { detail: "é".repeat(TEXT_BYTES_MAX), ..AuditRecord::default() });
        }
        assert_eq!((log.after(0).count(), log.last_number()), (AUDIT_RECORDS_MAX, AUDIT_RECORDS_MAX as u64 + 2));
        log.set_outcome(3, AUDIT_OUTCOME_DONE);
        log.set_outcome(3, "failed");
        let oldest = log.after(0).next().unwrap();
        assert_eq!(
            (oldest.number, oldest.outcome.as_str(), oldest.detail.len()),
            (3, AUDIT_OUTCOME_DONE, TEXT_BYTES_MAX)
        );
    }
}
