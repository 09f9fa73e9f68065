//! The third version, in which a merge has put a new migration before that of the second version.

use guest_ledger::{CENTS, ENTRIES, KINDS};

guest_ledger::export_version!(name: "merged", euro: 100, migrations: [ENTRIES, KINDS, CENTS]);
