//! Uses what a release has left in its cluster `desk`: two deployments of a project, a route's receipts, and a text
//! index.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    client::HostClient,
    command::at,
    http,
    polling::{PATIENCE, until},
};

use super::stored::{Release, ask, compare, compare_kept_state, items};

/// Repeats requests of the page and the routes, until they get the release's answers.
async fn visit(host: &HostClient, visits: &Value) -> Result<()> {
    for visit in items(visits)? {
        let [request, body] = ["request", "body"].map(|key| visit[key].as_str().unwrap_or_default());
        let headers = visit["headers"].as_object().context("no headers")?;
        let headers: Vec<_> = headers.iter().filter_map(|(name, value)| Some((&**name, value.as_str()?))).collect();
        until(request, PATIENCE, async || {
            let page = http::send(host.address(), request, &headers, body).await?;
            ensure!(json!([page.status, page.body]) == visit["answer"], "{page:?}, but the release: {visit}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Moves the webhook's route, and repeats a delivery under the new path. The release's receipt must answer it.
async fn check_moved_route(host: &HostClient, project: &str, visits: &Value) -> Result<()> {
    let file = Path::new(project).join("telegraft.toml");
    let original = fs::read_to_string(&file)?;
    fs::write(&file, original.replace("POST /hook", "POST /moved"))?;
    at(host, &["--json", "deploy", project]).await?.json()?;
    fs::write(&file, original)?;
    let mut delivery = items(visits)?.iter().find(|one| one["request"] == "POST /hook").context("no webhook")?.clone();
    delivery["request"] = "POST /moved".into();
    visit(host, &json!([delivery])).await
}

async fn check(release: &Release, host: &HostClient) -> Result<()> {
    let reported = &release.reported["desk"];
    let project = release.path("projects/desk");
    visit(host, &reported["deployments"][1]).await?;
    // They come with the feature level.
    let status =
        until("revisions", PATIENCE, async || at(host, &["--json", "deploy", &project, "--status"]).await?.json())
            .await?;
    ensure!(status["served"] == 2 && status["rollback_to"] == 1 && status["drift"]["steps"] == json!([]), "{status}");
    let plan = ask(host, "", &["deploy", &project, "--dry-run"]).await?;
    ensure!(plan["steps"] == json!([]), "the project has not changed: {plan}");
    // A deployment of the same files keeps the rollback's target.
    at(host, &["--json", "deploy", &project]).await?.json()?;
    at(host, &["--json", "deploy", &project, "--rollback"]).await?.json()?;
    visit(host, &reported["deployments"][0]).await?;
    check_moved_route(host, &project, &reported["deployments"][0]).await?;
    // Both webhooks were delivered again, and have added no row. Send no new one: that removes receipts older than 30
    // days.
    compare(host, "front", &reported["front"]).await?;

    compare(host, "main", &reported["main"]).await?;
    compare_kept_state(host, &reported["kept"]).await?;
    let change = "UPDATE notes SET body = iif(id = 2, 'Café', 'tea')";
    ask(host, "main", &["call", "Run", &json!({ "steps": [{ "sql": change }] }).to_string()]).await?;
    let search = "SELECT group_concat(id) AS ids FROM text_search(notes_text, 'cafe') AS found";
    let found = ask(host, "main", &["sql", search, "--consistency", "linearizable"]).await?;
    ensure!(found["rows"][0]["ids"] == "2", "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deployments_receipts_and_a_text_index_go_on() -> Result<()> {
    for release in Release::with_cluster("desk")? {
        let cluster = release.start("desk").await?;
        let reported = &release.reported["desk"];
        let host = cluster.client(1)?;
        check(&release, host).await.context("from the data folder")?;
        let replayed = release.restore("desk", host, &reported["index"], "replayed").await?;
        ensure!(replayed.code == 0, "{replayed:?}");
        compare(host, "replayed", &reported["main"]).await?;
        cluster.passed()?;

        let cluster = release.start_from_backup("desk").await?;
        check(&release, cluster.client(1)?).await.context("from the backup")?;
        cluster.passed()?;
    }
    Ok(())
}
