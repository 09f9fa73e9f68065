//! `telegraft.v1.Exports`.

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
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Sql, &asked.machine).await?;
        Ok(Response::new(export::export(&self.machines, machine, asked, by.timeout).await?.err_into()))
    }
}
