//! Calls that must not be carried out as they stand: a drop whose name has a newer machine, and a request that a
//! rollback has brought back.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use telegraft_proto::{
    teller::{HttpCall, MachineCall},
    v1::ListCalls,
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
    tellers::Request,
};
use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tonic::Code;

use super::{Tellers, failed, post};

/// Seconds by which a wrong clock is ahead.
const SKEW_S: i64 = 600;

async fn one_teller() -> Result<Tellers> {
    let tables = "[destinations]\nloopback = true\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::TELLER).await?;
    Ok(Tellers { cluster, host: 1 })
}

fn drop_of(machine: &str) -> MachineCall {
    MachineCall {
        machine: machine.to_owned(),
        method: "telegraft.v1.Machines/Drop".to_owned(),
        ..MachineCall::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_clock_neither_drops_a_newer_machine_nor_spares_an_older_one() -> Result<()> {
    let mut tellers = one_teller().await?;
    tellers.cluster.kill(1)?;
    tellers.cluster.host(1)?.set_clock(0)?;
    tellers.cluster.start_host(1).await?;
    until("a backup", PATIENCE, async || tellers.json("backup FOLDER/main.tar --machine main").await).await?;
    // A restored machine is held, so its drop waits.
    tellers.json("restore FOLDER/main.tar --into late").await?;
    tellers.json("role set closer --permissions drop").await?;
    tellers.json("grant set --from-machine late --role closer@newer").await?;
    tellers.json("grant set --from-machine main --role closer@older").await?;

    tellers.cluster.host(1)?.set_clock(SKEW_S)?;
    let asked = tellers.write("late", "Call", &drop_of("newer")).await?;
    tellers.json("machine create older").await?;
    tellers.cluster.host(1)?.set_clock(0)?;
    tellers.json("machine create newer").await?;
    tellers.json("machine calls release --machine late --yes").await?;
    failed(&tellers.result("late", asked).await?, Code::Aborted, false)?;
    let dropped = tellers.ask("Call", &drop_of("older")).await?;
    ensure!(dropped.code == Code::Ok as u32, "{dropped:?}");
    let machines = tellers.json("machine list").await?.to_string();
    ensure!(machines.contains("\"newer\"") && !machines.contains("\"older\""), "{machines}");
    tellers.cluster.passed()
}

async fn accept_request(server: &TcpListener) -> Result<BufReader<TcpStream>> {
    let (socket, _) = timeout(PATIENCE, server.accept()).await??;
    let mut socket = BufReader::new(socket);
    Request::read(&mut socket).await?;
    Ok(socket)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_holds_a_call_that_had_ended_until_the_release() -> Result<()> {
    const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let tellers = one_teller().await?;
    fs::write(tellers.cluster.folder()?.join("kv.wasm"), telegraft_modules::KV)?;
    let server = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/charge", server.local_addr()?);
    tellers.write("main", "Request", &HttpCall { without_callback: true, timeout_ms: 300_000, ..post(url) }).await?;
    let mut first_attempt = accept_request(&server).await?;
    tellers.json("module activate FOLDER/kv.wasm").await?;
    first_attempt.write_all(RESPONSE).await?;
    tellers.until_listed(ListCalls::default(), |list| list.pending == 0).await?;

    tellers.json("module rollback --discard-since-activation --yes").await?;
    tellers.until_listed(ListCalls::default(), |list| list.held && list.pending == 1).await?;
    until("the condition", PATIENCE, async || {
        let status = at(tellers.cluster.client(1)?, &["status"]).await?;
        ensure!(status.stdout.contains("a rollback has made calls pending again"), "{status:?}");
        Ok(())
    })
    .await?;
    ensure!(timeout(Duration::ZERO, server.accept()).await.is_err(), "a held machine has sent its call");

    tellers.json("machine calls release --machine main --yes").await?;
    accept_request(&server).await?.write_all(RESPONSE).await?;
    tellers.until_listed(ListCalls::default(), |list| !list.held && list.pending == 0).await?;
    tellers.cluster.passed()
}
