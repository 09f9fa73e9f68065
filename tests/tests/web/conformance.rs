//! Unusual and malformed calls get the answers that the specifications of Connect and gRPC prescribe.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use http::Version;
use serde_json::json;
use telegraft_client::{Client, Options};
use telegraft_modules::{KV, QUEUE};
use telegraft_tests::polling::{PATIENCE, until};
use tonic::Code;

use super::{
    GET, PUT, STATUS, STREAM, get, put, stream_of,
    wire::{Call, checked, framed, one_host},
};
use crate::access::closed::{ADMIN, Closed};

const WATCH: &str = "/grpc.health.v1.Health/Watch";
const SERVER_STREAM: &str = "/queue.v1.Queue/Follow";
const FRAMED_TYPES: [&str; 2] = ["application/grpc", "application/grpc-web"];

/// Checks that a call of gRPC or gRPC-Web fails at once, with this code and a message that has `word`.
async fn check_refused(call: Call, host: SocketAddr, code: Code, word: &str) -> Result<()> {
    let path = call.path.clone();
    let answer = call.send_over(Version::HTTP_2, host).await?;
    let has_code = answer.header("grpc-status") == i32::from(code).to_string();
    ensure!(has_code && answer.header("grpc-message").contains(word), "{path}: not {code:?} with {word}: {answer:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_content_type_may_have_parameters() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let backup = stream_of([json!({"machine": "nowhere"})]);
    for parameters in ["; charset=\"utf-8\"", ";x=y", "; x=\"a;b\"; Charset=UTF-8", " ; charset=utf-8 ; x=y", ";"] {
        Call::post(STATUS, &format!("Application/JSON{parameters}"), "{}").send(host).await?.reply()?;
        let stream = Call::post("/telegraft.v1.Machines/Backup", &format!("{STREAM}{parameters}"), backup.clone());
        checked(&stream.send(host).await?.streamed()?.1["error"], "not_found", "nowhere")?;
    }
    let latin = Call::post(STATUS, "application/json; x=y; charset=iso-8859-1", "{}");
    latin.send(host).await?.error(415, "unknown", "UTF-8")?;

    // Binary messages have no charset.
    let binary = Call::post(PUT, "application/proto; charset=iso-8859-1", put("a", b"red")).send(host).await?;
    ensure!(binary.status == 200, "{binary:?}");
    let web = Call::post(GET, "application/grpc-web+proto; x=y", framed(0, &get("a"))).send(host).await?;
    ensure!(String::from_utf8_lossy(&web.body).contains("red"), "{web:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_whose_timeout_is_zero_or_malformed_is_not_made() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    for path in [PUT, GET] {
        let call = Call::json(path, &json!({"key": "a"})).with("telegraft-consistency", "linearizable");
        let info = call.with("connect-timeout-ms", "0").send(host).await?.error(504, "deadline_exceeded", "")?;
        ensure!(info["metadata"]["applied"] == "no", "{info}");
    }
    let watch = Call::post(WATCH, STREAM, stream_of([json!({})])).with("connect-timeout-ms", "0");
    let (replies, end) = watch.send(host).await?.streamed()?;
    ensure!(replies.is_empty(), "{replies:?}");
    checked(&end["error"], "deadline_exceeded", "")?;

    for content_type in FRAMED_TYPES {
        let write = |timeout| Call::post(PUT, content_type, framed(0, &put("a", b""))).with("grpc-timeout", timeout);
        check_refused(write("0n"), host, Code::DeadlineExceeded, "deadline").await?;
        for malformed in ["", "5", "5s", "-5S", "1.5S", "123456789m"] {
            check_refused(write(malformed), host, Code::InvalidArgument, "grpc-timeout").await?;
        }
    }
    let written = Call::json(PUT, &json!({"key": "a"})).send(host).await?.reply()?;
    ensure!(written == json!({"version": "1"}), "one of them was applied");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_method_that_takes_one_message_refuses_any_other_number() -> Result<()> {
    let (mut cluster, host) = one_host(KV, "").await?;
    let check_counts = async |path: &str| -> Result<()> {
        for content_type in FRAMED_TYPES {
            for count in [0, 2] {
                let call = Call::post(path, content_type, framed(0, &[]).repeat(count));
                check_refused(call, host, Code::Unimplemented, "exactly").await?;
            }
        }
        Ok(())
    };
    for path in [PUT, GET, STATUS, WATCH, "/telegraft.v1.Telegraft/ClientRequest"] {
        check_counts(path).await?;
    }
    cluster.install(QUEUE).await?;
    check_counts(SERVER_STREAM).await?;

    for path in [WATCH, SERVER_STREAM] {
        for (body, code, words) in [
            (Vec::new(), "unimplemented", "no message"),
            (stream_of([json!({}), json!({})]), "unimplemented", "several messages"),
            (framed(1, b"{}"), "internal", "has the flags 1"),
        ] {
            let (replies, end) = Call::post(path, STREAM, body).send(host).await?.streamed()?;
            ensure!(replies.is_empty(), "{path}: {replies:?}");
            ensure!(checked(&end["error"], code, words)?["reason"] == "BAD_CALL", "{path}: {end}");
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_above_the_limit_is_refused_for_good() -> Result<()> {
    let (cluster, host) = one_host(KV, "[requests]\npayload_bytes_max = \"1KiB\"\n").await?;
    let at_limit = put("a", &[0; 1_018]);
    ensure!(at_limit.len() == 1_024 && Call::post(PUT, "application/proto", at_limit).send(host).await?.status == 200);
    let library = Client::with_channels([(host.to_string(), cluster.client(1)?.channel())], Options::default())?;
    // The machine refuses the first size, and the transport the second.
    for bytes in [1_019, 70 << 10] {
        let payload = put("a", &vec![0; bytes]);
        let connect = Call::post(PUT, "application/proto", payload.clone()).send_over(Version::HTTP_2, host).await?;
        connect.error(429, "resource_exhausted", "payload_bytes_max")?;
        for content_type in FRAMED_TYPES {
            let call = Call::post(PUT, content_type, framed(0, &payload));
            check_refused(call, host, Code::ResourceExhausted, "payload_bytes_max").await?;
        }

        let error = library.write_bytes(&PUT[1..], payload.into(), None).await.err().context("it was applied")?;
        ensure!(error.code == Code::ResourceExhausted && error.reason == "BAD_CALL", "{error:?}");
        ensure!(!error.is_transient(), "the library has retried it");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_health_of_all_services_is_listed_for_those_who_may_inspect_the_cluster() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    closed.json(1, ADMIN, "module activate FOLDER/kv.wasm").await?;
    let tenant = closed.token("tenant --role admin@main").await?;
    let host = closed.cluster.client(1)?.address();
    let list = Call::json("/grpc.health.v1.Health/List", &json!({}));
    let list_as = async |token: &str| list.clone().with("authorization", &format!("Bearer {token}")).send(host).await;
    until("healthy services", PATIENCE, async || {
        let listed = list_as(ADMIN).await?.reply()?;
        for service in ["", "telegraft.v1.Telegraft", "kv.v1.Kv"] {
            ensure!(listed["statuses"][service]["status"] == "SERVING", "{service}: {listed}");
        }
        Ok(())
    })
    .await?;
    list_as(&tenant).await?.error(403, "permission_denied", "inspect")?;
    list.send(host).await?.error(401, "unauthenticated", "")?;
    closed.cluster.passed()
}
