//! Snapshots: a machine's whole state, in files or as bytes, and its restoration on another replica.

pub mod backup;
pub mod files;
pub(crate) mod format;
pub(crate) mod restore;
pub mod segment;
