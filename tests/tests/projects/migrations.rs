//! The checks that keep a new version from harming data, as the command line offers them.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use telegraft_modules::TELLER;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    dev::{Dev, DevPorts},
    polling::PATIENCE,
    probe::{PROBE, Probe, RUN, write},
};

use super::Desk;
use crate::access::closed::{ADMIN, refused};

const MACHINES: &str = "name = 'desk'\nmachines.a.module = 'a.wasm'\nmachines.'t/*'.module = 'a.wasm'";
const FILLED: Probe =
    Probe { init: "CREATE TABLE t AS SELECT value AS k, value AS v FROM json_each('[1, 2, 3]')", ..PROBE };

/// A later version, whose only statement is `migration`. A new machine cannot run it, so it counts as edited.
fn migrating(schema: u32, migration: &'static str) -> Result<Vec<u8>> {
    Probe { version: "2", schema, init: migration, ..PROBE }.build()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_project_deploys_a_loss_of_data_only_if_that_loss_is_confirmed() -> Result<()> {
    let desk = Desk::start(1).await?;
    let write_project = |checks: &str| fs::write(desk.0.file("telegraft.toml"), format!("{checks}\n{MACHINES}"));
    let run = async |line: &str| desk.0.run(1, ADMIN, line).await;
    write_project("")?;
    fs::write(desk.0.file("a.wasm"), FILLED.build()?)?;
    desk.deploy("").await?;
    for name in ["t/1", "t/2"] {
        desk.run(&format!("machine create {name} --replicas 1")).await?;
    }

    fs::write(desk.0.file("a.wasm"), migrating(2, "DROP TABLE IF EXISTS t")?)?;
    let deploy = "deploy FOLDER --allow-edited-migrations";
    let words =
        ["nothing was changed", "a: the migrations would lose", "3 rows of t", "6 rows of t", "--allow-data-loss t"];
    refused(&run(deploy).await?, &words)?;
    refused(&run(&format!("{deploy} --allow-data-loss t.v")).await?, &words)?;
    let activate = "module activate FOLDER/a.wasm --allow-edited-migrations";
    for machines in ["a", "t/*"] {
        let tried = run(&format!("{activate} --machine {machines} --dry-run")).await?;
        ensure!(tried.code == 1 && format!("{}{}", tried.stdout, tried.stderr).contains("3 rows of t"), "{tried:?}");
    }
    let tried = desk.run(&format!("{activate} --dry-run --allow-data-loss t --machine t/2")).await?;
    let loss = &tried["data_losses"][0];
    assert_eq!(json!([loss["table"], loss["column"], loss["count"], loss["reason"]]), json!(["t", "", 3, "deleted"]));
    assert_eq!(tried["edited_migration"]["kind"], "edited");
    assert_eq!(tried.get("edited_parameters"), Some(&json!(null)));

    write_project("checks = 'warn'")?;
    refused(&run(deploy).await?, &["delete the key checks"])?;

    write_project("checks = 'strict'")?;
    desk.run(&format!("{activate} --allow-data-loss t --machine t/1")).await?;
    desk.run(&format!("{deploy} --allow-data-loss t")).await?;
    refused(&run("sql SELECT*FROM(t) --machine t/2").await?, &["no such table"])?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_activation_gives_a_machine_the_module_of_a_branch_that_lacks_its_migration() -> Result<()> {
    let desk = Desk::start(1).await?;
    let run = async |line: &str| desk.0.run(1, ADMIN, line).await;
    let branch = |version| Probe { version, ..PROBE }.build_with_named_migration();
    fs::write(desk.0.file("massage.wasm"), branch("massage")?)?;
    fs::write(desk.0.file("yoga.wasm"), branch("yoga")?)?;
    fs::write(desk.0.file("unnamed.wasm"), Probe { schema: 2, ..PROBE }.build()?)?;
    let correction = Probe { version: "massage", downgrade: Some(""), ..PROBE };
    fs::write(desk.0.file("correction.wasm"), correction.build_with_named_migration()?)?;
    desk.run("machine create t/1 --replicas 1 --module FOLDER/massage.wasm").await?;

    let words = "of probe has run, and this version does not have it";
    for arguments in ["yoga.wasm", "unnamed.wasm", "yoga.wasm --dry-run"] {
        for machines in ["t/1", "t/*"] {
            let ran = run(&format!("module activate FOLDER/{arguments} --machine {machines}")).await?;
            ensure!(ran.code == 1 && format!("{}{}", ran.stdout, ran.stderr).contains(words), "{arguments}: {ran:?}");
        }
    }
    let listed = desk.run("module list --machine t/1").await?;
    let active = listed["modules"].as_array().into_iter().flatten().find(|module| module["active"] == true);
    assert_eq!(active.context("no active module")?["version"], "massage");
    desk.run("module activate FOLDER/correction.wasm --machine t/1").await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_whose_downgrade_fails_names_the_way_out() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("telegraft.toml"), "name = 'desk'\nmachines.a.module = 'a.wasm'")?;
    let second = Probe { version: "2", schema: 2, init: "CREATE TABLE u(k)", downgrade: Some("DROP TABLE v"), ..PROBE };
    for probe in [PROBE, second] {
        fs::write(desk.0.file("a.wasm"), probe.build()?)?;
        desk.deploy("--allow-edited-migrations").await?;
    }
    for command in ["deploy FOLDER --rollback", "module rollback --machine a"] {
        refused(&desk.0.run(1, ADMIN, command).await?, &["no such table", "--discard-since-activation"])?;
    }
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_fails_for_other_rows_unless_they_are_accepted() -> Result<()> {
    let desk = Desk::start(1).await?;
    let addition = b"SET balance = balance + ?1";
    let start = TELLER.windows(addition.len()).position(|window| window == addition).context("no such statement")?;
    let mut subtracting = TELLER.to_vec();
    subtracting[start..start + addition.len()].copy_from_slice(b"SET balance = balance - ?1");
    fs::write(desk.0.file("good.wasm"), TELLER)?;
    fs::write(desk.0.file("bad.wasm"), subtracting)?;
    desk.run("module activate FOLDER/good.wasm").await?;
    desk.run(r#"call Deposit {"amount":5}"#).await?;

    let expect = async |arguments: &str, code: i32, words: &[&str]| {
        let ran = desk.0.run(1, ADMIN, &format!("module rehearse FOLDER/{arguments}")).await?;
        ensure!(ran.code == code && words.iter().all(|word| ran.stdout.contains(word)), "{arguments}: {ran:?}");
        Ok(())
    };
    expect("good.wasm --strict", 0, &["passed: replies, rows"]).await?;
    expect("bad.wasm", 1, &["balance = 5", "balance = -5", "failed: the modules differ in table:totals"]).await?;
    expect("bad.wasm --strict", 1, &["failed", "--accept table:totals"]).await?;
    expect("bad.wasm --accept events", 1, &["failed"]).await?;
    expect("bad.wasm --accept table:totals", 0, &["all differences are accepted"]).await?;
    expect("bad.wasm --json", 1, &["effect_differences", "balance = -5"]).await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_says_that_its_migrations_have_not_met_the_present_data() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let host = cluster.client(1)?.clone();
    let first = Probe { init: "CREATE TABLE t (k)", ..PROBE }.build()?;
    cluster.install(&first).await?;
    write(&host, RUN, "INSERT INTO t VALUES (1)").await?;
    let file = tempfile::NamedTempFile::new()?;
    let second = Probe { schema: 2, init: "DELETE FROM t", ..PROBE }.build()?;
    for (module, has_note) in [(first, false), (second, true)] {
        fs::write(&file, module)?;
        let ran = at(&host, &["module", "rehearse", &file.path().to_string_lossy()]).await?;
        ensure!(ran.code == 0 && ran.stdout.contains("what they do to the present data") == has_note, "{ran:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_fails_if_a_write_changes_too_many_rows_to_compare_them() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let host = cluster.client(1)?.clone();
    let columns: Vec<_> = (0..100).map(|number| format!("c{number}")).collect();
    let wide = Probe { init: format!("CREATE TABLE wide ({})", columns.join(", ")).leak(), ..PROBE };
    let module = wide.build()?;
    cluster.install(&module).await?;
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, module)?;
    let path = file.path().to_string_lossy();
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 8000) INSERT INTO wide (c0) SELECT i FROM n";
    for sql in [fill, fill, fill, "DELETE FROM wide WHERE c0 > 0"] {
        write(&host, RUN, sql).await?;
    }
    for (flags, code, words) in [
        ("", 1, "add --accept large-writes"),
        ("--accept large-writes", 0, "passed, but the rows of large writes were not compared"),
    ] {
        let mut arguments = vec!["module", "rehearse", &*path, "--last", "1"];
        arguments.extend(flags.split_whitespace());
        let ran = at(&host, &arguments).await?;
        ensure!(ran.code == code && ran.stdout.contains(words), "{flags}: {ran:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_also_empties_the_machines_that_refer_to_the_data_of_a_shorter_branch() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let project = folder.path().join("desk");
    fs::create_dir(&project)?;
    fs::write(project.join("a.wasm"), migrating(2, "CREATE TABLE u(k)")?)?;
    fs::write(project.join("other.wasm"), PROBE.build()?)?;
    let file = "name = 'desk'
        machines.a.module = 'a.wasm'
        machines.caller = { module = 'other.wasm', calls = ['a'] }
        machines.unrelated.module = 'other.wasm'";
    fs::write(project.join("telegraft.toml"), file)?;
    let mut dev = Dev::start_with(&ports, &["--start-over", "--project"], &project, folder.path(), PATIENCE).await?;
    dev.event("deployed", PATIENCE).await?;

    fs::write(project.join("a.wasm"), FILLED.build()?)?;
    let failed = dev.event("failed", PATIENCE).await?.to_string();
    ensure!(failed.contains("the data has had 2 migrations"), "{failed}");
    assert_eq!(dev.event("started_over", PATIENCE).await?["machines"], json!(["a", "caller"]));
    dev.event("deployed", PATIENCE).await?;
    dev.ask(1, &["sql", "SELECT v FROM t", "--machine", "a"]).await?.json()?;
    ensure!(dev.stop().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watched_module_follows_a_branch_with_fewer_migrations() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = DevPorts::reserve()?;
    let module = folder.path().join("a.wasm");
    fs::write(&module, migrating(2, "CREATE TABLE u(k)")?)?;
    let arguments = ["--start-over", "--watch", "--module"];
    let mut dev = Dev::start_with(&ports, &arguments, &module, folder.path(), PATIENCE).await?;
    fs::write(&module, FILLED.build()?)?;
    dev.events_until(|event| event["event"] == "swapped").await?;
    dev.ask(1, &["sql", "SELECT v FROM t"]).await?.json()?;
    ensure!(dev.stop().await?.success());
    Ok(())
}
