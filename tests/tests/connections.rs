//! Whole-cluster tests of clients that only connect: a host refuses connections above its limit, and keeps serving.

use anyhow::{Result, ensure};
use telegraft_tests::{
    chat,
    client::HostClient,
    cluster::{Cluster, Plan},
    command::at,
    http,
    polling::{PATIENCE, until},
    ports::Addresses,
};
use tokio::net::TcpStream;

const CONNECTIONS_MAX: usize = 8;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_beyond_the_limit_are_refused_and_the_others_are_served() -> Result<()> {
    let tables = format!("[requests]\nconnections_max = {CONNECTIONS_MAX}\n");
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let address = cluster.client(1)?.address();
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS_MAX * 3 {
        idle.push(TcpStream::connect(address).await?);
    }
    let monitored = cluster.host(1)?.addresses().http;
    until("the refusals", PATIENCE, async || {
        let page = http::get(monitored, "/metrics").await?.body;
        let metric = |name: &str| {
            let line =
                page.lines().find_map(|line| line.strip_prefix(&format!("telegraft_{name}{{port=\"client\"}} ")));
            line.and_then(|value| value.parse::<usize>().ok()).unwrap_or_default()
        };
        ensure!(metric("connections") == CONNECTIONS_MAX, "{page}");
        ensure!(metric("connections_refused_total") >= CONNECTIONS_MAX * 2, "{page}");
        Ok(())
    })
    .await?;
    cluster.host(1)?.until_logged("connections are refused").await?;
    chat::send(cluster.clients(), 0, &alice, "over a connection from before").await?;
    let status = at(cluster.client(1)?, &["status"]).await?;
    ensure!(status.code == 3 && status.stdout.contains("client port may be full"), "{status:?}");

    drop(idle);
    until("room for a new client", PATIENCE, async || Ok(HostClient::new(address).status(false).await?)).await?;
    cluster.passed()
}

/// The most files that a host may open in the next test, and the number of idle connections to each of its ports.
const OPEN_FILES: u32 = 256;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_to_any_port_leave_a_host_the_files_for_its_work() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.host_mut(1)?.limit_open_files(OPEN_FILES);
    cluster.start_all().await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let Addresses { client, peer, http } = cluster.host(1)?.addresses();
    let page = http::get(http, "/metrics").await?.body;
    ensure!(page.contains(&format!("\nprocess_max_fds {OPEN_FILES}\n")), "the soft limit was not raised: {page}");
    let mut idle = Vec::new();
    for address in [client, peer, http] {
        for _ in 0..OPEN_FILES {
            idle.push(TcpStream::connect(address).await?);
        }
    }
    chat::send(cluster.clients(), 0, &alice, "while the ports are full").await?;
    // An activation opens the most files: the compiler's process, and a copy of the database.
    cluster.install(telegraft_modules::KV).await?;
    drop(idle);
    cluster.passed()
}
