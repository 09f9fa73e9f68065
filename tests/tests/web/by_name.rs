//! `ClientRequest` and `ClientQuery` with JSON, and reads that are sent as a `ClientRequest`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use telegraft_fixtures::MIRROR;
use telegraft_modules::KV;
use telegraft_proto::{
    kv::GetReply,
    v1::{ReadCall, WriteCall},
};
use telegraft_tests::{
    client::decoded,
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
};
use tonic::Code;

use super::{
    STREAM, get, put, stream_of,
    wire::{Call, one_host},
};
use crate::access::closed::{ADMIN, Closed};

const REQUEST: &str = "/telegraft.v1.Telegraft/ClientRequest";
const QUERY: &str = "/telegraft.v1.Telegraft/ClientQuery";
const PUT: &str = "kv.v1.Kv/Put";
const GET: &str = "kv.v1.Kv/Get";
const INVALID: &str = "invalid_argument";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_calls_take_and_return_json_with_and_without_a_replica() -> Result<()> {
    let closed = Closed::start(2, "", &[]).await?;
    closed.json(1, ADMIN, "machine create solo --replicas 1 --module FOLDER/kv.wasm").await?;
    closed.json(1, ADMIN, "role set blind --permissions write").await?;
    let writer = closed.token("writer --role write --machine solo").await?;
    let blind = closed.token("blind --role blind --machine solo").await?;
    let neighbor = closed.token("neighbor --role write --machine main").await?;
    for host in closed.cluster.clients().iter().map(|client| client.address()) {
        let send_as = async |token: &str, path: &str, mut call: Value| {
            call["machine"] = json!("solo");
            Call::json(path, &call).with("authorization", &format!("Bearer {token}")).send(host).await
        };
        let key = host.to_string();
        let write = json!({"method": PUT, "json": {"key": key, "value": "cmVk"}, "clientId": key, "requestId": 1});
        let send_write = async || send_as(&writer, REQUEST, write.clone()).await?.reply();
        let written = until("a write", PATIENCE, &send_write).await?;
        ensure!(written["json"] == json!({"version": "1"}) && written["payload"].is_null(), "{written}");
        ensure!(send_write().await? == written, "the retry was applied");

        let read = json!({"method": GET, "json": {"key": key}});
        for path in [QUERY, REQUEST] {
            let reply = send_as(&writer, path, read.clone()).await?.reply()?;
            ensure!(reply["json"] == json!({"value": "cmVk", "version": "1"}), "{path}: {reply}");
            ensure!(reply["origin"] == written["origin"], "{path}: {reply}");
            let binary = json!({"method": GET, "payload": STANDARD.encode(get(&key))});
            let reply = send_as(&writer, path, binary.clone()).await?.reply()?;
            ensure!(reply["payload"].is_string() && reply["json"].is_null(), "{path}: {reply}");

            for (call, status, code, words) in [
                (json!({"method": GET, "json": {"kye": "a"}}), 400, INVALID, "kv.v1.GetRequest {key}"),
                (json!({"method": GET, "json": "a"}), 400, INVALID, "does not match"),
                (json!({"method": GET, "json": {}, "payload": "CgFh"}), 400, INVALID, "only one of them"),
                (json!({"json": {}}), 400, INVALID, "`method` must be"),
                (json!({"method": "kv.v1.Kv/Nothing", "json": {}}), 501, "unimplemented", "Kv/Nothing"),
                (json!({"method": GET, "json": {"key": "missing"}}), 404, "not_found", ""),
            ] {
                send_as(&writer, path, call).await?.error(status, code, words)?;
            }
            for call in [read.clone(), binary] {
                send_as(&blind, path, call).await?.error(403, "permission_denied", "`read`")?;
            }
            // The refusal does not name the module's fields.
            let misspelled = json!({"method": GET, "json": {"kye": "a"}});
            send_as(&neighbor, path, misspelled).await?.error(403, "permission_denied", "")?;
        }
    }
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_keeps_every_value_or_is_refused() -> Result<()> {
    let (cluster, host) = one_host(MIRROR, "").await?;
    let call = |json: Value| json!({"method": "Odd_Names.V1.Users/Create", "json": json});
    let mirror = async |json: Value| Call::json(REQUEST, &call(json)).send(host).await;
    let shapes = json!({
        "double": "NaN", "float": 0.5, "int64": "-9007199254740993", "bytes": "/+8=", "repeated": ["1", "2"],
        "shapes": {"-1": {"color": "COLOR_MINUS"}}, "struct": {"a": [null, true, "c"]}, "duration": "1.500s",
    });
    for json in [shapes, json!({})] {
        let reply = mirror(json.clone()).await?.reply()?;
        ensure!(reply["json"] == json, "{reply}");
    }

    let reply = mirror(json!({"int64": (1_i64 << 53) - 1, "double": 1e300})).await?.reply()?;
    ensure!(reply["json"] == json!({"int64": "9007199254740991", "double": 1e300}), "{reply}");
    for rounded in [json!({"int64": (1_i64 << 53) + 1}), json!({"int64": i64::MIN + 1}), json!({"uint64": u64::MAX})] {
        mirror(rounded).await?.error(400, INVALID, "put it in quotes")?;
    }

    let in_stream = stream_of([json!({"write": call(json!({}))})]);
    let (replies, _) =
        Call::post("/telegraft.v1.Telegraft/ClientStream", STREAM, in_stream).send(host).await?.streamed()?;
    ensure!(replies[0]["failure"]["message"].as_str().is_some_and(|text| text.contains("`json`")), "{replies:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_that_is_sent_as_a_request_is_linearizable_and_takes_no_entry() -> Result<()> {
    const READS: u64 = 20;
    let mut cluster = Cluster::start_with(Plan { network: true, ..Plan::default() }).await?;
    cluster.install(KV).await?;
    let leader_id = cluster.wait_for_leader().await?.id;
    let follower_id = cluster.ids().into_iter().find(|id| *id != leader_id).context("no follower")?;
    let leader = cluster.client(leader_id)?;
    let follower = cluster.client(follower_id)?;
    let write = |value| WriteCall { method: PUT.into(), payload: put("a", value).into(), ..WriteCall::default() };
    let read = WriteCall { method: GET.into(), payload: get("a").into(), ..WriteCall::default() };

    let written_index = leader.write(write(b"old"), PATIENCE).await?.index;
    let mut read_index = 0;
    for _ in 0..READS {
        let answer = decoded::<GetReply>(follower.write(read.clone(), PATIENCE).await?)?;
        ensure!(answer.message.value == "old");
        read_index = answer.index;
    }
    ensure!(read_index < written_index + READS, "the reads have taken the log from {written_index} to {read_index}");

    let others = cluster.ids().into_iter().filter(|id| *id != follower_id);
    cluster.cut(others.flat_map(|id| [(id, follower_id), (follower_id, id)]))?;
    leader.write(write(b"new"), PATIENCE).await?;
    let local = ReadCall { method: GET.into(), payload: get("a").into(), ..ReadCall::default() };
    ensure!(decoded::<GetReply>(follower.query(local, PATIENCE).await?)?.message.value == "old");
    let answer = follower.request(read.clone(), Duration::from_millis(500)).await;
    let is_late = |code| matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled);
    ensure!(answer.as_ref().is_err_and(|status| is_late(status.code())), "{answer:?}");

    cluster.heal()?;
    ensure!(decoded::<GetReply>(follower.write(read, PATIENCE).await?)?.message.value == "new");
    cluster.passed()
}
