//! `telegraft.v1.Rollouts`. `rollouts::requests` checks the permissions, which are those for a rollout's prefix.

use telegraft_proto::v1::{
    ChangeRollout, GetRollout, ListRollouts, RevertMachines, Rollout, RolloutList, StartRollout,
    rollouts_server::Rollouts,
};
use telegraft_server_rollouts::{requests, tasks::Worker};
use tonic::{Request, Response, Status};

use crate::service::Service;

impl Service {
    fn worker(&self) -> Worker {
        Worker::new(&self.machines)
    }
}

#[tonic::async_trait]
impl Rollouts for Service {
    async fn start(&self, request: Request<StartRollout>) -> Result<Response<Rollout>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(requests::start(&self.machines, &requester, request).await?))
    }

    async fn revert(&self, request: Request<RevertMachines>) -> Result<Response<Rollout>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(requests::revert(&self.worker(), &requester, request).await?))
    }

    async fn change(&self, request: Request<ChangeRollout>) -> Result<Response<Rollout>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(requests::change(&requester, request).await?))
    }

    async fn get(&self, request: Request<GetRollout>) -> Result<Response<Rollout>, Status> {
        let (requester, request) = self.split_request(request);
        let _permit = self.host.ports.bounds.begin_inspection().await?;
        Ok(Response::new(requests::get(&self.worker(), &requester, request).await?))
    }

    async fn list(&self, request: Request<ListRollouts>) -> Result<Response<RolloutList>, Status> {
        let (requester, _) = self.split_request(request);
        let _permit = self.host.ports.bounds.begin_inspection().await?;
        Ok(Response::new(RolloutList { rollouts: requests::list(&requester) }))
    }
}
