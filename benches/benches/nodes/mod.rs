//! Three real nodes in this process, each with threads for its turns, its log (RocksDB, synced) and its machine (the
//! chat). Channels are their network.

use std::{
    sync::mpsc::{Receiver, Sender, channel},
    thread::{self, Scope},
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_log::{RocksReader, RocksWriter};
use telegraft_node::{AppliedEntry, Input, Node, NodeConfig, ReadOutcome, Responder, Write, WriteOutcome};
use telegraft_ports::{IndexedConfState, LogWrite, LogWriter as _, Machine as _, Ports};
use telegraft_raft::{ConfState, Config, Entry, Message, NodeId, Raft, Snapshot};

use crate::chat::Chat;

const NODES: [NodeId; 3] = [1, 2, 3];
/// Number of chats of each machine.
pub const CHATS: u64 = 64;

/// The rank of an input within its turn; lower ones come first.
pub type Rank = fn(&Input<Client>) -> u8;

/// A node's inputs. `None` ends the node.
pub type Mailbox = Sender<Option<Input<Client>>>;

/// Waits for a write that began at this time. Sends its latency, or `None` if there is no leader yet.
pub struct Client(Instant, Sender<Option<Duration>>);

impl Responder for Client {
    fn respond(self, outcome: WriteOutcome) {
        let latency = match outcome {
            WriteOutcome::Applied { outcome: Ok(_), .. } => Some(self.0.elapsed()),
            WriteOutcome::NotLeader { .. } => None,
            other => panic!("a write failed: {other:?}"),
        };
        let _ = self.1.send(latency);
    }

    fn respond_read(self, _: ReadOutcome) {}
}

struct Channels {
    peers: Vec<Mailbox>,
    log: Sender<LogWrite>,
    machine: Sender<Vec<Entry>>,
}

impl Ports for Channels {
    fn send(&mut self, message: Message) {
        let _ = self.peers[message.to as usize - 1].send(Some(Input::Peer(message)));
    }

    fn persist(&mut self, write: LogWrite) {
        self.log.send(write).expect("the log's thread");
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        self.machine.send(entries).expect("the machine's thread");
    }

    fn restore(&mut self, _: Snapshot) {
        unreachable!("no log is compacted");
    }
}

/// All items that wait at a time, until the channel is closed.
fn batches<T>(queue: Receiver<T>) -> impl Iterator<Item = Vec<T>> {
    std::iter::from_fn(move || Some(std::iter::once(queue.recv().ok()?).chain(queue.try_iter()).collect()))
}

/// Creates a node. The first one campaigns; without ticks, no other does.
fn node(id: NodeId, folder: &std::path::Path) -> (Node<RocksReader, Client>, RocksWriter) {
    let (store, mut writer) = telegraft_log::open(&folder.join(id.to_string()), Default::default()).expect("a log");
    let reader = store.group(0).expect("a group's log");
    let conf_state =
        Some(IndexedConfState { index: 0, conf_state: ConfState { voters: NODES.into(), ..ConfState::default() } });
    writer.write(&[LogWrite { conf_state, must_sync: true, ..LogWrite::default() }]).expect("a write");
    let mut raft = Raft::new(Config { async_storage_writes: true, ..Config::new(id, id) }, reader).expect("a core");
    if id == NODES[0] {
        raft.campaign();
    }
    let config = NodeConfig {
        pending_writes_max: usize::MAX,
        pending_reads_max: 0,
        read_again_ticks: 1,
        lease: None,
        election_ticks: 10,
        quiesce_after_ticks: None,
        incarnation: id,
    };
    (Node::new(raft, 0, config), writer)
}

/// Starts the threads of a node's log and machine, which report to `own`.
fn stages<'s>(scope: &'s Scope<'s, '_>, mut writer: RocksWriter, own: &'s Mailbox, peers: &[Mailbox]) -> Channels {
    let (log, writes) = channel();
    let (machine, committed) = channel::<Vec<Entry>>();
    scope.spawn(move || {
        for writes in batches(writes) {
            writer.write(&writes).expect("a write");
            let _ = own.send(Some(Input::Persisted { count: writes.len() }));
        }
    });
    let chat = Chat::new(false, CHATS);
    let applying = move || {
        let mut chat = chat;
        // The entries that set up the chat are not in the log.
        let before = chat.machine.applied_index();
        for entries in batches(committed) {
            let entries: Vec<_> =
                entries.into_iter().flatten().map(|e| Entry { index: e.index + before, ..e }).collect();
            let outcomes = chat.machine.apply_ahead(&entries).expect("no fault");
            let applied = |(e, outcome): (&Entry, _)| AppliedEntry::new(e.index - before, e.term, outcome);
            let _ = own.send(Some(Input::Applied(entries.iter().zip(outcomes).map(applied).collect())));
        }
    };
    let thread = thread::Builder::new().stack_size(telegraft_machine::THREAD_STACK_BYTES);
    thread.spawn_scoped(scope, applying).expect("a thread");
    Channels { peers: peers.to_vec(), log, machine }
}

/// Sends a write to the leader. `answer` gets its latency, or `None` if the node does not lead yet.
pub fn write(leader: &Mailbox, data: Bytes, answer: &Sender<Option<Duration>>) {
    let responder = Client(Instant::now(), answer.clone());
    leader.send(Some(Input::Write(Write { data, responder }))).expect("the leader");
}

/// Runs the nodes while `load` runs, which gets the leader's mailbox.
pub fn run<T>(rank: Rank, load: impl FnOnce(&Mailbox) -> T) -> T {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (mailboxes, inputs): (Vec<Mailbox>, Vec<_>) = NODES.iter().map(|_| channel()).unzip();
    thread::scope(|scope| {
        for ((id, own), inputs) in NODES.into_iter().zip(&mailboxes).zip(inputs) {
            let (mut node, writer) = node(id, folder.path());
            let mut ports = stages(scope, writer, own, &mailboxes);
            scope.spawn(move || {
                for mut inbox in batches(inputs).map_while(|inputs| inputs.into_iter().collect::<Option<Vec<_>>>()) {
                    inbox.sort_by_key(rank);
                    node.turn(Duration::ZERO, inbox, &mut ports).expect("a turn");
                }
            });
        }
        let result = load(&mailboxes[0]);
        mailboxes.iter().for_each(|mailbox| drop(mailbox.send(None)));
        result
    })
}
