//! Finds the column that a name in a file means.

use super::{
    errors::{BadInput, excerpt},
    options::Options,
};
use crate::value::Column;

/// What a name means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameMeaning {
    /// The column with this index.
    Column(usize),
    /// A column that is generated, or that the user leaves out.
    LeftOut,
    Unknown,
}

/// A name without letter case, spaces and the signs between words.
fn folded(name: &str) -> String {
    let is_kept = |letter: &char| !letter.is_whitespace() && !matches!(letter, '_' | '-' | '\u{feff}' | '\u{200b}');
    name.chars().filter(is_kept).flat_map(char::to_lowercase).collect()
}

/// Whether two names differ at most in letter case, spaces and the signs between words.
pub(super) fn are_alike(one: &str, other: &str) -> bool {
    folded(one) == folded(other)
}

/// The index of the column that a name means. Tries an exact match, then one that ignores case, and then one that also
/// ignores spaces, `_` and `-`. A rule counts only if exactly one column matches by it.
pub(super) fn find(columns: &[Column], name: &str) -> Option<usize> {
    let only = |is_meant: &dyn Fn(&str) -> bool| {
        let mut matching = columns.iter().enumerate().filter(|(_, column)| is_meant(&column.name));
        match (matching.next(), matching.next()) {
            (Some((index, _)), None) => Some(index),
            _ => None,
        }
    };
    only(&|own| own == name).or_else(|| only(&|own| own.eq_ignore_ascii_case(name.trim()))).or_else(|| {
        let name = folded(name);
        only(&|own| !name.is_empty() && folded(own) == name)
    })
}

/// What a name in a file means, after the user's renames.
pub(super) fn meaning(columns: &[Column], options: &Options, name: &str) -> NameMeaning {
    let name = match options.renames.iter().find(|(from, _)| are_alike(from, name)) {
        Some((_, to)) if to.is_empty() => return NameMeaning::LeftOut,
        Some((_, to)) => to,
        None => name,
    };
    match find(columns, name) {
        Some(index) if columns[index].is_generated => NameMeaning::LeftOut,
        Some(index) => NameMeaning::Column(index),
        None => NameMeaning::Unknown,
    }
}

/// The names of the columns that a file can fill, for a message.
pub(super) fn column_list(columns: &[Column]) -> String {
    let names = columns.iter().filter(|column| !column.is_generated);
    names.map(|column| column.name.escape_debug().to_string()).collect::<Vec<_>>().join(", ")
}

/// The problem of a name that means no column.
pub(super) fn unknown_column_error(columns: &[Column], name: &str) -> Box<BadInput> {
    BadInput::new(
        format!("the table has no column {}; it has {}", excerpt(name), column_list(columns)),
        "name its column with --column 'NAME=COLUMN', or leave it out with --column 'NAME='",
    )
}
