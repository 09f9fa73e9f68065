//! What a machine keeps besides its rows has a bound: answers, modules, their names, and its history.

use prost::Message as _;
use rusqlite::Connection;
use telegraft_machine::{MODULES_MAX, NAMES_MAX};
use telegraft_modules::BEACON;
use telegraft_ports::{Cause, Code, Machine, Outcome};
use telegraft_proto::{
    beacon::{Script, Step, step::Action},
    internal::{Limits, Remove, command::Body},
};
use telegraft_raft::Entry;

use crate::probe::{PROBE, Probe, Rig, activation, call, code, command, entry, message, set, whole, with_session};

const MIB: u64 = 1 << 20;

fn limit(rig: &mut Rig, database_bytes: u64) {
    rig.one(set(Limits { database_bytes, ..Limits::default() })).unwrap();
}

/// Entries from the machine's next index on, each with the number of its request.
fn requests(rig: &Rig, bodies: impl IntoIterator<Item = (u64, Body)>) -> Vec<Entry> {
    let numbered = bodies.into_iter().zip(rig.next()..);
    numbered.map(|((request, body), index)| entry(index, with_session(command(index, body), "c", request))).collect()
}

fn request(rig: &mut Rig, number: u64, body: Body) -> Outcome {
    rig.machine.apply(&requests(rig, [(number, body)])).unwrap().remove(0)
}

fn database(rig: &Rig) -> Connection {
    Connection::open(rig.dir.join("machine.db")).unwrap()
}

#[test]
fn long_rejections_stay_near_the_limit_and_a_retry_is_still_rejected_with_its_code() {
    let mut rig = Rig::empty();
    rig.install(BEACON, true);
    limit(&mut rig, MIB);
    let step = Step { action: Some(Action::Fail("x".repeat(2_000))), repeats: 0 };
    let fail = call("beacon.v1.Beacon/Run", Script { steps: vec![step] }.encode_to_vec());
    let file_bytes = |rig: &Rig| {
        let pages: u32 = database(rig).pragma_query_value(None, "page_count", |row| row.get(0)).unwrap();
        u64::from(pages) * 4_096
    };
    let before = file_bytes(&rig);
    let first = rig.next();
    let answers = rig.machine.apply(&requests(&rig, (1..=3_000).map(|number| (number, fail.clone())))).unwrap();
    assert!(file_bytes(&rig) - before < 2 * MIB, "{} bytes more", file_bytes(&rig) - before);

    assert_eq!(request(&mut rig, 2_600, fail.clone()), answers[2_599]);
    let oldest = request(&mut rig, 1, fail);
    assert_eq!(code(&oldest), code(&answers[0]));
    assert!(message(&oldest).contains(&format!("was rejected at index {first}")), "{oldest:?}");
}

/// Inserts a row, and replies with 50,000 bytes.
fn long_insert() -> Body {
    call("query", "INSERT INTO t(v) VALUES (NULL) RETURNING hex(zeroblob(25000))")
}

#[test]
fn a_write_whose_reply_has_given_way_to_newer_ones_is_not_applied_again() {
    let mut rig = Rig::probe();
    limit(&mut rig, 8 * MIB);
    let insert = || call("exec", "INSERT INTO t(v) VALUES (NULL)");
    let short = request(&mut rig, 100, insert());
    let answers = rig.machine.apply(&requests(&rig, (1..=50).map(|number| (number, long_insert())))).unwrap();
    let mut rig = rig.reopen();
    // A quarter of the limit holds 41 of them.
    assert_eq!(request(&mut rig, 10, long_insert()), answers[9]);
    assert_eq!(code(&request(&mut rig, 9, long_insert())), Some(Code::DataLoss));
    assert_eq!(code(&request(&mut rig, 9, insert())), Some(Code::InvalidArgument), "another call with its number");
    assert_eq!(request(&mut rig, 100, insert()), short);
    assert_eq!(rig.number("SELECT count(*) FROM t"), 51);
}

#[test]
fn which_answers_are_kept_does_not_depend_on_batches_restarts_or_lost_transactions() {
    let run = |batch: usize, restart: bool| {
        let mut rig = Rig::probe();
        limit(&mut rig, MIB);
        let body = |number| match number % 13 {
            0 => call("exec", "INSERT OR ROLLBACK INTO t VALUES (1, 'again')"),
            _ => long_insert(),
        };
        for entries in requests(&rig, (1..=70).map(|number| (number, body(number)))).chunks(batch) {
            rig.machine.apply(entries).unwrap();
            if restart {
                rig = rig.reopen();
            }
        }
        let long = "SELECT count(*) FROM _telegraft_sessions WHERE length(body) = 50000";
        assert_eq!(database(&rig).query_row(long, [], |row| row.get(0)), Ok(20));
        rig.digest()
    };
    let digest = run(1, false);
    assert_eq!([run(70, false), run(9, false), run(5, true)], [digest.as_str(); 3]);
}

#[test]
fn a_machine_takes_no_more_modules_than_its_maximum_until_some_are_removed() {
    let mut rig = Rig::empty();
    let module = |number: u64| whole(&number.to_le_bytes());
    assert!(rig.batch((0..MODULES_MAX).map(module)).iter().all(Result::is_ok));
    assert_eq!(rig.one(module(MODULES_MAX)), Err(Cause::TooManyModules { max: MODULES_MAX }.into()));
    rig.one(module(0)).expect("a module that it has");
    rig.one(Body::Remove(Remove::default())).unwrap();
    rig.one(module(MODULES_MAX)).unwrap();
}

#[test]
fn a_machine_activates_no_more_names_than_its_maximum() {
    let mut rig = Rig::probe();
    let earlier = "WITH RECURSIVE n(i) AS (SELECT 3 UNION ALL SELECT i + 1 FROM n WHERE i < ?1) \
                   INSERT INTO _telegraft_layouts SELECT 'name' || i, 1 FROM n";
    database(&rig).execute(earlier, [NAMES_MAX as i64]).unwrap();
    rig.install(&Probe { name: "last", ..PROBE }.build(), false);
    let further = Probe { name: "further", ..PROBE }.build();
    rig.one(whole(&further)).unwrap();
    assert_eq!(rig.one(activation(&further, false)), Err(Cause::TooManyNames { max: NAMES_MAX }.into()));
    rig.install(&Probe { schema: 2, ..PROBE }.build(), false);
}

#[test]
fn the_history_keeps_only_the_beginning_of_a_long_refusal() {
    let mut rig = Rig::probe();
    let name = "n".repeat(6_000);
    for sql in [format!("CREATE TABLE {name}(k REFERENCES t)"), "INSERT INTO t VALUES (1, 'x')".to_owned()] {
        rig.one(call("exec", sql)).unwrap();
    }
    rig.one(call("exec", format!("INSERT INTO {name} VALUES (1)"))).unwrap();
    let dropping = Probe { name: "dropping", init: ["DROP TABLE t", ""], ..PROBE }.build();
    rig.one(whole(&dropping)).unwrap();
    let refusal = message(&rig.one(activation(&dropping, false)));
    assert!(refusal.contains(&name), "{refusal}");
    let newest = "SELECT detail FROM _telegraft_history ORDER BY at DESC";
    assert_eq!(database(&rig).query_row(newest, [], |row| row.get(0)), Ok(refusal[..4_096].to_owned()));
}
