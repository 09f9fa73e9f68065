//! Carries out checked calls. Owns where a call runs: a write on the leader, a read on this host.
//!
//! | file | owns |
//! |---|---|
//! | `writes`, `forward` | the life of a write; the stream that takes it to the leader |
//! | `reads`, `remote_reads` | the threads for reads; reads that another host answers during an upgrade |
//! | `halts` | tells the host that it has calls to forward, because a replica is halted |
//! | `deadline` | the deadline of a call |

pub mod deadline;
pub mod forward;
pub(crate) mod halts;
pub mod reads;
mod remote_reads;
pub mod writes;
