//! The fourth version, whose last migration deletes rows.

use guest_ledger::{CENTS, ENTRIES, KINDS, PURGE};

guest_ledger::export_version!(name: "lossy", euro: 100, migrations: [ENTRIES, KINDS, CENTS, PURGE]);
