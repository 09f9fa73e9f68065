//! Snapshots of machines. Owns when they are taken and logs are compacted (`take`), when they are checked (`scrubber`),
//! and how their files leave (`send`).

pub mod scrubber;
pub mod send;
pub mod take;
