//! The text of a line in the history. Values in the text stay typed, so that a program that shows the line can format
//! them, and no program has to parse text.
//!
//! The column `detail` of `_telegraft_history` has plain text if there are no values, and otherwise the parts as JSON:
//! `[{"words":"rows from "},{"count":100000},{"words":" to "},{"count":5}]`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A part of a [`Detail`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// Plain text.
    Words(String),
    /// A count.
    Count(u64),
    /// A size in bytes.
    Bytes(u64),
    /// A module's digest, in hexadecimal.
    Digest(String),
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::Words(text) | Part::Digest(text) => f.write_str(text),
            Part::Count(number) | Part::Bytes(number) => number.fmt(f),
        }
    }
}

/// The text of a line in the history, part by part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detail(pub Vec<Part>);

/// The words that begin the part which says how a rollback has treated the data.
const ROLLBACK_DATA_PREFIX: &str = ": data ";

impl Detail {
    /// How a rollback has treated the data, such as `downgraded`. `None` if no part was made by `rollback_data_part`.
    ///
    /// The value is stored as words, and must stay so, because the history is part of the replicated state.
    pub fn rollback_data(&self) -> Option<&str> {
        self.0.iter().find_map(|part| match part {
            Part::Words(text) => text.strip_prefix(ROLLBACK_DATA_PREFIX),
            _ => None,
        })
    }

    /// Joins items with commas.
    pub(crate) fn list(items: impl IntoIterator<Item = Vec<Part>>) -> Detail {
        let items: Vec<_> = items.into_iter().collect();
        Detail(items.join(&words(", ")))
    }

    /// Parses a value of the column `detail`.
    pub(crate) fn read(column: &str) -> Detail {
        serde_json::from_str(column).map_or_else(|_| Detail::from(column), Detail)
    }

    /// Formats the text for the column `detail`.
    pub(crate) fn write(&self) -> String {
        let parts = if let [Part::Words(_)] = self.0.as_slice() { None } else { serde_json::to_string(&self.0).ok() };
        parts.unwrap_or_else(|| self.to_string())
    }
}

/// A part of plain text.
pub(crate) fn words(text: impl Into<String>) -> Part {
    Part::Words(text.into())
}

/// The part that says how a rollback has treated the data. [`Detail::rollback_data`] reads it back.
pub(crate) fn rollback_data_part(data: &str) -> Part {
    words(format!("{ROLLBACK_DATA_PREFIX}{data}"))
}

impl<T: Into<String>> From<T> for Detail {
    fn from(text: T) -> Detail {
        Detail(vec![words(text)])
    }
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| part.fmt(f))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_values_in_the_column_and_words_are_as_they_are() {
        let change = |name: &str| vec![words(name), Part::Count(1_000), words(" to "), Part::Bytes(1 << 20)];
        let detail = Detail::list([change("a from "), change("b from ")]);
        assert_eq!(detail.to_string(), "a from 1000 to 1048576, b from 1000 to 1048576");
        assert_eq!(Detail::read(&detail.write()), detail);
        for text in ["", "no downgrade", "rows from 1 to 2", "[1] is no part"] {
            assert_eq!(Detail::from(text).write(), text);
            assert_eq!(Detail::read(text), Detail::from(text));
        }
    }

    #[test]
    fn the_data_of_a_rollback_is_read_back_from_the_column() {
        let detail = Detail(vec![words("from chat "), rollback_data_part("kept-state"), words(", by rollout 2")]);
        assert_eq!(detail.to_string(), "from chat : data kept-state, by rollout 2");
        assert_eq!(Detail::read(&detail.write()).rollback_data(), Some("kept-state"));
        assert_eq!(Detail::from("no downgrade").rollback_data(), None);
    }
}
