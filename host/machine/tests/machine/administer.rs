//! Limits set through the log, what counts as data, and other engines.

use prost::Message;
use telegraft_machine::{HistoryPart, Limits, MachineOptions, engine_name};
use telegraft_ports::{Code, Machine, Queries};
use telegraft_proto::internal::{self, Activate, Command, Rollback, command::Body};
use telegraft_raft::Entry;

use crate::probe::{
    PROBE, Probe, Rig, activation, activation_with, call, chunk, code, command, entry, message, set, whole,
};

#[test]
fn limits_are_the_machine_s_and_only_entries_change_them() {
    let mut rig = Rig::empty();
    let module = PROBE.build();
    rig.one(whole(&module)).unwrap();
    rig.one(activation_with(&module, false, Some(internal::Limits { rows: 3, ..Default::default() }))).unwrap();
    assert_eq!(rig.reader.limits().unwrap().limits, Limits { rows: 3, ..Limits::DEFAULT });
    // Another activation does not change the limits.
    rig.one(activation_with(&module, false, Some(internal::Limits { rows: 9, ..Default::default() }))).unwrap();
    assert_eq!(rig.reader.limits().unwrap().limits.rows, 3);

    let reply = rig.one(set(internal::Limits { fuel: 12_345_678, rows: u64::MAX, ..Default::default() })).unwrap();
    let now = Limits { fuel: 12_345_678, rows: Limits::MAX.rows, ..Limits::DEFAULT };
    assert_eq!(Limits::from(&internal::Limits::decode(reply).unwrap()), now);
    assert_eq!(rig.reader.active().unwrap().limits, now);
    let outcome = rig.one(call("spin", "SELECT 1"));
    assert_eq!(code(&outcome), Some(Code::Aborted));
    assert!(message(&outcome).contains("12345678"), "{}", message(&outcome));
    let outcome = rig.reader.query("spin", b"SELECT 1").unwrap().1;
    assert!(message(&outcome).contains("12345678"), "{}", message(&outcome));

    let rig = rig.reopen();
    assert_eq!(rig.reader.limits().unwrap().limits, now);
    let newest = rig.reader.history(1).unwrap().remove(0);
    assert_eq!(newest.what, "limits-set");
    let expected = [HistoryPart::Words("fuel from ".to_owned()), HistoryPart::Count(1_000_000_000)];
    assert!(newest.detail.0.starts_with(&expected), "{:?}", newest.detail);
    assert!(newest.detail.to_string().starts_with("fuel from 1000000000 to 12345678, rows"), "{}", newest.detail);
}

#[test]
fn limits_hold_from_the_first_activation_on() {
    let mut rig = Rig::empty();
    let module = PROBE.build();
    rig.one(whole(&module)).unwrap();
    let tight = internal::Limits { fuel: 2000, rows: 2, ..Default::default() };
    // The statement of `init` costs more than this limit.
    let refused = rig.one(activation_with(&module, false, Some(internal::Limits { sql_steps: 1, ..tight })));
    assert_eq!(code(&refused), Some(Code::ResourceExhausted));
    assert!(message(&refused).contains("init"), "{refused:?}");
    rig.one(activation_with(&module, false, Some(tight))).unwrap();
    let three = "SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3";
    assert!(message(&rig.one(call("q", three))).contains("more than 2 rows"));
    rig.one(set(internal::Limits { sql_steps: 60, ..tight })).unwrap();
    for restarted in [false, true] {
        if restarted {
            rig = rig.reopen();
        }
        assert_eq!(rig.number("SELECT 1"), 1);
        let long = format!("SELECT 1 {}", " ".repeat(600));
        assert!(message(&rig.one(call("q", long))).contains("limit of 60 SQL steps"));
        assert!(message(&rig.one(call("spin", "SELECT 1"))).contains("limit of 2000 units of fuel"));
    }
}

#[test]
fn a_module_over_its_limit_is_refused_by_part_and_by_activation() {
    let mut rig = Rig::probe();
    let module = Probe { version: "2", ..PROBE }.build();
    rig.one(whole(&module)).unwrap();
    rig.one(set(internal::Limits { module_bytes: 100, ..Default::default() })).unwrap();
    let third = Probe { version: "3", ..PROBE }.build();
    for body in [activation(&module, false), chunk(&third, 0, 100)] {
        let outcome = rig.one(body);
        assert_eq!(code(&outcome), Some(Code::ResourceExhausted));
        assert!(message(&outcome).contains("100 (module_bytes)"), "{}", message(&outcome));
    }
}

#[test]
fn data_may_not_outgrow_its_limit_and_may_shrink_at_any_size() {
    let mut rig = Rig::probe();
    // A row counts 8 bytes, its key 8, its text 100.
    let insert = |k: u32| call("exec", format!("INSERT INTO t VALUES ({k}, printf('%0100d', {k}))"));
    for k in 0..20 {
        rig.one(insert(k)).unwrap();
    }
    assert_eq!(rig.reader.limits().unwrap().data_bytes, 20 * 116);
    rig.one(set(internal::Limits { database_bytes: 20 * 116, ..Default::default() })).unwrap();
    let rows = |rig: &Rig| rig.text("SELECT count(*) || ' of ' || sum(length(v)) FROM t");
    let before = rows(&rig);
    let many = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 100 UNION ALL SELECT i + 1 FROM n LIMIT 100000) \
                SELECT i, i FROM n";
    for body in [insert(20), call("exec", many), call("exec", "CREATE TABLE copy AS SELECT * FROM t")] {
        let outcome = rig.one(body);
        assert_eq!(code(&outcome), Some(Code::ResourceExhausted), "{outcome:?}");
        assert!(message(&outcome).contains("2320 bytes (database_bytes)"), "{}", message(&outcome));
    }
    assert_eq!(rows(&rig), before);

    rig.one(set(internal::Limits { database_bytes: 10, ..Default::default() })).unwrap();
    rig.one(call("exec", "DELETE FROM t WHERE k < 10")).unwrap();
    assert_eq!(rig.reader.limits().unwrap().data_bytes, 10 * 116);
    rig.one(call("exec", "UPDATE t SET v = k")).unwrap();
    assert_eq!(rig.reader.limits().unwrap().data_bytes, 10 * 18);
    rig.one(call("exec", "DROP TABLE t")).unwrap();
    assert_eq!(rig.reader.limits().unwrap().data_bytes, 0);
}

#[test]
fn what_ddl_does_to_the_data_s_size_is_counted() {
    let mut rig = Rig::probe();
    let used = |rig: &Rig| rig.reader.limits().unwrap().data_bytes;
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'abc'), (2, NULL)")).unwrap();
    assert_eq!(used(&rig), (8 + 8 + 3) + (8 + 8 + 1));
    rig.one(call("exec", "ALTER TABLE t RENAME TO u")).unwrap();
    assert_eq!(used(&rig), 36);
    rig.one(call("exec", "ALTER TABLE u ADD COLUMN w TEXT DEFAULT '0123456789'")).unwrap();
    assert_eq!(used(&rig), 56);
    rig.one(call("exec", "ALTER TABLE u DROP COLUMN w")).unwrap();
    assert_eq!(used(&rig), 36);
    rig.one(call("exec", "CREATE TABLE copy AS SELECT * FROM u")).unwrap();
    assert_eq!(used(&rig), 72);
    rig.one(call("exec", "CREATE TABLE child(k INTEGER REFERENCES u(k) ON DELETE SET NULL)")).unwrap();
    rig.one(call("exec", "DROP TABLE u")).unwrap();
    assert_eq!(used(&rig), 36);
    // Deleting the parent is rejected, so all rows stay. Computed columns that are not stored do not count.
    rig.one(call("exec", "CREATE TABLE up(k INTEGER PRIMARY KEY)")).unwrap();
    rig.one(call("exec", "CREATE TABLE down(k INTEGER REFERENCES up(k) ON DELETE CASCADE)")).unwrap();
    rig.one(call("exec", "INSERT INTO up VALUES (1)")).unwrap();
    rig.one(call("exec", "INSERT INTO down VALUES (1)")).unwrap();
    assert_eq!(used(&rig), 36 + 16 + 16);
    assert!(rig.one(call("exec", "DROP TABLE up")).is_err());
    assert_eq!(used(&rig), 36 + 16 + 16);
    rig.one(call("exec", "DELETE FROM up")).unwrap();
    rig.one(call("exec", "DROP TABLE up")).unwrap();
    assert_eq!(used(&rig), 36);
    let before = used(&rig);
    rig.one(call("exec", "CREATE TABLE v(a, g AS (hex(zeroblob(1000))))")).unwrap();
    rig.one(call("exec", "INSERT INTO v(a) VALUES (1)")).unwrap();
    rig.one(call("exec", "DROP TABLE v")).unwrap();
    assert!(used(&rig).abs_diff(before) <= 8, "{} {before}", used(&rig));
}

#[test]
fn a_statement_that_is_undone_counts_for_nothing() {
    let mut rig = Rig::probe();
    let used = |rig: &Rig| rig.reader.limits().unwrap().data_bytes;
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'abc')")).unwrap();
    rig.one(call("exec", "CREATE TRIGGER no BEFORE DELETE ON t WHEN old.k = 3 BEGIN SELECT raise(ABORT, 'no'); END"))
        .unwrap();
    rig.one(call("exec", "INSERT INTO t VALUES (2, 'de'), (3, 'f')")).unwrap();
    let before = used(&rig);
    // The guest continues after each error.
    for sql in ["INSERT INTO t VALUES (10, 'x'), (11, 'y'), (12, 'abc')", "DELETE FROM t", "UPDATE t SET v = 'same'"] {
        rig.one(call("ignore", sql)).unwrap();
        assert_eq!(used(&rig), before, "{sql}");
    }
    // The trigger's own changes do not compensate for a deletion that is undone.
    rig.one(call("exec", "CREATE TABLE one(n)")).unwrap();
    rig.one(call("exec", "INSERT INTO one VALUES (0)")).unwrap();
    rig.one(call("exec", "CREATE TRIGGER count AFTER DELETE ON t BEGIN UPDATE one SET n = n + 1; END")).unwrap();
    let with_one = used(&rig);
    rig.one(call("ignore", "DELETE FROM t")).unwrap();
    assert!(used(&rig) >= with_one, "{} {with_one}", used(&rig));
    rig.one(call("exec", "DROP TABLE one")).unwrap();
    rig.one(call("exec", "DROP TRIGGER count")).unwrap();
    assert_eq!(used(&rig), before);
    // The rows that ON CONFLICT FAIL keeps count.
    rig.one(call("ignore", "INSERT OR FAIL INTO t VALUES (10, 'x'), (12, 'abc')")).unwrap();
    assert_eq!(used(&rig), before + 8 + 8 + 1);
}

#[test]
fn a_large_table_is_not_measured_for_nothing() {
    let mut rig = Rig::probe();
    let many =
        "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT i, i FROM n";
    rig.one(call("exec", many)).unwrap();
    rig.one(set(internal::Limits { sql_steps: 15_000, ..Default::default() })).unwrap();
    let outcome = rig.one(call("exec", "ALTER TABLE t ADD COLUMN c"));
    assert_eq!(code(&outcome), Some(Code::ResourceExhausted), "{outcome:?}");
    rig.one(set(internal::Limits { sql_steps: 60_000, ..Default::default() })).unwrap();
    rig.one(call("exec", "ALTER TABLE t ADD COLUMN c")).unwrap();
}

#[test]
fn ddl_that_fails_half_way_leaves_its_table_counted() {
    let mut rig = Rig::probe();
    rig.one(call("exec", "CREATE TABLE up(k INTEGER PRIMARY KEY)")).unwrap();
    rig.one(call("exec", "CREATE TABLE gone(k INTEGER REFERENCES up(k) ON DELETE CASCADE)")).unwrap();
    rig.one(call("exec", "CREATE TABLE held(k INTEGER REFERENCES up(k))")).unwrap();
    rig.one(call("exec", "INSERT INTO up VALUES (1), (2)")).unwrap();
    rig.one(call("exec", "INSERT INTO gone VALUES (1)")).unwrap();
    rig.one(call("exec", "INSERT INTO held VALUES (2)")).unwrap();
    let before = rig.reader.limits().unwrap().data_bytes;
    assert!(rig.one(call("exec", "DROP TABLE up")).is_err());
    assert_eq!(rig.reader.limits().unwrap().data_bytes, before);
    rig.one(call("exec", "INSERT INTO up VALUES (3)")).unwrap();
    assert_eq!(rig.reader.limits().unwrap().data_bytes, before + 16);
}

/// Otherwise the host could not restore a kept state that has such a column.
#[test]
fn a_generated_column_that_fails_for_a_row_is_refused() {
    let mut rig = Rig::probe();
    rig.one(call("exec", "INSERT INTO t VALUES (1, 'no json')")).unwrap();
    let add = "ALTER TABLE t ADD COLUMN g INTEGER AS (json_extract(v, '$.x'))";
    let outcome = rig.one(call("exec", add));
    assert!(message(&outcome).contains("the generated column g cannot be computed"), "{outcome:?}");
    rig.one(call("exec", "UPDATE t SET v = '{}'")).unwrap();
    rig.one(call("exec", add)).unwrap();
}

fn other_engine() -> MachineOptions {
    MachineOptions { engine: "another engine".to_owned(), ..MachineOptions::default() }
}

#[test]
fn a_host_with_another_engine_stalls_at_the_first_entry_that_needs_it() {
    let mut rig = Rig::probe();
    assert_eq!(rig.reader.active().unwrap().record.engine, engine_name());
    // The other hosts run the new engine; this host does not.
    let next = rig.next();
    let Body::Activate(activate) = activation(&PROBE.build(), false) else { panic!() };
    let elsewhere = Body::Activate(Activate { engine: "another engine".to_owned(), ..activate });
    let entries: Vec<_> = [call("exec", "INSERT INTO t VALUES (1, 'x')"), elsewhere, call("exec", "DELETE FROM t")]
        .into_iter()
        .zip(next..)
        .map(|(body, index)| entry(index, command(index, body)))
        .collect();
    assert_eq!(rig.machine.apply(&entries).unwrap().len(), 1);
    let why = rig.machine.halted().unwrap();
    assert!(why.contains("[another engine]") && why.contains(engine_name()), "{why}");
    assert_eq!(rig.machine.apply(&entries[1..]).unwrap(), []);
    assert_eq!(rig.machine.applied_index(), next);

    // With the new engine it continues where it stopped. Until then reads are refused, because their results could
    // differ.
    let mut rig = rig.reopen_with(other_engine());
    assert_eq!(rig.machine.halted(), None);
    assert_eq!(code(&rig.reader.query("q", b"SELECT 1").unwrap().1), Some(Code::FailedPrecondition));
    assert_eq!(rig.machine.apply(&entries[1..]).unwrap().len(), 2);
    assert_eq!(rig.reader.active().unwrap().record.engine, "another engine");
    assert_eq!(rig.number("SELECT count(*) FROM t"), 0);
}

#[test]
fn a_call_under_an_activation_for_another_engine_is_not_guessed() {
    let mut rig = Rig::probe().reopen_with(other_engine());
    let next = rig.next();
    let entries = [entry(next, command(next, call("exec", "INSERT INTO t VALUES (1, 'x')")))];
    assert_eq!(rig.machine.apply(&entries).unwrap(), []);
    assert!(rig.machine.halted().unwrap().contains("activated for the engine"), "{:?}", rig.machine.halted());
}

#[test]
fn an_entry_with_a_part_that_only_a_newer_version_knows_halts_the_machine() {
    let mut rig = Rig::probe();
    let next = rig.next();
    let write = command(next, call("exec", "INSERT INTO t VALUES (1, 'x')"));
    let newer_way = Body::Rollback(Rollback { way: 100, ..Rollback::default() });
    // Field 100 of a command, with one byte: see <https://protobuf.dev/programming-guides/encoding/>.
    let with_field_100 = |command: &Command| [command.encode_to_vec(), vec![0xa2, 0x06, 0x01, 0x00]].concat();
    let without_body = Command { body: None, ..write.clone() };
    let of_newer_version =
        [with_field_100(&without_body), with_field_100(&write), command(next, newer_way).encode_to_vec()];
    for data in of_newer_version {
        let unknown = Entry { data: data.into(), ..entry(next, write.clone()) };
        assert_eq!(rig.machine.apply(&[unknown]).unwrap(), []);
        assert!(rig.machine.halted().unwrap().contains("a newer one wrote it"), "{:?}", rig.machine.halted());
        rig = rig.reopen();
    }
    // All hosts refuse a command without a body.
    assert_eq!(code(&rig.command(without_body)), Some(Code::InvalidArgument));
    assert!(rig.command(write).is_ok());
}
