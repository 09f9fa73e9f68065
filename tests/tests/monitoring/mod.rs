//! Tests what operators see of a cluster (docs/operating/monitoring.md): health, metrics, logs, the commands that show
//! them, traces, and the files in deploy/monitoring.

mod alert_rules;
mod alerts;
mod calls;
mod commands;
mod conditions;
mod health;
mod machines;
mod metrics;
mod reference;
mod traces;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_proto::kv::{PutRequest, kv_client::KvClient};
use telegraft_tests::{
    client::{HostClient, Session},
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    http,
    issuer::IssuerSite,
    polling::{PATIENCE, until},
};
use tonic::Request;

/// Starts three hosts with these settings and this module.
async fn start(tables: &str, module: &[u8]) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(Plan { tables: tables.to_owned(), ..Plan::default() }).await?;
    // A clock can be set later only if it was set before the start.
    cluster.ids().into_iter().try_for_each(|id| cluster.host(id)?.set_clock(0))?;
    cluster.start_all().await?;
    cluster.wait_for_leader().await?;
    cluster.install(module).await?;
    Ok(cluster)
}

/// Creates the certificate of a host `a` in `folder`. Returns the settings with which the client port has it, and still
/// accepts plaintext.
async fn with_certificate(folder: &Path, valid_for: &str) -> Result<String> {
    let root = folder.to_string_lossy();
    telegraft(&["certs", "create", "--json", "--for-host", "a", "--valid-for", valid_for, "--folder", &root])
        .await?
        .json()?;
    let [cert, key, ca] = ["server.pem", "server.key", "client-ca.pem"].map(|file| folder.join("hosts/a").join(file));
    Ok(format!("[tls.client]\ncert = {cert:?}\nkey = {key:?}\nca = {ca:?}\nplaintext = \"accept\"\n"))
}

async fn get(cluster: &Cluster, id: u64, path: &str) -> Result<http::Page> {
    http::get(cluster.host(id)?.addresses().http, path).await
}

/// The value of the series that begins with `series`.
fn value(page: &str, series: &str) -> Result<f64> {
    let line = page.lines().find(|line| line.strip_prefix(series).is_some_and(|rest| rest.starts_with([' ', '{'])));
    Ok(line.and_then(|line| line.rsplit(' ').next()).with_context(|| format!("no {series} in\n{page}"))?.parse()?)
}

/// Writes a value of this size to the key-value module, through any host.
async fn put(cluster: &Cluster, key: &str, bytes: usize) -> Result<u64> {
    let request = PutRequest { key: key.to_owned(), value: vec![7; bytes].into() };
    Ok(Session::new("put").write::<()>(cluster.clients(), 0, "kv.v1.Kv/Put", &request, PATIENCE).await?.index)
}

/// Writes through the module's own service, with this metadata. Returns the reply's.
async fn put_with(host: &HostClient, metadata: &[(&'static str, &str)]) -> Result<tonic::metadata::MetadataMap> {
    let mut request = Request::new(PutRequest { key: "native".to_owned(), value: "private-value".into() });
    for (name, value) in metadata {
        request.metadata_mut().insert(*name, value.parse()?);
    }
    Ok(KvClient::new(host.channel()).put(request).await?.into_parts().0)
}

/// Creates a machine with the module of `main`.
async fn create_machine(cluster: &Cluster, name: &str, replicas: u32) -> Result<Vec<u64>> {
    let create = telegraft_proto::v1::CreateMachine {
        name: name.to_owned(),
        replicas,
        from: "main".to_owned(),
        own_module: false,
    };
    let mut request = Request::new(create);
    request.set_timeout(PATIENCE);
    Ok(cluster.client(1)?.machines().create(request).await?.into_inner().voters)
}

/// A file in deploy/monitoring.
fn shipped(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring").join(name)
}
