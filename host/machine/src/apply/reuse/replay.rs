//! Replays a batch: after an entry has aborted the transaction, the entries before it are applied again, and must have
//! the same outcomes as before.
//!
//! With reuse, outcomes may differ, because the replay starts with a new instance: this detects a module that keeps
//! something in memory. Memory is not state, so the transaction is then discarded and begun a second time, with a fresh
//! instance for every entry up to the one that aborted it, and is committed there. The difference is reported, and
//! reuse ends through the log. Replicas whose batches end elsewhere may never replay these entries. With an honest
//! module they reach the same state; a dishonest one is found by audits and digests ([`super::audit`]).
//!
//! # How often an entry can run
//!
//! At most five times, not counting its audit and a fresh run that replaces a reused one that died: (1) the first run;
//! (2) a replay after a reused instance aborted the transaction at a later entry; (3) another replay if a fresh
//! instance aborts it there too; (4) a run by a fresh instance if one of these replays had another outcome; (5) a last
//! replay if a fresh instance aborts the transaction after that. Fresh instances must have the same outcomes each time,
//! or the host is at fault. Each case ends with a commit at or after the entry that aborted the transaction, so none
//! repeats.

use telegraft_ports::{MachineFault, Outcome};
use telegraft_raft::{Entry, Index};

use super::audit::EntryResult;
use crate::{
    apply::{entry::DecodedEntry, machine::SqliteMachine},
    core::batch::Batch,
};

impl SqliteMachine {
    /// Begins a new transaction in `batch`, and applies `entries` again, after the entry `through` has aborted the old
    /// one. Returns true if all have their `first_outcomes` again.
    ///
    /// Returns false if a reused instance had another outcome. Then `batch` is empty, and the caller must apply
    /// `entries` once more, which fresh instances will do. Another outcome without reuse is a fault.
    pub(crate) fn replay(
        &mut self,
        batch: &mut Batch,
        entries: &[Entry],
        first_outcomes: &[Outcome],
        through: Index,
    ) -> Result<bool, MachineFault> {
        tracing::info!(index = through, again = entries.len(), "the transaction was aborted; replaying the batch");
        *batch = self.core.restart_transaction()?;
        for (entry, first_outcome) in entries.iter().zip(first_outcomes) {
            // The active module before the entry `through`, which may be an activation.
            let reused_module = if self.may_reuse(batch, entry.index) { batch.active().cloned() } else { None };
            match (self.apply_entry(batch, entry, &DecodedEntry::decode(entry), None)?, reused_module) {
                (EntryResult::Done(second), _) if second == *first_outcome => (),
                (_, Some(active)) => {
                    self.report_reuse_difference(&active, entry.index);
                    self.reuse.forbid_through(through);
                    *batch = self.core.restart_transaction()?;
                    return Ok(false);
                }
                (_, None) => {
                    return Err(MachineFault::new(format!(
                        "entry {} had another outcome when it was applied again: the module or this host is not \
                         deterministic",
                        entry.index
                    )));
                }
            }
        }
        Ok(true)
    }
}
