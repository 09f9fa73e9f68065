//! Checks of a request before the store is accessed: sizes and characters.

use telegraft_guest::Failure;

/// Maximum characters (Unicode scalar values) of a user's name.
pub const NAME_CHARACTERS_MAX: usize = 64;
/// Maximum characters (Unicode scalar values) of a chat's title.
pub const TITLE_CHARACTERS_MAX: usize = 128;
/// Maximum bytes of a message, in UTF-8.
pub const CONTENT_BYTES_MAX: usize = 4_096;
/// Maximum span of a rule or a reminder, so that times stay far within SQLite's integers.
const DAYS_MAX: u64 = 3_650;

/// Checks a name or title: 1 to `max` characters, no control characters, no white space at either
/// end (names that look the same must not belong to two users).
///
/// # Errors
///
/// INVALID_ARGUMENT, with the violated rule.
pub fn check_label(field: &str, text: &str, max: usize) -> Result<(), Failure> {
    let characters = text.chars().count();
    let message = if characters == 0 {
        format!("{field} is empty: it must have 1 to {max} characters")
    } else if characters > max {
        format!("{field} has {characters} characters: it may have 1 to {max}")
    } else if text.chars().any(char::is_control) {
        format!("{field} has a control character in it (a line break, a tab and the like)")
    } else if text.trim().len() != text.len() {
        format!("{field} begins or ends with white space")
    } else {
        return Ok(());
    };
    Err(Failure::invalid_argument(message))
}

/// Checks a message's content: 1 to 4,096 bytes.
///
/// # Errors
///
/// INVALID_ARGUMENT, with the violated rule.
pub fn check_content(text: &str) -> Result<(), Failure> {
    match text.len() {
        0 => Err(Failure::invalid_argument(format!("content is empty: it must have 1 to {CONTENT_BYTES_MAX} bytes"))),
        1..=CONTENT_BYTES_MAX => Ok(()),
        bytes => {
            Err(Failure::invalid_argument(format!("content has {bytes} bytes: it may have 1 to {CONTENT_BYTES_MAX}")))
        }
    }
}

/// Checks a span of time, which may be 0.
///
/// # Errors
///
/// INVALID_ARGUMENT if it is longer than [`DAYS_MAX`].
pub fn check_time_span(what: &str, span_us: u64) -> Result<(), Failure> {
    if span_us <= DAYS_MAX * 86_400_000_000 {
        return Ok(());
    }
    Err(Failure::invalid_argument(format!("{what} is {span_us} microseconds: it may be at most {DAYS_MAX} days")))
}
