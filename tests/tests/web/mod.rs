//! Whole-cluster tests of the client port's protocols: Connect and gRPC-Web over both versions of HTTP here, hostile
//! pages and clients in `hostile`, what gRPC clients expect in `grpc`, unusual calls in `conformance`, what the console
//! needs in `console`, which machine a call reaches in `naming`, replicas that are `behind`, JSON in calls `by_name`, the WebSocket in `socket`,
//! `proxies`, and one table for all `transports`.

mod behind;
mod by_name;
mod conformance;
mod console;
mod grpc;
mod hostile;
mod naming;
mod open_hosts;
mod proxies;
pub mod socket;
mod transports;
pub mod wire;

use anyhow::{Context, Result, ensure};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE},
};
use http::Method;
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_fixtures::MIRROR;
use telegraft_modules::{CHAT, KV};
use telegraft_proto::kv::{GetReply, GetRequest, PutReply, PutRequest};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};

use self::wire::{Call, VERSIONS, checked, compressed, expanded, framed, frames, one_host};

const CREATE_USER: &str = "/chat.v1.Chat/CreateUser";
const PUT: &str = "/kv.v1.Kv/Put";
const GET: &str = "/kv.v1.Kv/Get";
const STATUS: &str = "/telegraft.v1.Cluster/Status";
const STREAM: &str = "application/connect+json";

fn put(key: &str, value: &[u8]) -> Vec<u8> {
    PutRequest { key: key.to_owned(), value: value.to_vec().into() }.encode_to_vec()
}

fn get(key: &str) -> Vec<u8> {
    GetRequest { key: key.to_owned() }.encode_to_vec()
}

fn stream_of(messages: impl IntoIterator<Item = Value>) -> Vec<u8> {
    messages.into_iter().flat_map(|message| framed(0, message.to_string().as_bytes())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_reaches_a_module_with_sessions_and_errors_have_details() -> Result<()> {
    let (cluster, host) = one_host(CHAT, "").await?;
    for version in VERSIONS {
        let name = format!("ada of {version:?}");
        let create = Call::json(CREATE_USER, &json!({"name": name}));
        let in_session = create.clone().with("telegraft-client-id", &name).with("telegraft-request-id", "1");
        let first = in_session.clone().send_over(version, host).await?;
        ensure!(first.reply()?["userId"].as_str().is_some_and(|id| id.len() == 36), "{first:?}");
        ensure!(first.header("telegraft-index").parse::<u64>()? > 0, "{first:?}");
        ensure!(in_session.send_over(version, host).await?.reply()? == first.reply()?, "the retry was applied");

        let taken = create.send_over(version, host).await?;
        ensure!(taken.error(409, "already_exists", "")?["reason"] == "REJECTED", "{taken:?}");
        let detail = serde_json::from_slice::<Value>(&taken.body)?["details"][0].clone();
        let bytes = STANDARD_NO_PAD.decode(detail["value"].as_str().context("no value")?)?;
        let info = tonic_types::pb::ErrorInfo::decode(bytes.as_slice())?;
        ensure!(detail["type"] == "google.rpc.ErrorInfo" && info.domain == "telegraft", "{detail}");

        let status = Call::post(STATUS, "application/json; charset=UTF-8", "").send_over(version, host).await?;
        ensure!(status.reply()?["hostId"] == "1", "{status:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_request_is_told_what_is_wrong() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let valid = Call::json(PUT, &json!({"key": "a"}));
    let invalid = "invalid_argument";
    let unimplemented = "unimplemented";
    let unknown = "unknown";
    let cases = [
        (Call::json(PUT, &json!({"kye": "a"})), 400, invalid, "kv.v1.PutRequest {key, value}: unrecognized field"),
        (Call::post(PUT, "application/json", "{} {}"), 400, invalid, "trailing characters"),
        (Call::json("/kv.v1.Kv/Nothing", &json!({})), 404, unimplemented, "nor the active module `kv`"),
        (Call::post("/no.Such/Service", "application/proto", ""), 404, unimplemented, "no.Such/Service"),
        (Call::json("/telegraft.v1.Cluster/Nothing", &json!({})), 404, unimplemented, "Cluster/Nothing"),
        (valid.clone().with("telegraft-machine", "nowhere"), 404, "not_found", "nowhere"),
        (valid.clone().with("content-encoding", "br"), 501, unimplemented, "use gzip, zstd or identity"),
        (valid.clone().with("content-encoding", "gzip"), 400, invalid, "not valid gzip"),
        (valid.clone().with("connect-timeout-ms", "-1"), 400, invalid, "connect-timeout-ms"),
        (valid.clone().with("connect-protocol-version", "2"), 400, invalid, "must be 1"),
        (Call::post(PUT, "application/x-www-form-urlencoded", "{}"), 415, unknown, "must be application/json"),
        (Call::post(PUT, "application/grpc-web+json", ""), 415, unknown, "only binary"),
        (Call::post(PUT, "application/grpc+json", ""), 415, unknown, "only binary"),
        (Call::new(Method::DELETE, PUT).with("content-type", "application/grpc"), 405, unknown, "use POST"),
        (Call::post(PUT, STREAM, ""), 415, unknown, "does not stream"),
        (Call::json("/grpc.health.v1.Health/Watch", &json!({})), 415, unknown, "streams"),
        (Call::new(Method::GET, GET), 415, unknown, "encoding=json"),
        (Call::new(Method::GET, &format!("{GET}?encoding=proto&message=%0A%01%FF")), 400, invalid, "base64=1"),
        (Call::new(Method::DELETE, PUT), 405, unknown, "use POST"),
        (Call::new(Method::GET, "/metrics"), 404, invalid, "http_listen"),
    ];
    for version in VERSIONS {
        for (call, status, code, words) in cases.clone() {
            let info = call.send_over(version, host).await?.error(status, code, words)?;
            ensure!(info["metadata"]["applied"] == "no", "{words}: {info}");
        }
    }
    for (name, value, code, words) in [
        ("connect-content-encoding", "br", unimplemented, "use gzip, zstd or identity"),
        ("connect-timeout-ms", "-1", invalid, "connect-timeout-ms"),
        ("connect-protocol-version", "2", invalid, "must be 1"),
    ] {
        let watch = Call::post("/telegraft.v1.Events/Watch", STREAM, stream_of([json!({})]));
        checked(&watch.with(name, value).send(host).await?.streamed()?.1["error"], code, words)?;
    }
    ensure!(valid.send(host).await?.reply()? == json!({"version": "1"}), "one of them was applied");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_calls_reads_and_only_reads() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let key = "ключ ?&+";
    Call::post(PUT, "application/proto", put(key, b"red")).send(host).await?;
    let in_url = |path: &str, query: &str, message: &[u8]| {
        Call::new(Method::GET, &format!("{path}?connect=v1&base64=1&{query}&message={}", URL_SAFE.encode(message)))
    };
    for version in VERSIONS {
        let read = Call::get(GET, &json!({"key": key})).send_over(version, host).await?;
        ensure!(read.reply()? == json!({"value": "cmVk", "version": "1"}), "{read:?}");
        ensure!(read.header("cache-control") == "no-store", "{read:?}");
        let zipped = compressed("gzip", &get(key))?;
        for call in [in_url(GET, "encoding=proto", &get(key)), in_url(GET, "encoding=proto&compression=gzip", &zipped)]
        {
            let read = call.send_over(version, host).await?;
            ensure!(read.header("content-type") == "application/proto", "{read:?}");
            ensure!(GetReply::decode(read.body)?.value == "red");
        }
        for write in [
            Call::get(PUT, &json!({"key": key})),
            in_url(PUT, "encoding=proto", &put(key, b"blue")),
            Call::get("/telegraft.v1.Machines/Create", &json!({"name": "other"})),
        ] {
            write.send_over(version, host).await?.error(405, "unknown", "NO_SIDE_EFFECTS")?;
        }
    }
    for read in [
        "Telegraft/Locate Modules/List Modules/Describe Machines/List Machines/Limits Machines/History Cluster/Status",
        "Cluster/Hosts Access/WhoAmI Access/Audit Monitor/Logs Monitor/Activity Monitor/Diagnose Monitor/Replicas",
        "Monitor/Entries Monitor/Journal Monitor/Samples Events/Settings Alarms/List Webhooks/List Calls/List",
    ]
    .iter()
    .flat_map(|line| line.split(' '))
    {
        Call::get(&format!("/telegraft.v1.{read}"), &json!({})).send(host).await?.reply()?;
    }
    // The service itself answers before the deadline, so it has learned of it. Its default is 5 s.
    let never = Call::get(GET, &json!({"key": key})).with("telegraft-consistency", "at-least:1000000");
    let waited = std::time::Instant::now();
    let late = never.with("connect-timeout-ms", "6000").send(host).await?;
    ensure!(waited.elapsed().as_millis() > 5500, "the default deadline applied");
    ensure!(serde_json::from_slice::<Value>(&late.body)?["details"][0]["debug"]["reason"] == "DEADLINE", "{late:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_created_and_gets_its_module_by_connect_alone() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.host_mut(1)?.start()?;
    let host = cluster.client(1)?.address();
    until("the host", PATIENCE, async || Call::json(STATUS, &json!({})).send(host).await?.reply()).await?;
    let early = Call::json(PUT, &json!({})).send(host).await?;
    ensure!(early.error(503, "unavailable", "no cluster yet")?["reason"] == "NO_CLUSTER");
    let init = Call::json("/telegraft.v1.Cluster/Init", &json!({}));
    init.clone().with("origin", "https://evil.example").send(host).await?.error(403, "invalid_argument", "evil")?;
    init.send(host).await?.reply()?;
    cluster.wait_for_leader().await?;

    // Requests in a stream.
    let parts = stream_of(KV.chunks(16 << 10).map(|part| json!({"data": STANDARD.encode(part)})));
    let upload = async |body: &[u8], version| {
        Call::post("/telegraft.v1.Modules/Upload", STREAM, body.to_vec()).send_over(version, host).await?.streamed()
    };
    for version in VERSIONS {
        let (replies, end) = upload(&parts[..parts.len() - 1], version).await?;
        ensure!(replies.is_empty(), "{replies:?}");
        checked(&end["error"], "invalid_argument", "ends inside a message")?;
        checked(&upload(&framed(1, b"{}"), version).await?.1["error"], "internal", "has the flags 1")?;
        let (replies, end) = upload(&parts, version).await?;
        ensure!(end == json!({}) && replies.len() == 1 && replies[0]["name"] == "kv", "{replies:?} {end}");
        let activate = Call::json("/telegraft.v1.Modules/Activate", &json!({"digest": replies[0]["digest"]}));
        activate.send_over(version, host).await?.reply()?;

        // Both in a stream.
        let write = json!({"method": &PUT[1..], "payload": STANDARD.encode(put("a", b"b"))});
        let calls = stream_of((1..=3).map(|id| json!({"id": id, "write": write})));
        let stream = Call::post("/telegraft.v1.Telegraft/ClientStream", STREAM, calls);
        let (replies, end) = stream.send_over(version, host).await?.streamed()?;
        ensure!(end == json!({}) && replies.len() == 3, "{replies:?} {end}");
        ensure!(replies.iter().all(|reply| reply["reply"]["index"].is_string()), "{replies:?}");

        // Replies in a stream, which only the deadline ends.
        let watch = Call::post("/grpc.health.v1.Health/Watch", STREAM, stream_of([json!({"service": "no.Such"})]));
        let (replies, end) = watch.with("connect-timeout-ms", "1500").send_over(version, host).await?.streamed()?;
        ensure!(replies == [json!({"status": "SERVICE_UNKNOWN"})], "{replies:?} {end}");
        checked(&end["error"], "deadline_exceeded", "")?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_large_replies_are_compressed() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let value = b"red ".repeat(10_000);
    for name in ["gzip", "zstd"] {
        let request = json!({"key": name, "value": STANDARD.encode(&value)}).to_string();
        let write = Call::post(PUT, "application/json", compressed(name, request.as_bytes())?);
        let small = write.with("content-encoding", name).send(host).await?;
        ensure!(small.reply()? == json!({"version": "1"}) && small.header("content-encoding").is_empty(), "{small:?}");

        let read = Call::post(GET, "application/proto", get(name));
        ensure!(GetReply::decode(read.clone().send(host).await?.body)?.value == value);
        let large = read.with("accept-encoding", &format!("br, {name}")).send(host).await?;
        ensure!(large.header("content-encoding") == name && large.body.len() < 2000, "{large:?}");
        ensure!(GetReply::decode(expanded(name, &large.body)?.as_slice())?.value == value);

        let call = json!({"read": {"method": &GET[1..], "payload": STANDARD.encode(get(name))}}).to_string();
        let calls = framed(1, &compressed(name, call.as_bytes())?);
        let stream = Call::post("/telegraft.v1.Telegraft/ClientStream", STREAM, calls);
        let answer = stream.with("connect-content-encoding", name).send(host).await?;
        let messages = frames(&answer.body)?;
        ensure!(answer.header("connect-content-encoding") == name && messages.len() == 2, "{answer:?}");
        ensure!(messages[0].0 == 1 && expanded(name, &messages[0].1)?.len() > value.len(), "{answer:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_host_serves_every_protocol_also_without_a_replica() -> Result<()> {
    let cluster = Cluster::start().await?;
    let kv = cluster.folder()?.join("kv.wasm");
    let chat = cluster.folder()?.join("chat.wasm");
    std::fs::write(&kv, KV)?;
    std::fs::write(&chat, CHAT)?;
    let create = ["--json", "machine", "create", "solo", "--replicas", "1", "--module", &*kv.to_string_lossy()];
    at(cluster.client(1)?, &create).await?.json()?;
    let hosts: Vec<_> = cluster.clients().iter().map(|client| client.address()).collect();
    let list = Call::json("/telegraft.v1.Machines/List", &json!({"prefix": "solo"})).send(hosts[0]).await?.reply()?;
    ensure!(list["machines"][0]["voters"].as_array().map(Vec::len) == Some(1), "{list}");

    for (host, version) in hosts.iter().flat_map(|host| VERSIONS.map(|version| (*host, version))) {
        let send = async |call: Call| call.with("telegraft-machine", "solo").send_over(version, host).await;
        let key = format!("{host} {version:?}");
        until("the machine", PATIENCE, async || send(Call::get("/kv.v1.Kv/Scan", &json!({}))).await?.reply()).await?;
        ensure!(send(Call::json(PUT, &json!({"key": key}))).await?.reply()? == json!({"version": "1"}));
        ensure!(PutReply::decode(send(Call::post(PUT, "application/proto", put(&key, b""))).await?.body)?.version == 2);

        let web = send(Call::post(PUT, "application/grpc-web+proto", framed(0, &put(&key, b"red")))).await?;
        let messages = frames(&web.body)?;
        ensure!(messages.len() == 2 && PutReply::decode(messages[0].1.as_slice())?.version == 3, "{web:?}");
        ensure!(messages[1].0 == 0x80 && String::from_utf8_lossy(&messages[1].1).contains("grpc-status:0"), "{web:?}");
        let text = send(Call::post(GET, "application/grpc-web-text", STANDARD.encode(framed(0, &get(&key))))).await?;
        let parts = text.body.chunks(4).map(|part| STANDARD.decode(part)).collect::<Result<Vec<_>, _>>()?;
        ensure!(GetReply::decode(frames(&parts.concat())?[0].1.as_slice())?.value == "red", "{text:?}");
        let missing = send(Call::post(GET, "application/grpc-web", framed(0, &get("missing")))).await?;
        ensure!(missing.header("grpc-status") == "5" && !missing.header("grpc-status-details-bin").is_empty());

        ensure!(send(Call::get(GET, &json!({"key": key}))).await?.reply()?["value"] == "cmVk");
        send(Call::get(PUT, &json!({"key": key}))).await?.error(405, "unknown", "NO_SIDE_EFFECTS")?;
        send(Call::json(PUT, &json!({"key": 1}))).await?.error(400, "invalid_argument", "kv.v1.PutRequest")?;
        send(Call::json(GET, &json!({"key": "missing"}))).await?.error(404, "not_found", "")?;
        send(Call::json(CREATE_USER, &json!({}))).await?.error(404, "unimplemented", "CreateUser")?;
        // The host's own services name the machine in the message.
        let modules = Call::json("/telegraft.v1.Modules/List", &json!({"machine": "solo"}));
        ensure!(modules.send_over(version, host).await?.reply()?["modules"][0]["name"] == "kv");
    }

    let activate = ["--json", "module", "activate", &*chat.to_string_lossy(), "--machine", "solo"];
    at(cluster.client(1)?, &activate).await?.json()?;
    for host in hosts {
        let create = Call::json(CREATE_USER, &json!({"name": host.to_string()})).with("telegraft-machine", "solo");
        create.send(host).await?.reply()?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_form_of_message_has_its_json() -> Result<()> {
    let (cluster, host) = one_host(MIRROR, "").await?;
    let shapes = json!({
        "double": "NaN", "int64": "-9007199254740993", "bytes": "/+8=", "optional": "", "repeated": ["1", "2"],
        "shapes": {"-1": {"color": "COLOR_MINUS"}}, "nested": {"words": {"toString": "a"}}, "price": {"currency": "EUR", "units": "2"},
        "any": {"@type": "type.googleapis.com/Odd_Names.V1.Words", "self": "b"}, "duration": "1.500s", "mask": "a.b,cD",
        "struct": {"a": [null, true, "c"]}, "timestamp": "2001-02-03T04:05:06Z", "flags": {"true": "AA=="},
    });
    let mirrored = Call::json("/Odd_Names.V1.Users/Create", &shapes).send(host).await?.reply()?;
    ensure!(mirrored == shapes, "{mirrored}");

    let extremes = r#"{"float": 3.4028235e38, "int64": "1e3", "uint64": 1.8446744073709551615e19}"#;
    let mirrored = Call::post("/Odd_Names.V1.Users/Create", "application/json", extremes).send(host).await?.reply()?;
    let printed = at(cluster.client(1)?, &["--json", "call", "Odd_Names.V1.Users/Create", extremes]).await?.json()?;
    for reply in [&mirrored, &printed["reply"]] {
        ensure!(reply["float"].as_f64().map(|float| float as f32) == Some(f32::MAX), "{reply}");
        ensure!(reply["int64"] == "1000" && reply["uint64"] == "18446744073709551615", "{reply}");
    }

    // A retry is recognized by its bytes, whose order a map does not prescribe.
    let numbers: serde_json::Map<_, _> = (0..20).map(|key| (key.to_string(), json!("1"))).collect();
    let write = Call::json("/Odd_Names.V1.Users/Create", &json!({"numbers": numbers}));
    let write = write.with("telegraft-client-id", "a").with("telegraft-request-id", "1");
    ensure!(write.clone().send(host).await?.reply()? == write.send(host).await?.reply()?);
    cluster.passed()
}
