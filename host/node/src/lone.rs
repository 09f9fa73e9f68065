//! A *lone* write finds its group quiescent, long after the last request. Owns the one round for which it wakes the group: each
//! member gets the entry, acknowledges it, and learns of the commit from the leader's last heartbeat.
//!
//! That heartbeat replaces the empty append that would announce the commit. It cannot be the other way round: appends may wait
//! behind large ones of other groups, and followers that hear nothing campaign.
//!
//! Anything else ends the round, and the group stays awake as usual: another request, a lost peer, or a heartbeat that is due
//! because a member is slow. So the followers of a busy group still notice the loss of their leader by themselves.

use std::time::Duration;

use telegraft_ports::Ports;
use telegraft_raft::{Message, MessageKind, NodeId, Raft, Storage};

use crate::{input::Input, quiescence};

/// A leader's round for a lone write.
#[derive(Default)]
struct Round {
    /// The members that have been sent the last heartbeat.
    told: Vec<NodeId>,
    /// The core's announcements of the commit to the others. To Raft, this is a network that delays and loses messages.
    held: Vec<Message>,
}

/// Recognizes the lone writes of one node.
#[derive(Default)]
pub(crate) struct LoneWrites {
    /// The time without requests after which a write is lone; `None`: never.
    after: Option<Duration>,
    woken_at: Duration,
    round: Option<Round>,
}

impl LoneWrites {
    pub(crate) fn set_after(&mut self, pause: Duration) {
        self.after = Some(pause);
    }

    pub(crate) fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Takes an input that wakes the node, or keeps it awake. `slept` says whether the node is a quiescent leader.
    pub(crate) fn wake<R>(&mut self, input: &Input<R>, slept: bool, now: Duration, ports: &mut impl Ports) {
        let pause = now.saturating_sub(std::mem::replace(&mut self.woken_at, now));
        match input {
            Input::Write(_) if slept && self.after.is_some_and(|after| pause >= after) => {
                self.round = Some(Round::default());
            }
            Input::Peer(message) if message.kind == MessageKind::AppendResponse && !message.reject => {}
            _ => self.give_up(ports),
        }
    }

    /// Sends a message of the core, unless a last heartbeat is to replace it.
    pub(crate) fn send(&mut self, message: Message, ports: &mut impl Ports) {
        if message.kind != MessageKind::Append {
            self.give_up(ports);
        }
        match &mut self.round {
            Some(round) if message.entries.is_empty() && message.index == message.commit => round.held.push(message),
            _ => ports.send(message),
        }
    }

    /// Sends the last heartbeat to the members that have acknowledged the whole log, which must be committed. Returns whether
    /// all have had it.
    pub(crate) fn announce<S: Storage>(&mut self, raft: &Raft<S>, ports: &mut impl Ports) -> bool {
        let Some(Round { told, held }) = &mut self.round else { return false };
        let me = raft.id();
        let last = raft.last_index();
        let progress = raft.status().progress;
        for (id, member) in &progress {
            if *id != me && member.match_index == last && !told.contains(id) {
                ports.send(quiescence::last_heartbeat(me, *id, raft.term(), last));
                told.push(*id);
            }
        }
        held.retain(|message| !told.contains(&message.to));
        progress.keys().all(|id| *id == me || told.contains(id))
    }

    /// Ends the round of a group that becomes quiescent.
    pub(crate) fn finish(&mut self) {
        self.round = None;
    }

    /// Ends the round of a group that stays awake.
    fn give_up(&mut self, ports: &mut impl Ports) {
        self.round.take().into_iter().flat_map(|round| round.held).for_each(|message| ports.send(message));
    }
}
