//! A project's page through deployments, rollbacks and restores.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::{Desk, PROJECT};
use crate::access::closed::{ADMIN, refused};

const ADDED: &str = r#"
[routes."POST /{user}/{action}"]
machine = "front"
method = "Take"
public = true

[page.headers]
"/*".x-frame-options = "DENY"
"/assets/*".cache-control = "max-age=60, immutable"
"#;

/// The endings of files with a hash in their names.
const SCRIPT: &str = "-BxK3_a9Z.js";
const TABLE: &str = "-BxK3_a9Z.csv";
/// This name only looks as if it had one.
const PICTURE: &str = "-MyFamily.png";

/// Deploys a version of the page, with a script, a table and a picture that no other version has.
async fn deploy(desk: &Desk, version: u8) -> Result<()> {
    let assets = desk.0.file("page/assets");
    let name = char::from(version);
    if assets.exists() {
        fs::remove_dir_all(&assets)?;
    }
    fs::create_dir(&assets)?;
    for path in [
        "index.html".to_owned(),
        format!("assets/{name}{SCRIPT}"),
        format!("assets/{name}{TABLE}"),
        format!("assets/{name}{PICTURE}"),
    ] {
        fs::write(desk.0.file("page").join(path), format!("page {name}"))?;
    }
    desk.deploy("").await?;
    desk.serves(version).await
}

/// The versions whose file with this ending is served.
async fn served(desk: &Desk, ending: &str) -> Result<String> {
    let mut versions = String::new();
    for name in ['A', 'B', 'C'] {
        let got = desk.send(1, &format!("GET /assets/{name}{ending}"), &[], "").await?;
        let is_served = got.body == format!("page {name}");
        let exists = is_served || (got.status == 200 && got.body.is_empty());
        ensure!((exists || got.status == 404) && exists == got.head.contains("max-age=60"), "{got:?}");
        versions.extend(is_served.then_some(name));
    }
    Ok(versions)
}

/// Gives the module's method `Keep` the name `keep`.
fn lower_method(desk: &Desk) -> Result<()> {
    let mut module = fs::read(desk.0.file("inbox.wasm"))?;
    let at = module.windows(6).position(|part| part == b"\x04Keep\x12").context("no descriptor has Keep")?;
    module[at + 1] = b'k';
    Ok(fs::write(desk.0.file("inbox.wasm"), module)?)
}

/// Checks that `POST /{user}/{action}` yields only to a method that exists, and that a stranger cannot tell which do.
async fn methods_come_first(desk: &Desk) -> Result<()> {
    let token = format!("Bearer {ADMIN}");
    let all = [("authorization", &*token), ("telegraft-machine", "front"), ("content-type", "application/json")];
    for (method, headers, is_route) in
        [("keep", &all[..], false), ("follow", &all[..], true), ("keep", &all[1..], true)]
    {
        let got = desk.send(1, &format!("POST /inbox.v1.Inbox/{method}"), headers, "{}").await?;
        ensure!((got.status == 201) == is_route, "{method}: {got:?}");
    }
    Ok(())
}

/// Checks that a withdrawn script stays so, and that another ends with its revision. The cluster has five, and serves D
/// after B.
async fn earlier_scripts_end(desk: &Desk) -> Result<()> {
    desk.run("backup FOLDER/all.tar").await?;
    fs::write(desk.0.file("page/assets/B-BxK3_a9Z.js"), "")?;
    desk.deploy("").await?;
    deploy(desk, b'E').await?;
    assert_eq!(served(desk, SCRIPT).await?, "AC");
    desk.run("restore FOLDER/all.tar --records --replace --yes").await?;
    desk.serves(b'D').await?;
    assert_eq!(served(desk, SCRIPT).await?, "AC");
    for version in *b"FGH" {
        deploy(desk, version).await?;
    }
    assert_eq!(served(desk, SCRIPT).await?, "C");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn open_tabs_keep_their_scripts_and_a_page_keeps_its_domain() -> Result<()> {
    let mut desk = Desk::start(1).await?;
    let file = format!("{PROJECT}{ADDED}");
    desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
    fs::write(desk.0.file("telegraft.toml"), &file)?;
    lower_method(&desk)?;
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &["no file", "/assets/*"])?;
    for version in *b"ABC" {
        deploy(&desk, version).await?;
    }
    assert_eq!([served(&desk, SCRIPT).await?, served(&desk, TABLE).await?], ["ABC", "C"]);
    assert_eq!(served(&desk, PICTURE).await?, "C");
    desk.deploy("--rollback").await?;
    desk.serves(b'B').await?;
    assert_eq!([served(&desk, SCRIPT).await?, served(&desk, TABLE).await?], ["ABC", "B"]);

    let part = desk.send(1, "GET /", &[("range", "bytes=-1")], "").await?;
    ensure!(part.status == 206 && part.body == "B" && part.head.contains("x-frame-options: DENY"), "{part:?}");
    let json = ("content-type", "application/json");
    for (what, header, expected) in [
        ("GET /orders", ("accept", "application/json"), 404),
        ("GET /orders", ("accept", "*/*"), 200),
        ("GET /hook", ("accept", "*/*"), 404),
        ("GET /letters/", ("accept", "*/*"), 404),
        ("GET /hook", ("accept", "text/html"), 200),
        ("POST /Ada.Lovelace/follow", json, 201),
        ("POST /ada.lovelace/Follow", ("content-type", "text/plain"), 201),
        ("POST /telegraft.v1.Projects/List", json, 401),
    ] {
        let body = if header == json { "{}" } else { "" };
        assert_eq!(desk.send(1, what, &[header], body).await?.status, expected, "{what} {header:?}");
    }
    methods_come_first(&desk).await?;

    desk.0.cluster.kill(1)?;
    let host = desk.0.cluster.host_mut(1)?;
    let settings = fs::read_to_string(host.config())?;
    fs::write(host.config(), settings + "\n[web]\nallowed_names = [\"desk.test\", \"console.test\"]\n")?;
    host.start()?;
    desk.serves(b'B').await?;
    deploy(&desk, b'D').await?;
    assert_eq!(served(&desk, SCRIPT).await?, "ABC");
    earlier_scripts_end(&desk).await?;
    fs::write(desk.0.file("telegraft.toml"), file.replace("desk.test", "console.test"))?;
    refused(&desk.0.run(1, ADMIN, "deploy FOLDER").await?, &["console.test is a name of the hosts"])?;
    desk.0.cluster.passed()
}
