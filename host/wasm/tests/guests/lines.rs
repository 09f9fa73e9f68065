//! Tests what the log says about calls that fail, and that this changes neither their outcome nor their fuel.

use std::time::Duration;

use telegraft_ports::{Cause, cause::Limit};
use telegraft_wasm::{InstanceLimits, watch};

use crate::{
    database::{Data, LIMITS},
    module::{IDLE, Module},
};

/// Defines `$at`, which reports the position "here", and `$run`, which runs the statement at an address.
const FIELDS: &str = r#"(data (i32.const 0x500) "telegraft:at\nhere")
    (func $at (call $log (i32.const 0) (i32.const 0x500) (i32.const 17)))
    (func $run (param i32 i32) (call $query (local.get 0) (local.get 1) (i32.const 0) (i32.const 0) (i32.const 0x100)))"#;

/// A statement with more rows than the limit allows.
const MANY_ROWS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 99) SELECT i FROM n";

/// Makes one write, and returns its cause if it fails, its fuel and its log lines.
fn write(module: Module, payload: &str) -> (Option<Cause>, u64, Vec<String>) {
    let mut guest = module.instantiate(InstanceLimits { fuel: 1_000_000, ..InstanceLimits::DEFAULT }).unwrap();
    let (answer, seen) = watch(Duration::MAX, || Data::with("").apply(&mut guest, "", payload));
    (answer.err(), guest.fuel_used(), seen.lines.into_iter().map(|line| line.text).collect())
}

fn calling(call: &'static str) -> Module {
    Module { fields: FIELDS, call, ..IDLE }
}

#[test]
fn a_position_is_logged_only_if_a_limit_or_a_trap_ends_the_call() {
    assert_eq!(write(calling("(call $at)"), "").2, [""; 0]);
    assert_eq!(write(calling("(call $at) (return (call $failure))"), "").2, [""; 0]);
    for call in ["(call $at) (unreachable)", "(loop $forever (call $at) (br $forever))"] {
        let (cause, _, lines) = write(calling(call), "");
        assert_eq!(lines, [format!("{}; its last known position:\nhere", cause.unwrap())]);
    }
}

#[test]
fn a_guest_can_log_the_error_of_a_statement_that_ends_its_call_and_change_nothing() {
    let reached = Cause::LimitReached { limit: Limit::Rows, max: LIMITS.rows, actual: None };
    let logs = "(call $at) (call $run (local.get $payload) (local.get $len))
        (call $log (i32.const 3) (i32.load (i32.const 0x108)) (i32.load (i32.const 0x10c)))";
    let (cause, fuel, lines) = write(calling(logs), MANY_ROWS);
    assert_eq!((cause.as_ref(), lines), (Some(&reached), vec![reached.to_string()]));
    for stubborn in [
        "(call $at) (call $run (local.get $payload) (local.get $len)) (loop $forever (br $forever))",
        "(call $at) (loop $again (call $run (local.get $payload) (local.get $len)) (br $again))",
        "(call $at) (call $run (local.get $payload) (local.get $len)) (drop (memory.grow (i32.const 9999)))",
    ] {
        let position = format!("{reached}; its last known position:\nhere");
        assert_eq!(write(calling(stubborn), MANY_ROWS), (cause.clone(), fuel, vec![position]));
    }
    // A guest with a line table is unwound at once.
    let fields = FIELDS.replace("(func $run", r#"(func $run (@name "run (a.rs:1)\n")"#).leak();
    let stack = format!("{reached}\n    at run (a.rs:1)\n    at call");
    assert_eq!(write(Module { fields, ..calling(logs) }, MANY_ROWS), (cause, fuel, vec![stack]));
}

#[test]
fn a_stack_has_the_names_of_functions_unless_one_is_very_long() {
    let named = |name: &str| {
        let fields = format!(r#"(func $fail (@name "{name}") (unreachable))"#).leak();
        write(Module { fields, call: "(call $fail)", ..IDLE }, "").2
    };
    let lines = named(r"a\1b[2J");
    assert!(lines[0].ends_with("\n    at a\\u{1b}[2J\n    at call"), "{lines:?}");
    assert_eq!(named(&"a".repeat(1 << 20)), [""; 0]);
}
