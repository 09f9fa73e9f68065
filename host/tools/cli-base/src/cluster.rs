//! Creates a cluster, and lists its hosts.

use telegraft_proto::v1::{HostInfo, InitCluster, InitializedCluster, ListHosts, cluster_client::ClusterClient};
use tonic::transport::Channel;

use crate::{connect::Connection, failure::Failure, operation::Operation};

/// A client for operations on the cluster.
pub fn client(connection: &Connection) -> ClusterClient<Channel> {
    ClusterClient::new(connection.channel.clone())
}

/// Creates a cluster whose first member is the connected host.
///
/// # Errors
///
/// Returns the host's refusal.
pub async fn init(connection: &Connection, name: Option<String>) -> Result<InitializedCluster, Failure> {
    let request = connection.request(InitCluster { name: name.unwrap_or_default() });
    Operation::new("creating a cluster", "cluster hosts").run(client(connection).init(request)).await
}

/// Lists the hosts of the cluster.
///
/// # Errors
///
/// Returns the host's refusal.
pub async fn hosts(connection: &Connection) -> Result<Vec<HostInfo>, Failure> {
    let list = client(connection).hosts(connection.request(ListHosts {})).await;
    list.map(|list| list.into_inner().hosts).map_err(|status| Failure::from_read_status("listing the hosts", &status))
}
