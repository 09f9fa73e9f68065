//! A call that has changed rows before it meets a long value begins again as a whole: alone, in a batch, in a reused
//! instance, and in `init`. The costs and results of its statements are tested in `host/sqlite`, without a machine.

use crate::probe::{PROBE, Probe, Rig, activation, call, whole};

/// Creates a short row, a row of 100,000 bytes, and a trigger that counts how often a row was changed.
const LONG: [&str; 4] = [
    "CREATE TABLE long (k INTEGER PRIMARY KEY, v TEXT)",
    "INSERT INTO long VALUES (1, 'short')",
    "INSERT INTO long VALUES (2, hex(zeroblob(50000)))",
    "CREATE TRIGGER tr AFTER UPDATE ON long BEGIN INSERT INTO t(v) VALUES (NEW.k || ':' || (SELECT count(*) FROM t)); END",
];

/// Changes the short row first, then the long one.
const APPEND: &str = "UPDATE long SET v = v || 'x'";

const SIZES: &str = "SELECT group_concat(length(v)) FROM long";

fn rig_with_long(reuse: bool) -> Rig {
    let mut rig = Rig::empty();
    rig.install(&PROBE.build(), reuse);
    for outcome in rig.batch(LONG.map(|sql| call("exec", sql))) {
        outcome.unwrap();
    }
    rig
}

#[test]
fn nothing_is_done_twice_by_a_call_that_begins_again() {
    let mut digests = Vec::new();
    for (reuse, in_one_batch) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut rig = rig_with_long(reuse);
        let before = rig.reader.limits().unwrap().data_bytes;
        // The second call runs its statement twice. The effects of the first run are undone.
        let calls = [call("exec", APPEND), call("2", APPEND)];
        let outcomes = if in_one_batch { rig.batch(calls) } else { calls.map(|call| rig.one(call)).to_vec() };
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        assert_eq!(rig.text(SIZES), "8,100003");
        assert_eq!(rig.text("SELECT group_concat(v) FROM (SELECT v FROM t ORDER BY k)"), "1:0,2:1,1:2,2:3,1:4,2:5");
        // Each of the three calls has added two bytes, and two rows of 8 + 8 + 3 bytes.
        assert_eq!(rig.reader.limits().unwrap().data_bytes - before, 3 * (2 + 2 * 19));
        digests.push(rig.reader.effect_digest());
    }
    assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
}

#[test]
fn an_init_begins_again_as_a_call_does() {
    let second = Probe {
        version: "2.0.0",
        schema: 2,
        init: ["CREATE TABLE again AS SELECT k, v || 'x' AS v FROM long", "UPDATE long SET v = v || 'y' WHERE ?1 = 1"],
        ..PROBE
    };
    let mut rig = rig_with_long(false);
    rig.one(whole(&second.build())).unwrap();
    rig.one(activation(&second.build(), false)).unwrap();
    assert_eq!(rig.text("SELECT group_concat(length(v)) FROM again"), "6,100001");
    assert_eq!(rig.text(SIZES), "6,100001");
}
