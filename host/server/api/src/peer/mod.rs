//! `telegraft.internal.v1.Peer`: the service for the other hosts. A call is refused unless it comes
//! from a host of this cluster.
//!
//! The other files check a caller's `certificate` and `message_size`, and serve `forwarded_writes` and a new host's
//! `enrollment`.

pub mod certificate;
pub mod enrollment;
mod forwarded_writes;
pub mod message_size;

use std::time::{Duration, Instant};

use futures::{TryStreamExt as _, stream::ErrInto};
use prost::Message as _;
use telegraft_proto::internal::{
    AttemptsReply, AttemptsRequest, ConditionReply, ConditionRequest, DeliverReply, DeliverRequest, FileTask,
    FileTaskReply, ForwardRequest, JoinReply, JoinRequest, LogEndsReply, LogEndsRequest, MembersReply, MembersRequest,
    NeededModulesReply, NeededModulesRequest, RaftEnd, RaftFrames, ReadReply, ReadRequest, ReplicasReply,
    ReplicasRequest, RolloutTask, RolloutTaskReply, ServicesReply, ServicesRequest, SnapshotInfo, SnapshotRequest,
    StateForRequest, SurveyReply, SurveyRequest, TransferReply, TransferRequest, peer_server::Peer,
};
use telegraft_server_base::admission::memory::CALL_BYTES;
use telegraft_server_calls::{receiving, requests::PAGE_SIZE_MAX};
use telegraft_server_cluster::{
    activations::{module_collector, services},
    from_peers::PeerWriteStream,
    healing::survey,
    machines::{engines, for_peers},
    snapshots::send,
    stop_check,
};
use telegraft_server_files::tasks::carry_out;
use telegraft_server_member::calling::identity::{engine, identify};
use telegraft_server_replica::{messages::streams, routing::deadline::deadline_in, transfer::CompletedTransfer};
use telegraft_server_rollouts::tasks::Worker;
use tonic::{Request, Response, Status, Streaming};

use crate::{checks::admission::account_of, services::Services};

/// Time limit for admitting a host. The host repeats its request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(4);

#[tonic::async_trait]
impl Peer for Services {
    async fn raft(&self, request: Request<Streaming<RaftFrames>>) -> Result<Response<RaftEnd>, Status> {
        let caller = identify(request.metadata(), &self.host)?;
        self.roster.record_caller(&caller)?;
        if let Some(peer) = self.host.peer(caller.address.id) {
            peer.set_engine(engine(request.metadata()));
        }
        let groups = &self.machines.shared.groups;
        streams::run_inbound(&self.host, groups, &self.fetches, caller.address.id, request.into_inner()).await?;
        Ok(Response::new(RaftEnd {}))
    }

    type ForwardStream = forwarded_writes::Replies;

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let from = identify(request.metadata(), &self.host)?.address.id;
        let account = account_of(request.extensions())?.clone();
        Ok(Response::new(forwarded_writes::serve(
            PeerWriteStream::new(self.machines.clone(), from, account),
            request.into_inner(),
        )))
    }

    async fn condition(&self, request: Request<ConditionRequest>) -> Result<Response<ConditionReply>, Status> {
        self.roster.record_caller(&identify(request.metadata(), &self.host)?)?;
        Ok(Response::new(
            for_peers::condition(&self.machines.running, &self.machines.resumer, &self.compiler, request.into_inner())
                .await?,
        ))
    }

    async fn transfer(&self, request: Request<TransferRequest>) -> Result<Response<TransferReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let TransferRequest { group, to, timeout_ms } = request.into_inner();
        let replica = for_peers::replica(&self.machines.running, group)?;
        let done = replica.transfers.transfer_if_leader((to != 0).then_some(to), deadline_in(timeout_ms)).await;
        let reply = match done.transpose()? {
            None => TransferReply { not_leader: true, ..TransferReply::default() },
            Some(CompletedTransfer { leader, term, previous }) => {
                TransferReply { not_leader: false, leader_id: leader, term, previous_leader_id: previous }
            }
        };
        Ok(Response::new(reply))
    }

    type SnapshotStream = ErrInto<send::Parts, Status>;

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Self::SnapshotStream>, Status> {
        let to = identify(request.metadata(), &self.host)?.address.id;
        Ok(Response::new(send::send_requested_file(&self.machines, to, request.into_inner()).await?.err_into()))
    }

    async fn needed_modules(
        &self,
        request: Request<NeededModulesRequest>,
    ) -> Result<Response<NeededModulesReply>, Status> {
        identify(request.metadata(), &self.host)?;
        Ok(Response::new(module_collector::needed_here(&self.machines, request.into_inner()).await?))
    }

    async fn rollout(&self, request: Request<RolloutTask>) -> Result<Response<RolloutTaskReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let worker = Worker::new(&self.machines);
        Ok(Response::new(worker.carry_out(request.into_inner()).await?))
    }

    async fn services(&self, request: Request<ServicesRequest>) -> Result<Response<ServicesReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let groups = request.into_inner().groups.into_iter().collect();
        Ok(Response::new(ServicesReply { services: services::services_of_groups(&self.machines, &groups) }))
    }

    async fn members(&self, request: Request<MembersRequest>) -> Result<Response<MembersReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let MembersRequest { groups, timeout_ms } = request.into_inner();
        let groups =
            for_peers::members(&self.machines.running, groups.into_iter().collect(), deadline_in(timeout_ms)).await;
        Ok(Response::new(MembersReply { groups }))
    }

    async fn log_ends(&self, request: Request<LogEndsRequest>) -> Result<Response<LogEndsReply>, Status> {
        identify(request.metadata(), &self.host)?;
        Ok(Response::new(self.machines.running.log_ends(&request.get_ref().groups)))
    }

    async fn replicas(&self, request: Request<ReplicasRequest>) -> Result<Response<ReplicasReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let reply = stop_check::reports::own_report(&self.machines).await;
        reply.map(Response::new).ok_or_else(|| Status::unavailable("this host is stopping"))
    }

    async fn survey(&self, request: Request<SurveyRequest>) -> Result<Response<SurveyReply>, Status> {
        identify(request.metadata(), &self.host)?;
        Ok(Response::new(survey::answer(&self.machines)))
    }

    async fn state_for(&self, request: Request<StateForRequest>) -> Result<Response<SnapshotInfo>, Status> {
        identify(request.metadata(), &self.host)?;
        let StateForRequest { group, engine, first_index } = request.into_inner();
        let machine = self.machines.running.by_group(group);
        Ok(Response::new(
            machine.and_then(|machine| engines::state_for(&machine, &engine, first_index)).unwrap_or_default(),
        ))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let _charge = account_of(request.extensions())?.charge(CALL_BYTES + request.get_ref().payload.len() as u64)?;
        Ok(Response::new(for_peers::read(&self.machines.running, request.into_inner()).await?))
    }

    async fn deliver(&self, request: Request<DeliverRequest>) -> Result<Response<DeliverReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let _charge = account_of(request.extensions())?.charge(CALL_BYTES + request.get_ref().encoded_len() as u64)?;
        Ok(Response::new(receiving::receive(&self.machines, &self.features.calls, request.get_ref()).await))
    }

    async fn files(&self, request: Request<FileTask>) -> Result<Response<FileTaskReply>, Status> {
        identify(request.metadata(), &self.host)?;
        Ok(Response::new(carry_out(&self.machines, request.into_inner()).await?))
    }

    async fn attempts(&self, request: Request<AttemptsRequest>) -> Result<Response<AttemptsReply>, Status> {
        identify(request.metadata(), &self.host)?;
        let AttemptsRequest { group, mut ids } = request.into_inner();
        ids.truncate(PAGE_SIZE_MAX);
        Ok(Response::new(self.features.calls.attempts(group, &ids)))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        telegraft_server_files::check_join(&self.host, request.get_ref())?;
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let name = certificate::name(request.extensions());
        Ok(Response::new(self.hosts.join(request.into_inner(), name.as_deref(), deadline).await?))
    }
}
