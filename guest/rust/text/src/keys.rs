//! The keys of an index: the distinct words of each row.

use std::collections::BTreeSet;

use crate::tokens::quote;

/// What follows an index's name in that of the table with its rows.
pub const ROWS_ENDING: &str = "_rows";
/// Maximum number of a row's keys. Replacing them all takes less than half of the default limit of steps.
const KEYS_MAX: usize = 30_000;
/// Maximum bytes of a row's words. With the row's key they fit into a value of the default limit.
const WORDS_BYTES_MAX: usize = (1 << 20) - (16 << 10);
/// Maximum bytes of the keys that one statement changes. Steps cost more from 2 KiB on.
const LIST_BYTES_MAX: usize = 1_900;

/// Each word once.
pub(crate) fn distinct_words(words: &str) -> BTreeSet<&str> {
    words.split_ascii_whitespace().collect()
}

/// A JSON array. No word has a character that JSON escapes.
pub(crate) fn json_array(keys: &[&str]) -> String {
    if keys.is_empty() { "[]".to_owned() } else { format!("[\"{}\"]", keys.join("\",\"")) }
}

/// The length of the longest prefix of a row's words that stays within [`KEYS_MAX`] distinct words and
/// [`WORDS_BYTES_MAX`]. Only that prefix is indexed.
pub(crate) fn indexed_bytes(words: &str) -> usize {
    if words.len() <= KEYS_MAX {
        return words.len();
    }
    let mut keys = BTreeSet::new();
    let mut bytes = 0;
    for word in words.split_inclusive(' ') {
        keys.extend(word.split_ascii_whitespace());
        if keys.len() > KEYS_MAX || bytes + word.len() > WORDS_BYTES_MAX {
            break;
        }
        bytes += word.len();
    }
    bytes
}

/// The statement that reads the words of an index's row `?1`.
#[must_use]
pub fn words_of_row(index: &str) -> String {
    format!("SELECT text_words FROM {} WHERE text_row = ?1", quote(&format!("{index}{ROWS_ENDING}")))
}

/// The statements that do the work of an index's triggers for its row `?1`, whose words have changed. Each must run for
/// each of its values for `?2`, which are short.
#[must_use]
pub fn changes_of_keys(index: &str, before: &str, after: &str) -> [(String, Vec<String>); 2] {
    let words = quote(&format!("{index}_words"));
    let before = distinct_words(before);
    let after = distinct_words(after);
    let removal = format!("DELETE FROM {words} WHERE word IN (SELECT value FROM json_each(?2)) AND text_row = ?1");
    let addition = format!("INSERT INTO {words} SELECT value, ?1 FROM json_each(?2)");
    [
        (removal, chunked_json_arrays(before.difference(&after).copied())),
        (addition, chunked_json_arrays(after.difference(&before).copied())),
    ]
}

/// Splits keys into JSON arrays of about [`LIST_BYTES_MAX`] bytes at most.
fn chunked_json_arrays<'k>(keys: impl Iterator<Item = &'k str>) -> Vec<String> {
    let mut lists = Vec::new();
    let mut next = Vec::new();
    let mut bytes = 0;
    for key in keys {
        let more = key.len() + "\"\",".len();
        if bytes + more > LIST_BYTES_MAX {
            lists.push(json_array(&std::mem::take(&mut next)));
            bytes = 0;
        }
        next.push(key);
        bytes += more;
    }
    lists.extend((!next.is_empty()).then(|| json_array(&next)));
    lists
}
