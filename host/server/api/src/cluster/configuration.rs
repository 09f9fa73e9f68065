//! `telegraft.v1.Configuration`. `checks::guard` has checked the permission, which is that of the whole cluster.

use telegraft_proto::v1::{
    ChangeClusterConfiguration, ClusterConfiguration, GetClusterConfiguration, configuration_server::Configuration,
};
use telegraft_server_backups::probe::check_location;
use telegraft_server_cluster::configuration::{ConfigurationChange, describe};
use tonic::{Request, Response, Status};

use crate::service::Service;

/// Maximum size of a request, in bytes. The directory stores less.
pub const REQUEST_BYTES_MAX: usize = 128 << 10;

#[tonic::async_trait]
impl Configuration for Service {
    async fn get(&self, _: Request<GetClusterConfiguration>) -> Result<Response<ClusterConfiguration>, Status> {
        Ok(Response::new(describe(&self.host)))
    }

    async fn change(
        &self,
        request: Request<ChangeClusterConfiguration>,
    ) -> Result<Response<ClusterConfiguration>, Status> {
        let (requester, request) = self.split_request(request);
        let change = ConfigurationChange::prepare(&self.machines.directory, &requester, request).await?;
        if let Some(folder) = change.backup_folder() {
            check_location(&self.host, folder).await?;
        }
        change.apply().await?;
        Ok(Response::new(describe(&self.host)))
    }
}
