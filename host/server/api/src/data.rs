//! `telegraft.v1.Data`: operators' SQL statements that write, and imports of rows.

use telegraft_directory::Permission;
use telegraft_proto::v1::{
    ChangeRows, ChangedRows, GetImport, ImportProgress, ImportRows, ImportedRows, TriedRows, data_server::Data,
};
use telegraft_server_data::rows;
use tonic::{Request, Response, Status};

use crate::service::Service;

#[tonic::async_trait]
impl Data for Service {
    async fn change(&self, request: Request<ChangeRows>) -> Result<Response<ChangedRows>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Repair, &request.machine).await?;
        Ok(Response::new(rows::change(&machine, &requester, request).await?))
    }

    async fn dry_run(&self, request: Request<ChangeRows>) -> Result<Response<TriedRows>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Repair, &request.machine).await?;
        Ok(Response::new(rows::try_change(&machine, &requester, request).await?))
    }

    async fn progress(&self, request: Request<GetImport>) -> Result<Response<ImportProgress>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Repair, &request.machine).await?;
        Ok(Response::new(rows::progress(&machine, &requester, request).await?))
    }

    async fn import(&self, request: Request<ImportRows>) -> Result<Response<ImportedRows>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Repair, &request.machine).await?;
        Ok(Response::new(rows::import(&machine, &requester, request).await?))
    }
}
