//! The links between hosts. Each host announces an address here, and its peers' bytes are passed on late, or held. Clients reach
//! every host directly, so they can call both sides of a split.

use std::{collections::BTreeSet, net::SocketAddr, rc::Rc};

use anyhow::Result;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, watch},
    task::spawn_local,
};

use super::stage::Stage;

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
            self.travel(from, to).await;
            read.ok().filter(|read| *read > 0)?;
            if output.write_all(&bytes).await.is_err() {
                // What the other end has sent before is still on its way.
                return std::future::pending().await;
            }
            bytes.clear();
        }
    }

    async fn travel(&self, from: u8, to: u8) {
        let delay_ms = self.weather.borrow().delay_ms;
        if delay_ms > 0 {
            self.stage.pause(0..delay_ms).await;
        }
        let _ = self.weather.subscribe().wait_for(|weather| !weather.cut.contains(&(from, to))).await;
    }
}
