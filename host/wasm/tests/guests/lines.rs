//! Tests what the log says about calls that fail, and that this changes neither their outcome nor their fuel.

use std::time::Duration;

use telegraft_ports::{Cause, cause::Limit};
use telegraft_wasm::{InstanceLimits, watch};

use crate::{
    database::{LIMITS, TestDatabase},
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
    let (answer, seen) = watch(Duration::MAX, || TestDatabase::with("").apply(&mut guest, "", payload));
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

/// [`FIELDS`], and `$script`, which names the handler "vote" as an interpreter does.
fn script(call: &'static str) -> Module {
    let script = r#"(data (i32.const 0x600) "telegraft:script\nvote")
        (func $script (call $log (i32.const 0) (i32.const 0x600) (i32.const 21)))"#;
    Module { fields: format!("{FIELDS} {script}").leak(), memory: "100", call, ..IDLE }
}

#[test]
fn the_handler_is_logged_for_a_long_reply_and_where_there_is_no_position() {
    for (call, place) in [
        ("(call $script) (call $at) (return (call $ok (i32.const 0) (i32.const 5000000)))", "the reply is from:\nvote"),
        ("(call $at) (call $script) (loop $forever (br $forever))", "in:\nvote"),
        ("(call $script) (call $at) (unreachable)", "its last known position:\nhere"),
    ] {
        let (cause, _, lines) = write(script(call), "");
        assert_eq!(lines, [format!("{}; {place}", cause.unwrap())]);
    }
    assert_eq!(write(script("(call $script)"), "").2, [""; 0]);
}

#[test]
fn only_an_interpreter_sees_the_end_of_its_memory_and_its_call_ends_all_the_same() {
    let max = InstanceLimits::DEFAULT.memory_bytes;
    let reached = Cause::LimitReached { limit: Limit::MemoryBytes, max, actual: None };
    // The limit is 1,024 pages. Growth fails until the guest has called the host.
    let logs = "(call $script)
        (if (i32.ne (i32.and (memory.grow (i32.const 999)) (memory.grow (i32.const 999))) (i32.const -1)) (then (unreachable)))
        (call $at)
        (if (i32.eq (memory.grow (i32.const 999)) (i32.const -1)) (then (unreachable)))
        (call $log (i32.const 3) (i32.const 0x400) (i32.const 13))";
    let (cause, _, lines) = write(script(logs), "");
    assert_eq!((cause.as_ref(), lines), (Some(&reached), vec!["no such thing".to_owned()]));
    let (cause, _, lines) = write(script(logs.replace("(call $script)", "(call $at)").leak()), "");
    assert_eq!((cause.as_ref(), lines), (Some(&reached), vec![format!("{reached}; its last known position:\nhere")]));
    for stubborn in [
        "(call $script) (drop (memory.grow (i32.const 999)))",
        "(call $script) (loop $again (drop (memory.grow (i32.const 999))) (br $again))",
        "(call $script) (loop $again (drop (memory.grow (i32.const 999))) (call $at) (br $again))",
    ] {
        let (cause, _, lines) = write(script(stubborn), "");
        assert_eq!((cause.as_ref(), lines), (Some(&reached), vec![format!("{reached}; in:\nvote")]));
    }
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
