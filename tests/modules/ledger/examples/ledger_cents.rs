//! The second version, whose amounts are cents.

use guest_ledger::{CENTS, ENTRIES};

guest_ledger::export_version!(name: "cents", euro: 100, migrations: [ENTRIES, CENTS]);
