//! The links between hosts. Each host announces an address here, and its peers' bytes are passed on late, or held.
//! Clients reach every host directly, so they can call both sides of a split.

use std::{
    cell::Cell,
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
    rc::Rc,
    time::Duration,
};

use anyhow::Result;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, Interest},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, watch},
    task::spawn_local,
    time::{Instant, sleep, sleep_until},
};

use super::stage::Stage;

/// On a link with a latency, one in so many pieces takes twice as long, like a packet that is sent again. It holds up
/// those behind it.
const LATE_PIECE_RARITY: u32 = 50;

/// Bytes on their way over a link with a latency. An empty piece is the end of the connection.
struct Piece {
    bytes: Vec<u8>,
    arrival: Instant,
}

/// The state of all links.
#[derive(Default)]
pub struct Weather {
    /// The links, from one host to another, that hold all bytes.
    pub cut: BTreeSet<(u8, u8)>,
    /// The longest delay, in milliseconds.
    pub delay_ms: u64,
}

pub struct Wires {
    stage: Rc<Stage>,
    pub weather: watch::Sender<Weather>,
    /// The time that all bytes take, whatever the weather.
    pub latency: Cell<Duration>,
    /// Breaks all connections.
    pub reset: Notify,
    /// While this is set, the announced addresses refuse connections, as those of hosts that do not run would.
    pub is_unplugged: watch::Sender<bool>,
}

/// The address on which a host listens for its peers.
pub fn listening(host: u8) -> String {
    format!("127.0.0.{host}:7401")
}

/// The address at which its peers reach it.
pub fn announced(host: u8) -> String {
    format!("127.0.1.{host}:7401")
}

impl Wires {
    pub fn new(stage: &Rc<Stage>) -> Rc<Self> {
        Rc::new(Self {
            stage: stage.clone(),
            weather: watch::Sender::default(),
            latency: Cell::default(),
            reset: Notify::new(),
            is_unplugged: watch::Sender::default(),
        })
    }

    /// Lays the links to a host.
    pub async fn lay(self: &Rc<Self>, to: u8) -> Result<()> {
        let wires = self.clone();
        let mut listener = TcpListener::bind(announced(to)).await?;
        self.stage.spawn(async move {
            let mut is_unplugged = wires.is_unplugged.subscribe();
            loop {
                let accepted = tokio::select! {
                    biased;
                    _ = is_unplugged.wait_for(|is| *is) => None,
                    accepted = listener.accept() => Some(accepted?),
                };
                if let Some((socket, SocketAddr::V4(from))) = accepted {
                    spawn_local(wires.clone().carry(socket, from.ip().octets()[3], to));
                } else {
                    drop(listener);
                    is_unplugged.wait_for(|is| !is).await?;
                    listener = TcpListener::bind(announced(to)).await?;
                }
            }
        });
        Ok(())
    }

    async fn carry(self: Rc<Self>, near: TcpStream, from: u8, to: u8) {
        if !self.latency.get().is_zero() {
            // TCP's handshake takes a round trip. A caller that gives up meanwhile has sent nothing.
            sleep(self.latency.get() * 2).await;
            if near.ready(Interest::READABLE).await.is_ok_and(|ready| ready.is_read_closed()) {
                return;
            }
        }
        self.travel(from, to).await;
        let Ok(far) = TcpStream::connect(listening(to)).await else { return };
        let (near_in, near_out) = near.into_split();
        let (far_in, far_out) = far.into_split();
        tokio::select! {
            _ = self.pass(near_in, far_out, from, to) => {}
            _ = self.pass(far_in, near_out, to, from) => {}
            () = self.reset.notified() => {}
        }
    }

    /// Passes bytes on until the connection ends. Its end travels like them.
    async fn pass(&self, mut input: OwnedReadHalf, mut output: OwnedWriteHalf, from: u8, to: u8) -> Option<()> {
        let mut bytes = Vec::with_capacity(64 << 10);
        loop {
            let read = input.read_buf(&mut bytes).await;
            if !self.latency.get().is_zero() {
                self.pass_with_latency(&mut bytes, &mut input, &mut output, from, to).await?;
                continue;
            }
            self.travel(from, to).await;
            read.ok().filter(|read| *read > 0)?;
            if output.write_all(&bytes).await.is_err() {
                // What the other end has sent before is still on its way.
                return std::future::pending().await;
            }
            bytes.clear();
        }
    }

    /// Passes on `bytes` and what follows them, until nothing is on its way. Many pieces travel at once, so a latency
    /// does not limit the rate. Returns `None` at the end of the connection.
    async fn pass_with_latency(
        &self,
        bytes: &mut Vec<u8>,
        input: &mut OwnedReadHalf,
        output: &mut OwnedWriteHalf,
        from: u8,
        to: u8,
    ) -> Option<()> {
        let mut pieces = VecDeque::from([self.take_piece(bytes)]);
        while let Some(arrival) = pieces.front().map(|piece| piece.arrival) {
            let is_open = pieces.back().is_some_and(|piece| !piece.bytes.is_empty());
            tokio::select! {
                biased;
                () = sleep_until(arrival) => {
                    self.until_uncut(from, to).await;
                    let piece = pieces.pop_front().filter(|piece| !piece.bytes.is_empty())?;
                    // If the other end is gone, the opposite direction ends the connection.
                    let _ = output.write_all(&piece.bytes).await;
                }
                _ = input.read_buf(bytes), if is_open => pieces.push_back(self.take_piece(bytes)),
            }
        }
        Some(())
    }

    fn take_piece(&self, bytes: &mut Vec<u8>) -> Piece {
        let trips = if self.stage.one_in(LATE_PIECE_RARITY) { 2 } else { 1 };
        let piece = Piece { bytes: bytes.clone(), arrival: Instant::now() + self.latency.get() * trips };
        bytes.clear();
        piece
    }

    async fn travel(&self, from: u8, to: u8) {
        let delay_ms = self.weather.borrow().delay_ms;
        if delay_ms > 0 {
            self.stage.pause(0..delay_ms).await;
        }
        self.until_uncut(from, to).await;
    }

    async fn until_uncut(&self, from: u8, to: u8) {
        let _ = self.weather.subscribe().wait_for(|weather| !weather.cut.contains(&(from, to))).await;
    }
}
