//! What hosts answer under a project's names.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use telegraft_tests::{
    command::shell,
    http,
    polling::{PATIENCE, until},
};

use super::{Desk, SIGNATURE};
use crate::access::closed::{ADMIN, refused};

#[tokio::test(flavor = "multi_thread")]
async fn a_signed_webhook_is_applied_once_and_a_forged_one_never_enters_the_log() -> Result<()> {
    let mut desk = Desk::deployed(3).await?;
    assert_eq!(desk.hook(1, "first").await?, (201, "1".to_owned()));
    let index = async |desk: &Desk| {
        anyhow::Ok(desk.run("sql --schema --machine front --consistency linearizable").await?["index"].take())
    };
    let before = index(&desk).await?;
    for _ in 0..20 {
        let forged =
            desk.send(2, "POST /hook", &[("x-hub-signature-256", "sha256=00"), ("x-github-delivery", "x")], "").await?;
        assert_eq!(forged.status, 401);
    }
    // The hosts add entries of their own.
    ensure!(index(&desk).await?.as_u64() < before.as_u64().map(|index| index + 20));
    refused(&desk.0.run(1, ADMIN, "call Take {} --machine front").await?, &["route"])?;

    desk.run("setting set closed=1 --machine front").await?;
    assert_eq!(desk.hook(2, "second").await?.0, 400);
    desk.run("setting unset closed --machine front").await?;
    desk.0.cluster.kill(1)?;
    for (id, count) in [("second", "2"), ("first", "1"), ("second", "2"), ("third", "3")] {
        let answer = until("an answer", PATIENCE, async || {
            let answer = desk.hook(3, id).await?;
            ensure!(answer.0 < 500, "{answer:?}");
            Ok(answer)
        });
        assert_eq!(answer.await?, (201, count.to_owned()));
    }
    desk.0.cluster.passed()
}

const SENDERS: &str = r#"name = "desk"
domains = ["desk.test"]
machines.front = { module = "inbox.wasm", secrets.hook = {}, limits.sql_steps = 100000 }
[routes]
"POST /hook" = { method = "Take", public = true, signature = { scheme = "github", secret = "hook" } }
"POST /twin" = { method = "Take", public = true, signature = { scheme = "github", secret = "hook" } }
"POST /orders/{shop}" = { method = "Take", public = true, id_field = "id", body_bytes = "8MiB" }
"GET /confirm" = { method = "Take", public = true, body_bytes = 1 }
"GET /report" = { method = "Show" }
"OPTIONS /report" = { method = "Show", public = true }
"GET /letters" = { method = "List" }
"GET /slow" = { method = "Show", public = true, rate = 1, headers = ["telegraft-client-address"] }
"#;

async fn check_receipts(desk: &Desk) -> Result<()> {
    let post = async |path: &str, body: &str| {
        let headers = [("x-hub-signature-256", SIGNATURE), ("x-github-delivery", "a")];
        desk.send(1, &format!("POST {path}"), &headers, body).await.map(|page| format!("{} {}", page.status, page.body))
    };
    desk.run("setting set early=1 --machine front").await?;
    assert_eq!(desk.hook(1, "a").await?.0, 404);
    desk.run("setting unset early --machine front").await?;
    let order = r#"{"id": 1001}"#;
    let event = "Hello, World!";
    let requests = [("/hook", event), ("/twin", event), ("/orders/red", order), ("/orders/blue", order)];
    for (count, (path, body)) in (1..).zip(requests) {
        assert_eq!(post(path, body).await?, format!("201 {count}"));
    }
    ensure!(post("/orders/red", r#"{"id": 1001, "item": "ladder"}"#).await?.starts_with("422"));
    let limited = post("/orders/red?endless", r#"{"id": 1}"#).await?;
    ensure!(limited.starts_with("500") && limited.contains("resource_exhausted"), "{limited}");

    let moved = |text: &str| text.replace("/orders", "/v2/orders").replace("/twin", "/other");
    fs::write(desk.0.file("telegraft.toml"), moved(SENDERS).replace("Take", "Keep").replace("{shop}", "{store}"))?;
    desk.deploy("").await?;
    assert_eq!(post("/hook", event).await?, "201 1");
    // These routes could as well be unrelated ones. The count below shows that none of them runs.
    for (path, body) in requests.into_iter().skip(1) {
        let answer = post(&moved(path), body).await?;
        ensure!(answer.starts_with("422"), "{path}: {answer}");
    }
    assert_eq!(desk.send(1, "HEAD /confirm", &[], "").await?.status, 405);
    assert_eq!(desk.send(1, "GET /confirm", &[], "").await?.body, "5");
    assert_eq!(post("/v2/orders/red", r#"{"id": 1001, "item": "ladder"}"#).await?, "201 6");
    Ok(())
}

async fn check_rotation(desk: &Desk) -> Result<()> {
    let set = async |flags: &str| desk.run(&format!("secret set hook --machine front --file FOLDER/{flags}")).await;
    fs::write(desk.0.file("next"), "the-next-secret")?;
    let kept = ("next --overlap 1h", 201);
    for (flags, status) in [kept, kept, ("next", 401)] {
        set(flags).await?;
        assert_eq!(desk.hook(1, "a").await?.0, status, "{flags}");
    }
    let late = desk.0.run(1, ADMIN, "secret set hook --machine front --file FOLDER/next --overlap 1h").await?;
    refused(&late, &["any former one has ended"])?;
    assert_eq!(desk.hook(1, "a").await?.0, 401);
    set("hook --overlap 1h").await?;
    assert_eq!(desk.hook(1, "a").await?.0, 201);
    set("next --overlap 1s").await?;
    until("the end of the overlap", PATIENCE, async || {
        ensure!(desk.hook(1, "a").await?.0 == 401);
        Ok(())
    })
    .await
}

async fn check_callers(desk: &Desk) -> Result<()> {
    let token = format!("Bearer {ADMIN}");
    for (what, token, status, is_readable) in [
        ("GET /report?access-control-allow-origin=*", &*token, 200, true),
        ("HEAD /report", &*token, 200, false),
        ("GET /report", "Bearer wrong", 401, true),
        ("GET /letters", &*token, 403, false),
    ] {
        let page = desk.send(1, what, &[("origin", "https://partner.example"), ("authorization", token)], "").await?;
        assert_eq!((page.status, page.head.contains("access-control-allow-origin")), (status, is_readable), "{page:?}");
    }
    let from = async |client: &str| {
        desk.send(1, "GET /slow", &[("x-forwarded-for", client), ("telegraft-client-address", "forged")], "").await
    };
    until("the end of the rate", PATIENCE, async || {
        ensure!(from("192.0.2.1").await?.status == 429);
        Ok(())
    })
    .await?;
    let other = from("192.0.2.1, 192.0.2.2").await?;
    ensure!(other.body.contains(r#"{"telegraft-client-address": "192.0.2.2"}"#), "{other:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_tell_senders_apart_and_report_what_they_refuse() -> Result<()> {
    let desk = Desk::start_with(1, "[web]\ntrusted_proxies = [\"127.0.0.0/8\"]").await?;
    fs::write(desk.0.file("telegraft.toml"), SENDERS)?;
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    let plan = desk.run("deploy FOLDER").await?;
    ensure!(plan["notes"].to_string().contains("requests.payload_bytes_max"), "{plan}");
    let started = Instant::now();
    check_receipts(&desk).await?;
    check_rotation(&desk).await?;
    check_callers(&desk).await?;
    for _ in 0..50 {
        assert_eq!(desk.hook(1, "a").await?.0, 401);
    }
    assert_eq!(desk.send(1, "GET /confirm", &[], "long").await?.status, 413);

    let host = desk.0.cluster.host(1)?;
    let metrics = http::get(host.addresses().http, "/metrics").await?.body;
    for reason in ["signature", "access", "origin", "body", "rate", "id", "unknown", "failed"] {
        let name = format!("telegraft_refused_total{{bound=\"route_{reason}\"}} ");
        ensure!(metrics.lines().filter_map(|line| line.strip_prefix(&name)).any(|count| count != "0"), "{name}");
    }
    // Each reason gets a line every 10 seconds, so the flood does not hide the refusal after it.
    let logged = until("the last refusal in the log", PATIENCE, async || {
        let log = host.output()?;
        ensure!(log.lines().any(|line| line.contains("GET /confirm") && line.contains("takes bodies of at most")));
        Ok(log.lines().filter(|line| line.contains("POST /hook") && line.contains("does not fit")).count())
    })
    .await?;
    let lines_max = 1 + usize::try_from(started.elapsed().as_secs() / 10)?;
    ensure!((1..=lines_max).contains(&logged), "{logged} lines instead of 1 to {lines_max}");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_shows_only_the_chosen_headers_and_has_bounds() -> Result<()> {
    let desk = Desk::deployed(1).await?;
    let status = async |what: &str, headers: &[(&str, &str)], body: &str| {
        anyhow::Ok(desk.send(1, what, headers, body).await?.status)
    };
    for (what, body, expected) in [
        ("POST /v1.0/a", "", 404),
        ("GET /show/a", "", 404),
        ("POST /join/a%2Fb", "", 404),
        ("POST /join/a", "", 201),
        ("POST /v1.0/a", "0123456789", 201),
        ("POST /v1.0/a", "0123456789a", 413),
        ("DELETE /join/a", "", 405),
        ("POST /join/b", "", 201),
        ("POST /join/c", "", 429),
        ("GET /letters", "", 401),
        ("GET /show/a?set-cookie=a", "", 500),
        ("GET /show/a?x=a%0D%0Ay:%20b", "", 500),
    ] {
        assert_eq!(status(what, &[], body).await?, expected, "{what}");
    }
    for (role, expected) in [("read@front", 200), ("write@team/*", 403)] {
        let token = format!("Bearer {}", desk.0.token(&format!("user{expected} --role {role}")).await?);
        assert_eq!(status("GET /letters", &[("authorization", &token)], "").await?, expected);
    }
    assert_eq!(status("GET /letters", &[("authorization", "Bearer test-user:ada")], "").await?, 401);

    let headers =
        [("x-seen", "1"), ("x-seen", "2"), ("x-other", "3"), ("cookie", "a=b"), ("authorization", "Bearer x")];
    let shown = desk.send(1, "GET /show/a?x-set=a+b", &headers, "").await?;
    ensure!(shown.body.ends_with(r#"GET {"team": "a"} {"x-seen": "1, 2"} by route:desk"#), "{shown:?}");
    ensure!(shown.head.contains("x-set: a b") && shown.head.contains("content-type: text/x-shown"), "{shown:?}");
    let limited = until("the end of the rate", Duration::from_secs(20), async || {
        let page = desk.send(1, "GET /slow", &[], "").await?;
        ensure!(page.status == 429, "{page:?}");
        Ok(page)
    });
    ensure!(limited.await?.head.contains("retry-after"));
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_host_serves_the_page_under_its_own_name_only() -> Result<()> {
    let mut desk = Desk::deployed(3).await?;
    let large: String = (0..500_000).map(|number| format!("{number};")).collect();
    fs::write(desk.0.file("page/large.js"), &large)?;
    fs::write(desk.0.file("page/.env"), "private")?;
    desk.edit(b'B')?;
    desk.0.cluster.kill(3)?;
    desk.deploy("").await?;
    desk.0.cluster.host_mut(3)?.start()?;
    desk.serves(b'B').await?;

    let script = desk.send(3, "GET /large.js", &[], "").await?;
    ensure!(script.body == large && script.head.contains("content-type: text/javascript"), "{}", script.head);
    let tag = script.head.lines().find_map(|line| line.strip_prefix("etag: ")).unwrap_or_default();
    assert_eq!(desk.send(1, "GET /large.js", &[("if-none-match", tag)], "").await?.status, 304);
    ensure!(
        desk.send(2, "HEAD /large.js", &[("accept-encoding", "br, gzip")], "")
            .await?
            .head
            .contains("content-encoding: gzip")
    );
    for path in ["/issues/7", "/ui"] {
        assert_eq!(desk.send(2, &format!("GET {path}"), &[], "").await?.body, "page B");
    }
    for path in ["/missing.js", "/.env", "/../telegraft.toml"] {
        assert_eq!(desk.send(2, &format!("GET {path}"), &[], "").await?.status, 404, "{path}");
    }
    ensure!(http::get(desk.0.cluster.client(1)?.address(), "/large.js").await?.status >= 400);
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_and_domains_give_no_access_while_no_majority_confirms_them() -> Result<()> {
    let mut desk = Desk::start_with(2, "revocation_time = \"1s\"\nanonymous = [\"read@main\"]").await?;
    // The machine itself keeps its majority.
    desk.run("machine create front --replicas 1").await?;
    let host = desk.0.host_of("front").await?;
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    desk.deploy("").await?;
    let answers = async |desk: &Desk, expected: [u16; 3]| {
        until("the answers", PATIENCE, async || {
            let of_page = [("origin", "http://desk.test"), ("content-type", "application/json")];
            let called = desk.send(host, "POST /telegraft.v1.Access/WhoAmI", &of_page, "{}").await?.status;
            let found = [desk.hook(host, "a").await?.0, desk.send(host, "GET /slow", &[], "").await?.status, called];
            ensure!(found == expected, "{found:?}");
            Ok(())
        })
        .await
    };
    answers(&desk, [201, 200, 200]).await?;
    desk.0.cluster.kill(3 - host)?;
    answers(&desk, [503; 3]).await?;
    assert_eq!(desk.send(host, "GET /", &[], "").await?.body, "page A");
    desk.0.cluster.host_mut(3 - host)?.start()?;
    answers(&desk, [201, 200, 200]).await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_with_the_output_of_an_earlier_build_is_refused() -> Result<()> {
    let desk = Desk::start(1).await?;
    let project =
        "name = 'desk'\nmachines.front.module = 'inbox.wasm'\n[page]\nfolder = 'page'\nbuild = 'touch page/new.js'";
    fs::write(desk.0.file("telegraft.toml"), project)?;
    let folder = desk.0.file("");
    let run = async |line: &str| shell(desk.0.cluster.client(1)?, &folder, line).await;
    // Files are compared by whole seconds.
    let setup = "git init --quiet; printf '*.js\\n.cache\\n' >.gitignore; touch page/old.js page/.cache; sleep 2";
    ensure!(run(setup).await?.code == 0);
    for flags in ["", "--json"] {
        let ran = run(&format!("telegraft deploy . --token-file admin.token {flags}")).await?;
        refused(&ran, &["may be outdated: old.js. Delete"])?;
    }
    for change in ["echo '*' >.git/info/exclude", "rm .git/info/exclude page/old.js"] {
        let ran = run(&format!("{change}; telegraft deploy . --build-only")).await?;
        ensure!(ran.code == 0, "{change}: {ran:?}");
    }
    desk.0.cluster.passed()
}
