//! Snapshots of machines. Owns when they are taken and logs are compacted (`take`), and how their files leave (`send`).

pub mod send;
pub mod take;
