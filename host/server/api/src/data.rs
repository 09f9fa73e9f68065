//! `telegraft.v1.Data`.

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
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Repair, &asked.machine).await?;
        Ok(Response::new(rows::change(&machine, &by, asked).await?))
    }

    async fn dry_run(&self, request: Request<ChangeRows>) -> Result<Response<TriedRows>, Status> {
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Repair, &asked.machine).await?;
        Ok(Response::new(rows::try_change(&machine, &by, asked).await?))
    }

    async fn progress(&self, request: Request<GetImport>) -> Result<Response<ImportProgress>, Status> {
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Repair, &asked.machine).await?;
        Ok(Response::new(rows::progress(&machine, &by, asked).await?))
    }

    async fn import(&self, request: Request<ImportRows>) -> Result<Response<ImportedRows>, Status> {
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Repair, &asked.machine).await?;
        Ok(Response::new(rows::import(&machine, &by, asked).await?))
    }
}
