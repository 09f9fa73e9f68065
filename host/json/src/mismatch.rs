//! Why JSON is not a message, and where.

use std::fmt;

/// Maximum number of characters of a name or a value that an error repeats.
const EXCERPT_CHARS_MAX: usize = 64;
/// Maximum number of steps that an error shows of the way to its place.
const STEPS_MAX: usize = 8;

/// A mistake in JSON.
#[derive(Debug)]
pub struct Mismatch {
    problem: String,
    /// Names and positions in lists, the innermost first.
    path: Vec<String>,
}

impl Mismatch {
    pub(crate) fn new(what: impl fmt::Display) -> Self {
        Self { problem: what.to_string(), path: Vec::new() }
    }

    /// Adds the field, key or position within which the mistake is.
    pub(crate) fn within(mut self, step: &str) -> Self {
        if self.path.len() < STEPS_MAX {
            self.path.push(excerpt(step));
        }
        self
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.problem)?;
        if self.path.is_empty() {
            return Ok(());
        }
        let steps: Vec<&str> = self.path.iter().rev().map(String::as_str).collect();
        write!(f, " at `{}{}`", if steps.len() == STEPS_MAX { "…" } else { "" }, steps.join("."))
    }
}

impl std::error::Error for Mismatch {}

/// The beginning of a text, with control characters escaped.
pub(crate) fn excerpt(text: &str) -> String {
    let mut letters = text.chars();
    let beginning: String = letters.by_ref().take(EXCERPT_CHARS_MAX).collect();
    format!("{}{}", beginning.escape_debug(), if letters.next().is_some() { "…" } else { "" })
}
