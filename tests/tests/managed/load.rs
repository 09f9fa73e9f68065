//! An application that writes without a pause, through the client library, and notes what was acknowledged.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use anyhow::{Context as _, Result, ensure};
use telegraft_client::{Client, Consistency};
use telegraft_proto::kv::{GetReply, GetRequest, PutReply, PutRequest};
use telegraft_tests::{
    kv,
    polling::{INTERVAL, until},
};
use tokio::task::JoinSet;

use super::fleet::LONG;

/// Number of writers.
const WRITERS: u64 = 3;
/// The beginning of all written keys.
const KEY_PREFIX: &str = "load/";

/// What the writers share.
#[derive(Default)]
struct Progress {
    acknowledged_writes: AtomicU64,
    must_stop: AtomicBool,
}

/// The running writers. The first failed call stops all of them.
pub struct Load {
    progress: Arc<Progress>,
    writers: JoinSet<Result<Vec<String>>>,
}

impl Load {
    pub fn start(client: &Client) -> Self {
        let progress = Arc::<Progress>::default();
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let client = client.with_consistency(Consistency::Linearizable);
            let progress = progress.clone();
            writers.spawn(async move {
                let keys = write_until_stopped(&client, writer, &progress).await;
                progress.must_stop.store(true, Relaxed);
                keys
            });
        }
        Self { progress, writers }
    }

    /// Waits until the cluster has acknowledged some writes that begin after this call.
    pub async fn until_further_writes(&self) -> Result<()> {
        let wanted = self.progress.acknowledged_writes.load(Relaxed) + 3 * WRITERS;
        until("further writes", LONG, async || {
            ensure!(self.progress.must_stop.load(Relaxed) || self.progress.acknowledged_writes.load(Relaxed) >= wanted);
            Ok(())
        })
        .await?;
        ensure!(!self.progress.must_stop.load(Relaxed), "a writer has stopped");
        Ok(())
    }

    /// Stops the writers, and returns the acknowledged keys. Fails if any call has.
    pub async fn finish(mut self) -> Result<BTreeSet<String>> {
        self.progress.must_stop.store(true, Relaxed);
        let mut keys = BTreeSet::new();
        while let Some(written) = self.writers.join_next().await {
            keys.extend(written??);
        }
        Ok(keys)
    }
}

/// Writes new keys, and reads each of them back.
async fn write_until_stopped(client: &Client, writer: u64, progress: &Progress) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    while !progress.must_stop.load(Relaxed) {
        let key = format!("{KEY_PREFIX}{writer}/{}", keys.len());
        let put = PutRequest { key: key.clone(), value: key.clone().into() };
        let written: PutReply = client.write(kv::PUT, &put).await.with_context(|| format!("writing {key}"))?;
        ensure!(written.version == 1, "{key} was written {} times", written.version);
        let get = GetRequest { key: key.clone() };
        let read: GetReply = client.read("kv.v1.Kv/Get", &get).await.with_context(|| format!("reading {key}"))?;
        ensure!(read.value == put.value, "{key} has {read:?}");
        keys.push(key);
        progress.acknowledged_writes.fetch_add(1, Relaxed);
        // The hosts need most of the cores.
        tokio::time::sleep(5 * INTERVAL).await;
    }
    Ok(keys)
}

/// Checks that the machine has exactly the acknowledged keys.
pub async fn ensure_all_stored(client: &Client, acknowledged: &BTreeSet<String>) -> Result<()> {
    let stored: BTreeSet<String> = kv::scan(client, KEY_PREFIX).await?.into_iter().map(|pair| pair.key).collect();
    let differing: Vec<&String> = stored.symmetric_difference(acknowledged).collect();
    ensure!(differing.is_empty(), "lost, or never acknowledged: {differing:?}");
    Ok(())
}
