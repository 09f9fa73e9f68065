//! The WebSocket of the client port. Its frames are written by hand here; the tests in a browser have a real client.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_modules::BEACON;
use telegraft_proto::v1::{SocketHeader, SocketRequest, SocketResponse};
use telegraft_tests::polling::PATIENCE;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::{stream_of, wire::one_host};

const RUN: &str = "/beacon.v1.Beacon/Run";
const JSON: &str = "application/json";

struct Socket(BufReader<TcpStream>);

impl Socket {
    /// Sends the handshake of RFC 6455's example. Also returns the head of the response.
    async fn open(host: SocketAddr, more: &str) -> Result<(Self, String)> {
        let (mut stream, mut head) = (BufReader::new(TcpStream::connect(host).await?), String::new());
        let upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";
        stream.write_all(format!("GET /socket HTTP/1.1\r\nHost: {host}\r\n{upgrade}\r\n{more}\r\n").as_bytes()).await?;
        while !head.ends_with("\r\n\r\n") {
            ensure!(timeout(PATIENCE, stream.read_line(&mut head)).await?? > 0, "{head}");
        }
        Ok((Self(stream), head))
    }

    async fn send(&mut self, message: &[u8]) -> Result<()> {
        let head = [&[0x82, 0xff][..], &(message.len() as u64).to_be_bytes(), &[0; 4]].concat();
        Ok(self.0.write_all(&[&head, message].concat()).await?)
    }

    async fn post(&mut self, id: u64, (path, kind): (&str, &str), body: &[u8]) -> Result<()> {
        let headers = vec![SocketHeader { name: "content-type".into(), value: kind.into() }];
        self.send(&SocketRequest { id, path: path.into(), headers, ..Default::default() }.encode_to_vec()).await?;
        for part in body.chunks(64 << 10) {
            self.send(&SocketRequest { id, body: part.to_vec().into(), ..Default::default() }.encode_to_vec()).await?;
        }
        self.send(&SocketRequest { id, end: true, ..Default::default() }.encode_to_vec()).await
    }

    /// The next binary message.
    async fn next(&mut self) -> Result<SocketResponse> {
        loop {
            let kind = timeout(PATIENCE, self.0.read_u8()).await??;
            let length = match self.0.read_u8().await? {
                126 => self.0.read_u16().await?.into(),
                length => usize::from(length),
            };
            let mut message = vec![0; length];
            self.0.read_exact(&mut message).await?;
            if kind == 0x82 {
                return Ok(SocketResponse::decode(&message[..])?);
            }
        }
    }

    /// The status and the body of the response with this id.
    async fn response(&mut self, id: u64) -> Result<(u32, Value)> {
        let (mut status, mut body) = (0, Vec::new());
        loop {
            let part = self.next().await?;
            if part.id == id {
                status += part.status;
                body.extend(part.body);
                if part.end {
                    return Ok((status, serde_json::from_slice(&body)?));
                }
            }
        }
    }
}

/// Checks one socket with a live read and with calls.
pub async fn check_calls_and_live_reads(host: SocketAddr) -> Result<()> {
    let (mut socket, head) = Socket::open(host, "").await?;
    ensure!(head.starts_with("HTTP/1.1 101") && head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), "{head}");
    let asked = stream_of([json!({"reads": [{"method": "beacon.v1.Beacon/Fired"}]})]);
    socket.post(1, ("/telegraft.v1.Events/Live", "application/connect+json"), &asked).await?;
    ensure!(socket.next().await?.status == 200);
    let has_results = |part: SocketResponse| part.id == 1 && String::from_utf8_lossy(&part.body).contains("digest");
    ensure!(has_results(socket.next().await?));
    let insert = json!({"steps": [{"sql": "INSERT INTO fired VALUES (1, 1, 'a', 1, 0)"}]});
    socket.post(2, (RUN, JSON), insert.to_string().as_bytes()).await?;
    while !has_results(socket.next().await?) {}
    socket.send(&SocketRequest { id: 1, cancel: true, ..Default::default() }.encode_to_vec()).await?;

    socket.post(3, (RUN, JSON), json!({"steps": [{"fail": "a".repeat(900_000)}]}).to_string().as_bytes()).await?;
    let (status, error) = socket.response(3).await?;
    ensure!(status == 400 && error["code"] == "failed_precondition", "{status}: {error:.200}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_socket_carries_calls_and_live_reads_of_allowed_pages() -> Result<()> {
    let (cluster, host) = one_host(BEACON, "[web]\nallowed_origins = [\"http://app.example\"]\n").await?;
    check_calls_and_live_reads(host).await?;
    let (_, head) = Socket::open(host, "Origin: http://other.example\r\n").await?;
    ensure!(head.starts_with("HTTP/1.1 403"), "{head}");

    let (mut socket, _) = Socket::open(host, "Origin: http://app.example\r\n").await?;
    socket.post(1, (RUN, JSON), &vec![b' '; 20 << 20]).await?;
    ensure!(socket.response(1).await?.0 == 400);
    for (id, path) in (2..).zip(["/socket", "/telegraft.internal.v1.Peer/Raft"]) {
        socket.post(id, (path, JSON), b"{}").await?;
        ensure!(socket.response(id).await?.0 >= 400);
    }
    for wrong in [vec![0xff], vec![0; 200 << 10]] {
        let (mut socket, _) = Socket::open(host, "").await?;
        let ended = async { socket.send(&wrong).await.and(socket.next().await) }.await;
        ensure!(ended.is_err_and(|error| error.is::<std::io::Error>()), "the socket stays open");
    }
    cluster.passed()
}
