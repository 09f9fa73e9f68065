//! No deployment, rollback or return gives access back unless somebody has asked for that.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use telegraft_tests::process;

use super::{
    Desk,
    revisions::{create_blocked, until_blocked},
};
use crate::{
    access::closed::{ADMIN, refused},
    webhooks::Endpoint,
};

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
const SECRET_GAIN: &str = "give front the secret mail";
const WEBHOOK_GAIN: &str = "send the events of front to the webhook sent";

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

/// Deploys the project with a further secret and a webhook. Returns its file.
async fn deploy_with_hidden_values(desk: &Desk) -> Result<String> {
    let url = Endpoint::start(None).await?.url;
    let secret = "secrets.mail = { variable = 'MAIL_KEY', destinations = ['https://mail.example'] }";
    let project = format!("{PROJECT}{secret}\nwebhooks.sent.url = '{url}/sent'\n");
    process::set_variable("MAIL_KEY", "the-key-for-mail");
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    deploy(desk, &project).await?;
    Ok(project)
}

/// Deploys revision 1, and writes a project whose revision waits until the returned files are removed. It has a new
/// module, and a further permission for the role.
async fn before_blocked_revision() -> Result<(Desk, Vec<PathBuf>)> {
    let desk = Desk::start(3).await?;
    let (_, blocks) = create_blocked(&desk, "front").await?;
    let project = deploy_with_hidden_values(&desk).await?.replace(r#""sql"]"#, r#""sql", "inspect"]"#);
    fs::write(desk.0.file("telegraft.toml"), format!("{project}replicas = 3\n"))?;
    desk.edit(b'B')?;
    Ok((desk, blocks))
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
async fn what_an_operator_takes_away_during_a_deployment_stays_away() -> Result<()> {
    let (desk, blocks) = before_blocked_revision().await?;
    let revoke = async {
        until_blocked(&desk).await?;
        desk.run("role set support --permissions read,inspect").await?;
        desk.run("grant remove --from-machine front").await?;
        desk.run("secret remove mail --machine front").await?;
        desk.run("destination remove https://mail.example --machine front").await?;
        desk.run("webhook remove sent").await?;
        blocks.iter().try_for_each(fs::remove_file).context("unblocking")
    };
    tokio::try_join!(desk.deploy(""), revoke)?;
    let missing = [
        "give the role support the permission sql",
        "give front the grant write@office",
        "let front call https://mail.example",
        SECRET_GAIN,
        WEBHOOK_GAIN,
    ];
    check_stop(&desk, "--revision 2", &missing).await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn repeating_a_failed_revision_returns_no_secret_and_no_webhook() -> Result<()> {
    let (desk, blocks) = before_blocked_revision().await?;
    let cancel = async {
        until_blocked(&desk).await?;
        desk.run("deploy FOLDER --cancel").await
    };
    let (ran, _) = tokio::try_join!(desk.0.run(1, ADMIN, "deploy FOLDER"), cancel)?;
    refused(&ran, &["revision 2 has ended"])?;
    desk.run("secret remove mail --machine front").await?;
    desk.run("webhook remove sent").await?;
    check_stop(&desk, "--revision 2", &[SECRET_GAIN, WEBHOOK_GAIN]).await?;
    blocks.iter().try_for_each(fs::remove_file)?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_machine_gets_its_webhook_again_only_on_request() -> Result<()> {
    let desk = Desk::start(1).await?;
    let project = deploy_with_hidden_values(&desk).await?;
    desk.run("webhook remove sent").await?;
    desk.run("machine drop front --yes").await?;
    check_stop(&desk, "", &[WEBHOOK_GAIN]).await?;

    // The flag asks for the webhook, and so does an edit of it.
    let creation = "webhook front".to_owned();
    ensure!(desk.deploy(&format!("--dry-run {FLAG}")).await?.contains(&creation));
    fs::write(desk.0.file("telegraft.toml"), project.replace("/sent'", "/moved'"))?;
    ensure!(desk.deploy("").await?.contains(&creation));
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

    deploy(&desk, &PROJECT.replace("desk.test", "moved.test")).await?;
    check_stop(&desk, "--rollback", &["serve the domain desk.test again"]).await?;
    desk.deploy(&format!("--rollback {FLAG}")).await?;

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
