//! This host as a whole.
//!
//! | file | owns |
//! |---|---|
//! | `state` | `HostState`, which the layers above share |
//! | `directory`, `confirmations` | this host's copy of the directory's state, and when it was last known to be current |
//! | `condition`, `leading` | what hosts tell each other: clocks and disk space; how much this one leads, and whether it should |
//! | `delays` | what is overdue or slow here, and whether other hosts would lead better |
//! | `live_settings` | its own settings, completed with those that the cluster stores |
//! | `shared_keys`, `fingerprints` | the configuration that must be equal on all hosts, and its comparison |
//! | `memory`, `trace_export` | when memory is measured, and when spans are sent |
//! | `backups`, `authorities` | what other hosts hear of its location of backups, and of its CAs |
//! | `findings` | the replicas and hosts that it has seen failing |
//! | `hints` | where to forward the calls of machines that have no replica here |
//! | `outsiders` | processes that call this host, and are no members |
//! | `removal` | what this host tells its operator once it is no member any more |

pub mod authorities;
pub mod backups;
pub mod condition;
pub mod confirmations;
pub mod delays;
mod directory;
mod findings;
pub mod fingerprints;
pub mod hints;
pub mod leading;
pub mod live_settings;
pub(crate) mod memory;
mod outsiders;
mod removal;
pub mod shared_keys;
pub mod state;
pub(crate) mod trace_export;
