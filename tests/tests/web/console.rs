//! What a host does for the console: its files, its origins, and the methods that only it calls. `make test-console`
//! runs the console itself.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::Method;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use telegraft_modules::KV;
use telegraft_tests::polling::{PATIENCE, until};

use super::{
    PUT, STATUS, put,
    wire::{Call, one_host},
};
use crate::access::closed::{ADMIN, Closed};

const ENTRIES: &str = "/telegraft.v1.Monitor/Entries";
const REPLICAS: &str = "/telegraft.v1.Monitor/Replicas";
const SAMPLES: &str = "/telegraft.v1.Monitor/Samples";

fn number(value: &Value) -> u64 {
    value.as_str().and_then(|text| text.parse().ok()).unwrap_or_default()
}

#[test]
fn the_bundle_was_made_from_these_sources() -> Result<()> {
    let console = Path::new(env!("CARGO_MANIFEST_DIR")).join("../console");
    // Each line has the SHA-256 of a file that went into the bundle. A new file gets in only by a change of one of
    // these.
    let recorded = fs::read_to_string(console.join("dist/sources.sha256"))?;
    ensure!(recorded.contains("src/main.tsx"), "{recorded}");
    for line in recorded.lines() {
        let (digest, name) = line.split_once("  ").context("a line without a name")?;
        let content = fs::read(console.join(name)).unwrap_or_default();
        let found: String = Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect();
        ensure!(found == digest, "console/{name} has changed since console/dist was made: run `make console`");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_is_public_and_only_its_own_origins_may_call() -> Result<()> {
    let closed = Closed::start(2, "[web]\nallowed_names = [\"*\", \"db.example.com\"]", &[]).await?;
    let [first, second] = [closed.cluster.host(1)?.addresses(), closed.cluster.host(2)?.addresses()];
    let page = Call::new(Method::GET, "/ui/chat").with("sec-fetch-site", "cross-site").send(first.client).await?;
    let policy = page.header("content-security-policy");
    ensure!(page.status == 200 && String::from_utf8_lossy(&page.body).contains(&second.client.to_string()), "{page:?}");
    ensure!(
        policy.contains("frame-ancestors 'none'")
            && policy.ends_with(&format!(" {0} ws://{0} wss://{0}", second.client)),
        "{policy}"
    );
    let script = Call::new(Method::GET, "/ui/console.js").send(first.client).await?;
    ensure!(script.header("content-type").starts_with("text/javascript"), "{:?}", script.headers);
    let moved = Call::new(Method::GET, "/ui/chat").send(first.http).await?;
    ensure!(moved.header("location") == format!("http://{}/ui/chat", first.client), "{moved:?}");
    let mapped = Call::new(Method::GET, "/ui").with("host", "localhost:1").send(first.http).await?;
    let advice = format!("leads to port {}", first.client.port());
    ensure!(mapped.status == 404 && String::from_utf8_lossy(&mapped.body).contains(&advice), "{mapped:?}");

    let own = first.client.to_string();
    let port = second.client.port();
    for (origin, called, status) in [
        (format!("http://{own}"), own.as_str(), 401),
        (format!("http://{}", second.client), &own, 401),
        (format!("http://localhost:{port}"), &own, 401),
        // Through a tunnel, and through a proxy.
        ("http://localhost:9".to_owned(), "localhost:9", 401),
        ("https://db.example.com".to_owned(), "db.example.com", 401),
        (format!("http://{}", second.http), &own, 403),
        ("http://localhost:9".to_owned(), &own, 403),
        (format!("http://evil.example:{port}"), &own, 403),
        ("http://evil.example:9".to_owned(), "evil.example:9", 403),
    ] {
        let call = Call::json(STATUS, &json!({})).with("origin", &origin).with("host", called);
        let answer = call.send(first.client).await?;
        ensure!(answer.status == status, "{origin} at {called}: {answer:?}");
    }

    closed.json(1, ADMIN, "machine create solo --replicas 1").await?;
    let neighbor = format!("Bearer {}", closed.token("neighbor --role admin --machine main").await?);
    for host in [first.client, second.client] {
        let entries = Call::json(ENTRIES, &json!({"machine": "solo"}));
        let as_admin = entries.clone().with("authorization", &format!("Bearer {ADMIN}"));
        until("the entries", PATIENCE, async || as_admin.clone().send(host).await?.reply()).await?;
        entries.with("authorization", &neighbor).send(host).await?.error(403, "permission_denied", "sql")?;
        let replicas = Call::json(REPLICAS, &json!({"machines": ["solo", "main", "none"]}));
        let seen = replicas.with("authorization", &neighbor).send(host).await?.reply()?;
        ensure!(seen["status"]["machines"][0]["machine"] == "main" && seen["activity"][1].is_null(), "{seen}");
    }
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_tells_its_entries_and_its_figures() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    let ask = async |path, request: Value| Call::json(path, &request).send(host).await;
    let rebound = Call::new(Method::GET, "/ui").with("host", "evil.example").send(host).await?;
    rebound.error(403, "invalid_argument", "web.allowed_names")?;
    let mut indexes = Vec::new();
    for request in [put("a", b"small"), put("b", &vec![7; 20 << 10])] {
        let answer = Call::post(PUT, "application/proto", request).send(host).await?;
        indexes.push(answer.header("telegraft-index").parse::<u64>()?);
    }
    let listed = until("both writes", PATIENCE, async || {
        let listed = ask(ENTRIES, json!({"before": indexes[1] + 1})).await?.reply()?;
        ensure!(number(&listed["entries"][0]["index"]) == indexes[1], "{listed}");
        Ok(listed["entries"].as_array().cloned().unwrap_or_default())
    })
    .await?;
    ensure!(listed[0]["truncated"] == true && listed[0]["method"] == "kv.v1.Kv/Put", "{}", listed[0]);
    ensure!(listed.iter().any(|entry| entry["kind"] == "activation"));
    let older = ask(ENTRIES, json!({"before": indexes[0] + 1, "limit": 1})).await?.reply()?;
    ensure!(older["entries"][0]["payload"] == STANDARD.encode(put("a", b"small")), "{older}");
    ensure!(older["entries"][1].is_null(), "{older}");
    ensure!(ask(ENTRIES, json!({"before": 1})).await?.reply()?["entries"].is_null());
    ask(ENTRIES, json!({"limit": 201})).await?.error(400, "invalid_argument", "at most 200")?;
    ask(REPLICAS, json!({"machines": vec!["a"; 101]})).await?.error(400, "invalid_argument", "at most 100")?;

    until("a sample with the writes", PATIENCE, async || {
        let samples = ask(SAMPLES, json!({})).await?.reply()?;
        let all = samples["samples"].as_array().context("no samples")?;
        ensure!(all.iter().map(|sample| number(&sample["writes"]["count"])).sum::<u64>() >= 2, "{samples}");
        ensure!(all.iter().any(|sample| number(&sample["writes"]["p99Us"]) > 0), "{samples}");
        Ok(())
    })
    .await?;
    ensure!(ask(SAMPLES, json!({"afterUs": u64::MAX.to_string()})).await?.reply()? == json!({}));
    cluster.passed()
}
