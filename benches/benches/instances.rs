//! Measures calls of the poll in a new instance and in a restored one, with their SQL but without a commit. Takes the
//! poll in Rust, and the files in the variable `POLLS`, separated by colons: the poll of `telegraft module new`
//! in other languages. Before it measures a call, it checks that both instances give the same reply for the same fuel.

use std::path::Path;

use bytes::Bytes;
use criterion::{Criterion, criterion_group, criterion_main};
use telegraft_ports::Digest;
use telegraft_sqlite::{Database, SqlLimits};
use telegraft_wasm::{Compiler, CompilerOptions, Context, GuestRequest, InstanceLimits, PreparedModule, label};

const LIMITS: SqlLimits = SqlLimits {
    sql_steps: 1 << 24,
    rows: 10_000,
    result_bytes: 1 << 22,
    value_bytes: 1 << 20,
    database_bytes: 1 << 30,
};

/// Creates the poll "Tea?" with the options "yes" and "no".
const CREATE: GuestRequest<'_> = GuestRequest::Apply {
    method: "poll.v1.Polls/CreatePoll",
    payload: b"\x0a\x04Tea?\x12\x03yes\x12\x02no",
    caller: None,
};

const LIST: GuestRequest<'_> = GuestRequest::Query { method: "poll.v1.Polls/ListPolls", payload: b"", caller: None };

/// A poll module with its database.
struct Polls {
    module: PreparedModule,
    /// `None` during a call, which has the database.
    database: Option<Box<Database>>,
    /// Number of calls that were committed.
    index: u64,
    _folder: tempfile::TempDir,
}

impl Polls {
    fn new(compiler: &Compiler, bytes: Vec<u8>) -> Polls {
        let module = compiler.prepare(&Digest::of(&bytes), || Ok(bytes)).expect("no fault").expect("a module");
        let folder = tempfile::tempdir().expect("a temporary folder");
        let database = Database::open_writer(&folder.path().join("machine.db")).expect("a database");
        database.host().execute_batch("CREATE TABLE _telegraft_meta(id INTEGER)").expect("a table");
        let mut polls = Polls { module, database: Some(Box::new(database)), index: 0, _folder: folder };
        polls.call(compiler, &GuestRequest::Init { from_schema: None }, true);
        polls
    }

    /// Returns the reply and the fuel, and whether the instance was a restored one.
    fn call(&mut self, compiler: &Compiler, ask: &GuestRequest<'_>, commit: bool) -> ((Bytes, u64), bool) {
        let index = self.index;
        let context = Context { index, time_us: 1_700_000_000_000_000 + index * 1_000, entropy: (index, !index) };
        let mut database = self.database.take().expect("the database");
        database.begin().expect("a transaction");
        database.effects().begin(i64::MAX);
        database.enter_guest(&LIMITS, &context.stamp());
        let mut guest = compiler.fresh(&self.module, InstanceLimits::DEFAULT, label("poll", "1")).expect("an instance");
        let (database, reply) = guest.ask(database, context, ask);
        let called = ((reply.expect("a reply"), guest.fuel_used()), guest.is_restored());
        compiler.give_back(guest);
        let database = self.database.insert(database.expect("the database"));
        database.leave_guest();
        if commit { database.commit() } else { database.roll_back() }.expect("the end of the transaction");
        self.index += u64::from(commit);
        called
    }
}

fn polls(criterion: &mut Criterion) {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("modules");
    let restoring = Compiler::new(CompilerOptions::new(cache)).expect("a compiler");
    let creating = restoring.without_restoring();
    let files = std::env::var_os("POLLS").map_or_else(Vec::new, |files| std::env::split_paths(&files).collect());
    let others = files.iter().map(|file| {
        (file.file_stem().unwrap_or_default().display().to_string(), std::fs::read(file).expect("a module's file"))
    });
    for (module, bytes) in [("poll-rust".to_owned(), telegraft_modules::POLL.to_vec())].into_iter().chain(others) {
        let mut polls = Polls::new(&restoring, bytes);
        for (call, ask, count) in [("create", CREATE, 0), ("list_10", LIST, 10), ("list_100", LIST, 100)] {
            while polls.index <= count {
                polls.call(&restoring, &CREATE, true);
            }
            let (expected, _) = polls.call(&creating, &ask, false);
            let mut restored = false;
            for _ in 0..20 {
                let called;
                (called, restored) = polls.call(&restoring, &ask, false);
                assert_eq!(called, expected, "a restored instance differs from a new one");
            }
            println!("{module}/{call}: {} fuel, restored: {restored}", expected.1);
            let mut group = criterion.benchmark_group(format!("{module}/{call}"));
            for (name, compiler) in [("new", &creating), ("restored", &restoring)] {
                group.bench_function(name, |bencher| bencher.iter(|| polls.call(compiler, &ask, false)));
            }
            group.finish();
        }
    }
}

criterion_group!(benches, polls);
criterion_main!(benches);
