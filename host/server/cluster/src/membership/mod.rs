//! Who belongs to the cluster. Owns the changes of that.
//!
//! | file | owns |
//! |---|---|
//! | `joining`, `join_request`, `newcomer` | how this host becomes a member; its request to another host; why it waits |
//! | `enrollment` | what joining needs of a host with managed certificates |
//! | `hosts` | hosts that join, drain, leave or are replaced |
//! | `successor`, `claims` | how a damaged host asks to be replaced; whether the cluster does that without an operator |
//! | `displaced_folder` | that a host stops when another folder takes the place of its data folder |
//! | `duplicates` | that a copy of a data folder stays out |
//! | `migration` | the conversion of a data folder from release 21d23c1 |
//! | `own_record` | that the directory has this host's addresses and release |
//! | `recovery`, `recovery_end` | a cluster of one host, after the majority is lost; the removal of the others |

mod claims;
pub mod displaced_folder;
pub mod duplicates;
pub mod enrollment;
pub mod hosts;
mod join_request;
pub mod joining;
pub mod migration;
pub mod newcomer;
pub mod own_record;
pub mod recovery;
pub mod recovery_end;
pub mod successor;
