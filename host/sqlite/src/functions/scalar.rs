//! Registers this crate's scalar functions, so that they can read their arguments within a budget of memory.

use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags, SqlFnOutput},
};

use crate::{answer::with_generic_code, budget};

/// Registers a function.
pub(super) fn register_scalar<T: SqlFnOutput>(
    conn: &Connection,
    name: &str,
    arguments: i32,
    flags: FunctionFlags,
    answer: impl Fn(&Context<'_>) -> rusqlite::Result<T> + Send + 'static,
) -> rusqlite::Result<()> {
    conn.create_scalar_function(name, arguments, flags, move |ctx| {
        budget::without_refusing(|| answer(ctx)).map_err(with_generic_code)
    })
}
