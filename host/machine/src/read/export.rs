//! Exports: one state as a file for other programs. The file is written at the disk's speed, so that a slow client
//! keeps no read transaction open, during which the WAL would grow.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write as _},
    path::Path,
};

use rusqlite::{
    Connection, Row, Statement,
    limits::Limit,
    params_from_iter,
    types::{Value as SqlValue, ValueRef as Sql},
};
use telegraft_ports::{Cancellation, Digest, MachineFault};
use telegraft_proto::v1::ExportedFile;
use telegraft_rows::{Kind, Style, ValueRef, Writer};
use telegraft_sqlite::{
    BackgroundWork, Database, Sink, SqlEnd, SqlLimits, StoreError, fault,
    files::file_fault,
    on_large_stack, quote,
    stored_files::{self, ATTACHED_FILES, FILE_LIST, FileState},
};

use super::{reader::MachineReader, select::SelectError};
use crate::{
    modules::{
        catalog,
        kept_states::{self, SchemaObject},
    },
    state::{
        limits::Limits,
        schema::{self, context},
    },
};

/// The limits of an export's statement. Its steps never run out, and leave room for sums.
const LIMITS: SqlLimits = SqlLimits {
    sql_steps: 1 << 62,
    rows: u64::MAX,
    result_bytes: u64::MAX,
    value_bytes: Limits::MAX.value_bytes,
    database_bytes: Limits::MAX.database_bytes,
};
/// Bytes of rows that are written at a time.
const BUFFER_BYTES: usize = 256 << 10;
/// Page cache of an exported database, in KiB. It is also the memory in which an index is sorted.
const CACHE_KIB: i32 = 8 << 10;

/// What is exported.
#[derive(Clone, Debug)]
pub enum Export {
    /// The module's tables, indexes, views and triggers, as a database.
    Database,
    /// The rows of a table or view.
    Table(String, Style),
    /// The rows of a statement.
    Query(String, Style),
}

/// The open file of an export, with its path for error messages.
#[derive(Clone, Copy)]
struct Destination<'a> {
    file: &'a File,
    path: &'a Path,
}

impl MachineReader {
    /// Writes an export of the newest applied state to a new file. Returns `None` if it was canceled.
    ///
    /// # Errors
    ///
    /// Only for failures of the host.
    pub fn export(
        &self,
        what: &Export,
        path: &Path,
        cancellation: &Cancellation,
    ) -> Result<Option<Result<ExportedFile, SelectError>>, MachineFault> {
        let file = File::create_new(path).map_err(|error| file_fault("create", path, error))?;
        let _priority = BackgroundWork::begin();
        let exported = on_large_stack(|| match what {
            Export::Database if let Some(duplicated) = self.duplicated_indexes().first() => {
                Ok(Err(SelectError::DuplicateKeys(duplicated.index.clone())))
            }
            Export::Database => self.export_database(path, cancellation).map(Ok),
            Export::Table(table, style) if table.eq_ignore_ascii_case(FILE_LIST) => {
                let sql = format!("SELECT * FROM {FILE_LIST} ORDER BY id");
                self.export_rows(&sql, "", Destination { file: &file, path }, *style, cancellation)
            }
            Export::Table(table, style) => {
                // An index would change the order of the rows.
                let sql = format!("SELECT * FROM {} NOT INDEXED", quote(table));
                self.export_rows(&sql, table, Destination { file: &file, path }, *style, cancellation)
            }
            Export::Query(sql, style) => {
                self.export_rows(sql, "", Destination { file: &file, path }, *style, cancellation)
            }
        });
        if cancellation.is_canceled() {
            return Ok(None);
        }
        let exported = exported?;
        let bytes = fs::metadata(path).map_err(|error| file_fault("read the size of", path, error))?.len();
        Ok(Some(exported.map(|exported| ExportedFile { bytes, ..exported })))
    }

    /// Writes the rows of the statement `sql`. If they are the rows of a table, `table` is its name, and gives the
    /// columns their types; otherwise it is empty.
    fn export_rows(
        &self,
        sql: &str,
        table: &str,
        destination: Destination<'_>,
        style: Style,
        cancellation: &Cancellation,
    ) -> Result<Result<ExportedFile, SelectError>, MachineFault> {
        let Destination { file, path } = destination;
        self.read(|database, meta| {
            database.refresh_schema()?;
            let kinds = schema::host_sql("a table's columns", || column_kinds(database.host(), table))?;
            let mut sink = FileSink { file, path, style, kinds, writer: Err(io::ErrorKind::NotFound.into()), rows: 0 };
            database.enter_query(&LIMITS, &self.options().read_context(context(&meta)).stamp(), cancellation);
            let ended = database.stream(sql, &mut sink);
            database.leave_guest();
            if let Err(end) = ended {
                return SelectError::from_sql_end(end).map(Err);
            }
            let finished = sink.writer.and_then(|writer| {
                let guarded = writer.guarded_count();
                writer.into_inner().flush().map(|()| guarded)
            });
            let guarded = finished.map_err(|error| file_fault("write", path, error))?;
            Ok(Ok(ExportedFile { index: meta.applied, rows: sink.rows, guarded, bytes: 0 }))
        })
    }

    /// Fills an empty file row by row. So it has neither deleted rows nor the host's own tables, and no checksums in
    /// its pages.
    fn export_database(&self, path: &Path, cancellation: &Cancellation) -> Result<ExportedFile, MachineFault> {
        let failed = |error| fault("cannot export the database", error);
        let copy = open_copy(path, cancellation.clone()).map_err(failed)?;
        let to = copy.host();
        let (index, (objects, rows)) = self.read(|database, meta| {
            let from = database.host();
            if let Some(active) = self.active()
                && let Some(version) = catalog::schema_version(from, &active.record.name)?
            {
                to.pragma_update(None, "application_id", application_id(&active.record.name)).map_err(failed)?;
                to.pragma_update(None, "user_version", version.cast_signed()).map_err(failed)?;
            }
            copy_file_list(from, to).map_err(failed)?;
            Ok((meta.applied, copy_tables(from, to).map_err(failed)?))
        })?;
        // After the rows, this is faster, and no trigger fires.
        for kind in ["index", "view", "trigger"] {
            let mut of_kind = objects.iter().filter(|object| object.kind == kind);
            of_kind.try_for_each(|object| to.execute_batch(object.sql.as_str())).map_err(failed)?;
        }
        to.execute_batch("COMMIT").map_err(failed)?;
        copy.close()?;
        Ok(ExportedFile { index, rows, ..ExportedFile::default() })
    }
}

/// The `application_id` of an export whose `user_version` is the schema version of the module with this name: a `T`,
/// and three bytes of the name's SHA-256.
pub(crate) fn application_id(module: &str) -> i32 {
    let [first, second, third, ..] = Digest::of(module.as_bytes()).0;
    i32::from_be_bytes([b'T', first, second, third])
}

/// The kinds of a table's columns. None for a view, whose columns are known only by compiling it.
fn column_kinds(conn: &Connection, table: &str) -> rusqlite::Result<Vec<Kind>> {
    let mut statement = conn.prepare(
        "SELECT c.type FROM sqlite_schema AS t CROSS JOIN pragma_table_xinfo(t.name) AS c \
         WHERE t.type = 'table' AND t.name = ?1 COLLATE NOCASE ORDER BY c.cid",
    )?;
    statement.query_map([table], |row| Ok(Kind::from_declared_type(&row.get::<_, String>(0)?)))?.collect()
}

/// Opens the file of an exported database, in a transaction. It has a module's SQL functions, which definitions may
/// use.
fn open_copy(path: &Path, cancellation: Cancellation) -> rusqlite::Result<Database> {
    let mut copy = Database::open_replacement(path)?;
    copy.interrupt_when(cancellation)?;
    let conn = copy.host();
    conn.pragma_update(None, "synchronous", "OFF")?;
    conn.pragma_update(None, "cache_size", -CACHE_KIB)?;
    // The constraints held when the rows were written. Those that depend on the time may not hold now.
    conn.pragma_update(None, "foreign_keys", false)?;
    conn.pragma_update(None, "ignore_check_constraints", true)?;
    conn.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, kept_states::SQL_BYTES_HOST)?;
    // The pragma writes the file's header, which a machine without tables needs too.
    conn.execute_batch("BEGIN; PRAGMA user_version = 0")?;
    Ok(copy)
}

/// Copies the module's tables and their counters. Returns all its definitions, and the number of rows.
fn copy_tables(from: &Connection, to: &Connection) -> rusqlite::Result<(Vec<SchemaObject>, u64)> {
    let objects = kept_states::schema_objects(from)?;
    let before = to.total_changes();
    for SchemaObject { name, sql, .. } in objects.iter().filter(|object| object.kind == "table") {
        to.execute_batch(sql.as_str())?;
        kept_states::copy_rows(from, to, name)?;
    }
    let rows = to.total_changes() - before;
    if kept_states::has_sequences(to)? {
        kept_states::copy_sequences(from, to)?;
    }
    Ok((objects, rows))
}

/// Lists the attached files in a table, if there are any. Their bytes stay in the project's storage.
fn copy_file_list(from: &Connection, to: &Connection) -> rusqlite::Result<()> {
    if !stored_files::has_tables(from)? || stored_files::total(from, FileState::Attached)?.0 == 0 {
        return Ok(());
    }
    to.execute_batch(format!(
        "CREATE TABLE {FILE_LIST}(id TEXT PRIMARY KEY, name TEXT, content_type TEXT, size INTEGER, sha256 TEXT, \
         uploader TEXT, attached_us INTEGER)"
    ))?;
    let mut insert = to.prepare(format!("INSERT INTO {FILE_LIST} VALUES (?, ?, ?, ?, ?, ?, ?)"))?;
    let mut select = from.prepare(format!("SELECT * FROM {ATTACHED_FILES}"))?;
    let columns = select.column_count();
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let values = (0..columns).map(|column| row.get(column)).collect::<rusqlite::Result<Vec<SqlValue>>>()?;
        insert.execute(params_from_iter(values))?;
    }
    Ok(())
}

/// Writes the rows of a statement to a file.
struct FileSink<'a> {
    file: &'a File,
    path: &'a Path,
    style: Style,
    kinds: Vec<Kind>,
    /// An error until the header is written.
    writer: io::Result<Writer<BufWriter<&'a File>>>,
    rows: u64,
}

impl Sink for FileSink<'_> {
    fn begin(&mut self, statement: &Statement<'_>) {
        let kinds = self.kinds.iter().copied().chain(std::iter::repeat(Kind::Any));
        let columns: Vec<_> = statement.column_names().map(str::to_owned).zip(kinds).collect();
        self.writer = Writer::new(BufWriter::with_capacity(BUFFER_BYTES, self.file), self.style, &columns);
    }

    fn row(&mut self, row: &Row<'_>) -> Result<(), SqlEnd> {
        self.rows += 1;
        let value = |column| {
            Ok(match telegraft_sqlite::column(row, column)? {
                Sql::Null => ValueRef::Null,
                Sql::Integer(integer) => ValueRef::Integer(integer),
                Sql::Real(real) => ValueRef::Real(real),
                Sql::Blob(blob) => ValueRef::Blob(blob),
                Sql::Text(text) => ValueRef::Text(str::from_utf8(text).map_err(|_| {
                    let place = self.rows;
                    let name = row.as_ref().column_name(column).unwrap_or_default();
                    SqlEnd::Guest(StoreError::Invalid(format!(
                        "the text in column {name} of row {place} is not UTF-8: select it with CAST(… AS BLOB), or export \
                         a SQLite file"
                    )))
                })?),
            })
        };
        let values = (0..row.as_ref().column_count()).map(value).collect::<Result<Vec<_>, SqlEnd>>()?;
        let written = self.writer.as_mut().map_err(|error| error.kind().into()).and_then(|writer| writer.row(&values));
        written.map_err(|error| SqlEnd::Ended(file_fault("write", self.path, error).into()))
    }
}
