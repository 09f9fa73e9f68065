//! Compares two schemas that the same migrations have created in different orders.

use std::collections::BTreeSet;

use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_sqlite::{normalized_definition, table_parts};

use super::{
    guest_tables::{BACKFILL_TABLES, MIGRATIONS_TABLE},
    schema_changes::Schema,
    value_text::shortened,
};

/// Maximum number of differing parts that are named.
const NAMED_MAX: usize = 5;

/// The columns, constraints and options of a schema's tables, and its indexes, views and triggers, in no order.
#[derive(PartialEq, Eq)]
pub(super) struct SchemaParts(BTreeSet<String>);

impl SchemaParts {
    pub(super) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        let mut parts = BTreeSet::new();
        for (kind, name, sql) in Schema::read(conn)?.definitions() {
            // What the guest libraries keep for themselves depends on the order.
            if name == MIGRATIONS_TABLE || BACKFILL_TABLES.iter().any(|table| sql.contains(table)) {
                continue;
            }
            if kind == "table" {
                let name = name.to_ascii_lowercase();
                parts.extend(table_parts(sql).into_iter().map(|part| format!("in table {name}, {part}")));
            } else {
                parts.insert(normalized_definition(sql));
            }
        }
        Ok(Self(parts))
    }

    /// The parts that `other` lacks, for people. Empty if there are none.
    pub(super) fn describe_missing_from(&self, other: &Self) -> String {
        let missing = self.0.difference(&other.0);
        let mut named: Vec<_> = missing.clone().take(NAMED_MAX).map(|part| shortened(part)).collect();
        let unnamed_count = missing.count() - named.len();
        if unnamed_count > 0 {
            named.push(format!("and {unnamed_count} more"));
        }
        named.join("; ")
    }
}
