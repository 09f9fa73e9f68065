//! Passes a long column to a rank or a snippet, without making it a value of the statement, all of whose steps would
//! cost more.
//!
//! `f(column, …)` becomes `f_of(…, LIFT(octet_length(column)), column)`. SQLite computes arguments in their order. A
//! host lifts its limit on the length of values in [`LIFT`], and sets it again in `f_of`, which charges for the length.
//! Nothing but reading the column happens in between: SQLite measures only a stored column without loading it, so a
//! name that stands for a long expression has exceeded the limit before.

use crate::tokens::{Token, mentions, occurrences, quote, tokens};

/// The function that announces the length of the next argument. A module's statement may have it only as this crate
/// writes it.
pub const LIFT: &str = "text_index_lifts_limit";
const SNIPPET: &str = "text_snippet";
/// The tokens that end the columns of a SELECT.
const AFTER_COLUMNS: [&str; 11] =
    ["from", "where", "group", "having", "window", "order", "limit", "union", "except", "intersect", ";"];

/// The SQL of the two final arguments with which a `*_of` function gets `column`: the call of [`LIFT`], and the column.
pub(crate) fn lifted_arguments(column: &str) -> String {
    format!("{LIFT}(octet_length({column})),{column}")
}

/// Whether a parameter has Tcl's form `$name(…)`, in which SQLite finds other tokens than this crate.
fn has_tcl_parameter(tokens: &[Token<'_>]) -> bool {
    let is_sign = |token: &Token<'_>| token.is("@") || token.is(":") || token.is("#");
    tokens
        .windows(3)
        .any(|three| three[2].is("(") && (three[..2].iter().any(is_sign) || three[1].text.starts_with('$')))
}

/// The column that these tokens begin with, and the number of its tokens.
fn leading_column(tokens: &[Token<'_>]) -> Option<(String, usize)> {
    match tokens {
        // Parameters are numbered in their order, so none may move.
        [name, ..] if name.text.starts_with('$') => None,
        [table, dot, name, ..] if dot.is(".") => {
            table.name().and(name.name()).map(|_| (format!("{}.{}", table.text, name.text), 3))
        }
        [name, ..] => name.name().map(|_| (name.text.to_owned(), 1)),
        [] => None,
    }
}

/// Rewrites a call of `text_snippet` as one of `text_snippet_of`. `call` has the tokens from the function's name to the
/// closing parenthesis, and `next` follows them. `None` unless the call is a whole result column, and its first
/// argument is the name of a column.
fn lifted_snippet_call(sql: &str, call: &[Token<'_>], next: &Token<'_>) -> Option<String> {
    let (column, length) = leading_column(call.get(2..)?)?;
    let comma = call.get(2 + length).filter(|comma| comma.is(","))?;
    let start = call.first()?.at;
    let close = call.last()?.at;
    // SQLite names a column without an alias after its SQL text, so the original text becomes the alias.
    let alias = match next {
        _ if next.is("as") => String::new(),
        _ if next.is(",") || next.is("from") => format!(" AS {}", quote(sql[start..next.at].trim_ascii_end())),
        _ => return None,
    };
    Some(format!("{SNIPPET}_of({},{}){alias}", &sql[comma.at + 1..close], lifted_arguments(&column)))
}

/// Finds the function calls with which a result column of a SELECT begins, in the order of their closing parentheses.
/// Returns the tokens of each call, and the token after it. Finds none if a closing parenthesis has no partner, or if
/// this crate's tokens may differ from SQLite's.
fn result_column_calls<'t, 's>(tokens: &'t [Token<'s>]) -> Vec<(&'t [Token<'s>], Token<'s>)> {
    let mut calls = Vec::new();
    let mut is_in_columns = false;
    // For each open parenthesis: its token's number, and whether it stands among the result columns of a SELECT.
    let mut open = Vec::new();
    for (number, token) in tokens.iter().enumerate() {
        if token.is("(") {
            open.push((number, std::mem::take(&mut is_in_columns)));
        } else if token.is(")") {
            let Some((first, was_in_columns)) = open.pop() else { return Vec::new() };
            is_in_columns = was_in_columns;
            if let [.., before, _] = &tokens[..first]
                && is_in_columns
                && ["select", "distinct", "all", ","].iter().any(|word| before.is(word))
                && let Some(next) = tokens.get(number + 1)
            {
                calls.push((&tokens[first - 1..=number], *next));
            }
        } else {
            is_in_columns = token.is("select") || (is_in_columns && !AFTER_COLUMNS.iter().any(|word| token.is(word)));
        }
    }
    if has_tcl_parameter(tokens) { Vec::new() } else { calls }
}

/// Rewrites the statement's snippets of columns as calls of `text_snippet_of`; `None` if it has no such snippet.
pub(crate) fn with_lifted_snippets(sql: &str) -> Option<String> {
    let tokens: Vec<Token<'_>> = mentions(sql, SNIPPET).then(|| tokens(sql).collect())?;
    let mut text = String::new();
    let mut copied = 0;
    for (call, next) in result_column_calls(&tokens) {
        if let [name, .., close] = call
            && name.is(SNIPPET)
            && name.at >= copied
            && let Some(lifted) = lifted_snippet_call(sql, call, &next)
        {
            text.extend([&sql[copied..name.at], &lifted]);
            copied = close.at + 1;
        }
    }
    (copied > 0).then(|| text + &sql[copied..])
}

/// Whether a call is one of `text_rank_of` or `text_snippet_of`, which restore the limit on values, and ends with the
/// arguments that [`lifted_arguments`] writes. The column has one token (`name`) or three (`table.name`).
fn is_lifted_call(call: &[Token<'_>]) -> bool {
    let [name, inside @ .., _] = call else { return false };
    let ends_with = |length: usize| {
        let (column, _) = leading_column(&inside[inside.len().checked_sub(length)?..])?;
        let text = format!(",{}", lifted_arguments(&column));
        let wanted: Vec<&str> = tokens(&text).map(|token| token.text).collect();
        Some(inside[inside.len().checked_sub(wanted.len())?..].iter().map(|token| token.text).eq(wanted))
    };
    (name.is("text_rank_of") || name.is("text_snippet_of")) && [1, 3].map(ends_with).contains(&Some(true))
}

/// Whether every occurrence of [`LIFT`] is as this crate writes it: in a lifted call that is a whole result column with
/// an alias. Anywhere else, it would let a module lift the limit on the length of values.
pub(crate) fn is_well_formed(sql: &str) -> bool {
    let tokens: Vec<Token<'_>> = tokens(sql).collect();
    result_column_calls(&tokens).iter().filter(|(call, next)| next.is("as") && is_lifted_call(call)).count()
        == occurrences(sql, LIFT)
}
