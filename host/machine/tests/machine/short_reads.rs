//! Short reads between entries: they need no commit, and have the results of a reader. `batches.rs` shows that no entry
//! can tell that they have run.

use std::sync::{Arc, mpsc};

use telegraft_machine::Read;
use telegraft_ports::{Machine as _, Outcome, PendingReads, Queries as _};
use telegraft_proto::internal::Limits;
use telegraft_raft::Index;

use crate::probe::{PROBE, Probe, Rig, call, number, set};

const INSERT: &str = "INSERT INTO t(v) VALUES (NULL)";
const COUNT: &str = "SELECT count(*) FROM t";
const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

/// Reads as method and payload, each with whether it is short after [`INSERT`].
pub const READS: [(&str, &str, bool); 23] = [
    ("q", COUNT, true),
    ("context", "", true),
    ("memory", "", true),
    ("huge", "", true),
    ("q", "SELECT hex(randomblob(8)) || strftime('%f')", true),
    ("q", "SELECT count(*) FROM json_each('[1, 2]')", true),
    ("q", "SELECT neither", true),
    ("q", "SELECT last_insert_rowid()", true),
    ("q", "SELECT * FROM _telegraft_meta", true),
    ("q", "DELETE FROM t RETURNING k", true),
    ("q", "CREATE TEMP TABLE u (x)", true),
    ("q", "PRAGMA foreign_keys = 0", true),
    ("q", "PRAGMA temp.cache_size", true),
    ("q", "ROLLBACK", true),
    // The writer has this one in its cache.
    ("ignore", INSERT, false),
    ("ignore", "VACUUM", false),
    ("q", ENDLESS, false),
    ("ignore", ENDLESS, false),
    ("q", "SELECT length(replace(hex(zeroblob(400000)), '0', 'a'))", false),
    ("long", "", true),
    // It logs a line.
    ("exec", "SELECT 1", false),
    ("wild", "", false),
    ("over", "", false),
];

/// A machine whose method `over` computes without end.
fn rig(reuse: bool) -> Rig {
    let over = "(if (i32.eq (local.get $letter) (i32.const 111)) (then (loop $again (br $again))))";
    let mut rig = Rig::empty();
    rig.install(&Probe { call_text: over, ..PROBE }.build(), reuse);
    rig.one(set(Limits { sql_steps: 100_000, fuel: 100_000_000, ..Limits::default() })).unwrap();
    rig
}

fn write(rig: &mut Rig) {
    rig.ahead([call("exec", INSERT)]).remove(0).unwrap();
}

#[test]
fn a_short_read_has_the_result_of_a_reader_and_commits_nothing() {
    for reuse in [false, true] {
        let mut rig = rig(reuse);
        for (rows, (method, payload, is_short)) in (1..).zip(READS) {
            write(&mut rig);
            let short = rig.machine.query_ahead(method, payload.as_bytes(), None).unwrap();
            assert_eq!(short.is_some(), is_short, "{method} {payload}: {short:?}");
            assert_eq!(rig.reader.applied_index() + 1, rig.machine.applied_index());
            rig.machine.make_visible().unwrap();
            let long = rig.reader.query(method, payload.as_bytes()).unwrap();
            assert!(short.as_ref().is_none_or(|short| *short == long), "{method} {payload}: {short:?}, {long:?}");
            assert_eq!(rig.number(COUNT), rows, "{method} {payload}");
        }
        assert_eq!(rig.machine.query_ahead("q", COUNT.as_bytes(), None).unwrap(), None, "no transaction is open");
    }
}

#[test]
fn a_short_read_keeps_to_lower_limits_of_the_machine() {
    let mut rig = rig(false);
    let sql = b"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200) SELECT count(*) FROM n";
    for (sql_steps, is_short) in [(100_000, true), (1_000, false)] {
        rig.one(set(Limits { sql_steps, ..Limits::default() })).unwrap();
        write(&mut rig);
        assert_eq!(rig.machine.query_ahead("q", sql, None).unwrap().is_some(), is_short);
    }
}

#[test]
fn a_short_read_leaves_the_reused_instance_alone() {
    let calls = [false, true].map(|reads| {
        let mut rig = rig(true);
        let mut count = |_| {
            let calls = number(&rig.ahead([call("memory", "")])[0]);
            if reads {
                for method in ["memory", "wild"] {
                    rig.machine.query_ahead(method, b"", None).unwrap();
                }
            }
            calls
        };
        [0, 1, 2, 3].map(&mut count)
    });
    assert_eq!(calls[0], calls[1]);
}

/// Offers a read. Returns it, and what receives its answer.
fn offer(rig: &Rig, method: &str, sql: &'static str) -> (Arc<Read>, mpsc::Receiver<(Index, Outcome)>) {
    let read = Arc::new(Read { method: method.to_owned(), payload: sql.into(), caller: None });
    let (answer, answered) = mpsc::channel();
    rig.reader.offer_short_read(&read, Box::new(move |index, outcome| answer.send((index, outcome)).unwrap()));
    (read, answered)
}

#[test]
fn an_offered_read_is_answered_or_declined() {
    let declined = Err(mpsc::TryRecvError::Disconnected);
    let mut rig = rig(false);
    let (read, idle) = offer(&rig, "q", COUNT);
    assert_eq!(rig.machine.answer_reads().unwrap(), PendingReads::Nothing);
    assert_eq!(idle.try_recv(), declined, "no transaction is open");

    let mut rig = self::rig(false);
    write(&mut rig);
    let (_, canceled) = offer(&rig, "q", COUNT);
    let (_short, short) = offer(&rig, "q", COUNT);
    let (_long, long) = offer(&rig, "query", ENDLESS);
    let mut needs = std::iter::repeat_with(|| rig.machine.answer_reads().unwrap());
    assert_eq!(needs.find(|need| *need != PendingReads::Turn), Some(PendingReads::Commit));
    let (index, outcome) = short.try_recv().unwrap();
    assert_eq!((index, number(&outcome)), (rig.machine.applied_index(), 1));
    assert!(canceled.try_recv() == declined && long.try_recv() == declined);

    let (_left, left) = offer(&rig, "q", COUNT);
    drop(rig.machine);
    assert!(left.try_recv() == declined && !rig.reader.may_be_short(&read));
}
