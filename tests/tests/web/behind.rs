//! A host that has missed an activation, or a new machine, gives errors that clients retry.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use http::Version;
use serde_json::{Value, json};
use telegraft_modules::{BEACON, KV};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};
use tokio::task::JoinSet;

use super::{
    PUT, STREAM, stream_of,
    wire::{Call, framed},
};

const TRY: &str = "beacon.v1.Beacon/Try";
const LISTEN: &str = "beacon.v1.Beacon/Listen";

/// Whether a call fails with UNAVAILABLE, in whichever protocol.
async fn check_unavailable(call: Call, host: SocketAddr) -> Result<()> {
    let answer = call.send_over(Version::HTTP_2, host).await?;
    let in_body = String::from_utf8_lossy(&answer.body).contains(r#""code":"unavailable""#);
    ensure!(in_body || answer.header("grpc-status") == "14", "{answer:?}");
    Ok(())
}

/// Calls that need the module `beacon`, whose digest begins with `prefix`.
fn calls_of_beacon(prefix: &str) -> Vec<Call> {
    let own = |method: &str, message: Value| Call::json(&format!("/telegraft.v1.{method}"), &message);
    vec![
        Call::json(&format!("/{TRY}"), &json!({})),
        Call::get(&format!("/{TRY}"), &json!({})),
        Call::post(&format!("/{TRY}"), "application/proto", ""),
        Call::post(&format!("/{TRY}"), "application/grpc", framed(0, &[])),
        Call::post(&format!("/{TRY}"), "application/grpc-web", framed(0, &[])),
        Call::post(&format!("/{LISTEN}"), STREAM, stream_of([json!({})])),
        Call::post("/telegraft.v1.Events/Watch", STREAM, stream_of([json!({"method": LISTEN})])),
        own("Telegraft/ClientQuery", json!({"method": TRY})),
        own("Modules/Activate", json!({"digest": prefix})),
        own("Modules/Remove", json!({"module": "beacon"})),
        own("Modules/Rollback", json!({})),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_is_behind_gives_an_error_that_clients_retry() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 5, network: true, ..Plan::default() }).await?;
    let kv = cluster.folder()?.join("kv.wasm");
    let beacon = cluster.folder()?.join("beacon.wasm");
    std::fs::write(&kv, KV)?;
    std::fs::write(&beacon, BEACON)?;
    let kv = kv.to_string_lossy();
    let beacon = beacon.to_string_lossy();
    at(cluster.client(1)?, &["--json", "machine", "create", "old", "--module", &kv]).await?.json()?;
    let list = Call::json("/telegraft.v1.Machines/List", &json!({"prefix": "old"}));
    let list = list.send(cluster.client(1)?.address()).await?.reply()?;
    let voters = list["machines"][0]["voters"].as_array().context("no voters")?;
    let (voters, others): (Vec<u64>, Vec<u64>) =
        cluster.ids().into_iter().partition(|id| voters.contains(&id.to_string().into()));
    // The host without a replica relays to this one, except for what may be a write.
    let outside = others[0];
    let behind = voters[others[0] as usize % voters.len()];
    let current: Vec<u64> = voters.into_iter().filter(|id| *id != behind).collect();
    let scan = Call::get("/kv.v1.Kv/Scan", &json!({})).with("telegraft-machine", "old");
    for id in [behind, outside] {
        let host = cluster.client(id)?.address();
        until("the module", PATIENCE, async || scan.clone().send(host).await?.reply()).await?;
    }

    let transfer = ["--json", "cluster", "transfer-leader", "--to", &behind.to_string(), "--machine", "old"];
    until("a transfer", PATIENCE, async || at(cluster.client(behind)?, &transfer).await?.json()).await?;
    let put = Call::json(PUT, &json!({"key": "k"})).with("telegraft-machine", "old");
    let host = cluster.client(outside)?.address();
    let write = async || put.clone().with("connect-timeout-ms", "1000").send(host).await?.reply();
    until("a write", PATIENCE, &write).await?;

    cluster.cut(current.iter().flat_map(|id| [(*id, behind), (behind, *id)]))?;
    until("a write that leaves the old leader", PATIENCE, &write).await?;
    let operate = async |arguments: &[&str]| {
        let arguments = [&["--json"], arguments].concat();
        until("a majority", PATIENCE * 2, async || at(cluster.client(current[0])?, &arguments).await?.json()).await
    };
    operate(&["module", "activate", &beacon, "--machine", "old"]).await?;
    let described = Call::json("/telegraft.v1.Modules/Describe", &json!({"machine": "old"}));
    let described = described.send(cluster.client(current[0])?.address()).await?.reply()?;
    let prefix = described["module"]["digest"].as_str().and_then(|digest| digest.get(..12)).context("no digest")?;

    let mut checks = JoinSet::new();
    // A newer module might have this field.
    let unknown_field = Call::json(PUT, &json!({"new": 1}));
    for call in calls_of_beacon(prefix).into_iter().chain([unknown_field]) {
        checks.spawn(check_unavailable(call.with("telegraft-machine", "old"), cluster.client(behind)?.address()));
    }
    checks.join_all().await.into_iter().collect::<Result<()>>()?;
    // The host without a replica does not pass that error on, but asks another replica.
    let query = Call::json("/telegraft.v1.Telegraft/ClientQuery", &json!({"method": TRY}));
    query.with("telegraft-machine", "old").send(host).await?.reply()?;

    // Without a majority, it cannot know that `main` has no module, or that a machine does not exist.
    cluster.cut(others.iter().flat_map(|id| [(*id, behind), (behind, *id)]))?;
    let mut checks = JoinSet::new();
    let host = cluster.client(behind)?.address();
    let describe = Call::json("/telegraft.v1.Modules/Describe", &json!({}));
    for call in calls_of_beacon(prefix).into_iter().chain([describe, scan_of("new")]) {
        checks.spawn(check_unavailable(call, host));
    }
    checks.join_all().await.into_iter().collect::<Result<()>>()?;

    cluster.heal()?;
    let tried = Call::json(&format!("/{TRY}"), &json!({})).with("telegraft-machine", "old");
    until("the new module", PATIENCE, async || tried.clone().send(host).await?.reply()).await?;
    until("a final error", PATIENCE, async || scan_of("new").send(host).await?.error(404, "not_found", "new")).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_cut_off_from_the_directory_answers_forwarded_calls_in_time() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 5, network: true, ..Plan::default() }).await?;
    // So it cannot lead the directory, although it will be the only host that reaches all others.
    at(cluster.client(1)?, &["--json", "cluster", "drain", "4"]).await?.json()?;
    let kv = cluster.folder()?.join("kv.wasm");
    std::fs::write(&kv, KV)?;
    let create = ["--json", "machine", "create", "solo", "--replicas", "1", "--module", &kv.to_string_lossy()];
    at(cluster.client(1)?, &create).await?.json()?;
    let list = at(cluster.client(1)?, &["--json", "machine", "list", "solo"]).await?.json()?;
    let behind = list["machines"][0]["voters"][0].as_u64().context("no voter")?;
    cluster.cut([1, 2, 3, 5].into_iter().flat_map(|id| [(id, behind), (behind, id)]))?;
    let outside = cluster.client(4)?;
    let change = ["--json", "template", "set", "other/*", "--replicas", "1"];
    until("a change of the directory", PATIENCE, async || at(outside, &change).await?.json()).await?;
    let put =
        Call::json(PUT, &json!({"key": "k"})).with("telegraft-machine", "solo").with("connect-timeout-ms", "1000");
    until("a write", PATIENCE, async || put.clone().send(outside.address()).await?.reply()).await?;
    cluster.passed()
}

fn scan_of(machine: &str) -> Call {
    Call::get("/kv.v1.Kv/Scan", &json!({})).with("telegraft-machine", machine)
}
