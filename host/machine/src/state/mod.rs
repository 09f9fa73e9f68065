//! The machine's state: the host's own tables, and the parts of them that are kept in memory.

pub(crate) mod active;
pub(crate) mod attempts;
pub(crate) mod calls;
pub(crate) mod clients;
pub(crate) mod connections;
pub(crate) mod detail;
pub(crate) mod fence;
pub(crate) mod files;
pub(crate) mod first_attempts;
pub(crate) mod history;
pub(crate) mod keeper;
pub(crate) mod kept_files;
pub(crate) mod limits;
pub(crate) mod live;
pub(crate) mod marks;
pub(crate) mod module_needs;
pub(crate) mod pending_work;
pub(crate) mod published;
mod queue;
pub(crate) mod receipts;
pub(crate) mod record;
pub(crate) mod schema;
pub(crate) mod session_request;
pub(crate) mod sessions;
pub(crate) mod settings;
