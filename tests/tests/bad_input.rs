//! Whole-cluster tests of invalid input: a host answers it with an error or closes the connection,
//! and keeps serving other clients.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use telegraft_proto::{
    internal::{ForwardRequest, RaftFrame, RaftFrames, RaftMessage, peer_client::PeerClient},
    v1::{Consistency, ReadCall, WriteCall},
};
use telegraft_tests::{
    chat,
    client::{HostClient, may_try_again, reason},
    cluster::Cluster,
    ports::Addresses,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tonic::{Code, Request, Status};

const WITHIN: Duration = Duration::from_secs(10);

/// Checks that all hosts are running and serve, and that their states are equal.
async fn check_cluster(cluster: &mut Cluster, user: &chat::Member) -> Result<()> {
    ensure!(cluster.live().len() == 3, "a host has ended");
    for first in 0..3 {
        chat::send(cluster.clients(), first, user, "still serving?").await?;
    }
    cluster.wait_for_agreement().await?;
    Ok(())
}

/// Repeats a write until its error is not transient.
async fn final_error(host: &HostClient, call: &WriteCall) -> Result<Status> {
    telegraft_tests::polling::until("an error", WITHIN, async || match host.request(call.clone(), WITHIN).await {
        Ok(reply) => Ok(Err(anyhow::anyhow!("accepted at index {}", reply.index))),
        Err(status) if may_try_again(&status) => Err(status.into()),
        Err(status) => Ok(Ok(status)),
    })
    .await?
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_call_is_refused_with_its_reason_on_every_host() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let good = WriteCall {
        method: chat::SEND_MESSAGE.to_owned(),
        payload: chat::message(&alice, "hello").encode_to_vec().into(),
        ..Default::default()
    };
    let malformed = WriteCall { payload: vec![0xff; 40].into(), ..good.clone() };
    let unknown_method = WriteCall { method: "chat.v1.Chat/Shout".to_owned(), ..good.clone() };
    let no_method = WriteCall { method: String::new(), ..good.clone() };
    let odd_method = WriteCall { method: "/\u{0}../../etc/passwd".to_owned(), ..good.clone() };
    let long_method = WriteCall { method: "m".repeat(100_000), ..good.clone() };
    let unknown_machine = WriteCall { machine: "elsewhere".to_owned(), ..good.clone() };
    let long_client = WriteCall { client_id: "c".repeat(65), request_id: 1, ..good.clone() };
    let oversize = WriteCall { payload: vec![b'x'; (2 << 20) + 1].into(), ..good.clone() };
    // Far above the limit, the transport refuses the message before the host reads it.
    let flood = WriteCall { payload: vec![b'x'; 32 << 20].into(), ..good.clone() };
    let wrong_text = WriteCall { payload: vec![0x0a, 0x02, 0xff, 0xfe].into(), ..good.clone() };
    let cases = [
        ("a malformed payload", malformed, &[Code::InvalidArgument][..]),
        ("text that is not UTF-8", wrong_text, &[Code::InvalidArgument]),
        ("an unknown method", unknown_method, &[Code::Unimplemented]),
        ("no method", no_method, &[Code::InvalidArgument, Code::Unimplemented]),
        ("an odd method", odd_method, &[Code::InvalidArgument, Code::Unimplemented]),
        ("a long method", long_method, &[Code::InvalidArgument, Code::Unimplemented]),
        ("an unknown machine", unknown_machine, &[Code::NotFound, Code::InvalidArgument]),
        ("a long client id", long_client, &[Code::InvalidArgument]),
        ("a payload too large", oversize, &[Code::ResourceExhausted]),
        ("far too large a payload", flood, &[Code::ResourceExhausted]),
    ];
    for (what, call, codes) in &cases {
        for (host, id) in cluster.clients().iter().zip(cluster.ids()) {
            let status = final_error(host, call).await.with_context(|| format!("{what}, host {id}"))?;
            ensure!(codes.contains(&status.code()) && !status.message().is_empty(), "{what}, host {id}: {status:?}");
        }
    }
    for (what, call, codes) in &cases {
        if what.contains("client") || what.contains("large") {
            continue;
        }
        let read = ReadCall {
            machine: call.machine.clone(),
            // A method that reads checks the payload.
            method: if call.method == chat::SEND_MESSAGE { chat::GET_MESSAGES.to_owned() } else { call.method.clone() },
            payload: call.payload.clone(),
            consistency: Consistency::Local.into(),
            ..ReadCall::default()
        };
        let status = match cluster.client(2)?.query(read, WITHIN).await {
            Ok(_) if what.contains("machine") => bail!("{what} was accepted"),
            Ok(reply) => bail!("{what} was accepted: {reply:?}"),
            Err(status) => status,
        };
        ensure!(codes.contains(&status.code()), "{what}, as a read: {status:?}");
    }
    let odd = ReadCall { method: chat::GET_MESSAGES.to_owned(), consistency: 99, ..Default::default() };
    let answer = cluster.client(1)?.query(odd, WITHIN).await;
    ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::InvalidArgument), "consistency 99: {answer:?}");
    check_cluster(&mut cluster, &alice).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_method_that_reads_cannot_write_and_one_that_writes_cannot_be_read() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let call = ReadCall {
        method: chat::SEND_MESSAGE.to_owned(),
        payload: chat::message(&alice, "written by a read").encode_to_vec().into(),
        ..Default::default()
    };
    for host in cluster.clients() {
        let Err(status) = host.query(call.clone(), WITHIN).await else { bail!("a read has written") };
        ensure!(!may_try_again(&status), "{status:?}");
    }
    let agreement = cluster.wait_for_agreement().await?;
    ensure!(chat::read_all(cluster.client(1)?, &alice.user, agreement.index).await?.is_empty());
    check_cluster(&mut cluster, &alice).await?;
    cluster.passed()
}

/// Bytes that are not valid HTTP/2: noise, only a preface, and a preface with a frame of absurd length.
fn garbage() -> Vec<Vec<u8>> {
    let noise = (0..65_536_u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 23) as u8).collect();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let absurd = [preface.as_slice(), &[0xff, 0xff, 0xff, 0x04, 0xff, 0xff, 0xff, 0xff, 0xff], &[0x41; 4096]].concat();
    let old = b"GET / HTTP/1.1\r\nHost: telegraft\r\n\r\n".to_vec();
    vec![noise, preface, absurd, old, vec![0; 1]]
}

async fn send_raw(bytes: &[u8], at: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect(at).await.with_context(|| format!("connecting to {at}"))?;
    // Ignore errors, because the host may close the connection at any time.
    let _ = stream.write_all(bytes).await;
    let mut answer = [0; 1024];
    let _ = tokio::time::timeout(Duration::from_millis(100), stream.read(&mut answer)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_any_port_does_not_affect_other_clients() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for id in cluster.ids() {
        let addresses = cluster.host(id)?.addresses();
        for port in [addresses.client, addresses.peer, addresses.http] {
            for bytes in garbage() {
                send_raw(&bytes, port).await?;
            }
        }
    }
    // Idle connections cost only their sockets.
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(TcpStream::connect(cluster.host(1)?.addresses().client).await?);
        silent.push(TcpStream::connect(cluster.host(1)?.addresses().peer).await?);
    }
    check_cluster(&mut cluster, &alice).await?;
    cluster.passed()
}

/// The host that opens a peer's stream, according to the stream's metadata. `None` means that the key is missing.
#[derive(Clone, Debug)]
struct Caller {
    cluster: Option<String>,
    from: Option<&'static str>,
    folder: Option<String>,
    addresses: Addresses,
}

/// The identity of host 3 in this cluster.
async fn third_host(cluster: &Cluster) -> Result<Caller> {
    let identity = std::fs::read_to_string(cluster.host(3)?.data_dir().join("identity"))?;
    let identity: serde_json::Value = serde_json::from_str(&identity)?;
    let folder = identity["folder_id"].as_str().context("no folder_id")?.to_owned();
    let id = cluster.client(1)?.status(false).await?.cluster_id;
    let addresses = cluster.host(3)?.addresses();
    Ok(Caller { cluster: Some(id), from: Some("3"), folder: Some(folder), addresses })
}

/// A request with the metadata of a peer's stream.
fn peer_request<T>(message: T, caller: &Caller) -> Result<Request<T>> {
    let mut request = Request::new(message);
    let Caller { cluster, from, folder, addresses } = caller;
    let client = addresses.client.to_string();
    let peer = addresses.peer.to_string();
    let pairs = [
        ("telegraft-cluster", cluster.as_deref()),
        ("telegraft-from", *from),
        ("telegraft-folder", folder.as_deref()),
        ("telegraft-client-address", Some(&*client)),
        ("telegraft-peer-address", Some(&*peer)),
        ("telegraft-directory", Some("0")),
        ("telegraft-timing", Some("raft.read=read-index")),
    ];
    for (key, value) in pairs {
        if let Some(value) = value {
            request.metadata_mut().insert(key, value.parse()?);
        }
    }
    Ok(request)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_peer_is_refused_on_the_peer_port() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let before = cluster.wait_for_leader().await?;
    // A vote request with a far higher term would depose the leader if it were accepted.
    let vote_request = RaftMessage { kind: 5, from: 3, to: 1, term: 1 << 40, ..Default::default() };
    let frame = RaftFrame { group: 1, messages: vec![vote_request] };
    let third = third_host(&cluster).await?;
    let unknown_peers = [
        ("another cluster", Caller { cluster: Some("0".repeat(32)), ..third.clone() }),
        ("a cluster by its name", Caller { cluster: Some("test".to_owned()), ..third.clone() }),
        ("no cluster", Caller { cluster: None, ..third.clone() }),
        ("host 3 with another data folder", Caller { folder: Some("0".repeat(32)), ..third.clone() }),
        ("host 3 without a data folder", Caller { folder: None, ..third.clone() }),
        ("no host", Caller { from: None, ..third.clone() }),
        ("a host that is not a number", Caller { from: Some("three"), ..third.clone() }),
        ("host 0", Caller { from: Some("0"), ..third }),
    ];
    for id in cluster.ids() {
        let peer = HostClient::new(cluster.host(id)?.addresses().peer);
        for (what, caller) in &unknown_peers {
            let frames = tokio_stream::iter(vec![RaftFrames { frames: vec![frame.clone()], ..Default::default() }]);
            let mut client = PeerClient::new(peer.channel());
            let raft = tokio::time::timeout(WITHIN, client.raft(peer_request(frames, caller)?)).await;
            let Err(status) = raft.with_context(|| format!("{what}: the stream stays open"))? else {
                bail!("{what} was accepted by host {id}");
            };
            let codes =
                [Code::PermissionDenied, Code::FailedPrecondition, Code::Unauthenticated, Code::InvalidArgument];
            ensure!(codes.contains(&status.code()), "{what}: {status:?}");
            let requests = tokio_stream::iter(vec![ForwardRequest { id: 1, group: 1, ..Default::default() }]);
            let forward = tokio::time::timeout(WITHIN, client.forward(peer_request(requests, caller)?)).await;
            ensure!(forward.with_context(|| format!("{what}: no answer"))?.is_err(), "{what} may forward to host {id}");
        }
    }
    let after = cluster.wait_for_leader().await?;
    ensure!(after.term < before.term + 100, "an unknown peer's term was accepted: {after:?}");
    check_cluster(&mut cluster, &alice).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_sends_nonsense_does_not_affect_clients() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    // These messages come from host 3 but are invalid: unknown kinds, other groups, wrong recipients, entries out of
    // order. Their terms are low, because a high term from a known peer is valid.
    let third = third_host(&cluster).await?;
    let nonsense: Vec<RaftFrames> = (0..200_u64)
        .map(|number| RaftFrame {
            group: number % 3,
            messages: vec![RaftMessage {
                kind: u32::try_from(number % 30).unwrap_or_default(),
                from: number % 5,
                to: number % 4,
                term: 0,
                index: u64::MAX - number,
                log_term: u64::MAX,
                commit: u64::MAX,
                context: vec![0xff; 64].into(),
                ..Default::default()
            }],
        })
        .map(|frame| RaftFrames { frames: vec![frame], ..Default::default() })
        .collect();
    for id in [1, 2] {
        let peer = HostClient::new(cluster.host(id)?.addresses().peer);
        let request = peer_request(tokio_stream::iter(nonsense.clone()), &third)?;
        // The host may refuse or ignore it.
        let _ = tokio::time::timeout(Duration::from_secs(2), PeerClient::new(peer.channel()).raft(request)).await;
        let requests = vec![
            ForwardRequest { id: 1, group: 1, timeout_ms: 500, command: vec![0xff; 100].into(), ..Default::default() },
            ForwardRequest { id: 1, group: 9, timeout_ms: u64::MAX, ..Default::default() },
            ForwardRequest::default(),
        ];
        let request = peer_request(tokio_stream::iter(requests), &third)?;
        let answers =
            tokio::time::timeout(Duration::from_secs(2), PeerClient::new(peer.channel()).forward(request)).await;
        if let Ok(Ok(answers)) = answers {
            let mut answers = answers.into_inner();
            while let Ok(Ok(Some(answer))) = tokio::time::timeout(Duration::from_secs(2), answers.message()).await {
                use telegraft_proto::internal::forward_reply::Outcome;
                ensure!(
                    matches!(answer.outcome, Some(Outcome::Failure(_))),
                    "an invalid command was carried out: {answer:?}"
                );
            }
        }
    }
    check_cluster(&mut cluster, &alice).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_leader_and_whether_the_write_was_applied() -> Result<()> {
    let cluster = Cluster::start_with_chat().await?;
    let call =
        WriteCall { machine: "elsewhere".to_owned(), method: chat::SEND_MESSAGE.to_owned(), ..Default::default() };
    for host in cluster.clients() {
        let status = final_error(host, &call).await?;
        let (reason, metadata) = reason(&status).with_context(|| format!("no ErrorInfo in {status:?}"))?;
        ensure!(reason.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_'), "{reason}");
        ensure!(metadata.get("applied").is_some_and(|applied| applied == "no"), "{metadata:?}");
        ensure!(metadata.contains_key("leader"), "{metadata:?}");
    }
    cluster.passed()
}
