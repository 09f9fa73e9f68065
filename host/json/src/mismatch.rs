//! Why JSON is not a message, and where.

use std::fmt;

/// Maximum number of characters of a name or a value that an error repeats.
const SHOWN_MAX: usize = 64;
/// Maximum number of steps that an error shows of the way to its place.
const STEPS_MAX: usize = 8;

/// A mistake in JSON.
#[derive(Debug)]
pub struct Mismatch {
    what: String,
    /// Names and positions in lists, the innermost first.
    place: Vec<String>,
}

impl Mismatch {
    pub(crate) fn new(what: impl fmt::Display) -> Self {
        Self { what: what.to_string(), place: Vec::new() }
    }

    /// Adds the field, key or position within which the mistake is.
    pub(crate) fn within(mut self, step: &str) -> Self {
        if self.place.len() < STEPS_MAX {
            self.place.push(shown(step));
        }
        self
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        if self.place.is_empty() {
            return Ok(());
        }
        let steps: Vec<&str> = self.place.iter().rev().map(String::as_str).collect();
        write!(f, " at `{}{}`", if steps.len() == STEPS_MAX { "…" } else { "" }, steps.join("."))
    }
}

impl std::error::Error for Mismatch {}

/// The beginning of a text, with control characters escaped.
pub(crate) fn shown(text: &str) -> String {
    let mut letters = text.chars();
    let beginning: String = letters.by_ref().take(SHOWN_MAX).collect();
    format!("{}{}", beginning.escape_debug(), if letters.next().is_some() { "…" } else { "" })
}
