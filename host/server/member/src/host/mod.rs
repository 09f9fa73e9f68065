//! This host as a whole.
//!
//! | file | owns |
//! |---|---|
//! | `state` | `HostState`, which the layers above share |
//! | `directory`, `confirmations` | this host's copy of the directory's state, and when it was last known to be current |
//! | `condition`, `leading` | what hosts tell each other: clocks and disk space; how much this one leads, and whether it should |
//! | `delays` | what is overdue or slow here, and whether other hosts would lead better |
//! | `findings` | the replicas and hosts that it has seen failing |
//! | `hints` | where to forward the calls of machines that have no replica here |
//! | `outsiders` | processes that call this host, and are no members |
//! | `removal` | what this host tells its operator once it is no member any more |

pub mod condition;
pub mod confirmations;
pub mod delays;
mod directory;
mod findings;
pub mod hints;
pub mod leading;
mod outsiders;
mod removal;
pub mod state;
