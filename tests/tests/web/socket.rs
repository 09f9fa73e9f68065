//! The WebSocket of the client port. Its frames are written by hand here; the tests in a browser have a real client.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use http::{HeaderMap, HeaderName, HeaderValue};
use nix::sys::signal::Signal;
use prost::Message as _;
use serde_json::json;
use telegraft_modules::BEACON;
use telegraft_proto::v1::{SocketHeader, SocketRequest, SocketResponse};
use telegraft_tests::polling::PATIENCE;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::{
    STREAM, stream_of,
    wire::{Answer, Call, one_host},
};

const RUN: &str = "/beacon.v1.Beacon/Run";
const JSON: &str = "application/json";
/// The first bytes of frames.
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;

pub struct Socket(BufReader<TcpStream>);

impl Socket {
    /// Sends the handshake of RFC 6455's example. Also returns the head of the response.
    pub async fn open(host: SocketAddr, more: &str) -> Result<(Self, String)> {
        Self::open_under(&host.to_string(), host, more).await
    }

    /// Like [`Self::open`], with `name` in the header `Host`.
    pub async fn open_under(name: &str, host: SocketAddr, more: &str) -> Result<(Self, String)> {
        let mut stream = BufReader::new(TcpStream::connect(host).await?);
        let mut head = String::new();
        let upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
        stream.write_all(format!("GET /socket HTTP/1.1\r\nHost: {name}\r\n{upgrade}\r\n{more}\r\n").as_bytes()).await?;
        while !head.ends_with("\r\n\r\n") {
            ensure!(timeout(PATIENCE, stream.read_line(&mut head)).await?? > 0, "{head}");
        }
        Ok((Self(stream), head))
    }

    async fn send_frame(&mut self, kind: u8, message: &[u8]) -> Result<()> {
        let head = [&[kind, 0xff][..], &(message.len() as u64).to_be_bytes(), &[0; 4]].concat();
        Ok(self.0.write_all(&[&head, message].concat()).await?)
    }

    async fn send(&mut self, part: SocketRequest) -> Result<()> {
        self.send_frame(BINARY, &part.encode_to_vec()).await
    }

    async fn post(&mut self, id: u64, Call { path, headers, body, .. }: Call) -> Result<()> {
        let headers = headers.into_iter().map(|(name, value)| SocketHeader { name: name.into(), value }).collect();
        self.send(SocketRequest { id, path, headers, ..Default::default() }).await?;
        for part in body.chunks(64 << 10) {
            self.send(SocketRequest { id, body: part.to_vec().into(), ..Default::default() }).await?;
        }
        self.send(SocketRequest { id, end: true, ..Default::default() }).await
    }

    /// The next frame of a kind.
    async fn frame(&mut self, wanted: u8) -> Result<Vec<u8>> {
        let read = async {
            loop {
                let kind = self.0.read_u8().await?;
                let length = match self.0.read_u8().await? {
                    126 => self.0.read_u16().await?.into(),
                    length => usize::from(length),
                };
                let mut message = vec![0; length];
                self.0.read_exact(&mut message).await?;
                if kind == wanted {
                    return anyhow::Ok(message);
                }
            }
        };
        timeout(PATIENCE, read).await?
    }

    async fn next(&mut self) -> Result<SocketResponse> {
        Ok(SocketResponse::decode(&self.frame(BINARY).await?[..])?)
    }

    async fn check_closed(&mut self, code: u16) -> Result<()> {
        let frame = self.frame(CLOSE).await?;
        ensure!(frame.starts_with(&code.to_be_bytes()), "not {code}: {}", frame.escape_ascii());
        Ok(())
    }

    /// What is left of the response with this id.
    async fn response(&mut self, id: u64) -> Result<Answer> {
        let mut status = 0;
        let mut headers = HeaderMap::new();
        let mut body = Vec::<u8>::new();
        loop {
            let part = self.next().await?;
            if part.id == id {
                status += u16::try_from(part.status)?;
                for SocketHeader { name, value } in part.headers {
                    headers.append(HeaderName::try_from(name)?, HeaderValue::try_from(value)?);
                }
                body.extend(part.body);
                if part.end {
                    return Ok(Answer { status, headers, body: body.into() });
                }
            }
        }
    }

    pub async fn call(&mut self, id: u64, call: Call) -> Result<Answer> {
        self.post(id, call).await?;
        self.response(id).await
    }
}

fn live_read() -> Call {
    Call::post(
        "/telegraft.v1.Events/Live",
        STREAM,
        stream_of([json!({"reads": [{"method": "beacon.v1.Beacon/Fired"}]})]),
    )
}

/// Checks one socket with a live read and with calls.
pub async fn check_calls_and_live_reads(host: SocketAddr) -> Result<()> {
    let (mut socket, head) = Socket::open(host, "").await?;
    ensure!(head.starts_with("HTTP/1.1 101") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    socket.post(1, live_read()).await?;
    ensure!(socket.next().await?.status == 200);
    let has_results = |part: SocketResponse| part.id == 1 && String::from_utf8_lossy(&part.body).contains("digest");
    ensure!(has_results(socket.next().await?));
    let insert = json!({"steps": [{"sql": "INSERT INTO fired VALUES (1, 1, 'a', 1, 0)"}]});
    socket.post(2, Call::json(RUN, &insert)).await?;
    while !has_results(socket.next().await?) {}
    socket.send(SocketRequest { id: 1, cancel: true, ..Default::default() }).await?;

    let large = Call::json(RUN, &json!({"steps": [{"fail": "a".repeat(900_000)}]}));
    socket.call(3, large).await?.error(400, "failed_precondition", "aaa")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_socket_carries_calls_and_live_reads_of_allowed_pages() -> Result<()> {
    let (mut cluster, host) = one_host(BEACON, "[web]\nallowed_origins = [\"http://app.example\"]\n").await?;
    check_calls_and_live_reads(host).await?;
    let (_, head) = Socket::open(host, "Origin: http://other.example\r\n").await?;
    ensure!(head.starts_with("HTTP/1.1 403"), "{head}");
    let (_, head) = Socket::open(host, "Authorization: bearer of-a-proxy\r\n").await?;
    ensure!(head.starts_with("HTTP/1.1 400"), "{head}");

    let (mut socket, _) = Socket::open(host, "Origin: http://app.example\r\n").await?;
    ensure!(socket.call(1, Call::post(RUN, JSON, vec![b' '; 20 << 20])).await?.status == 429);
    for (id, path) in (2..).zip(["/socket", "/telegraft.internal.v1.Peer/Raft"]) {
        ensure!(socket.call(id, Call::post(path, JSON, "{}")).await?.status >= 400);
    }
    socket.call(4, Call::post(RUN, JSON, "{}").with("origin", "http://other.example")).await?.reply()?;

    let with_host = SocketRequest { path: format!("http://app.example{RUN}"), ..Default::default() };
    for (kind, message, code) in [
        (CLOSE, 1000_u16.to_be_bytes().to_vec(), 1000),
        (0x83, vec![], 1002),
        (0x81, b"text".to_vec(), 1003),
        (BINARY, vec![0xff], 1007),
        (BINARY, with_host.encode_to_vec(), 1008),
        (BINARY, vec![0; 200 << 10], 1009),
    ] {
        let (mut socket, _) = Socket::open(host, "").await?;
        // The host may close before it has read all of it.
        let _ = socket.send_frame(kind, &message).await;
        socket.check_closed(code).await?;
    }

    socket.post(5, live_read()).await?;
    ensure!(socket.next().await?.status == 200);
    cluster.host(1)?.signal(Signal::SIGTERM)?;
    let last = socket.response(5).await?;
    ensure!(String::from_utf8_lossy(&last.body).contains("STOPPING"), "{last:?}");
    socket.check_closed(1001).await?;
    ensure!(cluster.host_mut(1)?.wait_for_end(PATIENCE)?.success());
    cluster.passed()
}
