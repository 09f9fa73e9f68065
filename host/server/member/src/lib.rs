//! This host as a member of its cluster: who it is, what it knows of the other hosts, and how it calls them. Knows no
//! replica.
//!
//! | module | owns |
//! |---|---|
//! | `folder` | whose the data folder is, and its lock |
//! | `clock` | this host's clock, compared with the others |
//! | `peers` | what is known of each other host, and the queues and frames of Raft messages |
//! | `host` | `HostState`: settings, the copy of the directory, and the condition that hosts tell each other |
//! | `calling` | connections and calls to the other hosts |

#![deny(unsafe_code)]

pub mod calling;
pub mod clock;
pub mod folder;
pub mod host;
pub mod peers;
