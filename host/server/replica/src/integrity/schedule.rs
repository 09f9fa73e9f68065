//! When a group needs a checkpoint. Reads no clock.
//!
//! Replicas whose exchanged digests agree need none, unless their log is archived: a replay has only the digests in the
//! log. Checkpoints and the answers to them do not cause another one, unless no majority has settled a difference.

use std::time::{Duration, Instant};

use telegraft_raft::Index;

/// Number of entries without a comparison after which a checkpoint is due regardless of time. Replaying that many to
/// find a difference takes seconds.
pub(super) const ENTRIES_BETWEEN_MAX: u64 = 65_536;
/// How long an entry waits for an agreement. Digests need a commit of each replica, and a heartbeat of its host.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// What is known of a group now. The indexes are 0 if there was no such entry since the start.
#[derive(Clone, Copy, Default)]
pub(super) struct CheckpointFacts {
    /// The newest entry with effects.
    pub work: Index,
    /// The newest checkpoint, also of another leader.
    pub checkpoint: Index,
    /// The newest checkpoint at which a majority has reported this replica's digest. That halts the others.
    pub verified: Index,
    /// The entry up to which the exchanged digests agree.
    pub agreed: Index,
    /// The entry at which some of them differ.
    pub differs_at: Option<Index>,
    /// Whether some will not come, because a host is down or of an earlier release.
    pub lacks_digests: bool,
    /// Whether a checkpoint has found a difference, and no majority. A lost report may be all that is missing.
    pub is_unsettled: bool,
    /// Whether the machine has a warning, as it does after a difference, also one that an operator has overruled.
    pub has_warning: bool,
}

impl CheckpointFacts {
    /// The entry up to which the replicas have been compared.
    pub(super) fn compared_index(&self) -> Index {
        // A replica that starts is unsettled if its newest checkpoint has no majority, and no agreement changes that.
        let may_lack_majority = self.has_warning && self.verified < self.checkpoint.max(1);
        if may_lack_majority { self.checkpoint } else { self.checkpoint.max(self.agreed) }
    }

    /// Whether replicas are known to differ, and no checkpoint has decided that. One whose reports were lost decides
    /// nothing.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_unsettled || self.differs_at.is_some_and(|at| self.verified <= at.min(self.work))
    }
}

/// The checkpoints of one group.
pub(super) struct Schedule {
    /// The longest time for which an entry stays without a comparison, and the shortest between two checkpoints.
    interval: Duration,
    /// The time after which entries are archived; `None`: never.
    archived_after: Option<Duration>,
    newest_checkpoint: Index,
    /// When a checkpoint was last applied or proposed.
    last_checkpoint_at: Instant,
    /// An entry that waits for a comparison, and since when. Later entries begin their wait when this one ends.
    waiting: Option<(Index, Instant)>,
}

impl Schedule {
    pub(super) fn new(interval: Duration, archived_after: Option<Duration>, now: Instant) -> Self {
        Self { interval, archived_after, newest_checkpoint: 0, last_checkpoint_at: now, waiting: None }
    }

    /// Follows a change of the settings of backups.
    pub(super) fn set_archived_after(&mut self, archived_after: Option<Duration>) {
        self.archived_after = archived_after;
    }

    pub(super) fn note_proposal(&mut self, now: Instant) {
        self.last_checkpoint_at = now;
    }

    /// The time from `now` after which a checkpoint is due if the facts stay the same; `None`: never. Also records what
    /// has changed since the last call.
    pub(super) fn due_in(&mut self, facts: CheckpointFacts, now: Instant) -> Option<Duration> {
        if facts.checkpoint != self.newest_checkpoint {
            self.newest_checkpoint = facts.checkpoint;
            self.last_checkpoint_at = now;
        }
        let compared = facts.compared_index();
        let still_waits = self.waiting.is_some_and(|(index, _)| index > compared);
        if !still_waits {
            self.waiting = (facts.work > compared).then_some((facts.work, now));
        }
        if facts.work.saturating_sub(compared) >= ENTRIES_BETWEEN_MAX {
            return Some(Duration::ZERO);
        }
        // Half of the interval, because an entry may have to wait twice: for an earlier entry, and then for itself.
        let agreement_timeout =
            if facts.lacks_digests { Duration::ZERO } else { AGREEMENT_TIMEOUT.min(self.interval / 2) };
        let since_checkpoint = now - self.last_checkpoint_at;
        let due_for_difference = facts.is_urgent().then_some(Duration::ZERO);
        let due_for_missing_agreement = self.waiting.map(|(_, since)| agreement_timeout.saturating_sub(now - since));
        // This counts from the last checkpoint. So a rare write gets its checkpoint at once, and one segment of the
        // archive has both.
        let due_for_archive = match self.archived_after {
            Some(after) if facts.work > facts.checkpoint => Some(after.saturating_sub(since_checkpoint)),
            _ => None,
        };
        let earliest = [due_for_difference, due_for_missing_agreement, due_for_archive].into_iter().flatten().min()?;
        // Two checkpoints are at least one interval apart.
        Some(earliest.max(self.interval.saturating_sub(since_checkpoint)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the facts at each second since the start, and returns the seconds until a checkpoint. The interval is 10
    /// s.
    fn schedule(archived_after: Option<u64>) -> impl FnMut(u64, CheckpointFacts) -> Option<u64> {
        let begun = Instant::now();
        let mut schedule = Schedule::new(Duration::from_secs(10), archived_after.map(Duration::from_secs), begun);
        move |second, facts| schedule.due_in(facts, begun + Duration::from_secs(second)).map(|left| left.as_secs())
    }

    fn facts(work: Index, checkpoint: Index, agreed: Index) -> CheckpointFacts {
        CheckpointFacts { work, checkpoint, agreed, ..CheckpointFacts::default() }
    }

    #[test]
    fn replicas_that_keep_agreeing_need_no_checkpoint() {
        let mut at = schedule(None);
        assert_eq!(at(10, CheckpointFacts::default()), None);
        for second in 11..100 {
            assert_eq!(at(second, facts(second * 10_000, 0, (second - 1) * 10_000)), Some(1));
        }
        assert_eq!(at(100, facts(990_000, 0, 990_000)), None);
    }

    #[test]
    fn an_entry_without_an_agreement_gets_a_checkpoint_after_a_second() {
        let mut at = schedule(None);
        assert_eq!([at(20, facts(5, 0, 4)), at(20, facts(6, 0, 4)), at(21, facts(6, 0, 5))], [Some(1); 3]);
        assert_eq!([at(22, facts(6, 0, 5)), at(22, facts(6, 7, 5))], [Some(0), None]);
        assert_eq!(at(23, facts(11, 7, 5)), Some(9), "one checkpoint in each interval");
        assert_eq!(at(24, facts(7 + ENTRIES_BETWEEN_MAX, 7, 5)), Some(0));
    }

    #[test]
    fn digests_that_cannot_come_are_not_waited_for() {
        let mut at = schedule(None);
        assert_eq!(at(20, CheckpointFacts { lacks_digests: true, ..facts(5, 0, 4) }), Some(0));
        assert_eq!(at(40, CheckpointFacts { lacks_digests: true, ..facts(5, 6, 4) }), None);
    }

    #[test]
    fn a_difference_gets_checkpoints_until_a_majority_has_reported() {
        let mut at = schedule(None);
        assert_eq!(
            at(20, CheckpointFacts { differs_at: Some(5), ..facts(0, 0, 0) }),
            Some(0),
            "the write was before a restart"
        );
        assert_eq!(
            at(20, CheckpointFacts { differs_at: Some(5), ..facts(5, 0, 5) }),
            Some(0),
            "a replica has applied it again"
        );
        let reports_lost = CheckpointFacts { differs_at: Some(6), ..facts(5, 6, 5) };
        assert_eq!([at(21, reports_lost), at(21, CheckpointFacts { verified: 6, ..reports_lost })], [Some(10), None]);
        let halted = CheckpointFacts { differs_at: Some(5), verified: 6, ..facts(10, 6, 4) };
        assert!(!halted.is_urgent(), "later writes wait for their turn");
        assert_eq!(at(22, CheckpointFacts { is_unsettled: true, ..facts(5, 6, 5) }), Some(9));
    }

    #[test]
    fn after_a_difference_an_agreement_counts_only_if_the_newest_checkpoint_has_a_majority() {
        let mut at = schedule(None);
        let warned = |verified: Index, rest: CheckpointFacts| CheckpointFacts { has_warning: true, verified, ..rest };
        assert_eq!(at(20, warned(0, facts(0, 0, 8))), None, "an idle machine stays idle");
        assert_eq!(at(20, warned(0, facts(9, 0, 9))), Some(1), "the checkpoint was before a restart");
        assert_eq!(at(21, warned(2, facts(9, 6, 9))), Some(10), "a rebuilt replica has applied it again");
        assert_eq!(at(40, warned(10, facts(14, 10, 14))), None);
    }

    #[test]
    fn an_archived_log_gets_checkpoints_although_replicas_agree() {
        let mut at = schedule(Some(60));
        assert_eq!([at(70, facts(5, 0, 5)), at(70, facts(5, 6, 5))], [Some(0), None]);
        assert_eq!([at(80, facts(10, 6, 10)), at(130, facts(11, 6, 11))], [Some(50), Some(0)]);
    }
}
