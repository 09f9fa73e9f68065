//! Carries the AUTOINCREMENT counter of a table over to the table that takes its name in the same call.
//!
//! In SQLite, a counter goes with its table, so a copy that replaces the table issues the ids of deleted rows again. The
//! remedy there is to update `sqlite_sequence`, which a guest may not do. The work is not charged: it reads less than
//! the schema, for which each DDL statement pays.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::context::StatementContext;
use crate::{
    cost::tokens::Tokens,
    errors::{SqlEnd, fault},
};

/// Counters by the names of their tables, in lower case.
type Counters = BTreeMap<String, i64>;

/// The counters of the tables that the last compiled statement is about to drop or alter.
pub(super) fn read(context: &StatementContext<'_>) -> Result<Counters, SqlEnd> {
    let mut counters = Counters::new();
    if !context.rules.keeps_counters {
        return Ok(counters);
    }
    for (table, _) in context.policy.ddl_tables() {
        let counter = context.policy.as_host(|| autoincrement_counter(context.conn, &table)).map_err(counter_fault)?;
        if counter > 0 {
            counters.insert(table.to_ascii_lowercase(), counter);
        }
    }
    Ok(counters)
}

/// Gives the counters from `before` a statement that has succeeded, and those that earlier ones have left, to the tables
/// that have their names now. The call keeps the others.
pub(super) fn hand_over(context: &mut StatementContext<'_>, before: Counters) -> Result<(), SqlEnd> {
    context.call.counters.extend(before);
    if context.call.counters.is_empty() {
        return Ok(());
    }
    context.policy.as_host(|| raise_counters(context.conn, &mut context.call.counters)).map_err(counter_fault)
}

/// The largest id that a table with AUTOINCREMENT has issued; 0 if it has issued none, or is another kind of table.
///
/// # Errors
///
/// The errors of SQLite.
pub fn autoincrement_counter(conn: &Connection, table: &str) -> rusqlite::Result<i64> {
    let exists = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence') -- _telegraft_";
    if !conn.query_row(exists, [], |row| row.get::<_, bool>(0))? {
        return Ok(0);
    }
    let select = "SELECT ifnull(max(CAST(seq AS INTEGER)), 0) FROM sqlite_sequence WHERE name = ?1 -- _telegraft_";
    conn.query_row(select, [table], |row| row.get(0))
}

fn raise_counters(conn: &Connection, counters: &mut Counters) -> rusqlite::Result<()> {
    let mut select =
        conn.prepare("SELECT name, sql FROM sqlite_schema WHERE type = 'table' ORDER BY name -- _telegraft_")?;
    let tables: Vec<(String, String)> =
        select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect::<Result<_, _>>()?;
    for (table, sql) in tables {
        let Some(counter) = counters.remove(&table.to_ascii_lowercase()) else { continue };
        if Tokens::new(&sql).any(|token| token.is("AUTOINCREMENT")) && autoincrement_counter(conn, &table)? < counter {
            let values = (&table, counter);
            if conn.execute("UPDATE sqlite_sequence SET seq = ?2 WHERE name = ?1 -- _telegraft_", values)? == 0 {
                conn.execute("INSERT INTO sqlite_sequence VALUES (?1, ?2) -- _telegraft_", values)?;
            }
        }
    }
    Ok(())
}

fn counter_fault(error: rusqlite::Error) -> SqlEnd {
    SqlEnd::Ended(fault("cannot keep the counter of a table's ids", error).into())
}
