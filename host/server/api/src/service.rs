//! The value that answers all services for operators. Each of them is implemented in a file of its own.

use std::sync::Arc;

use telegraft_directory::Permission;
use telegraft_server_authorities::{AuthorityStore, requests::AuthorityRequests};
use telegraft_server_backups::CurrentBackups;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_calls::Calls;
use telegraft_server_cluster::{
    machines::{Machines, resolved::ResolvedMachine},
    membership::hosts::Hosts,
    requester::Requester,
};
use telegraft_server_deployments::Deployments;
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_files::Files;
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::writes::WriteRouter;
use telegraft_server_signin::SignIn;
use telegraft_wasm::Compiler;
use tonic::Request;

use crate::{codec::metadata::CONSISTENCY, request::parts};

/// The features that operators' calls reach.
#[derive(Clone)]
pub struct Service {
    /// This host.
    pub host: Arc<HostState>,
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Submits writes to the directory.
    pub directory: WriteRouter,
    /// Adds, drains and removes hosts.
    pub hosts: Hosts,
    /// Checks and compiles modules.
    pub compiler: Compiler,
    /// The features that have state.
    pub features: Features,
    /// Whether this host belongs to `telegraft dev`.
    pub has_test_users: bool,
}

impl Service {
    /// Splits a request into its caller and its message.
    pub fn split_request<T>(&self, request: Request<T>) -> (Requester<'_>, T) {
        let (who, timeout, message) = parts(request);
        (Requester { who, timeout, host: &self.host, directory: &self.directory }, message)
    }

    /// What a caller can do with the cluster's CAs.
    pub fn authority_requests<'a>(&'a self, requester: &'a Requester<'a>) -> AuthorityRequests<'a> {
        AuthorityRequests { directory: &self.machines.directory, store: &self.features.authorities, requester }
    }

    /// Finds a machine for a caller that has the permission for it.
    pub async fn authorize_machine(
        &self,
        requester: &Requester<'_>,
        permission: Permission,
        machine: &str,
    ) -> Result<ResolvedMachine, Refusal> {
        requester.permit(permission, machine)?;
        self.machines.resolver.resolve_for_reading(machine).await
    }

    /// Finds the machine that a request inspects. For a linearizable one, waits until this host's replica is current.
    pub async fn machine_to_inspect<T>(
        &self,
        request: Request<T>,
        name: fn(T) -> String,
    ) -> Result<ResolvedMachine, Refusal> {
        let catches_up = request.metadata().get(CONSISTENCY).is_some_and(|value| value == "linearizable");
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Inspect, &name(request)).await?;
        if catches_up {
            machine.check_not_halted()?;
            machine.until_current(requester.deadline()).await?;
            machine.check_name()?;
        }
        Ok(machine)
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
    pub backups: Arc<CurrentBackups>,
    /// The revisions of projects.
    pub deployments: Arc<Deployments>,
    /// Signs users in and out.
    pub sign_in: Arc<SignIn>,
    /// The files that users upload.
    pub files: Arc<Files>,
    /// The CAs of managed certificates.
    pub authorities: AuthorityStore,
}
