//! What gRPC clients expect besides calls: compression, both versions of reflection, clear errors, answers to their
//! probes, and notice before the host stops.

use anyhow::{Context, Result, bail, ensure};
use http::Version;
use nix::sys::signal::Signal;
use telegraft_modules::KV;
use telegraft_proto::{
    kv::{GetRequest, PutRequest, kv_client::KvClient},
    v1::{GetStatus, cluster_client::ClusterClient},
};
use telegraft_tests::polling::{PATIENCE, until};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tonic::codec::CompressionEncoding;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use tonic_reflection::pb::v1alpha::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use super::{
    GET, get,
    wire::{Call, framed, frames, one_host},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_compresses_gets_large_replies_compressed() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let channel = cluster.client(1)?.channel();
    let value = b"red ".repeat(10_000);
    for (name, encoding) in [("gzip", CompressionEncoding::Gzip), ("zstd", CompressionEncoding::Zstd)] {
        let mut sends = KvClient::new(channel.clone()).send_compressed(encoding);
        sends.put(PutRequest { key: name.into(), value: value.clone().into() }).await?;
        for mut client in [sends.clone(), sends.accept_compressed(encoding)] {
            ensure!(client.get(GetRequest { key: name.into() }).await?.into_inner().value == value);
            let missing = client.get(GetRequest { key: "missing".into() }).await;
            ensure!(missing.as_ref().is_err_and(|status| status.code() == tonic::Code::NotFound), "{missing:?}");
        }
        ClusterClient::new(channel.clone()).send_compressed(encoding).status(GetStatus::default()).await?;

        let accepts = Call::post(GET, "application/grpc", framed(0, &get(name))).with("grpc-accept-encoding", name);
        for (call, flags) in [(accepts.clone(), 0), (accepts.with("grpc-encoding", name), 1)] {
            let answer = call.send_over(Version::HTTP_2, host).await?;
            ensure!(
                frames(&answer.body)?[0].0 == flags && (answer.body.len() < 2000) == (flags == 1),
                "{name} {flags}"
            );
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_reflection_works_and_what_is_unknown_is_named() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let list = MessageRequest::ListServices(String::new());
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(list) };
    let mut client = ServerReflectionClient::new(cluster.client(1)?.channel());
    let answer = client.server_reflection_info(tokio_stream::iter([request])).await?.into_inner().message().await?;
    let Some(MessageResponse::ListServicesResponse(list)) = answer.context("no reply")?.message_response else {
        bail!("no list")
    };
    ensure!(list.service.iter().any(|service| service.name == "kv.v1.Kv"), "{list:?}");

    let call = |path| Call::post(path, "application/grpc", framed(0, &[]));
    for (call, code, word) in [
        (call("/no.Such/Service"), "12", "no.Such/Service"),
        (call("/telegraft.v1.Cluster/Nothing"), "12", "method"),
        (call(GET).with("telegraft-machine", "nowhere"), "5", "nowhere"),
    ] {
        let answer = call.send_over(Version::HTTP_2, host).await?;
        ensure!(answer.header("grpc-status") == code && answer.header("grpc-message").contains(word), "{answer:?}");
    }
    call(GET).send(host).await?.error(415, "unknown", "gRPC needs HTTP/2")?;
    cluster.passed()
}

/// Types of HTTP/2's frames (RFC 9113, section 6).
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;

/// A frame of the connection as a whole.
fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 0], payload].concat()
}

/// The payload of the next frame of this type.
async fn next(stream: &mut TcpStream, kind: u8) -> Result<Vec<u8>> {
    loop {
        let mut head = [0; 9];
        timeout(PATIENCE, stream.read_exact(&mut head)).await??;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload).await?;
        if head[3] == kind {
            return Ok(payload);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_answers_probes_and_gives_notice_before_it_stops() -> Result<()> {
    let (mut cluster, host) = one_host(KV, "").await?;
    let mut idle = TcpStream::connect(host).await?;
    idle.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, &[])].concat()).await?;
    // Other servers close the connection after a few probes without a call.
    for number in 0..20 {
        idle.write_all(&frame(PING, &[number; 8])).await?;
        ensure!(next(&mut idle, PING).await? == [number; 8]);
    }
    let mut health = HealthClient::new(cluster.client(1)?.channel());
    let mut watched = until("a healthy host", PATIENCE, async || {
        let mut watched = health.watch(HealthCheckRequest::default()).await?.into_inner();
        ensure!(watched.message().await?.is_some_and(|first| first.status() == ServingStatus::Serving));
        Ok(watched)
    })
    .await?;

    cluster.host(1)?.signal(Signal::SIGTERM)?;
    let notice = next(&mut idle, GOAWAY).await?;
    ensure!(
        notice == [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0],
        "calls on their way are lost, or it is an error: {notice:?}"
    );
    let last = watched.message().await?.context("the watcher was not told")?;
    ensure!(last.status() == ServingStatus::NotServing && watched.message().await?.is_none(), "{last:?}");
    ensure!(cluster.host_mut(1)?.wait_for_end(PATIENCE)?.success());
    cluster.passed()
}
