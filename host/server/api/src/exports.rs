//! `telegraft.v1.Exports`: a machine's data as a file.

use futures::{TryStreamExt as _, stream::ErrInto};
use telegraft_directory::Permission;
use telegraft_proto::v1::{ExportMachine, exports_server::Exports};
use telegraft_server_data::export::{self, Parts};
use tonic::{Request, Response, Status};

use crate::service::Service;

#[tonic::async_trait]
impl Exports for Service {
    type ExportStream = ErrInto<Parts, Status>;

    async fn export(&self, request: Request<ExportMachine>) -> Result<Response<Self::ExportStream>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Sql, &request.machine).await?;
        Ok(Response::new(export::export(&self.machines, machine, request, requester.timeout).await?.err_into()))
    }
}
