//! The log lines of a call: those that the guest writes, and the one in which the host says where a failed call was.
//! All go to the host's log and to the [watcher](mod@crate::watch). Nothing here affects a result.
//!
//! A guest cannot log once its fuel or its stack is gone, or after it has returned. So it says beforehand where it is,
//! in special lines of level `debug`. The host keeps the newest ones, and logs them only if the call ends by a limit or
//! a trap.
//!
//! | beginning | the rest |
//! |---|---|
//! | [`POSITION_PREFIX`] | the stack of an interpreter |
//! | [`HANDLER_PREFIX`] | the place of the author's function that the call runs |
//! | [`SCRIPT_PREFIX`] | the same, from an interpreter, which asks for a [grace](crate::grace) after more kinds of ends |

use std::{
    cell::RefCell,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_ports::{
    Cause,
    cause::{Limit, Trap},
    truncate_text,
};

use crate::{bindings::telegraft::machine::log::Level, stack::Stack, watch};

/// Maximum number of lines that one guest call may log.
const LINES_PER_CALL_MAX: u32 = 100;

/// Maximum bytes of a log line, which may have several lines of text; the rest is cut off.
pub(crate) const LINE_BYTES_MAX: usize = 4 << 10;

const POSITION_PREFIX: &str = "telegraft:at\n";
const HANDLER_PREFIX: &str = "telegraft:handler\n";
const SCRIPT_PREFIX: &str = "telegraft:script\n";

/// Maximum number of failed calls in a second whose stacks are written to the host's log, of all machines together. A
/// module may fail in every call. The watcher gets all of them, because it keeps only the newest lines.
const STACKS_PER_SECOND_MAX: u32 = 10;

/// The beginning of the current second, and the number of stacks in it.
static STACKS_THIS_SECOND: Mutex<Option<(Instant, u32)>> = Mutex::new(None);

thread_local! {
    /// The index, the module and the place for [`log_overflow`] of the newest call that has succeeded on this thread.
    static OVERFLOW: RefCell<Option<(u64, Arc<str>, GuestLocation)>> = const { RefCell::new(None) };
}

/// What is known about where a guest is.
#[derive(Default)]
pub(crate) struct GuestLocation {
    /// The Wasm stack.
    pub stack: Option<Stack>,
    /// The newest position since the handler was named.
    position: Option<String>,
    handler: Option<String>,
}

impl GuestLocation {
    /// Logs why the call has failed, with the most helpful location that is known. Logs nothing if none is known.
    fn log(self, module: &Arc<str>, cause: &Cause) {
        let is_reply = matches!(cause, Cause::LimitReached { limit: Limit::ReplyBytes, .. });
        let text = match (self.stack, self.position, self.handler) {
            (Some(Stack { text, has_sources: true }), ..) => format!("{cause}{}\n{text}", likely_reason(cause)),
            (.., Some(handler)) if is_reply => format!("{cause}; the reply is from:\n{handler}"),
            (_, Some(position), _) => format!("{cause}; its last known position:\n{position}"),
            (.., Some(handler)) => format!("{cause}; in:\n{handler}"),
            (Some(Stack { text, .. }), ..) => format!("{cause}\n{text}"),
            (None, None, None) => return,
        };
        log(module, Level::Error, &text, try_count_stack());
    }
}

/// What one call has logged, and what is logged if it fails.
#[derive(Default)]
pub(crate) struct CallLog {
    /// Number of lines that the guest has written, including those over the maximum.
    count: u32,
    /// Whether the guest's lines are only counted.
    is_muted: bool,
    /// Where the guest is, and after the end of the call where it was then.
    pub place: GuestLocation,
    /// Whether the guest has sent a [`SCRIPT_PREFIX`].
    pub is_script: bool,
    /// Where the guest was when its alarms and calls seemed not to fit into the limit of the data any more. The machine
    /// decides that after the call.
    overflow: Option<Box<GuestLocation>>,
    /// The newest error among the lines over the maximum, which is probably the exception that ends the call.
    held_error: Option<String>,
    /// `None` until the guest is told why its call ends ([`CallLog::expect_error`]). From then on, whether it has
    /// logged an error.
    has_logged_error: Option<bool>,
}

impl CallLog {
    /// The log of an instantiation. All instantiations of a module write the same lines, so only that of the module's
    /// inspection logs them.
    pub(crate) fn for_instantiation() -> Self {
        Self { is_muted: !watch::is_inspecting(), ..Self::default() }
    }

    /// Records the guest's location if this line reports it. Returns whether it is such a line, which is then not
    /// logged.
    pub(crate) fn record_location(&mut self, level: Level, message: &str) -> bool {
        if level != Level::Debug {
            return false;
        }
        let split = |prefix| Some((prefix, message.strip_prefix(prefix)?));
        let Some((prefix, text)) = [POSITION_PREFIX, HANDLER_PREFIX, SCRIPT_PREFIX].into_iter().find_map(split) else {
            return false;
        };
        // After the call's end, the location stays where the guest was at that end.
        if self.has_logged_error.is_some() {
            return true;
        }
        let text = truncate_text(text, LINE_BYTES_MAX).trim_end();
        let text = if text.is_empty() { None } else { Some(text.to_owned()) };
        if prefix != POSITION_PREFIX {
            self.place.handler = text;
            self.place.position = None;
            self.is_script = prefix == SCRIPT_PREFIX;
        } else if text.is_some() {
            self.place.position = text;
        }
        true
    }

    /// Whether [`CallLog::note_overflow`] was called.
    pub(crate) fn has_overflow(&self) -> bool {
        self.overflow.is_some()
    }

    /// Keeps the present place, which has this Wasm stack, for [`log_overflow`].
    pub(crate) fn note_overflow(&mut self, stack: Option<Stack>) {
        let GuestLocation { position, handler, .. } = &self.place;
        self.overflow = Some(Box::new(GuestLocation { stack, position: position.clone(), handler: handler.clone() }));
    }

    /// Ends a call that has succeeded. If it `has_stored` alarms or calls, the machine may still reject its entry for
    /// them, so the guest's location is kept for [`log_overflow`].
    pub(crate) fn succeed(self, index: u64, module: &Arc<str>, has_stored: bool) {
        let place = self.overflow.map_or(GuestLocation { position: None, ..self.place }, |place| *place);
        OVERFLOW.set(has_stored.then(|| (index, Arc::clone(module), place)));
    }

    /// Whether the call has logged as many lines as it may.
    pub(crate) fn is_full(&self) -> bool {
        self.count >= LINES_PER_CALL_MAX
    }

    /// Logs a line of the guest, unless the call has logged too many.
    pub(crate) fn write(&mut self, module: &Arc<str>, level: Level, message: &str) {
        self.count = self.count.saturating_add(1);
        if self.is_muted {
            return;
        }
        if level == Level::Error && self.has_logged_error.is_some() {
            self.has_logged_error = Some(true);
        }
        if self.count <= LINES_PER_CALL_MAX {
            let to_host_log = true;
            log(module, level, message, to_host_log);
        } else if level == Level::Error {
            self.held_error = Some(truncate_text(message, LINE_BYTES_MAX).to_owned());
        }
    }

    /// Notes that the guest is told why its call ends. If it logs an error from now on, that error shows its location
    /// better than the host could, and the host logs none.
    pub(crate) fn expect_error(&mut self) {
        self.has_logged_error = Some(false);
    }

    /// Logs what is known about a call that failed for this cause.
    pub(crate) fn log_failure(self, module: &Arc<str>, cause: &Cause) {
        if let Some(error) = &self.held_error {
            let to_host_log = true;
            log(module, Level::Error, error, to_host_log);
        }
        if matches!(cause, Cause::Module { .. } | Cause::ModuleStatus { .. } | Cause::NotYet)
            || self.has_logged_error == Some(true)
        {
            return;
        }
        self.place.log(module, cause);
    }
}

/// Logs the location of the newest call on this thread, which has succeeded, but whose entry is rejected for an alarm
/// or an outgoing call. If these have exceeded the limit on the machine's data, the location is where that happened.
/// Otherwise it is the handler.
pub fn log_overflow(cause: &Cause) {
    if let Some((index, module, place)) = OVERFLOW.take() {
        watch::after_call(index, || place.log(&module, cause));
    }
}

/// A hint to append to a cause; empty if there is none. A compiled language keeps its own stack at the bottom of the
/// guest's memory, and the engine reports an overflow of that stack as an access out of bounds.
fn likely_reason(cause: &Cause) -> &'static str {
    match cause {
        Cause::Trapped { trap: Trap::MemoryOutOfBounds, .. } => {
            " (in safe Rust: its stack is exhausted, which has 16 KiB, or 128 KiB with other crates)"
        }
        Cause::LimitReached { limit: Limit::MemoryBytes, .. } => {
            " (in Rust: with the library's feature `arena`, most freed memory is not reused during a call)"
        }
        _ => "",
    }
}

/// Counts a stack toward [`STACKS_PER_SECOND_MAX`]. Returns whether it may be written to the host's log.
fn try_count_stack() -> bool {
    let mut stacks = STACKS_THIS_SECOND.lock();
    stacks.take_if(|(since, _)| since.elapsed() >= Duration::from_secs(1));
    let (_, count) = stacks.get_or_insert_with(|| (Instant::now(), 0));
    *count = count.saturating_add(1);
    *count <= STACKS_PER_SECOND_MAX
}

/// Passes a line to the watcher, and with `to_host_log` to the host's log. There it takes one line, so that it cannot
/// look like a line of the host.
fn log(module: &Arc<str>, level: Level, message: &str, to_host_log: bool) {
    let text = printable(message);
    if to_host_log {
        let module = &**module;
        let line = || text.replace('\n', "\\n");
        match level {
            Level::Debug => {
                tracing::debug!(target: "telegraft::guest", module, "{}", truncate_text(&line(), LINE_BYTES_MAX))
            }
            Level::Info => {
                tracing::info!(target: "telegraft::guest", module, "{}", truncate_text(&line(), LINE_BYTES_MAX))
            }
            Level::Warn => {
                tracing::warn!(target: "telegraft::guest", module, "{}", truncate_text(&line(), LINE_BYTES_MAX))
            }
            Level::Error => {
                tracing::error!(target: "telegraft::guest", module, "{}", truncate_text(&line(), LINE_BYTES_MAX))
            }
        }
    }
    let level = match level {
        Level::Debug => "debug",
        Level::Info => "info",
        Level::Warn => "warn",
        Level::Error => "error",
    };
    watch::record_line(level, module, &text);
}

/// The beginning of a guest's text, with escapes for all control characters except line feeds.
fn printable(message: &str) -> String {
    let mut text = String::new();
    for character in truncate_text(message, LINE_BYTES_MAX).trim_end_matches('\n').chars() {
        if character.is_control() && character != '\n' {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text.truncate(truncate_text(&text, LINE_BYTES_MAX).len());
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_message_keeps_its_lines_and_no_other_control_character() {
        assert_eq!(printable("plain \u{e9}"), "plain \u{e9}");
        assert_eq!(printable("a\nb\r\u{1b}[2J\0\n"), "a\nb\\r\\u{1b}[2J\\u{0}");
        assert_eq!(printable(&"\u{1b}".repeat(1 << 20)).len(), LINE_BYTES_MAX);
    }

    #[test]
    fn an_instantiation_logs_only_in_an_inspection() {
        let instantiate = || CallLog::for_instantiation().write(&Arc::from("a 1"), Level::Info, "started");
        assert_eq!(watch::watch_inspection(instantiate).1.lines.len(), 1);
        let ((), seen) = watch::watch(Duration::MAX, || {
            watch::begin(1, true);
            instantiate();
        });
        assert!(seen.lines.is_empty());
    }

    #[test]
    fn an_error_after_too_many_lines_is_logged_if_the_call_fails() {
        let module = Arc::from("a 1");
        let ((), seen) = watch::watch(Duration::MAX, || {
            watch::begin(1, true);
            let mut lines = CallLog::default();
            (0..500).for_each(|number| lines.write(&module, Level::Error, &number.to_string()));
            lines.write(&module, Level::Info, "later");
            lines.log_failure(&module, &Cause::RowIdMax);
        });
        let last: Vec<_> = seen.lines.iter().skip(99).map(|line| line.text.as_str()).collect();
        assert_eq!(last, ["99", "499"]);
    }
}
