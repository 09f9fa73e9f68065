//! The node's guarantees, on three whole nodes whose messages, logs and machines are driven by hand: nothing is
//! answered before it is durable on a majority and applied, and every write gets exactly one answer, the true one.

mod lone;
mod quiescence;

use std::{
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use telegraft_node::{
    AppliedEntry, Contradiction, Input, Node, NodeConfig, ReadOutcome, Responder, Write, WriteOutcome,
};
use telegraft_ports::{LogWrite, Ports};
use telegraft_raft::{
    ConfChangeKind, ConfChangeSingle, ConfChangeV2, ConfState, Config, Entry, EntryKind, HardState, Index, Message,
    MessageKind, NodeId, Raft, Role, Snapshot, SnapshotMeta, StepError, Storage, StorageError, Term,
};

/// The durable data of one node. Clones share it.
#[derive(Clone, Default)]
struct Disk(Rc<RefCell<DiskContents>>);

#[derive(Default)]
struct DiskContents {
    hard_state: HardState,
    entries: Vec<Entry>,
    /// The index of the stored configuration.
    conf_index: Option<Index>,
}

impl Disk {
    fn write(&self, write: LogWrite) {
        let mut disk = self.0.borrow_mut();
        if let Some(first) = write.entries.first() {
            disk.entries.truncate(first.index as usize - 1);
            assert_eq!(disk.entries.len() as u64 + 1, first.index, "a write must not leave a gap");
            disk.entries.extend(write.entries);
        }
        if let Some(hard_state) = write.hard_state {
            disk.hard_state = hard_state;
        }
        if let Some(conf) = write.conf_state {
            disk.conf_index = Some(conf.index);
        }
    }
}

impl Storage for Disk {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        Ok((self.0.borrow().hard_state, ConfState { voters: vec![1, 2, 3], ..ConfState::default() }))
    }
    fn entries(&self, low: Index, high: Index, _: u64) -> Result<Vec<Entry>, StorageError> {
        let disk = self.0.borrow();
        disk.entries.get(low as usize - 1..high as usize - 1).map(<[_]>::to_vec).ok_or(StorageError::Unavailable)
    }
    fn term(&self, index: Index) -> Result<Term, StorageError> {
        match index {
            0 => Ok(0),
            _ => self.0.borrow().entries.get(index as usize - 1).map(|e| e.term).ok_or(StorageError::Unavailable),
        }
    }
    fn first_index(&self) -> Index {
        1
    }
    fn last_index(&self) -> Index {
        self.0.borrow().entries.len() as u64
    }
    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        Err(StorageError::SnapshotTemporarilyUnavailable)
    }
}

type Answers = Rc<ReceivedAnswers>;

/// The answers that clients received.
#[derive(Default)]
struct ReceivedAnswers {
    writes: RefCell<Vec<(u32, WriteOutcome)>>,
    reads: RefCell<Vec<(u32, ReadOutcome)>>,
}

struct Client(u32, Answers);

impl Responder for Client {
    fn respond(self, outcome: WriteOutcome) {
        self.1.writes.borrow_mut().push((self.0, outcome));
    }
    fn respond_read(self, outcome: ReadOutcome) {
        self.1.reads.borrow_mut().push((self.0, outcome));
    }
}

/// The work that a node has requested and that is not done yet.
#[derive(Default)]
struct RequestedWork {
    messages: Vec<Message>,
    writes: VecDeque<LogWrite>,
    applies: VecDeque<Vec<Entry>>,
    restores: VecDeque<Snapshot>,
}

impl Ports for RequestedWork {
    fn send(&mut self, message: Message) {
        self.messages.push(message);
    }
    fn persist(&mut self, write: LogWrite) {
        self.writes.push_back(write);
    }
    fn apply(&mut self, entries: Vec<Entry>) {
        self.applies.push_back(entries);
    }
    fn restore(&mut self, snapshot: Snapshot) {
        self.restores.push_back(snapshot);
    }
}

/// The time that is passed to turns. Only leases and lone writes depend on it.
const NOW: Duration = Duration::ZERO;

/// A member of the group, with the work that it has requested and its disk.
struct Member {
    node: Node<Disk, Client>,
    work: RequestedWork,
    disk: Disk,
}

struct World {
    nodes: BTreeMap<NodeId, Member>,
    /// Whether the log of each node completes its writes.
    disks_work: BTreeMap<NodeId, bool>,
    cut_off: Option<NodeId>,
    gets_no_appends: Option<NodeId>,
    /// The kinds of the messages that have arrived.
    arrived: Vec<MessageKind>,
    answers: Answers,
}

impl World {
    fn new(pending_writes_max: usize) -> Self {
        let node = |id: NodeId| {
            let disk = Disk::default();
            let config = Config {
                async_storage_writes: true,
                pre_vote: true,
                check_quorum: true,
                proposal_forwarding: false,
                ..Config::new(id, id)
            };
            let raft = Raft::new(config, disk.clone()).unwrap();
            let config = NodeConfig {
                pending_writes_max,
                pending_reads_max: 2,
                read_again_ticks: 5,
                lease: None,
                election_ticks: 10,
                quiesce_after_ticks: Some(5),
                incarnation: id,
            };
            (id, Member { node: Node::new(raft, 0, config), work: RequestedWork::default(), disk })
        };
        Self {
            nodes: (1..=3).map(node).collect(),
            disks_work: (1..=3).map(|id| (id, true)).collect(),
            cut_off: None,
            gets_no_appends: None,
            arrived: Vec::new(),
            answers: Answers::default(),
        }
    }

    fn give(&mut self, id: NodeId, input: Input<Client>) {
        let Member { node, work, .. } = self.nodes.get_mut(&id).unwrap();
        node.turn(NOW, [input], work).unwrap();
    }

    fn write(&mut self, id: NodeId, number: u32) {
        let write = Write { data: Bytes::from(number.to_string()), responder: Client(number, self.answers.clone()) };
        self.give(id, Input::Write(write));
    }

    /// Does all requested work until nothing is left: logs write, machines apply, messages arrive.
    fn settle(&mut self) {
        while self.settle_once() {}
    }

    /// Does one round of the requested work. Returns whether there was any.
    fn settle_once(&mut self) -> bool {
        let mut worked = false;
        for id in [1, 2, 3] {
            let Member { node, work, disk } = self.nodes.get_mut(&id).unwrap();
            if self.disks_work[&id]
                && let Some(write) = work.writes.pop_front()
            {
                disk.write(write);
                node.turn(NOW, [Input::Persisted { count: 1 }], work).unwrap();
                worked = true;
            }
            if let Some(entries) = work.applies.pop_front() {
                let applied = entries.iter().map(|e| AppliedEntry::new(e.index, e.term, Ok(e.data.clone()))).collect();
                node.turn(NOW, [Input::Applied(applied)], work).unwrap();
                worked = true;
            }
            for message in std::mem::take(&mut work.messages) {
                worked = true;
                let lost = [message.from, message.to].iter().any(|id| self.cut_off == Some(*id))
                    || (message.kind == MessageKind::Append && self.gets_no_appends == Some(message.to));
                if !lost && self.nodes.contains_key(&message.to) {
                    self.arrived.push(message.kind);
                    self.give(message.to, Input::Peer(message));
                }
            }
        }
        worked
    }

    /// Lets time pass for all nodes alike.
    fn tick(&mut self, times: u32) {
        for _ in 0..times {
            [1, 2, 3].into_iter().for_each(|id| self.give(id, Input::Tick));
            self.settle();
        }
    }

    fn quiescent(&self) -> Vec<NodeId> {
        self.nodes.iter().filter(|(_, Member { node, .. })| node.is_quiescent()).map(|(id, _)| *id).collect()
    }

    /// Lets time pass, for all nodes alike, until one of `candidates` leads.
    fn elect(&mut self, candidates: &[NodeId]) -> NodeId {
        for _ in 0..1_000 {
            for id in [1, 2, 3] {
                self.give(id, Input::Tick);
            }
            self.settle();
            let leads = |id: &&NodeId| self.nodes[*id].node.raft().role() == Role::Leader;
            if let Some(leader) = candidates.iter().find(leads) {
                return *leader;
            }
        }
        panic!("no leader was elected in 1,000 ticks");
    }

    fn read(&mut self, id: NodeId, number: u32) {
        self.give(id, Input::Read(Client(number, self.answers.clone())));
    }

    /// The number of messages of this kind that have arrived.
    fn count(&self, kind: MessageKind) -> usize {
        self.arrived.iter().filter(|arrived| **arrived == kind).count()
    }

    fn answers(&self) -> Vec<(u32, WriteOutcome)> {
        self.answers.writes.borrow().clone()
    }
}

#[test]
fn a_write_is_answered_with_the_machines_result() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.write(leader, 7);
    world.settle();
    let answers = world.answers();
    assert!(
        matches!(&answers[..], [(7, WriteOutcome::Applied { index: 2, outcome: Ok(reply) })] if reply == "7"),
        "{answers:?}"
    );
}

#[test]
fn the_leader_alone_answers_nothing() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    for id in [1, 2, 3] {
        world.disks_work.insert(id, id == leader);
    }
    world.write(leader, 7);
    world.settle();
    assert_eq!(world.answers(), []);
}

#[test]
fn two_followers_are_a_majority_while_the_leaders_own_disk_hangs() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.disks_work.insert(leader, false);
    world.write(leader, 7);
    world.settle();
    // The followers have committed the entry, but this node applies it only after it is durable here.
    assert_eq!(world.answers(), []);
    assert!(world.nodes.values().any(|Member { node, .. }| node.raft().commit_index() == 2));
    world.disks_work.insert(leader, true);
    world.settle();
    assert_eq!(world.answers().len(), 1);
}

#[test]
fn a_disk_that_hangs_everywhere_holds_every_answer_back() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    for id in [1, 2, 3] {
        world.disks_work.insert(id, false);
    }
    world.write(leader, 7);
    world.settle();
    assert_eq!(world.answers(), []);
    assert!(world.nodes.values().all(|Member { node, .. }| node.raft().commit_index() == 1));
}

#[test]
fn a_follower_says_who_leads() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let follower = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    world.write(follower, 7);
    assert_eq!(world.answers(), [(7, WriteOutcome::NotLeader { leader })]);
}

#[test]
fn a_message_that_contradicts_the_log_is_reported() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.write(leader, 7);
    world.settle();
    for Member { node, .. } in world.nodes.values_mut() {
        assert_eq!(node.take_contradictions(), [], "nothing is wrong");
    }
    let follower = leader % 3 + 1;
    let term = world.nodes[&follower].node.raft().term();
    let claim = Message { term, commit: 99, ..Message::new(MessageKind::Heartbeat, leader, follower) };
    world.give(follower, Input::Peer(Message { to: 9, ..claim.clone() }));
    world.give(follower, Input::Peer(claim));
    let Member { node, .. } = world.nodes.get_mut(&follower).unwrap();
    let reported = Contradiction { from: leader, why: StepError::BeyondLog(99), by_leader: true };
    assert_eq!(node.take_contradictions(), [reported], "a misdirected message claims nothing");
    assert_eq!((node.take_contradictions(), node.raft().commit_index()), (vec![], 2));
}

#[test]
fn writes_beyond_the_limit_are_refused_at_once() {
    let mut world = World::new(2);
    let leader = world.elect(&[1, 2, 3]);
    for id in [1, 2, 3] {
        world.disks_work.insert(id, false);
    }
    for number in 1..=3 {
        world.write(leader, number);
    }
    assert_eq!(world.answers(), [(3, WriteOutcome::Overloaded)]);
}

#[test]
fn a_write_overwritten_by_another_leader_is_answered_as_replaced() {
    let mut world = World::new(100);
    let old = world.elect(&[1, 2, 3]);
    world.cut_off = Some(old);
    world.write(old, 7);
    world.settle();
    let others: Vec<_> = [1, 2, 3].into_iter().filter(|id| *id != old).collect();
    let new = world.elect(&others);
    world.write(new, 8);
    world.settle();
    world.cut_off = None;
    for _ in 0..100 {
        world.give(new, Input::Tick);
        world.settle();
    }
    let answers = world.answers();
    assert!(answers.contains(&(7, WriteOutcome::Replaced)), "{answers:?}");
    assert!(answers.iter().any(|(number, o)| *number == 8 && matches!(o, WriteOutcome::Applied { .. })), "{answers:?}");
}

#[test]
fn writes_of_one_turn_are_sent_in_one_append() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let writes: Vec<_> = (1..=10)
        .map(|n| Input::Write(Write { data: Bytes::from(n.to_string()), responder: Client(n, world.answers.clone()) }))
        .collect();
    let Member { node, work, .. } = world.nodes.get_mut(&leader).unwrap();
    node.turn(NOW, writes, work).unwrap();
    assert_eq!(work.writes.len(), 1, "one write to the log");
    assert_eq!(work.messages.iter().filter(|m| !m.entries.is_empty()).count(), 2, "one append to each follower");
    world.settle();
    assert_eq!(world.answers().len(), 10);
}

#[test]
fn a_read_on_any_node_sees_what_was_committed_before_it() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.write(leader, 7);
    world.settle();
    for id in [1, 2, 3] {
        world.read(id, id as u32);
        world.settle();
        let reads = world.answers.reads.borrow().clone();
        let (_, outcome) = reads.into_iter().find(|(number, _)| *number == id as u32).expect("the read is answered");
        assert_eq!(outcome, ReadOutcome::At { index: 2 }, "on node {id}");
        assert_eq!(world.nodes[&id].node.raft().applied_index(), 2);
    }
}

#[test]
fn a_partitioned_leader_answers_no_read() {
    let mut world = World::new(100);
    let old = world.elect(&[1, 2, 3]);
    world.cut_off = Some(old);
    world.read(old, 1);
    world.settle();
    assert_eq!(*world.answers.reads.borrow(), []);
    let others: Vec<_> = [1, 2, 3].into_iter().filter(|id| *id != old).collect();
    world.elect(&others);
    for _ in 0..30 {
        world.give(old, Input::Tick);
        world.settle();
    }
    assert_eq!(*world.answers.reads.borrow(), [(1, ReadOutcome::NoLeader)], "it stepped down");
}

#[test]
fn a_read_whose_request_was_lost_is_requested_again() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let follower = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    world.read(follower, 1);
    world.nodes.get_mut(&follower).unwrap().work.messages.clear();
    world.settle();
    assert_eq!(*world.answers.reads.borrow(), []);
    for _ in 0..6 {
        for id in [1, 2, 3] {
            world.give(id, Input::Tick);
        }
        world.settle();
    }
    assert_eq!(world.answers.reads.borrow().len(), 1);
}

#[test]
fn reads_beyond_the_limit_are_refused_at_once() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.cut_off = Some(leader);
    for number in 1..=3 {
        world.read(leader, number);
    }
    assert_eq!(*world.answers.reads.borrow(), [(3, ReadOutcome::Overloaded)]);
}

#[test]
fn a_read_without_a_leader_is_refused_as_such() {
    let mut world = World::new(100);
    world.read(1, 1);
    assert_eq!(*world.answers.reads.borrow(), [(1, ReadOutcome::NoLeader)]);
}

#[test]
fn a_membership_change_is_answered_once_it_is_in_effect() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let change = ConfChangeV2 {
        changes: vec![ConfChangeSingle { kind: ConfChangeKind::AddLearnerNode, node: 4 }],
        ..ConfChangeV2::default()
    };
    let responder = Client(1, world.answers.clone());
    world.give(leader, Input::ChangeMembers { change, responder });
    world.settle();
    assert!(matches!(world.answers()[..], [(1, WriteOutcome::Applied { index: 2, .. })]), "{:?}", world.answers());
    assert_eq!(world.nodes[&leader].node.raft().conf_state().learners, [4]);
    assert_eq!(world.nodes[&leader].disk.0.borrow().conf_index, Some(2), "the log has the configuration of entry 2");
    let meta = world.nodes[&leader].node.snapshot_meta(2).expect("the configuration of index 2 is known");
    assert_eq!((meta.index, meta.conf_state.learners), (2, vec![4]));
}

#[test]
fn the_leader_of_a_group_of_two_is_not_removed() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let other = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    let remove = |world: &mut World, number, node| {
        let changes = vec![ConfChangeSingle { kind: ConfChangeKind::RemoveNode, node }];
        let change = ConfChangeV2 { changes, ..ConfChangeV2::default() };
        let responder = Client(number, world.answers.clone());
        world.give(leader, Input::ChangeMembers { change, responder });
        world.settle();
    };
    remove(&mut world, 1, other);
    remove(&mut world, 2, leader);
    let answers = world.answers();
    assert!(matches!(answers[0], (1, WriteOutcome::Applied { .. })), "{answers:?}");
    assert_eq!(answers[1], (2, WriteOutcome::TransferFirst));
}

#[test]
fn a_change_that_the_log_already_has_is_not_applied_again() {
    let disk = Disk::default();
    let change = ConfChangeV2 {
        changes: vec![ConfChangeSingle { kind: ConfChangeKind::AddLearnerNode, node: 4 }],
        ..ConfChangeV2::default()
    };
    let entry = Entry { term: 1, index: 1, kind: EntryKind::ConfChangeV2, data: change.encode() };
    *disk.0.borrow_mut() = DiskContents {
        hard_state: HardState { term: 1, vote: 0, commit: 1 },
        entries: vec![entry],
        conf_index: Some(1),
    };
    let raft = Raft::new(Config::new(1, 1), disk).unwrap();
    let config = NodeConfig {
        pending_writes_max: 1,
        pending_reads_max: 1,
        read_again_ticks: 1,
        lease: None,
        election_ticks: 10,
        quiesce_after_ticks: None,
        incarnation: 1,
    };
    let mut node: Node<_, Client> = Node::new(raft, 1, config);
    let mut work = RequestedWork::default();
    node.turn(NOW, [], &mut work).unwrap();
    assert_eq!(work.applies.len(), 1, "the machine still gets the entry");
    assert_eq!(work.writes.len(), 0);
    assert_eq!(
        node.raft().conf_state().learners,
        [0; 0],
        "the stored configuration is in effect, whatever it contains"
    );
}

#[test]
fn a_snapshot_is_in_the_machine_before_it_is_in_the_log() {
    let mut world = World::new(100);
    let conf_state = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
    let meta = SnapshotMeta { conf_state, index: 10, term: 3 };
    let snapshot = Snapshot { meta: meta.clone(), data: Bytes::from_static(b"state") };
    let message =
        Message { term: 3, snapshot: Some(Box::new(snapshot.clone())), ..Message::new(MessageKind::Snapshot, 2, 1) };
    world.give(1, Input::Peer(message));
    // An append directly after the snapshot must wait as well, because it builds on the snapshot.
    let entry = Entry { term: 3, index: 11, kind: EntryKind::Normal, data: Bytes::new() };
    let append =
        Message { term: 3, log_term: 3, index: 10, entries: vec![entry], ..Message::new(MessageKind::Append, 2, 1) };
    world.give(1, Input::Peer(append));
    let Member { node, work, .. } = world.nodes.get_mut(&1).unwrap();
    assert_eq!(work.restores, [snapshot]);
    assert_eq!(work.writes.len(), 0, "nothing of it is in the log yet");
    assert!(work.messages.iter().all(|m| m.kind != MessageKind::AppendResponse), "nothing is acknowledged");
    node.turn(NOW, [Input::Restored], work).unwrap();
    assert_eq!(work.writes.len(), 2);
    assert_eq!((work.writes[0].snapshot.as_ref(), work.writes[0].must_sync), (Some(&meta), true));
    node.turn(NOW, [Input::Persisted { count: 2 }], work).unwrap();
    assert_eq!(node.raft().applied_index(), 10);
    let acknowledged = work.messages.iter().filter(|m| m.kind == MessageKind::AppendResponse).map(|m| m.index).max();
    assert_eq!(acknowledged, Some(11));
}

#[test]
fn a_follower_acknowledges_entries_and_not_their_commit() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.arrived.clear();
    world.write(leader, 7);
    world.settle();
    assert_eq!([MessageKind::Append, MessageKind::AppendResponse].map(|kind| world.count(kind)), [4, 2]);
    assert!(world.nodes.values().all(|Member { node, .. }| node.raft().applied_index() == 2));
}

#[test]
fn a_follower_responds_once_to_entries_that_arrive_with_their_commit_and_again_to_a_probe() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let follower = leader % 3 + 1;
    let term = world.nodes[&leader].node.raft().term();
    let append = Message { term, log_term: term, ..Message::new(MessageKind::Append, leader, follower) };
    let entries = vec![Entry { term, index: 2, kind: EntryKind::Normal, data: Bytes::new() }];
    let empty = Message { index: 2, commit: 2, ..append.clone() };
    let both = [Message { index: 1, commit: 1, entries, ..append }, empty.clone()];
    let Member { node, work, disk } = world.nodes.get_mut(&follower).unwrap();
    node.turn(NOW, both.map(Input::Peer), work).unwrap();
    disk.write(work.writes.pop_front().unwrap());
    for input in [Input::Persisted { count: 1 }, Input::Peer(empty)] {
        node.turn(NOW, [input], work).unwrap();
        let responses: Vec<_> = work.messages.drain(..).map(|message| (message.kind, message.index)).collect();
        assert_eq!(responses, [(MessageKind::AppendResponse, 2)]);
    }
}
