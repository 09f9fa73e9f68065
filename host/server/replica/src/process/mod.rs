//! Replicas in this process. Owns how their `threads` are started, and which machine has crashed this process (`blame`)
//! or earlier ones (`crashes`).

pub mod blame;
pub mod crashes;
pub mod large;
pub mod threads;
