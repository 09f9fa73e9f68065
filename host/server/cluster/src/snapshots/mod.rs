//! Snapshots of machines. Owns when they are taken and logs are compacted (`take`), when they are checked (`check`),
//! and how their files leave (`send`).

pub mod check;
pub mod send;
pub mod take;
