//! The Raft groups of this host: how a group starts, its tasks, the queues between them, and the choice of the next
//! leader. This room does not know clients: it sends answers to the other end of a queue.

pub mod apply;
pub mod groups;
pub mod inbox;
pub mod log;
pub mod open;
pub mod pool;
mod queue;
pub mod reader;
pub mod start;
pub mod successor;
pub mod tasks;
pub mod ticks;
pub mod turn;
