//! *Tabs*: pages that call the names through a WebSocket, and then are idle. Their proxy names one machine, and they
//! ask for another. The frames are encoded here, because a library would answer pings that a silent tab must not.

use std::{rc::Rc, time::Duration};

use anyhow::{Result, ensure};
use prost::Message;
use telegraft_linearizability::names::{Content, NAMES, Name, Op};
use telegraft_proto::{
    MACHINE_METADATA,
    kv::{GetReply, GetRequest, PutReply},
    v1::{SocketHeader, SocketRequest, SocketResponse},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::{
    clients::{Clients, KEY, PUT, content, put},
    hosts::{ADMIN_TOKEN, Hosts, address},
    stage::Stage,
};
use crate::plan::Feature;

/// The number of the tabs in the history.
const TAB: u8 = 101;
/// A tab gives its socket up if an answer takes longer.
const PATIENCE: Duration = Duration::from_secs(3);
/// The silence after which a host closes a socket, and how late it may be.
const SILENCE: Duration = Duration::from_secs(40);
const LATENESS: Duration = Duration::from_secs(3);
/// The code with which it does that.
const POLICY: [u8; 2] = 1008_u16.to_be_bytes();
/// The first bytes of frames.
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

/// Opens one tab after the other, for as long as the clients call. No world waits for the idle ones.
pub async fn browse(stage: Rc<Stage>, hosts: Rc<Hosts>, clients: Rc<Clients>) -> Result<()> {
    while !clients.is_over() {
        let host = stage.pick(&hosts.members());
        let name = stage.draw(|rng| rng.usize(..NAMES.len()));
        let visit = async {
            let mut tab = timeout(PATIENCE, Tab::open(stage.clone(), host, name)).await??;
            // A fault or a change of the name may meet the open socket.
            stage.pause(0..3_000).await;
            tab.read_and_write(&clients).await.map(|()| tab)
        };
        match visit.await {
            Ok(tab) => stage.spawn(tab.idle(hosts.clone())),
            Err(error) => stage.note(format_args!("a tab of {} at host {host}: {error}", NAMES[name])),
        }
        stage.pause(500..2_000).await;
    }
    Ok(())
}

struct Tab {
    stage: Rc<Stage>,
    stream: BufReader<TcpStream>,
    host: u8,
    /// The machine that its proxy names.
    name: Name,
    /// When its last call began.
    called: Duration,
}

impl Tab {
    async fn open(stage: Rc<Stage>, host: u8, name: Name) -> Result<Self> {
        let mut stream = BufReader::new(TcpStream::connect(address(host)).await?);
        let mut head = String::new();
        let handshake = format!(
            "GET /socket HTTP/1.1\r\nhost: {}\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-version: 13\r\n\
             sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n{MACHINE_METADATA}: {}\r\n\r\n",
            address(host),
            NAMES[name]
        );
        stream.write_all(handshake.as_bytes()).await?;
        while !head.ends_with("\r\n\r\n") {
            let bytes = stream.read_line(&mut head).await?;
            ensure!(bytes > 0, "the handshake has no answer");
        }
        ensure!(head.starts_with("HTTP/1.1 101"), "{head:?}");
        Ok(Self { stage, stream, host, name, called: Duration::ZERO })
    }

    /// Sends a frame with a mask of zeros.
    async fn send(&mut self, kind: u8, message: &[u8]) -> Result<()> {
        let mut frame = match u16::try_from(message.len())?.to_be_bytes() {
            [0, length @ 0..126] => vec![kind, 0x80 | length],
            [high, low] => vec![kind, 0xfe, high, low],
        };
        frame.extend_from_slice(&[0; 4]);
        frame.extend_from_slice(message);
        Ok(self.stream.write_all(&frame).await?)
    }

    async fn receive(&mut self) -> Result<(u8, Vec<u8>)> {
        let kind = self.stream.read_u8().await?;
        let length = match self.stream.read_u8().await? {
            126 => usize::from(self.stream.read_u16().await?),
            length => usize::from(length),
        };
        let mut message = vec![0; length];
        self.stream.read_exact(&mut message).await?;
        Ok((kind, message))
    }

    async fn call<R: Message + Default>(&mut self, id: u64, method: &str, request: &impl Message) -> Result<R> {
        let token = format!("Bearer {ADMIN_TOKEN}");
        let headers = [
            ("content-type", "application/proto"),
            ("authorization", token.as_str()),
            ("telegraft-consistency", "linearizable"),
            (MACHINE_METADATA, NAMES[(self.name + 1) % NAMES.len()]),
        ];
        let headers = headers.map(|(name, value)| SocketHeader { name: name.into(), value: value.into() }).to_vec();
        let path = format!("/{method}");
        let body = request.encode_to_vec().into();
        self.called = self.stage.now();
        self.send(BINARY, &SocketRequest { id, path, headers, body, end: true, cancel: false }.encode_to_vec()).await?;
        let mut status = 0_u32;
        let mut reply = Vec::<u8>::new();
        let mut has_ended = false;
        while !has_ended {
            if let (BINARY, message) = timeout(PATIENCE, self.receive()).await?? {
                let part = SocketResponse::decode(&message[..])?;
                reply.extend_from_slice(&part.body);
                (status, has_ended) = (status.max(part.status), part.end);
            }
        }
        ensure!(status == 200, "{method}: {status} {}", String::from_utf8_lossy(&reply));
        Ok(R::decode(&reply[..])?)
    }

    /// The history has both calls under the proxy's machine. Only a tab that could read writes, so few outcomes stay
    /// unknown.
    async fn read_and_write(&mut self, clients: &Clients) -> Result<()> {
        let call = clients.record.begin(TAB, Op::Get(self.name));
        let read = self
            .call::<GetReply>(1, "kv.v1.Kv/Get", &GetRequest { key: KEY.to_owned() })
            .await
            .map(|reply| content(&reply));
        clients.record.end(call, read.as_ref().ok().copied());
        let read = read?;
        let value = clients.next_value();
        self.stage.note(format_args!("a tab at host {}: get {}: {read:?}, put {value}", self.host, NAMES[self.name]));
        ensure!(!clients.is_over(), "the clients have finished");
        let call = clients.record.begin(TAB, Op::Put(self.name, value));
        let version = self.call::<PutReply>(2, PUT, &put(value)).await?.version;
        clients.record.end(call, Some(Content { value, version }));
        self.stage.occurs(Feature::SocketCall);
        Ok(())
    }

    /// Returns the message of the host's close frame.
    async fn until_closed(&mut self, answers_pings: bool) -> Result<Vec<u8>> {
        loop {
            match self.receive().await? {
                (CLOSE, message) => return Ok(message),
                (PING, message) if answers_pings => self.send(PONG, &message).await?,
                _ => {}
            }
        }
    }

    /// A socket must stay open if its tab answers pings, and otherwise be closed in time.
    async fn idle(mut self, hosts: Rc<Hosts>) -> Result<()> {
        let host = self.host;
        let answers_pings = self.stage.one_in(2);
        let end = timeout(SILENCE + LATENESS, self.until_closed(answers_pings)).await;
        if hosts.delayed_until.get() >= self.called {
            return Ok(());
        }
        match end {
            Ok(Ok(message)) if message.starts_with(&POLICY) => {
                let idle = self.stage.now().saturating_sub(self.called);
                ensure!(!answers_pings && idle >= SILENCE, "host {host} has closed a living socket after {idle:.1?}");
                self.stage.occurs(Feature::ClosedSocket);
            }
            // The host has stopped, or was killed.
            Ok(_) => {}
            Err(_) => {
                ensure!(answers_pings, "a silent socket stays open at host {host}");
                self.stage.occurs(Feature::KeptSocket);
            }
        }
        Ok(())
    }
}
