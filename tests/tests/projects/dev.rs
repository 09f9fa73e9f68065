//! `telegraft dev` with a project, and with templates.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use telegraft_fixtures::inbox;
use telegraft_tests::{
    dev::{Dev, DevPorts},
    http,
    polling::{PATIENCE, until},
    process,
};

use super::{SECRET, SIGNATURE};

const PROJECT: &str = r#"name = "desk"
machines.main.module = "inbox.wasm"
machines."team/*" = { module = "inbox.wasm", quota = 5 }
routes."POST /{team}" = { machine = "team/{team}", method = "Take", creates = true }
routes."GET /{team}" = { machine = "team/{team}", method = "Show" }
"#;

#[tokio::test(flavor = "multi_thread")]
async fn each_edit_is_deployed_and_an_edited_migration_starts_its_machines_over() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let project = folder.path().join("desk");
    let module = project.join("inbox.wasm");
    let file = project.join("telegraft.toml");
    fs::create_dir(&project)?;
    fs::write(&module, inbox(b'A', b'a'))?;
    fs::write(&file, PROJECT)?;
    let mut dev = Dev::start_with(&ports, &["--start-over", "--project"], &project, folder.path(), PATIENCE).await?;
    let address = dev.address(1).parse()?;
    let headers = [("host", "desk.localhost"), ("authorization", "Bearer test-user:ada")];
    let send = async |what: &str| anyhow::Ok(http::send(address, what, &headers, "").await?.body);
    dev.event("deployed", PATIENCE).await?;
    assert_eq!(send("POST /old").await?, "1");

    fs::write(&file, format!("{PROJECT}oops"))?;
    assert_eq!(dev.event("failed", PATIENCE).await?["error"]["line"], 6);
    fs::write(&file, PROJECT)?;
    dev.event("deployed", PATIENCE).await?;
    fs::write(&module, inbox(b'B', b'a'))?;
    dev.event("deployed", PATIENCE).await?;
    assert_eq!([send("POST /old").await?, send("POST /new").await?], ["2", "1"]);
    let shown = send("GET /new").await?;
    ensure!(shown.contains("version B") && shown.ends_with("by ada"), "{shown}");

    let page = folder.path().join("web/index.html");
    fs::create_dir(folder.path().join("web")).and(fs::write(&page, "before"))?;
    fs::write(&file, format!("{PROJECT}page = {{ folder = '../web', check = 'grep after ../web/index.html' }}"))?;
    dev.event("deployed", PATIENCE).await?;
    assert_eq!(dev.event("checked", PATIENCE).await?["passed"], false);
    fs::write(&page, "after")?;
    dev.event("deployed", PATIENCE).await?;
    assert_eq!(dev.event("checked", PATIENCE).await?["passed"], true);
    until("the edit of a page beside the project", PATIENCE, async || {
        ensure!(send("GET /").await? == "after");
        Ok(())
    })
    .await?;

    fs::write(&module, inbox(b'B', b'b'))?;
    dev.event("failed", PATIENCE).await?;
    assert_eq!(dev.event("started_over", PATIENCE).await?["machines"], json!(["main", "team/new", "team/old"]));
    dev.event("deployed", PATIENCE).await?;
    assert_eq!(send("POST /old").await?, "1");
    dev.ask(1, &["sql", "SELECT spare_b FROM letters", "--as", "ada"]).await?.json()?;
    ensure!(dev.stop().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_secret_nor_a_webhook_of_production_is_taken() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let project = folder.path().join("desk");
    fs::create_dir(&project)?;
    fs::write(project.join("inbox.wasm"), inbox(b'A', b'a'))?;
    let file = r#"name = "desk"
        routes."POST /hook" = { method = "Take", public = true, signature = { scheme = "github", secret = "hook" } }
        [machines.main]
        module = "inbox.wasm"
        secrets.hook = { variable = "HOOK_KEY", dev = "SECRET" }
        webhooks.paid.url = "https://production.invalid/paid""#;
    fs::write(project.join("telegraft.toml"), file.replace("SECRET", SECRET))?;
    process::set_variable("HOOK_KEY", "the-key-of-production");
    let mut dev = Dev::start_with(&ports, &["--project"], &project, folder.path(), PATIENCE).await?;
    let notes = dev.event("deployed", PATIENCE).await?["notes"].to_string();
    ensure!(notes.contains("does not read HOOK_KEY") && notes.contains("leaves out the webhook paid"), "{notes}");
    let headers = [("host", "desk.localhost"), ("x-hub-signature-256", SIGNATURE), ("x-github-delivery", "1")];
    until("a request with the secret of `dev`", PATIENCE, async || {
        let page = http::send(dev.address(1).parse()?, "POST /hook", &headers, "Hello, World!").await?;
        ensure!(page.status == 201, "{page:?}");
        Ok(())
    })
    .await?;
    assert_eq!(dev.ask(1, &["webhook", "list"]).await?.json()?["webhooks"], json!([]));
    ensure!(dev.stop().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watched_module_reaches_templates_and_its_edited_migration_is_named() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let module = folder.path().join("inbox.wasm");
    fs::write(&module, inbox(b'A', b'a'))?;
    let mut dev = Dev::start(&ports, &module, folder.path(), PATIENCE).await?;
    dev.ask(1, &["template", "set", "t/*", "--module", &module.to_string_lossy()]).await?.json()?;
    fs::write(&module, inbox(b'B', b'a'))?;
    let digest = dev.event("swapped", PATIENCE).await?["module"]["digest"].to_string();
    until("the template's new module", PATIENCE, async || {
        let listed = dev.ask(1, &["template", "list"]).await?.json()?.to_string();
        ensure!(listed.contains(&digest), "{digest}: {listed}");
        Ok(())
    })
    .await?;
    fs::write(&module, inbox(b'B', b'b'))?;
    let events = dev.events_until(|event| event["event"] == "failed").await?;
    ensure!(format!("{events:?}").contains("migration 1 of inbox was edited"), "{events:?}");
    ensure!(dev.stop().await?.success());
    Ok(())
}
