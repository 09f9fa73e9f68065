//! Tests the functions that a module imports, with a real database.

use telegraft_ports::{Cancellation, Cause, cause::Limit};

use crate::{
    database::{LIMITS, TestDatabase},
    module::{IDLE, Module, compiler},
};

/// Replies with the number of rows that the payload's statement changed, or with one byte for the kind of its error.
const EXECUTE: &str =
    "(call $execute (local.get $payload) (local.get $len) (i32.const 0) (i32.const 0) (i32.const 0x100))
    (return (call $ok (i32.const 0x108)
      (select (i32.const 1) (i32.const 8) (i32.load8_u (i32.const 0x100)))))";

/// The errors, in the order of the contract.
const CONSTRAINT: &[u8] = &[0];
const INVALID: &[u8] = &[1];
const DENIED: &[u8] = &[2];
const TOO_LARGE: &[u8] = &[3];

#[test]
fn values_of_every_type_reach_the_guest_and_come_back() {
    // The results of the payload's SQL query are the parameters of the statement in the method's name.
    let copy = "(call $query (local.get $payload) (local.get $len) (i32.const 0) (i32.const 0) (i32.const 0x100))
        (if (i32.load8_u (i32.const 0x100)) (then (unreachable)))
        (call $execute (local.get $method) (local.get $method_len)
          (i32.load (i32.const 0x10c)) (i32.load (i32.const 0x110)) (i32.const 0x120))
        (if (i32.load8_u (i32.const 0x120)) (then (unreachable)))
        (return (call $ok (i32.const 0x128) (i32.const 8)))";
    let mut data = TestDatabase::with(
        "CREATE TABLE original(a, b, c, d, e); INSERT INTO original VALUES (NULL, -7, 0.5, 'n\u{e9}', x'00ff');
         CREATE TABLE copy(a, b, c, d, e);",
    );
    let insert = "INSERT INTO copy VALUES (?1, ?2, ?3, ?4, ?5)";
    let changed = data.apply(&mut Module::calling(copy).start(), insert, "SELECT * FROM original").unwrap();
    assert_eq!(changed[..], 1_u64.to_le_bytes());
    let all = "SELECT quote(a) || ' ' || quote(b) || ' ' || quote(c) || ' ' || quote(d) || ' ' || quote(e) FROM copy";
    assert_eq!(data.text(all), "NULL -7 0.5 'n\u{e9}' X'00FF'");
}

#[test]
fn a_failed_statement_is_reported_and_the_call_continues() {
    let mut data = TestDatabase::with("CREATE TABLE t(k INTEGER PRIMARY KEY);");
    let mut guest = Module::calling(EXECUTE).start();
    let one_row = 1_u64.to_le_bytes();
    for (sql, answer) in [
        ("INSERT INTO t VALUES (7)", &one_row[..]),
        ("INSERT INTO t VALUES (7)", CONSTRAINT),
        ("INSERT INTO nowhere VALUES (7)", INVALID),
        ("PRAGMA user_version = 1", DENIED),
        ("SELECT zeroblob(1000000)", TOO_LARGE),
        ("DELETE FROM t", &one_row[..]),
    ] {
        assert_eq!(data.apply(&mut guest, "", sql).unwrap()[..], *answer, "{sql}");
    }
    assert!(!guest.is_dead());
}

#[test]
fn select_reads_and_does_not_write() {
    // Replies with the number of columns, or with the kind of the error.
    let select = "(call $select (local.get $payload) (local.get $len) (i32.const 0) (i32.const 0) (i32.const 0x100))
        (return (call $ok (select (i32.const 0x104) (i32.const 0x108) (i32.load8_u (i32.const 0x100))) (i32.const 1)))";
    let mut data = TestDatabase::with("CREATE TABLE t(k); INSERT INTO t VALUES (7);");
    let mut guest = Module::calling(select).start();
    assert_eq!(data.apply(&mut guest, "", "SELECT k, 1, 2 FROM t").unwrap()[..], [3]);
    assert_eq!(data.apply(&mut guest, "", "DELETE FROM t RETURNING k").unwrap()[..], *DENIED);
    assert_eq!(data.text("SELECT 'rows: ' || count(*) FROM t"), "rows: 1");
}

#[test]
fn a_limit_of_sql_ends_the_call_and_the_instance() {
    let query = "(call $query (local.get $payload) (local.get $len) (i32.const 0) (i32.const 0) (i32.const 0x100))";
    let mut data = TestDatabase::with("");
    let numbers = |to: u64, what: &str| {
        format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {to}) SELECT {what} FROM n")
    };
    let mut guest = Module::calling(query).start();
    assert!(data.apply(&mut guest, "", &numbers(LIMITS.rows, "i")).is_ok());
    let ended = data.apply(&mut guest, "", &numbers(LIMITS.rows + 1, "i"));
    assert!(
        matches!(ended, Err(Cause::LimitReached { limit: Limit::Rows, max, .. }) if max == LIMITS.rows),
        "{ended:?}"
    );
    assert!(guest.is_dead());
    let ended = data.apply(&mut Module::calling(query).start(), "", &numbers(1_000_000, "sum(i)"));
    assert!(matches!(ended, Err(Cause::LimitReached { limit: Limit::SqlSteps, .. })), "{ended:?}");
}

#[test]
fn a_query_cannot_write_and_ends_where_it_is_canceled() {
    let data = TestDatabase::with("CREATE TABLE t(k);");
    let cancellation = Cancellation::default();
    let mut guest = Module::calling(EXECUTE).start();
    assert_eq!(data.query(&mut guest, "INSERT INTO t VALUES (7)", &cancellation).unwrap()[..], *DENIED);
    cancellation.cancel();
    assert_eq!(data.query(&mut guest, "SELECT 1", &cancellation), Err(Cause::QueryCanceled));
}

#[test]
fn a_module_that_is_described_has_no_store() {
    // The returned schema version is the kind of the error.
    let describe = "(call $execute (i32.const 0x400) (i32.const 2) (i32.const 0) (i32.const 0) (i32.const 0x100))
        (if (i32.load8_u (i32.const 0x100)) (then (i32.store8 (i32.const 0x300) (i32.load8_u (i32.const 0x108)))))";
    let inspected = compiler().inspect(&Module { describe, ..IDLE }.build()).unwrap();
    assert_eq!(inspected.schema, u32::from(DENIED[0]));
}
