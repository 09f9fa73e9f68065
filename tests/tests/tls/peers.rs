//! The peer port: strangers, hosts that claim to be another member, changes of members, and the move from plaintext.

use std::{fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_proto::{
    internal::{HostRecord, JoinRequest, RaftFrames, peer_client::PeerClient},
    v1::{GetStatus, cluster_client::ClusterClient},
};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};
use tokio::{net::TcpListener, time::timeout};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    },
};
use tonic::{Code, Request, Status, transport::Channel};

use super::site::{Site, certs, channel, failed, provider, text};

const TIMING: &str = "raft.read=read-index";

/// The content of a host's file `identity`. An attacker who was a member knows all of it.
fn identity(cluster: &Cluster, id: u64) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(cluster.host(id)?.data_dir().join("identity"))?)?)
}

/// A request with exactly the metadata of host 2, but for the id.
fn claiming<T>(cluster: &Cluster, id: u64, message: T) -> Result<Request<T>> {
    let known = identity(cluster, 2)?;
    let addresses = cluster.host(2)?.addresses();
    let mut request = Request::new(message);
    for (key, value) in [
        ("telegraft-cluster", known["member"]["cluster_id"].as_str().context("no cluster")?),
        ("telegraft-folder", known["folder_id"].as_str().context("no folder")?),
        ("telegraft-from", &id.to_string()),
        ("telegraft-client-address", &addresses.client.to_string()),
        ("telegraft-peer-address", &addresses.peer.to_string()),
        ("telegraft-directory", "0"),
        ("telegraft-timing", TIMING),
    ] {
        request.metadata_mut().insert(key, value.parse()?);
    }
    Ok(request)
}

/// Opens a stream of Raft messages as host `id`, sends an empty frame, and ends it.
async fn speak(cluster: &Cluster, channel: Channel, id: u64) -> Result<Result<(), Status>> {
    let request = claiming(cluster, id, tokio_stream::once(RaftFrames::default()))?;
    Ok(PeerClient::new(channel).raft(request).await.map(drop))
}

fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, why: &str) -> Result<()> {
    ensure!(answer.as_ref().is_err_and(|status| status.message().contains(why)), "not {why:?}: {answer:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_certificate_of_a_member_speaks_as_that_member() -> Result<()> {
    let mut site = Site::start(3).await?;
    let cluster = &site.cluster;
    let other = site.cluster.folder()?.join("other");
    certs(&other, &["create"]).await?.json()?;
    let target = cluster.host(1)?.addresses().peer;
    let ca = site.certs.join("peer-ca.pem");
    let with = |stem: &Path| channel(target, &ca, Some(stem));
    let of_host = |id| with(&site.of_host(id).join("peer"));
    speak(cluster, of_host(2)?, 2).await?.context("the true certificate with the same metadata")?;

    refused(speak(cluster, HostClient::new(target).channel(), 2).await?, "accepts only TLS")?;
    let strangers =
        [other.join("hosts/host-2/peer"), site.certs.join("clients/alice/client"), site.of_host(2).join("server")];
    for stranger in strangers.iter().map(|stem| with(stem)).chain([channel(target, &ca, None)]) {
        let answer = speak(cluster, stranger?, 2).await?;
        ensure!(answer.as_ref().is_err_and(|status| status.details().is_empty()), "it reached a service: {answer:?}");
    }
    for holder in [3, 4] {
        refused(speak(cluster, of_host(holder)?, 2).await?, "must have the name `host-2`")?;
        let relayed = ClusterClient::new(of_host(holder)?).status(claiming(cluster, 2, GetStatus::default())?).await;
        refused(relayed, "must have the name `host-2`")?;
    }
    refused(speak(cluster, of_host(3)?, 9).await?, "is that of host 3")?;

    // Host 3 tries to take over the record of host 2, and to get a second vote. What it says about its name does not
    // count.
    let stolen = identity(cluster, 2)?["folder_id"].as_str().context("no folder")?.to_owned();
    let of_host_2 = cluster.host(2)?.addresses().peer.to_string();
    let elsewhere = "127.0.0.1:2".to_owned();
    for (folder_id, peer_address, why) in [
        (stolen.clone(), of_host_2, "must have the name `host-2`"),
        (stolen, elsewhere.clone(), "host 2 has this data folder"),
        ("7".repeat(32), elsewhere, "is that of host 3"),
    ] {
        let client_address = "127.0.0.1:1".to_owned();
        let certificate_name = "host-2".to_owned();
        let host =
            HostRecord { folder_id, client_address, peer_address, certificate_name, level: 99, ..Default::default() };
        let request = JoinRequest { host: Some(host), timing: TIMING.to_owned(), ..JoinRequest::default() };
        let mut client = PeerClient::new(of_host(3)?);
        until("the refusal", PATIENCE, async || refused(client.join(request.clone()).await, why)).await?;
    }

    site.cluster.kill(3)?;
    only_host_3_is_called_as_host_3(&site).await?;

    site.configure(3, 4, "")?;
    site.cluster.host_mut(3)?.start()?;
    site.wait_for_status(3, "the certificate of host 3 must have the name `host-3`, not `host-4`").await?;
    site.cluster.passed()
}

/// The call with which a host that misses a member reports its own addresses. Any host may answer it.
const INTRODUCTION: &str = "/telegraft.internal.v1.Peer/Condition";
const RAFT: &str = "/telegraft.internal.v1.Peer/Raft";

/// Answers connections at the peer address of host 3, which is down, with the certificate of `host-{of}`, until
/// `enough` holds. Returns the path of the first call on each connection, or `None` where the caller closed it without
/// a call.
async fn calls_to_host_3(
    site: &Site,
    of: u64,
    enough: impl Fn(&[Option<String>]) -> bool,
) -> Result<Vec<Option<String>>> {
    let cert = CertificateDer::from_pem_file(site.of_host(of).join("peer.pem"))?;
    let key = PrivateKeyDer::from_pem_file(site.of_host(of).join("peer.key"))?;
    let config = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let acceptor = TlsAcceptor::from(Arc::new(config.with_no_client_auth().with_single_cert(vec![cert], key)?));
    let address = site.cluster.host(3)?.addresses().peer;
    // A process that another test is starting may hold the previous listener for a moment.
    let listener = until("the free address", PATIENCE, async || Ok(TcpListener::bind(address).await?)).await?;
    let mut calls = Vec::new();
    until("the callers", PATIENCE, async || {
        let stream = acceptor.accept(timeout(PATIENCE, listener.accept()).await??.0).await?;
        let mut connection = h2::server::handshake(stream).await?;
        // The caller may close without ending TLS, which is an error here.
        let call = timeout(PATIENCE, connection.accept()).await?.and_then(Result::ok);
        calls.push(call.map(|(request, _)| request.uri().path().to_owned()));
        ensure!(enough(&calls), "so far: {calls:?}");
        Ok(())
    })
    .await?;
    Ok(calls)
}

/// Checks that the certificate of host 2 gets nothing but introductions at the address of host 3, which is down.
async fn only_host_3_is_called_as_host_3(site: &Site) -> Result<()> {
    let has = |calls: &[Option<String>], path| calls.iter().flatten().any(|call| call == path);
    let calls = calls_to_host_3(site, 2, |calls| calls.len() >= 10 && has(calls, INTRODUCTION)).await?;
    ensure!(
        calls.contains(&None) && calls.iter().flatten().all(|call| call == INTRODUCTION),
        "a host has called host 2 at the address of host 3: {calls:?}"
    );
    calls_to_host_3(site, 3, |calls| has(calls, RAFT)).await.context("the true certificate gets no call either")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_cannot_have_a_host_relay_calls_of_the_peers_service() -> Result<()> {
    let cluster = Cluster::start().await?;
    // The two hosts without a replica relay this machine's calls to a peer port, with their own identity.
    at(cluster.client(1)?, &["machine", "create", "single", "--replicas", "1", "--json"]).await?.json()?;
    for client in cluster.clients() {
        until("the machine", PATIENCE, async || {
            at(client, &["machine", "limits", "--machine", "single", "--json"]).await?.json()
        })
        .await?;
        let mut request = Request::new(tokio_stream::once(RaftFrames::default()));
        request.metadata_mut().insert("telegraft-machine", "single".parse()?);
        let answer = PeerClient::new(client.channel()).raft(request).await;
        let is_refused = |status: &Status| matches!(status.code(), Code::Unimplemented | Code::FailedPrecondition);
        ensure!(answer.as_ref().is_err_and(is_refused), "a client has sent Raft messages: {answer:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_move_and_are_replaced_with_their_certificates() -> Result<()> {
    let mut site = Site::start(3).await?;
    site.ask(1, &["machine", "create", "single", "--replicas", "1"]).await?.json()?;
    (1..=3).try_for_each(|id| site.cluster.kill(id))?;
    site.cluster.move_all()?;
    (1..=3).try_for_each(|id| site.cluster.host_mut(id)?.start())?;
    site.wait_until_healthy().await?;
    for id in 1..=3 {
        // Two of the hosts relay this call.
        until("an answer", PATIENCE, async || {
            site.ask(id, &["machine", "limits", "--machine", "single"]).await?.json()
        })
        .await?;
    }
    until("the drop", PATIENCE, async || site.ask(1, &["machine", "drop", "single", "--yes"]).await?.json()).await?;

    // Host 3 loses its data, and comes back with the same certificate.
    site.cluster.kill(3)?;
    site.cluster.host(3)?.wipe()?;
    site.cluster.host_mut(3)?.start()?;
    site.wait_for_status(3, "telegraft cluster replace 3").await?;
    until("the replacement", PATIENCE, async || site.ask(1, &["cluster", "replace", "3"]).await?.json()).await?;
    site.wait_until_healthy().await?;
    let hosts = site.hosts().await?;
    ensure!(hosts[2]["host_id"] == 4 && hosts[2]["certificate_name"] == "host-3", "{hosts:?}");

    // The host keeps its old file, so only the others know that its certificate is revoked.
    let kept = site.of_host(3).join("peer-ca.pem");
    fs::write(&kept, fs::read_to_string(&kept)? + "\n")?;
    certs(&site.certs, &["revoke", text(&site.of_host(3).join("peer.pem"))]).await?.json()?;
    site.wait_for_status(3, "the certificate was revoked").await?;
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_an_empty_disk_takes_its_place_by_its_certificate() -> Result<()> {
    let tables = Plan::default().tables + "[heal]\nafter = \"1s\"\n";
    let mut site = Site::beside(Cluster::prepare(Plan { tables, ..Plan::default() }).await?).await?;
    (1..=3).try_for_each(|id| site.configure(id, id, ""))?;
    site.create().await?;
    // The first host of a cluster often knows no others.
    let config = site.cluster.host(1)?.config();
    let text = fs::read_to_string(&config)?.replace("host_id = 1\n", "\n");
    let without_hosts: Vec<&str> = text.split("\n\n").filter(|table| !table.contains("[[hosts]]")).collect();
    fs::write(config, without_hosts.join("\n\n"))?;
    for (id, successor) in [(3, 4), (1, 5)] {
        site.cluster.kill(id)?;
        site.cluster.host(id)?.wipe()?;
        site.cluster.host_mut(id)?.start()?;
        site.wait_until_healthy().await?;
        let hosts = site.hosts().await?;
        ensure!(hosts[2]["host_id"] == successor && hosts[2]["certificate_name"] == format!("host-{id}"), "{hosts:?}");
    }
    let audit = site.ask(2, &["audit"]).await?;
    ensure!(audit.stdout.matches("an empty data folder").count() == 2, "{audit:?}");
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_from_plaintext_to_tls_one_host_at_a_time() -> Result<()> {
    let mut site = Site::beside(Cluster::start().await?).await?;
    let steps = [
        "peer.plaintext = \"send\"\nclient.plaintext = \"accept\"",
        "peer.plaintext = \"accept\"\nclient.plaintext = \"accept\"",
        "",
    ];
    for (step, keys) in steps.into_iter().enumerate() {
        for id in 1..=3 {
            site.configure(id, id, keys)?;
            site.restart(id)?;
            // Every host must have streams from both others, whichever step they are at.
            for asked in 1..=3 {
                until("all hosts to be connected", PATIENCE, async || {
                    let list = ["cluster", "hosts", "--json"];
                    let ran =
                        if step < 2 { site.bare(asked, &list).await? } else { site.ask(asked, &list[..2]).await? };
                    let hosts = ran.json()?["hosts"].as_array().cloned().unwrap_or_default();
                    ensure!(hosts.len() == 3 && hosts.iter().all(|host| host["connected"] == true), "{hosts:?}");
                    Ok(())
                })
                .await?;
            }
        }
        if step == 0 {
            site.wait_for_status(1, "the peer port also accepts connections without TLS").await?;
            ensure!(site.metric(1, "plaintext_connections_total", "peer").await? > 0);
        }
    }
    site.wait_until_healthy().await?;
    let names: Vec<Value> = site.hosts().await?.iter().map(|host| host["certificate_name"].clone()).collect();
    ensure!(names == ["host-1", "host-2", "host-3"], "{names:?}");
    failed(&site.bare(1, &["status"]).await?, 3, &["accepts only TLS"])?;
    site.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_connects_and_commits_although_a_round_trip_takes_five_seconds() -> Result<()> {
    let mut site = Site::beside(Cluster::prepare(Plan { network: true, ..Plan::default() }).await?).await?;
    (1..=3).try_for_each(|id| site.configure(id, id, "client.plaintext = \"accept\""))?;
    site.create().await?;
    site.cluster.install(telegraft_modules::KV).await?;

    site.cluster.network()?.make_distant(Duration::from_millis(2_500));
    site.cluster.kill(3)?;
    // No connection from the time of the fast links is left.
    site.restart(2)?;
    let put = ["call", "kv.v1.Kv/Put", r#"{"key":"color","value":"cmVk"}"#, "--timeout", "30s", "--json"];
    // One of these hosts leads, and the other one forwards its write.
    for id in [1, 2] {
        until("a write", 6 * PATIENCE, async || at(site.cluster.client(id)?, &put).await?.json()).await?;
    }

    // Host 3 may stop, since it is down. The check needs a linearizable read of the directory.
    let may_stop = ["status", "--may-stop", "3", "--timeout", "60s", "--json"];
    for id in [1, 2] {
        until("the permission to stop", 6 * PATIENCE, async || {
            let answer = at(site.cluster.client(id)?, &may_stop).await?.json()?;
            ensure!(answer["may_stop"] == true, "{answer}");
            Ok(())
        })
        .await?;
    }
    site.cluster.passed()
}
