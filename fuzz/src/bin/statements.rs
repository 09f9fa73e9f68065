//! SQL of a guest, one statement a line. Each must end with a result or a rejection within its limits, and with the
//! same one however the entries are divided into transactions and connections.
#![no_main]

use libfuzzer_sys::fuzz_target;
use telegraft_fuzz::world::{DEFAULT_LIMITS, Entry, Reply, Report, RunMethod, Statement, World};
use telegraft_sqlite::{SqlLimits, Stamp, Value};

/// Maximum number of statements in one input.
const STATEMENTS_MAX: usize = 16;

fn entry(index: u64, sql: &str) -> Entry {
    let begins = |word: &str| sql.trim_start().get(..word.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(word));
    let how = if ["SELECT", "WITH", "VALUES"].into_iter().any(begins) { RunMethod::Query } else { RunMethod::Execute };
    let params = (0..sql.matches('?').count().min(4)).map(|number| match number {
        0 => Value::Integer(7),
        1 => Value::Text("text".to_owned()),
        2 => Value::Real(0.5),
        _ => Value::Blob(vec![0, 255]),
    });
    Entry {
        statements: vec![Statement { how, sql: sql.to_owned(), params: params.collect() }],
        reply: Reply::AsTheStatements,
        limits: SqlLimits { sql_steps: 50_000, ..DEFAULT_LIMITS },
        stamp: Stamp { time_us: 1_700_000_000_000_000 + index, entropy: (index, 7) },
    }
}

/// Runs the entries, each on a fresh connection, or all of them in one transaction.
fn run(entries: &[Entry], fresh: bool) -> (Vec<Report>, blake3::Hash) {
    let mut world = World::new().expect("a new database");
    let mut reports = Vec::new();
    if !fresh {
        world.begin().expect("a transaction");
    }
    for entry in entries {
        if fresh {
            world.reopen().expect("a fresh connection");
        }
        reports.push(world.apply(entry.clone()).expect("no SQL causes a fault of the host"));
    }
    if !fresh {
        world.commit().expect("a transaction");
    }
    (reports, world.digest().expect("a sound database"))
}

fuzz_target!(|text: &str| {
    let lines = text.lines().filter(|line| !line.trim().is_empty()).take(STATEMENTS_MAX);
    let entries: Vec<Entry> = (1..).zip(lines).map(|(index, sql)| entry(index, sql)).collect();
    assert_eq!(run(&entries, true), run(&entries, false));
});
