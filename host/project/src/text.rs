//! The parts of texts for people.

use telegraft_ports::sizes::format_count;

/// Maximum number of machines that a text names.
const NAMED_MAX: usize = 10;

/// A number with its noun: `1 replica`, `3 replicas`.
pub(crate) fn counted(number: u64, thing: &str) -> String {
    format!("{} {thing}{}", format_count(number), if number == 1 { "" } else { "s" })
}

pub(crate) fn short_digest(digest: &str) -> &str {
    digest.get(..12).unwrap_or(digest)
}

/// Names machines, but only the first ones of many.
#[must_use]
pub fn list_names(names: &[String]) -> String {
    match names.split_at(names.len().min(NAMED_MAX)) {
        (all, []) => all.join(", "),
        (first, more) => format!("{} and {} more", first.join(", "), format_count(more.len() as u64)),
    }
}

/// A text from outside, for use within a line of output. It is quoted and escaped if it has control characters, so that
/// it cannot forge further lines.
pub(crate) fn printable(text: &str) -> String {
    if text.chars().any(char::is_control) { format!("{text:?}") } else { text.to_owned() }
}
