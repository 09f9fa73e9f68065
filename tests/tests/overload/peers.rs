//! A process that claims to be a host of the cluster, and sends what no host sends.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use telegraft_proto::internal::{
    Call, Checkpoint, Command, ConfState, DigestReport, ForwardRequest, ModuleChunk, RaftEntry, RaftFrame, RaftFrames,
    RaftMessage, RaftSnapshot, RelayedWrite, SetEngine, SnapshotInfo, command::Body, forward_reply::Outcome,
    peer_client::PeerClient,
};
use telegraft_tests::{
    client::HostClient,
    cluster::Cluster,
    polling::{PATIENCE, until},
    probe::{self, PROBE, RUN},
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};
use tonic::{Code, Request, Status, transport::Channel};

use super::{cluster_with, until_refused};

/// Kinds of Raft messages, and groups, by their numbers.
const PROPOSE: u32 = 1;
const VOTE: u32 = 4;
const SNAPSHOT: u32 = 8;
const HEARTBEAT: u32 = 9;
const DIRECTORY: u64 = 0;
const MAIN: u64 = 1;

/// A connection to the peer port of host `to`, and a request with the identity of host `from`.
async fn impostor<T>(cluster: &Cluster, from: u64, to: u64, message: T) -> Result<(PeerClient<Channel>, Request<T>)> {
    let identity = std::fs::read_to_string(cluster.host(from)?.data_dir().join("identity"))?;
    let identity: serde_json::Value = serde_json::from_str(&identity)?;
    let addresses = cluster.host(from)?.addresses();
    let mut request = Request::new(message);
    for (key, value) in [
        ("telegraft-cluster", cluster.client(to)?.status(false).await?.cluster_id),
        ("telegraft-from", from.to_string()),
        ("telegraft-folder", identity["folder_id"].as_str().context("no folder_id")?.to_owned()),
        ("telegraft-client-address", addresses.client.to_string()),
        ("telegraft-peer-address", addresses.peer.to_string()),
        ("telegraft-directory", "0".to_owned()),
        ("telegraft-timing", "raft.read=read-index".to_owned()),
    ] {
        request.metadata_mut().insert(key, value.parse()?);
    }
    Ok((PeerClient::new(HostClient::new(cluster.host(to)?.addresses().peer).channel()), request))
}

/// Sends a Raft message in the name of host 3.
async fn forge(cluster: &Cluster, to: u64, group: u64, message: RaftMessage) -> Result<()> {
    let frame = RaftFrame { group, messages: vec![RaftMessage { from: 3, to, ..message }] };
    let frames = tokio_stream::iter([RaftFrames { frames: vec![frame], ..RaftFrames::default() }]);
    let (mut peer, request) = impostor(cluster, 3, to, frames).await?;
    peer.raft(request).await?;
    Ok(())
}

/// Announces messages that are one byte too large, and checks that host 1 refuses them without waiting for them.
async fn send_oversized(cluster: &Cluster) -> Result<()> {
    let address = cluster.host(1)?.addresses().peer;
    let identity = impostor(cluster, 3, 1, ()).await?.1.into_parts().0.into_headers();
    let (sender, connection) = h2::client::handshake(TcpStream::connect(address).await?).await?;
    tokio::spawn(connection);
    for (method, mebibytes) in [("Raft", 256_u32), ("Forward", 65), ("Read", 65), ("Members", 4)] {
        let head = http::Request::post(format!("http://{address}/telegraft.internal.v1.Peer/{method}"));
        let mut head = head.header("content-type", "application/grpc").body(())?;
        head.headers_mut().extend(identity.clone());
        let (response, mut stream) = sender.clone().ready().await?.send_request(head, false)?;
        stream.send_data([&[0], &((mebibytes << 20) + 1).to_be_bytes()[..]].concat().into(), false)?;
        let (head, mut body) = timeout(PATIENCE, response).await??.into_parts();
        let end = if head.headers.contains_key("grpc-status") {
            head.headers
        } else {
            timeout(PATIENCE, body.trailers()).await??.context("no trailers")?
        };
        let status = Status::from_header_map(&end).context("no status")?;
        let says_why = status.message().contains(&format!("more than {mebibytes}MiB"));
        ensure!(status.code() == Code::InvalidArgument && says_why, "{method}: {status:?}");
    }
    until_refused(cluster, 1, "peer_message", 4).await
}

/// Checks that all hosts run, take writes, and have the same state.
async fn still_serves(cluster: &mut Cluster) -> Result<()> {
    ensure!(cluster.live().len() == 3, "a host has ended");
    for host in cluster.clients() {
        until("a write", PATIENCE, async || Ok(probe::write(host, RUN, "INSERT INTO t(v) VALUES ('')").await?)).await?;
    }
    cluster.wait_for_agreement().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_that_fill_the_peer_port_keep_no_host_out() -> Result<()> {
    let mut cluster = cluster_with(3, "", &PROBE.build()?).await?;
    cluster.kill(2)?;
    cluster.kill(3)?;
    // A few more than the port's 512 connections. Each begins HTTP/2, and makes no call.
    let mut silent = Vec::new();
    for _ in 0..520 {
        let mut socket = TcpStream::connect(cluster.host(1)?.addresses().peer).await?;
        // A host that refuses the connection has closed it already.
        let _ = socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        silent.push(socket);
    }

    // A write needs both hosts.
    cluster.host_mut(2)?.start()?;
    let host = cluster.client(2)?;
    until("a write", PATIENCE, async || Ok(probe::write(host, RUN, "INSERT INTO t(v) VALUES ('')").await?)).await?;
    until_refused(&cluster, 1, "handshake", 8).await?;
    drop(silent);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn elections_continue_after_any_forged_term_also_with_a_host_that_was_away() -> Result<()> {
    let mut cluster = cluster_with(3, "", &PROBE.build()?).await?;
    cluster.kill(3)?;
    // The highest term that the core accepts. With this context, a host votes although it hears from a leader.
    let vote = RaftMessage { kind: VOTE, term: u64::MAX / 4, context: "transfer".into(), ..Default::default() };
    for to in [1, 2] {
        forge(&cluster, to, MAIN, vote.clone()).await?;
        forge(&cluster, to, MAIN, RaftMessage { kind: HEARTBEAT, ..vote.clone() }).await?;
        until_refused(&cluster, to, "peer_term", 2).await?;
    }
    ensure!(cluster.wait_for_leader().await?.term < 1_000_000);

    // About the highest term that a host accepts.
    let term = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())?;
    forge(&cluster, 1, MAIN, RaftMessage { kind: HEARTBEAT, term, ..Default::default() }).await?;
    until("a later election", PATIENCE, async || {
        ensure!(cluster.wait_for_leader().await?.term > term);
        Ok(())
    })
    .await?;
    cluster.start_host(3).await?;
    still_serves(&mut cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_snapshots_and_commands_are_refused_and_stop_no_host() -> Result<()> {
    let mut cluster = cluster_with(3, "", &PROBE.build()?).await?;
    let of_old_files =
        [&b"TGFILES1"[..], &SnapshotInfo { index: 1, term: 1, ..Default::default() }.encode_to_vec()].concat();
    let snapshots =
        [(MAIN, vec![0xff; 100]), (MAIN, of_old_files), (DIRECTORY, vec![0xff; 100]), (DIRECTORY, Vec::new())];
    for (group, data) in snapshots {
        let conf_state = Some(ConfState { voters: vec![1, 2, 3], ..ConfState::default() });
        let snapshot = Some(RaftSnapshot { index: 1_000_000, term: 9_000, conf_state, data: data.into() });
        forge(&cluster, 1, group, RaftMessage { kind: SNAPSHOT, term: 9_000, snapshot, ..Default::default() }).await?;
    }
    until_refused(&cluster, 1, "peer_snapshot", 4).await?;

    let encoded = |body| Bytes::from(Command { body, ..Command::default() }.encode_to_vec());
    let engine = encoded(Some(Body::SetEngine(SetEngine { engine: "of no host".into() })));
    let entries = vec![RaftEntry { data: engine.clone(), ..RaftEntry::default() }];
    for to in [1, 2] {
        forge(&cluster, to, MAIN, RaftMessage { kind: PROPOSE, entries: entries.clone(), ..Default::default() })
            .await?;
    }
    let call = |payload: Vec<u8>| encoded(Some(Body::Call(Call { payload: payload.into(), ..Call::default() })));
    let commands = [
        (MAIN, engine.clone()),
        (MAIN, encoded(None)),
        (MAIN, encoded(Some(Body::Checkpoint(Checkpoint { voters: 1, voter_ids: Vec::new() })))),
        (MAIN, encoded(Some(Body::DigestReport(DigestReport { host_id: 77, ..DigestReport::default() })))),
        (MAIN, call(vec![0; 2 << 20])),
        (MAIN, encoded(Some(Body::ModuleChunk(ModuleChunk { data: vec![0; 2 << 20].into(), ..Default::default() })))),
        (DIRECTORY, engine),
        // Field 1000, which no version has.
        (DIRECTORY, call(vec![0xc2, 0x3e, 0])),
    ];
    let requests =
        commands.map(|(group, command)| ForwardRequest { group, command, timeout_ms: 30_000, ..Default::default() });
    for to in cluster.ids() {
        let (mut peer, request) = impostor(&cluster, to % 3 + 1, to, tokio_stream::iter(requests.clone())).await?;
        let mut replies = peer.forward(request).await?.into_inner();
        for _ in &requests {
            let outcome = replies.message().await?.context("a reply is missing")?.outcome;
            let is_refused =
                matches!(&outcome, Some(Outcome::Failure(why)) if why.code == Code::InvalidArgument as i32);
            ensure!(is_refused, "host {to}: {outcome:?}");
        }
    }
    until_refused(&cluster, 1, "peer_command", requests.len() as u64 + 1).await?;
    send_oversized(&cluster).await?;
    still_serves(&mut cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_stream_takes_only_writes_for_a_leader_that_is_not_behind() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(telegraft_modules::KV).await?;
    let is_taken = async |cluster: &Cluster, to: u64, method: &str, directory_index| {
        let payload =
            telegraft_proto::kv::PutRequest { key: "key".into(), ..Default::default() }.encode_to_vec().into();
        let call = telegraft_proto::v1::WriteCall { method: method.to_owned(), payload, ..Default::default() };
        let write = RelayedWrite { call: call.encode_to_vec().into(), directory_index, ..Default::default() };
        let request = ForwardRequest { timeout_ms: 30_000, relayed: Some(write.into()), ..Default::default() };
        let (mut peer, request) = impostor(cluster, to % 3 + 1, to, tokio_stream::iter([request])).await?;
        match peer.forward(request).await?.into_inner().message().await?.and_then(|reply| reply.outcome) {
            Some(Outcome::Payload(_)) => Ok(true),
            Some(Outcome::Failure(why)) if why.not_leader => Ok(false),
            other => anyhow::bail!("{method}: {other:?}"),
        }
    };
    // The leader may change meanwhile.
    until("only the leader to take a write", PATIENCE, async || {
        let leader = cluster.wait_for_leader().await?.id;
        ensure!(is_taken(&cluster, leader, "kv.v1.Kv/Put", 0).await?);
        ensure!(!is_taken(&cluster, leader % 3 + 1, "kv.v1.Kv/Put", 0).await?);
        Ok(())
    })
    .await?;
    let refused =
        [("kv.v1.Kv/Get", 0), ("kv.v1.Kv/Other", 0), (telegraft_proto::ON_ALARM, 0), ("kv.v1.Kv/Put", u64::MAX)];
    for (method, directory_index) in refused {
        for to in cluster.ids() {
            ensure!(!is_taken(&cluster, to, method, directory_index).await?, "host {to} has taken {method}");
        }
    }
    cluster.passed()
}
