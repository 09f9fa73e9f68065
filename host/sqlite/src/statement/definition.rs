//! Refuses a definition that SQLite accepts although it can never run: one that shifts a time by the host's time zone,
//! an index or a generated column that reads the clock, or a default that cannot be compiled. (The authorizer sees only
//! the names of its functions.)
//!
//! Only the statement's own text is checked, before it runs. So nothing has to be undone, and a table that has such a
//! definition from an earlier version can still be altered. The work is paid for by the charge for the text.

use rusqlite::types::ValueRef;

use super::{classify::classify, context::StatementContext};
use crate::{
    cost::tokens::{Part, Token, Tokens},
    errors::{SqlEnd, fault},
    functions::{refusal_of_arguments, unusable_name_in},
    policy::CreatedObject,
    value::StoreError,
};

/// Keywords after which a name with parentheses is a table or a view with its columns, and not a call.
const BEFORE_TABLES: [&str; 5] = ["table", "view", "exists", "into", "references"];

/// Checks `sql`, a statement that changes the schema and has just been compiled.
pub(super) fn check(context: &StatementContext<'_>, sql: &str) -> Result<(), SqlEnd> {
    let parts = Part::parse(sql).unwrap_or_default();
    // The query of CREATE TABLE … AS runs at once, and is not stored.
    let is_copy = parts.get(1).is_some_and(|kind| kind.is("table"))
        && !context.policy.is_alter_table()
        && parts.iter().any(|part| part.is("as"));
    let refusal = refused_call(&parts, context.policy.makes_index());
    let defaults = defaults(sql);
    if is_copy || (refusal.is_none() && defaults.is_empty()) || exists_already(context)? {
        return Ok(());
    }
    match refusal {
        Some(why) => Err(SqlEnd::Guest(StoreError::Denied(why))),
        None => defaults.into_iter().try_for_each(|default| check_default(context, default)),
    }
}

/// Why a function call in the text is refused for its literal arguments; `None` if none is. Each name before
/// parentheses is taken for a call, unless the words around it show that it names a table.
fn refused_call(parts: &[Part<'_>], is_index: bool) -> Option<String> {
    let is_table = parts.get(1).is_some_and(|kind| kind.is("table"));
    let mut levels = vec![(parts, is_index)];
    while let Some((level, is_stored)) = levels.pop() {
        for (at, part) in level.iter().enumerate() {
            let Part::Group(inside) = part else { continue };
            let before = |distance| level.get(at.checked_sub(distance)?);
            // In a table, the parentheses after AS have the expression of a generated column, whose value is stored.
            levels.push((inside, is_stored || (is_table && before(1).is_some_and(|word| word.is("as")))));
            let is_common_table = matches!(level.get(at + 1..at + 3), Some([word, Part::Group(_)]) if word.is("as"));
            let is_indexed_table = is_index && before(2).is_some_and(|word| word.is("on"));
            if is_common_table || is_indexed_table || before(2).is_some_and(|word| word.is_any(&BEFORE_TABLES)) {
                continue;
            }
            let Some(name) = before(1).and_then(Part::name) else { continue };
            let arguments: Vec<_> =
                inside.split(|part| part.is_sign(b',')).filter(|one| !one.is_empty()).map(literal).collect();
            if let Some(why) = refusal_of_arguments(&name, &arguments, is_stored) {
                return Some(why);
            }
        }
    }
    None
}

/// The value of an argument that is a text, in any number of parentheses; null for all others.
fn literal<'p>(mut argument: &'p [Part<'_>]) -> ValueRef<'p> {
    while let [Part::Group(inside)] = argument {
        argument = inside;
    }
    match argument {
        [Part::Token(Token::Text(text))] => ValueRef::Text(text.as_bytes()),
        _ => ValueRef::Null,
    }
}

/// The text of each default that is an expression in parentheses, including the parentheses. All other defaults are
/// literals.
fn defaults(sql: &str) -> Vec<&str> {
    let mut tokens = Tokens::new(sql);
    let mut expressions = Vec::new();
    while tokens.any(|token| token.is("default")) {
        let from = tokens.rest();
        if Tokens::new(from).next() != Some(Token::Sign(b'(')) {
            continue;
        }
        let mut depth = 0;
        tokens.any(|token| {
            depth += i32::from(token == Token::Sign(b'(')) - i32::from(token == Token::Sign(b')'));
            depth == 0
        });
        expressions.extend(from.strip_suffix(tokens.rest()));
    }
    expressions
}

/// Whether the statement creates a table or a view that exists already. Then it has IF NOT EXISTS, and does nothing.
fn exists_already(context: &StatementContext<'_>) -> Result<bool, SqlEnd> {
    let name = match (context.policy.created(), context.policy.ddl_tables().into_iter().next()) {
        (Some(CreatedObject::View { name }), _) | (None, Some((name, _))) if !context.policy.is_alter_table() => name,
        _ => return Ok(false),
    };
    let sql =
        "SELECT count(*) > 0 FROM sqlite_schema WHERE name = ?1 COLLATE NOCASE AND type <> 'trigger' -- _telegraft_";
    let has_row = context.policy.as_host(|| context.conn.query_row(sql, [name], |row| row.get(0)));
    has_row.map_err(|e| SqlEnd::Ended(fault("cannot read the schema", e).into()))
}

/// Refuses a default with a function or a collation that cannot be used. SQLite has made sure that it names no table.
fn check_default(context: &StatementContext<'_>, default: &str) -> Result<(), SqlEnd> {
    // Like a default, the expression of LIMIT has no rows to aggregate.
    let compiled = context.policy.as_host(|| context.conn.prepare(format!("SELECT 1 LIMIT {default}")).map(drop));
    match compiled.map_err(|error| classify(context, error)) {
        Err(SqlEnd::Guest(StoreError::Invalid(message))) if unusable_name_in(&message).is_none() => Ok(()),
        Err(SqlEnd::Guest(StoreError::TooLarge(_))) => Ok(()),
        checked => checked,
    }
}
