//! Who belongs to the cluster, and to each group. Owns the changes of both.
//!
//! | file | owns |
//! |---|---|
//! | `joining`, `join_request`, `newcomer` | how this host becomes a member; its request to another host; why it waits |
//! | `hosts` | hosts that join, drain, leave or are replaced |
//! | `members`, `moves` | the steps by which a group's members follow the directory; how many replicas move, and how fast |
//! | `group_members` | the members of any group, also of one that has no replica here |
//! | `given_up` | the promises of replicas that have left this host |
//! | `duplicates` | that a copy of a data folder stays out |
//! | `recovery` | a cluster of one host, after the majority is lost |

pub mod duplicates;
pub mod given_up;
pub mod group_members;
pub mod hosts;
mod join_request;
pub mod joining;
pub mod members;
pub mod moves;
pub mod newcomer;
pub mod recovery;
