//! `telegraft certs`, `telegraft dev --tls`, and files with which a host does not start.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;
use telegraft_tests::{
    command::telegraft,
    host,
    polling::{PATIENCE, until},
    ports::PortBlock,
    process,
};

use super::site::{certs, failed, text};

#[tokio::test]
async fn certificates_are_added_later_and_never_overwritten() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let root = folder.path().join("certs");
    let first = certs(&root, &["create"]).await?.json()?;
    ensure!(first["new_cas"] == true && first["created"].as_array().map(Vec::len) == Some(4), "{first}");
    let keys = [
        "client-ca.key",
        "peer-ca.key",
        "hosts/host-3/peer.key",
        "hosts/host-3/server.key",
        "clients/admin/client.key",
    ];
    for key in keys {
        ensure!(fs::metadata(root.join(key))?.permissions().mode() & 0o777 == 0o600, "others can read {key}");
    }
    let read = || keys.iter().map(|key| fs::read(root.join(key))).collect::<Result<Vec<_>, _>>();
    let before = read()?;
    failed(&certs(&root, &["create", "--for-host", "new", "--for-client", "admin"]).await?, 2, &["exists already"])?;
    ensure!(!root.join("hosts/new").exists(), "a command that is refused creates nothing");
    let later = certs(&root, &["create", "--for-host", "new=10.0.0.9,new.example"]).await?.json()?;
    ensure!(later["new_cas"] == false && read()? == before, "{later}");
    ensure!(fs::read(root.join("hosts/new/peer-ca.pem"))? == fs::read(root.join("peer-ca.pem"))?);
    for (wrong, why) in [("--for-client=../up", "a name has"), ("--for-host=a=10.0.0.1:7400", "without a port")] {
        failed(&certs(&root, &["create", wrong]).await?, 2, &[why])?;
    }
    fs::remove_file(root.join("peer-ca.key"))?;
    failed(&certs(&root, &["create", "--for-host", "other"]).await?, 1, &["peer-ca.key cannot be read"])
}

#[tokio::test]
async fn a_host_does_not_start_with_files_that_are_wrong_or_unsafe() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = PortBlock::reserve()?;
    let root = folder.path().join("certs");
    let data = folder.path().join("data");
    let at = ports.addresses(1);
    certs(&root, &["create"]).await?.json()?;
    // SEC 1: the version, a private key of 66 bytes, and the name of the curve P-521.
    let p521 =
        STANDARD.encode([&[0x30, 80, 2, 1, 1, 4, 66][..], &[1; 66], &[0xa0, 7, 6, 5, 0x2b, 0x81, 4, 0, 0x23]].concat());
    fs::write(
        root.join("p521.key"),
        format!("-----BEGIN EC PRIVATE KEY-----\n{p521}\n-----END EC PRIVATE KEY-----\n"),
    )?;
    fs::set_permissions(root.join("p521.key"), fs::Permissions::from_mode(0o600))?;
    for (flag, file, why) in [
        ("--tls-client-key", "p521.key", "P-256 or P-384"),
        ("--tls-peer-ca", "client-ca.pem", "do not accept"),
        ("--tls-client-ca", "peer-ca.pem", "a client could join the cluster"),
        ("--tls-client-ca", "client-ca.key", "has no certificate"),
        ("--tls-http-ca", "missing.pem", "missing.pem cannot be read"),
    ] {
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--client-listen={}", at.client),
            format!("--peer-listen={}", at.peer),
            format!("--http-listen={}", at.http),
            format!("--tls-folder={}", root.join("hosts/host-1").display()),
            format!("{flag}={}", root.join(file).display()),
        ];
        if flag == "--tls-client-key" {
            arguments.push(format!("--tls-client-cert={}", root.join("hosts/host-1/server.pem").display()));
        }
        failed(&telegraft(&arguments).await?, 1, &[why])?;
    }
    ensure!(!data.exists(), "the host has touched its data folder");
    Ok(())
}

#[tokio::test]
async fn dev_runs_with_tls_and_access_control_and_the_benchmark_connects_to_it() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = PortBlock::reserve()?;
    let module = folder.path().join("chat.wasm");
    let printed = folder.path().join("dev.out");
    let address = ports.addresses(1).client;
    fs::write(&module, telegraft_modules::CHAT)?;
    let mut command = Command::new(host::binary()?);
    command.args(["dev", "--json", "--tls", "--hosts", "1", "--base-port", &address.port().to_string()]);
    command.args(["--module", text(&module), "--data", text(&folder.path().join("data"))]);
    process::prepare(&mut command);
    command.env("TELEGRAFT_ACCESS_REQUIRED", "true").stdin(Stdio::null()).stdout(File::create(&printed)?);
    let mut dev = process::spawn(command)?;
    let checked = async {
        let read = async || Ok(serde_json::from_str::<Value>(&fs::read_to_string(&printed)?)?);
        let introduction = until("the cluster of dev", PATIENCE * 4, read).await?;
        let file =
            |name: &str| introduction["tls"][name].as_str().with_context(|| format!("no {name}: {introduction}"));
        let host = format!("--host=https://{address}");
        failed(&telegraft(&["module", "list", &host]).await?, 3, &["--ca FILE"])?;

        failed(&telegraft(&["module", "list", &host, "--ca", file("ca")?]).await?, 1, &["UNAUTHENTICATED"])?;
        let token = introduction["token_file"].as_str().context("no token_file")?;
        ensure!(std::os::unix::fs::MetadataExt::mode(&fs::metadata(token)?) & 0o077 == 0, "others can read the token");

        let mut status = Command::new(host::binary()?);
        process::prepare(&mut status);
        status.args(["status", &host, "--token-file", token]).env("TELEGRAFT_CA", file("ca")?);
        let status = status.env("TELEGRAFT_CERT", file("cert")?).env("TELEGRAFT_KEY", file("key")?).output()?;
        ensure!(status.status.success(), "{status:?}");

        let bench = [
            "bench",
            &host,
            "--ca",
            file("ca")?,
            "--token-file",
            token,
            "--clients",
            "2",
            "--seconds",
            "1",
            "--warmup",
            "0",
            "--timeout",
            "20s",
        ];
        for transport in [&[][..], &["stream"]] {
            let run = telegraft(&[&bench[..], transport].concat()).await?.json()?;
            ensure!(run["operations"].as_u64() > Some(0), "{run}");
        }
        Ok(())
    }
    .await;
    dev.kill()?;
    dev.wait()?;
    checked
}
