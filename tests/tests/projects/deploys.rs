//! `telegraft deploy`.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_fixtures::inbox;
use telegraft_tests::{
    command::telegraft,
    probe::{PROBE, Probe},
};

use super::{Desk, PROJECT};
use crate::access::closed::{ADMIN, refused};

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_makes_what_differs_and_leaves_alone_what_it_does_not_own() -> Result<()> {
    let desk = Desk::start(1).await?;
    refused(
        &desk.0.run(1, ADMIN, "deploy FOLDER").await?,
        &["nothing was changed", "the secret hook of front is missing"],
    )?;
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    let planned = desk.deploy("--dry-run").await?;
    ensure!(desk.run("machine list").await?["machines"].as_array().map(Vec::len) == Some(1));
    ensure!(
        desk.deploy("").await? == planned && planned.last().is_some_and(|last| last == "publish desk"),
        "{planned:?}"
    );
    assert_eq!(desk.deploy("").await?, [""; 0]);

    desk.run("setting set own=1 --machine front").await?;
    desk.run("destination allow https://own.example --machine team/*").await?;
    let less = ["calls = ", "settings = ", "destinations = "]
        .iter()
        .fold(PROJECT.to_owned(), |text, key| text.replace(key, "# "));
    fs::write(desk.0.file("telegraft.toml"), less)?;
    assert_eq!(desk.deploy("").await?, ["grants front", "settings front", "destination team/*"]);
    let left = format!(
        "{}{}",
        desk.run("setting list --machine front").await?,
        desk.run("destination list --machine team/*").await?
    );
    ensure!(
        left.contains("\"own\"")
            && left.contains("own.example")
            && !left.contains("greeting")
            && !left.contains("mail."),
        "{left}"
    );

    fs::write(desk.0.file("telegraft.toml"), PROJECT.replace("\"desk", "\"other"))?;
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &["nothing was changed", "desk"])?;
    fs::write(desk.0.file("telegraft.toml"), "name = \"desk\"\n[machines.back]\nmodule = \"inbox.wasm\"")?;
    desk.deploy("").await?;
    desk.run("sql --schema --machine front").await?;
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn modules_and_the_page_advance_and_return_together_and_an_edited_migration_stops_them() -> Result<()> {
    let desk = Desk::deployed(3).await?;
    desk.send(2, "POST /join/old", &[], "").await?;
    desk.edit(b'B')?;
    assert_eq!(desk.deploy("").await?, ["module team/*", "module front", "publish desk"]);
    desk.serves(b'B').await?;
    assert_eq!(desk.version_of("old").await?, "B");

    desk.deploy("--rollback").await?;
    desk.serves(b'A').await?;
    desk.send(3, "POST /join/new", &[], "").await?;
    assert_eq!([desk.version_of("old").await?, desk.version_of("new").await?], ["A", "A"]);
    let advice = ["no earlier deployment", "only once", "--revision N"];
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER --rollback").await?, &advice)?;

    fs::write(desk.0.file("inbox.wasm"), inbox(b'B', b'b'))?;
    let words = ["migration 1 of inbox was edited", "spare_a", "spare_b"];
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER --dry-run").await?, &words)?;
    let tried = desk.0.run(1, ADMIN, "module activate FOLDER/inbox.wasm --dry-run --machine front").await?;
    ensure!(format!("{}{}", tried.stdout, tried.stderr).contains(words[0]), "{tried:?}");
    desk.deploy("--allow-edited-migrations").await?;
    assert_eq!(desk.version_of("new").await?, "B");
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_that_would_lose_data_is_refused_before_its_first_step() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(
        desk.0.file("telegraft.toml"),
        "name = \"desk\"\nmachines.a.module = \"inbox.wasm\"\nmachines.b.module = \"b.wasm\"",
    )?;
    for (version, probe) in [(b'A', PROBE), (b'B', Probe { version: "2", schema: 2, ..PROBE })] {
        desk.edit(version)?;
        fs::write(desk.0.file("b.wasm"), Probe { init: "CREATE TABLE IF NOT EXISTS t(k)", ..probe }.build()?)?;
        desk.deploy("--allow-edited-migrations").await?;
    }
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER --rollback").await?, &["nothing was changed", "b has migrated"])?;
    desk.run("module rollback --machine b --discard-since-activation --yes").await?;
    assert_eq!(desk.deploy("--rollback").await?, ["rollback a", "publish desk"]);
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_the_routes_the_page_and_the_ids_of_requests() -> Result<()> {
    let lost = Desk::deployed(1).await?;
    let desk = Desk::start(1).await?;
    assert_eq!(lost.hook(1, "first").await?, (201, "1".to_owned()));
    let file = desk.0.file("all.tar");
    lost.run(&format!("backup {}", file.display())).await?;
    lost.0.cluster.passed()?;
    desk.run("restore FOLDER/all.tar --all --records").await?;
    desk.serves(b'A').await?;
    assert_eq!([desk.hook(1, "first").await?.1, desk.hook(1, "second").await?.1], ["1", "2"]);
    assert_eq!(desk.deploy("").await?, [""; 0]);
    desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_without_an_environment_names_those_of_the_file() -> Result<()> {
    let desk = Desk::start(1).await?;
    fs::write(desk.0.file("telegraft.toml"), format!("{PROJECT}[environments.dev]\n"))?;
    for (flags, is_noted) in [("", true), ("--env staging", false), ("--json", false)] {
        let ran = desk.0.run(1, ADMIN, &format!("deploy FOLDER --dry-run {flags}")).await?;
        ensure!(ran.stderr.contains("applies. It has: staging\n") == is_noted, "{ran:?}");
    }
    desk.0.cluster.passed()
}

#[tokio::test]
async fn the_file_may_be_saved_by_any_editor_and_its_errors_have_lines() -> Result<()> {
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("inbox.wasm"), inbox(b'A', b'a'))?;
    let build = async |text: Vec<u8>| {
        fs::write(folder.path().join("telegraft.toml"), text)?;
        telegraft(&["deploy", "--build-only", "--json", &folder.path().to_string_lossy()]).await
    };
    fs::create_dir(folder.path().join("page"))?;
    fs::write(folder.path().join("page/index.html"), "")?;
    let clean = build(PROJECT.into()).await?.json()?;
    let windows = format!("\u{feff}{}", PROJECT.replace('\n', "\r\n"));
    for saved in [windows.clone().into(), windows.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
        assert_eq!(build(saved).await?.json()?, clean);
    }
    for (right, wrong, why) in [
        ("quota = 2", "qouta = 2", "unknown field `qouta`"),
        ("name = \"desk\"", "check = \"strict\"", "`name`, `checks`, "),
        ("quota = 2", "quota = \"two\"", "invalid type"),
        ("calls = [\"team/*\"]", "calls = [\"https://mail.example\"]", "belongs into `destinations`"),
        ("database_bytes", "databse_bytes", "databse_bytes"),
        ("[routes.\"GET /slow\"]", "[routes.\"GET /show/{zone}\"]", "the same requests"),
        ("[routes.\"GET /slow\"]", "[routes.\"/slow\"]", "METHOD /PATH"),
        ("settings.greeting", "setings.greeting", "unknown field `setings`"),
    ] {
        let ran = build(windows.replace(right, wrong).into()).await?;
        let line = 1 + PROJECT.lines().take_while(|line| !line.contains(right)).count();
        refused(&ran, &[&format!("telegraft.toml:{line}: "), why])?;
    }
    Ok(())
}
