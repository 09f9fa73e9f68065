//! Lists the machines of a cluster, page by page.

use telegraft_proto::v1::{ListMachines, MachineInfo, MachineList};
use tonic::metadata::MetadataValue;

use crate::{connect::Connection, error_details::Reason, failure::Failure};

/// Number of machines in one request of a list.
const PAGE_SIZE: u32 = 1_000;

/// The machines whose names begin with `prefix`, and which the caller may see, as the connected host knows them. The
/// list may be stale.
pub async fn local_list(connection: &Connection, prefix: &str) -> Result<Vec<MachineInfo>, Failure> {
    fetch_all_pages(connection, prefix, "local").await
}

/// All machines of the cluster. A majority confirms the list, and a caller that may see only some of them is refused.
pub async fn confirmed_list(connection: &Connection) -> Result<Vec<MachineInfo>, Failure> {
    fetch_all_pages(connection, "", "linearizable").await
}

/// The machines of a prefix that the caller may see. A majority confirms the list. If the caller lacks the permission
/// for that, the list is the connected host's own.
pub async fn freshest_list(connection: &Connection, prefix: &str) -> Result<Vec<MachineInfo>, Failure> {
    match fetch_all_pages(connection, prefix, "linearizable").await {
        Err(failure) if failure.has_reason(Reason::Denied) => local_list(connection, prefix).await,
        listed => listed,
    }
}

/// Fetches what a list of machines says about the cluster itself: its feature level, and whether it holds new machines.
pub async fn cluster_facts(connection: &Connection) -> Result<MachineList, Failure> {
    let page =
        connection.machines().list(connection.request(ListMachines { limit: 1, ..ListMachines::default() })).await;
    Ok(page.map_err(|status| Failure::from_read_status("listing the machines", &status))?.into_inner())
}

/// Lists all machines whose names start with `prefix`. `consistency` is the value of the metadata
/// `telegraft-consistency`. Each page is a read of its own.
async fn fetch_all_pages(
    connection: &Connection,
    prefix: &str,
    consistency: &'static str,
) -> Result<Vec<MachineInfo>, Failure> {
    let mut machines = Vec::new();
    let mut page_token = String::new();
    loop {
        let mut request = connection.request(ListMachines { prefix: prefix.to_owned(), limit: PAGE_SIZE, page_token });
        request.metadata_mut().insert("telegraft-consistency", MetadataValue::from_static(consistency));
        let page = connection.machines().list(request).await;
        let page = page.map_err(|status| Failure::from_read_status("listing the machines", &status))?.into_inner();
        machines.extend(page.machines);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(machines);
        }
    }
}
