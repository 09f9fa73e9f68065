//! Shows on SQLite alone why full-text search (FTS5) and R-tree are not available to a module. If a test fails because
//! a newer SQLite does better, the reason no longer exists.
//!
//! The step limit must end a call at the same place on every replica, and within a short time. With virtual tables
//! neither is possible: they run statements of their own, whose steps SQLite adds up as long as the connection lives,
//! and loops whose steps SQLite does not count.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use rusqlite::{Connection, Result, params};

/// Number of steps between two reports of progress on a host.
const STEPS_PER_TICK: i32 = 1000;

/// Counts how often SQLite reports progress while `run` runs, with one report for every `steps` steps.
fn reports(conn: &mut Connection, steps: i32, run: impl FnOnce(&Connection) -> Result<()>) -> Result<u64> {
    let count = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&count);
    let report = move || {
        counter.fetch_add(1, Relaxed);
        false
    };
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    // SAFETY: the handler does not use the connection.
    unsafe {
        conn.progress_handler(steps, Some(report))?;
    }
    run(conn)?;
    #[allow(unsafe_code, reason = "rusqlite cannot check what a hook does")]
    // SAFETY: this sets no handler.
    unsafe {
        conn.progress_handler(0, None::<fn() -> bool>)?;
    }
    Ok(count.load(Relaxed))
}

fn open(path: &Path) -> Result<Connection> {
    let conn = Connection::open(path)?;
    conn.pragma_update(None, "synchronous", "OFF")?;
    Ok(conn)
}

/// The reports during 200 inserts of one row each, on one connection or on a fresh one for each.
fn reports_of_inserts(table: &str, fresh: bool) -> Result<u64> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("a.db");
    let mut conn = open(&path)?;
    conn.execute_batch(format!("CREATE {table}"))?;
    let mut all = 0;
    for i in 1..=200 {
        if fresh {
            conn = open(&path)?;
        }
        all += reports(&mut conn, STEPS_PER_TICK, |conn| {
            conn.execute("INSERT INTO v VALUES (?1, ?1, ?1 + 1)", params![i]).map(drop)
        })?;
    }
    Ok(all)
}

#[test]
fn what_a_virtual_table_costs_depends_on_what_the_connection_did_before() -> Result<()> {
    assert_eq!([reports_of_inserts("TABLE v(a, b, c)", false)?, reports_of_inserts("TABLE v(a, b, c)", true)?], [0, 0]);
    for module in ["fts5(a, b, c)", "rtree(a, b, c)"] {
        let table = format!("VIRTUAL TABLE v USING {module}");
        // No insert has a thousand steps, but on a kept connection some are reported to have them.
        assert_eq!(reports_of_inserts(&table, true)?, 0, "{module}");
        assert!(reports_of_inserts(&table, false)? > 0, "{module}");
    }
    Ok(())
}

/// Runs a full-text search without a match, in the transaction that wrote `rows` rows. Returns its steps, and the bytes
/// of the index that it read. No part of the two words' lists can be skipped, because the words alternate.
fn search(rows: i64) -> Result<(u64, i64)> {
    let mut conn = Connection::open_in_memory()?;
    conn.execute_batch("CREATE VIRTUAL TABLE v USING fts5(x); BEGIN")?;
    for i in 0..rows {
        conn.prepare_cached("INSERT INTO v VALUES (?1)")?.execute([if i % 2 == 0 { "even" } else { "odd" }])?;
    }
    let steps = reports(&mut conn, 1, |conn| {
        let found: i64 = conn.query_row("SELECT count(*) FROM v WHERE v MATCH 'odd AND even'", [], |row| row.get(0))?;
        assert_eq!(found, 0);
        Ok(())
    })?;
    conn.execute_batch("COMMIT")?;
    let bytes = conn.query_row("SELECT sum(length(block)) FROM v_data", [], |row| row.get(0))?;
    Ok((steps, bytes))
}

#[test]
fn a_full_text_query_reads_lists_of_any_length_in_the_same_number_of_steps() -> Result<()> {
    let few = search(1_000)?;
    let many = search(10_000)?;
    assert_eq!(few.0, many.0, "steps");
    assert!(many.1 > 5 * few.1, "{} and {} bytes", few.1, many.1);
    Ok(())
}
