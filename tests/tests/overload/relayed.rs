//! Hostile clients of a machine that is on another host.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message as _;
use telegraft_modules::KV;
use telegraft_proto::{
    kv::{GetRequest, PutRequest},
    v1::{BackupMachine, Consistency, ListMachines, ReadCall, WriteCall},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};
use tokio::time::timeout;

use super::{
    clients::{Deaf, framed},
    until_metric,
};

const MACHINE: &str = "solo";
const VALUE_BYTES: usize = 65_000;

/// Starts two hosts, and returns the id of the one that has the machine.
async fn with_one_replica(tables: String) -> Result<(Cluster, u64)> {
    let cluster = Cluster::start_with(Plan { hosts: 2, tables, ..Plan::default() }).await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, KV)?;
    let create = ["--json", "machine", "create", MACHINE, "--replicas", "1", "--module", &module.to_string_lossy()];
    at(cluster.client(1)?, &create).await?.json()?;
    let list = ListMachines { prefix: MACHINE.into(), ..ListMachines::default() };
    let listed = cluster.client(1)?.machines().list(list).await?.into_inner().machines;
    let has = *listed.first().and_then(|machine| machine.voters.first()).context("no voter")?;
    Ok((cluster, has))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_that_are_not_read_count_for_their_client_and_stall_no_other_relayed_call() -> Result<()> {
    // Longer than the test, so that no connection is closed.
    let tables = "[overload]\ntransfer_time = \"1h\"\n".to_owned();
    let (cluster, has) = with_one_replica(tables).await?;
    let relays = 3 - has;
    let host = cluster.client(3 - has)?;
    for key in "abcdefghijk".chars() {
        let payload = PutRequest { key: key.into(), value: vec![7; VALUE_BYTES].into() }.encode_to_vec().into();
        let put = WriteCall { machine: MACHINE.into(), method: "kv.v1.Kv/Put".into(), payload, ..WriteCall::default() };
        until("a write", PATIENCE, async || Ok(host.request(put.clone(), PATIENCE).await?)).await?;
    }
    let payload = Bytes::from(GetRequest { key: "k".into() }.encode_to_vec());
    let get = ReadCall { machine: MACHINE.into(), method: "kv.v1.Kv/Get".into(), payload, ..ReadCall::default() };

    // Each kind has more than the 16 MiB that are the window of other connections between hosts.
    let backup = framed(&BackupMachine { machine: MACHINE.into(), ..BackupMachine::default() })?;
    let deaf = Deaf::connect(host.address()).await?;
    let mut unread = Vec::new();
    for (path, body, calls) in
        [("/telegraft.v1.Telegraft/ClientQuery", framed(&get)?, 300), ("/telegraft.v1.Machines/Backup", backup, 22)]
    {
        for _ in 0..calls {
            // A host makes one backup at a time.
            let response = until("the head of a reply", PATIENCE, async || {
                let (response, _) = deaf.call(path, "application/grpc", &body, true).await?;
                let response = timeout(PATIENCE, response).await??;
                ensure!(!response.headers().contains_key("grpc-status"), "{response:?}");
                Ok(response)
            });
            unread.push(response.await?);
        }
        ensure!(host.query(get.clone(), PATIENCE).await?.payload.len() > VALUE_BYTES);
    }
    until_metric(&cluster, relays, "waiting_bytes", |bytes| bytes > 36 << 20).await?;
    until_metric(&cluster, has, "waiting_bytes", |bytes| bytes < 1 << 20).await?;
    drop(unread);
    until_metric(&cluster, relays, "waiting_bytes", |bytes| bytes == 0).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heavy_clients_of_a_relaying_host_leave_room_for_its_light_ones() -> Result<()> {
    let tables = "[overload]\nmemory_max = \"12MiB\"\nconnection_memory_max = \"4MiB\"\n".to_owned();
    let (cluster, has) = with_one_replica(tables).await?;
    let host = cluster.client(3 - has)?;
    let payload = PutRequest { key: "k".into(), value: vec![7].into() }.encode_to_vec().into();
    let put = WriteCall { machine: MACHINE.into(), method: "kv.v1.Kv/Put".into(), payload, ..WriteCall::default() };
    until("a write", PATIENCE, async || Ok(host.request(put.clone(), PATIENCE).await?)).await?;

    let payload = Bytes::from(GetRequest { key: "k".into() }.encode_to_vec());
    let get = ReadCall { machine: MACHINE.into(), method: "kv.v1.Kv/Get".into(), payload, ..ReadCall::default() };
    let waits = framed(&ReadCall { consistency: Consistency::AtLeast.into(), min_index: 1 << 40, ..get.clone() })?;
    let mut held = Vec::new();
    for _ in 0..2 {
        let mut deaf = Deaf::connect(host.address()).await?;
        let mut calls = Vec::new();
        deaf.time_limit = Some("60S");
        for _ in 0..900 {
            calls.push(deaf.call("/telegraft.v1.Telegraft/ClientQuery", "application/grpc", &waits, true).await?);
        }
        held.push((deaf, calls));
    }
    until_metric(&cluster, has, "refused_total{bound=\"memory\"}", |refused| refused > 0).await?;
    host.query(get, PATIENCE).await?;
    host.request(put, PATIENCE).await?;
    cluster.passed()
}
