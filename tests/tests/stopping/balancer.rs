//! A rolling restart behind a real Caddy, with the setup of docs/operating/proxies.md and callers that never retry.

use std::{
    cell::Cell,
    env, fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;
use telegraft_process::{Process, log_to};
use telegraft_proto::{
    MACHINE_METADATA,
    kv::{GetRequest, kv_client::KvClient},
};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
    ports::{Addresses, PortBlock},
    process,
};
use tempfile::TempDir;
use tonic::Request;

use super::{DELAY_VARIABLE, create_machine, put, start, until_page};
use crate::web::{socket::Socket, wire::Call};

/// Each has three replicas on five hosts, so hosts also forward calls to each other.
const MACHINES: [&str; 3] = ["a", "b", "c"];

/// The metadata with which a read sees the write before it, whichever host gets the read.
const CONSISTENCY: &str = "telegraft-consistency";

/// Starts Caddy on `listen`, in front of hosts that have the ports of `host` on 127.0.0.1 to 127.0.0.3.
fn start_caddy(folder: &TempDir, listen: SocketAddr, host: Addresses) -> Result<Process> {
    let page = include_str!("../../../docs/operating/proxies.md");
    let documented = page.split("```").find_map(|part| part.strip_prefix("caddyfile\n")).context("no setup")?;
    // These hosts have no TLS, so the setup is changed as the page says.
    let lines: Vec<&str> = documented.lines().filter(|line| !line.trim_start().starts_with("tls")).collect();
    let setup = lines
        .join("\n")
        .replace("versions 2", "versions h2c 2")
        .replace("shop.example.org {", &format!("http://:{} {{\nbind {}", listen.port(), listen.ip()))
        .replace(":7400", &format!(":{}", host.client.port()))
        .replace("health_port 7402", &format!("health_port {}", host.http.port()))
        .replace("10.0.0.", "127.0.0.")
        .replace("health_interval 1s", "health_interval 100ms");
    ensure!(!setup.contains("example.org") && setup.contains("100ms"), "the documented setup has changed: {setup}");
    let file = folder.path().join("Caddyfile");
    fs::write(&file, format!("{{\nadmin off\nauto_https off\nservers {{\nprotocols h1 h2c\n}}\n}}\n{setup}"))?;

    let unpacked = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("caddy/usr/bin/caddy");
    let path = env::var_os("PATH").unwrap_or_default();
    let program =
        env::split_paths(&path).map(|folder| folder.join("caddy")).chain([unpacked]).find(|file| file.is_file());
    let mut command = Command::new(program.context("there is no caddy: run `make setup-caddy`")?);
    // Caddy then has no proxy from the environment, and keeps its files in the folder.
    command.env_clear().env("HOME", folder.path()).args(["run", "--config"]).arg(&file);
    log_to(&mut command, &folder.path().join("caddy.log"))?;
    Ok(process::spawn(command)?.into())
}

fn end_of_log(folder: &TempDir) -> String {
    let log = fs::read_to_string(folder.path().join("caddy.log")).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    format!("Caddy's last lines:\n{}", lines[lines.len().saturating_sub(6)..].join("\n"))
}

/// Caddy has a list of upstreams, and health checks, for each of these.
#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http1,
    Grpc,
}

async fn write_and_read(balancer: &HostClient, protocol: Protocol, machine: &str) -> Result<()> {
    match protocol {
        Protocol::Http1 => {
            for method in ["/kv.v1.Kv/Put", "/kv.v1.Kv/Get"] {
                let call = Call::json(method, &json!({"key": "http"})).with(MACHINE_METADATA, machine);
                let call = if method.ends_with("Get") { call.with(CONSISTENCY, "linearizable") } else { call };
                let answer = call.send(balancer.address()).await?;
                ensure!(answer.status == 200, "{method} of {machine}: {answer:?}");
            }
        }
        Protocol::Grpc => {
            put(balancer, machine, "grpc", 8).await.with_context(|| format!("a write to {machine}"))?;
            let mut request = Request::new(GetRequest { key: "grpc".to_owned() });
            request.metadata_mut().insert(MACHINE_METADATA, machine.parse()?);
            request.metadata_mut().insert(CONSISTENCY, "linearizable".parse()?);
            KvClient::new(balancer.channel()).get(request).await.with_context(|| format!("a read of {machine}"))?;
        }
    }
    Ok(())
}

async fn restart_hosts(cluster: &mut Cluster, ids: &[u64]) -> Result<()> {
    for &id in ids {
        let host = cluster.host_mut(id)?;
        host.signal(Signal::SIGTERM)?;
        // The callers run in this task, so it must not block.
        until("the end of the host", PATIENCE, async || host.ended().context("it runs")).await?;
        let status = host.wait_for_end(PATIENCE)?;
        ensure!(status.success(), "host {id}: {status}");
        cluster.start_host(id).await?;
        until_page(cluster, id, "/readyz?sync", 200, "ok").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_behind_caddy_fails_no_request() -> Result<()> {
    process::set_variable(DELAY_VARIABLE, "2s");
    // Caddy checks the same port of all upstreams, so the hosts differ in their IP addresses.
    let ports = PortBlock::reserve()?;
    let first = ports.addresses(1);
    let addresses_of = |id: u8| {
        let moved = |address: SocketAddr| SocketAddr::from((Ipv4Addr::new(127, 0, 0, id), address.port()));
        Addresses { client: moved(first.client), peer: moved(first.peer), http: moved(first.http) }
    };
    let addresses = Some((1..=5).map(addresses_of).collect());
    let mut cluster = start(Plan { hosts: 5, addresses, ..Plan::default() }).await?;
    for name in MACHINES {
        create_machine(&cluster, name, 3).await?;
    }
    for id in cluster.ids() {
        until_page(&cluster, id, "/readyz?sync", 200, "ok").await?;
    }
    let folder = tempfile::tempdir()?;
    let balancer = HostClient::new(ports.addresses(2).client);
    let _caddy = start_caddy(&folder, balancer.address(), first)?;
    // Host 4 is not behind the balancer, and only gets forwarded calls.
    for (protocol, ids) in [(Protocol::Http1, [1, 2]), (Protocol::Grpc, [3, 4])] {
        for name in MACHINES {
            let served = until("an answer", PATIENCE, async || write_and_read(&balancer, protocol, name).await).await;
            served.with_context(|| end_of_log(&folder))?;
        }
        let is_done = Cell::new(false);
        let keep_calling = async |machine: &str| {
            while !is_done.get() {
                write_and_read(&balancer, protocol, machine).await?;
            }
            anyhow::Ok(())
        };
        let restart = async {
            restart_hosts(&mut cluster, &ids).await?;
            is_done.set(true);
            anyhow::Ok(())
        };
        tokio::try_join!(restart, keep_calling("main"), keep_calling("a"), keep_calling("b"), keep_calling("c"))
            .with_context(|| format!("{protocol:?}: {}", end_of_log(&folder)))?;
    }
    let (_, head) = Socket::open(balancer.address(), "").await?;
    ensure!(head.starts_with("HTTP/1.1 101"), "{head}");
    cluster.passed()
}
