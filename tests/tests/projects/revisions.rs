//! Revisions: the cluster checks and finishes them, and returns to earlier ones.

use std::{fs, path::PathBuf, process::Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_fixtures::inbox;
use telegraft_tests::{
    command::{at, telegraft},
    host,
    polling::{PATIENCE, until},
    probe::{PROBE, Probe},
    process,
};
use tokio::process::Command;

use super::{Desk, PROJECT};
use crate::access::closed::{ADMIN, Closed, refused};

/// The number, kind and state of each revision that `--status` lists.
pub(super) fn listed(status: &Value) -> Vec<String> {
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

async fn until_active(desk: &Desk, version: &str) -> Result<()> {
    until("the module on the first host", PATIENCE, async || {
        let list = desk.run("module list --machine a").await?;
        let active = list["modules"].as_array().into_iter().flatten().find(|one| one["active"] == true);
        ensure!(active.is_some_and(|one| one["version"] == version), "{version}: {list}");
        Ok(())
    })
    .await
}

fn token_flag(desk: &Desk) -> String {
    format!("--token-file={}", desk.0.file("admin.token").display())
}

pub(super) async fn sql(desk: &Desk, host: u64, arguments: &[&str]) -> Result<Value> {
    let token = token_flag(desk);
    at(desk.0.cluster.client(host)?, &[&["sql", "--json", token.as_str()], arguments].concat()).await?.json()
}

/// Creates the first machine after `main`, with one replica. Returns its host, and the files that keep the other hosts
/// from starting it. A revision that gives it more replicas waits until these are removed.
pub(super) async fn create_blocked(desk: &Desk, name: &str) -> Result<(u64, Vec<PathBuf>)> {
    desk.run(&format!("machine create {name} --replicas 1")).await?;
    let only = desk.0.host_of(name).await?;
    let mut files = Vec::new();
    for id in desk.0.cluster.ids().into_iter().filter(|id| *id != only) {
        let file = desk.0.cluster.host(id)?.data_dir().join("machines/2");
        fs::write(&file, "")?;
        files.push(file);
    }
    Ok((only, files))
}

/// Waits until revision 2 has come to the replicas of that machine.
pub(super) async fn until_blocked(desk: &Desk) -> Result<()> {
    until("the step for the replicas", 2 * PATIENCE, async || {
        let status = desk.run("deploy FOLDER --status --revision 2").await?;
        ensure!(listed(&status) == ["2 deployment running"] && status["served"] == 1, "{status}");
        ensure!(status["revisions"][0]["step"].to_string().contains("change to 3 replicas"), "{status}");
        Ok(())
    })
    .await
}

/// Waits until a host other than `before` is the last one that has begun to drive revision 2.
async fn next_driver(desk: &Desk, before: Option<u64>) -> Result<u64> {
    until("a host to drive the revision", PATIENCE, async || {
        let mut lines = Vec::new();
        for id in desk.0.cluster.ids() {
            let output = desk.0.cluster.host(id)?.output()?;
            let own = output.lines().filter(|line| line.contains("drives a revision") && line.contains("number=2"));
            lines.extend(own.map(|line| (line.to_owned(), id)));
        }
        // Each line begins with its time.
        lines.iter().max().map(|(_, id)| *id).filter(|id| Some(*id) != before).with_context(|| format!("{lines:?}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn another_environment_or_none_is_refused_until_it_is_confirmed() -> Result<()> {
    let desk = Desk::start(1).await?;
    let environments =
        ["production", "staging"].map(|name| format!("environments.{name}.machines.a.settings.mode = '{name}'\n"));
    let hosts = format!("environments.staging.hosts = ['{}']", desk.0.cluster.client(1)?.address());
    write_probe(&desk, PROBE, &(environments.concat() + &hosts))?;
    desk.deploy("--env production").await?;
    for flags in ["--env staging", "", "--dry-run", "--env staging --rollback"] {
        let ran = desk.0.run(1, ADMIN, &format!("deploy FOLDER {flags}")).await?;
        refused(&ran, &["production", "--change-environment"])?;
    }
    assert_eq!(mode(&desk).await?, "production");
    assert_eq!(desk.deploy("--env staging --change-environment").await?, ["settings a"]);
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER --revision 1").await?, &["--change-environment"])?;
    assert_eq!(mode(&desk).await?, "staging");
    // The file's hosts come before those of the variable, which names a port that takes no commands.
    let other = std::net::TcpListener::bind("127.0.0.1:0")?;
    process::set_variable("TELEGRAFT_HOST", other.local_addr()?.to_string());
    let folder = desk.0.file("").display().to_string();
    let token = token_flag(&desk);
    let status = telegraft(&["deploy", &folder, "--status", "--env=staging", "--json", "--timeout=20s", &token])
        .await?
        .json()?;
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
    let init = "ALTER TABLE t ADD COLUMN w";
    let downgrade = Some("ALTER TABLE t DROP COLUMN w");
    write_probe(&desk, Probe { version: "2", schema: 2, init, downgrade, ..PROBE }, "")?;
    desk.deploy("--allow-edited-migrations").await?;
    sql(&desk, 1, &["--machine=a", "--write", "UPDATE t SET k = 8"]).await?;

    desk.run("setting set mode=own --machine a").await?;
    let spared = desk.run("deploy FOLDER").await?;
    ensure!(spared["revision"] == 2 && spared["notes"].to_string().contains("mode stays own"), "{spared}");
    let status = desk.run("deploy FOLDER --status").await?;
    ensure!(status["rollback_to"] == 1 && status["drift"]["steps"][0]["text"] == "set mode=2", "{status}");
    let shown = desk.0.run(1, ADMIN, "deploy FOLDER --status --revision 2").await?;
    ensure!(shown.stdout.contains("a: the setting mode changes from 1 to 2"), "{shown:?}");

    let planned = desk.0.run(1, ADMIN, "deploy FOLDER --rollback --dry-run").await?;
    ensure!(planned.stdout.contains("runs the downgrades"), "{planned:?}");
    let back = desk.run("deploy FOLDER --rollback").await?;
    ensure!(back["notes"].to_string().contains("--revision 1` would set mode=1"), "{back}");
    let rows = sql(&desk, 1, &["--machine=a", "--consistency=linearizable", "SELECT * FROM t"]).await?["rows"].take();
    assert_eq!((rows, mode(&desk).await?), (json!([{ "k": 8 }]), json!("own")));
    let forward = desk.0.run(1, ADMIN, "deploy FOLDER --revision 2 --dry-run").await?;
    ensure!(forward.stdout.contains("return from") && !forward.stdout.contains("roll back"), "{forward:?}");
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
    let mut desk = Desk::start_with(3, "[telemetry]\nlog_level = \"info\"").await?;
    let (_, blocks) = create_blocked(&desk, "front").await?;
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    desk.deploy("").await?;
    join(&desk, "old").await?;
    fs::write(desk.0.file("telegraft.toml"), PROJECT.replace("[machines.front]", "[machines.front]\nreplicas = 3"))?;
    desk.edit(b'B')?;
    let mut command = Command::new(host::binary()?);
    process::prepare(command.as_std_mut());
    command.arg("deploy").arg(desk.0.file("")).arg(format!("--host={}", desk.0.cluster.client(2)?.address()));
    command.arg("--timeout=20s").env("TELEGRAFT_TOKEN", ADMIN).stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.kill_on_drop(true).spawn()?;
    until_blocked(&desk).await?;
    child.kill().await?;
    let leader = next_driver(&desk, None).await?;
    desk.0.cluster.kill(leader)?;
    let next = next_driver(&desk, Some(leader)).await?;
    blocks.iter().try_for_each(fs::remove_file)?;
    // It may have the only replica.
    desk.0.cluster.host_mut(leader)?.start()?;
    until("the revision's end", 2 * PATIENCE, async || {
        let status = desk.0.json(next, ADMIN, "deploy FOLDER --status").await?;
        ensure!(listed(&status) == ["2 deployment done", "1 deployment done"], "{status}");
        Ok(())
    })
    .await?;
    desk.serves(b'B').await?;
    until("the modules on the first host", PATIENCE, async || {
        let found = versions(&desk, &["old"]).await?;
        ensure!(found == "BB", "{found}");
        Ok(())
    })
    .await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_undoes_a_deployment_that_has_failed_halfway() -> Result<()> {
    let desk = Desk::start(3).await?;
    let (only, blocks) = create_blocked(&desk, "b").await?;
    write_probe(&desk, PROBE, "machines.b.module = 'a.wasm'")?;
    desk.deploy("").await?;
    write_probe(&desk, Probe { version: "2", ..PROBE }, "machines.b = { module = 'b.wasm', replicas = 3 }")?;
    fs::write(desk.0.file("b.wasm"), Probe { schema: 2, init: "CREATE UNIQUE INDEX once ON t(v)", ..PROBE }.build()?)?;
    // These rows come after the migration's dry run.
    let spoil = async {
        until_blocked(&desk).await?;
        sql(&desk, only, &["--machine=b", "--write", "INSERT INTO t VALUES (1, 'same'), (2, 'same')"]).await?;
        blocks.iter().try_for_each(fs::remove_file).context("unblocking")
    };
    let (ran, ()) = tokio::try_join!(desk.0.run(1, ADMIN, "deploy FOLDER --allow-edited-migrations"), spoil)?;
    refused(&ran, &["revision 2 has failed", "UNIQUE"])?;
    until_active(&desk, "2").await?;

    assert_eq!(desk.deploy("--rollback").await?, ["rollback a"]);
    until_active(&desk, PROBE.version).await?;
    let status = desk.run("deploy FOLDER --status").await?;
    assert_eq!(listed(&status), ["3 rollback done", "2 deployment failed", "1 deployment done"]);
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_deployments_at_once_one_waits_or_is_refused() -> Result<()> {
    let desk = Desk::deployed(1).await?;
    join(&desk, "old").await?;
    let deploy = async |version: u8| {
        let name = char::from(version);
        let folder = desk.0.file(&version.to_string());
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

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_lacks_the_key_of_a_revision_leaves_it_to_another_host() -> Result<()> {
    let old_key = "ab".repeat(32);
    let both_keys = format!("{}\n{old_key}", "cd".repeat(32));
    let project = "name = \"shop\"\n[machines.orders]\nmodule = \"kv.wasm\"\nsecrets.pay.variable = \"PAY_KEY\"\n";
    let files = [("telegraft.toml", project), ("old.key", old_key.as_str()), ("both.key", both_keys.as_str())];
    // A short stall must not cost host 1 its leadership.
    let settings = "[secrets]\nkey_file = \"FOLDER/old.key\"\n[raft]\nelection_min = \"2s\"\nelection_max = \"4s\"";
    let mut hosts = Closed::start(3, settings, &files).await?;
    // Host 1 has founded the cluster and leads the directory. Only the others get the new key.
    for id in [2, 3] {
        let config = hosts.cluster.host(id)?.config();
        fs::write(&config, fs::read_to_string(&config)?.replace("old.key", "both.key"))?;
        hosts.cluster.kill(id)?;
        hosts.cluster.host_mut(id)?.start()?;
        // Host 1 would lose its majority, and so its leadership, if the next host stopped before this one is back.
        until("the host's return", PATIENCE, async || {
            let status: serde_json::Value = serde_json::from_str(&hosts.run(1, ADMIN, "--json status").await?.stdout)?;
            ensure!(!status["conditions"].to_string().contains("host_unreachable"), "{}", status["conditions"]);
            hosts.json(id, ADMIN, "machine limits --set value_bytes=2MiB").await
        })
        .await?;
    }
    process::set_variable("PAY_KEY", "the-key-for-payments");
    hosts.json(2, ADMIN, "deploy FOLDER").await?;
    hosts.cluster.host(1)?.until_logged("the controller revisions fails").await?;
    hosts.cluster.passed()
}
