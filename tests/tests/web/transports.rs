//! One table of calls, behind a proxy that sets headers: each has the same result by every transport.

use anyhow::{Context, Result, ensure};
use http::Version;
use prost::Message as _;
use serde_json::Value;
use telegraft_proto::kv::GetReply;
use telegraft_tests::{
    cluster::Cluster,
    polling::{PATIENCE, until},
};
use tonic::Code;

use super::{
    GET, PUT, get,
    proxies::Nginx,
    put,
    socket::Socket,
    wire::{Answer, Call, expanded, framed, frames},
};
use crate::access::closed::{ADMIN, Closed};

const SETUP: &str = "
    client_max_body_size 0;
    grpc_set_header telegraft-machine acme;
    grpc_set_header x-request-id of-the-proxy;
    proxy_set_header telegraft-machine acme;
    proxy_set_header x-request-id of-the-proxy;
    proxy_set_header Host $http_host;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection $http_connection;
    proxy_http_version 1.1;
    server { listen 8400 http2; location / { grpc_pass 10.0.0.1:7400; } }
    server { listen 8480; location / { proxy_pass http://10.0.0.1:7400; } }";

/// What a browser may add to a handshake. It must neither replace a page's token, nor compress what the page cannot
/// decode.
const OF_BROWSER: &str = "Accept-Encoding: gzip, zstd\r\nAuthorization: Basic YTpi\r\n";

type Header<'a> = (&'static str, &'a str);

#[derive(Clone, Copy, Debug)]
enum Transport {
    Grpc,
    GrpcWeb,
    Connect,
    Socket,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Plain,
    Compressed,
    /// The name of the code, in lowercase letters only.
    Failed(String),
}

fn failed(code: Code) -> Outcome {
    Outcome::Failed(format!("{code:?}").to_lowercase())
}

impl Transport {
    async fn read(self, nginx: &Nginx, key: &str, headers: &[Header<'_>]) -> Result<Answer> {
        let call = match self {
            Self::Grpc => Call::post(GET, "application/grpc", framed(0, &get(key))),
            Self::GrpcWeb => Call::post(GET, "application/grpc-web", framed(0, &get(key))),
            Self::Connect | Self::Socket => Call::post(GET, "application/proto", get(key)),
        };
        let call = headers.iter().fold(call, |call, &(name, value)| call.with(name, value));
        match self {
            Self::Grpc => call.send_over(Version::HTTP_2, nginx.grpc).await,
            Self::GrpcWeb | Self::Connect => call.send(nginx.http).await,
            Self::Socket => Socket::open(nginx.http, OF_BROWSER).await?.0.call(1, call).await,
        }
    }

    /// Also checks that a reply has the `value`.
    fn outcome(self, answer: &Answer, value: &[u8]) -> Result<Outcome> {
        let (flags, reply) = match self {
            Self::Grpc | Self::GrpcWeb => match answer.header("grpc-status") {
                "" => frames(&answer.body)?.into_iter().next().context("no reply")?,
                code => return Ok(failed(Code::from_bytes(code.as_bytes()))),
            },
            _ if answer.status == 200 => (u8::from(answer.header("content-encoding") == "gzip"), answer.body.to_vec()),
            _ => {
                let error: Value = serde_json::from_slice(&answer.body)?;
                return Ok(Outcome::Failed(error["code"].as_str().context("no code")?.replace('_', "")));
            }
        };
        let (outcome, reply) =
            if flags == 1 { (Outcome::Compressed, expanded("gzip", &reply)?) } else { (Outcome::Plain, reply) };
        ensure!(GetReply::decode(&reply[..])?.value == value, "another value");
        Ok(outcome)
    }
}

/// The number of reads that have ended, according to the metrics.
async fn counted(cluster: &Cluster) -> Result<u64> {
    let page = telegraft_tests::http::get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
    let labels = r#"grpc_service="kv.v1.Kv",grpc_method="Get""#;
    let lines = page.lines().filter(|line| line.starts_with("grpc_server_handled_total{") && line.contains(labels));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_gets_the_same_headers_checks_limits_compression_and_metrics_by_every_transport() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    closed.json(1, ADMIN, "machine create acme --replicas 1 --module FOLDER/kv.wasm").await?;
    let stranger = format!("Bearer {}", closed.token("stranger --role read@main").await?);
    let admin = format!("Bearer {ADMIN}");
    let value = b"red ".repeat(1_000);
    let long = "k".repeat(1 << 20);
    let nginx = Nginx::start(SETUP, closed.cluster.client(1)?.address()).await?;
    let write = Call::post(PUT, "application/proto", put("key", &value)).with("authorization", &admin);
    until("a write", PATIENCE, async || {
        let answer = Socket::open(nginx.http, "").await?.0.call(1, write.clone()).await?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok(())
    })
    .await?;

    let token: Header<'_> = ("authorization", &admin);
    let gzip = vec![token, ("accept-encoding", "gzip"), ("grpc-encoding", "gzip"), ("grpc-accept-encoding", "gzip")];
    let table: [(&str, Vec<Header<'_>>, Outcome); 9] = [
        ("key", vec![token, ("telegraft-consistency", "linearizable")], Outcome::Plain),
        ("key", vec![token, ("Telegraft-Machine", "main"), ("x-request-id", "of-the-page")], Outcome::Plain),
        ("key", gzip, Outcome::Compressed),
        ("key", vec![], failed(Code::Unauthenticated)),
        ("key", vec![("authorization", "Bearer unknown")], failed(Code::Unauthenticated)),
        ("key", vec![("authorization", &stranger), ("telegraft-machine", "main")], failed(Code::PermissionDenied)),
        ("key", vec![token, ("telegraft-consistency", "soon")], failed(Code::InvalidArgument)),
        (&long, vec![token], failed(Code::ResourceExhausted)),
        ("missing", vec![token], failed(Code::NotFound)),
    ];
    for transport in [Transport::Grpc, Transport::GrpcWeb, Transport::Connect, Transport::Socket] {
        let before = counted(&closed.cluster).await?;
        for (row, (key, headers, expected)) in table.iter().enumerate() {
            let at = format!("{transport:?}, row {row}");
            let answer = transport.read(&nginx, key, headers).await.context(at.clone())?;
            ensure!(transport.outcome(&answer, &value).context(at.clone())? == *expected, "{at}: {answer:?}");
            ensure!(answer.header("x-request-id") == "of-the-proxy", "{at}: {answer:?}");
        }
        ensure!(counted(&closed.cluster).await? == before + table.len() as u64, "{transport:?}");
    }
    closed.cluster.passed()
}
