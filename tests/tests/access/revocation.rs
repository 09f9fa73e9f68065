//! A host that cannot confirm that its tokens, roles and webhooks are current.

use anyhow::{Result, ensure};
use telegraft_tests::polling::{PATIENCE, until};
use tokio::{net::TcpListener, time::timeout};

use super::closed::{ADMIN, Closed, refused};

const LOCAL_READ: &str = r#"call kv.v1.Kv/Get {"key":"a"}"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_a_majority_serves_only_the_admins_of_its_settings() -> Result<()> {
    let mut closed = Closed::start(2, "revocation_time = \"1s\"", &[]).await?;
    closed.json(1, ADMIN, "module activate FOLDER/kv.wasm").await?;
    let token = closed.token("shop --role write").await?;
    until("a write", PATIENCE, async || closed.json(1, &token, super::PUT).await).await?;
    until("a read", PATIENCE, async || closed.json(1, &token, LOCAL_READ).await).await?;

    closed.cluster.kill(2)?;
    let unconfirmed = ["UNAVAILABLE", "access.revocation_time"];
    until("a refusal", PATIENCE, async || refused(&closed.run(1, &token, LOCAL_READ).await?, &unconfirmed)).await?;
    // The others may have created it.
    refused(&closed.run(1, "tgt_unknown", LOCAL_READ).await?, &unconfirmed)?;
    ensure!(closed.json(1, ADMIN, LOCAL_READ).await?["reply"]["value"] == "cmVk");

    closed.cluster.host_mut(2)?.start()?;
    until("a read", PATIENCE, async || closed.json(1, &token, LOCAL_READ).await).await?;
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_waits_while_no_majority_confirms_it() -> Result<()> {
    let mut closed = Closed::start(2, "revocation_time = \"1s\"", &[("key", "the-secret-of-the-webhook")]).await?;
    std::fs::write(closed.file("beacon.wasm"), telegraft_modules::BEACON)?;
    closed.json(1, ADMIN, "machine create solo --replicas 1 --module FOLDER/beacon.wasm").await?;
    let host = closed.host_of("solo").await?;
    let endpoint = TcpListener::bind("127.0.0.1:0").await?;
    let create =
        format!("webhook create mail http://{} --machine solo --secret-file FOLDER/key", endpoint.local_addr()?);
    closed.json(host, ADMIN, &create).await?;
    closed.json(host, ADMIN, r#"call Run {"steps":[{"emit":{"topic":"t"}}]} --machine solo"#).await?;
    timeout(PATIENCE, endpoint.accept()).await??;

    closed.cluster.kill(3 - host)?;
    until("the webhook to wait", PATIENCE, async || {
        // Each attempt fails, so that another one follows.
        let _ = timeout(std::time::Duration::ZERO, endpoint.accept()).await;
        ensure!(closed.cluster.host(host)?.output()?.contains("no majority confirms this host's webhooks"));
        Ok(())
    })
    .await?;
    closed.cluster.host_mut(3 - host)?.start()?;
    timeout(2 * PATIENCE, endpoint.accept()).await??;
    closed.cluster.passed()
}
