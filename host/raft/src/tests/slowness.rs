//! Elections while disks or links are slow, in a group whose delays are whole numbers of ticks.

use std::collections::{BTreeMap, VecDeque};

use crate::{ConfState, Config, MemStorage, Message, MessageKind, NodeId, Raft, Ready, Role, Term};

const ELECTION_TICKS: u64 = 10;

struct SlowNode {
    raft: Raft<MemStorage>,
    sync_ticks: u64,
    /// The writes in progress, with the tick at which each is durable.
    writes: VecDeque<(u64, Ready)>,
}

struct SlowGroup {
    now: u64,
    /// The nodes that run.
    nodes: BTreeMap<NodeId, SlowNode>,
    latency_ticks: u64,
    is_connected: bool,
    /// The messages on their way, with the tick at which each arrives.
    network: VecDeque<(u64, Message)>,
}

fn node(id: NodeId, voters: u64, seed: u64, pre_vote: bool) -> Raft<MemStorage> {
    let members = ConfState { voters: (1..=voters).collect(), ..ConfState::default() };
    let config = Config { pre_vote, ..Config::new(id, seed * 10 + id) };
    Raft::new(config, MemStorage::with_conf_state(members)).unwrap()
}

impl SlowGroup {
    /// A group with one running node for each of `sync_ticks`, and one more voter that is dead.
    fn new(seed: u64, pre_vote: bool, sync_ticks: &[u64], latency_ticks: u64) -> Self {
        let voters = sync_ticks.len() as u64 + 1;
        let start = |(id, &sync_ticks): (NodeId, &u64)| {
            (id, SlowNode { raft: node(id, voters, seed, pre_vote), sync_ticks, writes: VecDeque::new() })
        };
        let nodes = (1..).zip(sync_ticks).map(start).collect();
        Self { now: 0, nodes, latency_ticks, is_connected: true, network: VecDeque::new() }
    }

    fn tick(&mut self) {
        self.now += 1;
        while let Some((_, message)) = self.network.pop_front_if(|(arrival, _)| *arrival <= self.now) {
            if let Some(node) = self.nodes.get_mut(&message.to) {
                node.raft.step(message).unwrap();
            }
        }
        let mut sent = Vec::new();
        for node in self.nodes.values_mut() {
            node.raft.tick();
            let mut ready = node.raft.ready();
            sent.append(&mut ready.messages);
            let sync_ticks = if ready.must_sync { node.sync_ticks } else { 0 };
            node.writes.push_back((self.now + sync_ticks, ready));
            while let Some((_, write)) = node.writes.pop_front_if(|(durable_at, _)| *durable_at <= self.now) {
                node.raft.storage_mut().append(&write.entries).unwrap();
                write.append.into_iter().for_each(|ticket| node.raft.persisted(ticket));
                sent.extend(write.messages_after_append);
            }
        }
        if self.is_connected {
            self.network.extend(sent.into_iter().map(|message| (self.now + self.latency_ticks, message)));
        }
    }

    /// The leader and its term, if it has committed an entry of that term.
    fn leader(&self) -> Option<(NodeId, Term)> {
        let works =
            |raft: &&Raft<_>| raft.role() == Role::Leader && raft.term_at(raft.commit_index()) == Ok(raft.term());
        self.nodes.values().map(|node| &node.raft).find(works).map(|raft| (raft.id(), raft.term()))
    }

    fn run(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.tick());
    }

    /// Lets no message of `sender` arrive for so many ticks, as behind a lost packet.
    fn hold_up(&mut self, sender: NodeId, ticks: u64) {
        for (arrival, _) in self.network.iter_mut().filter(|(_, message)| message.from == sender) {
            *arrival = (*arrival).max(self.now + ticks);
        }
        self.network.make_contiguous().sort_by_key(|(arrival, _)| *arrival);
    }

    /// Runs the group until it has a leader, for `ticks` at most. Returns whether it has one.
    fn elects_within(&mut self, ticks: u64) -> bool {
        let deadline = self.now + ticks;
        while self.leader().is_none() && self.now < deadline {
            self.tick();
        }
        self.leader().is_some()
    }
}

#[test]
fn a_majority_elects_a_lasting_leader_however_slow_its_disks_and_links_are() {
    for delay in [15, 50, 200] {
        let conditions: [(&[u64], u64); 6] = [
            (&[0, delay], 1),
            (&[delay, delay], 1),
            (&[0, 0], delay),
            (&[0, 0, delay, delay * 2], 1),
            (&[delay; 4], 1),
            (&[delay; 4], delay),
        ];
        for (sync_ticks, latency_ticks) in conditions {
            for seed in 0..10 {
                let pre_vote = seed % 2 == 0;
                let case = format!("syncs {sync_ticks:?}, latency {latency_ticks}, seed {seed}");
                let mut group = SlowGroup::new(seed, pre_vote, sync_ticks, latency_ticks);
                assert!(group.elects_within(delay * 100), "no leader with {case}");
                let leader = group.leader();
                group.run(delay * 10);
                assert_eq!(group.leader(), leader, "with {case}");
            }
        }
    }
}

#[test]
fn gaps_between_heartbeats_that_are_shorter_than_the_round_trip_depose_no_leader() {
    for seed in 0..10 {
        let mut group = SlowGroup::new(seed, true, &[0, 0, 0, 0], 100);
        assert!(group.elects_within(10_000));
        group.run(1_000);
        let (leader, term) = group.leader().unwrap();
        for round in 0..50 {
            group.hold_up(leader, ELECTION_TICKS * 5);
            group.run(ELECTION_TICKS * 6 + round);
            assert_eq!(group.leader(), Some((leader, term)), "with seed {seed}, in round {round}");
        }
    }
}

#[test]
fn a_vote_that_arrives_after_the_timeout_still_wins_the_first_election() {
    let mut group = SlowGroup::new(1, true, &[0, 200], 1);
    group.nodes.get_mut(&1).unwrap().raft.campaign();
    assert!(group.elects_within(500));
    assert_eq!(group.leader(), Some((1, 1)));
}

#[test]
fn a_node_that_was_isolated_has_not_slowed_down() {
    for pre_vote in [true, false] {
        let mut group = SlowGroup::new(1, pre_vote, &[0, 0], 1);
        group.is_connected = false;
        group.run(1_000);
        group.is_connected = true;
        assert!(group.elects_within(ELECTION_TICKS * 6));
    }
}

#[test]
fn after_an_election_on_slow_disks_the_timeouts_are_short_again() {
    let mut group = SlowGroup::new(1, false, &[100; 4], 1);
    assert!(group.elects_within(10_000));
    group.run(200);
    group.is_connected = false;
    group.run(ELECTION_TICKS * 2 + 1);
    for node in group.nodes.values() {
        assert_eq!(node.raft.leader(), 0, "node {} has not noticed the cut", node.raft.id());
    }
}

#[test]
fn a_leader_that_has_stepped_down_does_not_win_its_term_again() {
    let mut raft = node(1, 3, 1, true);
    let store = |raft: &mut Raft<MemStorage>| {
        let ready = raft.ready();
        raft.storage_mut().append(&ready.entries).unwrap();
        ready.append.into_iter().for_each(|ticket| raft.persisted(ticket));
    };
    let grant = |kind, from| Message { term: 1, ..Message::new(kind, from, 1) };
    raft.campaign();
    for kind in [MessageKind::PreVoteResponse, MessageKind::VoteResponse] {
        store(&mut raft);
        raft.step(grant(kind, 2)).unwrap();
    }
    assert_eq!(raft.role(), Role::Leader);

    while raft.role() != Role::PreCandidate {
        store(&mut raft);
        raft.tick();
    }
    for voter in [2, 3] {
        raft.step(grant(MessageKind::VoteResponse, voter)).unwrap();
    }
    assert_eq!((raft.role(), raft.term()), (Role::PreCandidate, 1));
}
