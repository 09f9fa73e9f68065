//! Planned stops: the steps of one host's stop, a rolling restart behind a real load balancer, and the check whether a
//! host may stop.

mod balancer;
mod check;
mod steps;

use anyhow::{Result, ensure};
use telegraft_proto::{
    MACHINE_METADATA,
    kv::{PutRequest, kv_client::KvClient},
    v1::CreateMachine,
};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    http::{self, Page},
    polling::{PATIENCE, until},
};
use tonic::Request;

/// Stands for `shutdown.delay`. Unlike a key in the file, it lets these tests also run older programs.
const DELAY_VARIABLE: &str = "TELEGRAFT_SHUTDOWN_DELAY";

/// Starts a cluster whose `main` has the key-value module.
async fn start(plan: Plan) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(telegraft_modules::KV).await?;
    Ok(cluster)
}

/// Creates a machine with the module of `main`, and returns its voters.
async fn create_machine(cluster: &Cluster, name: &str, replicas: u32) -> Result<Vec<u64>> {
    let mut request =
        Request::new(CreateMachine { name: name.to_owned(), replicas, from: "main".to_owned(), own_module: false });
    request.set_timeout(PATIENCE);
    Ok(cluster.client(1)?.machines().create(request).await?.into_inner().voters)
}

/// Writes a value that cannot be compressed, once and without a session.
async fn put(host: &HostClient, machine: &str, key: &str, value_bytes: usize) -> Result<()> {
    let mut value = vec![0; value_bytes];
    fastrand::fill(&mut value);
    let mut request = Request::new(PutRequest { key: key.to_owned(), value: value.into() });
    request.metadata_mut().insert(MACHINE_METADATA, machine.parse()?);
    request.set_timeout(PATIENCE);
    KvClient::new(host.channel()).put(request).await?;
    Ok(())
}

async fn get(cluster: &Cluster, id: u64, path: &str) -> Result<Page> {
    http::get(cluster.host(id)?.addresses().http, path).await
}

/// Waits until a page of a host's HTTP port has this status, and contains `text`.
async fn until_page(cluster: &Cluster, id: u64, path: &str, status: u16, text: &str) -> Result<()> {
    until(&format!("{path} of host {id}"), PATIENCE, async || {
        let page = get(cluster, id, path).await?;
        ensure!(page.status == status && page.body.contains(text), "{page:?}");
        Ok(())
    })
    .await
}
