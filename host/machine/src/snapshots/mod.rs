//! Snapshots: a machine's whole state, in files, and its restoration on another replica.

pub(crate) mod arrival;
pub mod backup;
pub(crate) mod check;
pub mod cluster_backup;
pub mod cluster_writer;
pub(crate) mod compact;
mod damaged_folder;
pub mod files;
pub(crate) mod images;
mod missing;
pub(crate) mod restore;
pub mod segment;
pub(crate) mod staged;
pub(crate) mod take;
