//! Which machines a command is about: `logs` of a prefix, the default in a project's folder, and the machine in advice.

use std::fs;

use telegraft_proto::v1::{GetJournal, journal_item::Item, monitor_client::MonitorClient};
use telegraft_tests::command::shell;

use super::*;
use crate::access::closed::{ADMIN, Closed, refused, with_token};

/// The call of the hostile modules.
const ATTACK: &str = "hostile.v1.Hostile/Attack --raw 00";

/// Starts hosts whose `main` has no module, and machines with a hostile one.
async fn with_machines(hosts: u64, module: &str, names: &[&str]) -> Result<Closed> {
    let closed = Closed::start(hosts, "[telemetry]\nslow_time = \"0s\"", &[]).await?;
    let found = telegraft_fixtures::HOSTILE.iter().find(|(known, _)| *known == module);
    fs::write(closed.file("hostile.wasm"), found.context("no such module")?.1)?;
    for name in names {
        closed.json(1, ADMIN, &format!("machine create {name} --module FOLDER/hostile.wasm")).await?;
    }
    Ok(closed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_of_a_prefix_has_each_line_once_and_only_what_the_caller_may_see() -> Result<()> {
    let closed = with_machines(3, "log_flood", &["v/1", "v/2", "w"]).await?;
    // More than one page of a journal.
    for name in ["w", "w", "w", "v/1", "v/1", "v/2"] {
        closed.json(1, ADMIN, &format!("request {ATTACK} --machine {name}")).await?;
    }
    let tenant = closed.token("tenant --role operator --machine v/2").await?;
    for (token, wanted) in [(ADMIN, [200, 100, 0]), (&*tenant, [0, 100, 0])] {
        until("the lines of the prefix", PATIENCE, async || {
            let ran = closed.run(1, token, "logs --machine v/* -n 1000 --json").await?;
            let found = ["v/1", "v/2", "w"].map(|name| ran.stdout.matches(&format!("\"machine\":\"{name}\"")).count());
            ensure!(found == wanted, "{found:?}: {}", ran.stderr);
            Ok(())
        })
        .await?;
    }
    refused(&closed.run(1, ADMIN, "logs --machine x/*").await?, &["no machine matches x/*"])?;
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_call_advises_its_machine_and_only_sql_shows_it_in_the_journal() -> Result<()> {
    let closed = with_machines(1, "endless_recursion", &["app"]).await?;
    for (line, advice) in [
        (&*format!("query {ATTACK}"), "`telegraft logs --machine app`"),
        (&*format!("request {ATTACK}"), "`telegraft logs --machine app`"),
        ("sql SELECT(nothing_here)", "`telegraft sql --schema --machine app`"),
        ("module rollback", "`telegraft machine history --machine app`"),
    ] {
        refused(&closed.run(1, ADMIN, &format!("{line} --machine app")).await?, &[advice])?;
    }
    let address = format!("http://{}", closed.cluster.client(1)?.address());
    let monitor = MonitorClient::new(tonic::transport::Endpoint::from_shared(address)?.connect().await?);
    let has_failure = async |token: &str, machines: &str| {
        let asked = GetJournal { cursor: None, machines: vec![machines.to_owned()], only_errors: true };
        let page = monitor.clone().journal(with_token(token, asked)?).await?.into_inner();
        anyhow::Ok(page.items.iter().any(|one| matches!(one.item, Some(Item::Failure(_)))))
    };
    until("the failure", PATIENCE, async || has_failure(ADMIN, "a*").await?.then_some(()).context("none")).await?;
    let operator = closed.token("ops --role operator").await?;
    ensure!(!has_failure(&operator, "a*").await? && !has_failure(ADMIN, "b*").await?);
    ensure!(has_failure(ADMIN, "*a").await.is_err());
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_projects_only_machine_is_the_default_until_main_has_a_module_but_not_for_changes() -> Result<()> {
    let closed = with_machines(1, "log_flood", &["app", "v/1"]).await?;
    fs::write(closed.file("app.token"), closed.token("app --role operator --machine app").await?)?;
    for (machines, line, wanted) in [
        ("app v/*", "module list", "log_flood"),
        ("app", "module list --token-file app.token", "log_flood"),
        ("app", "module list --machine main", "upload FILE --machine main"),
        ("undeployed", "module list", "no module has been uploaded"),
        ("app v/1", "module list", "the machine is main. This project has app, v/1"),
        ("v/* v/1", "logs", "implies --machine 'v/*'"),
        ("v/*", "module list", "the machine is main"),
        ("app", "machine limits", "implies --machine app"),
        ("app", "machine limits --set rows=5000", "the machine is main"),
        ("app", "sql --write 'DELETE FROM kept'", "the machine is main"),
        ("app", "module activate kv.wasm", "the machine is main"),
        ("app", "module list", " kv "),
    ] {
        let tables: Vec<_> = machines.split(' ').map(|name| format!("[machines.\"{name}\"]")).collect();
        fs::write(closed.file("telegraft.toml"), tables.join("\n"))?;
        let script = format!("export TELEGRAFT_TOKEN_FILE=admin.token; telegraft {line} 2>&1");
        let ran = shell(closed.cluster.client(1)?, &closed.file(""), &script).await?;
        ensure!(ran.stdout.contains(wanted), "{machines}: {line}: {ran:?}");
    }
    closed.cluster.passed()
}
