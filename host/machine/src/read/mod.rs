//! Reads, which run concurrently with apply, and what the host asks about a machine.

pub(crate) mod calls;
pub(crate) mod export;
mod files;
mod imports;
pub(crate) mod indexes;
pub(crate) mod live;
pub(crate) mod live_reads;
mod live_table;
mod modules;
pub(crate) mod reader;
pub(crate) mod retries;
pub(crate) mod select;
mod settings;
pub(crate) mod short;
pub(crate) mod subscription;
