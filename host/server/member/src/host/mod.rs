//! This host as a whole.
//!
//! | file | owns |
//! |---|---|
//! | `state` | `HostState`, which the layers above share |
//! | `directory`, `confirmations` | this host's copy of the directory's state, and when it was last known to be current |
//! | `condition`, `leading` | what hosts tell each other: clocks and disk space; how much this one leads, and whether it should |
//! | `delays` | what is overdue or slow here, and whether other hosts would lead better |
//! | `unstarted` | the replicas that it keeps failing to start |
//! | `hints` | where to forward the calls of machines that have no replica here |
//! | `outsiders` | processes that call this host, and are no members |

pub mod condition;
pub mod confirmations;
pub mod delays;
mod directory;
pub mod hints;
pub mod leading;
mod outsiders;
pub mod state;
mod unstarted;
