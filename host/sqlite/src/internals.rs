//! The accessors of SQLite's private structures, which `internals/accessors.h` describes, and the check that they fit
//! the SQLite of this program.

#![allow(unsafe_code, reason = "the accessors are C functions")]

use std::{
    ffi::{CStr, c_char, c_int},
    sync::LazyLock,
};

use rusqlite::ffi;
use telegraft_ports::MachineFault;

/// The declarations that `build.rs` has generated from `accessors.h`.
#[allow(non_camel_case_types, unreachable_pub, clippy::all, clippy::pedantic, reason = "the code is generated")]
pub(crate) mod sys {
    include!(concat!(env!("OUT_DIR"), "/accessors.rs"));
}

/// SQLite's opcodes (<https://www.sqlite.org/opcode.html>), which `build.rs` has read from its source.
#[allow(dead_code, reason = "this crate tells only some of them apart")]
pub(crate) mod op {
    include!(concat!(env!("OUT_DIR"), "/opcodes.rs"));
}

/// Checks that the linked SQLite has the source and the options that the accessors were compiled with.
///
/// # Errors
///
/// If it does not. Such a program would damage its own memory, and could compute other results than other hosts.
pub fn check_library() -> Result<(), MachineFault> {
    static DIFFERENCE: LazyLock<Option<String>> = LazyLock::new(|| {
        // SAFETY: these functions return constant texts, and the options end with null.
        let expected = unsafe { describe(sys::telegraft_source_id(), |number| sys::telegraft_compile_option(number)) };
        // SAFETY: as above.
        let linked = unsafe { describe(ffi::sqlite3_sourceid(), |number| ffi::sqlite3_compileoption_get(number)) };
        difference(&expected, &linked)
    });
    DIFFERENCE.as_ref().map_or(Ok(()), |difference| Err(MachineFault::new(difference.clone())))
}

/// The source id and the options of one SQLite.
///
/// # Safety
///
/// All pointers are to constant texts, and `option` returns null after the last one.
unsafe fn describe(source_id: *const c_char, option: impl Fn(c_int) -> *const c_char) -> Vec<String> {
    let options = (0..).map(option).take_while(|option| !option.is_null());
    // SAFETY: the caller ensures it.
    let text = |pointer| unsafe { CStr::from_ptr(pointer) }.to_string_lossy().into_owned();
    [source_id].into_iter().chain(options).map(text).collect()
}

/// A message that says how two results of [`describe`] differ; `None` if they are equal.
fn difference(expected: &[String], linked: &[String]) -> Option<String> {
    let only_in = |these: &[String], others: &[String]| -> Vec<String> {
        these.iter().filter(|fact| !others.contains(fact)).cloned().collect()
    };
    (expected != linked).then(|| {
        format!(
            "this program is linked with another SQLite than it was built for: that SQLite has {:?} instead of {:?}. \
             Build the program again with the SQLite of the crate libsqlite3-sys",
            only_in(linked, expected),
            only_in(expected, linked),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_linked_sqlite_is_the_one_of_the_accessors() {
        check_library().unwrap();
    }

    #[test]
    fn another_source_or_option_is_named() {
        let expected = ["2026-12-01 abc", "THREADSAFE=1"].map(str::to_owned);
        let with_debug = ["2026-12-01 abc", "DEBUG", "THREADSAFE=1"].map(str::to_owned);
        let older = ["2022-12-28 def", "THREADSAFE=1"].map(str::to_owned);
        assert!(difference(&expected, &with_debug).unwrap().contains(r#"has ["DEBUG"] instead of []"#));
        assert!(difference(&expected, &older).unwrap().contains(r#"["2022-12-28 def"] instead of ["2026-12-01 abc"]"#));
    }
}
