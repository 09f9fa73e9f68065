//! Catches panics inside a world, and keeps their messages for the report instead of printing them.

use std::{
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, catch_unwind},
};

thread_local! {
    static IN_A_WORLD: Cell<bool> = const { Cell::new(false) };
    static LAST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Stops printing the panics inside worlds: they become violations, which have the messages.
pub fn keep_panics_quiet() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if !IN_A_WORLD.get() {
            return default_hook(info);
        }
        let place = info.location().map(|l| format!("{}:{}", l.file(), l.line())).unwrap_or_default();
        let what = info.payload_as_str().unwrap_or("a panic without a message").to_owned();
        LAST_PANIC.with(|last| *last.borrow_mut() = Some(format!("{what} ({place})")));
    }));
}

/// Runs a part of a world. After a panic, the state it worked on may only be inspected.
///
/// # Errors
/// Returns the message and the location of a panic. They are only known after [`keep_panics_quiet`].
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    IN_A_WORLD.set(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    IN_A_WORLD.set(false);
    result.map_err(|_| LAST_PANIC.with(|last| last.borrow_mut().take()).unwrap_or_default())
}
