//! No deployment, rollback or return gives access back unless somebody has asked for that.

use std::fs;

use anyhow::{Result, ensure};

use super::Desk;
use crate::access::closed::{ADMIN, refused};

const PROJECT: &str = r#"name = "desk"
domains = ["desk.test"]
roles.support = ["read", "sql"]
routes."GET /{name}" = { machine = "front", method = "Show", public = true }
routes."POST /hook" = { machine = "front", method = "Take", public = true }

[machines.front]
module = "inbox.wasm"
grants = ["write@office"]
destinations = ["https://mail.example"]
secrets.hook = { dev = "for-dev" }
"#;
const FLAG: &str = "--allow-wider-access";

async fn deployed() -> Result<Desk> {
    let desk = Desk::start(1).await?;
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    deploy(&desk, PROJECT).await?;
    Ok(desk)
}

async fn deploy(desk: &Desk, project: &str) -> Result<()> {
    fs::write(desk.0.file("telegraft.toml"), project)?;
    desk.deploy("").await.map(drop)
}

/// Checks that `deploy` stops at exactly these gains.
async fn check_stop(desk: &Desk, flags: &str, gains: &[&str]) -> Result<()> {
    let ran = desk.0.run(1, ADMIN, &format!("deploy FOLDER {flags}")).await?;
    refused(&ran, &["nothing was changed", FLAG])?;
    let listed = Vec::from_iter(ran.stderr.lines().filter_map(|line| line.trim_start().strip_prefix("- ")));
    ensure!(listed == gains, "{ran:?}");
    Ok(())
}

async fn has_sql(desk: &Desk, token: &str) -> Result<bool> {
    Ok(desk.0.run(1, token, "sql --schema --machine front").await?.code == 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_operator_has_taken_away_returns_only_on_request() -> Result<()> {
    const SQL: &str = "give the role support the permission sql";
    let desk = deployed().await?;
    let agent = desk.0.token("agent --role support@front").await?;
    ensure!(has_sql(&desk, &agent).await?);
    desk.run("backup FOLDER/all.tar").await?;
    desk.run("role set support --permissions read").await?;
    desk.run("destination remove https://mail.example --machine front").await?;

    // An edit of one permission must not bring back another.
    let with_inspect = PROJECT.replace(r#""sql"]"#, r#""sql", "inspect"]"#);
    fs::write(desk.0.file("telegraft.toml"), &with_inspect)?;
    check_stop(&desk, "", &[SQL]).await?;

    desk.run("restore FOLDER/all.tar --records --replace --yes").await?;
    check_stop(&desk, "", &[SQL]).await?;
    check_stop(&desk, "--revision 1", &[SQL, "let front call https://mail.example"]).await?;

    // The file may agree with the operator, and may later ask for the permission again.
    deploy(&desk, &with_inspect.replace(r#""sql", "#, "")).await?;
    ensure!(!has_sql(&desk, &agent).await?);
    deploy(&desk, &with_inspect).await?;
    ensure!(has_sql(&desk, &agent).await?);

    desk.run("role set support --permissions read").await?;
    desk.deploy(&format!("--revision 1 {FLAG}")).await?;
    ensure!(has_sql(&desk, &agent).await?);
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn going_back_opens_no_route_and_returns_no_grant() -> Result<()> {
    let desk = deployed().await?;
    let hook = r#"routes."POST /hook" = { machine = "front", method = "Take", public = true }"#;
    let signed = hook.replace(" }", r#", signature = { scheme = "github", secret = "hook" } }"#);
    let guarded = format!("{hook}\nroutes.\"GET /admin\" = {{ machine = \"front\", method = \"List\" }}");
    for (stricter, route) in [
        (hook.replace(", public = true", ""), "POST /hook"),
        (String::new(), "POST /hook"),
        (signed, "POST /hook"),
        (guarded, "GET /admin"),
    ] {
        deploy(&desk, &PROJECT.replace(hook, &stricter)).await?;
        check_stop(&desk, "--rollback", &[&format!("open the route {route} to further callers")]).await?;
        desk.deploy(&format!("--rollback {FLAG}")).await?;
    }

    // A rollback that only closes something needs no flag, and neither does deploying the same file after it.
    let wider = PROJECT.replace(hook, &format!("{hook}\n{}", hook.replace("/hook", "/more")));
    deploy(&desk, &wider).await?;
    desk.deploy("--rollback").await?;
    deploy(&desk, &wider).await?;

    let with_grant = desk.run("deploy FOLDER --status").await?["served"].clone();
    deploy(&desk, &wider.replace("grants = [\"write@office\"]", "")).await?;
    check_stop(&desk, &format!("--revision {with_grant}"), &["give front the grant write@office"]).await?;
    desk.0.cluster.passed()
}
