//! `CREATE TEXT INDEX` and `DROP TEXT INDEX`, as statements of SQLite.
//!
//! | object | has |
//! |---|---|
//! | the table `NAME_rows` | the key and the words of each row. A foreign key deletes them with the row, because REPLACE fires no trigger |
//! | the table `NAME_words` | each word with its rows. Two triggers on `NAME_rows` maintain it |
//! | the view `NAME` | the keys of all rows. An UPDATE of it indexes these rows |
//!
//! The triggers on the indexed table read the row again, because a trigger of the module may have changed it before
//! they run. The function that they call for its words tells the rules of the index.

use std::collections::BTreeSet;

use rusqlite::{Connection, OptionalExtension as _};

use crate::{
    rules::Rules,
    tokens::{Token, quote, tokens},
};

const USAGE: &str =
    "write CREATE TEXT INDEX [IF NOT EXISTS] name ON table (column, …) [DEFERRED], or DROP TEXT INDEX [IF EXISTS] name";
/// Maximum number of indexed columns, which are the arguments of one function.
const COLUMNS_MAX: usize = 32;
/// What follows an index's name in those of its objects.
const OBJECT_SUFFIXES: [&str; 8] = ["", "_rows", "_words", "_added", "_removed", "_build", "_insert", "_update"];
/// The columns that stand beside those of the key.
const OWN_COLUMNS: [&str; 4] = ["in_index", "rank", "text_row", "text_words"];
/// The bytes of texts at which the groups of long rows begin and end. Each group is indexed by a statement of its own.
const LENGTH_GROUP_BOUNDS: [i64; 6] = [1_500, 6_000, 24_000, 96_000, 384_000, i64::MAX];

/// Why an index cannot be created or dropped.
#[derive(Debug)]
pub enum Error {
    /// The statement is wrong, for this reason.
    Invalid(String),
    /// The schema cannot be read.
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for Error {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

fn usage() -> Error {
    Error::Invalid(USAGE.to_owned())
}

/// The statements that create or drop an index.
#[derive(Debug)]
pub struct Changes {
    statements: Vec<String>,
    /// Removes what the first ones have created.
    undo: Vec<String>,
}

impl Changes {
    /// Runs the statements in order, and stops at the first error. If the module `may_handle` that error and go on, the
    /// objects that the earlier statements have created are removed first.
    ///
    /// # Errors
    ///
    /// Those of `run`.
    pub fn run<E>(&self, mut run: impl FnMut(&str) -> Result<(), E>, may_handle: impl Fn(&E) -> bool) -> Result<(), E> {
        for (done, sql) in self.statements.iter().enumerate() {
            if let Err(error) = run(sql) {
                if done > 0 && may_handle(&error) {
                    self.undo.iter().try_for_each(|sql| run(sql))?;
                }
                return Err(error);
            }
        }
        Ok(())
    }
}

/// If `sql` begins with CREATE or DROP, that word and the tokens after it.
pub(crate) fn split_create_or_drop(sql: &str) -> Option<(Token<'_>, impl Iterator<Item = Token<'_>>)> {
    let mut tokens = tokens(sql).skip_while(|token| token.is(";"));
    let verb = tokens.next().filter(|verb| verb.is("create") || verb.is("drop"))?;
    Some((verb, tokens))
}

/// The changes for `sql`; `None` unless it creates or drops a text index, also by dropping its table.
pub(crate) fn changes(conn: &Connection, sql: &str, rules: Rules) -> Result<Option<Changes>, Error> {
    let Some((verb, mut tokens)) = split_create_or_drop(sql) else { return Ok(None) };
    let Some(kind) = tokens.next() else { return Ok(None) };
    if verb.is("drop") && (kind.is("table") || kind.is("index")) {
        // The longest valid rest, `IF EXISTS main . name ;`, has six tokens. A seventh shows that there are too many.
        let name = dropped_object_name(&tokens.take(7).collect::<Vec<_>>()).unwrap_or_default();
        if kind.is("index") {
            return check_unused(conn, &name).map(|()| None);
        }
        // Dropping a table first drops its text indexes. A table without any needs no rewriting.
        let mut statements: Vec<String> =
            indexes_of_table(conn, &name)?.iter().flat_map(|index| drop_statements(index)).collect();
        statements.push(sql.to_owned());
        return Ok((statements.len() > 1).then_some(Changes { statements, undo: Vec::new() }));
    }
    if !kind.is("text") || !tokens.next().is_some_and(|token| token.is("index")) {
        return Ok(None);
    }
    let mut all: Vec<Token<'_>> = tokens.collect();
    all.pop_if(|last| last.is(";"));
    let if_clause = if verb.is("create") { &["if", "not", "exists"][..] } else { &["if", "exists"] };
    let has_if_clause = all.len() > if_clause.len() && if_clause.iter().zip(&all).all(|(word, token)| token.is(word));
    let (name, rest) = all[if has_if_clause { if_clause.len() } else { 0 }..].split_first().ok_or_else(usage)?;
    let name = name.name().ok_or_else(usage)?;
    let statements = match (verb.is("create"), index_exists(conn, &name)?) {
        (false, _) if !rest.is_empty() => return Err(usage()),
        (true, false) => return Index::parse_declaration(conn, name, rest, rules)?.changes(conn).map(Some),
        (false, true) => drop_statements(&name),
        _ if has_if_clause => Vec::new(),
        (true, true) => return Err(Error::Invalid(format!("the text index {name} exists already"))),
        (false, false) => return Err(Error::Invalid(format!("no such text index: {name}"))),
    };
    Ok(Some(Changes { statements, undo: Vec::new() }))
}

/// The name in what follows DROP TABLE or DROP INDEX.
fn dropped_object_name(tokens: &[Token<'_>]) -> Option<String> {
    let tokens = tokens.split_last().filter(|(last, _)| last.is(";")).map_or(tokens, |(_, before)| before);
    let has_if_exists = tokens.len() > 2 && tokens[0].is("if") && tokens[1].is("exists");
    match &tokens[if has_if_exists { 2 } else { 0 }..] {
        [name] => name.name(),
        [schema, dot, name] if dot.is(".") && schema.name()?.eq_ignore_ascii_case("main") => name.name(),
        _ => None,
    }
}

/// The names of a table's text indexes.
fn indexes_of_table(conn: &Connection, table: &str) -> rusqlite::Result<Vec<String>> {
    let sql = "SELECT name FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE ORDER BY name";
    let mut names = Vec::new();
    for trigger in conn.prepare(sql)?.query_map([table], |row| row.get::<_, String>(0))? {
        match trigger?.strip_suffix("_insert") {
            Some(name) if index_exists(conn, name)? => names.push(name.to_owned()),
            _ => {}
        }
    }
    Ok(names)
}

/// Refuses to drop the only unique index on the key of a text index. Its table could not be changed after that.
fn check_unused(conn: &Connection, index: &str) -> Result<(), Error> {
    const IS_KEY: &str = "SELECT ifnull(group_concat(name) = ?3 COLLATE NOCASE, 0) FROM pragma_index_list(?1) AS i WHERE \"unique\" \
        AND (SELECT group_concat(name) FROM pragma_index_info(i.name)) \
        = (SELECT group_concat(\"to\") FROM pragma_foreign_key_list(?2 || '_rows'))";
    let sql = "SELECT tbl_name FROM sqlite_schema WHERE type = 'index' AND name = ?1 COLLATE NOCASE";
    let table: String = conn.query_row(sql, [index], |row| row.get(0)).optional()?.unwrap_or_default();
    for name in indexes_of_table(conn, &table)? {
        if conn.query_row(IS_KEY, [&table, &name, index], |row| row.get(0))? {
            return Err(Error::Invalid(format!("{index} is the key of the text index {name}: drop that first")));
        }
    }
    Ok(())
}

/// Whether a text index has this name. It is recognized by its trigger `NAME_added`.
fn index_exists(conn: &Connection, name: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT count(1) > 0 FROM sqlite_schema WHERE name = (?1 || '_added') COLLATE NOCASE AND instr(sql, 'text_keys(')";
    conn.query_row(sql, [name], |row| row.get(0))
}

/// The names of the indexes that have the first rules, in lower case.
pub(crate) fn indexes_with_first_rules(conn: &Connection) -> rusqlite::Result<BTreeSet<String>> {
    let sql = "SELECT lower(tbl_name) FROM sqlite_schema \
        WHERE type = 'trigger' AND name = tbl_name || '_build' AND instr(sql, ', text_words(')";
    conn.prepare_cached(sql)?.query_map([], |row| row.get(0))?.collect()
}

fn drop_statements(name: &str) -> Vec<String> {
    let triggers = [("TRIGGER", "_insert"), ("TRIGGER", "_update")];
    let objects = triggers.into_iter().chain([("VIEW", ""), ("TABLE", "_rows"), ("TABLE", "_words")]);
    objects.map(|(kind, ending)| format!("DROP {kind} IF EXISTS {}", quote(&format!("{name}{ending}")))).collect()
}

/// An index that is to be created. All names but its own are in quotes.
struct Index {
    name: String,
    table: String,
    columns: Vec<String>,
    /// The columns of the key, each with its type and its collation.
    key: Vec<(String, String)>,
    is_deferred: bool,
    rules: Rules,
}

impl Index {
    /// Parses `ON table (column, …) [DEFERRED]`, which follows the index's name, and checks it against the schema.
    fn parse_declaration(conn: &Connection, name: String, rest: &[Token<'_>], rules: Rules) -> Result<Self, Error> {
        let is_deferred = rest.last().is_some_and(|last| last.is("deferred"));
        let [on, table, open, list @ .., close] = &rest[..rest.len() - usize::from(is_deferred)] else {
            return Err(usage());
        };
        if !(on.is("on") && open.is("(") && close.is(")")) {
            return Err(usage());
        }
        let table = table.name().ok_or_else(usage)?;
        let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name = ?1 COLLATE NOCASE";
        let found: Option<String> = conn.query_row(sql, [&table], |row| row.get(0)).optional()?;
        let table = found.ok_or_else(|| Error::Invalid(format!("no such table: {table}")))?;
        if list.len() >= 2 * COLUMNS_MAX {
            return Err(Error::Invalid(format!("a text index has at most {COLUMNS_MAX} columns")));
        }
        for taken in OBJECT_SUFFIXES.map(|ending| format!("{name}{ending}")) {
            let sql = "SELECT count(1) > 0 FROM sqlite_schema WHERE name = ?1 COLLATE NOCASE";
            if conn.query_row(sql, [&taken], |row| row.get(0))? {
                return Err(Error::Invalid(format!("the text index needs the name {taken}, which is taken")));
            }
        }
        let mut columns = Vec::new();
        for item in list.split(|token| token.is(",")) {
            let column = if let [column] = item { column.name() } else { None }.ok_or_else(usage)?;
            let sql = "SELECT count(1) > 0 FROM pragma_table_xinfo(?1) WHERE name = ?2 COLLATE NOCASE";
            if !conn.query_row(sql, [&table, &column], |row| row.get(0))? {
                return Err(Error::Invalid(format!("no such column: {table}.{column}")));
            }
            columns.push(quote(&column));
        }
        Ok(Self { name, key: key_of(conn, &table)?, table: quote(&table), columns, is_deferred, rules })
    }

    /// Formats each column of the key with `text`, and joins the results with `between`.
    fn join_key_columns(&self, between: &str, text: impl Fn(&str) -> String) -> String {
        self.key.iter().map(|(column, _)| text(column)).collect::<Vec<_>>().join(between)
    }

    /// The statement that indexes rows, up to and including its `WHERE`. The caller appends the condition.
    fn insert_prefix(&self) -> String {
        let rows = quote(&format!("{}_rows", self.name));
        let key = self.join_key_columns(", ", str::to_owned);
        let words = format!("text_words{}({})", self.rules.suffix(), self.columns.join(", "));
        format!("INSERT INTO {rows} ({key}, text_words) SELECT {key}, {words} FROM {} WHERE", self.table)
    }

    /// Creates the index, and adds the table's rows.
    fn changes(&self, conn: &Connection) -> Result<Changes, Error> {
        let mut statements = self.create_statements();
        let mut undo = drop_statements(&self.name);
        let insert = self.insert_prefix();
        let table = &self.table;
        // A deferred index starts empty, so its condition holds for no row. Rows with NULL in the key are never added
        // here.
        let condition = if self.is_deferred {
            "0".to_owned()
        } else {
            self.join_key_columns(" AND ", |column| format!("{column} NOT NULL"))
        };
        if self.is_deferred
            || self.rules == Rules::First
            || !conn.prepare(format!("SELECT 1 FROM {table}").as_str())?.exists([])?
        {
            statements.push(format!("{insert} {condition}"));
            return Ok(Changes { statements, undo });
        }
        // Each SQL step of a statement is charged by the longest value that the statement has read. So one statement
        // indexes the short rows. The keys of the long rows are listed in a temporary table, and each group of similar
        // lengths is indexed by a statement of its own.
        let long_rows = quote(&format!("{}_build", self.name));
        let key = self.join_key_columns(", ", str::to_owned);
        let lengths: Vec<_> = self.columns.iter().map(|column| format!("ifnull(octet_length({column}), 0)")).collect();
        let bytes = lengths.join(" + ");
        let short_bytes_max = LENGTH_GROUP_BOUNDS[0];
        statements.extend([
            format!("{insert} {condition} AND {bytes} < {short_bytes_max}"),
            format!("CREATE TABLE {long_rows} (rank, {key}, PRIMARY KEY (rank, {key})) WITHOUT ROWID"),
            format!("INSERT INTO {long_rows} SELECT {bytes}, {key} FROM {table} WHERE {bytes} >= {short_bytes_max} AND {condition}"),
        ]);
        for (from, to) in LENGTH_GROUP_BOUNDS.iter().zip(&LENGTH_GROUP_BOUNDS[1..]) {
            statements.push(format!(
                "{insert} ({key}) IN (SELECT {key} FROM {long_rows} WHERE rank >= {from} AND rank < {to})"
            ));
        }
        statements.push(format!("DROP TABLE {long_rows}"));
        undo.push(format!("DROP TABLE IF EXISTS {long_rows}"));
        Ok(Changes { statements, undo })
    }

    /// The statements that create the index's tables, its view and its triggers. The top of this file describes them.
    fn create_statements(&self) -> Vec<String> {
        let Self { table, columns, .. } = self;
        let object = |ending: &str| quote(&format!("{}{ending}", self.name));
        let view = object("");
        let rows = object("_rows");
        let words = object("_words");
        let key = self.join_key_columns(", ", str::to_owned);
        let key_declarations =
            self.key.iter().map(|(column, kind)| format!("{column} {kind} NOT NULL, ")).collect::<Vec<_>>().concat();
        let keys_equal = |one: &str, other: &str| {
            self.join_key_columns(" AND ", |column| format!("{one}.{column} = {other}.{column}"))
        };
        let insert = self.insert_prefix();
        // A trigger that indexes a row again: it deletes and inserts the rows whose key is that of one of the `sides`.
        let trigger = |ending: &str, when: String, sides: &[&str]| {
            let matches_any_side =
                |of: &str| sides.iter().map(|side| keys_equal(of, side)).collect::<Vec<_>>().join(" OR ");
            let body =
                format!("DELETE FROM {rows} WHERE {}; {insert} {};", matches_any_side(&rows), matches_any_side(table));
            format!("CREATE TRIGGER {} {when} BEGIN {body} END", object(ending))
        };
        let watched = columns.iter().chain(self.key.iter().map(|(column, _)| column));
        let changed = watched
            .map(|column| format!("OLD.{column} IS NOT NEW.{column} COLLATE BINARY"))
            .collect::<Vec<_>>()
            .join(" OR ");
        vec![
            format!(
                "CREATE TABLE {rows} (text_row INTEGER PRIMARY KEY, {key_declarations}text_words TEXT NOT NULL, UNIQUE ({key}), \
                 FOREIGN KEY ({key}) REFERENCES {table} ({key}) ON DELETE CASCADE)"
            ),
            format!(
                "CREATE TABLE {words} (word TEXT NOT NULL, text_row INTEGER NOT NULL, PRIMARY KEY (word, text_row)) WITHOUT ROWID"
            ),
            format!(
                "CREATE TRIGGER {} AFTER INSERT ON {rows} BEGIN \
                 INSERT INTO {words} SELECT value, NEW.text_row FROM json_each(text_keys(NEW.text_words)); END",
                object("_added")
            ),
            format!(
                "CREATE TRIGGER {} AFTER DELETE ON {rows} BEGIN DELETE FROM {words} \
                 WHERE word IN (SELECT value FROM json_each(text_keys(OLD.text_words))) AND text_row = OLD.text_row; END",
                object("_removed")
            ),
            format!(
                "CREATE VIEW {view} AS SELECT {key}, EXISTS (SELECT 1 FROM {rows} WHERE {}) AS in_index FROM {table}",
                keys_equal(&rows, table)
            ),
            trigger("_build", format!("INSTEAD OF UPDATE ON {view}"), &["OLD"]),
            trigger("_insert", format!("AFTER INSERT ON {table}"), &["NEW"]),
            trigger("_update", format!("AFTER UPDATE ON {table} WHEN {changed}"), &["OLD", "NEW"]),
        ]
    }
}

/// The primary key of a table, or else its first unique index on columns. Returns the quoted name of each column, and
/// the SQL that declares its type and collation.
fn key_of(conn: &Connection, table: &str) -> Result<Vec<(String, String)>, Error> {
    const ROWID: &str = "SELECT name, type, 'BINARY' FROM pragma_table_info(?1) \
        WHERE pk AND NOT EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk')";
    const INDEX: &str = "SELECT c.name, c.type, k.coll FROM pragma_index_xinfo((SELECT name FROM pragma_index_list(?1) AS i \
        WHERE \"unique\" AND NOT partial AND NOT EXISTS (SELECT 1 FROM pragma_index_info(i.name) WHERE cid < 0) \
        ORDER BY origin <> 'pk', name LIMIT 1)) AS k JOIN pragma_table_xinfo(?1) AS c USING (cid) WHERE k.key ORDER BY seqno";
    let read = |sql: &str| -> rusqlite::Result<Vec<(String, String, String)>> {
        conn.prepare(sql)?.query_map([table], |row| row.try_into())?.collect()
    };
    let mut key = read(ROWID)?;
    if key.is_empty() {
        key = read(INDEX)?;
    }
    if key.is_empty() {
        return Err(Error::Invalid(format!("a text index needs a primary key or a unique index of {table}")));
    }
    if let Some((name, ..)) = key.iter().find(|(name, ..)| OWN_COLUMNS.iter().any(|own| own.eq_ignore_ascii_case(name)))
    {
        return Err(Error::Invalid(format!("a text index has a column {name} of its own: rename that of {table}")));
    }
    let declared = |(name, kind, collation): (String, String, String)| {
        // Outside of a strict table, ANY would convert texts to numbers.
        let kind = if kind.is_empty() || kind.eq_ignore_ascii_case("any") { String::new() } else { quote(&kind) };
        (quote(&name), format!("{kind} COLLATE {}", quote(&collation)))
    };
    Ok(key.into_iter().map(declared).collect())
}
