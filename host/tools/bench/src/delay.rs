//! Proxies on loopback that delay what hosts send each other, like a network between regions.

use std::time::Duration;

use bytes::BytesMut;
use telegraft_cli_base::{failure::Failure, local::Ports};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// Maximum number of reads that are under way in one direction, and the size of each, in bytes.
const READS_MAX: usize = 4_096;
const READ_BYTES: usize = 64 << 10;

/// The addresses at which hosts reach each other. Dropping it ends their proxies.
pub struct Network {
    pub peers: Vec<String>,
    _proxies: JoinSet<()>,
}

impl Network {
    /// Starts a proxy for the peer port of each host, unless a round trip is to take no time.
    pub async fn start(ports: &[Ports], round_trip: Duration) -> Result<Self, Failure> {
        let mut peers = Vec::from_iter(ports.iter().map(|ports| format!("127.0.0.1:{}", ports.peer)));
        let mut proxies = JoinSet::new();
        if round_trip.is_zero() {
            return Ok(Self { peers, _proxies: proxies });
        }
        let failed = |error| Failure::refused(format!("cannot start a proxy: {error}"));
        for peer in &mut peers {
            let listener = TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
            let target = std::mem::replace(peer, listener.local_addr().map_err(failed)?.to_string());
            proxies.spawn(async move {
                while let Ok((socket, _)) = listener.accept().await {
                    tokio::spawn(relay(socket, target.clone(), round_trip / 2));
                }
            });
        }
        Ok(Self { peers, _proxies: proxies })
    }
}

/// Connects an accepted socket to `target`, and delays the bytes in both directions.
async fn relay(near: TcpStream, target: String, delay: Duration) -> io::Result<()> {
    let far = TcpStream::connect(target).await?;
    near.set_nodelay(true).and(far.set_nodelay(true))?;
    let (from_near, to_near) = near.into_split();
    let (from_far, to_far) = far.into_split();
    tokio::try_join!(copy_with_delay(from_near, to_far, delay), copy_with_delay(from_far, to_near, delay)).map(drop)
}

/// Copies one direction of a connection. Each piece is written `delay` after it was read. Reading goes on meanwhile, so
/// the delay adds latency without limiting the throughput.
async fn copy_with_delay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) -> io::Result<()> {
    let (sent, mut under_way) = mpsc::channel(READS_MAX);
    let read = async move {
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        while from.read_buf(&mut buffer).await? > 0 && sent.send((Instant::now() + delay, buffer.split())).await.is_ok()
        {
            buffer.reserve(READ_BYTES / 4);
        }
        Ok(())
    };
    let write = async move {
        while let Some((due, bytes)) = under_way.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}
