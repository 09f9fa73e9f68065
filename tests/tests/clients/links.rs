//! What every client library must do with addresses that never answer, and on a slow link.

use std::{
    hash::{BuildHasher as _, RandomState},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use serde_json::json;
use telegraft_client::{Client, Options};
use telegraft_tests::{
    cluster::Cluster,
    polling::{PATIENCE, until},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use crate::{
    driver::Driver,
    kv::{GetReply, GetRequest, KvClient, PutRequest},
    proxy::{Proxy, TOKEN},
};

/// Runs all checks on a cluster with the key-value module, which rejects long keys.
pub async fn all(driver: &Driver, cluster: &Cluster) -> Result<()> {
    let host = cluster.client(1)?;
    let listeners = [TcpListener::bind("127.0.0.1:0").await?, TcpListener::bind("127.0.0.1:0").await?];
    let silent = [listeners[0].local_addr()?.to_string(), listeners[1].local_addr()?.to_string()];

    // One attempt at the silent leader, or at the next host after a failure, would use up the call's time.
    let proxy = Proxy::naming(host.clone(), Some(silent[1].clone())).await?;
    let hosts = [&proxy.address, &silent[0], &silent[1]];
    let client = json!({ "hosts": hosts, "stream": false, "token": TOKEN, "grpc": true, "attempt_ms": 3_600_000 });
    let answer = driver.put(&client, "lost lost:balancer").await?;
    ensure!(answer["version"] == 1 && answer["host"] == proxy.address, "{answer}");

    // So would the time that a large call gets, if it were spent at a host that is gone.
    let address = host.address().to_string();
    let client = json!({ "hosts": [&silent[0], &address], "stream": false, "attempt_ms": 300 });
    let answer = driver.get(&client, &"k".repeat(900_000)).await?;
    ensure!(answer["reason"] == "REJECTED", "{answer}");

    let (link, carried) = slow_link(host.address()).await?;
    let client = json!({ "hosts": [link], "stream": false, "attempt_ms": 300 });
    let answer = driver.put(&client, &"k".repeat(400_000)).await?;
    ensure!(answer["reason"] == "REJECTED" && carried.load(Relaxed) < 420_000, "{answer} after {carried:?} bytes");
    a_slow_reply_is_sent_at_most_twice(driver, host.address()).await
}

async fn a_slow_reply_is_sent_at_most_twice(driver: &Driver, host: SocketAddr) -> Result<()> {
    let value = (0..8_000_u32).flat_map(|n| RandomState::new().hash_one(n).to_le_bytes()).collect();
    let writer = KvClient(Client::new([host.to_string()], Options { timeout: PATIENCE, ..Options::default() })?);
    writer.put(PutRequest { key: "large".to_owned(), value }).await?;
    // A busy host may miss the first attempt's limit.
    until("a slow reply", PATIENCE, async || {
        let (link, carried) = slow_link(host).await?;
        let answer = driver.get(&json!({ "hosts": [link], "stream": false, "attempt_ms": 300 }), "large").await?;
        ensure!(answer["version"] == 1 && carried.load(Relaxed) < 150_000, "{answer} after {carried:?} bytes");
        Ok(())
    })
    .await
}

/// Only the library for Rust has calls without retries.
pub async fn a_single_attempt_avoids_the_host_that_has_failed(cluster: &Cluster) -> Result<()> {
    let broken = TcpListener::bind("127.0.0.1:0").await?;
    let hosts = [broken.local_addr()?.to_string(), cluster.client(1)?.address().to_string()];
    tokio::spawn(async move { while broken.accept().await.is_ok() {} });
    let client = Client::new(&hosts, Options { attempt_timeout: PATIENCE, ..Options::default() })?.without_retries();
    for reason in ["", "REJECTED"] {
        let outcome = client.read::<GetReply>("kv.v1.Kv/Get", &GetRequest::default()).await;
        ensure!(outcome.as_ref().is_err_and(|error| error.reason == reason), "{outcome:?}");
    }
    Ok(())
}

/// An address that passes at most 400 KB/s on to a host and 50 KB/s back, and the number of those bytes.
async fn slow_link(host: SocketAddr) -> Result<(String, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let carried = Arc::<AtomicUsize>::default();
    let link = (listener.local_addr()?.to_string(), carried.clone());
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            tokio::spawn(carry(near, host, carried.clone()));
        }
    });
    Ok(link)
}

async fn carry(near: TcpStream, host: SocketAddr, carried: Arc<AtomicUsize>) -> Result<()> {
    let (requests, to_client) = near.into_split();
    let (replies, to_host) = TcpStream::connect(host).await?.into_split();
    tokio::spawn(pass(replies, to_client, 1_000, carried.clone()));
    pass(requests, to_host, 8_000, carried).await
}

async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, step: usize, carried: Arc<AtomicUsize>) -> Result<()> {
    let mut buffer = vec![0; step];
    while let bytes @ 1.. = from.read(&mut buffer).await? {
        carried.fetch_add(bytes, Relaxed);
        to.write_all(&buffer[..bytes]).await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
