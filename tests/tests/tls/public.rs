//! Public certificates from files, and the command line by a public name.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::{
    command::telegraft,
    handshake::Handshake,
    polling::{PATIENCE, until},
    process,
};

use super::site::{Site, certs, failed, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_requested_name_chooses_the_certificate() -> Result<()> {
    let mut site = Site::prepare(3).await?;
    let public = site.cluster.folder()?.join("public");
    certs(&public, &["create", "--for-host", "shop=localhost,*.shop.test"]).await?.json()?;
    let [cert, key] = ["server.pem", "server.key"].map(|file| public.join("hosts/shop").join(file));
    let keys = format!("public.certs = [{cert:?}]\npublic.keys = [{key:?}]");
    site.configure(1, 1, &keys)?;
    site.configure(2, 2, &keys)?;
    site.configure(3, 3, &format!("{keys}\nrequire_client_cert = true"))?;
    site.create().await?;

    let first = site.cluster.host(1)?.addresses().client;
    let third = site.cluster.host(3)?.addresses().client;
    let names = [
        ("localhost", true),
        ("A.Shop.test", true),
        ("a.b.shop.test", false),
        ("shop.test", false),
        ("127.0.0.1", false),
    ];
    for (name, is_public) in names {
        let seen = Handshake::with(first, name, "h2").await?;
        assert_eq!((seen.has(b"*.shop.test"), seen.asks), (is_public, !is_public), "{name}");
    }
    ensure!(Handshake::with(third, "localhost", "acme-tls/1").await.is_err());

    // This caller knows only the public CA, and has no certificate for host 3.
    process::set_variable("SSL_CERT_FILE", text(&public.join("client-ca.pem")));
    let by_name = async |port: u16, command: &str| {
        telegraft(&["--json", "--timeout", "20s", "--host", &format!("https://localhost:{port}"), command]).await
    };
    failed(&by_name(third.port(), "whoami").await?, 3, &["requires a client certificate"])?;
    until("a status by the public name", PATIENCE, async || {
        let status = by_name(first.port(), "status").await?;
        failed(&status, 1, &["host 3 is connected to the cluster, but cannot be checked"])?;
        ensure!(!status.stdout.contains("host 2 is connected") && !status.stdout.contains("be reached"), "{status:?}");
        Ok(())
    })
    .await?;

    let before = Handshake::with(first, "localhost", "h2").await?;
    certs(&public, &["renew", "--valid-for", "15m"]).await?.json()?;
    site.wait_for_status(1, "host 1: the public certificate").await?;
    let renewed = Handshake::with(first, "localhost", "h2").await?;
    ensure!(renewed != before);
    let intact = fs::read(&cert)?;
    fs::write(&cert, "")?;
    site.wait_for_status(1, "the client port keeps its old certificates").await?;
    ensure!(Handshake::with(first, "localhost", "h2").await? == renewed);

    site.cluster.kill(3)?;
    let is_missed = async || failed(&by_name(first.port(), "status").await?, 1, &["cannot be reached"]);
    until("a dead host in the status", PATIENCE, is_missed).await?;
    site.configure(3, 3, &keys)?;
    fs::write(&cert, intact)?;
    site.cluster.host_mut(3)?.start()?;
    until("all hosts by the public name", PATIENCE, async || by_name(first.port(), "status").await?.json()).await?;
    site.cluster.passed()
}
