//! Client certificates as credentials: the roles of their common names.

use anyhow::{Result, ensure};

use super::site::{Site, certs, failed, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_has_the_roles_that_were_granted_to_its_name() -> Result<()> {
    let mut site = Site::prepare(1).await?;
    site.configure(1, 1, "[access]\nrequired = true\nadmin_certificates = [\"alice\"]")?;
    site.create().await?;
    certs(&site.certs, &["create", "--for-client", "bob"]).await?.json()?;
    let bob = site.certs.join("clients/bob/client");
    let ca = site.client_ca();
    let list = ["machine", "list"];
    failed(&site.bare(1, &["machine", "list", "--ca", text(&ca)]).await?, 1, &["UNAUTHENTICATED"])?;
    failed(&site.ask_as(&bob, 1, &list).await?, 1, &["PERMISSION_DENIED"])?;
    site.ask(1, &["grant", "set", "bob", "--role", "operator"]).await?.json()?;
    site.ask_as(&bob, 1, &list).await?.json()?;
    let me = site.ask_as(&bob, 1, &["whoami"]).await?.json()?;
    ensure!(me["principal"] == "bob" && me["proof"] == "certificate", "{me}");
    site.ask(1, &["grant", "remove", "bob"]).await?.json()?;
    failed(&site.ask_as(&bob, 1, &list).await?, 1, &["PERMISSION_DENIED"])?;
    site.cluster.passed()
}
