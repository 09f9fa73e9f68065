//! `telegraft.v1.Calls`: the outgoing calls that modules make.

use telegraft_directory::Permission;
use telegraft_proto::v1::{CallList, ChangeCalls, ChangedCalls, ListCalls, ReleaseCalls, calls_server::Calls};
use telegraft_server_calls::requests;
use tonic::{Request, Response, Status};

use crate::{request::page_size, service::Service};

#[tonic::async_trait]
impl Calls for Service {
    async fn list(&self, request: Request<ListCalls>) -> Result<Response<CallList>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Inspect, &request.machine).await?;
        let limit = page_size(request.limit, requests::PAGE_SIZE_DEFAULT, requests::PAGE_SIZE_MAX)?;
        Ok(Response::new(requests::list(&self.features.calls, &machine, &requester, request, limit).await?))
    }

    async fn retry(&self, request: Request<ChangeCalls>) -> Result<Response<ChangedCalls>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        Ok(Response::new(requests::amend(&self.machines, &machine, &requester, request, false).await?))
    }

    async fn cancel(&self, request: Request<ChangeCalls>) -> Result<Response<ChangedCalls>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        Ok(Response::new(requests::amend(&self.machines, &machine, &requester, request, true).await?))
    }

    async fn release(&self, request: Request<ReleaseCalls>) -> Result<Response<ChangedCalls>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        Ok(Response::new(
            requests::release(&self.machines, &self.features.calls, &machine, &requester, &request.machine).await?,
        ))
    }
}
