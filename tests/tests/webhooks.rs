//! Whole-cluster tests of webhooks, with the module `beacon` and an endpoint that speaks HTTP on loopback.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU16, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::HeaderMap;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use telegraft_proto::{
    beacon::{self, Done, Emit, Script, Step, step::Action},
    v1::{ConfigureEvents, events_client::EventsClient},
};
use telegraft_tests::{
    client::Session,
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft},
    http::get,
    polling::{PATIENCE, until},
    process,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::ring,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    },
};

const SECRET: &str = "the-secret-of-the-tests";

/// A request that the endpoint has answered.
#[derive(Clone, Debug)]
struct Seen {
    path: String,
    headers: HeaderMap,
    body: Bytes,
    status: u16,
    at: Instant,
}

impl Seen {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}

/// An HTTP server that answers all requests with one status, which the test changes. With 429, it asks for a pause of
/// ten minutes. A body above its limit gets the status that is its path, such as `/413`, or else a closed connection.
#[derive(Clone)]
pub struct Endpoint {
    pub url: String,
    status: Arc<AtomicU16>,
    limit: Arc<AtomicUsize>,
    seen: Arc<Mutex<Vec<Seen>>>,
}

impl Endpoint {
    pub async fn start(tls: Option<TlsAcceptor>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr()?);
        let status = Arc::new(AtomicU16::new(204));
        let limit = Arc::new(AtomicUsize::new(usize::MAX));
        let endpoint = Self { url, status, limit, seen: Arc::default() };
        let serving = endpoint.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let endpoint = serving.clone();
                let tls = tls.clone();
                tokio::spawn(async move {
                    match tls {
                        Some(tls) => endpoint.serve(tls.accept(socket).await.ok()?).await,
                        None => endpoint.serve(socket).await,
                    }
                });
            }
        });
        Ok(endpoint)
    }

    async fn serve(&self, socket: impl AsyncRead + AsyncWrite + Unpin) -> Option<()> {
        let service = service_fn(|request| self.answer(request));
        http1::Builder::new().serve_connection(TokioIo::new(socket), service).await.ok()
    }

    async fn answer(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let path = head.uri.to_string();
        let body = body.collect().await?.to_bytes();
        let fits = body.len() <= self.limit.load(Relaxed);
        let status = if fits { self.status.load(Relaxed) } else { path[1..].parse()? };
        self.seen().push(Seen { path, headers: head.headers, body, status, at: Instant::now() });
        let response = Response::builder().status(status).header("location", "/redirected");
        let response = if status == 429 { response.header("retry-after", "600") } else { response };
        Ok(response.body(Full::default())?)
    }

    fn seen(&self) -> MutexGuard<'_, Vec<Seen>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until it has accepted so many events at a path. Like a real endpoint, it drops those that are not after
    /// the newest.
    pub async fn events(&self, path: &str, count: usize) -> Result<Vec<Value>> {
        until(&format!("{count} events at {path}"), 2 * PATIENCE, async || {
            let mut events = Vec::new();
            let mut newest = (0, 0);
            for seen in self.seen().iter().filter(|seen| seen.path == path && seen.status == 204) {
                let body: Value = serde_json::from_slice(&seen.body)?;
                ensure!(body["origin"].as_str().is_some_and(|origin| !origin.is_empty()), "{body}");
                for event in body["events"].as_array().context("no events")? {
                    let (index, number) =
                        event["position"].as_str().and_then(|at| at.split_once('.')).context("no position")?;
                    let position: (u64, u32) = (index.parse()?, number.parse()?);
                    events.extend((position > newest).then(|| event.clone()));
                    newest = newest.max(position);
                }
            }
            ensure!(events.len() >= count, "only {}", events.len());
            Ok(events)
        })
        .await
    }
}

/// RFC 2104 with SHA-256, for a key of at most one block.
fn hmac(key: &str, body: &[u8]) -> Vec<u8> {
    let padded = |pad: u8| key.bytes().chain([0; 64]).take(64).map(|byte| byte ^ pad).collect::<Vec<u8>>();
    let inner = Sha256::digest([&padded(0x36)[..], body].concat());
    Sha256::digest([&padded(0x5c)[..], &inner[..]].concat()).to_vec()
}

fn own_signature(secret: &str, seen: &Seen) -> String {
    format!("sha256={}", hmac(secret, &seen.body).iter().map(|byte| format!("{byte:02x}")).collect::<String>())
}

fn standard_signature(key: &str, seen: &Seen) -> String {
    let head = format!("{}.{}.", seen.header("webhook-id"), seen.header("webhook-timestamp"));
    format!("v1,{}", STANDARD.encode(hmac(key, &[head.as_bytes(), &seen.body].concat())))
}

fn send(text: &str) -> Step {
    Step { action: Some(Action::Send(beacon::Send { key: "k".into(), text: text.into() })), repeats: 0 }
}

fn emit(topic: &str, payload: impl Into<Bytes>) -> Step {
    Step { action: Some(Action::Emit(Emit { topic: topic.into(), payload: payload.into() })), repeats: 0 }
}

fn sql(statement: &str) -> Step {
    Step { action: Some(Action::Sql(statement.into())), repeats: 0 }
}

async fn write(cluster: &Cluster, steps: impl Into<Vec<Step>>) -> Result<Done> {
    let mut session = Session::new("webhooks");
    let script = Script { steps: steps.into() };
    Ok(session.write(cluster.clients(), 0, "beacon.v1.Beacon/Run", &script, PATIENCE).await?.message)
}

/// Runs a command against a host. Its arguments are separated by spaces.
async fn run(cluster: &Cluster, host: u64, line: &str) -> Result<Ran> {
    at(cluster.client(host)?, &line.split(' ').chain(["--timeout", "30s"]).collect::<Vec<_>>()).await
}

/// Waits until a host lists a webhook for which `holds` is true.
async fn listed(cluster: &Cluster, host: u64, name: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    until(&format!("the state of the webhook {name}"), 2 * PATIENCE, async || {
        let all = run(cluster, host, "webhook list --json").await?.json()?;
        let found = all["webhooks"].as_array().into_iter().flatten().find(|one| one["name"] == name && holds(one));
        found.cloned().with_context(|| all.to_string())
    })
    .await
}

fn fails_with(webhook: &Value, words: &str) -> bool {
    webhook["failure"].as_str().is_some_and(|failure| failure.contains(words))
}

fn has_passed(webhook: &Value, index: u64) -> bool {
    let position = webhook["position"].as_str().and_then(|position| position.parse().ok());
    position >= Some(index) && webhook["failure"].is_null() && webhook["lag_us"] == 0
}

/// The newest entry that the directory of a host has applied.
fn directory_index(cluster: &Cluster, host: u64) -> Result<i64> {
    let file = cluster.host(host)?.data_dir().join("directory/directory.db");
    let database = rusqlite::Connection::open_with_flags(file, rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    Ok(database.query_row("SELECT applied FROM head", [], |row| row.get(0))?)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_gets_all_events_in_order_while_it_fails_and_the_leader_is_killed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let endpoint = Endpoint::start(None).await?;
    cluster.install(telegraft_modules::BEACON).await?;
    let secret = cluster.folder()?.join("secret");
    let path = "/in?key=hidden";
    fs::write(&secret, format!("{SECRET}\n"))?;
    write(&cluster, [send("before")]).await?;
    let create = format!("webhook create signals {}{path} --prefix beacon.v1.Beacon/Listen/ --json", endpoint.url);
    run(&cluster, 2, &format!("{create} --secret-file {}", secret.display())).await?.json()?;

    let first = write(&cluster, [send("0"), emit("other", "not selected"), send("1")]).await?;
    let expected = json!({
        "position": format!("{}.2", first.index), "time_us": first.time_us, "topic": "beacon.v1.Beacon/Listen/k",
        "type": "beacon.v1.Signal", "payload": { "key": "k", "text": "1" },
    });
    assert_eq!(endpoint.events(path, 2).await?[1], expected);
    listed(&cluster, 3, "signals", |webhook| has_passed(webhook, first.index)).await?;

    endpoint.status.store(503, Relaxed);
    let accepted = endpoint.seen().len();
    for number in 2..6 {
        write(&cluster, [send(&number.to_string())]).await?;
    }
    listed(&cluster, 1, "signals", |webhook| fails_with(webhook, "503") && webhook["lag_us"].as_u64() > Some(0))
        .await?;
    // A new leader begins with the shortest pause again.
    until("three attempts with growing pauses", 2 * PATIENCE, async || {
        let seen = endpoint.seen();
        let grows =
            |three: &[Seen]| three[2].at - three[1].at >= Duration::from_millis(375) && three[1].body == three[2].body;
        ensure!(seen[accepted..].windows(3).any(grows), "{seen:?}");
        Ok(())
    })
    .await?;
    let metrics = get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
    ensure!(metrics.contains("telegraft_webhook_failing{webhook=\"signals\"} 1"), "{metrics}");

    let leader = cluster.wait_for_leader().await?.id;
    cluster.kill(leader)?;
    let last = write(&cluster, [send("6")]).await?;
    endpoint.status.store(204, Relaxed);
    let texts: Vec<Value> =
        endpoint.events(path, 7).await?.iter().map(|event| event["payload"]["text"].clone()).collect();
    assert_eq!(texts, ["0", "1", "2", "3", "4", "5", "6"]);
    for (number, seen) in endpoint.seen().iter().enumerate() {
        assert_eq!(seen.header("telegraft-signature"), own_signature(SECRET, seen));
        assert_eq!(seen.header("webhook-signature"), standard_signature(SECRET, seen));
        let repeats = String::from_utf8_lossy(&seen.body).contains(&format!("\"{}.0\"", first.index));
        ensure!(number < accepted || !repeats, "the new leader did not continue after the recorded position");
    }

    cluster.start_host(leader).await?;
    listed(&cluster, leader, "signals", |webhook| has_passed(webhook, last.index)).await?;
    for command in ["webhook list", "webhook list --json", "audit"] {
        let shown = run(&cluster, leader, command).await?.stdout;
        ensure!(shown.contains(&endpoint.url) && !shown.contains("hidden") && !shown.contains(SECRET), "{shown}");
    }
    cluster.passed()
}

/// Creates a CA that the hosts of this test trust, and TLS with a certificate for 127.0.0.1.
async fn trusted_tls(folder: &Path) -> Result<TlsAcceptor> {
    let create = ["certs", "create", "--json", "--for-host=endpoint=127.0.0.1", "--folder", &folder.to_string_lossy()];
    telegraft(&create).await?.json()?;
    process::set_variable("SSL_CERT_FILE", folder.join("client-ca.pem").to_string_lossy());
    let certificate = CertificateDer::from_pem_file(folder.join("hosts/endpoint/server.pem"))?;
    let key = PrivateKeyDer::from_pem_file(folder.join("hosts/endpoint/server.key"))?;
    #[expect(deprecated, reason = "the hosts use this provider too")]
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions()?.with_no_client_auth();
    Ok(Arc::new(config.with_single_cert(vec![certificate], key)?).into())
}

async fn one_host() -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::BEACON).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_bounded_and_decoded_and_go_only_to_a_verified_endpoint() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let endpoint = Endpoint::start(Some(trusted_tls(&folder.path().join("certs")).await?)).await?;
    let cluster = one_host().await?;
    let watch = ConfigureEvents { add_tables: vec!["links".into()], ..ConfigureEvents::default() };
    let begin = EventsClient::new(cluster.client(1)?.channel()).configure(watch).await?.into_inner().index;
    write(&cluster, [sql("INSERT INTO links VALUES ('a', 'b')")]).await?;
    write(&cluster, [emit("beacon.v1.Beacon/Listen/k", &b"\xff"[..])]).await?;
    let last = write(&cluster, [Step { repeats: 39, ..emit("large", vec![0; 16 << 10]) }]).await?;
    for (name, url) in [("all", endpoint.url.clone()), ("misnamed", endpoint.url.replace("127.0.0.1", "localhost"))] {
        run(&cluster, 1, &format!("webhook create {name} {url}/{name} --after {begin} --json")).await?.json()?;
    }

    let events = endpoint.events("/all", 42).await?;
    let change = &events[0];
    let undecodable = &events[1];
    ensure!(change["type"] == "telegraft.v1.RowChange" && change["payload"]["kind"] == "KIND_INSERT", "{change}");
    ensure!(undecodable["payload_base64"] == "/w==" && undecodable["payload"].is_null(), "{undecodable}");
    assert_eq!(events[41]["position"], format!("{}.39", last.index));
    listed(&cluster, 1, "misnamed", |webhook| fails_with(webhook, "certificate")).await?;
    ensure!(endpoint.seen().iter().all(|seen| seen.path == "/all"
        && seen.body.len() <= 256 << 10
        && seen.header("telegraft-signature").is_empty()));

    // Writes without events do not change the directory.
    run(&cluster, 1, "webhook remove misnamed --json").await?.json()?;
    listed(&cluster, 1, "all", |webhook| has_passed(webhook, last.index)).await?;
    until("a directory that is left alone", 2 * PATIENCE, async || {
        let before = directory_index(&cluster, 1)?;
        write(&cluster, []).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        ensure!(directory_index(&cluster, 1)? == before);
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_stops_at_a_gap_and_ends_with_its_machine() -> Result<()> {
    let cluster = one_host().await?;
    let endpoint = Endpoint::start(None).await?;
    let create =
        async |rest: &str| run(&cluster, 1, &format!("webhook create {}", rest.replace("URL", &endpoint.url))).await;
    let window = ConfigureEvents { events_bytes: 4 << 10, ..ConfigureEvents::default() };
    EventsClient::new(cluster.client(1)?.channel()).configure(window).await?;
    endpoint.status.store(307, Relaxed);
    create("late URL/late --json").await?.json()?;
    write(&cluster, [send("first")]).await?;
    listed(&cluster, 1, "late", |webhook| fails_with(webhook, "redirects are not followed")).await?;
    let status = run(&cluster, 1, "status").await?;
    ensure!(status.code == 0 && status.stdout.contains("note: host 1: the webhook late fails"), "{status:?}");
    write(&cluster, [emit("lost", vec![0; 8 << 10])]).await?;
    write(&cluster, [send("after the gap")]).await?;
    // The loss is reported while the endpoint still fails.
    let stopped = listed(&cluster, 1, "late", |webhook| fails_with(webhook, "left the machine's window")).await?;
    let status = run(&cluster, 1, "status").await?;
    let metrics = get(cluster.host(1)?.addresses().http, "/metrics").await?.body;
    ensure!(status.code == 1 && status.stdout.contains("! host 1: the webhook late has stopped"), "{status:?}");
    ensure!(
        stopped["stopped"] == true && metrics.contains("telegraft_webhook_stopped{webhook=\"late\"} 1"),
        "{metrics}"
    );
    cluster.host(1)?.until_logged("a webhook has stopped").await?;
    ensure!(endpoint.seen().iter().all(|seen| seen.path == "/late"));
    endpoint.status.store(204, Relaxed);

    for (rest, words) in [
        ("late URL", "already exists"),
        ("Late URL", "lowercase"),
        ("other file:///etc/passwd", "https://HOST/PATH"),
        ("other URL --after 1", "window"),
        ("other URL --after 999999", "beyond"),
    ] {
        let ran = create(rest).await?;
        ensure!(ran.code != 0 && ran.stderr.contains(words), "{rest}: {ran:?}");
    }

    // The advice works.
    let oldest = stopped["failure"].as_str().and_then(|text| text.split("--after ").nth(1)?.split(' ').next());
    run(&cluster, 1, "webhook remove late --json").await?.json()?;
    create(&format!("late URL/again --json --after {}", oldest.context("no position")?)).await?.json()?;
    assert_eq!(endpoint.events("/again", 1).await?[0]["payload"]["text"], "after the gap");
    run(&cluster, 1, "status --json").await?.json()?;

    run(&cluster, 1, "machine create other --from main --json").await?.json()?;
    create("other URL --machine other --json").await?.json()?;
    run(&cluster, 1, "machine rename other renamed --json").await?.json()?;
    listed(&cluster, 1, "other", |webhook| webhook["machine"] == "renamed").await?;
    run(&cluster, 1, "machine drop renamed --yes --json").await?.json()?;
    let all = run(&cluster, 1, "webhook list --json").await?.json()?;
    ensure!(all["webhooks"].as_array().is_some_and(|all| all.len() == 1), "{all}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_shrink_until_the_endpoint_takes_them() -> Result<()> {
    let cluster = one_host().await?;
    let endpoint = Endpoint::start(None).await?;
    endpoint.limit.store(8 << 10, Relaxed);
    let names = ["413", "500", "closes", "sized"];
    for (name, option) in names.into_iter().zip(["--json", "--json", "--json", "--json --request-size 2KiB"]) {
        run(&cluster, 1, &format!("webhook create {name} {}/{name} {option}", endpoint.url)).await?.json()?;
    }
    let backlog = write(&cluster, [Step { repeats: 49, ..emit("small", vec![0; 150]) }]).await?;
    let expected: Vec<String> = (0..50).map(|number| format!("{}.{number}", backlog.index)).collect();
    for name in names {
        let events = endpoint.events(&format!("/{name}"), 50).await?;
        assert_eq!(events.iter().filter_map(|event| event["position"].as_str()).collect::<Vec<_>>(), expected);
        listed(&cluster, 1, name, |webhook| has_passed(webhook, backlog.index)).await?;
    }
    let largest = endpoint.seen().iter().filter(|seen| seen.path == "/sized").map(|seen| seen.body.len()).max();
    ensure!(largest > Some(1 << 10) && largest <= Some(2 << 10), "{largest:?}");

    // A single event that is too large waits, until the endpoint takes it or the operator gives up its payload.
    let large = write(&cluster, [emit("large", vec![0; 9000]), emit("small", "after")]).await?;
    let position = format!("{}.0", large.index);
    listed(&cluster, 1, "413", |webhook| fails_with(webhook, &format!("event at position {position} alone"))).await?;
    assert_eq!(endpoint.events("/413", 50).await?.len(), 50);
    let updated = run(&cluster, 1, "webhook update 413 --oversized omit --json").await?.json()?;
    ensure!(updated["omit_oversized"] == true && updated["request_bytes"] == 256 << 10, "{updated}");
    let events = endpoint.events("/413", 52).await?;
    let omitted = json!({ "position": position, "time_us": large.time_us, "topic": "large", "omitted_bytes": 9000 });
    assert_eq!((&events[50], &events[51]["payload_base64"]), (&omitted, &json!("YWZ0ZXI=")));
    endpoint.limit.store(usize::MAX, Relaxed);
    run(&cluster, 1, "webhook resume sized --json").await?.json()?;
    assert_eq!(endpoint.events("/sized", 52).await?[50]["payload_base64"], STANDARD.encode([0; 9000]));

    for (rest, words) in [
        ("413", "--request-size"),
        ("413 --request-size 0", "at least 1"),
        ("413 --request-size 1TiB", "at most 1 MiB"),
        ("413 --request-size 1 --overlap 1h", "--secret-file"),
        ("other --request-size 1", "there is no webhook"),
    ] {
        let ran = run(&cluster, 1, &format!("webhook update {rest}")).await?;
        ensure!(ran.code != 0 && ran.stderr.contains(words), "{rest}: {ran:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_can_ask_for_a_pause_or_for_the_end() -> Result<()> {
    let mut cluster = one_host().await?;
    let endpoint = Endpoint::start(None).await?;
    run(&cluster, 1, &format!("webhook create in {}/in --json", endpoint.url)).await?.json()?;
    endpoint.status.store(429, Relaxed);
    write(&cluster, [send("first")]).await?;
    // The failure is recorded after a second. Without the pause, further attempts would have come before that.
    listed(&cluster, 1, "in", |webhook| fails_with(webhook, "a pause of 10m")).await?;
    assert_eq!(endpoint.seen().len(), 1);

    endpoint.status.store(410, Relaxed);
    run(&cluster, 1, "webhook resume in --json").await?.json()?;
    listed(&cluster, 1, "in", |webhook| webhook["stopped"] == true && fails_with(webhook, "410 Gone")).await?;
    endpoint.status.store(204, Relaxed);
    cluster.kill(1)?;
    cluster.start_host(1).await?;
    // The new term leaves it stopped, while it delivers another webhook.
    let last = write(&cluster, [send("second")]).await?;
    run(&cluster, 1, &format!("webhook create other {}/other --after 1 --json", endpoint.url)).await?.json()?;
    listed(&cluster, 1, "other", |webhook| has_passed(webhook, last.index)).await?;
    assert_eq!(endpoint.seen().iter().filter(|seen| seen.path == "/in").count(), 2);
    assert_eq!(run(&cluster, 1, "status").await?.code, 1);

    run(&cluster, 1, "webhook resume in --json").await?.json()?;
    let events = endpoint.events("/in", 2).await?;
    assert_eq!([&events[0]["payload"]["text"], &events[1]["payload"]["text"]], ["first", "second"]);
    let seen = endpoint.seen().clone();
    for (one, other) in seen.iter().flat_map(|one| seen.iter().map(move |other| (one, other))) {
        assert_eq!(one.header("webhook-id") == other.header("webhook-id"), one.body == other.body);
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_secrets_sign_while_they_overlap() -> Result<()> {
    const KEY: &str = "the key that follows the first";
    let cluster = one_host().await?;
    let endpoint = Endpoint::start(None).await?;
    let file = cluster.folder()?.join("secret");
    let next = format!("whsec_{}", STANDARD.encode(KEY));
    let with_secret = async |command: &str, secret: &str| {
        fs::write(&file, secret)?;
        run(&cluster, 1, &format!("webhook {command} --json --secret-file {}", file.display())).await?.json()
    };
    // An earlier delivery may still send a request after an update, so this waits for the expected one.
    let signed = async |own: &str, keys: &[&str]| {
        until("the signatures", PATIENCE, async || {
            write(&cluster, [send("signed")]).await?;
            let seen = endpoint.seen().last().cloned().context("no request")?;
            let standard: Vec<String> = keys.iter().map(|key| standard_signature(key, &seen)).collect();
            ensure!(seen.header("webhook-signature") == standard.join(" "), "{seen:?}");
            ensure!(seen.header("telegraft-signature") == own_signature(own, &seen), "{seen:?}");
            Ok(seen.header("webhook-timestamp").parse::<u64>()?)
        })
        .await
    };
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).map(|time| time.as_secs());
    let begun = now()?;
    with_secret(&format!("create in {}/in", endpoint.url), SECRET).await?;
    let timestamp = signed(SECRET, &[SECRET]).await?;
    ensure!((begun..=now()?).contains(&timestamp), "{timestamp}");

    ensure!(with_secret("update in", &next).await?["old_secret_until_us"].is_u64());
    signed(SECRET, &[KEY, SECRET]).await?;
    ensure!(with_secret("update in --overlap 0s", &next).await?["old_secret_until_us"].is_null());
    signed(&next, &[KEY]).await?;
    let audit = run(&cluster, 1, "audit").await?.stdout;
    ensure!(audit.contains("webhook.update") && !audit.contains(&next) && !audit.contains(SECRET), "{audit}");
    cluster.passed()
}

/// Has a machine send a signal. If it is the first write, it creates the machine.
async fn signal(cluster: &Cluster, machine: &str, steps: impl Into<Vec<Step>>) -> Result<Done> {
    let mut session = Session::with_machine("webhooks", machine);
    let script = Script { steps: steps.into() };
    Ok(session.write(cluster.clients(), 0, "beacon.v1.Beacon/Run", &script, PATIENCE).await?.message)
}

/// Waits until the endpoint has accepted exactly these signals, by machine. Each machine must have its own origin.
async fn until_signals(endpoint: &Endpoint, expected: Value) -> Result<()> {
    until("the signals of all machines", 2 * PATIENCE, async || {
        let mut signals = BTreeMap::<String, Vec<Value>>::new();
        let mut origins = BTreeMap::new();
        for seen in endpoint.seen().iter().filter(|seen| seen.status == 204) {
            let body: Value = serde_json::from_slice(&seen.body)?;
            let machine = body["machine"].as_str().context("no machine")?.to_owned();
            ensure!(*origins.entry(body["origin"].to_string()).or_insert(machine.clone()) == machine, "{body}");
            let texts = signals.entry(machine).or_default();
            for event in body["events"].as_array().context("no events")? {
                let text = &event["payload"]["text"];
                texts.extend((!texts.contains(text)).then(|| text.clone()));
            }
        }
        ensure!(json!(signals) == expected, "{signals:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_webhook_of_a_prefix_has_a_position_in_each_present_and_future_machine() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let endpoint = Endpoint::start(None).await?;
    let file = cluster.folder()?.join("beacon.wasm");
    fs::write(&file, telegraft_modules::BEACON)?;
    let set = format!("template set v* --module {} --create-on-write --quota 9 --json", file.display());
    run(&cluster, 1, &set).await?.json()?;
    signal(&cluster, "v/old", [send("before")]).await?;
    let create = format!("webhook create all {}/in --prefix beacon. --machine v/* --json", endpoint.url);
    ensure!(run(&cluster, 2, &format!("{create} --after 1")).await?.code != 0);
    run(&cluster, 2, &create).await?.json()?;
    for machine in ["v/old", "v/new", "v-other"] {
        signal(&cluster, machine, [send("1")]).await?;
    }
    until_signals(&endpoint, json!({ "v/old": ["1"], "v/new": ["1"] })).await?;

    run(&cluster, 1, "machine events --bytes 4KiB --machine v/old --json").await?.json()?;
    endpoint.status.store(503, Relaxed);
    let last = signal(&cluster, "v/new", [send("2")]).await?;
    for step in [send("lost"), emit("large", vec![0; 8 << 10]), send("after the gap")] {
        signal(&cluster, "v/old", [step]).await?;
    }
    let troubles = json!({ "count": 2, "failing": 1, "stopped": 1, "troubled": ["v/old", "v/new"] });
    listed(&cluster, 3, "all", |all| all["machines"] == troubles && fails_with(all, "--skip-missed")).await?;
    let metrics = get(cluster.host(3)?.addresses().http, "/metrics").await?.body;
    ensure!(metrics.contains("telegraft_webhook_stopped{webhook=\"all\"} 1"), "{metrics}");
    let status = run(&cluster, 1, "status --machine v/old").await?;
    ensure!(status.stdout.contains("the webhook all has stopped"), "{status:?}");

    cluster.kill(1)?;
    endpoint.status.store(204, Relaxed);
    until_signals(&endpoint, json!({ "v/old": ["1"], "v/new": ["1", "2"] })).await?;
    until("the resumption", PATIENCE, async || {
        run(&cluster, 2, "webhook resume all --skip-missed --json").await?.json()
    })
    .await?;
    until_signals(&endpoint, json!({ "v/old": ["1", "after the gap"], "v/new": ["1", "2"] })).await?;
    until("the position of one machine", PATIENCE, async || {
        let own = run(&cluster, 2, "webhook list --machine v/new --json").await?.json()?;
        ensure!(has_passed(&own["webhooks"][0], last.index), "{own}");
        Ok(())
    })
    .await?;
    let shown = run(&cluster, 2, "template show v* --json").await?.json()?;
    ensure!(shown["webhooks"][0]["machine"] == "v/*", "{shown}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_webhook_of_a_prefix_stops_for_events_that_leave_before_its_first_read() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let endpoint = Endpoint::start(None).await?;
    let module = cluster.folder()?.join("beacon.wasm");
    let backup = cluster.folder()?.join("first.tar");
    fs::write(&module, telegraft_modules::BEACON)?;
    let command = async |line: &str| run(&cluster, 1, &format!("{line} --json")).await?.json();
    let overflow = async |machine: &str, last: &str| {
        command(&format!("machine events --bytes 4KiB --machine {machine}")).await?;
        for step in [send("lost"), emit("large", vec![0; 8 << 10]), send(last)] {
            signal(&cluster, machine, [step]).await?;
        }
        anyhow::Ok(())
    };
    let create =
        async |machine: &str| command(&format!("machine create {machine} --module {}", module.display())).await;

    // Events that are older than the webhook, or than the machine's name in the prefix, are not missed.
    create("v/old").await?;
    overflow("v/old", "before the webhook").await?;
    command(&format!("webhook create all {}/in --prefix beacon. --machine v/*", endpoint.url)).await?;
    signal(&cluster, "v/old", [send("1")]).await?;
    create("outside").await?;
    overflow("outside", "1").await?;
    command("machine rename outside v/renamed").await?;
    until_signals(&endpoint, json!({ "v/old": ["1"], "v/renamed": ["1"] })).await?;

    command(&format!("backup {} --machine v/old", backup.display())).await?;
    command(&format!("restore {} --into v/held", backup.display())).await?;
    overflow("v/held", "after the gap").await?;
    command("machine calls release --machine v/held").await?;
    let is_stopped = |all: &Value| all["machines"]["troubled"] == json!(["v/held"]) && fails_with(all, "--skip-missed");
    listed(&cluster, 1, "all", is_stopped).await?;
    command("webhook resume all --skip-missed").await?;
    until_signals(&endpoint, json!({ "v/old": ["1"], "v/renamed": ["1"], "v/held": ["after the gap"] })).await?;
    cluster.passed()
}
