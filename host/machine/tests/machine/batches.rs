//! Entries of every kind, with long values among them, have the same outcomes, steps, effects and state, however they
//! are batched and wherever the host is restarted.

use std::collections::BTreeMap;

use telegraft_ports::{Machine as _, Outcome};
use telegraft_proto::internal::command::Body;

use crate::{
    probe::{PROBE, Rig, call, set},
    short_reads::READS,
};

/// Calls in the order of the log. Some are sent twice: the second time so that the module continues whatever the store
/// returns.
fn history() -> Vec<Body> {
    let ddl = [
        "CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT, k TEXT UNIQUE, v, n DEFAULT 0)",
        "CREATE TABLE w (k TEXT, p, q, PRIMARY KEY (p, k)) WITHOUT ROWID",
        "CREATE INDEX wq ON w (q)",
        "CREATE TABLE c (id INTEGER PRIMARY KEY, a REFERENCES a(id) ON DELETE CASCADE ON UPDATE CASCADE, d TEXT REFERENCES a(k) ON DELETE SET NULL ON UPDATE CASCADE DEFERRABLE INITIALLY DEFERRED, x)",
        "CREATE TABLE log (n INTEGER PRIMARY KEY, what, was)",
        "CREATE TABLE g (p, q, r AS (p || q) STORED, s, UNIQUE (r))",
        "CREATE TABLE bare (v)",
        "CREATE TABLE twin (v)",
        "CREATE TRIGGER au AFTER UPDATE ON a BEGIN INSERT INTO log(what, was) VALUES ('u' || NEW.id, OLD.v); UPDATE a SET n = n + 1 WHERE id = NEW.id AND OLD.n = NEW.n; END",
        "CREATE TRIGGER ad BEFORE DELETE ON a BEGIN INSERT INTO log(what, was) VALUES ('d' || OLD.id, length(OLD.v || '')); END",
        "CREATE TRIGGER bi BEFORE INSERT ON bare WHEN NEW.v = 'ignore' BEGIN SELECT RAISE(IGNORE); END",
    ];
    let dml = [
        "INSERT INTO a(k, v) SELECT 'k' || value, iif(value = 7, replace(hex(zeroblob(30000)), '00', 'x'), 'v' || value) FROM json_each('[1,2,3,4,5,6,7,8]')",
        "INSERT INTO c(a, d, x) SELECT id, k, v || '!' FROM a ORDER BY id",
        "UPDATE a SET v = v || '-' || id",
        "UPDATE a SET id = id + 100, v = v || '' WHERE id > 2",
        "INSERT INTO a(k, v) VALUES ('k1', 'up'), ('k9', hex(zeroblob(9000))), ('k2', 'up2'), ('k9', 'again') ON CONFLICT (k) DO UPDATE SET v = excluded.v || v, n = n + 10",
        "REPLACE INTO a(id, k, v) SELECT id + 1, k, v || 'r' FROM a WHERE k IN ('k1', 'k7')",
        "INSERT INTO w SELECT k, length(v || '') % 3, id FROM a",
        "UPDATE w SET q = q || (SELECT substr(v || '', 1, 5) FROM a WHERE a.k = w.k)",
        "UPDATE OR REPLACE w SET p = (SELECT length(v || '') FROM a WHERE a.k = w.k) % 2",
        "INSERT INTO g(p, q, s) SELECT k, id, v FROM a",
        "UPDATE g SET p = p || length(s || ''), s = s || 'z'",
        "INSERT INTO bare SELECT iif(k = 'k3', 'ignore', v || k) FROM a",
        "INSERT INTO twin SELECT * FROM bare",
        "INSERT OR IGNORE INTO a(k, v) SELECT k || iif(length(v || '') > 100, '', 'new'), v FROM a",
        "INSERT OR FAIL INTO a(k, v) SELECT 'f' || id, v || 'f' FROM a WHERE id < 200",
        "DELETE FROM c WHERE length(x || '') % 2 = 0",
        "DELETE FROM a WHERE length(v || '') > 10 AND id % 2 = 1",
        "UPDATE a SET k = k || 'y', v = v || 'y' FROM (SELECT max(length(v || '')) AS m FROM a) WHERE length(a.v || '') <= m",
        "INSERT INTO bare SELECT zeroblob(rowid * 300000) FROM twin",
        "UPDATE bare SET v = zeroblob(rowid * 300000)",
        "DELETE FROM bare WHERE length(v || zeroblob(rowid * 300000)) > 0",
        "DELETE FROM w WHERE (SELECT length(v || '') FROM a WHERE a.k = w.k || 'y') IS NULL",
        "UPDATE a SET v = abs(iif(id > 150, -9223372036854775808, 1)) WHERE length(v || '') > 0",
        "UPDATE a SET k = 'same' WHERE length(v || '') > 0",
        "INSERT INTO a(v, k) SELECT v || v, k || '2' FROM a RETURNING id",
        "DROP TABLE IF EXISTS missing",
        "DELETE FROM sqlite_sequence WHERE length(name || hex(zeroblob(9000))) > 0",
        "INSERT INTO a(k, v) VALUES ('last', 1)",
    ];

    let mut bodies: Vec<Body> = ddl.iter().map(|sql| call("exec", sql)).collect();
    for (i, sql) in dml.iter().enumerate() {
        bodies.push(call("exec", sql));
        bodies.push(call("ignore", sql));
        if i % 3 == 0 {
            let default = "d".repeat(i * 700);
            bodies.push(call("exec", format!("CREATE TABLE side{i} (x, y DEFAULT '{default}')")));
        }
        if i % 4 == 0 {
            bodies.push(call("exec", format!("ALTER TABLE side{} ADD COLUMN z{i} DEFAULT 1", i / 3 * 3)));
            bodies.push(call("ddl", sql));
        }
        if i % 5 == 0 {
            bodies.push(call("q", "SELECT sum(length(v || '')) FROM a"));
        }
    }
    bodies
}

/// The result of one way to apply the entries.
struct Run {
    outcomes: Vec<Outcome>,
    steps: Vec<u64>,
    effects: [u8; 32],
    /// `None` if instances are reused, because reuse is part of the state.
    state: Option<String>,
}

/// What happens after each batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Between {
    /// The transaction stays open.
    Nothing,
    /// It stays open, and short reads run in it: also the batch's own statements, and the next ones.
    Reads,
    Commit,
    /// The machine is closed, and the next batch opens it.
    Close,
    /// The process is restarted.
    Restart,
}

/// Applies `before` as one batch, then `bodies` in batches of `size`.
fn run(before: &[Body], bodies: &[Body], size: usize, reuse: bool, between: Between) -> Run {
    let mut rig = Rig::empty();
    rig.install(&PROBE.build(), reuse);
    for outcome in rig.batch(before.to_vec()) {
        outcome.unwrap();
    }
    rig.machine.measure(true);
    let mut outcomes = Vec::new();
    let mut steps = BTreeMap::new();
    for part in bodies.chunks(size) {
        outcomes.extend(rig.ahead(part.to_vec()));
        // If an entry ran more than once, its last run counts.
        steps.extend(rig.machine.take_costs().iter().map(|(index, cost)| (*index, cost.sql_steps)));
        match between {
            Between::Nothing => {}
            Between::Reads => {
                let near = bodies.iter().skip(outcomes.len() - part.len()).take(2 * size);
                let near = near.filter_map(|body| match body {
                    Body::Call(call) => Some(("ignore", &*call.payload)),
                    _ => None,
                });
                for (method, payload) in READS.map(|(method, sql, _)| (method, sql.as_bytes())).into_iter().chain(near)
                {
                    rig.machine.query_ahead(method, payload, None).unwrap();
                }
            }
            Between::Commit => rig.machine.make_visible().unwrap(),
            Between::Close => rig.machine.close().unwrap(),
            Between::Restart => {
                rig.machine.make_visible().unwrap();
                rig = rig.reopen();
                rig.machine.measure(true);
            }
        }
    }
    rig.machine.make_visible().unwrap();
    let state = (!reuse).then(|| rig.digest());
    Run { outcomes, steps: steps.into_values().collect(), effects: rig.reader.effect_digest().1, state }
}

fn assert_equal(runs: &[Run]) {
    let first = &runs[0];
    for (number, run) in runs.iter().enumerate() {
        for (at, (one, other)) in first.outcomes.iter().zip(&run.outcomes).enumerate() {
            assert_eq!(one, other, "run {number}, entry {at}");
        }
        assert_eq!(first.steps, run.steps, "run {number}: steps");
        assert_eq!(first.effects, run.effects, "run {number}: effects");
        assert!(run.state.is_none() || run.state == first.state, "run {number}: state");
    }
}

#[test]
fn batches_restarts_and_short_reads_decide_nothing() {
    let bodies = history();
    let ways = [
        (1, false, Between::Commit),
        (3, false, Between::Commit),
        (7, true, Between::Commit),
        (bodies.len(), false, Between::Commit),
        (1, false, Between::Restart),
        (1, false, Between::Close),
        (5, true, Between::Close),
        (1, false, Between::Nothing),
        (2, true, Between::Nothing),
        (1, false, Between::Reads),
        (3, true, Between::Reads),
    ];
    let runs = ways.map(|(size, reuse, between)| run(&[], &bodies, size, reuse, between));
    let succeeded = runs[0].outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    assert!(succeeded > 75, "{:.3000?}", runs[0].outcomes);
    assert_equal(&runs);
}

#[test]
fn a_batch_that_runs_out_of_time_ends_after_an_entry_and_decides_nothing() {
    let bodies: Vec<Body> = history().into_iter().chain([insert(1), insert(2), insert(1), insert(3)]).collect();
    let whole = run(&[], &bodies, bodies.len(), false, Between::Commit);
    let mut rig = Rig::probe();
    let (outcomes, batches) = rig.in_slices(bodies.clone());
    rig.machine.make_visible().unwrap();
    assert_eq!((outcomes, batches, Some(rig.digest())), (whole.outcomes, bodies.len(), whole.state));
}

/// SQLite forgets a schema that its transaction has changed when an entry is undone. Loading this schema again takes
/// thousands of steps, which no entry is charged.
#[test]
fn a_schema_that_must_be_loaded_again_costs_nothing() {
    let mut before: Vec<Body> = (0..400).map(|i| call("exec", format!("CREATE TABLE many{i} (a, b, c)"))).collect();
    before.extend(
        ["INSERT INTO t VALUES (1, 'a')", "CREATE TABLE long (v)", "INSERT INTO long VALUES (hex(zeroblob(50000)))"]
            .map(|sql| call("exec", sql)),
    );
    let count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 100) SELECT count(*) FROM n, t \
                 WHERE k > 0";
    let changes = [
        ("exec", "CREATE TABLE u (x)", true),
        ("exec", "INSERT INTO t VALUES (1, 'again')", false),
        ("ddl", "SELECT 1", false),
        // The long value makes the statement begin again.
        ("exec", "UPDATE long SET v = v || 'x'", true),
        ("exec", "INSERT OR ROLLBACK INTO t VALUES (1, 'again')", false),
    ];
    let bodies: Vec<Body> = changes.iter().flat_map(|(method, sql, _)| [call(method, sql), call("q", count)]).collect();
    let ways = [
        (1, Between::Commit),
        (3, Between::Commit),
        (bodies.len(), Between::Commit),
        (1, Between::Restart),
        (1, Between::Close),
        (1, Between::Nothing),
        (1, Between::Reads),
    ];
    let runs = ways.map(|(size, between)| run(&before, &bodies, size, false, between));
    let succeeded: Vec<bool> = runs[0].outcomes.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, changes.map(|(_, _, succeeds)| [succeeds, true]).concat(), "{:?}", runs[0].outcomes);
    assert_equal(&runs);
    let counts: Vec<u64> = runs[0].steps.iter().copied().skip(1).step_by(2).collect();
    assert_eq!(counts, [counts[0]; 5], "{:?}", runs[0].steps);
}

const ROWS: &str = "SELECT count(*) FROM t";

fn insert(key: u32) -> Body {
    call("exec", format!("INSERT OR ROLLBACK INTO t VALUES ({key}, 'v{key}')"))
}

#[test]
fn a_crash_undoes_the_open_transaction_and_its_entries_get_the_same_outcomes_again() {
    let mut rig = Rig::probe();
    let answered = [rig.ahead([insert(1)]), rig.ahead([insert(2)])].concat();
    assert_eq!((rig.machine.applied_index(), rig.machine.visible_index(), rig.number(ROWS)), (4, 2, 0));
    let mut rig = rig.reopen();
    assert_eq!(rig.machine.applied_index(), 2);
    assert_eq!(rig.batch([insert(1), insert(2)]), answered);
    assert_eq!((rig.machine.visible_index(), rig.number(ROWS)), (4, 2));
}

#[test]
fn an_entry_that_aborts_the_open_transaction_loses_no_earlier_batch() {
    let mut rig = Rig::probe();
    rig.ahead([insert(1)]);
    rig.ahead([insert(2)]);
    let outcomes = rig.ahead([insert(3), insert(1), insert(4)]);
    assert_eq!(outcomes.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);
    assert_eq!(rig.machine.make_durable().unwrap(), 7);
    assert_eq!(rig.number(ROWS), 4);
}

#[test]
fn a_transaction_stays_open_only_for_a_limited_number_of_writes() {
    let mut rig = Rig::probe();
    rig.ahead([insert(0), set(Default::default())]);
    assert_eq!(rig.number(ROWS), 1, "the limits are not a client's write");
    // Each command has a little more than a tenth of the byte limit.
    let large = |key| call("exec", format!("INSERT INTO t VALUES ({key}, 'v'){}", " ".repeat(420_000)));
    (1..15).for_each(|key| drop(rig.ahead([large(key)])));
    assert_eq!(rig.machine.applied_index() - rig.machine.visible_index(), 4);
}
