//! A host that cannot confirm that its tokens and roles are current.

use anyhow::{Result, ensure};
use telegraft_tests::polling::{PATIENCE, until};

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
