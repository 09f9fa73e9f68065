//! Revisions: the cluster checks and finishes them, and returns to earlier ones.

use std::{fs, process::Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_fixtures::inbox;
use telegraft_tests::{
    command::at,
    host,
    polling::{PATIENCE, until},
    probe::{PROBE, Probe},
    process,
};
use tokio::{io::AsyncReadExt as _, process::Command, time::timeout};

use super::{Desk, PROJECT};
use crate::access::closed::{ADMIN, refused};

/// The number, kind and state of each revision that `--status` lists.
fn listed(status: &Value) -> Vec<String> {
    let all = status["revisions"].as_array().into_iter().flatten();
    all.map(|one| format!("{} {} {}", one["revision"], one["kind"], one["state"]).replace('"', "")).collect()
}

/// The versions of the modules of `front` and of some teams.
async fn versions(desk: &Desk, teams: &[&str]) -> Result<String> {
    let mut all = String::new();
    for path in ["/slow".to_owned()].into_iter().chain(teams.iter().map(|team| format!("/show/{team}"))) {
        let answer = until("an answer", PATIENCE, async || {
            let page = desk.send(1, &format!("GET {path}"), &[], "").await?;
            let version = page.body.split_once("inbox in version ").and_then(|(_, rest)| rest.chars().next());
            version.with_context(|| format!("{page:?}"))
        });
        all.push(answer.await?);
    }
    Ok(all)
}

async fn join(desk: &Desk, team: &str) -> Result<()> {
    until("a first write", PATIENCE, async || {
        let page = desk.send(1, &format!("POST /join/{team}"), &[], "").await?;
        ensure!(page.status == 201, "{page:?}");
        Ok(())
    })
    .await
}

/// Writes a project with one machine, whose setting is the module's version.
fn write_probe(desk: &Desk, probe: Probe, more: &str) -> Result<()> {
    let machine = format!("machines.a = {{ module = 'a.wasm', settings.mode = '{}' }}", probe.version);
    fs::write(desk.0.file("telegraft.toml"), format!("name = 'desk'\n{machine}\n{more}"))?;
    Ok(fs::write(desk.0.file("a.wasm"), probe.build()?)?)
}

async fn mode(desk: &Desk) -> Result<Value> {
    Ok(desk.run("setting list --machine a").await?["settings"][0]["value"].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_environment_or_none_is_refused_until_it_is_confirmed() -> Result<()> {
    let desk = Desk::start(1).await?;
    let environments =
        ["production", "staging"].map(|name| format!("environments.{name}.machines.a.settings.mode = '{name}'\n"));
    write_probe(&desk, PROBE, &environments.concat())?;
    desk.deploy("--env production").await?;
    for flags in ["--env staging", "", "--dry-run", "--env staging --rollback"] {
        let ran = desk.0.run(1, ADMIN, &format!("deploy FOLDER {flags}")).await?;
        refused(&ran, &["production", "--change-environment"])?;
    }
    assert_eq!(mode(&desk).await?, "production");
    assert_eq!(desk.deploy("--env staging --change-environment").await?, ["settings a"]);
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER --revision 1").await?, &["--change-environment"])?;
    assert_eq!(mode(&desk).await?, "staging");
    let status = desk.run("deploy FOLDER --status").await?;
    assert_eq!(listed(&status), ["2 deployment done", "1 deployment done"]);
    assert_eq!(status["revisions"][1]["environment"], "production");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_reaches_its_modules_after_a_hotfix_and_on_machines_that_never_had_them() -> Result<()> {
    let desk = Desk::deployed(1).await?;
    join(&desk, "old").await?;
    fs::write(desk.0.file("hotfix.wasm"), inbox(b'H', b'a'))?;
    desk.run("module activate FOLDER/hotfix.wasm --machine front").await?;
    desk.edit(b'B')?;
    desk.deploy("").await?;
    join(&desk, "new").await?;
    desk.run("module activate FOLDER/hotfix.wasm --machine team/old").await?;
    assert_eq!(versions(&desk, &["old", "new"]).await?, "BHB");

    assert_eq!(desk.deploy("--rollback").await?, ["rollback team/*", "rollback front", "publish desk"]);
    assert_eq!(versions(&desk, &["old", "new"]).await?, "AAA");
    desk.serves(b'A').await?;
    assert_eq!(desk.send(1, "POST /join/new", &[], "").await?.body, "2");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_changes_if_a_machine_that_does_not_exist_yet_would_refuse_its_module() -> Result<()> {
    let desk = Desk::start(1).await?;
    write_probe(&desk, PROBE, "")?;
    desk.deploy("").await?;
    fs::write(desk.0.file("new.wasm"), Probe { init: "CREATE TABEL t(k)", ..PROBE }.build()?)?;
    for (machines, flags) in [("new", "--dry-run"), ("new", ""), ("new/*", "")] {
        write_probe(&desk, Probe { version: "2", ..PROBE }, &format!("machines.'{machines}'.module = 'new.wasm'"))?;
        let ran = desk.0.run(1, ADMIN, &format!("deploy FOLDER {flags}")).await?;
        refused(&ran, &["nothing was changed", &format!("{machines} would refuse"), "TABEL"])?;
    }
    let status = desk.run("deploy FOLDER --status").await?;
    ensure!(listed(&status) == ["1 deployment done"] && status["drift"]["steps"] == json!([]), "{status}");
    ensure!(desk.run("machine list").await?["machines"].as_array().map(Vec::len) == Some(2));
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_downgrades_and_names_the_settings_that_only_a_numbered_revision_restores() -> Result<()> {
    let desk = Desk::start(1).await?;
    let init = "CREATE TABLE t AS SELECT 7 AS k";
    write_probe(&desk, Probe { version: "1", init, ..PROBE }, "")?;
    desk.deploy("").await?;
    let (init, downgrade) = ("ALTER TABLE t ADD COLUMN w", Some("ALTER TABLE t DROP COLUMN w"));
    write_probe(&desk, Probe { version: "2", schema: 2, init, downgrade, ..PROBE }, "")?;
    desk.deploy("--allow-edited-migrations").await?;
    let (host, token) = (desk.0.cluster.client(1)?, format!("--token-file={}", desk.0.file("admin.token").display()));
    let sql =
        async |flag: &str, sql: &str| at(host, &["sql", flag, sql, "--machine=a", "--json", &token]).await?.json();
    sql("--write", "UPDATE t SET k = 8").await?;

    desk.run("setting set mode=own --machine a").await?;
    let spared = desk.run("deploy FOLDER").await?;
    ensure!(spared["revision"] == 2 && spared["notes"].to_string().contains("mode stays own"), "{spared}");
    let status = desk.run("deploy FOLDER --status").await?;
    ensure!(status["rollback_to"] == 1 && status["drift"]["steps"][0]["text"] == "set mode=2", "{status}");
    let shown = desk.0.run(1, ADMIN, "deploy FOLDER --status --revision 2").await?;
    ensure!(shown.stdout.contains("a: the setting mode changes from 1 to 2"), "{shown:?}");

    let back = desk.run("deploy FOLDER --rollback").await?;
    ensure!(back["notes"].to_string().contains("--revision 1` would set mode=1"), "{back}");
    let rows = sql("--consistency=linearizable", "SELECT * FROM t").await?["rows"].take();
    assert_eq!((rows, mode(&desk).await?), (json!([{ "k": 8 }]), json!("own")));
    assert_eq!(desk.deploy("--revision 1").await?, ["settings a"]);
    assert_eq!(mode(&desk).await?, "1");
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER --revision 9").await?, &["no revision 9"])?;
    let status = desk.run("deploy FOLDER --status").await?;
    assert_eq!(listed(&status), ["4 return done", "3 rollback done", "2 deployment done", "1 deployment done"]);
    ensure!(status["served"] == 4 && status["drift"]["steps"] == json!([]), "{status}");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_finishes_a_revision_without_its_command_and_its_leader() -> Result<()> {
    let mut desk = Desk::deployed(3).await?;
    join(&desk, "old").await?;
    desk.edit(b'B')?;
    let mut command = Command::new(host::binary()?);
    process::prepare(command.as_std_mut());
    command.arg("deploy").arg(desk.0.file("")).arg(format!("--host={}", desk.0.cluster.client(2)?.address()));
    command.arg("--timeout=20s").env("TELEGRAFT_TOKEN", ADMIN).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    // It prints the plan once the cluster has stored the revision.
    timeout(2 * PATIENCE, child.stdout.as_mut().context("no output")?.read_u8()).await??;
    child.start_kill()?;
    // The founder leads the directory.
    desk.0.cluster.kill(1)?;
    until("the revision's end", 2 * PATIENCE, async || {
        let status = desk.0.json(3, ADMIN, "deploy FOLDER --status").await?;
        ensure!(listed(&status) == ["2 deployment done", "1 deployment done"], "{status}");
        Ok(())
    })
    .await?;
    desk.0.cluster.host_mut(1)?.start()?;
    desk.serves(b'B').await?;
    assert_eq!(versions(&desk, &["old"]).await?, "BB");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_deployments_at_once_one_waits_or_is_refused() -> Result<()> {
    let desk = Desk::deployed(1).await?;
    join(&desk, "old").await?;
    let deploy = async |version: u8| {
        let (name, folder) = (char::from(version), desk.0.file(&version.to_string()));
        fs::create_dir_all(folder.join("page"))?;
        fs::write(folder.join("telegraft.toml"), PROJECT)?;
        fs::write(folder.join("inbox.wasm"), inbox(version, b'a'))?;
        fs::write(folder.join("page/index.html"), format!("page {name}"))?;
        let ran = desk.0.run(1, ADMIN, &format!("deploy FOLDER/{version} --json")).await?;
        if ran.code != 0 {
            return refused(&ran, &["ABORTED"]).map(|()| None);
        }
        anyhow::Ok(ran.json()?["revision"].as_u64().map(|number| (number, version)))
    };
    let (one, other) = tokio::try_join!(deploy(b'B'), deploy(b'C'))?;
    let (number, last) = one.max(other).context("both were refused")?;
    assert_eq!(number, if one.and(other).is_some() { 3 } else { 2 });
    assert_eq!(listed(&desk.run("deploy FOLDER --status").await?)[0], format!("{number} deployment done"));
    assert_eq!(versions(&desk, &["old"]).await?.as_bytes(), [last; 2]);
    desk.serves(last).await?;
    desk.0.cluster.passed()
}
