//! Measures whether the order of a turn's inputs matters: as they arrived, peers' messages first, or completed work
//! first, as on a host. Prints a table of medians. Compare only rows of one run.

mod chat;
mod nodes;

use std::{
    sync::mpsc::channel,
    time::{Duration, Instant},
};

use telegraft_node::Input;
use telegraft_raft::Entry;

use self::{
    chat::Chat,
    nodes::{CHATS, Mailbox, Rank},
};

const ROUNDS: usize = 3;
const MEASURED: Duration = Duration::from_secs(2);

const ORDERS: [(&str, Rank); 3] = [
    ("as they arrived (FIFO)", |_| 0),
    ("peers first", |input| u8::from(!matches!(input, Input::Peer(_)))),
    ("completions first", |input| match input {
        Input::Persisted { .. } | Input::Applied(_) => 0,
        Input::Peer(_) => 1,
        _ => 2,
    }),
];

/// Keeps a write of each client under way. Returns the latencies, sorted.
fn load(leader: &Mailbox, clients: usize, messages: &[Entry]) -> Vec<Duration> {
    let (answer, answers) = channel();
    let write = |number: usize| nodes::write(leader, messages[number % messages.len()].data.clone(), &answer);
    (0..clients).for_each(write);
    let mut latencies = Vec::new();
    let begun = Instant::now();
    while begun.elapsed() < MEASURED {
        latencies.extend(answers.recv().expect("an answer"));
        write(latencies.len());
    }
    latencies.sort_unstable();
    latencies
}

/// Writes a second, and p50 and p99 in milliseconds.
fn measure(rank: Rank, clients: usize, messages: &[Entry]) -> [f64; 3] {
    let latencies = nodes::run(rank, |leader| load(leader, clients, messages));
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
