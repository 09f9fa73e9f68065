//! The state digest: one hash over everything that entries decide. It is computed from the logical content, so it does
//! not depend on the position of pages in the file, on the version of the file's format, or on forgotten rows that are
//! not deleted yet.
//!
//! SHA-256 over, in this order, each item length-prefixed or of fixed size, integers little-endian:
//!
//! 1. the newest time, the logical bytes of the guest's data;
//! 2. the guest's schema: type, name, table and text of each entry, by type and name;
//! 3. the guest's tables by name (and `sqlite_sequence`): name, columns, then each row with its row
//!    id, by row id, or by primary key where a table has no row ids;
//! 4. the sessions that are remembered at this index, by index;
//! 5. uploads with their chunks, complete modules, schema versions, the active module, limits, activations, history;
//! 6. if the machine has their tables: the settings of events, the events, the alarms, the settings, the calls, the
//!    rollouts, the marks of imports, the receipts of routes, the fence, the files, the first attempts, the breaks in
//!    service, the tracked clients, the names of calls, the hold after a rollback.
//!
//! Not included: the applied index itself (entries that change nothing leave the digest unchanged), the newest entropy,
//! the effect digest, the texts of the history and of handlers' failures, checkpoints and their reports, the offsets of
//! tables.

use rusqlite::{Connection, types::ValueRef};
use sha2::{Digest as _, Sha256};
use telegraft_ports::MachineFault;
use telegraft_sqlite::{fault, has_settings, is_without_rowid, quote, stored_files};

use crate::{
    options::SESSION_ENTRIES,
    state::schema::{
        Meta, has_call_names_table, has_call_tables, has_client_tables, has_continuity_table, has_fence_table,
        has_first_attempts_table, has_live_tables, has_marks_table, has_peer_tables, has_receipts_table,
        has_rollback_hold_table, has_rollouts_table,
    },
};

/// Computes the state digest, in hexadecimal. Must run in a read transaction.
pub(crate) fn compute(conn: &Connection, meta: &Meta) -> Result<String, MachineFault> {
    hash_state(conn, meta).map_err(|e| fault("cannot compute the state digest", e))
}

/// Computes the SHA-256 of a machine's logical state, in hexadecimal: the guest's schema and rows, the sessions that
/// are still remembered, and the host's replicated tables. Rows are hashed in a fixed order, so that the layout of the
/// file does not matter. Replicas compare the result, so what is hashed must not change.
fn hash_state(conn: &Connection, meta: &Meta) -> rusqlite::Result<String> {
    let mut hasher = Sha256::new();
    hasher.update(b"telegraft state 1");
    hasher.update(meta.time_us.to_le_bytes());
    hasher.update(meta.data_bytes.to_le_bytes());
    hash_query(
        conn,
        &mut hasher,
        "SELECT type, name, tbl_name, sql FROM sqlite_schema \
         WHERE substr(name, 1, 11) <> '_telegraft_' AND substr(tbl_name, 1, 11) <> '_telegraft_' AND name <> 'sqlite_sequence' \
         ORDER BY type, name",
    )?;
    for table in guest_tables(conn)? {
        hash_query(conn, &mut hasher, &select_in_key_order(conn, &table)?)?;
    }
    let oldest = meta.applied.saturating_sub(SESSION_ENTRIES);
    hash_query(
        conn,
        &mut hasher,
        &format!(
            "SELECT at, client, request, call, code, body FROM _telegraft_sessions WHERE at > {oldest} ORDER BY at"
        ),
    )?;
    for query in [
        "SELECT digest, size, received, touched FROM _telegraft_uploads ORDER BY digest",
        "SELECT digest, start, data FROM _telegraft_chunks ORDER BY digest, start",
        "SELECT digest, name, version, schema, size, uploaded, activated, reuse, engine FROM _telegraft_modules ORDER BY digest",
        "SELECT name, schema FROM _telegraft_layouts ORDER BY name",
        "SELECT digest, service FROM _telegraft_active",
        "SELECT * FROM _telegraft_limits",
        "SELECT * FROM _telegraft_activations ORDER BY at",
        "SELECT at, time_us, what, digest, name, version, schema, engine, commands FROM _telegraft_history ORDER BY at",
    ] {
        hash_query(conn, &mut hasher, query)?;
    }
    hash_optional_tables(conn, &mut hasher)?;
    Ok(hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Hashes the host's tables that are created when they are first needed.
fn hash_optional_tables(conn: &Connection, hasher: &mut Sha256) -> rusqlite::Result<()> {
    if has_live_tables(conn)? {
        for live in [
            "SELECT * FROM _telegraft_live",
            "SELECT * FROM _telegraft_events ORDER BY at",
            "SELECT name, due_us, at_us, failures, payload FROM _telegraft_alarms ORDER BY name",
        ] {
            hash_query(conn, hasher, live)?;
        }
    }
    if has_settings(conn)? {
        hash_query(conn, hasher, "SELECT name, source, value FROM _telegraft_settings ORDER BY name, source")?;
        hash_query(conn, hasher, "SELECT origin, version, digest FROM _telegraft_inherited")?;
    }
    if has_call_tables(conn)? {
        for calls in [
            "SELECT * FROM _telegraft_outbox",
            "SELECT * FROM _telegraft_calls ORDER BY id",
            "SELECT id, due_us, failures, head, result FROM _telegraft_results ORDER BY id",
            "SELECT * FROM _telegraft_routes ORDER BY stream",
            "SELECT * FROM _telegraft_streams ORDER BY stream",
            "SELECT * FROM _telegraft_replies ORDER BY stream, id",
        ] {
            hash_query(conn, hasher, calls)?;
        }
    }
    if has_peer_tables(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_senders ORDER BY stream")?;
        hash_query(conn, hasher, "SELECT * FROM _telegraft_answers ORDER BY stream, origin")?;
    }
    if has_rollouts_table(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_rollouts ORDER BY rollout")?;
    }
    if has_marks_table(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_marks ORDER BY at")?;
    }
    if has_receipts_table(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_receipts ORDER BY number")?;
    }
    if has_fence_table(conn)? {
        hash_query(conn, hasher, "SELECT epoch FROM _telegraft_fence")?;
    }
    if stored_files::has_tables(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_files ORDER BY id")?;
        hash_query(conn, hasher, "SELECT * FROM _telegraft_file_totals ORDER BY state")?;
    }
    if has_first_attempts_table(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_first_attempts ORDER BY start")?;
    }
    if has_continuity_table(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_continuity")?;
    }
    if has_client_tables(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_clients ORDER BY session")?;
        hash_query(conn, hasher, "SELECT * FROM _telegraft_client_totals ORDER BY caller")?;
    }
    if has_call_names_table(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_call_names ORDER BY name, id")?;
    }
    if has_rollback_hold_table(conn)? {
        hash_query(conn, hasher, "SELECT * FROM _telegraft_rollback_hold")?;
    }
    Ok(())
}

fn guest_tables(conn: &Connection) -> rusqlite::Result<Vec<String>> {
    let mut statement = conn.prepare(
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND substr(name, 1, 11) <> '_telegraft_' ORDER BY name",
    )?;
    let names = statement.query_map([], |row| row.get(0))?;
    names.collect()
}

/// The SQL query that reads a table's rows in the order of its key.
fn select_in_key_order(conn: &Connection, table: &str) -> rusqlite::Result<String> {
    let quoted = quote(table);
    let mut columns: Vec<(String, i64)> = {
        // Leaves out virtual generated columns: they follow from the others.
        let mut statement = conn.prepare("SELECT name, pk FROM pragma_table_xinfo(?1) WHERE hidden NOT IN (1, 2)")?;
        let rows = statement.query_map([table], |row| Ok((row.get(0)?, row.get(1)?)))?;
        rows.collect::<Result<_, _>>()?
    };
    let without_rowid = is_without_rowid(conn, table)?;
    let column_list = columns.iter().map(|(name, _)| quote(name)).collect::<Vec<_>>().join(", ");
    let is_column = |name: &str| columns.iter().any(|(column, _)| column.eq_ignore_ascii_case(name));
    let rowid = ["rowid", "_rowid_", "oid"].into_iter().find(|name| !is_column(name));
    Ok(match rowid {
        Some(rowid) if !without_rowid => format!("SELECT {rowid}, {column_list} FROM {quoted} ORDER BY {rowid}"),
        // The table has columns of all three names of the row id: order its rows by their content.
        None if !without_rowid => format!("SELECT {column_list} FROM {quoted} ORDER BY {column_list}"),
        // A table WITHOUT ROWID: order its rows by the columns of its primary key.
        _ => {
            columns.retain(|(_, key_position)| *key_position > 0);
            columns.sort_by_key(|(_, key_position)| *key_position);
            let key = columns.iter().map(|(name, _)| quote(name)).collect::<Vec<_>>().join(", ");
            format!("SELECT {column_list} FROM {quoted} ORDER BY {key}")
        }
    })
}

/// Hashes the results of a SQL query: its text (which names the table and its columns), each value, and the row count.
fn hash_query(conn: &Connection, hasher: &mut Sha256, sql: &str) -> rusqlite::Result<()> {
    hash_bytes(hasher, b'q', sql.as_bytes());
    let mut statement = conn.prepare(sql)?;
    let columns = statement.column_count();
    let mut rows = statement.query([])?;
    let mut count: u64 = 0;
    while let Some(row) = rows.next()? {
        count += 1;
        for column in 0..columns {
            match row.get_ref(column)? {
                ValueRef::Null => hasher.update(b"n"),
                ValueRef::Integer(i) => {
                    hasher.update(b"i");
                    hasher.update(i.to_le_bytes());
                }
                ValueRef::Real(r) => {
                    hasher.update(b"r");
                    hasher.update(r.to_bits().to_le_bytes());
                }
                ValueRef::Text(t) => hash_bytes(hasher, b't', t),
                ValueRef::Blob(b) => hash_bytes(hasher, b'b', b),
            }
        }
    }
    hasher.update(b"e");
    hasher.update(count.to_le_bytes());
    Ok(())
}

/// Hashes a tag, the length of `content`, and `content`.
fn hash_bytes(hasher: &mut Sha256, tag: u8, content: &[u8]) {
    hasher.update([tag]);
    hasher.update((content.len() as u64).to_le_bytes());
    hasher.update(content);
}
