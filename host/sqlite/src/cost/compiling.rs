//! The cost of compiling a statement. SQLite counts no steps for this work, and has done most of it when it finds an
//! error. So the cost is computed before SQLite sees the statement, from texts alone: the statement's own, and those of
//! the views and triggers that it may use ([`super::expansion`]). The cost is the same on every replica, whether the
//! statement is compiled, comes from a cache, or fails to compile.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rusqlite::Connection;
use telegraft_guest_text::LIFT;

use super::{
    expansion::{Relation, Schema, Work, dependency_order, measure_text},
    tokens::{Token, Tokens},
};

/// Bytes of text that are compiled for one step.
const TEXT_BYTES_PER_STEP: u64 = 8;

/// Maximum length of a statement with everything that SQLite copies into it, in bytes. SQLite needs a multiple of that
/// in memory.
const WRITTEN_BYTES_MAX: u64 = 1 << 20;

/// Maximum depth of an expression after SQLite has replaced names by expressions. SQLite's stack suffices for more.
const LEVELS_MAX: u64 = 4000;

/// Bytes of a table's definition, including its indexes, that cost nothing when a statement names the table.
const TABLE_BYTES_FREE: u64 = 2 << 10;

/// The costs that a schema adds to the compilation of statements. All names are in lower case.
#[derive(Debug, Default)]
pub(crate) struct Definitions {
    schema: Schema,
    /// The triggers and tables that a write to a table or view may reach, by its name.
    write_targets: BTreeMap<String, WriteTargets>,
    /// The names in each view.
    views: BTreeMap<String, BTreeSet<String>>,
    /// The views and triggers, which ALTER TABLE compiles.
    views_and_triggers: Vec<ViewOrTrigger>,
    longest_token: usize,
}

/// The triggers and tables that a write to a table may reach.
#[derive(Debug, Default)]
struct WriteTargets {
    triggers: Work,
    /// Tables that the triggers, or foreign keys, may write to.
    reachable_tables: BTreeSet<String>,
}

/// A view or a trigger, which ALTER TABLE compiles.
#[derive(Clone, Debug)]
pub(crate) struct ViewOrTrigger {
    /// `view` or `trigger`.
    pub(crate) kind: String,
    pub(crate) name: String,
    /// The cost of its compilation, in steps; `None` if it is too complex.
    pub(crate) steps: Option<u64>,
}

/// A row of SQLite's schema table.
struct Definition {
    kind: String,
    name: String,
    /// The table that it belongs to. For a table or view, its own name.
    table: String,
    sql: String,
}

impl Definitions {
    /// Reads the definitions of the guest's schema.
    pub(crate) fn read(conn: &Connection) -> rusqlite::Result<Definitions> {
        let mut statement = conn.prepare_cached(
            "SELECT type, name, lower(tbl_name), sql FROM sqlite_schema \
             WHERE sql IS NOT NULL AND substr(tbl_name, 1, 11) <> '_telegraft_' ORDER BY name, type",
        )?;
        let rows = statement.query_map([], |row| {
            Ok(Definition { kind: row.get(0)?, name: row.get(1)?, table: row.get(2)?, sql: row.get(3)? })
        })?;
        Ok(Definitions::from_rows(&rows.collect::<rusqlite::Result<Vec<Definition>>>()?))
    }

    /// Measures all definitions. Tables and their indexes come first, then each view after the views that it uses, and
    /// triggers last, because each measurement includes those of the names in its text.
    fn from_rows(all: &[Definition]) -> Definitions {
        let longest_token = all.iter().map(|definition| longest_token(&definition.sql)).max().unwrap_or_default();
        let mut schema = Definitions { longest_token, ..Definitions::default() };
        let of_kind = |kind: &'static str| all.iter().filter(move |definition| definition.kind == kind);
        let mut bytes: BTreeMap<&str, u64> = BTreeMap::new();
        for Definition { table, sql, .. } in of_kind("table") {
            schema.schema.insert(table.clone(), Arc::new(measure_text(sql, &schema.schema)));
            schema.add_references(table, sql);
        }
        for Definition { kind, table, sql, .. } in of_kind("table").chain(of_kind("index")) {
            *bytes.entry(table).or_default() += sql.len() as u64;
            if kind == "index" {
                let work = measure_text(sql, &schema.schema).work;
                Arc::make_mut(schema.schema.entry(table.clone()).or_default()).work.add(work);
            }
        }
        for (table, bytes) in bytes {
            let relation = Arc::make_mut(schema.schema.entry(table.to_owned()).or_default());
            relation.work.add(Work::of_bytes(bytes.saturating_sub(TABLE_BYTES_FREE)));
        }
        let views: BTreeMap<&str, &str> =
            of_kind("view").map(|view| (view.table.as_str(), view.sql.as_str())).collect();
        schema.views = views.iter().map(|(name, sql)| ((*name).to_owned(), names(sql))).collect();
        for name in dependency_order(&schema.views.clone()) {
            let relation = views.get(name).map(|sql| schema.measure_definition(sql)).unwrap_or_default();
            schema.schema.insert(name.to_owned(), Arc::new(relation));
        }
        for Definition { kind, name, table, sql } in all {
            let work = match kind.as_str() {
                "view" => schema.schema.get(table).map(|view| view.work).unwrap_or_default(),
                "trigger" => schema.add_trigger(table, sql),
                _ => continue,
            };
            schema.views_and_triggers.push(ViewOrTrigger {
                kind: kind.clone(),
                name: name.clone(),
                steps: steps(work),
            });
        }
        schema
    }

    /// Measures a definition, for statements that name it.
    fn measure_definition(&self, sql: &str) -> Relation {
        let mut relation = measure_text(sql, &self.schema);
        relation.work.add(Work::of_bytes(sql.len() as u64));
        relation
    }

    /// Records that a write to each table that `sql` refers to by a foreign key may reach `table`.
    fn add_references(&mut self, table: &str, sql: &str) {
        let mut tokens = Tokens::new(sql);
        while tokens.any(|token| token.is("references")) {
            if let Some(parent) = tokens.next().and_then(|token| token.name()) {
                self.write_targets.entry(parent).or_default().reachable_tables.insert(table.to_owned());
            }
        }
    }

    /// Records a trigger of `table`, and returns the work of compiling it.
    fn add_trigger(&mut self, table: &str, sql: &str) -> Work {
        let work = self.measure_definition(sql).work;
        // `LIFT` is a function and no table. It is listed so that `used` shows that the trigger runs a text search.
        let reaches: Vec<String> = names(sql).into_iter().filter(|name| self.has(name) || name == LIFT).collect();
        let fired = self.write_targets.entry(table.to_owned()).or_default();
        fired.triggers.add(work);
        fired.reachable_tables.extend(reaches);
        work
    }

    /// Length of the longest name or literal in all definitions, in bytes.
    pub(crate) fn longest_token(&self) -> usize {
        self.longest_token
    }

    /// The views and triggers, by name.
    pub(crate) fn views_and_triggers(&self) -> &[ViewOrTrigger] {
        &self.views_and_triggers
    }

    /// The cost of compiling a statement, in steps, in addition to its text ([`text_steps`]); `None` if it is too
    /// complex.
    pub(crate) fn steps(&self, sql: &str) -> Option<u64> {
        steps(self.statement_work(sql))
    }

    /// The work of compiling a statement, without its own bytes, but with the triggers that it may run.
    fn statement_work(&self, sql: &str) -> Work {
        if is_drop(sql) {
            return Work::default();
        }
        let mut work = measure_text(sql, &self.schema).work;
        if self.write_targets.is_empty() || !may_write(sql) {
            return work;
        }
        let statement_names = names(sql);
        let mut pending: Vec<&String> = statement_names.iter().collect();
        let mut seen = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if let Some(targets) = self.write_targets.get(name)
                && seen.insert(name)
            {
                work.add(targets.triggers);
                pending.extend(targets.reachable_tables.iter());
            }
        }
        work
    }

    /// Whether there is a table or a view of this name.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.schema.contains_key(name)
    }

    /// The tables that a statement may use, itself or through views, triggers and foreign keys. The result also has all
    /// other names in these texts, such as those of columns and keywords.
    pub(crate) fn used_names(&self, sql: &str) -> BTreeSet<String> {
        let writes = may_write(sql);
        let mut pending: Vec<String> = names(sql).into_iter().collect();
        let mut used = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if !used.contains(&name) {
                // Triggers and foreign keys matter only if the statement writes.
                let targets = if writes { self.write_targets.get(&name) } else { None };
                let written_tables = targets.map(|targets| &targets.reachable_tables);
                pending.extend(written_tables.into_iter().chain(self.views.get(&name)).flatten().cloned());
                used.insert(name);
            }
        }
        used
    }
}

/// The cost of this work, in steps; `None` if it exceeds a maximum.
fn steps(work: Work) -> Option<u64> {
    let is_allowed = work.bytes <= WRITTEN_BYTES_MAX && work.levels <= LEVELS_MAX;
    is_allowed.then_some((work.bytes / TEXT_BYTES_PER_STEP).saturating_add(work.steps))
}

/// The cost of compiling the text of a statement, in steps.
pub(crate) fn text_steps(sql: &str) -> u64 {
    sql.len() as u64 / TEXT_BYTES_PER_STEP
}

/// Length of the longest name or literal in a text, in bytes.
pub(crate) fn longest_token(sql: &str) -> usize {
    Tokens::new(sql).map(|token| token.bytes()).max().unwrap_or_default()
}

/// Whether the statement may change rows.
fn may_write(sql: &str) -> bool {
    Tokens::new(sql).any(|token| token.is("into") || token.is("update") || token.is("delete"))
}

/// All words and quoted names in a text.
pub(crate) fn names(sql: &str) -> BTreeSet<String> {
    Tokens::new(sql).filter_map(|token| token.name()).collect()
}

/// Whether the statement is only a DROP. Nothing is compiled for it, so a view that is too complex can be dropped.
fn is_drop(sql: &str) -> bool {
    let end = Token::Sign(b';');
    let mut tokens = Tokens::new(sql);
    tokens.next().is_some_and(|first| first.is("drop")) && tokens.skip_while(|t| *t != end).all(|t| t == end)
}
