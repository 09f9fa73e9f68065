//! The SQL functions that a module may call, who computes each, and why others are refused. `docs/modules/sql.md`
//! documents them for users; a test compares it with these tables.
//!
//! | list | computed by |
//! |---|---|
//! | [`PLAIN`] | SQLite: the result depends on the arguments alone, and the work on their size, which the statement's reach bounds |
//! | [`math`] | this crate: SQLite would call the C library, which differs between hosts |
//! | [`METERED`] | this crate, as SQLite would: work that could grow faster than the arguments counts against the step limit |
//! | [`FROM_ENTRY`] | this crate: SQLite would ask the host's clock or random source; these functions ask the log entry |
//! | those of text indexes | `telegraft-guest-text`, which also says what they cost |
//! | [`REFUSED`] | not available: replicas could differ, or the host could be harmed |
//!
//! Functions that SQLite has registered and no list names are refused too, so that a newer SQLite
//! offers nothing by accident.
//!
//! All replacements are registered as innocuous, so that expressions in the schema (DEFAULT, views,
//! triggers) may use them. Indexes and generated columns are recomputed when there is no
//! entry, so of [`FROM_ENTRY`] they may use only the date functions, and these must not read the clock
//! there ([`stored`]). CHECK constraints may use them: they are evaluated only by the statement that writes a
//! row (the check of the whole file, when it is opened, leaves them out).

mod clock;
mod collation;
mod count;
mod format;
mod json;
mod math;
mod pattern;
mod scalar;
mod search;
mod stored;
mod text;

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use rusqlite::{Connection, functions::FunctionFlags};

pub(crate) use self::clock::refusal_of_arguments;
use crate::{answer::with_generic_code, call::GuestCall};

/// Functions that SQLite computes itself. `count(*)` counts row by row ([`count`]).
pub(crate) const PLAIN: &[&str] = &[
    "->",
    "->>",
    "abs",
    "avg",
    "coalesce",
    "concat",
    "concat_ws",
    "count",
    "cume_dist",
    "dense_rank",
    "first_value",
    "group_concat",
    "hex",
    "if",
    "ifnull",
    "iif",
    "json",
    "json_array",
    "json_array_length",
    "json_error_position",
    "json_object",
    "json_quote",
    "json_type",
    "json_valid",
    "jsonb",
    "jsonb_array",
    "jsonb_object",
    "lag",
    "last_value",
    "lead",
    "length",
    "likelihood",
    "likely",
    "lower",
    "max",
    "min",
    "nth_value",
    "ntile",
    "nullif",
    "octet_length",
    "percent_rank",
    "quote",
    "rank",
    "round",
    "row_number",
    "sign",
    "soundex",
    "sqlite_version",
    "string_agg",
    "substr",
    "substring",
    "sum",
    "total",
    "typeof",
    "unicode",
    "unistr",
    "unistr_quote",
    "unlikely",
    "upper",
    "zeroblob",
];

/// Functions that this crate computes like SQLite, at a cost. The JSON functions with paths are replaced only for calls
/// with several paths.
pub(crate) const METERED: &[&str] = &[
    "char",
    "format",
    "glob",
    "instr",
    "json_array_insert",
    "json_extract",
    "json_group_array",
    "json_group_object",
    "json_insert",
    "json_patch",
    "json_pretty",
    "json_remove",
    "json_replace",
    "json_set",
    "jsonb_array_insert",
    "jsonb_extract",
    "jsonb_group_array",
    "jsonb_group_object",
    "jsonb_insert",
    "jsonb_patch",
    "jsonb_remove",
    "jsonb_replace",
    "jsonb_set",
    "like",
    "ltrim",
    "printf",
    "replace",
    "rtrim",
    "trim",
    "unhex",
];

/// Functions whose results come from the log entry.
pub(crate) const FROM_ENTRY: &[&str] = &[
    "current_date",
    "current_time",
    "current_timestamp",
    "date",
    "datetime",
    "julianday",
    "random",
    "randomblob",
    "strftime",
    "time",
    "timediff",
    "unixepoch",
];

/// Functions that are refused by name, with an alternative.
pub(crate) const REFUSED: &[(&[&str], &str)] = &[
    (&["changes"], "use the count that `execute` returns, or RETURNING"),
    (&["regexp"], "SQLite has none of its own; use GLOB or LIKE, or check the value in the module"),
    (&["total_changes"], "add up the counts that `execute` returns"),
    (&["last_insert_rowid"], "use INSERT … RETURNING with `query`"),
    (
        &[
            "sqlite_compileoption_get",
            "sqlite_compileoption_used",
            "sqlite_log",
            "sqlite_offset",
            "sqlite_source_id",
            "load_extension",
            "subtype",
        ],
        "it concerns the host, not the data",
    ),
    (
        &[
            "bm25",
            "fts3_tokenizer",
            "fts5",
            "fts5_get_locale",
            "fts5_insttoken",
            "fts5_locale",
            "fts5_source_id",
            "highlight",
            "match",
            "matchinfo",
            "offsets",
            "optimize",
            "rtreecheck",
            "rtreedepth",
            "rtreenode",
            "snippet",
        ],
        "virtual tables are not available to a module",
    ),
];

pub(crate) fn is_allowed(name: &str) -> bool {
    // ALTER TABLE calls internal functions with this prefix. A guest cannot name them, because `refuse_text` refuses
    // the prefix.
    name.get(..7).is_some_and(|head| head.eq_ignore_ascii_case("sqlite_"))
        || [PLAIN, METERED, FROM_ENTRY].iter().any(|list| list.iter().any(|known| known.eq_ignore_ascii_case(name)))
        || math::has(name)
        || telegraft_guest_text::FUNCTIONS.iter().any(|known| known.name.eq_ignore_ascii_case(name))
}

/// Why a function is refused, and what to use instead.
pub(crate) fn refusal(name: &str) -> String {
    let known = REFUSED.iter().find(|(names, _)| names.iter().any(|n| n.eq_ignore_ascii_case(name)));
    match known {
        Some((_, instead)) => format!("the function {name}() is not available to a module: {instead}"),
        None => format!("the function {name}() is not available to a module"),
    }
}

/// Why a virtual table is refused.
pub(crate) fn refusal_of_table(name: &str) -> String {
    format!("the virtual table {name} is not available to a module")
}

/// SQLite's messages before the name of a function. They are read only here, because SQLite has one code for all errors
/// in a statement's text, and detects these before it calls the authorizer. Tests fail if the messages change.
const NO_SUCH_FUNCTION: &str = "no such function: ";
const UNSAFE_USE: &str = "unsafe use of ";

/// SQLite's messages, before a name, for mistakes that no change of the schema can correct: a module defines neither
/// functions nor collations.
const PERMANENT_ERROR_PREFIXES: [&str; 6] = [
    NO_SUCH_FUNCTION,
    "wrong number of arguments to function ",
    "misuse of aggregate function ",
    "misuse of aggregate: ",
    "misuse of window function ",
    "no such collation sequence: ",
];

/// The function or collation, in lower case, that SQLite's message says can never be used as it is written.
pub(crate) fn unusable_name_in(message: &str) -> Option<String> {
    let name = PERMANENT_ERROR_PREFIXES.iter().find_map(|before| message.strip_prefix(before))?;
    Some(name.trim_end_matches("()").trim_matches(['"', '`', '[', ']']).to_ascii_lowercase())
}

/// The refusal that replaces SQLite's own message if that says that a function does not exist (this build of SQLite
/// lacks some of [`REFUSED`]), or that a view or virtual table may not use it.
pub(crate) fn refusal_for_message(message: &str) -> Option<String> {
    if let Some((_, what)) = message.split_once(UNSAFE_USE) {
        let table = || what.strip_prefix("virtual table \"")?.strip_suffix('"').map(refusal_of_table);
        return what.strip_suffix("()").map(refusal).or_else(table);
    }
    let (_, name) = message.split_once(NO_SUCH_FUNCTION)?;
    REFUSED.iter().any(|(names, _)| names.iter().any(|n| n.eq_ignore_ascii_case(name))).then(|| refusal(name))
}

/// The functions that SQLite gives each connection, with their numbers of arguments. Listed once: a host may open
/// thousands.
fn built_in() -> rusqlite::Result<&'static BTreeSet<(String, i32)>> {
    static LISTED: OnceLock<BTreeSet<(String, i32)>> = OnceLock::new();
    if let Some(listed) = LISTED.get() {
        return Ok(listed);
    }
    let conn = Connection::open_in_memory()?;
    let mut statement = conn.prepare("SELECT DISTINCT lower(name), narg FROM pragma_function_list")?;
    let listed = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect::<Result<_, _>>()?;
    Ok(LISTED.get_or_init(|| listed))
}

/// Registers the replacements of SQLite's functions and collations.
pub(crate) fn install(conn: &Connection, call: &Arc<GuestCall>) -> rusqlite::Result<()> {
    collation::install(conn)?;
    for (name, arguments) in built_in()?.iter().cloned() {
        // In SQLite, numbers below -1 mean a minimum number of arguments; -1, any number, includes that.
        let arguments = arguments.max(-1);
        if name == "count" && arguments == 0 {
            count::register(conn)?;
        } else if FROM_ENTRY.contains(&name.as_str()) {
            clock::register(conn, call, &name, arguments)?;
        } else if format::FUNCTIONS.contains(&name.as_str()) {
            format::register(conn, call, &name, arguments)?;
        } else if METERED.contains(&name.as_str()) && (name.starts_with("json") || name == "unhex") {
            json::register(conn, call, &name, arguments)?;
        } else if METERED.contains(&name.as_str()) {
            text::register(conn, call, &name, arguments)?;
        } else if !PLAIN.contains(&name.as_str()) && !math::has(&name) {
            register_refused(conn, call, name, arguments)?;
        }
    }
    search::register(conn, call)?;
    // These are registered even if SQLite is built without them.
    math::register(conn, call)
}

/// Replaces the function `name` with one that always fails, with the reason why a module may not use it.
fn register_refused(conn: &Connection, call: &Arc<GuestCall>, name: String, arguments: i32) -> rusqlite::Result<()> {
    let guest_call = Arc::clone(call);
    let function_name = name.clone();
    conn.create_scalar_function(
        name.as_str(),
        arguments,
        FunctionFlags::SQLITE_UTF8,
        move |_| -> rusqlite::Result<bool> { Err(with_generic_code(guest_call.refuse(refusal(&function_name)))) },
    )
}

#[cfg(test)]
mod tests;
