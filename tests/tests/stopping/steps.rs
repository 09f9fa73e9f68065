//! What a host does between SIGTERM and its end.

use std::{cell::Cell, time::Duration};

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use telegraft_tests::{
    cluster::Plan,
    command::at,
    polling::{PATIENCE, until},
    process,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use super::{DELAY_VARIABLE, create_machine, get, put, start, until_page};
use crate::web::wire::Call;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_fails_its_checks_and_serves_until_a_second_signal_ends_the_delay() -> Result<()> {
    process::set_variable(DELAY_VARIABLE, "1h");
    let mut cluster = start(Plan::default()).await?;
    let id = create_machine(&cluster, "solo", 1).await?[0];
    let other = id % 3 + 1;
    let transfer = ["cluster", "transfer-leader", "--to", &id.to_string(), "--json"];
    until("the transfer", PATIENCE, async || at(cluster.client(id)?, &transfer).await?.json()).await?;
    until_page(&cluster, id, "/readyz", 200, "ok").await?;
    let address = cluster.client(id)?.address();
    let write = Call::json("/kv.v1.Kv/Put", &json!({"key": "a"}));
    ensure!(!write.clone().send(address).await?.headers.contains_key("connection"));

    cluster.host(id)?.signal(Signal::SIGTERM)?;
    until_page(&cluster, id, "/readyz", 503, "this host is stopping").await?;
    until_page(&cluster, other, "/readyz?may_stop", 503, &format!("host {id} is stopping")).await?;
    let mut health = HealthClient::new(cluster.client(id)?.channel());
    for service in ["", "kv.v1.Kv", "machine/solo"] {
        until("a failed health check", PATIENCE, async || {
            let answer = health.check(HealthCheckRequest { service: service.to_owned() }).await?.into_inner();
            ensure!(answer.status() == ServingStatus::NotServing, "{service:?} is served");
            Ok(())
        })
        .await?;
    }
    until("another leader", PATIENCE, async || {
        ensure!(![0, id].contains(&cluster.machine(other).await?.leader_id), "host {id} still leads");
        Ok(())
    })
    .await?;
    let answer = write.send(address).await?;
    ensure!(
        answer.status == 200 && answer.headers.get("connection").is_some_and(|value| value == "close"),
        "{answer:?}"
    );
    // No other host can take over this machine, so it is served for as long as possible.
    put(cluster.client(other)?, "solo", "a", 8).await?;

    let status = cluster.host_mut(id)?.terminate(PATIENCE)?;
    ensure!(status.success(), "{status}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_stay_ready_while_leadership_is_transferred() -> Result<()> {
    // After a stall, a host takes its peers for silent. These timeouts make that rare.
    let tables = Plan::default().tables + "[raft]\nelection_min = \"500ms\"\nelection_max = \"1s\"\n";
    let cluster = start(Plan { tables, ..Plan::default() }).await?;
    until_page(&cluster, 3, "/readyz", 200, "ok").await?;
    let is_done = Cell::new(false);
    let transfer = async {
        for to in ["2", "1", "2", "1", "2", "1"] {
            let arguments = ["cluster", "transfer-leader", "--json", "--to", to];
            until("a transfer", PATIENCE, async || at(cluster.client(1)?, &arguments).await?.json()).await?;
        }
        is_done.set(true);
        anyhow::Ok(())
    };
    let check = async {
        while !is_done.get() {
            let page = get(&cluster, 3, "/readyz").await?;
            ensure!(page.status == 200, "{page:?}");
        }
        anyhow::Ok(())
    };
    tokio::try_join!(transfer, check)?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_host_skips_the_delay_and_finishes_a_slow_request() -> Result<()> {
    process::set_variable(DELAY_VARIABLE, "1h");
    process::set_variable("TELEGRAFT_SHUTDOWN_GRACE", "1h");
    let mut cluster = start(Plan { hosts: 1, ..Plan::default() }).await?;
    let address = cluster.client(1)?.address();
    let body = r#"{"key":"slow"}"#;
    let head = format!(
        "POST /kv.v1.Kv/Put HTTP/1.1\r\nhost: {address}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         expect: 100-continue\r\n\r\n",
        body.len()
    );
    let mut connection = TcpStream::connect(address).await?;
    connection.write_all(head.as_bytes()).await?;
    let mut interim = [0; 25];
    tokio::time::timeout(PATIENCE, connection.read_exact(&mut interim)).await??;
    ensure!(interim == *b"HTTP/1.1 100 Continue\r\n\r\n");

    cluster.host(1)?.signal(Signal::SIGTERM)?;
    until("a closed port", PATIENCE, async || {
        ensure!(TcpStream::connect(address).await.is_err(), "it is open");
        Ok(())
    })
    .await?;
    // The request takes longer than the default of `shutdown.grace` on loopback.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    connection.write_all(body.as_bytes()).await?;
    let mut response = String::new();
    tokio::time::timeout(PATIENCE, connection.read_to_string(&mut response)).await??;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response:?}");
    ensure!(cluster.host_mut(1)?.wait_for_end(PATIENCE)?.success());
    cluster.passed()
}
