//! The client port and the HTTP port: what they accept, what a refused client is told, and changes of their files.

use std::{
    fs,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, ensure};
use telegraft_proto::v1::{GetStatus, cluster_client::ClusterClient};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::telegraft,
    http,
    polling::{PATIENCE, until},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::site::{Site, certs, channel, failed, text};

const LIST: [&str; 2] = ["machine", "list"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_is_refused_is_told_why() -> Result<()> {
    let mut site = Site::beside(Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?).await?;
    let ca = site.client_ca();
    let at = site.cluster.host(1)?.addresses();
    let other = site.cluster.folder()?.join("other");
    certs(&other, &["create"]).await?.json()?;
    certs(&site.certs, &["create", "--for-client", "brief", "--valid-for", "1s"]).await?.json()?;
    failed(&site.ask(1, &LIST).await?, 3, &["does not use TLS", "leave out --ca"])?;

    site.configure(1, 1, "")?;
    site.restart(1)?;
    site.wait_until_healthy().await?;
    site.bare(1, &["status", "--ca", text(&ca)]).await.map(|ran| failed(&ran, 0, &[]))??;
    failed(&site.bare(1, &LIST).await?, 3, &["accepts only TLS", "--ca FILE"])?;
    let page = http::get(at.http, "/metrics").await?;
    ensure!(page.status == 400 && page.body.contains("accepts only TLS"), "{page:?}");
    failed(&site.bare(1, &["status", "--ca", text(&other.join("client-ca.pem"))]).await?, 3, &["an unknown CA"])?;
    let by_name =
        telegraft(&["status", "--ca", text(&ca), "--host", &format!("localhost:{}", at.client.port())]).await?;
    failed(&by_name, 3, &["is not for localhost, but for 127.0.0.1"])?;
    failed(&site.bare(1, &["status", "--ca", "missing.pem"]).await?, 2, &["missing.pem cannot be read"])?;
    for protocol in ["h2", "http/1.1"] {
        let stream = site.connect(at.client, protocol).await?;
        ensure!(stream.get_ref().1.alpn_protocol() == Some(protocol.as_bytes()), "{protocol} is not offered");
    }
    let mut web = site.connect(at.client, "http/1.1").await?;
    let call = "POST /telegraft.v1.Cluster/Status HTTP/1.1\r\nHost: host\r\nContent-Type: application/json\r\n\
                Content-Length: 2\r\nConnection: close\r\n\r\n{}";
    web.write_all(call.as_bytes()).await?;
    let mut answer = String::new();
    tokio::time::timeout(PATIENCE, web.read_to_string(&mut answer)).await??;
    ensure!(answer.starts_with("HTTP/1.1 200") && answer.contains("clusterId"), "{answer}");
    // A certificate is optional, but one that is presented must be valid.
    for (stem, why) in [
        (other.join("clients/admin/client"), "does not know the CA"),
        (site.of_host(1).join("peer"), "does not know the CA"),
        (site.of_host(1).join("server"), "clientAuth"),
    ] {
        failed(&site.ask_as(&stem, 1, &LIST).await?, 3, &[why])?;
    }
    let brief = site.certs.join("clients/brief/client");
    until("the expiry", PATIENCE, async || failed(&site.ask_as(&brief, 1, &LIST).await?, 3, &["has expired"])).await?;
    ensure!(site.metric(1, "handshakes_failed_total", "client").await? >= 7);

    site.configure(1, 1, "require_client_cert = true")?;
    site.restart(1)?;
    site.wait_until_healthy().await?;
    failed(&site.bare(1, &["status", "--ca", text(&ca)]).await?, 3, &["requires a client certificate", "--cert FILE"])?;
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_handshakes_keep_no_client_out_and_end() -> Result<()> {
    const CONNECTIONS_MAX: usize = 16;
    let mut site = Site::prepare(1).await?;
    site.configure(1, 1, &format!("[requests]\nconnections_max = {CONNECTIONS_MAX}"))?;
    // This host belongs to no cluster, and uses TLS all the same.
    site.cluster.host_mut(1)?.start()?;
    site.wait_for_status(1, "belongs to no cluster yet").await?;
    let page = site.https(1, "/readyz").await?;
    ensure!(page.starts_with("HTTP/1.1 503") && page.contains("no cluster"), "{page}");

    let mut stalled = Vec::new();
    for _ in 0..CONNECTIONS_MAX * 4 {
        let mut socket = TcpStream::connect(site.cluster.host(1)?.addresses().client).await?;
        // The head of a record of the handshake, whose 200 bytes never come. The host may have closed already.
        let _ = socket.write_all(&[22, 3, 1, 0, 200]).await;
        stalled.push(socket);
    }
    failed(&site.ask(1, &["status"]).await?, 1, &["belongs to no cluster yet"])?;
    for mut socket in stalled {
        let read = tokio::time::timeout(PATIENCE, socket.read(&mut [0])).await?;
        ensure!(!matches!(read, Ok(1)), "the host has answered half a record");
    }
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_files_take_effect_without_a_restart_unless_they_are_broken() -> Result<()> {
    let site = Site::start(1).await?;
    let own = site.of_host(1);
    let old = site.certs.join("old");
    let left = async |port| {
        let expiry =
            UNIX_EPOCH + Duration::from_secs(site.metric(1, "certificate_expiry_timestamp_seconds", port).await?);
        anyhow::Ok(expiry.duration_since(SystemTime::now())?.as_secs())
    };
    ensure!(left("client").await? > 364 * 86_400 && !site.ask(1, &["status"]).await?.stdout.contains("expires"));

    // A fresh certificate is not about to expire, however short its life is.
    fs::rename(&own, &old)?;
    certs(&site.certs, &["create", "--for-host", "host-1=127.0.0.1", "--valid-for", "6d"]).await?.json()?;
    until("the certificate of six days", PATIENCE, async || {
        ensure!(left("client").await? <= 6 * 86_400);
        Ok(())
    })
    .await?;
    ensure!(site.metric(1, "certificates_expiring", "client").await? == 0);

    fs::remove_dir_all(&own)?;
    certs(&site.certs, &["create", "--for-host", "host-1=127.0.0.1", "--valid-for", "10m"]).await?.json()?;
    for port in ["client", "peer", "http"] {
        site.wait_for_status(1, &format!("the certificate of the {port} port expires in")).await?;
        ensure!(left(port).await? <= 600);
        ensure!(site.metric(1, "certificates_expiring", port).await? == 1);
        site.cluster.host(1)?.until_logged(&format!("the certificate of the {port} port expires in")).await?;
    }

    fs::copy(old.join("server.key"), own.join("server.key"))?;
    for file in ["peer.pem", "peer.key"] {
        fs::copy(site.of_host(2).join(file), own.join(file))?;
    }
    site.wait_for_status(1, "server.key is not the key of the certificate").await?;
    site.wait_for_status(1, "the other hosts know this one as `host-1`").await?;
    ensure!(site.metric(1, "files_broken", "client").await? == 1 && left("client").await? <= 600);
    site.cluster.host(1)?.until_logged("keeps its old certificates").await?;
    ensure!(site.cluster.host(1)?.output()?.matches("the peer port expires in").count() == 1, "it is repeated");

    for file in ["server.pem", "peer.pem", "peer.key"] {
        fs::copy(old.join(file), own.join(file))?;
    }
    until("the end of the alarms", PATIENCE, async || {
        let status = site.ask(1, &["status"]).await?;
        ensure!(!status.stdout.contains("certificate"), "{status:?}");
        Ok(())
    })
    .await?;
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_client_loses_its_open_connection() -> Result<()> {
    let site = Site::start(1).await?;
    certs(&site.certs, &["create", "--for-client", "bob", "--for-client", "eve"]).await?.json()?;
    let stem = |name: &str| site.certs.join(format!("clients/{name}/client"));
    let address = site.cluster.host(1)?.addresses().client;
    let mut bob = ClusterClient::new(channel(address, &site.client_ca(), Some(&stem("bob")))?);
    bob.status(GetStatus::default()).await?;
    for name in ["bob", "eve"] {
        certs(&site.certs, &["revoke", text(&stem(name).with_extension("pem"))]).await?.json()?;
    }
    until("the end of the connection", PATIENCE, async || {
        ensure!(bob.status(GetStatus::default()).await.is_err(), "it is still served");
        failed(&site.ask_as(&stem("eve"), 1, &LIST).await?, 3, &["was revoked"])
    })
    .await?;
    failed(&site.ask_as(&stem("bob"), 1, &LIST).await?, 3, &["was revoked"])?;
    site.ask(1, &LIST).await?.json()?;
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_warns_of_a_certificate_first_and_fails_shortly_before_its_expiry() -> Result<()> {
    let site = Site::start(1).await?;
    // A certificate is valid from an hour before its creation, so the warning begins about 17 minutes before its end.
    for (valid_for, code) in [("15m", 0), ("3m", 1)] {
        fs::remove_dir_all(site.of_host(1))?;
        certs(&site.certs, &["create", "--for-host", "host-1=127.0.0.1", "--valid-for", valid_for]).await?.json()?;
        until(valid_for, PATIENCE, async || {
            failed(&site.ask(1, &["status"]).await?, code, &["the certificate of the client port expires in"])
        })
        .await?;
    }
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_whose_certificate_has_expired_runs_and_clients_say_so() -> Result<()> {
    let mut site = Site::prepare(1).await?;
    certs(&site.certs, &["create", "--for-host", "host-5=127.0.0.1", "--valid-for", "1s"]).await?.json()?;
    site.configure(1, 5, "")?;
    site.cluster.host_mut(1)?.start()?;
    until("the expiry", PATIENCE, async || failed(&site.ask(1, &LIST).await?, 3, &["its certificate expired at"]))
        .await?;
    site.restart(1)?;
    until("a start", PATIENCE, async || failed(&site.ask(1, &LIST).await?, 3, &["its certificate expired at"])).await?;
    site.cluster.host(1)?.until_logged("the certificate of the peer port expired at").await?;
    site.cluster.passed()
}
