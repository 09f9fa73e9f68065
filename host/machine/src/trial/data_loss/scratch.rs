//! [`Scratch`]: a database in the trial's folder, in which the comparison keeps and sorts the digests of rows. So its
//! memory is bounded by SQLite's cache.

use std::cell::Cell;

use rusqlite::{Connection, Row, Statement, ffi};

use super::digest::{self, Digest};
use crate::trial::setup::StopCheck;

/// Number of rows after which the comparison looks whether its caller is gone.
const ROWS_PER_STOP_CHECK: u64 = 1_024;

pub(super) struct Scratch<'a> {
    conn: &'a Connection,
    stop: StopCheck<'a>,
    table_count: Cell<u64>,
    row_count: Cell<u64>,
}

impl<'a> Scratch<'a> {
    /// `conn` has an empty database.
    pub(super) fn new(conn: &'a Connection, stop: StopCheck<'a>) -> Self {
        Self { conn, stop, table_count: Cell::new(0), row_count: Cell::new(0) }
    }

    /// Must be called for each row that is read. Fails if the trial was stopped.
    pub(super) fn count_row(&self) -> rusqlite::Result<()> {
        self.row_count.update(|count| count + 1);
        if self.row_count.get().is_multiple_of(ROWS_PER_STOP_CHECK) && (self.stop)() {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_INTERRUPT), None));
        }
        Ok(())
    }

    /// The number of rows that were read, from the two states and from lists.
    #[cfg(test)]
    pub(super) fn row_count(&self) -> u64 {
        self.row_count.get()
    }

    /// An empty list for rows with `width` columns, of which it keeps only these.
    pub(super) fn row_list(&'a self, width: usize, columns: Vec<usize>) -> rusqlite::Result<RowList<'a>> {
        let table = self.create("(id, key, partner, digests)")?;
        let insert = table.prepare("INSERT INTO {table} VALUES (?, ?, ?, ?)")?;
        Ok(RowList { insert, table, width, columns, is_empty: true })
    }

    pub(super) fn transitions(&'a self) -> rusqlite::Result<Transitions<'a>> {
        let table = self.create("(place, new, old)")?;
        Ok(Transitions { insert: table.prepare("INSERT INTO {table} VALUES (?, ?, ?)")?, table })
    }

    fn create(&'a self, definition: &str) -> rusqlite::Result<ScratchTable<'a>> {
        let name = format!("_telegraft_{}", self.table_count.get());
        self.table_count.update(|count| count + 1);
        self.conn.execute_batch(format!("CREATE TABLE {name} {definition}"))?;
        Ok(ScratchTable { scratch: self, name })
    }
}

/// A table whose space is reused after it is dropped.
struct ScratchTable<'a> {
    scratch: &'a Scratch<'a>,
    name: String,
}

impl<'a> ScratchTable<'a> {
    fn prepare(&self, sql: &str) -> rusqlite::Result<Statement<'a>> {
        self.scratch.conn.prepare(sql.replace("{table}", &self.name))
    }
}

impl Drop for ScratchTable<'_> {
    fn drop(&mut self) {
        // If this fails, the table goes with the trial's folder.
        let _ = self.scratch.conn.execute_batch(format!("DROP TABLE {}", self.name));
    }
}

/// A row of a [`RowList`].
#[derive(Clone)]
pub(super) struct ListedRow {
    /// Its id in its table.
    pub id: i64,
    /// The digest by which it is paired with a row of another list.
    pub key: Digest,
    /// The id of the row that it has become, if that is known.
    pub partner: Option<i64>,
    /// NULL for the columns that the list does not keep.
    pub values: Vec<Digest>,
}

/// The field of a [`ListedRow`] that must equal the key of its counterpart.
#[derive(Clone, Copy)]
pub(super) enum PairBy {
    Key,
    Partner,
}

pub(super) struct RowList<'a> {
    insert: Statement<'a>,
    table: ScratchTable<'a>,
    width: usize,
    columns: Vec<usize>,
    is_empty: bool,
}

impl<'a> RowList<'a> {
    /// An empty list with the same columns.
    pub(super) fn empty_copy(&self) -> rusqlite::Result<RowList<'a>> {
        self.table.scratch.row_list(self.width, self.columns.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_empty
    }

    pub(super) fn push(&mut self, row: &ListedRow) -> rusqlite::Result<()> {
        let digests: Vec<u8> = self.columns.iter().flat_map(|column| row.values[*column].to_le_bytes()).collect();
        self.is_empty = false;
        self.insert.execute((row.id, row.key, row.partner, digests)).map(drop)
    }

    pub(super) fn for_each(&self, mut visit: impl FnMut(ListedRow)) -> rusqlite::Result<()> {
        let mut select = self.table.prepare("SELECT * FROM {table}")?;
        for row in select.query_map([], |row| self.decode(row))? {
            visit(row?);
        }
        Ok(())
    }

    /// Calls `visit` for each row, with its counterpart in `other`. No row is the counterpart of two, and rows with equal
    /// keys are paired in their order.
    pub(super) fn pair_with(
        &self,
        other: &RowList<'_>,
        by: PairBy,
        mut visit: impl FnMut(ListedRow, Option<ListedRow>) -> rusqlite::Result<()>,
    ) -> rusqlite::Result<()> {
        let mut select = self.table.prepare(match by {
            PairBy::Key => "SELECT *, key FROM {table} ORDER BY key, rowid",
            PairBy::Partner => "SELECT *, partner FROM {table} ORDER BY partner, rowid",
        })?;
        let mut select_others = other.table.prepare("SELECT * FROM {table} ORDER BY key, rowid")?;
        let mut others = select_others.query_map([], |row| other.decode(row))?;
        let mut next_other = others.next().transpose()?;
        for row in select.query_map([], |row| Ok((self.decode(row)?, row.get::<_, i64>(4)?)))? {
            let (row, key) = row?;
            while next_other.as_ref().is_some_and(|other| other.key < key) {
                next_other = others.next().transpose()?;
            }
            let counterpart = next_other.take_if(|other| other.key == key);
            if counterpart.is_some() {
                next_other = others.next().transpose()?;
            }
            visit(row, counterpart)?;
        }
        Ok(())
    }

    fn decode(&self, row: &Row<'_>) -> rusqlite::Result<ListedRow> {
        self.table.scratch.count_row()?;
        let mut values = vec![digest::NULL; self.width];
        for (column, bytes) in self.columns.iter().zip(row.get_ref(3)?.as_blob()?.as_chunks().0) {
            values[*column] = Digest::from_le_bytes(*bytes);
        }
        Ok(ListedRow { id: row.get(0)?, key: row.get(1)?, partner: row.get(2)?, values })
    }
}

/// For each column, which old values have become which new ones.
pub(super) struct Transitions<'a> {
    insert: Statement<'a>,
    table: ScratchTable<'a>,
}

impl<'a> Transitions<'a> {
    pub(super) fn add(&mut self, column: usize, old: Digest, new: Digest) -> rusqlite::Result<()> {
        self.insert.execute((column as i64, new, old)).map(drop)
    }

    pub(super) fn into_collapses(self) -> rusqlite::Result<Collapses<'a>> {
        let table = self.table.scratch.create("(place, new, PRIMARY KEY (place, new)) WITHOUT ROWID")?;
        let select = format!("SELECT place, new FROM {} GROUP BY 1, 2 HAVING min(old) <> max(old)", self.table.name);
        let is_empty = table.prepare(&format!("INSERT INTO {{table}} {select}"))?.execute([])? == 0;
        let select = table.prepare("SELECT 1 FROM {table} WHERE place = ? AND new = ?")?;
        Ok(Collapses { select, _table: table, is_empty })
    }
}

/// For each column, the new values that several distinct old ones have become.
pub(super) struct Collapses<'a> {
    select: Statement<'a>,
    _table: ScratchTable<'a>,
    is_empty: bool,
}

impl Collapses<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.is_empty
    }

    pub(super) fn contains(&mut self, column: usize, new: Digest) -> rusqlite::Result<bool> {
        Ok(!self.is_empty && self.select.exists((column as i64, new))?)
    }
}
