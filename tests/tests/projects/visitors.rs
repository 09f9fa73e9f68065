//! Who may do what in a project: visitors, groups of users, and secret links.

use std::{fs, net::SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use http::{HeaderValue, Method, Response, Version};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use prost::Message;
use serde_json::{Value, json};
use telegraft_fixtures::BOARD;
use telegraft_proto::v1::{LiveRead, LiveReads, ReadCall, StreamCall, WatchEvents, WriteCall, stream_call};
use telegraft_tests::{
    dev::{Dev, DevPorts},
    polling::{PATIENCE, until},
    sign_in::{Browser, Provider},
};
use tokio::time::timeout;

use super::{Desk, succeeded};
use crate::{
    access::closed::{ADMIN, refused},
    web::{
        socket::Socket,
        wire::{Call, framed},
    },
};

/// `front` has one replica, so the other hosts forward its calls.
const PROJECT: &str = r#"name = "desk"
domains = ["desk.test"]
machines.front = { module = "board.wasm", replicas = 1 }
machines.office.module = "board.wasm"
machines."team/*" = { module = "board.wasm", quota = 5 }
roles.staff = ["read", "write"]
roles.poster = ["write"]
routes."GET /front" = { machine = "front", method = "Show" }
routes."GET /office" = { machine = "office", method = "Show" }
routes."GET /feed/{token}" = { machine = "office", method = "Feed", public = true }

[visitors]
methods = { front = ["Look", "Post"], "team/*" = ["Post"] }

[sign_in]
grants = ["read@front"]
PROVIDER
[sign_in.groups.staff]
grants = ["staff@front", "staff@office"]
addresses = ["Grace@home.test", "*@studio.test"]
claims."realm.teams" = ["desk"]
"#;

const READS: [&str; 2] = ["Look", "Audit"];
const METHODS: [&str; 4] = ["Look", "Audit", "Post", "Clear"];
/// The gRPC codes PERMISSION_DENIED and UNAUTHENTICATED.
const ACCESS_CODES: [&str; 2] = ["7", "16"];

#[derive(Clone, Copy, Debug)]
enum Transport {
    Grpc,
    /// `ClientRequest` or `ClientQuery`.
    ByName,
    Connect,
    Socket,
    Live,
}

/// What a caller may reach on one machine.
#[derive(Clone, Copy)]
struct Reach {
    methods: &'static [&'static str],
    /// The roles that the module sees.
    roles: &'static str,
}

const NOTHING: Reach = Reach { methods: &[], roles: "" };
const AS_VISITOR: Reach = Reach { methods: &["Look", "Post"], roles: "" };

/// Who calls which machine, and at which host.
#[derive(Clone, Copy, Debug)]
struct Caller<'a> {
    host: SocketAddr,
    /// Empty for a visitor.
    token: &'a str,
    machine: &'a str,
}

fn full_name(method: &str) -> String {
    format!("board.v1.Board/{method}")
}

fn grpc(path: &str, message: &impl Message) -> Call {
    Call::post(path, "application/grpc", framed(0, &message.encode_to_vec())).with("te", "trailers")
}

fn connect(method: &str) -> Call {
    Call::json(&format!("/{}", full_name(method)), &json!({}))
}

fn live(methods: &[&str]) -> Call {
    let reads = methods.iter().map(|method| LiveRead { method: full_name(method), ..LiveRead::default() });
    grpc("/telegraft.v1.Events/Live", &LiveReads { reads: reads.collect(), ..LiveReads::default() })
}

/// The roles in a reply of the module, in any encoding.
fn roles_in(body: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(body);
    Some(text.split_once("roles=")?.1.split_once(';')?.0.to_owned())
}

/// Reads a response up to the module's first reply, and returns the roles in it. `None` if access was refused.
async fn roles_of(response: &mut Response<Incoming>) -> Result<Option<String>> {
    let code = response.headers().get("grpc-status").map(HeaderValue::to_str).transpose()?;
    if [401, 403].contains(&response.status().as_u16()) || code.is_some_and(|code| ACCESS_CODES.contains(&code)) {
        return Ok(None);
    }
    let mut body = Vec::new();
    while let Some(frame) = timeout(PATIENCE, response.body_mut().frame()).await? {
        body.extend_from_slice(&frame?.into_data().unwrap_or_default());
        if let Some(roles) = roles_in(&body) {
            return Ok(Some(roles));
        }
    }
    bail!("neither a reply nor a refusal: {:?} {}", response.headers(), body.escape_ascii())
}

/// Reads a stream to its end, which must be a failure.
async fn until_ended(stream: Response<Incoming>) -> Result<()> {
    let trailers =
        timeout(PATIENCE, stream.into_body().collect()).await??.trailers().cloned().context("no trailers")?;
    ensure!(trailers["grpc-status"] != "0", "{trailers:?}");
    Ok(())
}

impl Caller<'_> {
    fn addressed(self, call: Call) -> Call {
        let call = call.with("host", "desk.test").with("telegraft-machine", self.machine);
        if self.token.is_empty() { call } else { call.with("authorization", &format!("Bearer {}", self.token)) }
    }

    async fn begin(self, call: Call) -> Result<Response<Incoming>> {
        timeout(PATIENCE, self.addressed(call).begin(Version::HTTP_2, self.host)).await?
    }

    /// The roles that the module sees in a call; `None` if access is refused.
    async fn roles(self, call: Call) -> Result<Option<String>> {
        roles_of(&mut self.begin(call).await?).await
    }

    async fn roles_by(self, transport: Transport, method: &str) -> Result<Option<String>> {
        let name = full_name(method);
        let call = match transport {
            Transport::Grpc => grpc(&format!("/{name}"), &()),
            Transport::ByName if READS.contains(&method) => {
                grpc("/telegraft.v1.Telegraft/ClientQuery", &ReadCall { method: name, ..ReadCall::default() })
            }
            Transport::ByName => {
                grpc("/telegraft.v1.Telegraft/ClientRequest", &WriteCall { method: name, ..WriteCall::default() })
            }
            Transport::Connect => connect(method),
            Transport::Live => live(&[method]),
            Transport::Socket => {
                let (mut socket, _) =
                    Socket::open_under("desk.test", self.host, "Origin: http://desk.test\r\n").await?;
                let answer = socket.call(1, self.addressed(connect(method))).await?;
                ensure!([200, 401, 403].contains(&answer.status), "{answer:?}");
                return Ok(roles_in(&answer.body));
            }
        };
        self.roles(call).await
    }

    /// The whole response to one write in a `ClientStream`, sent as a page would send it.
    async fn write_in_stream(self, method: &str) -> Result<String> {
        let write = WriteCall { method: full_name(method), ..WriteCall::default() };
        let message = StreamCall { call: Some(stream_call::Call::Write(write)), ..StreamCall::default() };
        let frame = framed(0, &message.encode_to_vec());
        let call = Call::post("/telegraft.v1.Telegraft/ClientStream", "application/grpc-web+proto", frame);
        let body = timeout(PATIENCE, self.begin(call).await?.into_body().collect()).await??.to_bytes();
        Ok(String::from_utf8_lossy(&body).into_owned())
    }

    /// Tries each method on each transport, and the machine's route.
    async fn check_reach(self, reach: Reach) -> Result<()> {
        let expected = |method: &str| reach.methods.contains(&method).then(|| reach.roles.to_owned());
        for transport in [Transport::Grpc, Transport::ByName, Transport::Connect, Transport::Socket, Transport::Live] {
            let methods = if matches!(transport, Transport::Live) { &READS[..] } else { &METHODS[..] };
            for &method in methods {
                let roles =
                    self.roles_by(transport, method).await.with_context(|| format!("{transport:?} {method}"))?;
                ensure!(roles == expected(method), "{transport:?} {method}: {roles:?}");
            }
        }
        // The route runs a read that is not open to visitors, like `Audit`.
        let roles = self.roles(Call::new(Method::GET, &format!("/{}", self.machine))).await?;
        ensure!(roles == expected("Audit"), "the route: {roles:?}");
        Ok(())
    }
}

/// A cluster that requires access, with the project.
struct Studio {
    desk: Desk,
    provider: Provider,
    hosts: Vec<SocketAddr>,
}

impl Studio {
    async fn start(host_count: u64) -> Result<Self> {
        Self::start_with(host_count, "[web]\ntrusted_proxies = [\"127.0.0.0/8\"]").await
    }

    async fn start_with(host_count: u64, settings: &str) -> Result<Self> {
        let desk = Desk::start_with(host_count, settings).await?;
        fs::write(desk.0.file("board.wasm"), BOARD)?;
        let mut hosts = Vec::new();
        for id in 1..=host_count {
            hosts.push(desk.0.cluster.client(id)?.address());
        }
        let studio = Self { desk, provider: Provider::start("127.0.0.1:0").await?, hosts };
        studio.deploy(PROJECT).await?;
        for &host in &studio.hosts {
            until("the project on each host", PATIENCE, async || {
                let admin = Caller { host, token: ADMIN, machine: "office" };
                admin.roles(connect("Look")).await?.context("the admin is refused")?;
                Caller { host, token: "", machine: "front" }.roles(connect("Look")).await?.context("not open yet")
            })
            .await?;
        }
        Ok(studio)
    }

    async fn deploy(&self, project: &str) -> Result<()> {
        fs::write(self.desk.0.file("telegraft.toml"), project.replace("PROVIDER", &self.provider.toml("work")))?;
        self.desk.deploy("").await.map(drop)
    }

    /// Signs a user in, and returns a token.
    async fn token(&self, claims: Value) -> Result<String> {
        self.token_under("desk.test", claims).await
    }

    /// Like [`Self::token`], for the project with this domain.
    async fn token_under(&self, domain: &str, claims: Value) -> Result<String> {
        let mut browser = Browser::new(domain);
        let page = browser.sign_in([self.hosts[0]; 2], &self.provider, claims).await?;
        ensure!(page.status == 303, "{page:?}");
        Ok(browser.session(self.hosts[0]).await?["token"].as_str().context("no token")?.to_owned())
    }

    fn visitor(&self) -> Caller<'static> {
        Caller { host: self.hosts[0], token: "", machine: "front" }
    }
}

fn user(address: &str) -> Value {
    json!({"sub": address, "email": address, "email_verified": true})
}

#[tokio::test(flavor = "multi_thread")]
async fn each_caller_reaches_exactly_its_methods_on_each_transport() -> Result<()> {
    let studio = Studio::start(3).await?;
    let customer = [Reach { methods: &["Look", "Audit", "Post"], roles: "read" }, NOTHING];
    let staff = [Reach { methods: &METHODS, roles: "read,staff" }, Reach { methods: &METHODS, roles: "staff" }];
    let reader = [AS_VISITOR, Reach { methods: &READS, roles: "read" }];
    let poster = [Reach { methods: &["Look", "Post", "Clear"], roles: "poster" }, NOTHING];
    // This list is too long for a cookie.
    let teams: Vec<String> = (0..300).map(|number| format!("team-{number}")).chain(["desk".to_owned()]).collect();
    let unverified = json!({"sub": "eve", "email": "eve@studio.test", "email_verified": false});
    let table = [
        ("a visitor", String::new(), [AS_VISITOR, NOTHING]),
        ("an invalid token", "tgl_expired".to_owned(), [NOTHING, NOTHING]),
        ("a token for the office", studio.desk.0.token("clerk --role read@office").await?, reader),
        ("a token that only writes", studio.desk.0.token("kiosk --role poster@front").await?, poster),
        ("a customer", studio.token(user("ada@home.test")).await?, customer),
        ("an unverified address", studio.token(unverified).await?, customer),
        ("staff by address", studio.token(user("GRACE@home.test")).await?, staff),
        ("staff by domain", studio.token(user("bob@studio.test")).await?, staff),
        ("staff by claim", studio.token(json!({"sub": "joan", "realm": {"teams": teams}})).await?, staff),
    ];
    for (name, token, reaches) in &table {
        for &host in &studio.hosts {
            for (machine, reach) in ["front", "office"].into_iter().zip(*reaches) {
                let checked = Caller { host, token, machine }.check_reach(reach).await;
                checked.with_context(|| format!("{name} calls {machine} at {host}"))?;
            }
        }
    }
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_method_opens_nothing_else() -> Result<()> {
    let studio = Studio::start(1).await?;
    let visitor = studio.visitor();
    let topics = WatchEvents { topics: vec!["changes/links".to_owned()], ..WatchEvents::default() };
    let by_name = |method: &str| {
        Call::json("/telegraft.v1.Telegraft/ClientRequest", &json!({"method": full_name(method), "json": {}}))
    };
    assert_eq!(visitor.roles(by_name("Look")).await?.as_deref(), Some(""));
    for call in [
        live(&["Look", "Audit"]),
        by_name("Audit"),
        by_name("Missing"),
        grpc("/telegraft.v1.Events/Watch", &topics),
        grpc("/telegraft.v1.Telegraft/ClientStream", &()),
        grpc("/telegraft.v1.Modules/Describe", &()),
        grpc("/telegraft.v1.Machines/Select", &()),
        grpc("/telegraft.v1.Machines/List", &()),
        grpc("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", &()),
        // The refusal does not tell which methods exist.
        connect("Missing"),
    ] {
        let path = call.path.clone();
        assert_eq!(visitor.roles(call).await.with_context(|| path.clone())?, None, "{path}");
    }

    let locate = || Call::json("/telegraft.v1.Telegraft/Locate", &json!({}));
    assert_eq!(visitor.begin(locate()).await?.status(), 200);
    assert_eq!(Caller { machine: "office", ..visitor }.begin(locate()).await?.status(), 401);

    for transport in [Transport::Grpc, Transport::ByName] {
        assert_eq!(Caller { machine: "team/new", ..visitor }.roles_by(transport, "Post").await?, None);
    }
    ensure!(!studio.desk.run("machine list").await?.to_string().contains("team/new"));

    let token = studio.token(user("bob@studio.test")).await?;
    let in_session = || connect("Post").with("telegraft-client-id", "bob").with("telegraft-request-id", "1");
    assert_eq!(Caller { token: &token, ..visitor }.roles(in_session()).await?.as_deref(), Some("read,staff"));
    assert_eq!(visitor.roles(in_session()).await?.as_deref(), Some(""));

    studio.deploy(&format!("{PROJECT}[files]\nallow.front = 'Look'\nfolder = 'uploads'\n")).await?;
    let upload = Call::post("/_telegraft/files?machine=front&name=a.txt", "text/plain", "a");
    assert_eq!(visitor.addressed(upload).send(visitor.host).await?.status, 401);
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn live_reads_end_when_a_role_or_a_method_is_taken_away() -> Result<()> {
    let studio = Studio::start(1).await?;
    let visitor = studio.visitor();
    let token = studio.token(user("bob@studio.test")).await?;
    let bob = Caller { token: &token, machine: "office", ..visitor };
    let mut of_bob = bob.begin(live(&["Audit"])).await?;
    let mut of_visitor = visitor.begin(live(&["Look"])).await?;
    ensure!(roles_of(&mut of_bob).await?.is_some() && roles_of(&mut of_visitor).await?.is_some());

    studio.deploy(&PROJECT.replace(", \"*@studio.test\"", "").replace("\"Look\", ", "")).await?;
    until_ended(of_bob).await?;
    until_ended(of_visitor).await?;
    bob.check_reach(NOTHING).await?;
    visitor.check_reach(Reach { methods: &["Post"], roles: "" }).await?;
    refused(&studio.desk.0.run(1, ADMIN, "deploy FOLDER --rollback").await?, &["the grants of the group staff"])?;
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_that_opens_a_method_needs_a_confirmation() -> Result<()> {
    let studio = Studio::start(1).await?;
    studio.deploy(&PROJECT.replace("\"Look\", ", "")).await?;
    for flags in ["--rollback", "--revision 1"] {
        let ran = studio.desk.0.run(1, ADMIN, &format!("deploy FOLDER {flags}")).await?;
        refused(&ran, &["let anyone call board.v1.Board/Look in front", "--allow-wider-access"])?;
        ensure!(!ran.stderr.contains("call board.v1.Board/Post"), "{ran:?}");
    }
    assert_eq!(studio.visitor().roles(connect("Look")).await?, None);
    succeeded(&studio.desk.0.run(1, ADMIN, "deploy FOLDER --rollback --allow-wider-access").await?, "rolled back")?;
    studio.visitor().check_reach(AS_VISITOR).await?;
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_password_of_a_proxy_changes_nothing_for_visitors_and_users() -> Result<()> {
    const PASSWORD: &str = "Basic cHJldmlldzpwcmV2aWV3";
    let studio = Studio::start(1).await?;
    let visitor = studio.visitor();
    for (method, authorization, roles) in [
        ("Look", PASSWORD, Some("")),
        ("Audit", PASSWORD, None),
        ("Look", "Bearer wrong", None),
        ("Look", "a-token-without-a-scheme", None),
    ] {
        let seen = visitor.roles(connect(method).with("authorization", authorization)).await?;
        assert_eq!(seen.as_deref(), roles, "{method} with {authorization}");
    }

    let mut browser = Browser::new("desk.test");
    browser.sign_in([visitor.host; 2], &studio.provider, user("ada@home.test")).await?;
    let cookies = browser.cookies.join("; ");
    let headers = [("origin", "https://desk.test"), ("cookie", &cookies), ("authorization", PASSWORD)];
    let page = studio.desk.send(1, "GET /front", &headers, "").await?;
    ensure!(roles_in(page.body.as_bytes()).as_deref() == Some("read"), "{page:?}");
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_may_be_a_key_and_a_claim_that_cannot_match_is_logged() -> Result<()> {
    let studio = Studio::start(1).await?;
    for (realm, roles) in [
        (json!({"teams": {"desk": {"1042": "org.example"}}}), "read,staff"),
        (json!({"teams": {"kitchen": {"1042": "org.example"}}}), "read"),
        (json!({"teams": [{"name": "desk"}]}), "read"),
        (json!({"groups": ["desk"]}), "read"),
    ] {
        let token = studio.token(json!({"sub": "joan", "realm": realm})).await?;
        let seen = Caller { token: &token, ..studio.visitor() }.roles(connect("Look")).await?;
        assert_eq!(seen.as_deref(), Some(roles), "{realm}");
    }
    until("the reports of both claims", PATIENCE, async || {
        let log = fs::read_to_string(studio.desk.0.cluster.host(1)?.log_file())?;
        let reports = Vec::from_iter(log.lines().filter(|line| line.contains("realm.teams")));
        ensure!(matches!(reports[..], [form, name] if form.contains("no value") && name.contains("not sent")), "{log}");
        Ok(())
    })
    .await?;
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_of_another_project_gets_no_role_and_no_method() -> Result<()> {
    const OTHER_PROJECT: &str = r#"name = "other"
domains = ["other.test"]
machines.annex.module = "board.wasm"

[sign_in]
grants = ["read@annex"]
PROVIDER
"#;
    let studio = Studio::start(1).await?;
    let host = studio.hosts[0];
    studio.deploy(OTHER_PROJECT).await?;
    // With the same provider, this address belongs to the staff of the first project.
    let token = studio.token_under("other.test", user("bob@studio.test")).await?;
    let at_home = Caller { host, token: &token, machine: "annex" };
    assert_eq!(at_home.roles(connect("Audit")).await?.as_deref(), Some("read"));
    for machine in ["front", "office"] {
        Caller { machine, ..at_home }.check_reach(NOTHING).await.context(machine)?;
    }
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_address_behind_a_proxy_has_its_own_limit() -> Result<()> {
    let studio = Studio::start(1).await?;
    studio.deploy(&PROJECT.replace("[visitors]", "[visitors]\ncalls_per_minute = 1")).await?;
    let visitor = studio.visitor();
    let from = |addresses: &str| connect("Post").with("x-forwarded-for", addresses);
    // An open live read uses up the limit, however long the test takes.
    let mut open_read = visitor.begin(live(&["Look"]).with("x-forwarded-for", "2001:db8::1")).await?;
    ensure!(roles_of(&mut open_read).await?.is_some());
    for addresses in ["2001:db8::2", "192.0.2.7, 2001:db8::1"] {
        assert_eq!(visitor.begin(from(addresses)).await?.status(), 429, "{addresses}");
    }
    let handshake = "Origin: http://desk.test\r\nX-Forwarded-For: 2001:db8::1\r\n";
    let (mut socket, _) = Socket::open_under("desk.test", visitor.host, handshake).await?;
    assert_eq!(socket.call(1, visitor.addressed(from("192.0.2.8"))).await?.status, 429);

    ensure!(visitor.roles(from("2001:db8:0:1::1")).await?.is_some());
    let token = studio.token(user("ada@home.test")).await?;
    ensure!(Caller { token: &token, ..visitor }.roles(from("2001:db8::1")).await?.is_some());
    ensure!(!studio.desk.run("status").await?.to_string().contains("proxy_untrusted"));
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_when_visitors_share_the_limit_of_an_untrusted_proxy() -> Result<()> {
    let studio = Studio::start_with(1, "").await?;
    let visitor = studio.visitor();
    // An open live read uses up the limit, however long the test takes.
    let mut open_read = visitor.begin(live(&["Look"])).await?;
    ensure!(roles_of(&mut open_read).await?.is_some());
    studio.deploy(&PROJECT.replace("[visitors]", "[visitors]\ncalls_per_minute = 1")).await?;
    until("the lower limit", PATIENCE, async || {
        ensure!(visitor.begin(connect("Post")).await?.status() == 429);
        Ok(())
    })
    .await?;
    ensure!(!studio.desk.run("status").await?.to_string().contains("proxy_untrusted"));

    until("the warning", PATIENCE, async || {
        ensure!(visitor.begin(connect("Post").with("x-forwarded-for", "192.0.2.7")).await?.status() == 429);
        let status = studio.desk.run("status").await?.to_string();
        ensure!(status.contains("proxy_untrusted") && status.contains("the limit of 127."), "{status}");
        Ok(())
    })
    .await?;
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_link_works_on_each_host_until_the_module_ends_it() -> Result<()> {
    let studio = Studio::start(3).await?;
    let admin = Caller { token: ADMIN, machine: "office", ..studio.visitor() };
    let mut tokens = Vec::new();
    for _ in 0..2 {
        let reply = admin.addressed(connect("Share")).send(admin.host).await?.reply()?;
        tokens.push(reply["text"].as_str().and_then(|text| text.get(..32)).context("no token")?.to_owned());
    }
    let ended = Call::json("/board.v1.Board/Unshare", &json!({"text": tokens[1]}));
    admin.addressed(ended).send(admin.host).await?.reply()?;
    for &host in &studio.hosts {
        for (token, status) in tokens.iter().zip([200, 404]) {
            let feed = Call::new(Method::GET, &format!("/feed/{token}")).with("host", "desk.test");
            assert_eq!(feed.send(host).await?.status, status);
        }
    }
    studio.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_warns_of_a_page_whose_visitors_it_would_refuse() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("board.wasm"), BOARD)?;
    let project = "name = 'desk'\nmachines.front.module = 'board.wasm'\npage.folder = 'page'\n";
    for (more, is_warned) in [("", true), ("visitors.methods.front = ['Look']", false)] {
        fs::write(desk.0.file("telegraft.toml"), format!("{project}{more}"))?;
        let ran = desk.0.run(1, ADMIN, "deploy FOLDER").await?;
        succeeded(&ran, "is deployed")?;
        assert_eq!(ran.stderr.contains("refuses the page's calls"), is_warned, "{ran:?}");
    }
    fs::write(desk.0.file("telegraft.toml"), format!("{project}visitors.methods.front = ['Show']"))?;
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &["answers a route"])?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_refuses_the_calls_of_a_page_as_a_cluster_would() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let project = folder.path().join("desk");
    fs::create_dir(&project)?;
    fs::write(project.join("board.wasm"), BOARD)?;
    let file = PROJECT.replace("PROVIDER", "").replace("Grace@home.test", "grace@example.test");
    fs::write(project.join("telegraft.toml"), format!("{file}[dev]\nusers = {{ ada = [], grace = [] }}\n"))?;
    let mut dev = Dev::start_with(&ports, &["--project"], &project, folder.path(), PATIENCE).await?;
    dev.event("deployed", PATIENCE).await?;
    let host = dev.address(1).parse()?;
    let visitor = Caller { host, token: "", machine: "front" };
    until("the rules on the host", PATIENCE, async || {
        ensure!(visitor.roles(connect("Audit")).await?.is_none());
        Ok(())
    })
    .await?;
    for (token, machine, method, roles) in [
        ("", "front", "Look", Some("")),
        ("", "front", "Clear", None),
        ("", "office", "Look", None),
        ("test-user:ada", "front", "Post", Some("read")),
        ("test-user:ada", "office", "Audit", None),
        ("test-user:grace", "office", "Clear", Some("staff")),
    ] {
        for transport in [Transport::Connect, Transport::Socket] {
            let seen = Caller { host, token, machine }.roles_by(transport, method).await?;
            assert_eq!(seen.as_deref(), roles, "{token} {machine} {method} {transport:?}");
        }
    }
    assert_eq!(visitor.roles(Call::new(Method::GET, "/front")).await?, None);
    // Ada may only read this machine, so her stream begins, and its write is refused.
    let ada = Caller { token: "test-user:ada", ..visitor };
    let response = ada.write_in_stream("Clear").await?;
    ensure!(response.contains("this call needs"), "{response}");
    let response = Caller { token: "test-user:grace", ..visitor }.write_in_stream("Clear").await?;
    assert_eq!(roles_in(response.as_bytes()).as_deref(), Some("read,staff"), "{response}");
    // A command stands for an operator.
    dev.ask(1, &["call", "Clear", "{}", "--machine", "office"]).await?.json()?;
    ensure!(dev.stop().await?.success());
    Ok(())
}
