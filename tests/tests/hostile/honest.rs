//! Honest clients during an attack. They continuously read on every host and write through all of them, count the
//! replies, and check that no acknowledged row is lost and that no other row appears.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use telegraft_proto::v1::{Consistency, ReadCall, WriteCall};
use telegraft_tests::{
    client::{self, HostClient},
    polling::{PATIENCE, until},
};
use tokio::task::JoinHandle;
use tonic::Status;

const KEEP: &str = "hostile.v1.Hostile/Keep";
const KEPT: &str = "hostile.v1.Hostile/Kept";

/// Pause between two calls of one client, so that the hosts have time for other work.
const PAUSE: Duration = Duration::from_millis(20);

/// The acknowledged writes of honest clients so far.
#[derive(Debug, Default)]
pub struct Honest {
    kept: u64,
    sessions: u64,
}

/// Running clients. They stop when this is dropped.
#[derive(Debug)]
pub struct Served {
    over: Arc<AtomicBool>,
    reads: Vec<Arc<AtomicU64>>,
    writes: Arc<AtomicU64>,
    readers: Vec<JoinHandle<Result<(), Status>>>,
    writer: JoinHandle<Result<u64, Status>>,
}

/// Numbers of replies.
#[derive(Clone, Debug)]
pub struct Counts {
    /// Number of reads on each host.
    pub reads: Vec<u64>,
    /// Number of writes through any host.
    pub writes: u64,
}

impl Honest {
    /// Number of rows that must exist.
    pub fn kept(&self) -> u64 {
        self.kept
    }

    /// Starts the clients.
    pub fn begin(&mut self, hosts: &[HostClient]) -> Served {
        self.sessions += 1;
        let over = Arc::new(AtomicBool::new(false));
        let reads: Vec<Arc<AtomicU64>> = hosts.iter().map(|_| Arc::default()).collect();
        let writes: Arc<AtomicU64> = Arc::default();
        let readers = hosts.iter().zip(&reads).map(|(host, count)| {
            let host = host.clone();
            let count = Arc::clone(count);
            let over = Arc::clone(&over);
            tokio::spawn(async move {
                while !over.load(Relaxed) {
                    read(&host).await?;
                    count.fetch_add(1, Relaxed);
                    tokio::time::sleep(PAUSE).await;
                }
                Ok(())
            })
        });
        let readers = readers.collect();
        let writer = {
            let hosts = hosts.to_vec();
            let count = Arc::clone(&writes);
            let over = Arc::clone(&over);
            let session = format!("honest-{}", self.sessions);
            tokio::spawn(async move {
                let mut written = 0;
                while !over.load(Relaxed) {
                    written += 1;
                    write(&hosts, &session, written).await?;
                    count.fetch_add(1, Relaxed);
                    tokio::time::sleep(PAUSE).await;
                }
                Ok(written)
            })
        };
        Served { over, reads, writes, readers, writer }
    }

    /// Stops the clients, and counts their acknowledged writes.
    ///
    /// # Errors
    ///
    /// If one of their calls failed.
    pub async fn end(&mut self, mut served: Served) -> Result<()> {
        served.over.store(true, Relaxed);
        for reader in served.readers.drain(..) {
            reader.await??;
        }
        self.kept += (&mut served.writer).await??;
        Ok(())
    }

    /// Sends one write, and a read to every host.
    ///
    /// # Errors
    ///
    /// If a call fails or its reply is wrong.
    pub async fn serve_once(&mut self, hosts: &[HostClient]) -> Result<()> {
        self.sessions += 1;
        write(hosts, &format!("honest-{}", self.sessions), 1).await?;
        self.kept += 1;
        self.check_kept(hosts).await
    }

    /// Checks that every host has exactly the acknowledged rows.
    ///
    /// # Errors
    ///
    /// If a host has other rows.
    pub async fn check_kept(&self, hosts: &[HostClient]) -> Result<()> {
        for host in hosts {
            until("the acknowledged rows", PATIENCE, async || {
                let found = read(host).await?;
                ensure!(found == self.kept, "{found} rows instead of {}", self.kept);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

impl Served {
    /// The numbers of replies so far.
    pub fn counts(&self) -> Counts {
        Counts {
            reads: self.reads.iter().map(|count| count.load(Relaxed)).collect(),
            writes: self.writes.load(Relaxed),
        }
    }

    /// Waits until every client has got another reply since `before`.
    ///
    /// # Errors
    ///
    /// If a client gets none.
    pub async fn wait_for_more(&self, before: &Counts) -> Result<()> {
        until("replies to honest clients", PATIENCE, async || {
            let now = self.counts();
            let more = now.reads.iter().zip(&before.reads).all(|(now, then)| now > then) && now.writes > before.writes;
            ensure!(more, "{before:?} before, {now:?} now");
            Ok(())
        })
        .await
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.over.store(true, Relaxed);
    }
}

/// Reads the number of rows on one host.
async fn read(host: &HostClient) -> Result<u64, Status> {
    let call = ReadCall { method: KEPT.to_owned(), consistency: Consistency::Local.into(), ..Default::default() };
    let reply = host.query(call, PATIENCE).await?;
    let number = String::from_utf8_lossy(&reply.payload).parse();
    number.map_err(|_| Status::internal(format!("not a number: {:?}", reply.payload)))
}

/// Writes one row through any host.
async fn write(hosts: &[HostClient], session: &str, number: u64) -> Result<(), Status> {
    let call = WriteCall {
        method: KEEP.to_owned(),
        payload: b"honest".to_vec().into(),
        client_id: session.to_owned(),
        request_id: number,
        ..Default::default()
    };
    client::write(hosts, usize::try_from(number).unwrap_or_default(), call, PATIENCE).await.map(drop)
}
