//! `telegraft.v1.Cluster`: the status of this host and its view of the others, changes of the cluster's hosts, and
//! leadership transfers.
//!
//! `access`, `authorities`, `configuration` and `monitor` are the other services for the cluster as a whole.

pub mod access;
mod authorities;
pub mod configuration;
mod monitor;

use telegraft_directory::Permission;
use telegraft_proto::v1::{
    BalanceMachines, BalancedMachines, ChangeHost, ChangedHost, GetStatus, Healing, HostList, HostStatus, InitCluster,
    InitializedCluster, ListHosts, TransferLeadership, TransferredLeadership, change_host::Change as WireChange,
    cluster_server::Cluster,
};
use telegraft_server_access::who::{Scope, Who};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{healing, membership::hosts::Change, stop_check};
use telegraft_server_monitoring::status::{Report, host_infos};
use telegraft_server_replica::transfer::CompletedTransfer;
use tonic::{Request, Response, Status};

use crate::service::Service;

#[tonic::async_trait]
impl Cluster for Service {
    async fn status(&self, request: Request<GetStatus>) -> Result<Response<HostStatus>, Status> {
        let who = Who::from_extensions(request.extensions());
        let Some(leaving) = request.get_ref().may_stop else {
            return Ok(Response::new(Report::new(&self.machines).status(&who, request.get_ref()).await?));
        };
        // The answer may name any machine.
        if !who.may_everywhere(&self.host, Permission::Inspect) {
            return Err(who.refusal(Permission::Inspect, Scope::Cluster).into());
        }
        let check = stop_check::check(&self.machines, (leaving != 0).then_some(leaving)).await?;
        Ok(Response::new(HostStatus { host_id: self.host.id(), stop_check: Some(check), ..HostStatus::default() }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeadership>,
    ) -> Result<Response<TransferredLeadership>, Status> {
        let (requester, TransferLeadership { machine, to }) = self.split_request(request);
        let deadline = requester.deadline();
        let machine = self.authorize_machine(&requester, Permission::Machines, &machine).await?;
        let CompletedTransfer { leader, term, previous } =
            machine.replica.transfers.transfer((to != 0).then_some(to), deadline).await?;
        Ok(Response::new(TransferredLeadership {
            leader_id: leader,
            leader_address: self.host.client_address(leader),
            term,
            previous_leader_id: previous,
        }))
    }

    async fn init(&self, _: Request<InitCluster>) -> Result<Response<InitializedCluster>, Status> {
        let member = &self.host.member;
        let message = format!("this host already is host {} of the cluster `{}`", member.host_id, member.cluster);
        Err(Refusal::new(Cause::PreconditionFailed, message).into())
    }

    async fn hosts(&self, _: Request<ListHosts>) -> Result<Response<HostList>, Status> {
        Ok(Response::new(HostList { hosts: host_infos(&self.machines, &self.host.directory.current()) }))
    }

    async fn change_host(&self, request: Request<ChangeHost>) -> Result<Response<ChangedHost>, Status> {
        let (requester, ChangeHost { host_id, change, continues }) = self.split_request(request);
        let hosts = self.hosts.with_actor(requester.who.actor());
        let deadline = requester.deadline();
        let change = match WireChange::try_from(change) {
            Ok(WireChange::Drain) => Change::Drain,
            Ok(WireChange::Resume) => Change::Resume,
            Ok(WireChange::Remove) => Change::Remove,
            Ok(WireChange::Replace) => Change::Replace,
            Ok(WireChange::Unspecified) | Err(_) => {
                return Err(Refusal::bad_call(
                    "`change` is missing or unknown: set it to drain, resume, remove or replace",
                )
                .into());
            }
        };
        if matches!(change, Change::Remove | Change::Replace) {
            telegraft_server_files::check_removal(&self.machines, host_id).await?;
        }
        let remaining = hosts.change(host_id, change, continues, deadline).await?;
        let [votes_left, groups_short] =
            [remaining.votes, remaining.short_groups].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
        let waits_for = remaining.down.into_iter().collect();
        let awaits_host = remaining.awaits_host;
        Ok(Response::new(ChangedHost { votes_left, waits_for, groups_short, awaits_host }))
    }

    async fn set_healing(&self, request: Request<Healing>) -> Result<Response<Healing>, Status> {
        let (requester, request) = self.split_request(request);
        healing::requests::pause(&self.machines, &requester, request.paused).await?;
        Ok(Response::new(request))
    }

    async fn balance(&self, request: Request<BalanceMachines>) -> Result<Response<BalancedMachines>, Status> {
        let (requester, _) = self.split_request(request);
        let moving = self.hosts.with_actor(requester.who.actor()).balance(requester.deadline()).await?;
        Ok(Response::new(BalancedMachines { moving }))
    }
}
