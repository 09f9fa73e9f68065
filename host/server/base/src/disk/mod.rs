//! The disk of the data folder. Owns the levels of its free `space`, its `diagnosis` after a fault, and how small
//! `files` are replaced.

pub mod diagnosis;
pub mod files;
pub mod space;

/// The folder of the log, within the data folder.
pub const LOG_FOLDER: &str = "log";
/// The folder of the machines, within the data folder. Each machine has a folder in it, named after its group's number.
pub const MACHINES_FOLDER: &str = "machines";
