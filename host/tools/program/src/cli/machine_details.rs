//! The modules and sizes of machines. Hosts answer from memory, so no database is opened.

use std::collections::{BTreeMap, HashMap};

use futures::{StreamExt as _, stream};
use telegraft_cli_base::connect::Connection;
use telegraft_directory::MAIN_NAME;
use telegraft_proto::v1::{GetReplicas, MachineInfo, ModuleInfo, ReplicaList, monitor_client::MonitorClient};

/// Number of machines in one request for details: as many as a host allows.
const BATCH: usize = 100;
/// Number of such requests at once.
const AT_ONCE: usize = 16;

/// What a replica says about its machine.
pub struct MachineDetails {
    pub module: Option<ModuleInfo>,
    /// The logical size of the data, which counts for the limit `database_bytes`.
    pub bytes: u64,
}

/// Fetches the details of machines, by name. A machine that does not answer or has halted is left out.
///
/// A host forwards each request to a voter of its first machine, unless it is one itself. So machines with the same
/// voters share a request.
pub async fn fetch_details(connection: &Connection, listed: &[MachineInfo]) -> HashMap<String, MachineDetails> {
    let mut by_voters = BTreeMap::<_, Vec<String>>::new();
    for MachineInfo { name, voters, .. } in listed {
        // `main` gets its own request: every host answers for it, so a request that begins with it is never forwarded.
        by_voters.entry((name == MAIN_NAME, voters)).or_default().push(name.clone());
    }
    let ask = async |names: &[String]| {
        let request = GetReplicas {
            machine: names.first().cloned().unwrap_or_default(),
            machines: names.to_vec(),
            overview: false,
        };
        let reply = MonitorClient::new(connection.channel.clone()).replicas(connection.request(request)).await;
        reply.map(tonic::Response::into_inner).unwrap_or_default()
    };
    let batches = by_voters.values().flat_map(|names| names.chunks(BATCH));
    let replies: Vec<ReplicaList> = stream::iter(batches).map(ask).buffer_unordered(AT_ONCE).collect().await;
    let replicas =
        replies.into_iter().flat_map(|list| list.status.unwrap_or_default().machines.into_iter().zip(list.activity));
    // The state of a halted replica may be old.
    let running = replicas.filter(|(status, _)| status.halted.is_empty());
    running
        .map(|(status, load)| (status.machine, MachineDetails { module: status.module, bytes: load.database_bytes }))
        .collect()
}
