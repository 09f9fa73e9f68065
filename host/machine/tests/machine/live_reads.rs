//! Live reads have the results of fresh ones, for random schemas, reads and writes, and run only when they must.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    time::Duration,
};

use telegraft_machine::{
    ChangeListener,
    LiveLane::Quick,
    LiveReads, LiveUpdate, Mark, Read,
    trial::{LiveCheck, StaleRead},
};
use telegraft_ports::{Cancellation, Machine as _};
use telegraft_proto::internal::{Limits, command::Body};
use telegraft_raft::Index;

use crate::probe::{PROBE, Probe, Rig, call, number, set};

pub fn read(sql: &str) -> Read {
    Read { method: "q".to_owned(), payload: sql.to_owned().into(), caller: None }
}

/// Draws from a seed.
pub struct Dice(pub u64);

impl Dice {
    pub fn below(&mut self, count: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % count
    }

    pub fn pick<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all[self.below(all.len())]
    }

    /// Replaces each `$word` of a text by one of its forms.
    pub fn fill(&mut self, text: &str, forms: &[(&str, &[&str])]) -> String {
        let mut text = text.to_owned();
        while let Some((word, all)) = forms.iter().find(|(word, _)| text.contains(word)) {
            text = text.replacen(word, self.pick(all), 1);
        }
        text
    }
}

const FORMS: [(&str, &[&str]); 8] = [
    (
        "$write",
        &[
            "INSERT OR $conflict INTO $table (k, a, b) VALUES ($value, $value, $value), ($value, $value, $value)",
            "REPLACE INTO $table (k, a, b) VALUES ($value, $value, $value)",
            "REPLACE INTO $table (k, a, b) VALUES ($value, $value, $value)",
            "INSERT INTO $table (k, a) VALUES ($value, $value) ON CONFLICT DO UPDATE SET b = $value",
            "UPDATE OR $conflict $table SET $column = $value WHERE $column = $value",
            "UPDATE $table SET a = b, b = a",
            "DELETE FROM $table WHERE $column = $value",
            "DELETE FROM $table WHERE $column > $value",
        ],
    ),
    (
        "$read",
        &[
            "FROM $table x WHERE $column = $value",
            "FROM $table x WHERE $value = x.$column AND $column IS NOT $value",
            "FROM $table x WHERE $column = $value OR $column = $value",
            "FROM $table x WHERE c = 7",
            "FROM $table x WHERE g = $value",
            "FROM $table x $join JOIN $table y ON x.a = y.k WHERE x.$column = $value AND y.$column = $value",
            "FROM $table x $join JOIN $table y USING (a) WHERE a = $value",
            "FROM $table x $join JOIN $table y USING (b) WHERE y.$column = $value",
            "FROM $table x WHERE k = $value AND NOT EXISTS (SELECT 1 FROM $table WHERE a = $value)",
            "FROM $table x WHERE k = $value AND a IN (SELECT b FROM both)",
            "FROM both x WHERE k = $value",
            "FROM $table x",
        ],
    ),
    ("$table", &["t", "u", "w"]),
    ("$column", &["k", "a", "b"]),
    ("$value", &["1", "1", "2", "2", "3", "'1'", "' 02'", "2.0", "'2.0'", "'a'", "'A'", "'a '", "x'61'", "NULL"]),
    ("$conflict", &["IGNORE", "REPLACE", "FAIL", "ABORT", "ROLLBACK"]),
    ("$join", &["", "LEFT", "RIGHT", "FULL"]),
    ("$type", &["", "INTEGER", "REAL", "NUMERIC", "TEXT", "TEXT COLLATE NOCASE", "COLLATE RTRIM"]),
];

const SCHEMA: [&str; 7] = [
    "DROP TABLE t",
    "CREATE TABLE t (k $type PRIMARY KEY, g AS (a), a $type, b $type UNIQUE)",
    "CREATE TABLE u (a $type REFERENCES t ON DELETE CASCADE ON UPDATE SET NULL, g AS (b) STORED, b $type, k INTEGER PRIMARY KEY)",
    "CREATE TABLE w (a $type, g AS (k), b $type DEFAULT 1, k $type, PRIMARY KEY (k, b)) WITHOUT ROWID",
    "CREATE INDEX by_column ON $table ($column)",
    "CREATE TRIGGER copy AFTER UPDATE ON u BEGIN DELETE FROM w WHERE a = OLD.b; INSERT OR IGNORE INTO w (k, a) VALUES (NEW.k, NEW.b); END",
    "CREATE VIEW both AS SELECT k, a, b FROM t UNION ALL SELECT k, a, b FROM w",
];

/// Passes on what it hears, but for one in so many times.
struct Deaf(Arc<LiveReads>, AtomicU64, u64);

impl ChangeListener for Deaf {
    fn on_changes(&self, through: Index, marks: Vec<Mark>) {
        if self.1.fetch_add(1, Relaxed) % self.2 != self.2 - 1 {
            self.0.on_changes(through, marks);
        }
    }
}

/// Plays a seed. Returns the first stale read, and the share of the comparisons for which a read has run.
fn play(seed: u64, missed_one_in: u64) -> (Option<StaleRead>, f64) {
    const ROUNDS: u32 = 50;
    let mut dice = Dice(seed);
    let mut rig = Rig::probe();
    for statement in SCHEMA {
        rig.one(call("ignore", dice.fill(statement, &FORMS))).unwrap();
    }
    let select = "SELECT group_concat(quote(x.k) || quote(x.a) || quote(x.b)) || count(1) $read";
    let reads: Vec<Read> = (0..40).map(|_| read(&dice.fill(select, &FORMS))).collect();
    let mut check = LiveCheck::new(&rig.reader, &reads);
    let deaf = Arc::new(Deaf(check.live.clone(), AtomicU64::new(0), missed_one_in));
    rig.reader.listen_to_changes(&deaf);
    for round in 0..ROUNDS {
        // The second method fails after its statement, so its entry is undone.
        let write =
            |dice: &mut Dice| call(dice.pick(&["ignore", "ignore", "ignore", "fail"]), dice.fill("$write", &FORMS));
        rig.ahead([write(&mut dice)]);
        let other = match round {
            20..=22 => call("ignore", dice.fill("ALTER TABLE $table ADD COLUMN c DEFAULT 7", &FORMS)),
            _ => write(&mut dice),
        };
        rig.batch([other]);
        if let Some(stale) = check.compare().unwrap() {
            return (Some(stale), 0.0);
        }
    }
    (None, check.runs as f64 / f64::from(ROUNDS) / reads.len() as f64)
}

#[test]
fn live_reads_equal_fresh_ones_for_random_schemas_reads_and_writes() {
    let seeds = std::env::var("LIVE_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let (stale, share) = play(seed, u64::MAX);
        assert!(stale.is_none() && share < 0.7, "seed {seed}: {stale:?}, {share}");
    }
}

#[test]
fn a_missed_change_is_found() {
    assert!((0..12).any(|seed| play(seed, 11).0.is_some()));
}

#[test]
fn a_read_runs_only_for_its_key_its_views_and_the_module() {
    let mut rig = Rig::probe();
    rig.batch(["CREATE TABLE m (chat, text)", "CREATE VIEW v AS SELECT * FROM t"].map(|sql| call("ignore", sql)));
    let of_chat = read("SELECT count(1) FROM m WHERE chat = 1");
    let mut check =
        LiveCheck::new(&rig.reader, &[of_chat.clone(), of_chat, read("SELECT count(1) FROM v WHERE k = 9")]);
    let mut runs_after = |rig: &mut Rig, body: Option<Body>| {
        let before = check.runs;
        rig.batch(body);
        assert!(check.compare().unwrap().is_none());
        check.runs - before
    };
    assert_eq!(runs_after(&mut rig, None), 2, "equal reads share a run");
    let many = "WITH RECURSIVE n(i) AS (SELECT 5 UNION ALL SELECT i + 1 FROM n LIMIT 17000) INSERT INTO m SELECT i, 'x' FROM n UNION ALL SELECT 1, 'x'";
    for (sql, runs) in [
        ("INSERT INTO m VALUES (2, 'other')", 0),
        ("INSERT INTO m VALUES (1, 'mine')", 1),
        ("UPDATE m SET chat = 3 WHERE chat = 1", 1),
        ("INSERT INTO t (v) VALUES (4)", 1),
        ("CREATE INDEX by_chat ON m (chat)", 2),
        (many, 2),
        ("SELECT 1", 0),
    ] {
        assert_eq!(runs_after(&mut rig, Some(call("ignore", sql))), runs, "{sql}");
    }
    assert_eq!(runs_after(&mut rig, Some(set(Limits { rows: 50, ..Limits::default() }))), 2);
    rig.install(&Probe { version: "2", ..PROBE }.build(), true);
    assert_eq!(runs_after(&mut rig, None), 2);
}

#[test]
fn a_client_gets_its_results_together_and_misses_no_change_of_an_open_transaction() {
    let mut rig = Rig::probe();
    let live = LiveReads::new(rig.reader.clone(), |_| ());
    let client = live
        .add_client(["SELECT count(1) FROM t", "SELECT 2 * count(1) FROM t"].map(|sql| (read(sql), None)).into(), 0);
    let (sender, updates) = mpsc::channel();
    let turn = || {
        let sender = sender.clone();
        live.request_update(client, move |update| sender.send(update.unwrap()).unwrap());
        live.run_turn(Quick, &Cancellation::default(), || Duration::ZERO).unwrap();
        let LiveUpdate { index, results, .. } = updates.try_recv().ok()?;
        Some((index, results.iter().map(|(.., outcome)| number(outcome)).collect::<Vec<_>>()))
    };
    let first = rig.next();
    let insert = || call("ignore", "INSERT INTO t (v) VALUES (NULL)");
    // The reads first run in the state before a change that was told already.
    rig.ahead([insert()]);
    assert_eq!(turn(), Some((first - 1, vec![0, 0])));
    assert_eq!(live.index_for_next_turn(Quick), None);
    rig.machine.make_visible().unwrap();
    assert_eq!(turn(), Some((first, vec![1, 2])));
    rig.batch([insert()]);
    rig.batch([insert()]);
    assert_eq!(turn(), Some((first + 2, vec![3, 6])));
    assert_eq!(turn(), None);
    live.remove_client(client);
    (0..3).for_each(|_| live.tidy());
    assert_eq!(live.count(), 0);
}

#[test]
fn a_live_read_never_runs_the_method_of_a_route_that_a_later_module_brings() {
    let mut rig = Rig::empty();
    let live = LiveReads::new(rig.reader.clone(), |_| {});
    let client = live.add_client(vec![(Read { method: "inbox.v1.Inbox/List".to_owned(), ..read("") }, None)], 0);
    rig.install(&telegraft_fixtures::inbox(b'A', b'a'), false);
    let (sender, updates) = mpsc::channel();
    live.request_update(client, move |update| drop(sender.send(update)));
    live.run_turn(Quick, &Cancellation::default(), || Duration::ZERO).unwrap();
    let refused = updates.try_recv().unwrap().unwrap().results.remove(0).2.unwrap_err();
    assert!(refused.message().contains("answers an HTTP route"), "{refused:?}");
}
