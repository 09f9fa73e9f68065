//! Clients that make a host hold memory or wait: with calls that cannot be answered, replies that they do not read, and
//! requests that they do not finish.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;
use telegraft_modules::KV;
use telegraft_proto::{
    kv::{GetRequest, PutRequest},
    v1::{
        Consistency, GetStatus, ReadCall, UploadModule, WriteCall, stream_call::Call, telegraft_client::TelegraftClient,
    },
};
use telegraft_tests::{
    client::{HostClient, may_try_again},
    cluster::{Cluster, upload_once},
    polling::{PATIENCE, until},
    stream::CallStream,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::{JoinHandle, JoinSet},
    time::timeout,
};
use tokio_stream::StreamExt as _;
use tonic::{Code, Request, Status, codec::CompressionEncoding};

use crate::{cluster_with, is_overload, metric, until_metric, until_refused};

const MEMORY_MAX: u64 = 12 << 20;
const SMALL_MEMORY: &str = "[overload]\nmemory_max = \"12MiB\"\nconnection_memory_max = \"4MiB\"\n";
/// Longer than any test waits for a call that cannot be answered.
const LONG: Duration = Duration::from_secs(60);

/// Writes the value of the key `k`.
async fn put(host: &HostClient, bytes: usize) -> Result<()> {
    let payload = PutRequest { key: "k".into(), value: vec![7; bytes].into() }.encode_to_vec().into();
    let call = WriteCall { method: "kv.v1.Kv/Put".into(), payload, ..WriteCall::default() };
    until("a write", PATIENCE, async || match host.request(call.clone(), PATIENCE).await {
        Err(status) if status.code() != Code::ResourceExhausted && may_try_again(&status) => Err(status.into()),
        answer => Ok(answer),
    })
    .await??;
    Ok(())
}

/// A large read that waits: for an index that never comes, or for a leader.
fn waiting_read(consistency: Consistency) -> ReadCall {
    let (method, payload) = ("kv.v1.Kv/Get".into(), vec![0; 200_000].into());
    ReadCall { method, payload, consistency: consistency.into(), min_index: u64::MAX, ..ReadCall::default() }
}

/// Sends 8 MB of such reads over a new connection. Returns the first refusal, and the calls that still wait.
async fn flood(cluster: &Cluster, read: ReadCall, compressed: bool) -> Result<(Status, JoinSet<Option<Status>>)> {
    let mut client = TelegraftClient::new(HostClient::new(cluster.client(1)?.address()).channel());
    if compressed {
        client = client.send_compressed(CompressionEncoding::Gzip);
    }
    let mut calls = JoinSet::new();
    for _ in 0..40 {
        let (mut client, mut request) = (client.clone(), Request::new(read.clone()));
        request.set_timeout(LONG);
        calls.spawn(async move { client.client_query(request).await.err() });
    }
    let first = timeout(PATIENCE, calls.join_next()).await.context("no read was refused")?;
    let refusal = first.context("no calls")??.context("a read was answered")?;
    is_overload(&refusal)?;
    Ok((refusal, calls))
}

async fn until_nothing_waits(cluster: &Cluster) -> Result<()> {
    until_metric(cluster, 1, "waiting_bytes", |bytes| bytes == 0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_wait_are_bounded_for_each_connection_and_for_all_and_leave_room_for_others() -> Result<()> {
    let mut cluster = cluster_with(3, SMALL_MEMORY, KV).await?;
    let read = waiting_read(Consistency::AtLeast);
    // Each compressed message has a few hundred bytes.
    for compressed in [false, true] {
        let (refusal, calls) = flood(&cluster, read.clone(), compressed).await?;
        ensure!(refusal.message().contains("overload.connection_memory_max, 4MiB"), "{refusal:?}");
        ensure!(refusal.metadata().contains_key("grpc-retry-pushback-ms"), "{refusal:?}");
        until_metric(&cluster, 1, "waiting_bytes", |bytes| bytes > 1 << 20).await?;
        drop(calls);
        until_nothing_waits(&cluster).await?;
    }

    let mut stream = CallStream::open(&HostClient::new(cluster.client(1)?.address())).await?;
    (0..40).for_each(|_| _ = stream.send(Call::Read(read.clone()), LONG));
    is_overload(&stream.reply().await?.context("the stream has ended")?.1.err().context("a read was answered")?)?;
    drop(stream);
    until_nothing_waits(&cluster).await?;

    let mut floods = Vec::new();
    for _ in 0..8 {
        floods.push(flood(&cluster, read.clone(), false).await?);
    }
    until_refused(&cluster, 1, "memory", 1).await?;
    ensure!(metric(&cluster, 1, "waiting_bytes").await? <= MEMORY_MAX);
    put(&HostClient::new(cluster.client(1)?.address()), 10_000).await?;
    drop(floods);
    until_nothing_waits(&cluster).await?;

    cluster.kill(2)?;
    cluster.kill(3)?;
    flood(&cluster, waiting_read(Consistency::Linearizable), false).await?;
    cluster.passed()
}

/// A client that speaks HTTP/2 itself, and opens no window for replies.
struct Deaf {
    address: SocketAddr,
    sender: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
}

impl Deaf {
    async fn connect(address: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(address).await?;
        let (sender, connection) = h2::client::Builder::new().initial_window_size(0).handshake(socket).await?;
        Ok(Self { address, sender, connection: tokio::spawn(connection) })
    }

    /// Sends the body of a `Get`, which `ends` or not.
    async fn get(&self, body: &[u8], ends: bool) -> Result<(ResponseFuture, h2::SendStream<Bytes>)> {
        self.get_as("application/grpc", body, ends).await
    }

    async fn get_as(&self, kind: &str, body: &[u8], ends: bool) -> Result<(ResponseFuture, h2::SendStream<Bytes>)> {
        let head = http::Request::post(format!("http://{}/kv.v1.Kv/Get", self.address))
            .header("content-type", kind)
            .header("te", "trailers");
        let (response, mut stream) = self.sender.clone().ready().await?.send_request(head.body(())?, false)?;
        stream.send_data(Bytes::copy_from_slice(body), ends)?;
        Ok((response, stream))
    }
}

fn framed_get() -> Result<Vec<u8>> {
    let message = GetRequest { key: "k".into() }.encode_to_vec();
    Ok([&[0, 0, 0, 0, u8::try_from(message.len())?], &message[..]].concat())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_neither_reads_nor_finishes_loses_its_calls_and_its_connection() -> Result<()> {
    let cluster = cluster_with(1, &format!("{SMALL_MEMORY}transfer_time = \"4s\"\n"), KV).await?;
    let host = cluster.client(1)?;
    let mut stammers = TcpStream::connect(host.address()).await?;
    stammers.write_all(b"PRI * HT").await?;
    put(host, 65_000).await?;

    let slow = Deaf::connect(host.address()).await?;
    let (unfinished, _open) = slow.get(&framed_get()?[..6], false).await?;
    let mut modules = host.modules();
    let upload = modules.upload(tokio_stream::once(UploadModule::default()).chain(tokio_stream::pending()));
    let status = timeout(PATIENCE, upload).await?.err().context("the upload has succeeded")?;
    ensure!(status.code() == Code::DeadlineExceeded && status.message().contains("transfer_time"), "{status:?}");
    let status = Status::from_header_map(timeout(PATIENCE, unfinished).await??.headers()).context("no status")?;
    ensure!(status.code() == Code::DeadlineExceeded, "{status:?}");
    until_refused(&cluster, 1, "slow_request", 2).await?;

    // 13 MB of replies by gRPC, and more by Connect.
    let refused = async |bound: &str| metric(&cluster, 1, &format!("refused_total{{bound=\"{bound}\"}}")).await;
    for (kind, body) in [("application/grpc", framed_get()?), ("application/json", br#"{"key":"k"}"#.to_vec())] {
        let (without_room, unread) = (refused("connection_memory").await?, refused("unread_reply").await?);
        let (deaf, mut calls) = (Deaf::connect(host.address()).await?, Vec::new());
        for _ in 0..200 {
            calls.push(deaf.get_as(kind, &body, true).await?);
        }
        // Translations that were under way together may take the connection so far above its bound that it ends at once.
        if kind == "application/grpc" {
            until_refused(&cluster, 1, "connection_memory", without_room + 1).await?;
            ensure!(metric(&cluster, 1, "waiting_bytes").await? <= 5 << 20);
        }
        put(host, 65_000).await?;
        // How it ends depends on what the client was sending.
        let _ = timeout(PATIENCE, deaf.connection).await.context("the connection stays open")?;
        until_refused(&cluster, 1, "unread_reply", unread + 1).await?;
        until_nothing_waits(&cluster).await?;
    }

    let _ = timeout(PATIENCE, stammers.read_to_end(&mut Vec::new())).await.context("half a preface is enough")?;
    until_refused(&cluster, 1, "handshake", 1).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_metadata_and_uploads_have_the_bounds_of_the_settings() -> Result<()> {
    let tables = "[overload]\nstreams_max = 5\nmetadata_bytes_max = \"40KiB\"\nuploads_max = 2\n";
    let cluster = cluster_with(1, tables, KV).await?;
    let host = cluster.client(1)?;
    let deaf = Deaf::connect(host.address()).await?;
    until("the host's settings", PATIENCE, async || {
        ensure!(deaf.sender.current_max_send_streams() == 5, "{}", deaf.sender.current_max_send_streams());
        Ok(())
    })
    .await?;

    let with_metadata = async |bytes| {
        let mut request = Request::new(GetStatus::default());
        request.metadata_mut().insert("padding", "x".repeat(bytes).parse()?);
        anyhow::Ok(host.cluster().status(request).await)
    };
    with_metadata(30_000).await??;
    let status = with_metadata(50_000).await?.err().context("the metadata was accepted")?;
    ensure!(status.code() == Code::InvalidArgument && status.message().contains("metadata_bytes_max"), "{status:?}");
    until_refused(&cluster, 1, "metadata", 1).await?;

    let mut endless = JoinSet::new();
    for _ in 0..2 {
        let mut modules = host.modules();
        endless.spawn(async move { modules.upload(tokio_stream::pending::<UploadModule>()).await });
    }
    until_metric(&cluster, 1, "uploads", |uploads| uploads == 2).await?;
    is_overload(&upload_once(host, "", KV).await.err().context("a third upload was accepted")?)?;
    until_refused(&cluster, 1, "uploads", 1).await?;
    drop(endless);
    until("room for an upload", PATIENCE, async || Ok(upload_once(host, "", KV).await?)).await?;
    cluster.passed()
}
