//! Lease-based reads: a leader that has recently proven that it leads answers reads without asking again. This module
//! has the rules that make this sound, for both sides: how long a leader's lease lasts, and which candidates the voters
//! refuse meanwhile.
//!
//! The leader's lease begins when a read-index round that a quorum then confirms is *started* (thesis §6.4.1), and
//! lasts for [`NodeConfig::lease`](crate::NodeConfig::lease) of the leader's own clock, including pauses of its
//! process. Every voter of that quorum heard from the leader after that point, and refuses its vote to all others for
//! `election_ticks` ticks. By *its* clock these take less time than that many whole ticks: the first was already in
//! progress, and a runner that was late catches up on ticks (by how many is known to the runner). So a lease is sound
//! as long as
//!
//! ```text
//! lease  <=  (election_ticks - early) * tick * (1 - drift)
//! ```
//!
//! where `early` is 1 for a runner that never catches up on ticks, plus one for each tick that it may catch up on, and
//! `drift` is the limit on the difference between the rates of two hosts' clocks. The core refuses votes too (thesis
//! §4.2.3), but it forgets which leader it heard when it restarts or sees a later term, so the rule is enforced here
//! again, by ticks alone.
//!
//! Three things end a lease early, since another leader may then be elected without waiting: another term or role, a
//! configuration change, and a leadership transfer, after which there are no leases for the rest of the term (the
//! request to campaign may arrive late).

use std::time::Duration;

use telegraft_raft::{
    CAMPAIGN_TRANSFER, Index, Message, MessageKind, Term,
    defects::{self, Defect},
};

/// The state that a lease depends on. The lease ends when it changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaseScope {
    pub term: Term,
    /// Index of the configuration in effect.
    pub conf_index: Index,
}

/// The lease rules of both sides, for one node.
pub(crate) struct Leases {
    /// The duration of a lease; `None`: leases are disabled.
    length: Option<Duration>,
    /// The newest lease of this node as a leader: what it is valid for, and when it began.
    held: Option<(LeaseScope, Duration)>,
    /// The newest term in which a leadership transfer was started.
    last_transfer_term: Term,
    /// Ticks since a leader was heard from, or since the start: what happened before a restart is not known.
    silence_ticks: u32,
    /// Number of ticks without a leader's message for which this node refuses its vote.
    refuse_ticks: u32,
}

impl Leases {
    pub(crate) fn new(length: Option<Duration>, refuse_ticks: u32) -> Self {
        Leases { length, held: None, last_transfer_term: 0, silence_ticks: 0, refuse_ticks }
    }

    pub(crate) fn tick(&mut self) {
        self.silence_ticks = self.silence_ticks.saturating_add(1);
    }

    /// Whether a message from a peer may be passed to the core. Refuses vote requests while a leader may have a lease.
    pub(crate) fn admits(&mut self, message: &Message, own_term: Term) -> bool {
        if self.length.is_none() {
            return true;
        }
        match message.kind {
            MessageKind::Append | MessageKind::Heartbeat | MessageKind::Snapshot if message.term >= own_term => {
                self.silence_ticks = 0;
                true
            }
            MessageKind::Vote | MessageKind::PreVote if message.context != CAMPAIGN_TRANSFER => {
                self.silence_ticks >= self.refuse_ticks
            }
            _ => true,
        }
    }

    /// Records that a leadership transfer may be in progress in `term`.
    pub(crate) fn record_transfer(&mut self, term: Term) {
        // A transfer must end the lease, because voters elect the transferee without waiting for it to expire. In class
        // 9, the lease continues.
        if defects::active(Defect::LeaseSurvivesTransfer) {
            return;
        }
        self.last_transfer_term = self.last_transfer_term.max(term);
    }

    /// Begins or renews the lease, because a quorum has confirmed that this node led at `requested_at`, when it asked.
    pub(crate) fn renew(&mut self, scope: LeaseScope, asked_at: Duration) {
        if self.length.is_some() && self.last_transfer_term < scope.term {
            // The lease must begin with the request, by a clock that runs while the process is paused. In class 36, it
            // begins with the response, and is measured in ticks, which do not pass during a pause.
            let started_at = if defects::active(Defect::LeaseIgnoresPauses) { self.tick_clock() } else { asked_at };
            self.held = Some((scope, started_at));
        }
    }

    /// Whether this node may answer a read at `now` without asking a quorum. `scope` describes its current leadership.
    pub(crate) fn is_valid(&self, scope: LeaseScope, now: Duration) -> bool {
        let (Some(length), Some((lease_scope, started_at))) = (self.length, self.held) else { return false };
        // Class 36 measures the lease in ticks; see `renew`.
        let counts_ticks = defects::active(Defect::LeaseIgnoresPauses);
        let (now, length) = if counts_ticks {
            (self.tick_clock(), Duration::from_secs(self.refuse_ticks.into()))
        } else {
            (now, length)
        };
        lease_scope == scope && self.last_transfer_term < scope.term && now.saturating_sub(started_at) < length
    }
}

impl Leases {
    /// A clock for class 36: one second per tick. (A leader hears from no other leader, so this grows while a node
    /// leads.)
    fn tick_clock(&self) -> Duration {
        Duration::from_secs(self.silence_ticks.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_millis(90);
    const REIGN: LeaseScope = LeaseScope { term: 3, conf_index: 0 };

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_lease_begins_with_the_request_not_with_the_response() {
        let mut leases = Leases::new(Some(LENGTH), 10);
        assert!(!leases.is_valid(REIGN, ms(0)));
        leases.renew(REIGN, ms(100));
        assert!(leases.is_valid(REIGN, ms(189)) && !leases.is_valid(REIGN, ms(190)));
    }

    #[test]
    fn another_term_another_configuration_or_a_transfer_ends_it() {
        let mut leases = Leases::new(Some(LENGTH), 10);
        leases.renew(REIGN, ms(100));
        assert!(!leases.is_valid(LeaseScope { term: 4, ..REIGN }, ms(101)));
        assert!(!leases.is_valid(LeaseScope { conf_index: 7, ..REIGN }, ms(101)));
        leases.record_transfer(3);
        assert!(!leases.is_valid(REIGN, ms(101)));
        leases.renew(REIGN, ms(102));
        assert!(!leases.is_valid(REIGN, ms(103)), "for the rest of the term");
        leases.renew(LeaseScope { term: 4, ..REIGN }, ms(104));
        assert!(leases.is_valid(LeaseScope { term: 4, ..REIGN }, ms(105)));
    }

    #[test]
    fn a_voter_refuses_until_it_has_heard_no_leader_for_long_enough() {
        let vote = Message { term: 5, ..Message::new(MessageKind::PreVote, 2, 1) };
        let transfer = Message { context: CAMPAIGN_TRANSFER.into(), ..vote.clone() };
        let heartbeat = Message { term: 4, ..Message::new(MessageKind::Heartbeat, 3, 1) };
        let mut leases = Leases::new(Some(LENGTH), 2);
        leases.tick();
        assert!(!leases.admits(&vote, 4), "it has just started");
        leases.tick();
        assert!(leases.admits(&vote, 4));
        assert!(leases.admits(&heartbeat, 5), "from an earlier term: no longer the leader");
        assert!(leases.admits(&vote, 5));
        assert!(leases.admits(&heartbeat, 4));
        assert!(!leases.admits(&vote, 4) && leases.admits(&transfer, 4));
        let mut none = Leases::new(None, 2);
        assert!(none.admits(&vote, 4), "without leases the core decides alone");
    }
}
