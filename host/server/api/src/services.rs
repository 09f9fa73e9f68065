//! [`Services`]: the parts of the host that the API is built from.

use std::sync::Arc;

use telegraft_server_access::guard::Guard;
use telegraft_server_cluster::{machines::Machines, membership::hosts::Hosts};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    messages::roster::Roster, routing::writes::WriteRouter, snapshots::fetch::SnapshotFetcher,
};
use telegraft_wasm::Compiler;

use crate::{front::relayed_calls::RelayedCalls, service::Features};

/// The parts of the host that the services use. They answer other hosts themselves (`peer`).
#[derive(Clone)]
pub struct Services {
    /// This host.
    pub host: Arc<HostState>,
    /// Checks the calls of clients.
    pub guard: Guard,
    /// The other hosts.
    pub roster: Roster,
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Adds, drains and removes hosts.
    pub hosts: Hosts,
    /// Submits writes to the directory.
    pub directory: WriteRouter,
    /// The features that have state.
    pub features: Features,
    /// Checks and compiles modules.
    pub compiler: Compiler,
    /// Answers the calls that other hosts forward.
    pub relayed_calls: RelayedCalls,
    /// Fetches snapshots from other hosts.
    pub fetches: SnapshotFetcher,
}
