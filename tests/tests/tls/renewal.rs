//! `telegraft certs renew`.

use std::fs;

use anyhow::{Result, ensure};
use telegraft_tests::polling::{PATIENCE, until};

use super::site::{Site, certs, failed, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_renews_the_certificates_of_running_hosts() -> Result<()> {
    let mut site = Site::prepare(3).await?;
    certs(&site.certs, &["renew", "--valid-for", "15m"]).await?.json()?;
    site.create().await?;
    site.wait_for_status(1, "telegraft certs renew").await?;

    // The operator's folder, which no host reads.
    let own = site.cluster.folder()?.join("own");
    ensure!(std::process::Command::new("cp").arg("-a").args([&site.certs, &own]).status()?.success());
    let deliver = format!("cp $FILES '{}'/hosts/$NAME", site.certs.display());
    certs(&own, &["renew", "--deliver", &deliver]).await?.json()?;
    until("the end of all warnings", PATIENCE, async || {
        let status = site.ask(1, &["status"]).await?.json()?.to_string();
        ensure!(!status.contains("docs/operating/tls.md"), "{status}");
        Ok(())
    })
    .await?;
    // Only a new connection shows that the hosts accept each other's new certificates.
    site.restart(3)?;
    site.wait_until_healthy().await?;

    let [earlier, renewed] = [&site.certs, &own].map(|folder| folder.join("clients/alice/client"));
    site.ask_as(&renewed, 1, &["whoami"]).await?.json()?;
    certs(&own, &["revoke", text(&renewed.with_extension("pem"))]).await?.json()?;
    fs::copy(own.join("client-ca.pem"), site.of_host(1).join("client-ca.pem"))?;
    for stem in [renewed, earlier] {
        let is_refused = async || failed(&site.ask_as(&stem, 1, &["whoami"]).await?, 3, &["was revoked"]);
        until("the revocation of all certificates of the key", PATIENCE, is_refused).await?;
    }
    site.cluster.passed()
}

#[tokio::test]
async fn a_renewal_leaves_out_what_is_revoked_or_foreign_and_names_a_failed_delivery() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [root, other] = ["certs", "other"].map(|name| folder.path().join(name));
    certs(&root, &["create"]).await?.json()?;
    certs(&other, &["create"]).await?.json()?;
    let foreign = "hosts/host-2/server.pem";
    let revoked = "clients/admin/client.pem";
    let usual = "hosts/host-1/peer.pem";
    let read = |file: &str| fs::read_to_string(root.join(file));
    fs::copy(other.join(foreign), root.join(foreign))?;
    certs(&root, &["revoke", text(&root.join(revoked))]).await?.json()?;
    let before = [read(foreign)?, read(revoked)?, read(usual)?];
    for name in ["admin", "nobody"] {
        failed(&certs(&root, &["renew", "host-1", name]).await?, 2, &[name, "nothing was renewed"])?;
    }
    ensure!(read(usual)? == before[2]);

    let deliver = "test $NAME != host-1 && echo $NAME $FILES >>../../delivered";
    failed(&certs(&root, &["renew", "--deliver", deliver]).await?, 1, &["not delivered", "host-1"])?;
    assert_eq!(read("delivered")?, "host-2 peer.pem\nhost-3 server.pem peer.pem\n");
    ensure!(read(foreign)? == before[0] && read(revoked)? == before[1] && read(usual)? != before[2]);
    let longest = certs(&root, &["renew", "--valid-for", "3653d"]).await?.json()?;
    ensure!(longest["renewed"][0]["expires_with_ca"] == true, "{longest}");
    ensure!(longest["left_out"][0]["reason"] == "it is revoked", "{longest}");
    Ok(())
}
