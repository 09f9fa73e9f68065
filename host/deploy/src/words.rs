//! The parts of texts for people.

use telegraft_ports::sizes::grouped;

/// Maximum number of machines that a text names.
const NAMED_MAX: usize = 10;

pub(crate) fn counted(number: u64, thing: &str) -> String {
    format!("{} {thing}{}", grouped(number), if number == 1 { "" } else { "s" })
}

pub(crate) fn short(digest: &str) -> &str {
    digest.get(..12).unwrap_or(digest)
}

/// Names machines, but only the first ones of many.
#[must_use]
pub fn some_of(names: &[String]) -> String {
    match names.split_at(names.len().min(NAMED_MAX)) {
        (all, []) => all.join(", "),
        (first, more) => format!("{} and {} more", first.join(", "), grouped(more.len() as u64)),
    }
}

/// A text from outside as a part of a line, which it cannot leave.
pub(crate) fn printable(text: &str) -> String {
    if text.chars().any(char::is_control) { format!("{text:?}") } else { text.to_owned() }
}
