//! A row of the table `changes`, and its form in responses.

use telegraft_guest::{Failure, Query, params};

use crate::{key_range::KeyRange, proto::KeyValue};

/// The columns that a statement selects for a [`Change`].
pub(crate) const COLUMNS: &str = "id, revision, create_revision, version, lease, previous_id, key";

/// The value of a row of `changes`, as an SQL expression.
pub(crate) const VALUE: &str = "(SELECT value FROM contents WHERE change_id = id)";

telegraft_guest::row! {
    /// A put or a deletion of one key, without its value.
    pub struct Change {
        pub id: i64,
        pub revision: i64,
        pub create_revision: i64,
        pub version: i64,
        pub lease: i64,
        pub previous_id: Option<i64>,
        pub key: Vec<u8>,
    }
}

impl Change {
    pub fn load(query: &Query<'_>, id: i64) -> Result<Self, Failure> {
        query.query_one(&format!("SELECT {COLUMNS} FROM changes WHERE id = ?1"), params![id])
    }

    /// The puts that are in effect now, in the order of their keys.
    pub fn load_current(query: &Query<'_>, range: KeyRange<'_>) -> Result<Vec<Self>, Failure> {
        let sql = format!("SELECT {COLUMNS} FROM {} ORDER BY key", current_rows(range));
        query.query_as(&sql, params![range.key, range.end])
    }

    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }

    pub fn load_value(&self, query: &Query<'_>) -> Result<Vec<u8>, Failure> {
        if self.is_deletion() {
            return Ok(Vec::new());
        }
        let (value,) = query.query_one("SELECT value FROM contents WHERE change_id = ?1", params![self.id])?;
        Ok(value)
    }

    pub fn with_value(self, query: &Query<'_>) -> Result<KeyValue, Failure> {
        let value = self.load_value(query)?;
        Ok(KeyValue { value, ..self.without_value() })
    }

    pub fn without_value(self) -> KeyValue {
        KeyValue {
            key: self.key,
            create_revision: self.create_revision,
            mod_revision: self.revision,
            version: self.version,
            value: Vec::new(),
            lease: self.lease,
        }
    }
}

/// What follows FROM to select the puts that are in effect now. The parameters ?1 and ?2 are the range's.
pub(crate) fn current_rows(range: KeyRange<'_>) -> String {
    format!("changes INDEXED BY current_by_key WHERE {} AND end_revision IS NULL", range.condition())
}

/// What follows FROM to select the puts that a lease holds. The parameter ?1 is the lease's id.
pub(crate) const LEASED_ROWS: &str =
    "changes INDEXED BY current_by_lease WHERE lease = ?1 AND lease != 0 AND end_revision IS NULL";
