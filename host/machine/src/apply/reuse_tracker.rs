//! Which entries may run in a [reused](super::reuse) instance, and what the checks of reuse have found since the last
//! commit.

use std::collections::BTreeMap;

use bytes::Bytes;
use telegraft_proto::internal::EndReuse;
use telegraft_raft::Index;

use crate::state::{active::ActiveModule, schema::EffectDigest};

/// Number of calls after a start of this host for which reused instances are compared with fresh ones, whatever their
/// index.
const STARTUP_COMPARISONS: u32 = 64;

/// What this process knows about reused instances. Kept when a transaction is rolled back, because the replay depends
/// on it.
pub(super) struct ReuseTracker {
    /// Newest index up to which no entry may use a reused instance.
    fresh_through: Index,
    /// How many of the [comparisons after a start](STARTUP_COMPARISONS) are still to be made.
    startup_comparisons_left: u32,
    since_commit: Findings,
}

impl Default for ReuseTracker {
    /// The state of a host that has just started.
    fn default() -> ReuseTracker {
        ReuseTracker {
            fresh_through: 0,
            startup_comparisons_left: STARTUP_COMPARISONS,
            since_commit: Findings::default(),
        }
    }
}

/// Findings since the last commit, also of transactions that were rolled back.
#[derive(Default)]
struct Findings {
    /// Entries at which a reused instance aborted the transaction, each with the digest of the outcome. A fresh
    /// instance must run them.
    aborted: BTreeMap<Index, Option<EffectDigest>>,
    /// The newest entry at which a reused instance had other effects than a fresh one.
    end_request: Option<EndReuse>,
}

impl ReuseTracker {
    /// Whether a reused instance may run the entry at `index`.
    pub(super) fn allows(&self, index: Index) -> bool {
        index > self.fresh_through
    }

    /// Makes all entries up to `index` run in fresh instances.
    pub(super) fn forbid_through(&mut self, index: Index) {
        self.fresh_through = index;
    }

    /// Uses up one of the [comparisons after a start](STARTUP_COMPARISONS). Returns false if none was left.
    pub(super) fn take_startup_comparison(&mut self) -> bool {
        let is_compared = self.startup_comparisons_left > 0;
        self.startup_comparisons_left = self.startup_comparisons_left.saturating_sub(1);
        is_compared
    }

    /// Records that a reused instance aborted the transaction at this entry. `effects` is the digest to compare with a
    /// fresh instance's; `None` if they are not compared.
    pub(super) fn record_abort(&mut self, index: Index, effects: Option<EffectDigest>) {
        self.since_commit.aborted.insert(index, effects);
    }

    /// What [`ReuseTracker::record_abort`] recorded for this entry; `None` if nothing.
    pub(super) fn aborted_at(&self, index: Index) -> Option<Option<EffectDigest>> {
        self.since_commit.aborted.get(&index).copied()
    }

    /// Records that a reused instance had other effects than a fresh one at this entry.
    pub(super) fn record_difference(&mut self, active: &ActiveModule, index: Index) {
        let digest = Bytes::copy_from_slice(&active.record.digest.0);
        self.since_commit.end_request = Some(EndReuse { digest, index });
    }

    /// Whether the entry at `index` was decided by a fresh instance because reused ones were not trusted. Then the
    /// transaction is to be committed after it.
    pub(super) fn needs_commit_after(&self, index: Index) -> bool {
        index == self.fresh_through || self.since_commit.aborted.contains_key(&index)
    }

    /// Whether a reused instance has differed from a fresh one since the last commit.
    pub(super) fn must_end(&self) -> bool {
        self.since_commit.end_request.is_some()
    }

    /// Forgets the findings when a transaction is committed. Returns the entry to propose if reuse must end.
    pub(super) fn commit(&mut self) -> Option<EndReuse> {
        std::mem::take(&mut self.since_commit).end_request
    }
}
