//! Measures the parts of a write's cost: the log's synced write, and the machine's apply with a fresh instance per
//! entry and with a reused one, each with and without the effect digest, for several batch sizes and numbers of chats.
//! Also a whole write of one client on three nodes, without a network, and the floors under a message, under writes to
//! many machines, and under their creation. Compare only rows of one run; absolute numbers depend on the computer.

mod chat;
mod nodes;

use std::{
    cell::{LazyCell, RefCell},
    sync::{
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::channel,
    },
    thread,
};

use bytes::Bytes;
use criterion::{BatchSize, Bencher, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use rusqlite::Connection;
use telegraft_machine::SqliteMachine;
use telegraft_ports::{LogWrite, LogWriter, Machine, MachineFault, Outcome};
use telegraft_raft::{Entry, EntryKind, HardState, Index};

use self::chat::Chat;

const BATCHES: [u64; 3] = [1, 32, 256];

/// Measures one write of several entries to one group, and of one entry to each of several groups.
fn log_write(criterion: &mut Criterion) {
    for (name, several) in [("log_write_synced", false), ("log_write_synced_groups", true)] {
        let mut measured = criterion.benchmark_group(name);
        for batch in BATCHES {
            let (groups, entries) = if several { (batch, 1) } else { (1, batch) };
            let folder = tempfile::tempdir().expect("a temporary folder");
            let options = telegraft_log::Options::default();
            let (store, mut writer) = telegraft_log::open(&folder.path().join("log"), options).expect("a log");
            let _readers: Vec<_> = (0..groups).map(|group| store.group(group).expect("a group's log")).collect();
            let mut next = 1;
            measured.throughput(Throughput::Elements(batch));
            measured.bench_function(BenchmarkId::from_parameter(batch), |bencher| {
                bencher.iter(|| {
                    let writes: Vec<_> = (0..groups).map(|group| append(group, next..next + entries)).collect();
                    next += entries;
                    writer.write(&writes).expect("a write");
                });
            });
        }
        measured.finish();
    }
}

fn append(group: u64, indexes: std::ops::Range<Index>) -> LogWrite {
    let hard_state = Some(HardState { term: 1, vote: 1, commit: indexes.start - 1 });
    let data = Bytes::from_static(&[7; 256]);
    let entries = indexes.map(|index| Entry { term: 1, index, kind: EntryKind::Normal, data: data.clone() }).collect();
    LogWrite { group, hard_state, entries, must_sync: true, ..LogWrite::default() }
}

fn apply(criterion: &mut Criterion) {
    for (name, reuse, digested) in [
        ("apply_fresh_instance", false, true),
        ("apply_fresh_instance_undigested", false, false),
        ("apply_reused_instance", true, true),
        ("apply_reused_instance_undigested", true, false),
    ] {
        let mut group = criterion.benchmark_group(name);
        for batch in BATCHES {
            let chat = RefCell::new(Chat::new(reuse, 1));
            if !digested {
                chat.borrow_mut().machine.without_effect_digest();
            }
            group.throughput(Throughput::Elements(batch));
            group.bench_function(BenchmarkId::from_parameter(batch), |bencher| {
                send(bencher, &chat, batch, Machine::apply);
            });
        }
        group.finish();
    }
}

/// Measures batches of the size that a busy host has, with writes to many chats: each batch in a transaction of its
/// own, as between reads, and in one that stays open.
fn apply_to_chats(criterion: &mut Criterion) {
    const BATCH: u64 = 25;
    let ways: [(_, Apply); 2] =
        [("apply_chats_committed", Machine::apply), ("apply_chats_ahead", Machine::apply_ahead)];
    for (name, way) in ways {
        let mut group = criterion.benchmark_group(name);
        group.throughput(Throughput::Elements(BATCH));
        for chats in [1, 64, 256] {
            let chat = RefCell::new(Chat::new(false, chats));
            group.bench_function(BenchmarkId::from_parameter(chats), |bencher| send(bencher, &chat, BATCH, way));
        }
        group.finish();
    }
}

/// Measures the least that a host can spend on applying the writes of 64 clients to so many machines. The clients'
/// writes to one machine are one batch. Only full transactions are committed, so 1,000 machines never commit, which a
/// host must do.
fn apply_to_machines(criterion: &mut Criterion) {
    const CLIENTS: u64 = 64;
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE).expect("the limit of open files");
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max).expect("a higher limit of open files");
    let mut group = criterion.benchmark_group("apply_machines");
    group.throughput(Throughput::Elements(CLIENTS));
    for count in [1, 8, 1_000] {
        let first = LazyCell::new(|| Chat::new(false, 0));
        let mut machines = Vec::new();
        let mut next = 0;
        let batch = (CLIENTS / count as u64).max(1);
        group.bench_function(BenchmarkId::from_parameter(count), |bencher| {
            machines.resize_with(count, || first.another());
            bencher.iter(|| {
                for _ in 0..CLIENTS / batch {
                    next = (next + 1) % count;
                    let entries = machines[next].users(batch);
                    let outcomes = machines[next].machine.apply_ahead(&entries).expect("no fault");
                    assert!(outcomes.iter().all(Result::is_ok), "a user was refused");
                }
            });
        });
    }
    group.finish();
}

type Apply = fn(&mut SqliteMachine, &[Entry]) -> Result<Vec<Outcome>, MachineFault>;

fn send(bencher: &mut Bencher<'_>, chat: &RefCell<Chat>, batch: u64, apply: Apply) {
    bencher.iter_batched(
        || chat.borrow_mut().messages(batch),
        |entries| {
            let outcomes = apply(&mut chat.borrow_mut().machine, &entries).expect("no fault");
            assert!(outcomes.iter().all(Result::is_ok), "a message was refused");
        },
        BatchSize::SmallInput,
    );
}

/// Measures a write of one client from its proposal to its answer. On a follower, a thread passes it to the leader and
/// returns the answer, as a host does. `make bench-etcd` measures both over gRPC.
fn one_client(criterion: &mut Criterion) {
    let message = Chat::new(false, nodes::CHATS).messages(1).remove(0).data;
    let mut group = criterion.benchmark_group("one_client");
    let measure = |leader: &nodes::Mailbox| {
        let write = || {
            let (answer, answers) = channel();
            nodes::write(leader, message.clone(), &answer);
            answers.recv().expect("an answer")
        };
        while write().is_none() {}
        group.bench_function("on_leader", |bencher| bencher.iter(|| write().expect("the same leader")));
        thread::scope(|scope| {
            let (call, calls) = channel();
            let (reply, replies) = channel();
            scope.spawn(move || calls.iter().try_for_each(|()| reply.send(write())));
            let forwarded = || call.send(()).ok().and_then(|()| replies.recv().ok()?);
            group.bench_function("on_follower", |bencher| bencher.iter(|| forwarded().expect("the same leader")));
        });
    };
    nodes::run(|_| 0, measure);
    group.finish();
}

/// The statements that create a plain SQLite database with the chat's tables.
fn plain_tables(chat: &Chat) -> String {
    let database = Connection::open(chat.folder.path().join("machine/machine.db")).expect("the chat's database");
    let of_chat = "SELECT group_concat(sql, ';') FROM sqlite_schema WHERE substr(tbl_name, 1, 11) <> '_telegraft_'";
    let tables: String = database.query_row(of_chat, [], |row| row.get(0)).expect("the chat's tables");
    format!("PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; BEGIN; {tables}; COMMIT")
}

/// Measures the least that storing a message can cost a host: plain SQLite inserts only its row, into one of so many
/// chats, and commits and copies its WAL as rarely as a machine does, without waiting for the disk.
fn message_floor(criterion: &mut Criterion) {
    const ROWS_PER_COMMIT: i64 = 4_600;
    const SETTINGS: &str = "PRAGMA cache_size = -65536; PRAGMA wal_autocheckpoint = 8000; PRAGMA synchronous = OFF";
    let chat = Chat::new(false, 1);
    let content = "x".repeat(200);
    let mut group = criterion.benchmark_group("message_floor");
    group.throughput(Throughput::Elements(1));
    for chats in [64, 256] {
        let plain = Connection::open(chat.folder.path().join(format!("{chats}.db"))).expect("a database");
        plain.execute_batch(format!("{}; {SETTINGS}; BEGIN", plain_tables(&chat))).expect("tables");
        let mut insert = plain.prepare("INSERT INTO messages VALUES (?1, ?2, ?2, ?1, ?1, ?3)").expect("a statement");
        let mut entry = 0_i64;
        group.bench_function(BenchmarkId::from_parameter(chats), |bencher| {
            bencher.iter(|| {
                entry += 1;
                insert.execute((i128::from(entry % chats).to_be_bytes(), entry, &content)).expect("a row");
                if entry % ROWS_PER_COMMIT == 0 {
                    plain.execute_batch("COMMIT; BEGIN").expect("a commit");
                }
            });
        });
    }
    group.finish();
}

/// Measures the least that creating a machine with three replicas can cost: plain SQLite creates three databases with
/// the chat's tables, and closes them. Several are created at a time, so that all cores work while others wait for the
/// disk.
fn create_floor(criterion: &mut Criterion) {
    const MACHINES: u64 = 8;
    let chat = Chat::new(false, 1);
    let script = plain_tables(&chat);
    let numbers = AtomicU64::new(0);
    let create = || {
        let folder = chat.folder.path().join(numbers.fetch_add(1, Relaxed).to_string());
        std::fs::create_dir(&folder).expect("a folder");
        Connection::open(folder.join("plain.db"))
            .and_then(|new| new.execute_batch(script.as_str()))
            .expect("a new database");
    };
    let mut group = criterion.benchmark_group("create_floor");
    group.throughput(Throughput::Elements(MACHINES)).sample_size(50);
    group.bench_function("plain_sqlite", |bencher| {
        bencher.iter(|| thread::scope(|scope| (0..3 * MACHINES).for_each(|_| drop(scope.spawn(create)))));
    });
    group.finish();
}

criterion_group!(benches, log_write, apply, apply_to_chats, apply_to_machines, one_client, message_floor, create_floor);
criterion_main!(benches);
