//! Who may start and see rollouts, and use the modules that the cluster has.

use anyhow::{Context, Result, ensure};

use super::closed::{ADMIN, Closed, refused};

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_rolls_out_only_its_own_modules_to_its_own_machines() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    for name in ["a/1", "a/2", "b/1"] {
        closed.json(1, ADMIN, &format!("machine create {name}")).await?;
    }
    let ada = closed.token("ada --role author@a/*").await?;
    let bob = closed.token("bob --role author@b/*").await?;
    let first = closed.json(1, &ada, "module activate FOLDER/kv.wasm --machine a/1").await?;
    let digest = first["module"]["digest"].as_str().context("no digest")?;
    closed.json(1, &ada, &format!("module activate {digest} --machine a/2")).await?;
    let done = closed.json(1, &ada, &format!("module activate {digest} --machine a/*")).await?;
    ensure!(done["started_by"] == "ada" && done["succeeded"] == 2, "{done}");

    for (line, code) in [
        (format!("module activate {digest} --machine b/1"), "NOT_FOUND"),
        (format!("module activate {digest} --machine b/*"), "NOT_FOUND"),
        ("module activate FOLDER/kv.wasm --machine *".to_owned(), "PERMISSION_DENIED"),
        ("module rollback --machine a/*".to_owned(), "PERMISSION_DENIED"),
        ("rollout show 1".to_owned(), "PERMISSION_DENIED"),
        ("rollout rollback 1".to_owned(), "PERMISSION_DENIED"),
    ] {
        refused(&closed.run(1, &bob, &line).await?, &[code])?;
    }
    ensure!(closed.json(1, &bob, "rollout list").await?["rollouts"] == serde_json::json!([]));
    ensure!(closed.json(1, &bob, "module activate FOLDER/kv.wasm --machine b/*").await?["changed"] == 1);

    let set = closed.json(1, &ada, &format!("template set a/* --module {digest}")).await?;
    ensure!(set["template"]["module"]["digest"] == digest, "{set}");

    // The rollout follows this machine, which is no longer the tenant's.
    closed.json(1, ADMIN, "machine rename a/2 b/2").await?;
    refused(&closed.run(1, &ada, "rollout rollback 1").await?, &["PERMISSION_DENIED"])?;
    let back = closed.json(1, &ada, "module rollback --machine a/* --detach").await?;
    ensure!(back["total"] == 1, "the rollback of a prefix reaches a machine outside of it: {back}");
    let audit = closed.audit(1).await?;
    ensure!(audit.iter().any(|line| line == "ada rollout.start a/* done"), "{audit:?}");
    closed.cluster.passed()
}
