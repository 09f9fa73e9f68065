//! A project's webhooks, and the values that a cluster hides.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_proto::v1::{ListRevisions, projects_client::ProjectsClient};
use telegraft_tests::{
    http,
    polling::{PATIENCE, until},
    process,
};

use super::Desk;
use crate::{
    access::closed::{ADMIN, refused, with_token},
    webhooks::Endpoint,
};

/// Each hidden value has this word.
const HIDDEN: &str = "hushed";
const PROJECT: &str = r#"name = "desk"
[machines.orders]
module = "beacon.wasm"
secrets.pay.variable = "PAY_KEY"
webhooks.paid = { url = "URL/hook?channel=hushed-old", secret_variable = "HOOK_KEY" }
"#;

/// Emits an event as soon as the machine has its module.
async fn emit_first(desk: &Desk) -> Result<()> {
    let address = desk.0.cluster.client(1)?.address();
    let token = format!("Bearer {ADMIN}");
    let host = address.to_string();
    let headers = [
        ("host", &*host),
        ("authorization", &*token),
        ("content-type", "application/json"),
        ("telegraft-machine", "orders"),
    ];
    until("the module", 2 * PATIENCE, async || {
        let script = r#"{"steps": [{"emit": {"topic": "first"}}]}"#;
        let page = http::send(address, "POST /beacon.v1.Beacon/Run", &headers, script).await?;
        ensure!(page.status == 200, "{page:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_gets_the_first_event_and_its_hidden_parts_are_compared_but_never_shown() -> Result<()> {
    let desk = Desk::start(1).await?;
    let endpoint = Endpoint::start(None).await?;
    let file = PROJECT.replace("URL", &endpoint.url.replace("//", "//ada:hushed-password@"));
    fs::write(desk.0.file("telegraft.toml"), &file)?;
    fs::write(desk.0.file("beacon.wasm"), telegraft_modules::BEACON)?;
    process::set_variable("PAY_KEY", "the-hushed-key-for-payments");
    process::set_variable("HOOK_KEY", "the-hushed-key-for-signatures");
    let mut said = desk.run("deploy FOLDER --dry-run").await?.to_string();
    let (steps, ()) = tokio::try_join!(desk.deploy(""), emit_first(&desk))?;
    assert_eq!(steps, ["secret orders", "create orders", "webhook orders", "module orders", "publish desk"]);
    assert_eq!(endpoint.events("/hook?channel=hushed-old", 1).await?[0]["topic"], "first");

    process::set_variable("PAY_KEY", "another-hushed-key");
    let again = desk.run("deploy FOLDER").await?;
    ensure!(
        again["revision"] == 1 && again["notes"].to_string().contains("pay of orders has another value"),
        "{again}"
    );
    said += &again.to_string();
    for part in ["hushed-old", "hushed-password"] {
        fs::write(desk.0.file("telegraft.toml"), file.replace(part, "hushed-new"))?;
        let ran = desk.0.run(1, ADMIN, "deploy FOLDER").await?;
        refused(&ran, &["nothing was changed", "the webhook paid exists in another form"])?;
        said += &ran.stderr;
    }

    desk.run("webhook remove paid").await?;
    for line in ["deploy FOLDER --status", "deploy FOLDER", "deploy FOLDER --status --json", "audit --after 0 --json"] {
        let ran = desk.0.run(1, ADMIN, line).await?;
        ensure!(ran.code == 0 && ran.stdout.contains("paid"), "{line}: {ran:?}");
        said += &(ran.stdout + &ran.stderr);
    }
    let asked = with_token(ADMIN, ListRevisions { project: "desk".to_owned(), ..ListRevisions::default() })?;
    let kept = ProjectsClient::new(desk.0.cluster.client(1)?.channel()).revisions(asked).await?;
    said += &format!("{kept:?}{}", desk.0.cluster.host(1)?.output()?);
    ensure!(!said.contains(HIDDEN), "{said}");
    desk.run("backup FOLDER/all.tar").await?;
    ensure!(
        !String::from_utf8_lossy(&fs::read(desk.0.file("all.tar"))?).contains(HIDDEN),
        "a backup has a hidden value"
    );
    desk.0.cluster.passed()
}
