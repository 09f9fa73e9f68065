//! [`Model`]: the rows that a machine has had at each index of its log.

use std::collections::BTreeMap;

/// The values of the key-value module, by key.
pub type Rows = BTreeMap<String, Vec<u8>>;

/// The acknowledged writes of one log. A copy of the cluster gets a copy of the model.
#[derive(Clone, Default)]
pub struct Model {
    /// The key and its new value, by index. A deletion has no value.
    writes: BTreeMap<u64, (String, Option<Vec<u8>>)>,
}

impl Model {
    pub fn record(&mut self, index: u64, key: String, value: Option<Vec<u8>>) {
        self.writes.insert(index, (key, value));
    }

    /// The index of the newest write.
    pub fn last_index(&self) -> u64 {
        self.writes.keys().next_back().copied().unwrap_or(0)
    }

    /// The rows after the entry at `index`. `None` before the first write, where the machine may have no module.
    pub fn rows_at(&self, index: u64) -> Option<Rows> {
        self.writes.range(..=index).next()?;
        let mut rows = Rows::new();
        for (key, value) in self.writes.range(..=index).map(|(_, write)| write) {
            match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
        }
        Some(rows)
    }
}
