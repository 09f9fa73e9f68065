//! A running host. This crate starts and stops it (`lifecycle`, `port_server`, `shutdown`), and wires the crates in the folders below
//! it, which are its layers and its `features`. ARCHITECTURE.md has a picture of them. `log_filter` knows their
//! released names.
//!
//! There are two kinds of failure. A *refusal* is the answer to one call; it has a typed cause, and only the API
//! returns it as a gRPC status. A *fault* of the disk, the machine or a thread stops the host.

#![deny(unsafe_code)]

mod data_folder;
mod features;
mod lifecycle;
mod log_filter;
mod port_server;
mod shutdown;

pub use telegraft_server_access::jwt::{Keys as JwtKeys, UnverifiedJwt as ClaimedByJwt};
pub use telegraft_server_authorities::setup::SetupMistake;
pub use telegraft_server_base::telemetry::{recent::RecentLines, stderr::stderr_for_log};
pub use telegraft_server_cluster::{
    membership::{joining::Restart, recovery},
    modules::signature,
};
pub use telegraft_server_member::peers::wire;
pub use telegraft_server_outside::forms::webhook_urls;
pub use telegraft_server_signin as sign_in;
pub use telegraft_server_transport::listen::Remote;

pub use self::{lifecycle::serve, log_filter::with_present_targets};
