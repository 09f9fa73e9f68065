//! Registers a function that must know whether its value is stored: in an index, or as a generated column. SQLite's own
//! date functions ask the running instruction, so that they can refuse to read the clock there. No public interface
//! tells that, so an [accessor](crate::internals) reads the same fields.

#![allow(unsafe_code, reason = "rusqlite does not pass on the context of a call")]

use std::{
    ffi::{CString, c_int, c_void},
    panic::{AssertUnwindSafe, catch_unwind},
    slice,
};

use rusqlite::{Connection, Error as SqlError, ffi, types::ValueRef};

use crate::{
    answer::{FunctionResult, sqlite_error},
    budget,
    internals::sys,
};

/// Answers a call from its arguments, and from whether its value is stored.
type Function = Box<dyn Fn(&[ValueRef<'_>], bool) -> rusqlite::Result<FunctionResult> + Send>;

/// Registers a function that SQLite allows in indexes and generated columns.
pub(super) fn register(conn: &Connection, name: &str, arguments: i32, function: Function) -> rusqlite::Result<()> {
    let name = CString::new(name)?;
    let flags = ffi::SQLITE_UTF8 | ffi::SQLITE_INNOCUOUS | ffi::SQLITE_DETERMINISTIC;
    let data = Box::into_raw(Box::new(function)).cast();
    // SAFETY: the connection is open. SQLite owns `data` from here on, also if this fails, and passes it to
    // `drop_function` once.
    let code = unsafe {
        ffi::sqlite3_create_function_v2(
            conn.handle(),
            name.as_ptr(),
            arguments,
            flags,
            data,
            Some(call),
            None,
            None,
            Some(drop_function),
        )
    };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(sqlite_error(code)) }
}

unsafe extern "C" fn drop_function(data: *mut c_void) {
    // SAFETY: it is the pointer from `register`.
    drop(unsafe { Box::from_raw(data.cast::<Function>()) });
}

/// SQLite's entry point into a function from `register`. Passes it the arguments and whether its value is stored, and
/// hands its answer to SQLite. A panic becomes an SQL error, since it must not unwind into C.
unsafe extern "C" fn call(context: *mut ffi::sqlite3_context, count: c_int, values: *mut *mut ffi::sqlite3_value) {
    // SAFETY: SQLite passes the context of a function from `register`, and so many values, which live during this call.
    unsafe {
        let function = &*ffi::sqlite3_user_data(context).cast::<Function>();
        let answer = || {
            let values = (0..count.unsigned_abs() as usize).map(|at| value(*values.add(at)));
            function(&values.collect::<Vec<_>>(), sys::telegraft_is_result_stored(context.cast()))
        };
        let answer = catch_unwind(AssertUnwindSafe(|| budget::without_refusing(answer)));
        set_result(context, answer.unwrap_or(Err(SqlError::UnwindingPanic)));
    }
}

/// # Safety
///
/// `value` is an argument of a running call, which outlives the result.
unsafe fn value<'v>(value: *mut ffi::sqlite3_value) -> ValueRef<'v> {
    // SAFETY: the length is asked for after the bytes, as <https://www.sqlite.org/c3ref/value_blob.html> requires.
    unsafe {
        let bytes = |first: *const u8| {
            if first.is_null() {
                &[][..]
            } else {
                slice::from_raw_parts(first, ffi::sqlite3_value_bytes(value).unsigned_abs() as usize)
            }
        };
        match ffi::sqlite3_value_type(value) {
            ffi::SQLITE_INTEGER => ValueRef::Integer(ffi::sqlite3_value_int64(value)),
            ffi::SQLITE_FLOAT => ValueRef::Real(ffi::sqlite3_value_double(value)),
            ffi::SQLITE_TEXT => ValueRef::Text(bytes(ffi::sqlite3_value_text(value))),
            ffi::SQLITE_BLOB => ValueRef::Blob(bytes(ffi::sqlite3_value_blob(value).cast())),
            _ => ValueRef::Null,
        }
    }
}

/// Sets the result of a call, which is a number, a text or NULL.
///
/// # Safety
///
/// `context` is that of a running call.
unsafe fn set_result(context: *mut ffi::sqlite3_context, answer: rusqlite::Result<FunctionResult>) {
    // SAFETY: SQLite copies each text.
    unsafe {
        match answer {
            Ok(FunctionResult::Integer(integer)) => ffi::sqlite3_result_int64(context, integer),
            Ok(FunctionResult::Real(real)) => ffi::sqlite3_result_double(context, real),
            Ok(FunctionResult::Text(text)) => {
                let length = text.len() as u64;
                let encoding = ffi::SQLITE_UTF8 as u8;
                ffi::sqlite3_result_text64(context, text.as_ptr().cast(), length, ffi::SQLITE_TRANSIENT(), encoding);
            }
            Ok(_) => ffi::sqlite3_result_null(context),
            Err(SqlError::SqliteFailure(error, None)) => {
                ffi::sqlite3_result_error_code(context, error.extended_code.get())
            }
            Err(error) => {
                let message = CString::new(error.to_string()).unwrap_or_default();
                ffi::sqlite3_result_error(context, message.as_ptr(), -1);
                if let Some(error) = error.sqlite_error() {
                    ffi::sqlite3_result_error_code(context, error.extended_code.get());
                }
            }
        }
    }
}
