//! What the user says about a file.

use super::lines::Encoding;
use crate::{dates::DateOrder, numbers::Decimal};

/// How to read a file. The default decides nothing that is ambiguous.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The encoding, unless the file shows it.
    pub encoding: Encoding,
    /// The character between the values of CSV. Otherwise the header shows it.
    pub delimiter: Option<char>,
    /// How its values have delimiters and line ends in them. Otherwise in quotes, unless the file may mean something
    /// else.
    pub quoting: Option<QuotingRules>,
    /// Whether CSV has no header, and the table's columns in their order.
    pub lacks_header: bool,
    /// Names in the file, each with its column, or with an empty name if its values are left out.
    pub renames: Vec<(String, String)>,
    /// The decimal sign.
    pub decimal: Option<Decimal>,
    /// How to read the dates of the column with this name, or of all others.
    pub dates: Vec<(Option<String>, DateOrder)>,
    /// Texts that stand for NULL.
    pub nulls: Vec<String>,
    /// What to do with a `'` in CSV that may be the guard of an export.
    pub guards: Option<Guards>,
    /// Whether a number is taken that a spreadsheet has rounded, or that has more digits than a real.
    pub allows_rounded: bool,
    /// Whether a record may end early. The missing values count as empty.
    pub allows_short_rows: bool,
    /// Whether values are taken as they are written, whatever their columns are meant to hold.
    pub is_exact: bool,
}

/// What happens to a leading `'` that an export would have added. No file shows whether an export did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guards {
    /// It is removed.
    Remove,
    /// It is a part of the text.
    Keep,
}

/// How the values of CSV have delimiters and line ends in them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotingRules {
    /// Whether a value may be in quotes.
    pub has_quotes: bool,
    /// Whether a backslash begins an escape, as in what PostgreSQL and MySQL write.
    pub has_escapes: bool,
}

impl Default for QuotingRules {
    /// That of RFC 4180.
    fn default() -> Self {
        Self { has_quotes: true, has_escapes: false }
    }
}
