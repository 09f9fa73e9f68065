//! Signing in and out: across hosts, with wrong answers of a provider, and through deployments and restores.

use std::{fs, net::SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_proto::{
    MACHINE_METADATA,
    v1::{LiveRead, LiveReads, LiveResults, events_client::EventsClient},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    http,
    polling::{PATIENCE, until},
    ports::PortBlock,
    sign_in::{Browser, CLIENT_SECRET, Provider},
};
use tonic::{Code, Status, Streaming};

use super::Desk;
use crate::access::closed::{ADMIN, refused, with_token};

const PROJECT: &str = r#"name = "desk"
domains = ["desk.test"]
machines.front.module = "inbox.wasm"
machines.orders.module = "orders.wasm"
routes."GET /me" = { machine = "front", method = "Show" }
[sign_in]
grants = ["read@front", "admin@orders"]
providers.work = { issuer = "ISSUER", client_id = "private", secret_variable = "NOT_SET", allow = ["ALLOWED"] }
"#;
/// What cookies and tokens of logins begin with, and what the provider sends and gets.
const HIDDEN: [&str; 4] = ["tgl_", "the-code", "the-access-token", CLIENT_SECRET];
const SIGN_OUT: &str = "POST /_telegraft/sign-out";

struct Office {
    desk: Desk,
    provider: Provider,
    hosts: Vec<SocketAddr>,
}

fn user(name: &str) -> Value {
    json!({"sub": name, "email": format!("{name}@Work.test"), "email_verified": true, "phone_number": "1"})
}

async fn until_ended(browser: &Browser, host: SocketAddr) -> Result<()> {
    until("the end of a login", PATIENCE, async || {
        ensure!(browser.clone().session(host).await?["user"].is_null());
        Ok(())
    })
    .await
}

async fn end_of(mut live: Streaming<LiveResults>) -> Result<Status> {
    loop {
        match live.message().await {
            Ok(results) => ensure!(results.is_some(), "a live read has ended without a reason"),
            Err(status) => return Ok(status),
        }
    }
}

impl Office {
    async fn start() -> Result<Self> {
        let desk = Desk::start(3).await?;
        let provider = Provider::start("127.0.0.1:0").await?;
        fs::write(desk.0.file("orders.wasm"), telegraft_fixtures::ORDERS)?;
        fs::write(desk.0.file("client"), CLIENT_SECRET)?;
        desk.run(&format!(
            "secret set sign-in-work --machine front --destination {} --file FOLDER/client",
            provider.url
        ))
        .await?;
        let misspelled = PROJECT.replace("ISSUER", &provider.url).replace("ALLOWED", "*").replace("read@", "raed@");
        fs::write(desk.0.file("telegraft.toml"), misspelled)?;
        refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &["[sign_in]: there is no role raed"])?;
        let hosts = (1..=3).map(|id| Ok(desk.0.cluster.client(id)?.address())).collect::<Result<_>>()?;
        let office = Self { desk, provider, hosts };
        office.allow("*@work.test").await?;
        for host in &office.hosts {
            until("sign-in", PATIENCE, async || Browser::new("desk.test").session(*host).await).await?;
        }
        Ok(office)
    }

    async fn allow(&self, who: &str) -> Result<()> {
        let file = PROJECT.replace("ISSUER", &self.provider.url).replace("ALLOWED", who);
        fs::write(self.desk.0.file("telegraft.toml"), file)?;
        self.desk.deploy("").await.map(drop)
    }

    /// Signs in, with each step at another host. Also returns the user's id and a token.
    async fn signed_in(&self, name: &str) -> Result<(Browser, String, String)> {
        let mut browser = Browser::new("desk.test");
        let page = browser.sign_in([self.hosts[0], self.hosts[1]], &self.provider, user(name)).await?;
        ensure!(page.status == 303 && page.head.contains("HttpOnly; SameSite=Lax; Secure"), "{page:?}");
        let session = browser.session(self.hosts[2]).await?;
        assert_eq!(session["user"]["claims"], json!({"email": format!("{name}@work.test")}));
        ensure!(session["expiresIn"].as_u64().is_some_and(|left_s| (840..=900).contains(&left_s)), "{session}");
        let (id, token) = session["user"]["id"].as_str().zip(session["token"].as_str()).context("no login")?;
        Ok((browser, id.to_owned(), token.to_owned()))
    }

    async fn live_read(&self, token: &str) -> Result<Streaming<LiveResults>> {
        let reads = vec![LiveRead { method: "orders.v1.Papers/List".into(), ..LiveRead::default() }];
        let asked = with_token(token, LiveReads { machine: "orders".into(), reads, ..LiveReads::default() })?;
        let mut live = EventsClient::new(self.desk.0.cluster.client(3)?.channel()).live(asked).await?.into_inner();
        live.message().await?.context("no results")?;
        Ok(live)
    }

    async fn check_refusals(&self) -> Result<()> {
        let mut browser = Browser::new("desk.test");
        let host = self.hosts[0];
        for (claim, value, why) in [
            ("email_verified", json!(false), "has not verified"),
            ("email", json!("ada@homework.test"), "may not sign in"),
            ("nonce", json!("other"), "`nonce`"),
            ("aud", json!("other"), "`aud`"),
            ("azp", json!("other"), "another client"),
            ("iss", json!("other"), "`iss`"),
            ("exp", json!(1_000), "expired"),
        ] {
            let mut claims = user("ada");
            claims[claim] = value;
            let page = browser.sign_in([host; 2], &self.provider, claims).await?;
            ensure!(page.status == 403 && page.body.contains(why), "{page:?}");
            assert_eq!(browser.cookies, ["__Host-telegraft-choose-account=yes"]);
        }
        for (right, wrong, why) in [
            ("code=", "error=access_denied&error_description=%3Cb%3E&x=", "access_denied. &lt;b>"),
            ("code=", "iss=other&code=", "does not come from work"),
            ("code=", "code=x", "invalid_grant"),
            ("state=", "state=x", "another browser"),
            ("/work?", "/other?", "another browser"),
        ] {
            let callback = self.provider.consent(&browser.begin(host, "").await?, user("ada"))?;
            let page = browser.send(host, &format!("GET {}", callback.replace(right, wrong))).await?;
            ensure!(page.status == 403 && page.body.contains(why), "{page:?}");
        }
        for (query, status) in [("return_to=//other.test", 400), ("provider=other", 400), ("test_user=ada", 401)] {
            assert_eq!(browser.send(host, &format!("POST /_telegraft/sign-in?{query}")).await?.status, status);
        }
        // What other sites can send uses none of the rate.
        for what in ["GET /_telegraft/callback/work", "POST /_telegraft/sign-in"].repeat(150) {
            assert_eq!(self.desk.send(1, what, &[("origin", "https://other.test")], "").await?.status, 403);
        }
        ensure!(browser.session(host).await?["user"].is_null());
        Ok(())
    }

    async fn check_tabs(&self) -> Result<()> {
        let mut browser = Browser::new("desk.test");
        let host = self.hosts[2];
        let mut callbacks = Vec::new();
        for tab in 0..12 {
            let url = browser.begin(host, &format!("return_to=/tab{tab}")).await?;
            callbacks.push(format!("GET {}", self.provider.consent(&url, user("ada"))?));
        }
        ensure!(browser.cookies.concat().len() < 3_000, "abandoned sign-ins pile up");
        assert_eq!(Browser::new("desk.test").send(host, &callbacks[10]).await?.status, 403);
        // The last one is the back button.
        for (tab, to) in [(10, "location: /tab10"), (11, "location: /tab11"), (11, "location: /")] {
            let page = browser.send(host, &callbacks[tab]).await?;
            ensure!(page.head.lines().any(|line| line == to), "{page:?}");
        }
        Ok(())
    }

    async fn check_reach(&self) -> Result<()> {
        let (mut browser, id, token) = self.signed_in("ada").await?;
        let cookie = browser.cookies.join("; ");
        for (what, status) in [("GET /me", 401), ("POST /_telegraft/session", 403), (SIGN_OUT, 403)] {
            let headers = [("cookie", &*cookie), ("origin", "https://a.desk.test"), ("sec-fetch-site", "same-site")];
            assert_eq!(self.desk.send(1, what, &headers, "").await?.status, status, "{what}");
        }
        // A bookmark, and the end of a provider's redirects.
        for site in ["none", "cross-site"] {
            let headers = [("cookie", &*cookie), ("sec-fetch-site", site)];
            assert_eq!(self.desk.send(1, "GET /me", &headers, "").await?.status, 401, "{site}");
        }
        let page = browser.send(self.hosts[0], "GET /me").await?;
        ensure!(page.body.ends_with(&id), "{page:?}");
        ensure!(page.head.contains("cache-control: private") && page.head.contains("vary: cookie"), "{page:?}");
        refused(&self.desk.0.run(1, &token, "sql --schema --machine orders").await?, &["PERMISSION_DENIED"])
    }

    async fn check_endings(&self) -> Result<()> {
        let host = self.hosts[0];
        let (laptop, id, token) = self.signed_in("bob").await?;
        let (mut phone, ..) = self.signed_in("bob").await?;
        let live = until("a live read", PATIENCE, async || self.live_read(&token).await).await?;
        assert_eq!(laptop.clone().send(host, SIGN_OUT).await?.status, 200);
        refused(&self.desk.0.run(1, &token, "whoami").await?, &["the login has ended"])?;
        let end = tokio::time::timeout(PATIENCE, end_of(live)).await.context("a live read outlasts its login")??;
        ensure!(end.code() == Code::Unauthenticated, "{end:?}");
        until_ended(&laptop, self.hosts[2]).await?;
        assert_eq!(phone.session(host).await?["user"]["id"], id);

        refused(&self.desk.0.run(1, ADMIN, "token revoke bob --logins-of desk").await?, &["by the id"])?;
        self.desk.run(&format!("token revoke {id} --logins-of desk")).await?;
        until_ended(&phone, self.hosts[1]).await?;

        let (again, _, token) = self.signed_in("bob").await?;
        let bearer = format!("Bearer {token}");
        let body = json!({ "user": id }).to_string();
        let headers = [("authorization", &*bearer), ("content-type", "application/json"), (MACHINE_METADATA, "orders")];
        let page = self.desk.send(2, "POST /orders.v1.Papers/EndLogins", &headers, &body).await?;
        ensure!(page.status == 200, "{page:?}");
        until_ended(&again, host).await?;
        let audit = self.desk.0.run(1, ADMIN, "audit --after 0 --json").await?.stdout;
        assert_eq!(audit.matches("logins.end").count(), 1);
        Ok(())
    }

    /// Returns a browser whose login lasts, and one whose login has ended.
    async fn check_restores(&self) -> Result<[Browser; 2]> {
        let host = self.hosts[0];
        let mut kept = self.signed_in("ada").await?.0;
        let ended = self.signed_in("ada").await?.0;
        let removed = self.signed_in("eve").await?.0;
        self.desk.run("backup FOLDER/all.tar").await?;
        let saved = String::from_utf8_lossy(&fs::read(self.desk.0.file("all.tar"))?).into_owned();
        ensure!(saved.contains(&self.provider.url) && saved.contains("SQLite format 3"), "the backup is not plain");
        assert_eq!(HIDDEN.into_iter().find(|secret| saved.contains(secret)), None);
        assert_eq!(ended.clone().send(host, SIGN_OUT).await?.status, 200);
        self.allow("ada@work.test").await?;
        refused(
            &self.desk.0.run(1, ADMIN, "deploy FOLDER --rollback").await?,
            &["[*@work.test of work] sign in again"],
        )?;
        self.desk.run("restore FOLDER/all.tar --records --replace --yes").await?;
        until_ended(&ended, host).await?;
        until_ended(&removed, host).await?;
        ensure!(kept.session(host).await?["user"].is_object());

        let copy = Desk::start(1).await?;
        copy.run(&format!("restore {} --all --records", self.desk.0.file("all.tar").display())).await?;
        let host = copy.0.cluster.client(1)?.address();
        until_ended(&ended, host).await?;
        assert_eq!(Browser::new("desk.test").sign_in([host; 2], &self.provider, user("ada")).await?.status, 303);
        copy.0.cluster.passed().map(|()| [kept, ended])
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_works_on_any_host_until_it_is_ended_and_no_restore_revives_it() -> Result<()> {
    let mut office = Office::start().await?;
    office.check_refusals().await?;
    office.check_tabs().await?;
    office.check_reach().await?;
    office.check_endings().await?;
    let [kept, ended] = office.check_restores().await?;
    for id in 1..=3 {
        let log = office.desk.0.cluster.host(id)?.output()?;
        ensure!(HIDDEN.iter().all(|secret| !log.contains(secret)));
    }
    office.desk.0.cluster.kill(1)?;
    office.desk.0.cluster.host_mut(1)?.start()?;
    until_ended(&ended, office.hosts[0]).await?;
    let session = until("the login", PATIENCE, async || kept.clone().session(office.hosts[0]).await).await?;
    ensure!(session["user"].is_object());
    office.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_whom_the_id_token_allows_signs_in_without_optional_claims() -> Result<()> {
    let desk = Desk::start(1).await?;
    let provider = Provider::start("127.0.0.1:0").await?;
    provider.break_user_info("401 Unauthorized");
    let (project, _) = PROJECT.split_once("providers.").context("no provider")?;
    let line = provider.toml("work").replace("'*'", "'*@work.test'");
    fs::write(desk.0.file("orders.wasm"), telegraft_fixtures::ORDERS)?;
    fs::write(desk.0.file("telegraft.toml"), format!("{project}{line}"))?;
    desk.deploy("").await?;
    let mut browser = Browser::new("desk.test");
    let host = desk.0.cluster.client(1)?.address();
    until("sign-in", PATIENCE, async || Browser::new("desk.test").session(host).await).await?;

    let page = browser.sign_in([host; 2], &provider, json!({"sub": "bob"})).await?;
    ensure!(page.status == 403 && page.body.contains("UserInfo endpoint"), "{page:?}");
    let mut with_long_name = user("ada");
    with_long_name["name"] = "a".repeat(5_000).into();
    // Her other ID tokens lack the claim `name`.
    for (status, claims) in [
        ("401 Unauthorized", user("ada")),
        ("429 Too Many Requests", user("ada")),
        ("200 OK", user("ada")),
        ("200 OK", with_long_name),
        ("503 Service Unavailable", user("ada")),
    ] {
        provider.break_user_info(status);
        let page = browser.sign_in([host; 2], &provider, claims).await?;
        ensure!(page.status == 303, "{status}: {page:?}");
        assert_eq!(browser.session(host).await?["user"]["claims"], json!({"email": "ada@work.test"}));
    }
    ensure!(!desk.run("status").await?.to_string().contains("sign-ins fail"));
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_provider_that_is_down_but_not_one_that_refuses_a_code() -> Result<()> {
    let desk = Desk::start(1).await?;
    let ports = PortBlock::reserve()?;
    let address = ports.addresses(1).client;
    let host = desk.0.cluster.client(1)?.address();
    let (project, _) = PROJECT.split_once("providers.").context("no provider")?;
    let line = format!("providers.work = {{ issuer = 'http://{address}', client_id = 'public', allow = ['*'] }}");
    fs::write(desk.0.file("orders.wasm"), telegraft_fixtures::ORDERS)?;
    fs::write(desk.0.file("telegraft.toml"), format!("{project}{line}"))?;
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &["sign-ins with work", "--skip-probes"])?;
    desk.deploy("--skip-probes").await?;
    // A deployment that leaves the provider alone does not depend on it.
    desk.edit(b'B')?;
    desk.deploy("").await?;
    until("sign-in", PATIENCE, async || Browser::new("desk.test").session(host).await).await?;

    let mut browser = Browser::new("desk.test");
    let note = format!("sign-ins fail at http://{address}/");
    assert_eq!(browser.send(host, "POST /_telegraft/sign-in").await?.status, 503);
    let status = format!("{:?}", desk.0.run(1, ADMIN, "status").await?);
    ensure!(status.contains(&note), "{status}");
    assert_eq!(desk.0.run(1, ADMIN, "status").await?.code, 0, "one failure may be a lost packet");
    assert_eq!(browser.send(host, "POST /_telegraft/sign-in").await?.status, 503);
    assert_eq!(desk.0.run(1, ADMIN, "status").await?.code, 1);

    let provider = Provider::start(&address.to_string()).await?;
    let callback = provider.consent(&browser.begin(host, "").await?, user("ada"))?;
    assert_eq!(browser.send(host, &format!("GET {}", callback.replace("code=", "code=x"))).await?.status, 403);
    let status = format!("{:?}", desk.0.run(1, ADMIN, "status").await?);
    ensure!(!status.contains(&note), "{status}");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_host_refuses_anonymous_calls_under_the_domain_of_a_project_with_sign_in() -> Result<()> {
    let provider = Provider::start("127.0.0.1:0").await?;
    let folder = tempfile::tempdir()?;
    let key_file = folder.path().join("key");
    fs::write(&key_file, "ab".repeat(32))?;
    let plan = Plan::default();
    let tables = format!("{}\n[secrets]\nkey_file = {key_file:?}\n", plan.tables);
    let open = Cluster::start_with(Plan { hosts: 1, tables, ..plan }).await?;
    fs::write(folder.path().join("orders.wasm"), telegraft_fixtures::ORDERS)?;
    let project = "name = 'desk'\ndomains = ['desk.test']\nmachines.front.module = 'orders.wasm'\n\
                   [sign_in]\ngrants = ['write@front']\n";
    fs::write(folder.path().join("telegraft.toml"), format!("{project}{}", provider.toml("work")))?;
    at(open.client(1)?, &["--json", "deploy", &folder.path().to_string_lossy()]).await?.json()?;
    for (name, status) in [("desk.test", 401), ("127.0.0.1", 200)] {
        let headers = [("host", name), ("content-type", "application/json"), ("telegraft-machine", "front")];
        let page = http::send(open.client(1)?.address(), "POST /orders.v1.Papers/List", &headers, "{}").await?;
        ensure!(page.status == status, "{name}: {page:?}");
    }
    open.passed()
}
