//! The audit of reused instances. Some entries, chosen by their index, run twice: in the reused instance, whose effects
//! are only compared and then undone, and in a fresh one, whose effects count. So the effects of such an entry are the
//! same on every replica, whatever the reused instance remembers. Where the two differ, the machine proposes an entry
//! that ends reuse. The first entries after an activation are all audited, then fewer and fewer, down to one in 64.
//!
//! A module that remembers something shows it first on a host that has just started, because its instance is newer than
//! those of other hosts. So this host's first entries after a start are compared as well. The time of a start must not
//! decide results, so for these entries the reused instance's effects count, as they would without the comparison.
//!
//! An entry at which a reused instance aborts the transaction is audited too, whatever its index:
//! it is recorded as failed only where a fresh instance fails as well. Of such a run only the
//! outcome is compared.
//!
//! Whether a reused instance dies (a trap, a limit) or comes near its fuel limit depends on what it did before. This
//! proves nothing against the module: an honest interpreter's memory and fuel depend on its history. In these cases a
//! fresh instance runs the entry too, its result counts, and the two are not compared.
//!
//! | the reused instance's run of an entry | whose effects count | compared |
//! |---|---|---|
//! | ends well, not audited | its own | no |
//! | is audited (by the index) | a fresh one's | yes |
//! | ends well, soon after this host has started | its own | yes |
//! | dies, is to begin again (as `telegraft-sqlite` says), or uses over half of the fuel | a fresh one's | no |
//! | aborts the transaction | a fresh one's, after a replay ([`super::replay`]) | by outcome |
//! | is part of a replay with another outcome | fresh ones', of all that the replay covers | by the replay |

use bytes::Bytes;
use telegraft_ports::{CallAbort, Cause, MachineFault, Outcome, Rejection};
use telegraft_raft::Index;
use telegraft_sqlite::fault;
use telegraft_wasm::GuestRequest;

use crate::{
    agree::chain::{self, hash_schema},
    apply::machine::SqliteMachine,
    core::batch::Batch,
    state::{active::ActiveModule, schema::EffectDigest},
};

/// The result of applying one entry.
pub(crate) enum EntryResult {
    /// The entry was applied, and has this outcome.
    Done(Outcome),
    /// The entry failed with this rejection and aborted the transaction. Nothing was recorded.
    Aborted(Rejection),
    /// A reused instance aborted the transaction at this entry. A fresh instance, whose result counts, has not run it
    /// yet.
    AbortedByReuse,
}

impl EntryResult {
    /// The entry is rejected for this cause.
    pub(crate) fn refused(cause: Cause) -> EntryResult {
        EntryResult::Done(Err(cause.into()))
    }
}

/// The result of an entry's first run, on the instance whose effects are undone.
pub(crate) enum Audit {
    /// The entry is not audited.
    NotAudited,
    /// The reused instance ran; a fresh one is to run next. Holds the digest of the undone effects, or `None` if there
    /// was no instance to compare.
    ReusedRanFirst(Option<EffectDigest>),
    /// A fresh instance ran; the reused one is to run next. Holds the digest of the undone effects.
    FreshRanFirst(Option<EffectDigest>),
    /// The run aborted the transaction with this rejection. `worn` is that of
    /// [`CallOutcome`](crate::call::CallOutcome).
    Aborted { rejection: Rejection, worn: bool },
}

/// Number of entries after an activation that are all audited. Later the share decreases: 1 in 2 at 128 entries, 1 in
/// 64 from 4,096 on.
const FULLY_AUDITED_ENTRIES: u64 = 64;

/// Whether the entry at `index` is audited, for a module activated at index `activated`. The choice is spread so that
/// no pattern of requests evades it.
fn is_audited(index: Index, activated: Index) -> bool {
    // A hash of the index, spread evenly below 2^32. The entry is audited with the probability `DENSE / entries_since`.
    let hash = index.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let entries_since = index.saturating_sub(activated).min(FULLY_AUDITED_ENTRIES * 64);
    hash * entries_since < FULLY_AUDITED_ENTRIES << 32
}

/// What an audit compares of a run that has succeeded with `reply`. If the run has named a read, that is its outcome.
fn compared_outcome(batch: &Batch, reply: Bytes) -> Outcome {
    let Some(read) = batch.awaited_read() else { return Ok(reply) };
    Err(Cause::AnsweredByRead { method: read.method.clone(), request: read.request.clone() }.into())
}

impl SqliteMachine {
    /// Whether the entry's call may use the kept instance.
    pub(crate) fn may_reuse(&self, batch: &Batch, index: Index) -> bool {
        self.reuse.allows(index) && batch.active().is_some_and(|active| active.reuse)
    }

    /// If the entry is to run twice, runs it on the instance whose effects do not count, and undoes it.
    pub(crate) fn audit(
        &mut self,
        batch: &mut Batch,
        index: Index,
        ask: &GuestRequest<'_>,
    ) -> Result<Audit, MachineFault> {
        if !self.may_reuse(batch, index) {
            return Ok(Audit::NotAudited);
        }
        // A reused instance has run this entry already, and aborted the transaction. That was the first run.
        if let Some(digest) = self.reuse.aborted_at(index) {
            return Ok(Audit::ReusedRanFirst(digest));
        }
        let audited = is_audited(index, batch.meta().activated);
        if !batch.has_instance() {
            // There is no instance to compare, but an audited entry must still run in a fresh one.
            return Ok(if audited { Audit::ReusedRanFirst(None) } else { Audit::NotAudited });
        }
        if !audited && !self.reuse.take_startup_comparison() {
            return Ok(Audit::NotAudited);
        }
        // The run whose effects do not count comes first. For an audited entry that is the reused instance's, and for a
        // comparison after this host's start it is a fresh one's.
        let call = self.core.call_module(batch, ask, audited);
        let outcome = match call.answer {
            Err(CallAbort::Fault(fault)) => return Err(fault),
            Err(CallAbort::Rejected(rejection)) => Err(rejection),
            Ok(reply) => compared_outcome(batch, reply),
        };
        let digest = self.effects_so_far(&outcome)?;
        if self.core.undo_savepoint()? {
            self.core.execute("SAVEPOINT _telegraft_entry")?;
            // A worn or dead instance proves nothing against the module, so its effects are not compared.
            let digest = if call.worn || call.died { None } else { Some(digest) };
            return Ok(if audited { Audit::ReusedRanFirst(digest) } else { Audit::FreshRanFirst(digest) });
        }
        let rejection = outcome.err();
        rejection.map(|rejection| Audit::Aborted { rejection, worn: call.worn }).ok_or_else(|| {
            MachineFault::new(
                "a call succeeded, but its transaction was rolled back: this is a bug in Telegraft; please report it",
            )
        })
    }

    /// Handles a reused instance's run that aborted the transaction: a fresh instance must run the entry.
    pub(crate) fn record_abort_by_reuse(
        &mut self,
        index: Index,
        rejection: Rejection,
        worn: bool,
    ) -> Result<EntryResult, MachineFault> {
        let digest = self.effects_so_far(&Err(rejection))?;
        // The outcome of a worn instance depends on its history, so it is not compared with the fresh instance's.
        self.reuse.record_abort(index, (!worn).then_some(digest));
        Ok(EntryResult::AbortedByReuse)
    }

    /// Compares the open entry's effects and `result` with `other`, the digest of its undone first run. One of the two
    /// runs is by a reused instance. If they differ, the instance is discarded, and the end of reuse is requested. Does
    /// nothing if `other` is `None`.
    pub(crate) fn compare_runs(
        &mut self,
        batch: &mut Batch,
        index: Index,
        other: Option<EffectDigest>,
        result: &Result<Bytes, CallAbort>,
    ) -> Result<(), MachineFault> {
        let Some(other) = other else {
            return Ok(());
        };
        let current = match result {
            Ok(reply) => self.effects_so_far(&compared_outcome(batch, reply.clone()))?,
            Err(CallAbort::Rejected(rejection)) => self.effects_so_far(&Err(rejection.clone()))?,
            Err(CallAbort::Fault(_)) => return Ok(()),
        };
        if other != current
            && let Some(active) = batch.active().cloned()
        {
            self.report_reuse_difference(&active, index);
            batch.discard_instance();
        }
        Ok(())
    }

    /// Queues a request to end the module's reuse: at this entry a reused instance had other effects than a fresh one.
    /// The request is kept over a replay, which may not show the difference again: an honest module never differs.
    pub(crate) fn report_reuse_difference(&mut self, active: &ActiveModule, index: Index) {
        tracing::warn!(index, module = &*active.label, "a reused instance behaved differently from a fresh one");
        self.reuse.record_difference(active, index);
    }

    /// The digest of the open entry's effects and outcome; of the outcome alone if the entry aborted the transaction.
    fn effects_so_far(&self, outcome: &Outcome) -> Result<EffectDigest, MachineFault> {
        let database = self.core.database()?;
        if database.host().is_autocommit() {
            database.effects().forget();
        }
        let schema = |hasher: &mut blake3::Hasher| hash_schema(database.host(), hasher);
        let digest = chain::extend_digest(database.effects(), &[0; 32], 0, outcome, schema);
        digest.map_err(|e| fault("cannot read the schema", e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audits_are_dense_after_an_activation_and_one_of_64_later() {
        for activated in [2, 1_000_000] {
            let audited = |from: u64, to: u64| (from..to).filter(|n| is_audited(activated + n, activated)).count();
            assert_eq!(audited(1, 65), 64);
            let next = audited(65, 257);
            assert!((64..=110).contains(&next), "{next}");
            let later = audited(1_000_000, 1_064_000);
            assert!((990..=1_010).contains(&later), "{later}");
        }
    }
}
