//! The keys that a request selects with its fields `key` and `range_end`.

/// A selection of keys. Keys are ordered by their bytes, in Rust as in SQLite.
#[derive(Clone, Copy)]
pub(crate) struct KeyRange<'a> {
    pub key: &'a [u8],
    /// Empty for only `key`, a zero byte for no upper bound, and otherwise the first key after the range.
    pub end: &'a [u8],
}

impl<'a> KeyRange<'a> {
    pub fn new(key: &'a [u8], end: &'a [u8]) -> Self {
        Self { key, end }
    }

    pub fn contains(self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }

    /// Whether no key can be in the range.
    pub fn is_empty(self) -> bool {
        !self.contains(self.key)
    }

    /// A condition on the column `key`, for a statement whose parameters ?1 and ?2 are `key` and `end`.
    pub fn condition(self) -> &'static str {
        // Each form names ?2, so that the statement always has the same number of parameters.
        match self.end {
            [] => "key = ?1 AND ?2 NOT NULL",
            [0] => "key >= ?1 AND ?2 NOT NULL",
            _ => "key >= ?1 AND key < ?2",
        }
    }
}
