//! A network between hosts that tests can cut. Hosts reach each other through proxies in this process, one for each
//! host.
//!
//! A proxy finds out which host has opened a connection: the one whose process owns the other end of the socket
//! (proc(5)). So each direction between two hosts can be cut alone. Bytes that meet a cut wait, as TCP would send them
//! again: they arrive after the cut, unless the hosts have given up the connection. New connections need both
//! directions.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{OnceCell, mpsc, watch},
    task::{JoinSet, spawn_blocking},
    time::Instant,
};

/// Number of bytes that a proxy reads at once.
const BUFFER_BYTES: usize = 64 << 10;

/// Number of bytes that pass although large packets are lost.
const SMALL_BYTES: usize = 8 << 10;

/// Number of bytes that a crawling connection carries at once, and the pause before them.
const CRAWL: (usize, Duration) = (100, Duration::from_millis(50));

/// One direction between two hosts: from the first to the second.
pub type Direction = (u64, u64);

/// The network of one cluster. Its proxies end when it is dropped.
#[derive(Debug, Default)]
pub struct Network {
    wires: Wires,
    proxies: JoinSet<()>,
}

/// What the proxies know.
#[derive(Clone, Debug, Default)]
struct Wires {
    /// The directions that are cut.
    cut: watch::Sender<BTreeSet<Direction>>,
    /// The hosts whose large packets are lost.
    narrow: watch::Sender<BTreeSet<u64>>,
    /// The directions that crawl.
    slow: watch::Sender<BTreeSet<Direction>>,
    /// The time that all bytes take, once the links are distant.
    latency: watch::Sender<Option<Duration>>,
    /// The ids of the hosts' processes.
    processes: Arc<Mutex<BTreeMap<u64, Arc<AtomicU32>>>>,
}

impl Network {
    /// Starts the proxy of host `id`, which listens on `listens`. Returns the address for the other hosts.
    ///
    /// # Errors
    ///
    /// If no port is free.
    pub fn connect(&mut self, id: u64, listens: SocketAddr) -> Result<SocketAddr> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("opening a proxy's port")?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let listener = TcpListener::from_std(listener)?;
        self.proxies.spawn(self.wires.clone().accept(id, listener, listens));
        Ok(address)
    }

    /// Tells the proxies where to find the id of a host's process.
    pub fn identify(&self, id: u64, process: Arc<AtomicU32>) {
        self.wires.processes.lock().unwrap_or_else(PoisonError::into_inner).insert(id, process);
    }

    /// Cuts these directions, in addition to those that are cut already.
    pub fn cut(&self, directions: impl IntoIterator<Item = Direction>) {
        self.wires.cut.send_modify(|cut| cut.extend(directions));
    }

    /// Lets each connection hang as soon as a host sends much at once, as with a wrong MTU.
    pub fn lose_large_packets(&self, from: u64) {
        self.wires.narrow.send_modify(|hosts| hosts.extend([from]));
    }

    /// Limits each connection to 2 kB a second in these directions.
    pub fn crawl(&self, directions: impl IntoIterator<Item = Direction>) {
        self.wires.slow.send_modify(|slow| slow.extend(directions));
    }

    /// Lets all bytes take this time from now on, as between continents. Nothing ends that, and no other fault applies.
    pub fn make_distant(&self, latency: Duration) {
        self.wires.latency.send_replace(Some(latency));
    }

    /// Ends all cuts.
    pub fn heal(&self) {
        self.wires.slow.send_modify(BTreeSet::clear);
        self.wires.cut.send_modify(BTreeSet::clear);
        self.wires.narrow.send_modify(BTreeSet::clear);
    }
}

impl Wires {
    /// Accepts the connections to host `to`.
    async fn accept(self, to: u64, listener: TcpListener, listens: SocketAddr) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    // A connection that fails is closed. The hosts open another one.
                    Ok((stream, _)) => drop(connections.spawn(self.clone().carry(stream, to, listens))),
                    Err(_) => tokio::time::sleep(crate::polling::INTERVAL).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Carries the bytes of one connection to host `to`, in both directions, until both ends have closed it.
    async fn carry(self, caller: TcpStream, to: u64, listens: SocketAddr) -> Result<()> {
        let link = Link { wires: self, ends: (caller.peer_addr()?, caller.local_addr()?), from: OnceCell::new() };
        link.until_open(|from| [(from, to), (to, from)]).await?;
        let host = TcpStream::connect(listens).await?;
        caller.set_nodelay(true)?;
        host.set_nodelay(true)?;
        let (from_caller, to_caller) = caller.into_split();
        let (from_host, to_host) = host.into_split();
        let requests = pump(from_caller, to_host, &link, |from| (from, to));
        let replies = pump(from_host, to_caller, &link, |from| (to, from));
        // Find the caller meanwhile, so that a cut between other hosts does not delay this connection.
        let (requests, replies, _) = tokio::join!(requests, replies, link.caller());
        requests.and(replies)
    }

    /// The host whose process has the socket that is connected from `caller` to `proxy`.
    fn owner(&self, caller: SocketAddr, proxy: SocketAddr) -> Result<u64> {
        let sockets = fs::read_to_string("/proc/net/tcp").context("listing the sockets")?;
        let ends = [caller, proxy].map(|end| format!(":{:04X}", end.port()));
        let inode = sockets.lines().find_map(|line| {
            let mut fields = line.split_whitespace().skip(1);
            let matches = ends.iter().all(|end| fields.next().is_some_and(|field| field.ends_with(end.as_str())));
            // The inode is the tenth field of the line.
            matches.then(|| fields.nth(6)).flatten()
        });
        let socket = format!("socket:[{}]", inode.context("the caller has closed the connection")?);
        let processes = self.processes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let owns = |process: &AtomicU32| {
            let files = fs::read_dir(format!("/proc/{}/fd", process.load(Relaxed))).into_iter().flatten().flatten();
            files.into_iter().any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*socket))
        };
        processes.into_iter().find(|(_, process)| owns(process)).map(|(id, _)| id).context("no host has this socket")
    }
}

/// One connection through a proxy.
struct Link {
    wires: Wires,
    /// The addresses of the caller and the proxy.
    ends: (SocketAddr, SocketAddr),
    from: OnceCell<u64>,
}

impl Link {
    /// The host that has opened the connection. Finding it takes milliseconds, in which other connections must
    /// continue.
    async fn caller(&self) -> Result<u64> {
        let wires = self.wires.clone();
        let (caller, proxy) = self.ends;
        self.from
            .get_or_try_init(|| async move { spawn_blocking(move || wires.owner(caller, proxy)).await? })
            .await
            .copied()
    }

    /// Waits until none of these directions is cut. They depend on the caller.
    async fn until_open<const N: usize>(&self, directions: impl Fn(u64) -> [Direction; N]) -> Result<()> {
        if !self.wires.cut.borrow().is_empty() {
            let directions = directions(self.caller().await?);
            self.wires.cut.subscribe().wait_for(|cut| !directions.iter().any(|one| cut.contains(one))).await?;
        }
        Ok(())
    }
}

/// Copies bytes until the sender has closed its end. While the direction is cut, they wait.
async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: &Link,
    direction: impl Fn(u64) -> Direction,
) -> Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let latency = *link.wires.latency.borrow();
        if let Some(latency) = latency {
            return pump_with_latency(from, to, latency).await;
        }
        let read = from.read(&mut buffer).await;
        link.until_open(|caller| [direction(caller)]).await?;
        if read.as_ref().is_ok_and(|length| *length > SMALL_BYTES) && !link.wires.narrow.borrow().is_empty() {
            let (sender, _) = direction(link.caller().await?);
            link.wires.narrow.subscribe().wait_for(|hosts| !hosts.contains(&sender)).await?;
        }
        match read {
            Ok(0) | Err(_) => return Ok(to.shutdown().await?),
            Ok(length) if link.wires.slow.borrow().is_empty() => to.write_all(&buffer[..length]).await?,
            Ok(length) => {
                let direction = direction(link.caller().await?);
                for piece in buffer[..length].chunks(CRAWL.0) {
                    if link.wires.slow.borrow().contains(&direction) {
                        tokio::time::sleep(CRAWL.1).await;
                    }
                    to.write_all(piece).await?;
                }
            }
        }
    }
}

/// Copies bytes until the sender has closed its end. Each piece takes `latency`, and many are on their way at once.
async fn pump_with_latency(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, latency: Duration) -> Result<()> {
    let (sender, mut on_their_way) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            sender.send((Instant::now() + latency, buffer[..length].to_vec()))?;
        }
        anyhow::Ok(())
    };
    let write = async move {
        while let Some((arrival, piece)) = on_their_way.recv().await {
            tokio::time::sleep_until(arrival).await;
            to.write_all(&piece).await?;
        }
        anyhow::Ok(to.shutdown().await?)
    };
    tokio::try_join!(read, write)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::polling::{PATIENCE, until};
    use anyhow::ensure;
    use tokio::time::timeout;

    /// A connection from this process, as host 1, to a listener, as host 2.
    async fn connected(network: &mut Network) -> Result<(TcpStream, TcpStream)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        network.identify(1, Arc::new(AtomicU32::new(std::process::id())));
        let proxy = network.connect(2, listener.local_addr()?)?;
        let one = TcpStream::connect(proxy).await?;
        Ok((one, timeout(PATIENCE, listener.accept()).await??.0))
    }

    #[tokio::test]
    async fn each_direction_is_cut_alone_and_nothing_is_lost() -> Result<()> {
        let mut network = Network::default();
        let (mut one, mut two) = connected(&mut network).await?;
        network.cut([(1, 2)]);
        one.write_all(b"request").await?;
        two.write_all(b"reply").await?;
        let mut reply = [0; 5];
        timeout(PATIENCE, one.read_exact(&mut reply)).await??;
        ensure!(&reply == b"reply");
        let mut request = [0; 7];
        ensure!(two.try_read(&mut request).is_err(), "it has passed the cut");
        network.heal();
        timeout(PATIENCE, two.read_exact(&mut request)).await??;
        ensure!(&request == b"request");
        Ok(())
    }

    #[tokio::test]
    async fn the_connections_end_with_the_network() -> Result<()> {
        let mut network = Network::default();
        let (one, _two) = connected(&mut network).await?;
        drop(network);
        until("the end of the connection", PATIENCE, async || {
            one.readable().await?;
            ensure!(one.try_read(&mut [0; 1]).is_ok_and(|length| length == 0));
            Ok(())
        })
        .await
    }
}
