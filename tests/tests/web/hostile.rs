//! What hostile web pages and hostile HTTP clients try.

use anyhow::{Result, ensure};
use http::Method;
use serde_json::json;
use telegraft_fixtures::MIRROR;
use telegraft_modules::KV;
use telegraft_tests::polling::{PATIENCE, until};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{
    GET, PUT, STATUS, STREAM, put,
    wire::{Call, VERSIONS, checked, compressed, framed, one_host},
};
use crate::access::closed::{ADMIN, Closed};

const APP: &str = "https://app.example.com";
const INVALID: &str = "invalid_argument";
const EXHAUSTED: &str = "resource_exhausted";

fn preflight(origin: &str) -> Call {
    let call = Call::new(Method::OPTIONS, PUT).with("origin", origin).with("access-control-request-method", "POST");
    call.with("access-control-request-headers", "authorization,content-type,telegraft-machine")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_no_web_page_can_write_or_read() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let write = Call::json(PUT, &json!({"key": "a"}));
    let read = Call::get("/kv.v1.Kv/Scan", &json!({}));
    let framed_put = |content_type| Call::post(PUT, content_type, framed(0, &put("a", b"")));
    let rebound = format!("evil.example:{}", host.port());
    let same_origin = |call: Call| call.with("host", &rebound).with("origin", &format!("http://{rebound}"));
    for (call, words) in [
        (preflight(APP), "web.allowed_origins"),
        (Call::post(PUT, "text/plain", r#"{"key": "a"}"#).with("origin", APP), "web.allowed_origins"),
        (write.clone().with("origin", "null"), "web.allowed_origins"),
        (read.clone().with("origin", APP), "web.allowed_origins"),
        (read.clone().with("sec-fetch-site", "cross-site"), "embed"),
        // After DNS rebinding, a page needs no preflight.
        (same_origin(write.clone()), "web.allowed_origins"),
        (same_origin(framed_put("application/grpc-web")), "web.allowed_origins"),
        (same_origin(framed_put("application/grpc")), "web.allowed_origins"),
        (read.clone().with("host", &rebound), "web.allowed_names"),
        (read.clone().with("host", "127.0.0.1.evil.example"), "web.allowed_names"),
    ] {
        let refused = call.send(host).await?;
        refused.error(403, INVALID, words)?;
        ensure!(refused.header("access-control-allow-origin").is_empty(), "{refused:?}");
    }
    for version in VERSIONS {
        read.clone().with("host", &rebound).send_over(version, host).await?.error(403, INVALID, "evil.example")?;
        for name in ["localhost:7400", "[::1]:7400", "10.0.0.1"] {
            let typed = read.clone().with("host", name).with("sec-fetch-site", "none");
            ensure!(typed.send_over(version, host).await?.reply()? == json!({}), "a write was applied");
        }
    }
    // A program may POST under any name.
    write.with("host", "db.example.com").send(host).await?.reply()?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_of_an_allowed_origin_can_call_and_see_headers_and_errors() -> Result<()> {
    let tables = format!("[web]\nallowed_origins = [\"{APP}\"]\nallowed_names = [\"db.example.com\"]\n");
    let (cluster, host) = one_host(KV, &tables).await?;
    let asked = preflight(APP).send(host).await?;
    ensure!(asked.status == 200 && asked.header("access-control-allow-origin") == APP, "{asked:?}");
    ensure!(asked.header("access-control-allow-headers").contains("telegraft-machine"), "{asked:?}");
    for (call, status) in [
        (Call::json(PUT, &json!({"key": "a"})), 200),
        (Call::get(GET, &json!({"key": "missing"})).with("sec-fetch-site", "cross-site"), 404),
        (Call::post(PUT, "application/grpc-web", framed(0, &put("a", b""))), 200),
        (Call::post(PUT, "text/plain", ""), 415),
    ] {
        let answer = call.with("origin", APP).send(host).await?;
        ensure!(answer.status == status && answer.header("access-control-allow-origin") == APP, "{answer:?}");
        ensure!(answer.header("access-control-expose-headers") == "*", "{answer:?}");
        ensure!(answer.header("access-control-allow-credentials").is_empty(), "{answer:?}");
    }
    for other in ["http://app.example.com", "https://app.example.com.evil.example", "https://app.example.com:8443"] {
        preflight(other).send(host).await?.error(403, INVALID, other)?;
    }
    for name in ["db.example.com:7400", "app.example.com"] {
        Call::get(GET, &json!({"key": "a"})).with("host", name).send(host).await?.reply()?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_and_slow_requests_are_refused() -> Result<()> {
    let tables = "[requests]\npayload_bytes_max = \"1KiB\"\ntimeout = \"3s\"\ntimeout_max = \"3s\"\n";
    let (cluster, host) = one_host(KV, tables).await?;
    let mut slow = Vec::new();
    for (path, content_type) in
        [(PUT, "application/json"), (PUT, "application/grpc-web"), ("/telegraft.v1.Modules/Upload", STREAM)]
    {
        let mut stream = TcpStream::connect(host).await?;
        let head =
            format!("POST {path} HTTP/1.1\r\nhost: a\r\ncontent-type: {content_type}\r\ncontent-length: 9\r\n\r\n\0");
        stream.write_all(head.as_bytes()).await?;
        slow.push(stream);
    }

    let too_long = "far more than this host accepts";
    let large = Call::post(PUT, "application/proto", vec![0; 70 << 10]);
    large.send_over(http::Version::HTTP_2, host).await?.error(429, EXHAUSTED, too_long)?;
    for name in ["gzip", "zstd"] {
        let bomb = compressed(name, &vec![b' '; 8 << 20])?;
        ensure!(bomb.len() < 60 << 10, "it would be refused for its own size");
        let unary = Call::post(PUT, "application/json", bomb.clone()).with("content-encoding", name);
        unary.send(host).await?.error(429, EXHAUSTED, too_long)?;
        let stream = Call::post("/telegraft.v1.Modules/Upload", STREAM, framed(1, &bomb));
        let (_, end) = stream.with("connect-content-encoding", name).send(host).await?.streamed()?;
        checked(&end["error"], EXHAUSTED, too_long)?;
    }
    let announced = Call::post("/telegraft.v1.Modules/Upload", STREAM, &b"\0\xff\xff\xff\xff"[..]);
    checked(&announced.send(host).await?.streamed()?.1["error"], EXHAUSTED, too_long)?;
    let headers = Call::json(STATUS, &json!({})).with("cookie", &"a".repeat(100 << 10));
    headers.send(host).await?.error(431, INVALID, "the headers have")?;

    for mut stream in slow {
        let mut answer = Vec::new();
        tokio::time::timeout(PATIENCE, stream.read_to_end(&mut answer)).await??;
        let answer = String::from_utf8_lossy(&answer);
        ensure!(answer.contains("requests.timeout_max"), "{answer}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deep_messages_do_not_overflow_the_stack() -> Result<()> {
    let (cluster, host) = one_host(MIRROR, "").await?;
    let mirror =
        async |json: String| Call::post("/Odd_Names.V1.Users/Create", "application/json", json).send(host).await;
    let nested = |open: &str, close: &str, depth| format!("{}{{}}{}", open.repeat(depth), close.repeat(depth));
    mirror(nested(r#"{"inner":"#, "}", 5)).await?.reply()?;
    for open in [r#"{"inner":"#, r#"{"struct":"#] {
        mirror(nested(open, "}", 300)).await?.error(400, INVALID, "recursion limit")?;
    }

    let any = r#"{"@type": "type.googleapis.com/google.protobuf.Any", "value":"#;
    let empty = r#"{"@type": "type.googleapis.com/Odd_Names.V1.Words"}"#;
    let deep = mirror(format!(r#"{{"any": {}{empty}{}}}"#, any.repeat(120), "}".repeat(120))).await?;
    ensure!(deep.error(400, "failed_precondition", "more than 100 levels")?["metadata"]["applied"] == "yes");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reads_none_of_its_small_replies_is_disconnected() -> Result<()> {
    let (cluster, host) = one_host(KV, "[overload]\ntransfer_time = \"2s\"\n").await?;
    let mut deaf = TcpStream::connect(host).await?;
    // Each refusal repeats the origin, and stays below the size from which a reply has a time limit of its own.
    let request = format!("GET / HTTP/1.1\r\nhost: a\r\norigin: {}\r\n\r\n", "a".repeat(2500));
    let sending = async { while deaf.write_all(request.as_bytes()).await.is_ok() {} };
    tokio::time::timeout(PATIENCE, sending).await?;
    cluster.host(1)?.until_logged("its client has stopped reading").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_count_on_every_host_and_a_stranger_learns_nothing_about_a_module() -> Result<()> {
    let closed = Closed::start(2, "", &[]).await?;
    closed.json(1, ADMIN, "machine create solo --replicas 1 --module FOLDER/kv.wasm").await?;
    let writer = closed.token("writer --role write --machine solo").await?;
    let neighbor = closed.token("neighbor --role write --machine main").await?;
    for host in closed.cluster.clients().iter().map(|client| client.address()) {
        let send = async |call: Call, token: &str| {
            call.with("telegraft-machine", "solo").with("authorization", &format!("Bearer {token}")).send(host).await
        };
        let write = Call::json(PUT, &json!({"key": "a"}));
        let read = Call::get(GET, &json!({"key": "a"}));
        until("a write", PATIENCE, async || send(write.clone(), &writer).await?.reply()).await?;
        send(read.clone(), &writer).await?.reply()?;
        let web = Call::post(PUT, "application/grpc-web", framed(0, &put("a", b"")));
        ensure!(send(web.clone(), &writer).await?.header("grpc-status").is_empty());
        ensure!(send(web, &neighbor).await?.header("grpc-status") == "7");

        let wrong = [Call::json(PUT, &json!({"x": 1})), Call::get(PUT, &json!({})), Call::json("/a.B/C", &json!({}))];
        for call in wrong.into_iter().chain([write, read]) {
            call.clone().with("telegraft-machine", "solo").send(host).await?.error(401, "unauthenticated", "")?;
            send(call, &neighbor).await?.error(403, "permission_denied", "")?;
        }
    }
    closed.cluster.passed()
}
