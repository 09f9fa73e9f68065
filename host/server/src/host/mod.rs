//! This host as a whole. Owns who it is, its data folder, and its condition.
//!
//! | file | owns |
//! |---|---|
//! | `state`, `directory`, `confirmations` | what all features share; this host's copy of the directory's state, and when it was last known to be current |
//! | `identity`, `folder_lock`, `migration` | the data folder: whose it is, its lock, and its conversion from release 21d23c1 |
//! | `condition`, `clock`, `space`, `disk` | the condition that hosts tell each other: clocks and disk space; diagnosis of the disk |
//! | `outsiders` | processes that call this host, and are no members |
//! | `checks`, `troubles` | whether this host should get requests; its problems, for operators |

pub mod checks;
pub mod clock;
pub mod condition;
pub mod confirmations;
mod directory;
pub mod disk;
pub mod files;
pub mod folder_lock;
pub mod identity;
pub mod migration;
pub mod outsiders;
pub mod space;
pub mod state;
pub mod troubles;
