//! SQL that SQLite compiles by recursion does not exhaust the thread's stack, in writes, reads, dry runs and
//! rehearsals.

use std::thread;

use telegraft_machine::Value;
use telegraft_ports::{Cancellation, Queries};

use crate::{
    probe::{PROBE, Probe, Rig, call, compiler, number},
    trial::LoggedRig,
};

/// Depth of the recursion. SQLite needs more than a kilobyte of stack per level.
const DEPTH: usize = 700;

/// Calls `run` on a thread whose own stack is too small for the recursion.
fn on_small_stack<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> T {
    on_stack(DEPTH, run)
}

fn on_stack<T: Send + 'static>(kibibytes: usize, run: impl FnOnce() -> T + Send + 'static) -> T {
    thread::Builder::new().stack_size(kibibytes * 1024).spawn(run).unwrap().join().unwrap()
}

#[test]
fn a_long_chain_of_foreign_keys_does_not_end_the_stack_of_a_thread() {
    const DELETE: &str = "DELETE FROM f0";
    let mut logged = LoggedRig::probe();
    logged.one(call("exec", "CREATE TABLE f0(k INTEGER PRIMARY KEY)")).unwrap();
    for link in 1..DEPTH {
        let before = link - 1;
        let sql = format!("CREATE TABLE f{link}(k INTEGER PRIMARY KEY REFERENCES f{before} ON DELETE CASCADE)");
        logged.one(call("exec", sql)).unwrap();
    }
    let logged = on_small_stack(move || {
        logged.one(call("exec", DELETE)).unwrap();
        logged
    });
    let deleting = Probe { version: "2.0.0", schema: 2, init: [DELETE, ""], ..PROBE };
    // Modules are compiled in another process, with a stack of its own.
    compiler().inspect(&deleting.build()).unwrap();
    on_small_stack(move || {
        let run = logged.dry_run(&deleting).unwrap();
        assert_eq!(run.activation.refused, None);
        let (report, differences) = logged.rehearse(&deleting, 1).unwrap();
        assert_eq!((report.commands, differences.len()), (1, 0), "{report:?}");
    });
}

#[test]
fn a_deep_query_does_not_end_the_stack_of_a_thread() {
    let rig = Rig::probe();
    // SQLite replaces the name in each level by the expression of the level above. Its parser would not accept an
    // expression of that depth.
    let levels = (0..DEPTH / 80)
        .fold("(SELECT 1 AS x)".to_owned(), |from, _| format!("(SELECT {}x AS x FROM {from})", "~".repeat(80)));
    let sql = format!("SELECT x FROM {levels}");
    let (answer, selected) = on_small_stack(move || {
        let selected = rig.reader.select(&sql, &Cancellation::default()).unwrap().unwrap().1;
        (rig.reader.query("query", sql.as_bytes()).unwrap().1, selected.unwrap())
    });
    assert_eq!((number(&answer), &selected.rows.values[..]), (1, &[Value::Integer(1)][..]));
}

#[test]
fn a_chain_of_generated_columns_does_not_end_the_stack_of_a_thread_that_opens_the_machine() {
    let mut rig = Rig::probe();
    rig.one(call("exec", "CREATE TABLE g(c0 INTEGER)")).unwrap();
    rig.one(call("exec", "INSERT INTO g VALUES (1)")).unwrap();
    let mut add =
        |column| rig.one(call("exec", format!("ALTER TABLE g ADD COLUMN c{column} INTEGER AS (c{})", column - 1)));
    let refused = (1..DEPTH).find_map(|column| add(column).err().map(|why| (column, why.message())));
    assert!(refused.as_ref().is_none_or(|(column, _)| *column > 250), "{refused:?}");
    // The limits of a statement bound the chain to about 280 columns.
    let rig = on_stack(160, move || rig.reopen());
    assert_eq!(rig.number("SELECT c0 FROM g"), 1);
    // A snapshot of it is taken, and checked before another host restores it.
    on_stack(160, move || {
        rig.receive(&rig.take_as_sent()).unwrap();
    });
}

#[test]
fn a_migration_that_recurses_without_end_does_not_end_the_stack_of_a_dry_run() {
    // Function 11 is `init` itself.
    let init_text =
        "(drop (call 11 (local.get 0) (local.get 1) (local.get 2) (local.get 3) (local.get 4) (local.get 5)))";
    let recursing = Probe { version: "2.0.0", schema: 2, init_text, ..PROBE };
    let logged = LoggedRig::probe();
    compiler().inspect(&recursing.build()).unwrap();
    let refusal = on_small_stack(move || logged.dry_run(&recursing).unwrap().activation.refused).unwrap();
    assert!(refusal.message().contains("call stack is exhausted"), "{refusal:?}");
}
