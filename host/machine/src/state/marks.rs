//! The marks of imports, which say how far each has come. Their table is created by the first import, so other machines
//! have the file and the digests that they always had.

use rusqlite::{Connection, OptionalExtension as _, Row, params};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::ImportMark;

use super::schema::{MARKS_TABLE, has_marks_table, host_sql};

/// Maximum number of marks. The one that has not changed for the longest time makes room. Decides results.
const MARKS_MAX: i64 = 1_000;

const COLUMNS: &str = "position, state, changed, at, time_us";

/// The mark of an import into a table, whose name is in lowercase.
pub(crate) fn read(conn: &Connection, table: &str, id: &str) -> Result<Option<ImportMark>, MachineFault> {
    host_sql("the mark of an import", || {
        if !has_marks_table(conn)? {
            return Ok(None);
        }
        let select = format!("SELECT {COLUMNS} FROM _telegraft_marks WHERE target = ?1 AND id = ?2");
        conn.prepare_cached(select.as_str())?.query_row([table, id], mark_from_row).optional()
    })
}

fn mark_from_row(row: &Row<'_>) -> rusqlite::Result<ImportMark> {
    let number = |column| row.get::<_, i64>(column).map(i64::cast_unsigned);
    let state = row.get::<_, Vec<u8>>(1)?.into();
    Ok(ImportMark { position: number(0)?, state, changed: number(2)?, index: number(3)?, time_us: number(4)? })
}

/// Sets a mark. Returns whether the table of marks was created for it.
pub(crate) fn write(conn: &Connection, table: &str, id: &str, mark: &ImportMark) -> Result<bool, MachineFault> {
    host_sql("the mark of an import", || {
        let is_first = !has_marks_table(conn)?;
        if is_first {
            conn.execute_batch(MARKS_TABLE)?;
        }
        insert(conn, table, id, mark)?;
        conn.prepare_cached(
            "DELETE FROM _telegraft_marks WHERE at <= (SELECT at FROM _telegraft_marks ORDER BY at DESC LIMIT 1 OFFSET ?1)",
        )?
        .execute([MARKS_MAX])?;
        Ok(is_first)
    })
}

fn insert(conn: &Connection, table: &str, id: &str, mark: &ImportMark) -> rusqlite::Result<()> {
    let [position, changed, at, time_us] =
        [mark.position, mark.changed, mark.index, mark.time_us].map(u64::cast_signed);
    let insert =
        format!("INSERT OR REPLACE INTO _telegraft_marks(target, id, {COLUMNS}) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)");
    conn.prepare_cached(insert.as_str())?
        .execute(params![table, id, position, &*mark.state, changed, at, time_us])
        .map(drop)
}

/// Replaces all marks by those of a kept state, whose rows the machine has again.
pub(crate) fn restore_from_kept_state(conn: &Connection, kept: &Connection) -> Result<(), MachineFault> {
    host_sql("the marks of imports", || {
        if has_marks_table(conn)? {
            conn.execute("DELETE FROM _telegraft_marks", [])?;
        }
        if !has_marks_table(kept)? {
            return Ok(());
        }
        let mut select = kept.prepare(format!("SELECT {COLUMNS}, target, id FROM _telegraft_marks"))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            insert(conn, &row.get::<_, String>(5)?, &row.get::<_, String>(6)?, &mark_from_row(row)?)?;
        }
        Ok(())
    })
}
