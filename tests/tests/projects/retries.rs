//! Which requests with a known id get the first response, when routes move and senders change their retries.

use std::{fmt::Write as _, fs};

use anyhow::{Result, ensure};
use ring::hmac;
use serde_json::{Value, json};

use super::{Desk, SECRET};
use crate::access::closed::{ADMIN, refused};

const PROJECT: &str = r#"name = "desk"
domains = ["desk.test"]
machines.front = { module = "inbox.wasm", secrets.hook = {} }

[routes."POST /v1/github"]
method = "Take"
public = true
signature = { scheme = "github", secret = "hook" }

[routes."POST /v1/orders"]
method = "Take"
public = true
id_header = "idempotency-key"

[routes."POST /billing"]
method = "Take"
public = true
id_field = "id"
signature = { scheme = "hmac", secret = "hook", header = "x-hub-signature-256" }

[routes."POST /v1/confirm"]
method = "Keep"
public = true
id_field = "order"

[routes."POST /v1/cancel"]
method = "Keep"
public = true
id_field = "order"
"#;

async fn start(project: &str) -> Result<Desk> {
    let desk = Desk::start(1).await?;
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    deploy(&desk, project).await?;
    Ok(desk)
}

async fn deploy(desk: &Desk, project: &str) -> Result<()> {
    fs::write(desk.0.file("telegraft.toml"), project)?;
    desk.deploy("").await.map(drop)
}

/// Sends a signed body, and its `id` in the headers too. Returns the status, and the module's count of its writes or
/// the refusal.
async fn post(desk: &Desk, path: &str, body: &Value) -> Result<String> {
    let id = body["id"].as_str().unwrap_or("none");
    let text = body.to_string();
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let mut signature = "sha256=".to_owned();
    for byte in hmac::sign(&key, text.as_bytes()).as_ref() {
        write!(signature, "{byte:02x}")?;
    }
    let headers = [("x-github-delivery", id), ("idempotency-key", id), ("x-hub-signature-256", signature.as_str())];
    let page = desk.send(1, &format!("POST {path}"), &headers, &text).await?;
    Ok(format!("{} {}", page.status, page.body))
}

async fn expect_refusal(desk: &Desk, path: &str, body: &Value) -> Result<()> {
    let answer = post(desk, path, body).await?;
    ensure!(answer.starts_with("422") && answer.contains("do not send it with another id"), "{path} {body}: {answer}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_gets_the_first_response_and_a_different_request_does_not() -> Result<()> {
    let desk = start(PROJECT).await?;
    let push = json!({"id": "push"});
    let order = json!({"id": "order", "item": "ladder"});
    let invoice = |attempt: u32, state: &str| json!({"id": "invoice", "attempt": attempt, "state": state});
    assert_eq!(post(&desk, "/v1/github", &push).await?, "201 1");
    assert_eq!(post(&desk, "/v1/orders", &order).await?, "201 2");
    assert_eq!(post(&desk, "/billing", &invoice(1, "open")).await?, "201 3");
    assert_eq!(post(&desk, "/v1/confirm", &json!({"order": 7})).await?, "201 4");

    assert_eq!(post(&desk, "/billing", &invoice(2, "open")).await?, "201 3");
    assert_eq!(post(&desk, "/v1/orders?retry=1", &order).await?, "201 2");
    expect_refusal(&desk, "/billing", &invoice(1, "paid")).await?;
    expect_refusal(&desk, "/v1/orders", &json!({"id": "order", "item": "rope"})).await?;

    deploy(&desk, &PROJECT.replace("/v1/", "/v2/")).await?;
    assert_eq!(post(&desk, "/v2/github", &push).await?, "201 1");
    assert_eq!(post(&desk, "/v2/orders", &order).await?, "201 2");
    // Two routes of one method have moved. The confirmation's response must not acknowledge the cancellation.
    expect_refusal(&desk, "/v2/cancel", &json!({"order": 7})).await?;
    assert_eq!(post(&desk, "/v2/orders", &json!({"id": "next"})).await?, "201 5");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_match_says_what_the_known_ids_of_a_route_mean() -> Result<()> {
    let desk = start(PROJECT).await?;
    let order = json!({"id": "order"});
    let event = |created_at: u32| json!({"id": "event", "createdAt": created_at});
    assert_eq!(post(&desk, "/v1/orders", &order).await?, "201 1");
    assert_eq!(post(&desk, "/billing", &event(100)).await?, "201 2");
    expect_refusal(&desk, "/billing", &event(160)).await?;

    let project = PROJECT
        .replace("id_field = \"id\"", "id_field = \"id\"\nretry_match = \"id\"")
        .replace("/v1/orders\"]", "/returns\"]\nretry_match = \"exact\"");
    deploy(&desk, &project).await?;
    assert_eq!(post(&desk, "/billing", &event(160)).await?, "201 2");
    expect_refusal(&desk, "/returns", &order).await?;
    assert_eq!(post(&desk, "/returns", &json!({"id": "return", "attempt": 1})).await?, "201 3");
    expect_refusal(&desk, "/returns", &json!({"id": "return", "attempt": 2})).await?;

    fs::write(desk.0.file("telegraft.toml"), project.replace("\"exact\"", "\"body\""))?;
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &["`retry_match` is"])?;
    desk.0.cluster.passed()
}
