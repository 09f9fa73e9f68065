//! The first version, whose amounts are euros.

use guest_ledger::ENTRIES;

guest_ledger::export_version!(name: "first", euro: 1, migrations: [ENTRIES]);
