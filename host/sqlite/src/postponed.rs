//! The rows of text indexes whose words are written after the running statement.
//!
//! Each step of a statement pays for the statement's longest value ([`crate::cost::reach`]). An index's triggers take
//! steps for each word, so they would cost the number of a text's words times its length. Therefore, in a statement
//! with a long value, the triggers get an empty list of words. The row is noted instead, with the words that it had
//! before the statement.
//!
//! Afterward, ordinary statements with short values write the difference to the words that the row has then. That is
//! right whether the statement has succeeded, was undone, or has begun again.

use std::collections::{BTreeMap, btree_map::Entry};

use parking_lot::Mutex;
use rusqlite::hooks::PreUpdateCase;
use telegraft_guest_text::ROWS_ENDING;

/// Bytes from which no more rows are noted, and their triggers do the work. Decides results.
const BYTES_MAX: usize = 32 << 20;
/// Bytes that a row counts in addition to its texts.
const ROW_BYTES: usize = 128;

/// The name of an index, and the number of a row in it.
type Row = (String, i64);

/// The noted rows of one statement. The mutex is needed only because hooks and functions must be `Send`.
#[derive(Debug, Default)]
pub(crate) struct PostponedWords(Mutex<PostponedRows>);

#[derive(Debug, Default)]
struct PostponedRows {
    /// The row whose trigger runs next, and whether it is new.
    last: Option<(Row, bool)>,
    /// The words that the index has of each row.
    rows: BTreeMap<Row, String>,
    bytes: usize,
}

impl PostponedWords {
    /// Sees a row change; called by the hook.
    pub(crate) fn record_change(&self, table: &str, case: &PreUpdateCase) {
        let Some(index) = table.strip_suffix(ROWS_ENDING) else { return };
        self.0.lock().last = match case {
            PreUpdateCase::Insert(new) => Some(((index.to_owned(), new.get_new_row_id()), true)),
            PreUpdateCase::Delete(old) => Some(((index.to_owned(), old.get_old_row_id()), false)),
            PreUpdateCase::Update { .. } | PreUpdateCase::Unknown => None,
        };
    }

    /// Notes the row that was just added or removed with these words. Returns `false` if the row is not noted, and its
    /// trigger must write the words itself.
    pub(crate) fn note(&self, words: &str) -> bool {
        let postponed = &mut *self.0.lock();
        let Some((row, is_new)) = postponed.last.take() else { return false };
        if let Entry::Vacant(vacant) = postponed.rows.entry(row) {
            if postponed.bytes >= BYTES_MAX {
                return false;
            }
            let before = if is_new { "" } else { words };
            postponed.bytes += ROW_BYTES + vacant.key().0.len() + before.len();
            vacant.insert(before.to_owned());
        }
        true
    }

    /// Takes a noted row, with the words that its index has of it.
    pub(crate) fn pop(&self) -> Option<(Row, String)> {
        self.0.lock().rows.pop_first()
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = PostponedRows::default();
    }
}
