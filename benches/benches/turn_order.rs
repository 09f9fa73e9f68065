//! Measures whether the order of a turn's inputs matters: as they arrived, peers' messages first, or completed work first,
//! as on a host. Three real nodes run in this process, each with threads for its turns, its log (RocksDB, synced) and its
//! machine (the chat); channels are their network. Prints a table of medians. Compare only rows of one run.

mod chat;

use std::{
    sync::mpsc::{Receiver, Sender, channel},
    thread::{self, Scope},
    time::{Duration, Instant},
};

use telegraft_log::{RocksReader, RocksWriter};
use telegraft_node::{AppliedEntry, Input, Node, NodeConfig, ReadOutcome, Responder, Write, WriteOutcome};
use telegraft_ports::{ConfAt, LogWrite, LogWriter as _, Machine as _, Ports};
use telegraft_raft::{ConfState, Config, Entry, Message, NodeId, Raft, Snapshot};

use self::chat::Chat;

const NODES: [NodeId; 3] = [1, 2, 3];
const CHATS: u64 = 64;
const ROUNDS: usize = 3;
const MEASURED: Duration = Duration::from_secs(2);

/// The rank of an input within its turn; lower ones come first.
type Rank = fn(&Input<Client>) -> u8;

const ORDERS: [(&str, Rank); 3] = [
    ("as they arrived (FIFO)", |_| 0),
    ("peers first", |input| u8::from(!matches!(input, Input::Peer(_)))),
    ("completions first", |input| match input {
        Input::Persisted { .. } | Input::Applied(_) => 0,
        Input::Peer(_) => 1,
        _ => 2,
    }),
];

/// A node's inputs. `None` ends the node.
type Mailbox = Sender<Option<Input<Client>>>;

/// Waits for a write that began at this time. Sends its latency, or `None` if there is no leader yet.
struct Client(Instant, Sender<Option<Duration>>);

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
    let conf_state = Some(ConfAt { index: 0, conf_state: ConfState { voters: NODES.into(), ..ConfState::default() } });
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
    let ((log, writes), (machine, committed)) = (channel(), channel::<Vec<Entry>>());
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
            let applied = |(e, outcome): (&Entry, _)| AppliedEntry { index: e.index - before, term: e.term, outcome };
            let _ = own.send(Some(Input::Applied(entries.iter().zip(outcomes).map(applied).collect())));
        }
    };
    let thread = thread::Builder::new().stack_size(telegraft_machine::THREAD_STACK_BYTES);
    thread.spawn_scoped(scope, applying).expect("a thread");
    Channels { peers: peers.to_vec(), log, machine }
}

/// Keeps a write of each client under way. Returns the latencies, sorted.
fn load(leader: &Mailbox, clients: usize, messages: &[Entry]) -> Vec<Duration> {
    let (answer, answers) = channel();
    let write = |number: usize| {
        let (data, responder) =
            (messages[number % messages.len()].data.clone(), Client(Instant::now(), answer.clone()));
        leader.send(Some(Input::Write(Write { data, responder }))).expect("the leader");
    };
    (0..clients).for_each(write);
    let (mut latencies, begun) = (Vec::new(), Instant::now());
    while begun.elapsed() < MEASURED {
        latencies.extend(answers.recv().expect("an answer"));
        write(latencies.len());
    }
    latencies.sort_unstable();
    latencies
}

/// Writes a second, and p50 and p99 in milliseconds.
fn measure(rank: Rank, clients: usize, messages: &[Entry]) -> [f64; 3] {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (mailboxes, inputs): (Vec<Mailbox>, Vec<_>) = NODES.iter().map(|_| channel()).unzip();
    let latencies = thread::scope(|scope| {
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
        let latencies = load(&mailboxes[0], clients, messages);
        mailboxes.iter().for_each(|mailbox| drop(mailbox.send(None)));
        latencies
    });
    let percentile = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1_000.0;
    [latencies.len() as f64 / MEASURED.as_secs_f64(), percentile(50), percentile(99)]
}

fn main() {
    // Every machine gives its chats the same ids.
    let messages = Chat::new(false, CHATS).messages(CHATS);
    println!("| clients | order | writes a second | p50, ms | p99, ms |\n|---|---|---|---|---|");
    for clients in [1, 64, 256] {
        let rounds = [(); ROUNDS].map(|()| ORDERS.map(|(_, rank)| measure(rank, clients, &messages)));
        for (order, (name, _)) in ORDERS.iter().enumerate() {
            let [rate, p50, p99] = [0, 1, 2].map(|figure| {
                let mut values = rounds.map(|round| round[order][figure]);
                values.sort_by(f64::total_cmp);
                values[ROUNDS / 2]
            });
            println!("| {clients} | {name} | {rate:.0} | {p50:.2} | {p99:.2} |");
        }
    }
}
