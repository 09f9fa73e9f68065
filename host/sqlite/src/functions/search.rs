//! Registers the functions of text indexes, so that a long text costs only its own length: it is read beyond the
//! statement's reach ([`LIFT`]), and its words are [postponed](crate::postponed).

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use rusqlite::{
    Connection,
    functions::{Context, FunctionFlags},
    limits::Limit,
    types::Value,
};
use telegraft_guest_text::{FUNCTIONS, KEYS, LIFT};

use super::scalar::register_scalar;
use crate::call::GuestCall;

/// Registers the SQL functions of text search, `FUNCTIONS`. Each charges its steps before it runs. While the call
/// postpones words, `KEYS` may only note its words and return an empty list.
pub(super) fn register(conn: &Connection, call: &Arc<GuestCall>) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS | FunctionFlags::SQLITE_DETERMINISTIC;
    let is_lifted = Arc::new(AtomicBool::new(false));
    for function in &FUNCTIONS {
        let call = Arc::clone(call);
        let is_lifted = Arc::clone(&is_lifted);
        register_scalar(conn, function.name, -1, flags, move |ctx| {
            let rules = call.text_rules();
            let reach = call.meter.value_bytes();
            // `LIFT` raises the limit for one read of a long text. The next call of any of these functions lowers it
            // again.
            if is_lifted.swap(false, Relaxed) {
                limit_values(ctx, reach)?;
            }
            call.meter.charge(function.steps(ctx, rules))?;
            match (function.name, ctx.len()) {
                (LIFT, 1) => {
                    let bytes = ctx.get_raw(0).as_i64().unwrap_or_default().unsigned_abs();
                    if bytes > reach {
                        is_lifted.store(true, Relaxed);
                        limit_values(ctx, bytes)?;
                    }
                    Ok(Value::Null)
                }
                (KEYS, 1)
                    if call.postpones_words()
                        && ctx.get_raw(0).as_str().is_ok_and(|words| call.postponed.note(words)) =>
                {
                    Ok(Value::Text("[]".to_owned()))
                }
                _ => function.answer(ctx, rules),
            }
        })?;
    }
    Ok(())
}

#[allow(unsafe_code, reason = "rusqlite has no safe way from a function to its connection")]
fn limit_values(ctx: &Context<'_>, bytes: u64) -> rusqlite::Result<()> {
    // SAFETY: the connection is used only here, on the thread that runs its statement, and dropping it does not close
    // it.
    let conn = unsafe { ctx.get_connection() }?;
    conn.set_limit(Limit::SQLITE_LIMIT_LENGTH, i32::try_from(bytes).unwrap_or(i32::MAX)).map(drop)
}
