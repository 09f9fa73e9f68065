//! Copies the objects and rows of a file into a new machine's database. Every statement runs as a module's, so whatever
//! a module could not have made is found, and sizes and offsets are recorded as for its own rows. It continues after
//! each problem.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{Row, config::DbConfig, params, types::ValueRef};
use telegraft_ports::MachineFault;
use telegraft_sqlite::{Database, SqlEnd, SqlLimits, Stamp, StoreError, Value, quote};

use super::{
    compare::compare,
    report::{ImportError, ImportReport, Remedy},
    source::{SourceFile, SourceObject},
};
use crate::state::{limits::Limits, schema::host_sql};

/// SQL steps of each statement: more than any file needs.
const STEPS: u64 = 1 << 50;
/// Number of rows between two reports of progress.
const ROWS_PER_REPORT: u64 = 4_096;

/// Copies one file.
pub(super) struct Copier<'a> {
    pub source: &'a SourceFile,
    /// The new database, in a transaction.
    pub to: &'a mut Database,
    pub limits: Limits,
    pub stamp: Stamp,
    pub allows_orphans: bool,
    pub allows_differences: bool,
    pub progress: &'a dyn Fn(&str, u64),
    pub report: &'a mut ImportReport,
}

/// The rows of a table that are refused for one reason.
struct RefusedRows {
    count: u64,
    /// Says which one is the first, and why.
    first: String,
}

impl Copier<'_> {
    /// Copies everything. Returns the logical bytes of the rows.
    pub(super) fn fill(&mut self) -> Result<u64, ImportError> {
        let of_kind = |kind: &'static str| self.source.objects.iter().filter(move |one| one.kind == kind);
        let tables: Vec<_> = of_kind("table").collect();
        let views: Vec<_> = of_kind("view").collect();
        let mut triggers: Vec<_> = of_kind("trigger").collect();
        self.to.effects().begin(i64::MAX);
        self.enforce_constraints(false)?;
        let mut made = BTreeSet::new();
        for table in &tables {
            if self.copy_table(table)? {
                made.insert(table.name.to_ascii_lowercase());
            }
        }
        self.enforce_constraints(true)?;
        let is_made = |made: &BTreeSet<String>, name: &str| made.contains(&name.to_ascii_lowercase());
        let missing: Vec<&str> = tables.iter().map(|table| &*table.name).filter(|name| !is_made(&made, name)).collect();
        for table in tables.iter().filter(|table| is_made(&made, &table.name)) {
            self.check_table(table, &missing)?;
        }
        for view in &views {
            if self.create(view)? {
                made.insert(view.name.to_ascii_lowercase());
            }
        }
        // The triggers of views come first: other triggers may write to a view, which needs its own triggers for that.
        triggers.sort_by_key(|trigger| !views.iter().any(|view| view.name.eq_ignore_ascii_case(&trigger.table)));
        for trigger in triggers.iter().filter(|trigger| is_made(&made, &trigger.table)) {
            self.copy_trigger(trigger)?;
        }
        for view in views.iter().filter(|view| is_made(&made, &view.name)) {
            if let Err(why) =
                self.as_guest(|to| to.query(&format!("SELECT 1 FROM {} LIMIT 0", quote(&view.name)), &[]))?
            {
                self.report.notes.push(format!("the view {} cannot be used: {}", view.name, why.into_message()));
            }
        }
        Ok(u64::try_from(self.to.effects().growth_bytes()).unwrap_or_default())
    }

    /// Turns foreign keys and CHECK constraints on or off. They are off while rows are copied, because rows come in any
    /// order, and a CHECK constraint may depend on the time at which its row was written.
    fn enforce_constraints(&mut self, on: bool) -> Result<(), MachineFault> {
        let conn = self.to.host();
        host_sql("the settings of the new database", || {
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, on)?;
            conn.pragma_update(None, "ignore_check_constraints", !on)
        })?;
        self.to.host_schema_changed();
        Ok(())
    }

    /// Runs one statement as a module's call. The inner error says why it is refused.
    fn as_guest<T>(
        &mut self,
        run: impl FnOnce(&mut Database) -> Result<T, SqlEnd>,
    ) -> Result<Result<T, StoreError>, MachineFault> {
        let limits = SqlLimits { sql_steps: STEPS, ..SqlLimits::from(self.limits) };
        self.to.enter_guest(&limits, &self.stamp);
        let ended = run(self.to);
        self.to.leave_guest();
        let error = match ended {
            Ok(result) => return Ok(Ok(result)),
            Err(SqlEnd::Guest(error)) => error,
            Err(SqlEnd::Ended(ended)) => StoreError::Denied(ended.into_rejection()?.message()),
        };
        if self.to.host().is_autocommit() {
            return Err(MachineFault::new(format!("the copy cannot continue: {}", error.into_message())));
        }
        Ok(Err(error))
    }

    /// Returns whether the object was created.
    fn create(&mut self, object: &SourceObject) -> Result<bool, MachineFault> {
        let Err(error) = self.as_guest(|to| to.execute(&object.sql, &[]))? else { return Ok(true) };
        self.report.refuse_object(object, error.into_message(), Remedy::Change);
        Ok(false)
    }

    /// Creates a table with its rows, and then its indexes, which is faster. Returns whether the table was created.
    fn copy_table(&mut self, table: &SourceObject) -> Result<bool, ImportError> {
        if table.is_virtual() {
            self.report.refuse_object(
                table,
                "virtual tables are not available to a module".to_owned(),
                Remedy::Replace,
            );
            return Ok(false);
        }
        if !self.create(table)? {
            return Ok(false);
        }
        (self.progress)(&table.name, 0);
        let source = self.source;
        source.check(&table.name)?;
        self.copy_rows(table)?;
        self.copy_sequence(table)?;
        for index in
            source.objects.iter().filter(|one| one.kind == "index" && one.table.eq_ignore_ascii_case(&table.name))
        {
            self.create(index)?;
        }
        Ok(true)
    }

    /// Copies a table's rows one by one, and reports those that are refused, once for each remedy. If all were
    /// accepted, compares the copy with the file.
    fn copy_rows(&mut self, table: &SourceObject) -> Result<(), ImportError> {
        let source = self.source;
        let name = quote(&table.name);
        let (columns, has_rowid) = source.columns(&table.name)?;
        let names = columns.join(",");
        let insertion = |places: &[&str]| format!("INSERT INTO {name}({names}) VALUES ({})", places.join(","));
        let mut places = vec!["?"; columns.len()];
        let mut values = Vec::with_capacity(columns.len());
        let usual = insertion(&places);
        let mut select = source.conn.prepare(format!("SELECT {names} FROM {name} NOT INDEXED"))?;
        let mut rows = select.query([])?;
        let mut count = 0;
        let mut unreadable = 0;
        let mut refused = BTreeMap::<Remedy, RefusedRows>::new();
        while let Some(row) = rows.next()? {
            count += 1;
            let has_bad_text = read_row(row, &mut values, &mut places)?;
            unreadable += u64::from(has_bad_text);
            let unusual = has_bad_text.then(|| insertion(&places));
            if let Err(error) = self.as_guest(|to| to.execute(unusual.as_ref().unwrap_or(&usual), &values))? {
                let which = match values.first() {
                    Some(Value::Integer(rowid)) if has_rowid => format!("the row with the rowid {rowid}"),
                    _ => format!("row {count}"),
                };
                let remedy = if matches!(error, StoreError::TooLarge(_)) { Remedy::Limit } else { Remedy::Change };
                let first = format!("{which}: {}", error.into_message());
                refused.entry(remedy).or_insert(RefusedRows { count: 0, first }).count += 1;
            }
            if count % ROWS_PER_REPORT == 0 {
                (self.progress)(&table.name, count);
            }
        }
        if refused.is_empty() {
            compare(source, self.to.host(), &table.name, self.allows_differences, self.report)?;
        }
        for (remedy, RefusedRows { count, first }) in refused {
            let more = if count > 1 { format!(" (and {} more)", count - 1) } else { String::new() };
            self.report.refuse_object(table, format!("{first}{more}"), remedy);
        }
        if unreadable > 0 {
            self.report.notes.push(format!(
                "{} has texts that are not UTF-8 (rows: {unreadable}), which can only be read with CAST(… AS BLOB)",
                table.name
            ));
        }
        self.report.tables.push((table.name.clone(), count));
        Ok(())
    }

    /// Copies a table's counter of AUTOINCREMENT.
    fn copy_sequence(&mut self, table: &SourceObject) -> Result<(), ImportError> {
        let Some(last) = self.source.sequence(&table.name)? else { return Ok(()) };
        if last == i64::MAX {
            // SQLite would answer the next insertion as if the disk were full.
            self.report.refuse_object(table, "AUTOINCREMENT has used the largest id".to_owned(), Remedy::Change);
        }
        let conn = self.to.host();
        Ok(host_sql("the counters of AUTOINCREMENT", || {
            let has = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence')";
            let values = params![table.name, last];
            if conn.query_row(has, [], |row| row.get(0))?
                && conn.execute("UPDATE sqlite_sequence SET seq = max(seq, ?2) WHERE name = ?1", values)? == 0
            {
                conn.execute("INSERT INTO sqlite_sequence VALUES (?1, ?2)", values)?;
            }
            Ok(())
        })?)
    }

    /// Checks that a module can add rows to a table, and that its foreign keys hold. The `missing` tables have their
    /// own problems.
    fn check_table(&mut self, table: &SourceObject, missing: &[&str]) -> Result<(), MachineFault> {
        let parents: Vec<String> =
            self.query_texts("SELECT \"table\" FROM pragma_foreign_key_list(?1)", &table.name)?;
        if parents.iter().any(|parent| missing.iter().any(|name| name.eq_ignore_ascii_case(parent))) {
            return Ok(());
        }
        let is_copied = |parent: &&String| self.source.objects.iter().any(|one| one.name.eq_ignore_ascii_case(parent));
        if let Some(parent) = parents.iter().find(|parent| !is_copied(parent)) {
            let why = format!("it has a foreign key to the table {parent}, which is left out or not in the file");
            self.report.refuse_object(table, why, Remedy::Change);
            return Ok(());
        }
        let insertion = format!("INSERT INTO {} DEFAULT VALUES", quote(&table.name));
        if let Err(error) = self.as_guest(|to| to.check_change(&insertion, 0))? {
            self.report.refuse_object(table, format!("no row can be added: {}", error.into_message()), Remedy::Change);
            return Ok(());
        }
        let orphans: Vec<(String, i64)> = host_sql("the foreign keys", || {
            let mut select =
                self.to.host().prepare("SELECT parent, count(*) FROM pragma_foreign_key_check(?1) GROUP BY parent")?;
            select.query_map([&table.name], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
        })?;
        for (parent, count) in orphans {
            let why = format!("a foreign key refers to rows of {parent} that do not exist (rows: {count})");
            if self.allows_orphans {
                self.report.notes.push(format!("in {}, {why}", table.name));
            } else {
                self.report.refuse_object(table, why, Remedy::Orphans);
            }
        }
        Ok(())
    }

    /// Creates a trigger, unless a kind of statement could not be compiled with it.
    fn copy_trigger(&mut self, trigger: &SourceObject) -> Result<(), MachineFault> {
        let before = self.compile_errors_of_changes(&trigger.table)?;
        if !self.create(trigger)? {
            return Ok(());
        }
        let after = self.compile_errors_of_changes(&trigger.table)?;
        let Some(why) = after.into_iter().find(|why| !before.contains(why)) else { return Ok(()) };
        self.report.refuse_object(trigger, why, Remedy::Change);
        // The trigger is dropped again, or its error would be blamed on the next triggers.
        self.as_guest(|to| to.execute(&format!("DROP TRIGGER {}", quote(&trigger.name)), &[])).map(drop)
    }

    /// Why an INSERT, an UPDATE and a DELETE of a table or a view cannot be compiled.
    fn compile_errors_of_changes(&mut self, table: &str) -> Result<Vec<String>, MachineFault> {
        // A view may have no columns, because it cannot be used.
        let columns =
            self.query_texts("SELECT name FROM pragma_table_xinfo(?1) WHERE hidden = 0", table).unwrap_or_default();
        let set: Vec<String> = columns.iter().map(|column| format!("{} = NULL", quote(column))).collect();
        let table = quote(table);
        let mut mistakes = Vec::new();
        let update = format!("UPDATE {table} SET {}", set.join(", "));
        for change in [format!("INSERT INTO {table} DEFAULT VALUES"), update, format!("DELETE FROM {table}")] {
            mistakes.extend(self.as_guest(|to| to.check_change(&change, 0))?.err().map(StoreError::into_message));
        }
        Ok(mistakes)
    }

    fn query_texts(&self, select: &str, table: &str) -> Result<Vec<String>, MachineFault> {
        host_sql("the new schema", || self.to.host().prepare(select)?.query_map([table], |row| row.get(0))?.collect())
    }
}

/// Reads a row's values, and the SQL that each needs in an insertion. Returns whether it has a text that is not UTF-8.
fn read_row(row: &Row<'_>, values: &mut Vec<Value>, places: &mut [&str]) -> rusqlite::Result<bool> {
    let mut has_bad_text = false;
    values.clear();
    for (column, place) in places.iter_mut().enumerate() {
        *place = "?";
        values.push(match row.get_ref(column)? {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(integer) => Value::Integer(integer),
            ValueRef::Real(real) => Value::Real(real),
            ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
            ValueRef::Text(text) => String::from_utf8(text.to_vec()).map_or_else(
                |bad| {
                    *place = "CAST(? AS TEXT)";
                    has_bad_text = true;
                    Value::Blob(bad.into_bytes())
                },
                Value::Text,
            ),
        });
    }
    Ok(has_bad_text)
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    /// The notes and problems of a file. Its schema then says `new` for `old`, as if another SQLite had computed its
    /// values.
    fn findings(script: &str, old: &str, new: &str) -> Vec<String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.db");
        let conn = Connection::open(&path).unwrap();
        conn.execute_batch(format!("PRAGMA synchronous = OFF; {script}; PRAGMA writable_schema = ON")).unwrap();
        conn.execute("UPDATE sqlite_schema SET sql = replace(sql, ?1, ?2)", [old, new]).unwrap();
        let source = &SourceFile::open(&path, &[]).unwrap();
        let mut found = ImportReport::default();
        let to = &mut Database::open_writer(&folder.path().join("new.db")).unwrap();
        to.host().execute_batch("CREATE TABLE _telegraft_meta(x)").unwrap();
        to.begin().unwrap();
        let limits = Limits::DEFAULT;
        let stamp = Stamp::default();
        let report = &mut found;
        Copier {
            source,
            to,
            limits,
            stamp,
            allows_orphans: false,
            allows_differences: false,
            progress: &|_, _| (),
            report,
        }
        .fill()
        .unwrap();
        found.notes.into_iter().chain(found.problems.into_iter().map(|problem| problem.why)).collect()
    }

    #[test]
    fn a_stored_value_that_changes_is_named_with_its_row() {
        for (rest, row) in
            [(")", "key 2"), (", PRIMARY KEY (net)) WITHOUT ROWID", "key 19.9"), (", rowid, _rowid_, oid)", "row 2")]
        {
            let script = format!(
                "CREATE TABLE prices(net REAL, label TEXT AS (round(net * 1.19, 9) || ' EUR') STORED {rest};
                 INSERT INTO prices(net) VALUES (0), (19.9)"
            );
            let change = r#""23.681 EUR" becomes "23.680999999999997 EUR""#;
            assert_eq!(
                findings(&script, "round(net * 1.19, 9)", "(net * 1.19)"),
                [format!("the import changes values of prices.label (rows: 1): {change} at {row}")]
            );
        }
    }

    #[test]
    fn a_row_that_a_conflict_would_drop_is_a_problem() {
        for (clause, first) in [("IGNORE", 2), ("REPLACE", 1)] {
            let script = format!(
                "CREATE TABLE t(a, b AS (a * 1) STORED UNIQUE ON CONFLICT {clause});
                 INSERT INTO t SELECT value FROM json_each('[0, 1, 2, 3, 4, 5, 6]')"
            );
            let why = findings(&script, "* 1", "* 0").pop().unwrap();
            assert!(
                why.contains("would drop rows")
                    && why.contains(&format!("(rows: 6): key {first};"))
                    && why.ends_with('…'),
                "{why}"
            );
        }
    }

    #[test]
    fn other_values_stay_in_every_encoding_except_half_a_surrogate_pair() {
        for (encoding, half) in [("UTF-8", None), ("UTF-16le", Some("3dd84100")), ("UTF-16be", Some("d83d0041"))] {
            let script = format!(
                "PRAGMA encoding = '{encoding}'; CREATE TABLE t(a, b REAL AS (a) STORED, c AS (a || 1));
                 INSERT INTO t VALUES (5.0), (-0.0), (9e999), (''), (x''), (x'4100'), ('a' || char(0) || '😀'), (NULL);
                 CREATE TABLE u(k COLLATE NOCASE, v, PRIMARY KEY (k COLLATE BINARY DESC)) WITHOUT ROWID;
                 INSERT INTO u VALUES ('a', 1), ('A', 2), ('Ā', CAST(x'{}' AS TEXT));
                 CREATE INDEX by_v ON u(v); ALTER TABLE u ADD COLUMN later REAL DEFAULT 1",
                half.unwrap_or("41")
            );
            let found = findings(&script, "", "");
            assert_eq!(found.len(), usize::from(half.is_some()), "{found:?}");
            assert!(
                half.is_none_or(|half| found[0].contains(&format!("u.v (rows: 1): x'{half}' becomes"))),
                "{found:?}"
            );
        }
    }
}
