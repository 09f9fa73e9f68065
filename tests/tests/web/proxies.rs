//! Calls, errors and subscriptions pass through a real nginx, and a host keeps idle connections for as long as it is
//! told.

use std::{
    env, fs,
    net::SocketAddr,
    path::Path,
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::Version;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use prost::Message as _;
use serde_json::json;
use telegraft_modules::BEACON;
use telegraft_proto::{
    beacon::{Script, Step, beacon_client::BeaconClient, step::Action},
    v1::{WatchEvents, WriteCall, stream_call},
};
use telegraft_tests::{
    client::{HostClient, reason},
    polling::{PATIENCE, until},
    ports::PortBlock,
    process,
    stream::CallStream,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tonic::Code;

use super::{
    STREAM, stream_of,
    wire::{Call, framed, one_host},
};

const RUN: &str = "/beacon.v1.Beacon/Run";
const WATCH: &str = "/telegraft.v1.Events/Watch";
const GRPC_WEB: &str = "application/grpc-web";

/// A setup with nothing but defaults. It has the addresses of the one in the documentation.
const DEFAULTS: &str = "
    server { listen 8400 http2; location / { grpc_pass 10.0.0.1:7400; } }
    server { listen 8480; location / { proxy_pass http://10.0.0.1:7400; } }";

/// A running nginx. It ends when this is dropped.
pub struct Nginx {
    process: Child,
    /// The port with `grpc_pass`.
    pub grpc: SocketAddr,
    /// The port with `proxy_pass`.
    pub http: SocketAddr,
    _kept: (TempDir, PortBlock),
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Nginx {
    /// Starts nginx in front of `host`, as a single process that uses only its own folder.
    pub async fn start(setup: &str, host: SocketAddr) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let ports = PortBlock::reserve()?;
        let grpc = ports.addresses(1).client;
        let http = ports.addresses(1).http;
        let setup =
            setup.replace("listen 8400", &format!("listen {grpc}")).replace("listen 8480", &format!("listen {http}"));
        let setup = (1..=3).fold(setup, |setup, id| setup.replace(&format!("10.0.0.{id}:7400"), &host.to_string()));
        ensure!(!setup.contains(":7400"), "the setup names another host: {setup}");
        let paths =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};"));
        let own = "daemon off; master_process off; pid nginx.pid; error_log stderr; events {}";
        let file = folder.path().join("nginx.conf");
        fs::write(&file, format!("{own}\nhttp {{\naccess_log off; {}\n{setup}\n}}\n", paths.concat()))?;

        let unpacked = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("nginx/usr/sbin/nginx");
        let on_path =
            env::split_paths(&env::var_os("PATH").unwrap_or_default()).map(|one| one.join("nginx")).collect::<Vec<_>>();
        let program = on_path.into_iter().chain([unpacked]).find(|program| program.is_file());
        let mut command = Command::new(program.context("there is no nginx: run `make setup-nginx`")?);
        command.arg("-p").arg(folder.path()).arg("-c").arg(&file);
        let nginx = Self { process: process::spawn(command)?, grpc, http, _kept: (folder, ports) };
        for port in [grpc, http] {
            until("nginx", PATIENCE, async || Ok(TcpStream::connect(port).await?)).await?;
        }
        Ok(nginx)
    }
}

fn script(action: Action) -> Script {
    Script { steps: vec![Step { action: Some(action), repeats: 0 }] }
}

/// Begins a stream over HTTP/1.1.
async fn open(call: Call, to: SocketAddr) -> Result<Incoming> {
    let response = timeout(PATIENCE, call.begin(Version::HTTP_11, to)).await.context("the head is held back")??;
    ensure!(response.status() == 200, "{response:?}");
    Ok(response.into_body())
}

/// Reads a stream until `word` has arrived `times` times.
async fn read_until(stream: &mut Incoming, word: &str, times: usize) -> Result<()> {
    let mut text = String::new();
    while text.matches(word).count() < times {
        let frame = timeout(PATIENCE, stream.frame()).await.with_context(|| format!("nothing after {text:?}"))?;
        let frame = frame.with_context(|| format!("the stream has ended after {text:?}"))??;
        text.push_str(&String::from_utf8_lossy(&frame.into_data().unwrap_or_default()));
    }
    Ok(())
}

/// Subscribes in every protocol, and checks that a write's event arrives.
async fn check_calls_and_subscriptions(nginx: &Nginx) -> Result<()> {
    let client = HostClient::new(nginx.grpc);
    let mut events = telegraft_proto::v1::events_client::EventsClient::new(client.channel());
    let mut by_grpc = events.watch(WatchEvents::default()).await?.into_inner();
    let listen = Call::post("/beacon.v1.Beacon/Listen", STREAM, stream_of([json!({"key": "bell"})]));
    let mut streams = Vec::new();
    for call in [Call::post(WATCH, STREAM, stream_of([json!({})])), Call::post(WATCH, GRPC_WEB, framed(0, &[])), listen]
    {
        streams.push(open(call, nginx.http).await?);
    }
    Call::json(RUN, &json!({"steps": [{"send": {"key": "bell"}}]})).send(nginx.http).await?.reply()?;
    for stream in &mut streams {
        read_until(stream, "bell", 1).await?;
    }
    while !timeout(PATIENCE, by_grpc.message()).await??.context("the stream has ended")?.topic.contains("bell") {}

    Call::get("/beacon.v1.Beacon/Fired", &json!({})).send(nginx.http).await?.reply()?;
    ensure!(BeaconClient::new(client.channel()).run(Script::default()).await?.into_inner().index > 0);
    let mut calls = CallStream::open(&client).await?;
    for _ in 0..2 {
        calls
            .call(stream_call::Call::Write(WriteCall { method: RUN[1..].to_owned(), ..WriteCall::default() }))
            .await??;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_errors_and_subscriptions_pass_through_nginx_with_its_defaults() -> Result<()> {
    let origin = format!("https://{}.example", "a".repeat(60));
    let (cluster, host) = one_host(BEACON, &format!("[web]\nallowed_origins = [\"{origin}\"]\n")).await?;
    let nginx = Nginx::start(DEFAULTS, host).await?;
    check_calls_and_subscriptions(&nginx).await?;

    let mut client = BeaconClient::new(HostClient::new(nginx.grpc).channel());
    for letters in ["a", "X", "no ", "ж", "🦀", "%", "\\", "^", "~"] {
        let message = letters.repeat(2_000 / letters.len());
        let failing = script(Action::Fail(message.clone()));
        let status = client.run(failing.clone()).await.err().context("no rejection")?;
        ensure!(status.code() == Code::FailedPrecondition, "{letters}: {status:?}");
        ensure!(reason(&status).is_some_and(|(why, all)| why == "REJECTED" && all["applied"] == "no"), "{status:?}");
        let beginning = status.message().strip_suffix('…').context("the message is not marked as cut")?;
        ensure!(beginning.len() > 500 && message.starts_with(beginning), "{status:?}");
        ensure!(tonic_types::pb::Status::decode(status.details())?.message == status.message());

        let web = Call::post(RUN, GRPC_WEB, framed(0, &failing.encode_to_vec())).with("origin", &origin);
        let web = web.with("x-request-id", &"7".repeat(64)).send(nginx.http).await?;
        ensure!(web.status == 200 && web.header("grpc-status") == "9", "{letters}: {web:?}");
        let connect = Call::post(RUN, "application/proto", failing.encode_to_vec()).send(nginx.http).await?;
        connect.error(400, "failed_precondition", if letters == "no " { &message } else { beginning })?;
    }
    let unknown = Call::post(RUN, "application/grpc", framed(0, &[])).with("telegraft-machine", "nowhere");
    ensure!(unknown.send_over(Version::HTTP_2, nginx.grpc).await?.header("grpc-status") == "5");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_setup_also_passes_large_requests() -> Result<()> {
    let page = include_str!("../../../docs/operating/proxies.md");
    let documented = page.split("```").find_map(|part| part.strip_prefix("nginx\n")).context("no setup")?;
    // This host has no TLS, so the setup is changed as the page says.
    let lines: Vec<&str> = documented.lines().filter(|line| !line.contains("_ssl_")).collect();
    let setup = lines.join("\n").replace("grpcs://", "grpc://").replace("https://", "http://");
    let (cluster, host) = one_host(BEACON, "").await?;
    let nginx = Nginx::start(&setup, host).await?;
    check_calls_and_subscriptions(&nginx).await?;
    super::socket::check_calls_and_live_reads(nginx.http).await?;

    let mut calls = CallStream::open(&HostClient::new(nginx.grpc)).await?;
    let payload = script(Action::Fail("a".repeat(900_000))).encode_to_vec();
    let write = WriteCall { method: RUN[1..].to_owned(), payload: payload.clone().into(), ..WriteCall::default() };
    for _ in 0..2 {
        let answer = calls.call(stream_call::Call::Write(write.clone())).await?;
        ensure!(answer.is_err_and(|status| status.code() == Code::FailedPrecondition));
    }
    let write = json!({"method": &RUN[1..], "payload": STANDARD.encode(payload)});
    let answer = Call::json("/telegraft.v1.Telegraft/ClientRequest", &write).send(nginx.http).await?;
    answer.error(400, "failed_precondition", "aaa")?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_connection_is_closed_but_a_quiet_subscription_is_neither_closed_nor_silent() -> Result<()> {
    let (cluster, host) = one_host(BEACON, "[overload]\nidle_time = \"3s\"\n").await?;
    let mut quiet = open(Call::post(WATCH, STREAM, stream_of([json!({"topics": ["none"]})])), host).await?;
    let mut idle = TcpStream::connect(host).await?;
    idle.write_all(b"GET /telegraft.v1.Cluster/Status?encoding=json HTTP/1.1\r\nhost: localhost\r\n\r\n").await?;
    let mut answer = String::new();
    timeout(Duration::from_secs(25), idle.read_to_string(&mut answer)).await.context("the connection stays open")??;
    ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    read_until(&mut quiet, "position", 2).await?;
    cluster.passed()
}
