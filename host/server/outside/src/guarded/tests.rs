//! Tests of the guards, with servers on loopback.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use telegraft_proto::internal::{Rule, SecretScheme};
use telegraft_server_base::process::tasks::spawn_request_task;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

use super::*;
use crate::client::{BODY_BYTES_MAX, KEPT_SERVERS_MAX};

const VALUE: &str = "the-value-of-the-secret";

/// A server that answers as the path says, and keeps its connections open.
struct Server {
    port: u16,
    heads: Arc<Mutex<Vec<String>>>,
    connections: Arc<AtomicUsize>,
}

impl Server {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let heads = Arc::default();
        let connections = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&heads);
        let accepted = Arc::clone(&connections);
        spawn_request_task(async move {
            while let Ok((socket, _)) = listener.accept().await {
                accepted.fetch_add(1, SeqCst);
                spawn_request_task(serve(BufReader::new(socket), Arc::clone(&seen)));
            }
        });
        Self { port, heads, connections }
    }

    fn get(&self, host: &str, path: &str) -> Request {
        let url = format!("http://{host}:{}{path}", self.port);
        Request { method: "GET".into(), url, timeout: Duration::from_secs(60), ..Request::default() }
    }

    fn requests(&self) -> usize {
        self.heads.lock().len()
    }
}

async fn serve(mut socket: BufReader<TcpStream>, heads: Arc<Mutex<Vec<String>>>) -> Option<()> {
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            socket.read_line(&mut head).await.ok().filter(|bytes| *bytes > 0)?;
        }
        heads.lock().push(head.clone());
        let count = |text: &str| heads.lock().iter().filter(|head| head.contains(text)).count();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut sent = vec![0; length.unwrap_or(0)];
        socket.read_exact(&mut sent).await.ok()?;
        let headers = |count| format!("200 OK{}", "\r\nset-cookie: a=b".repeat(count));
        let many = headers(999);
        let too_many = headers(1_000);
        let (status, body) = match head.split(' ').nth(1)? {
            "/token" if sent == b"grant_type=client_credentials&scope=a+b" => {
                ("200 OK", format!(r#"{{"access_token": "the-token-{}", "expires_in": 3600}}"#, count("POST /token")))
            }
            "/token" => ("400 Bad Request", r#"{"error": "invalid_scope"}"#.to_owned()),
            "/token/body" if head.contains("authorization:") => {
                ("400 Bad Request", r#"{"message": "no client"}"#.to_owned())
            }
            "/token/body" if sent == b"grant_type=client_credentials&client_id=shop&client_secret=a%2Bb%26c%3Dd+e" => {
                ("200 OK", r#"{"access_token": "the-short-token", "expires_in": 0}"#.to_owned())
            }
            "/token/body" => ("401 Unauthorized", r#"{"error": "invalid_client"}"#.to_owned()),
            "/token/busy" => ("429 Too Many Requests", String::new()),
            "/revoked" if head.contains("the-token-1") => ("401 Unauthorized", String::new()),
            "/headers" => (&*many, String::new()),
            "/more-headers" => (&*too_many, String::new()),
            "/folded" => ("200 OK\r\nwarning: one\r\n two\r\nlegacy : yes", String::new()),
            "/brotli" => ("200 OK\r\ncontent-encoding: br", "unreadable".to_owned()),
            "/moved" => ("307 Moved\r\nlocation: /\r\nretry-after: 7", String::new()),
            "/largest" => ("200 OK", "x".repeat(BODY_BYTES_MAX)),
            "/larger" => ("200 OK", "x".repeat(BODY_BYTES_MAX + 1)),
            "/silent" => continue,
            "/unfinished" => {
                socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nthe first words").await.ok()?;
                continue;
            }
            "/close" => return None,
            path if path.starts_with("/stream/") => return stream(socket.get_mut(), path).await,
            _ => ("200 OK", head.clone()),
        };
        socket
            .write_all(format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes())
            .await
            .ok()?;
    }
}

/// The event that the streams have, and how often one that ends has it.
const EVENT: &str = "data: é\n\n";
const EVENTS: usize = 150;

/// Answers with server-sent events, in the way that the path names, and closes the connection.
async fn stream(socket: &mut TcpStream, path: &str) -> Option<()> {
    let head = match path {
        "/stream/refused" => "400 Bad Request",
        "/stream/gzip" => "200 OK\r\ncontent-encoding: gzip",
        "/stream/cut" => "200 OK\r\ncontent-length: 1000000",
        _ => "200 OK",
    };
    let head = format!("HTTP/1.1 {head}\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n");
    socket.write_all(head.as_bytes()).await.ok()?;
    let mut body = EVENT.repeat(EVENTS).into_bytes();
    match path {
        "/stream/slow" | "/stream/endless" => {
            let count = if path == "/stream/slow" { EVENTS } else { usize::MAX };
            for _ in 0..count {
                socket.write_all(EVENT.as_bytes()).await.ok()?;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            return Some(());
        }
        "/stream/gzip" => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
            std::io::Write::write_all(&mut encoder, &body).ok()?;
            body = encoder.finish().ok()?;
        }
        "/stream/long" => body = EVENT.repeat(BODY_BYTES_MAX / 4).into_bytes(),
        "/stream/one-event" => body = vec![b'x'; 2 * BODY_BYTES_MAX],
        _ => {}
    }
    socket.write_all(&body).await.ok()
}

/// Takes so many parts, each at once.
struct Collector {
    parts: Mutex<Vec<Bytes>>,
    parts_max: usize,
}

impl PartSink for Collector {
    fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn take(&self, part: Bytes) -> bool {
        let mut parts = self.parts.lock();
        parts.push(part);
        parts.len() < self.parts_max
    }
}

/// What a host knows.
#[derive(Default)]
struct Host {
    rules: Vec<Rule>,
    keys: Keys,
    allows_loopback: bool,
    client: Client,
    tokens: TokenCache,
}

impl Host {
    fn allow(&mut self, machines: &str, pattern: &str, networks: &[&str]) {
        let machines = machines.into();
        let name = pattern.into();
        let networks = networks.iter().map(|&one| one.into()).collect();
        self.rules.push(Rule { kind: RuleKind::Destination.into(), machines, name, networks, ..Rule::default() });
    }

    fn check(&self, machine: &str, request: &Request) -> Result<AllowedRequest, Failure> {
        let rules = &Rules::new(self.rules.clone(), 0);
        Guard { machine, rules, keys: &self.keys, allows_loopback: self.allows_loopback }.allow(request)
    }

    async fn send(&self, machine: &str, request: &Request) -> Result<Response, Failure> {
        self.check(machine, request)?.send(&self.client, &self.tokens, None, |_| async {}).await
    }

    async fn refusal(&self, machine: &str, request: &Request) -> String {
        match self.send(machine, request).await {
            Err(Failure::Refused(why)) => why,
            other => panic!("{}: {other:?}", request.url),
        }
    }
}

#[tokio::test]
async fn a_request_needs_a_destination_that_has_its_name_and_its_address() {
    let server = Server::start().await;
    let mut host = Host::default();
    let by_name = server.get("localhost", "/");
    let by_address = server.get("127.0.0.1", "/");
    assert!(host.refusal("a/1", &by_name).await.contains("telegraft destination allow 'http://localhost:"));
    host.allow("a/*", "http://*:*", &["127.0.0.1/32"]);
    host.allow("b", "http://*:*", &[]);
    host.allow("c", "http://localhost:*", &[]);
    host.allow("d", &format!("http://127.0.0.1:{}", server.port), &[]);
    for (machine, request) in [("a/1", &by_name), ("a/1", &by_address), ("c", &by_name), ("d", &by_address)] {
        assert_eq!(host.send(machine, request).await.unwrap().status, 200);
    }
    // The connections of the other machines are still open.
    for name in ["localhost", "app.localhost", "127.0.0.1", "2130706433", "0x7f.1", "[::ffff:127.0.0.1]"] {
        assert!(host.refusal("b", &server.get(name, "/")).await.contains("a loopback address"), "{name}");
    }
    for (machine, request) in [("a", &by_name), ("c", &by_address), ("d", &by_name), ("d2", &by_address)] {
        assert!(host.refusal(machine, request).await.contains("may not call"), "{machine}");
    }
    assert_eq!(server.requests(), 4);
}

#[test]
fn the_setting_for_loopback_allows_nothing_else_and_no_header_changes_the_server() {
    let host = Host { allows_loopback: true, ..Host::default() };
    let get = |url: &str| Request { method: "GET".into(), url: url.into(), ..Request::default() };
    let is_allowed = |request: Request| host.check("a", &request).is_ok();
    assert!(["http://localhost:1", "https://127.1.2.3", "http://[::1]"].map(get).into_iter().all(is_allowed));
    let others = ["https://a.example", "http://10.0.0.1", "http://0.0.0.0", "http://u@localhost", "ftp://localhost"];
    assert!(!others.map(get).into_iter().any(is_allowed));
    for (name, value) in [("Host", "other"), ("transfer-encoding", "chunked"), ("a", "b\r\nc: d"), ("a b", "c")] {
        let headers = vec![Header { name: name.into(), value: value.into(), secret: None }];
        assert!(!is_allowed(Request { headers, ..get("http://localhost") }), "{name}");
    }
    assert!(!is_allowed(Request { method: "CONNECT".into(), ..get("http://localhost") }));
}

#[tokio::test]
async fn a_response_that_does_not_end_in_time_is_told_from_no_response() {
    let server = Server::start().await;
    let host = Host { allows_loopback: true, ..Host::default() };
    let mut request = Request { timeout: Duration::from_millis(50), ..server.get("127.0.0.1", "/unfinished") };
    let mut failure = host.send("a", &request).await.unwrap_err();
    // On a busy computer, even the status may need more time.
    while matches!(failure, Failure::TimedOut(_)) && request.timeout < Duration::from_secs(10) {
        request.timeout *= 2;
        failure = host.send("a", &request).await.unwrap_err();
    }
    assert!(failure.to_string().contains("has answered with 200 OK, but has then sent nothing"), "{failure}");
}

#[tokio::test]
async fn a_response_may_take_longer_than_the_timeout_while_it_arrives_but_not_forever() {
    let server = Server::start().await;
    let host = Host { allows_loopback: true, ..Host::default() };
    // The server needs 3 s. Only a computer that stalls for the whole timeout makes an attempt fail.
    let slow = Request { timeout: Duration::from_secs(2), ..server.get("127.0.0.1", "/stream/slow") };
    let mut outcome = host.send("a", &slow).await;
    while matches!(outcome, Err(Failure::TimedOut(_) | Failure::Stalled(..))) && server.requests() < 5 {
        outcome = host.send("a", &slow).await;
    }
    assert_eq!(outcome.unwrap().body, EVENT.repeat(EVENTS));

    let mut endless = host.check("a", &server.get("127.0.0.1", "/stream/endless")).unwrap();
    let time_max = Duration::from_millis(100);
    assert_eq!(endless.body_time_max.replace(time_max), Some(BODY_TIME_MAX));
    assert_eq!(endless.send(&host.client, &host.tokens, None, |_| async {}).await, Err(Failure::Endless(time_max)));
}

#[tokio::test]
async fn only_a_plain_success_comes_in_parts_and_its_bounds_are_those_of_parts() {
    let server = Server::start().await;
    let host = Host { allows_loopback: true, ..Host::default() };
    let read = async |path: &str, parts_max: usize| {
        let collector = Collector { parts: Mutex::default(), parts_max };
        let request = host.check("a", &server.get("127.0.0.1", path)).unwrap();
        let outcome = request.send(&host.client, &host.tokens, Some(&collector), |_| async {}).await;
        (collector.parts.into_inner(), outcome)
    };

    let (parts, outcome) = read("/stream/long", usize::MAX).await;
    assert!(server.heads.lock()[0].contains("accept-encoding: identity"));
    assert!(parts.iter().all(|part| part.len() <= 64 << 10 && part.ends_with(EVENT.as_bytes())));
    assert!(parts.concat() == EVENT.repeat(BODY_BYTES_MAX / 4).as_bytes() && outcome.unwrap().body.is_empty());

    for path in ["/stream/refused", "/stream/gzip"] {
        let (parts, outcome) = read(path, usize::MAX).await;
        assert!(parts.is_empty() && outcome.unwrap().body == EVENT.repeat(EVENTS), "{path}");
    }

    let (_, outcome) = read("/stream/cut", usize::MAX).await;
    let why = outcome.unwrap_err().to_string();
    assert!(why.contains("answered with 200 OK, but its response has broken off"), "{why}");
    let (parts, outcome) = read("/stream/one-event", usize::MAX).await;
    assert!(parts.is_empty() && matches!(outcome, Err(Failure::TooLarge(_))));
    let (parts, outcome) = read("/stream/endless", 2).await;
    assert!(parts.len() == 2 && outcome == Err(Failure::Abandoned));
}

#[tokio::test]
async fn a_response_is_bounded_and_not_followed_and_a_failure_says_how_far_it_came() {
    let server = Server::start().await;
    let host = Host { allows_loopback: true, ..Host::default() };
    let send = async |path| host.send("a", &server.get("127.0.0.1", path)).await;
    let moved = send("/moved").await.unwrap();
    assert_eq!((moved.status.as_u16(), moved.retry_after, server.requests()), (307, Some(Duration::from_secs(7)), 1));
    assert_eq!(send("/largest").await.unwrap().body.len(), BODY_BYTES_MAX);
    assert!(matches!(send("/larger").await, Err(Failure::TooLarge(_))));
    assert!(matches!(send("/close").await, Err(Failure::Broken(_))));
    let silent = Request { timeout: Duration::from_millis(50), ..server.get("127.0.0.1", "/silent") };
    assert_eq!(host.send("a", &silent).await, Err(Failure::TimedOut(silent.timeout)));
    // The port is this test's, and nothing listens on it.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let request =
        Request { url: format!("http://{}/?hidden", closed.local_addr().unwrap()), ..server.get("127.0.0.1", "") };
    assert!(matches!(host.send("a", &request).await, Err(Failure::NotConnected(why)) if !why.contains("hidden")));
}

#[tokio::test]
async fn connections_stay_open_only_to_so_many_servers() {
    let server = Server::start().await;
    let host = Host { allows_loopback: true, ..Host::default() };
    for number in (0..KEPT_SERVERS_MAX).chain([KEPT_SERVERS_MAX; 10]) {
        host.send("a", &server.get(&format!("s{number}.localhost"), "/")).await.unwrap();
    }
    assert_eq!(server.connections.load(SeqCst), KEPT_SERVERS_MAX + 10);
}

#[tokio::test]
async fn a_secret_reaches_only_its_destinations_and_does_not_come_back() {
    let bound = Server::start().await;
    let other = Server::start().await;
    let mut host = Host { allows_loopback: true, keys: Keys::parse(&"1f".repeat(32)).unwrap(), ..Host::default() };
    let kind = RuleKind::Secret.into();
    let destinations = vec![format!("http://127.0.0.1:{}", bound.port)];
    let secret = Rule { kind, machines: "a/*".into(), name: "pay".into(), destinations, ..Rule::default() };
    host.rules.extend(host.keys.encrypt(secret, VALUE));
    let request = |server: &Server| {
        let secret = Header { name: "Authorization".into(), value: "Bearer ".into(), secret: Some("pay".into()) };
        let compressed = Header { name: "Accept-Encoding".into(), value: "gzip".into(), secret: None };
        Request { headers: vec![secret, compressed], ..server.get("127.0.0.1", "/") }
    };
    let echo = String::from_utf8(host.send("a/1", &request(&bound)).await.unwrap().body.into()).unwrap();
    assert!(bound.heads.lock()[0].contains(&format!("authorization: Bearer {VALUE}\r\n")));
    assert!(echo.contains("Bearer [secret]\r\n") && !echo.contains(VALUE) && !echo.contains("gzip"), "{echo}");
    assert!(host.refusal("a/1", &request(&other)).await.contains("is not bound to"));
    assert!(host.refusal("b", &request(&bound)).await.contains("has no secret"));
    host.keys = Keys::default();
    assert!(matches!(host.send("a/1", &request(&bound)).await, Err(Failure::NotNow(why)) if why.contains("key_file")));
    assert_eq!((bound.requests(), other.requests()), (1, 0));
}

#[tokio::test]
async fn an_empty_post_has_a_length_and_a_response_that_has_arrived_is_no_broken_connection() {
    let server = Server::start().await;
    let host = Host { allows_loopback: true, ..Host::default() };
    let send = async |method: &str, path| {
        host.send("a", &Request { method: method.into(), ..server.get("127.0.0.1", path) }).await
    };
    for (method, has_length) in [("POST", true), ("PUT", true), ("PATCH", true), ("GET", false), ("DELETE", false)] {
        let head = String::from_utf8(send(method, "/").await.unwrap().body.into()).unwrap();
        assert_eq!(head.contains("content-length: 0\r\n"), has_length, "{head}");
    }
    assert_eq!(send("GET", "/headers").await.unwrap().headers.len(), 1_000);
    assert_eq!(send("GET", "/more-headers").await, Err(Failure::TooLarge(None)));
    assert_eq!(send("GET", "/folded").await.unwrap().headers.len(), 3);
    assert_eq!(send("GET", "/brotli").await.unwrap().body, "unreadable");
}

/// A host on which the machine `a` has these secrets for a server.
fn with_secrets(server: &Server, secrets: &[(&str, &str, Option<SecretScheme>)]) -> Host {
    let mut host = Host { allows_loopback: true, keys: Keys::parse(&"1f".repeat(32)).unwrap(), ..Host::default() };
    for (name, value, scheme) in secrets.iter().cloned() {
        let kind = RuleKind::Secret.into();
        let destinations = vec![format!("http://127.0.0.1:{}", server.port)];
        let secret = Rule { kind, machines: "a".into(), name: name.into(), destinations, scheme, ..Rule::default() };
        host.rules.extend(host.keys.encrypt(secret, value));
    }
    host
}

#[tokio::test]
async fn no_request_gets_the_key_of_its_projects_bucket() {
    use prost::Message as _;
    use telegraft_proto::v1::{Deployment, FileStorage, Project};

    let server = Server::start().await;
    let mut host = with_secrets(&server, &[("bucket", "the-id:the-secret-key", None)]);
    let files = Some(FileStorage { bucket: "s3://files".into(), secret: "bucket".into(), ..FileStorage::default() });
    let current = Some(Deployment { files, ..Deployment::default() });
    let project = Project { name: "shop".into(), machines: vec!["a".into()], current, ..Project::default() };
    let kind = RuleKind::Project.into();
    let project = project.encode_to_vec().into();
    host.rules.push(Rule { kind, machines: "*".into(), name: "shop".into(), project, ..Rule::default() });
    let outcome = echoed(&host, server.get("127.0.0.1", "/"), "authorization", "AWS ", "bucket").await;
    assert!(matches!(outcome, Err(Failure::Refused(why)) if why.contains("only hosts use")));
    assert_eq!(server.requests(), 0);
}

/// The body of the response to a request with a secret in a header.
async fn echoed(host: &Host, request: Request, name: &str, value: &str, secret: &str) -> Result<String, Failure> {
    let headers = vec![Header { name: name.into(), value: value.into(), secret: Some(secret.into()) }];
    Ok(String::from_utf8_lossy(&host.send("a", &Request { headers, ..request }).await?.body).into())
}

#[tokio::test]
async fn a_secret_can_be_a_password_or_a_part_of_the_query() {
    let server = Server::start().await;
    let basic = SecretScheme { basic: true, ..SecretScheme::default() };
    let host = with_secrets(&server, &[("login", "ada:open sesame", Some(basic)), ("key", "a+b/c&d=e 1", None)]);
    let get = |path| server.get("127.0.0.1", path);
    let echo = echoed(&host, get("/"), "authorization", "Basic ", "login").await.unwrap();
    assert!(server.heads.lock()[0].contains("Basic YWRhOm9wZW4gc2VzYW1l\r\n") && echo.contains("Basic [secret]\r\n"));
    let echo = echoed(&host, get("/?q=1"), QUERY_PSEUDO_HEADER, "api_key=", "key").await.unwrap();
    assert!(server.heads.lock()[1].starts_with("GET /?q=1&api_key=a%2Bb%2Fc%26d%3De+1 "));
    assert!(echo.starts_with("GET /?q=1&api_key=[secret] ") && !echo.contains(QUERY_PSEUDO_HEADER), "{echo}");
    assert_eq!(echoed(&host, get("/brotli"), "x-key", "", "key").await.unwrap(), "unreadable");
}

#[tokio::test]
async fn an_oauth_client_shares_its_token_hides_it_and_replaces_one_that_is_refused() {
    let server = Server::start().await;
    let client = |scope: &str| SecretScheme {
        token_url: server.get("127.0.0.1", "/token").url,
        client_id: "shop".into(),
        parameters: vec![format!("scope={scope}")],
        basic: false,
    };
    let host = with_secrets(&server, &[("api", VALUE, Some(client("a b"))), ("wrong", VALUE, Some(client("c")))]);
    let call = |path, secret| echoed(&host, server.get("127.0.0.1", path), "authorization", "Bearer ", secret);
    for echo in futures::future::join_all(["/"; 5].map(|path| call(path, "api"))).await {
        assert!(echo.unwrap().contains("Bearer [secret]\r\n"));
    }
    assert!(server.heads.lock()[0].contains(&STANDARD.encode(format!("shop:{VALUE}"))));
    assert!(server.requests() == 6 && server.heads.lock()[5].contains("Bearer the-token-1\r\n"));
    assert!(call("/revoked", "api").await.unwrap().starts_with("GET /revoked"));
    assert!(server.requests() == 9 && server.heads.lock()[8].contains("Bearer the-token-2\r\n"));
    assert!(
        matches!(call("/", "wrong").await, Err(Failure::Refused(why)) if why.contains("400 Bad Request (invalid_scope)"))
    );
}

#[tokio::test]
async fn an_oauth_client_moves_its_credentials_to_the_body_if_basic_is_refused() {
    let server = Server::start().await;
    let client = |path: &str| {
        let token_url = server.get("127.0.0.1", path).url;
        let parameters = vec!["client_id=shop".to_owned()];
        Some(SecretScheme { token_url, client_id: "shop".into(), parameters, basic: false })
    };
    let secrets = [
        ("api", "a+b&c=d e", client("/token/body")),
        ("wrong", VALUE, client("/token/body")),
        ("busy", VALUE, client("/token/busy")),
    ];
    let host = with_secrets(&server, &secrets);
    let call = |secret| echoed(&host, server.get("127.0.0.1", "/"), "authorization", "Bearer ", secret);
    // The token expires at once, and the next one takes a single request.
    for requests in [3, 5] {
        assert!(call("api").await.unwrap().contains("Bearer [secret]\r\n"));
        assert_eq!(server.requests(), requests);
    }
    let both = "400 Bad Request, without one, and 401 Unauthorized (invalid_client) to credentials in the body";
    assert!(matches!(call("wrong").await, Err(Failure::Refused(why)) if why.contains(both) && !why.contains(VALUE)));
    assert!(matches!(call("busy").await, Err(Failure::NotConnected(_))));
    assert_eq!(server.requests(), 8);
}
