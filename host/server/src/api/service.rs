//! The value that answers all services for operators. Each of them is implemented in a file of its own.

use std::sync::Arc;

use telegraft_directory::Permission;
use telegraft_wasm::Compiler;
use tonic::Request;

use super::request::parts;
use crate::{
    access::requester::Requester,
    backup::Backups,
    events::Subscriptions,
    host::state::HostState,
    machines::{Machines, named::Named},
    membership::hosts::Hosts,
    outgoing::Calls,
    refusal::Refusal,
    routing::writes::Writes,
};

/// The features that operators' calls reach.
#[derive(Clone)]
pub struct Service {
    /// This host.
    pub host: Arc<HostState>,
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Submits writes to the directory.
    pub directory: Writes,
    /// Adds, drains and removes hosts.
    pub hosts: Hosts,
    /// Checks and compiles modules.
    pub compiler: Compiler,
    /// The features that have state.
    pub features: Features,
}

impl Service {
    /// Splits a request into its caller and its message.
    pub fn open<T>(&self, request: Request<T>) -> (Requester<'_>, T) {
        let (who, timeout, message) = parts(request);
        (Requester { who, timeout, host: &self.host, directory: &self.directory }, message)
    }

    /// Finds a machine for a caller that has the permission for it.
    pub async fn named(&self, by: &Requester<'_>, permission: Permission, machine: &str) -> Result<Named, Refusal> {
        by.permit(permission, machine)?;
        self.machines.named(machine).await
    }
}

/// The features whose state the services need.
#[derive(Clone)]
pub struct Features {
    /// Begin subscriptions.
    pub subscriptions: Arc<Subscriptions>,
    /// The calls that modules make.
    pub calls: Arc<Calls>,
    /// Backups and archives.
    pub backups: Arc<Backups>,
}
