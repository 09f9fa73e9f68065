//! Snapshots of machines. Owns when they are taken and logs are compacted (`take`), which one is offered to followers
//! (`newest`), how its files leave (`send`), and how a follower gets one (`fetch`) and the directory's modules
//! (`fetch_modules`).

pub mod compactions;
pub mod fetch;
mod fetch_modules;
pub mod newest;
pub mod send;
pub mod take;
