//! Clients that make a host hold memory or wait: with calls that cannot be answered, replies that they do not read, and
//! requests that they do not finish.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;
use telegraft_modules::KV;
use telegraft_proto::{
    kv::{GetRequest, PutRequest, kv_client::KvClient},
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
use tonic::{Code, Request, Status, codec::CompressionEncoding, transport::Endpoint};

use super::{cluster_with, is_overload, metric, until_metric, until_refused};

const GET: &str = "/kv.v1.Kv/Get";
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
    let method = "kv.v1.Kv/Get".into();
    let payload = vec![0; 200_000].into();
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
        let mut client = client.clone();
        let mut request = Request::new(read.clone());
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
pub struct Deaf {
    address: SocketAddr,
    sender: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
    /// The `grpc-timeout` of its calls, which only the host applies.
    pub time_limit: Option<&'static str>,
}

impl Deaf {
    pub async fn connect(address: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(address).await?;
        let (sender, connection) = h2::client::Builder::new().initial_window_size(0).handshake(socket).await?;
        Ok(Self { address, sender, connection: tokio::spawn(connection), time_limit: None })
    }

    /// Sends the body of a `Get`, which `ends` or not.
    async fn get(&self, body: &[u8], ends: bool) -> Result<(ResponseFuture, h2::SendStream<Bytes>)> {
        self.call(GET, "application/grpc", body, ends).await
    }

    pub async fn call(
        &self,
        path: &str,
        kind: &str,
        body: &[u8],
        ends: bool,
    ) -> Result<(ResponseFuture, h2::SendStream<Bytes>)> {
        let head = http::Request::post(format!("http://{}{path}", self.address))
            .header("content-type", kind)
            .header("te", "trailers");
        let head = self.time_limit.into_iter().fold(head, |head, limit| head.header("grpc-timeout", limit));
        let (response, mut stream) = self.sender.clone().ready().await?.send_request(head.body(())?, false)?;
        stream.send_data(Bytes::copy_from_slice(body), ends)?;
        Ok((response, stream))
    }
}

fn framed_get() -> Result<Vec<u8>> {
    framed(&GetRequest { key: "k".into() })
}

/// A short message with its head.
pub fn framed(message: &impl Message) -> Result<Vec<u8>> {
    let message = message.encode_to_vec();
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
        let without_room = refused("connection_memory").await?;
        let unread = refused("unread_reply").await?;
        let deaf = Deaf::connect(host.address()).await?;
        let mut calls = Vec::new();
        for _ in 0..200 {
            calls.push(deaf.call(GET, kind, &body, true).await?);
        }
        // Translations that were under way together may take the connection so far above its bound that it ends at
        // once.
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

/// Ignores the host's settings, and begins calls that never end. Waits until those after the `allowed` ones are
/// refused.
async fn open_streams(address: SocketAddr, allowed: u32, further: u32) -> Result<TcpStream> {
    // Numbers of RFC 9113.
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_HEADERS: u8 = 4;
    const REFUSED_STREAM: u32 = 7;
    let mut headers = Vec::new();
    for (name, value) in
        [(":method", "POST"), (":scheme", "http"), (":path", GET), ("content-type", "application/grpc")]
    {
        // A literal field that is not indexed (RFC 7541, section 6.2.2).
        headers.extend([&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat());
    }
    let frame = |kind, flags, stream: u32, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags], &stream.to_be_bytes()[..], payload].concat()
    };
    let streams = (0..allowed + further).map(|number| 2 * number + 1);
    let mut sent = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat();
    sent.extend(streams.clone().flat_map(|stream| frame(HEADERS, END_HEADERS, stream, &headers)));
    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(&sent).await?;
    for expected in streams.skip(allowed as usize) {
        let reset = loop {
            let [length @ .., kind] = timeout(PATIENCE, socket.read_u32()).await??.to_be_bytes();
            let _flags = socket.read_u8().await?;
            let stream = socket.read_u32().await?;
            let mut payload = vec![0; length.iter().fold(0, |all, byte| (all << 8) + usize::from(*byte))];
            socket.read_exact(&mut payload).await?;
            if kind == RST_STREAM {
                break (stream, payload);
            }
        };
        ensure!(reset == (expected, REFUSED_STREAM.to_be_bytes().to_vec()), "{reset:?}");
    }
    Ok(socket)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_beyond_the_length_of_the_queue_are_refused_and_have_no_effect() -> Result<()> {
    let cluster = cluster_with(1, "[requests]\npending_max = 4\n", KV).await?;
    let kv = KvClient::new(cluster.client(1)?.channel());
    let put = || {
        let mut kv = kv.clone();
        async move { kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await }
    };
    let mut applied = 0;
    until("a full queue", PATIENCE, async || {
        let answers = (0..512).map(|_| put()).collect::<JoinSet<_>>().join_all().await;
        let refusals: Vec<Status> = answers.into_iter().filter_map(Result::err).collect();
        applied += 512 - refusals.len() as u64;
        ensure!(refusals.iter().any(|status| status.message().contains("requests.pending_max")), "{refusals:?}");
        Ok(refusals)
    })
    .await?
    .iter()
    .try_for_each(is_overload)?;
    until_refused(&cluster, 1, "queue_length", 1).await?;
    ensure!(put().await?.into_inner().version == applied + 1, "{applied} writes were answered");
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

    ensure!(metric(&cluster, 1, "streams_full_total").await? == 0);
    let _open = open_streams(host.address(), 5, 15).await?;
    until_metric(&cluster, 1, "streams_full_total", |times| times == 1).await?;

    let with_metadata = async |bytes| {
        let mut request = Request::new(GetStatus::default());
        request.metadata_mut().insert("padding", "x".repeat(bytes).parse()?);
        anyhow::Ok(host.cluster().status(request).await)
    };
    with_metadata(30_000).await??;
    let status = with_metadata(50_000).await?.err().context("the metadata was accepted")?;
    ensure!(status.code() == Code::InvalidArgument && status.message().contains("metadata_bytes_max"), "{status:?}");
    until_refused(&cluster, 1, "metadata", 1).await?;

    // The refusal quotes the value, whose characters must all be escaped. Many clients accept 8 KiB of headers.
    let modest = Endpoint::from_shared(format!("http://{}", host.address()))?.http2_max_header_list_size(8 << 10);
    let mut request = Request::new(GetRequest::default());
    request.metadata_mut().insert("telegraft-consistency", "%".repeat(20_000).parse()?);
    let status = KvClient::new(modest.connect().await?).get(request).await.err().context("the read was answered")?;
    ensure!(status.code() == Code::InvalidArgument && status.message().ends_with("%…"), "{status:?}");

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
