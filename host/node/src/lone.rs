//! A *lone* write is one that finds its group quiescent, long after the last request. It wakes the group for only one
//! round: each member gets the entry, acknowledges it, and learns of the commit from the leader's *last heartbeat*, the
//! one that makes the member quiescent again (see `quiescence.rs`).
//!
//! That heartbeat replaces the empty append that would announce the commit. The append could not replace the heartbeat
//! instead, because appends may wait behind large ones of other groups, and followers that hear nothing campaign.
//!
//! Anything else ends the round, and the group stays awake as usual: another request, a lost peer, or a heartbeat that
//! is due because a member is slow. So the followers of a busy group still notice the loss of their leader by
//! themselves.

use std::time::Duration;

use telegraft_ports::Ports;
use telegraft_raft::{Message, MessageKind, NodeId, Raft, Storage};

use crate::{input::Input, quiescence};

/// A leader's round for a lone write.
#[derive(Default)]
struct LoneWriteRound {
    /// The members that have been sent the last heartbeat.
    notified: Vec<NodeId>,
    /// The core's empty appends that announce the commit to the other members. They are dropped when the last heartbeat
    /// replaces them, and sent if the round ends early. To Raft, this is a network that delays and loses messages.
    held_appends: Vec<Message>,
}

/// Recognizes the lone writes of one node.
#[derive(Default)]
pub(crate) struct LoneWrites {
    /// The time without requests after which a write is lone; `None`: never.
    min_pause: Option<Duration>,
    /// When the last input came that woke the node or kept it awake.
    woken_at: Duration,
    round: Option<LoneWriteRound>,
}

impl LoneWrites {
    pub(crate) fn set_min_pause(&mut self, pause: Duration) {
        self.min_pause = Some(pause);
    }

    pub(crate) fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Handles an input that wakes the node, or keeps it awake. A write to a quiescent leader after a long pause begins
    /// a round. An acknowledgement belongs to the round, and any other input ends it.
    pub(crate) fn on_waking_input<R>(
        &mut self,
        input: &Input<R>,
        is_quiescent_leader: bool,
        now: Duration,
        ports: &mut impl Ports,
    ) {
        let pause = now.saturating_sub(std::mem::replace(&mut self.woken_at, now));
        match input {
            Input::Write(_) if is_quiescent_leader && self.min_pause.is_some_and(|min_pause| pause >= min_pause) => {
                self.round = Some(LoneWriteRound::default());
            }
            Input::Peer(message) if message.kind == MessageKind::AppendResponse && !message.reject => {}
            _ => self.abandon_round(ports),
        }
    }

    /// Sends a message of the core. During a round, an append that only announces the commit is held back, and any
    /// message other than an append ends the round.
    pub(crate) fn send(&mut self, message: Message, ports: &mut impl Ports) {
        if message.kind != MessageKind::Append {
            self.abandon_round(ports);
        }
        match &mut self.round {
            Some(round) if message.entries.is_empty() && message.index == message.commit => {
                round.held_appends.push(message)
            }
            _ => ports.send(message),
        }
    }

    /// Sends the last heartbeat to the members that have acknowledged the whole log and have not had it yet. The log
    /// must be committed. Returns whether all members have had the heartbeat by now.
    pub(crate) fn announce_commit<S: Storage>(&mut self, raft: &Raft<S>, ports: &mut impl Ports) -> bool {
        let Some(LoneWriteRound { notified: told, held_appends: held }) = &mut self.round else { return false };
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

    /// Ends the round of a group that stays awake, and sends the appends that were held back.
    fn abandon_round(&mut self, ports: &mut impl Ports) {
        let Some(round) = self.round.take() else { return };
        for message in round.held_appends {
            ports.send(message);
        }
    }
}
