//! The *guard*: a `'` before a text in CSV. It keeps a spreadsheet from evaluating the text as a formula. In a column
//! of numbers or dates, it marks a value that really is a text. A text that looks guarded already gets a second guard,
//! so a reader can always remove exactly one.

use crate::{dates, value::Kind};

/// Whether a spreadsheet may compute this text, which quotes do not prevent. A sign with at most a number is harmless.
#[must_use]
pub fn is_formula(text: &str) -> bool {
    let mut letters = text.trim_start_matches(|letter: char| letter.is_whitespace() || letter.is_control()).chars();
    match letters.next() {
        // Some programs take the full-width forms too.
        Some('=' | '@' | '＝' | '＠' | '＋' | '－') => true,
        Some('+' | '-') => !letters.all(|letter| letter.is_ascii_digit() || letter == '.'),
        _ => false,
    }
}

/// Whether a text is out of place in a column of this kind, so that a reader would refuse or convert it.
pub(crate) fn is_unusual(kind: Kind, text: &str) -> bool {
    !(kind.takes_texts() || kind == Kind::Date && dates::is_iso(text) && !text.ends_with(' '))
}

/// Whether a text gets a guard.
pub(crate) fn is_needed(kind: Kind, text: &str) -> bool {
    is_unusual(kind, text) || is_formula(text.trim_start_matches('\''))
}

/// The text without its guard. `None` if it has no guard, as when a leading `'` belongs to the text.
pub(crate) fn strip(kind: Kind, text: &str) -> Option<&str> {
    text.strip_prefix('\'').filter(|rest| !kind.takes_texts() || is_needed(kind, rest))
}
