//! Tests `ClientStream`: the order and the failures of its calls, back-pressure, machines that change or are on other
//! hosts, and the ways in which it ends.

use telegraft_proto::{kv::GetReply, v1::stream_call::Call};
use telegraft_tests::stream::{self, CallStream};

use super::*;

fn put(machine: &str, bytes: usize, request_id: u64) -> Call {
    stream::write(machine, "kv.v1.Kv/Put", &PutRequest { key: "k".into(), value: vec![7; bytes].into() }, request_id)
}

fn get(machine: &str, min_index: u64) -> Call {
    let payload = GetRequest { key: "k".into() }.encode_to_vec().into();
    let consistency = Consistency::AtLeast.into();
    Call::Read(ReadCall {
        machine: machine.into(),
        method: "kv.v1.Kv/Get".into(),
        payload,
        consistency,
        min_index,
        ..ReadCall::default()
    })
}

/// Writes to the key, and returns how often it has been written.
async fn version_after_put(stream: &mut CallStream, machine: &str, request_id: u64) -> Result<u64> {
    let index = stream.call(put(machine, 1, request_id)).await??.index;
    Ok(GetReply::decode(stream.call(get(machine, index)).await??.payload)?.version)
}

fn fails<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, why: &str) -> Result<()> {
    let is_expected = |status: &Status| status.code() == code && reason(status).is_some_and(|(said, _)| said == why);
    ensure!(answer.as_ref().is_err_and(is_expected), "{answer:?} instead of {code:?}, {why}");
    Ok(())
}

async fn with_kv(hosts: u64) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts, ..Plan::default() }).await?;
    cluster.install(KV).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_of_a_stream_is_answered_on_its_own() -> Result<()> {
    let mut cluster = with_kv(3).await?;
    let follower = cluster.wait_for_leader().await?.id % 3 + 1;
    let mut stream = CallStream::open(cluster.client(follower)?).await?;
    fails(stream.call(None).await?, Code::InvalidArgument, "BAD_CALL")?;
    fails(stream.call(put("", 70_000, 1)).await?, Code::InvalidArgument, "REJECTED")?;
    let first = stream.call(put("", 1, 2)).await??;
    // All calls up to the many writes overtake this one.
    let waiting = stream.send(get("", first.index + 1_000), PATIENCE);
    ensure!(version_after_put(&mut stream, "", 2).await? == 1, "a retry was applied");
    stream.send(get("", u64::MAX), Duration::from_millis(20));
    fails(stream.reply().await?.context("the stream has ended")?.1, Code::Unavailable, "DEADLINE")?;
    // More than the host reads at a time.
    let ids: Vec<u64> = (0..1_500).map(|number| stream.send(put("", 1, 10 + number), PATIENCE)).collect();
    ensure!(stream.finish().await?.into_keys().eq([waiting].into_iter().chain(ids)));

    let mut stream = CallStream::open(cluster.client(follower)?).await?;
    ensure!(version_after_put(&mut stream, "", 3).await? == 1_502);
    let end = stream.call(put("", 3 << 20, 4)).await.err().context("a huge message was read")?;
    fails::<()>(Err(end.downcast()?), Code::ResourceExhausted, "BAD_CALL")?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reads_no_replies_holds_up_only_its_own_calls() -> Result<()> {
    let cluster = with_kv(1).await?;
    let mut unread = CallStream::open(cluster.client(1)?).await?;
    let mut other = CallStream::open(cluster.client(1)?).await?;
    let index = other.call(put("", 65_000, 1)).await??.index;
    // 100 MB of replies, and a write behind them.
    for _ in 0..1_500 {
        unread.send(get("", index), PATIENCE);
    }
    let last = unread.send(put("", 1, 2), PATIENCE);
    let mut newest = index;
    for request_id in 10..60 {
        newest = other.call(put("", 65_000, request_id)).await??.index;
    }
    let replies = unread.finish().await?;
    ensure!(replies.len() == 1_501 && replies[&last].index > newest, "{:?}, {newest}", replies.get(&last));
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_reaches_machines_on_other_hosts_and_outlasts_them() -> Result<()> {
    let cluster = with_kv(3).await?;
    let mut streams = Vec::new();
    for host in cluster.clients() {
        streams.push(CallStream::open(host).await?);
    }
    let run = async |line: &str| at(cluster.client(1)?, &line.split(' ').collect::<Vec<_>>()).await?.json();
    for _ in 0..2 {
        run("--json machine create solo --replicas 1 --from main").await?;
        for (number, stream) in (1..).zip(&mut streams) {
            let version =
                until("the machine", PATIENCE, async || version_after_put(stream, "solo", number).await).await?;
            ensure!(version == number, "version {version} through host {number}");
            fails(stream.call(put("solo", 70_000, 10 + number)).await?, Code::InvalidArgument, "REJECTED")?;
        }
        run("--json machine drop solo --yes").await?;
        for stream in &mut streams {
            let is_gone = async || fails(stream.call(get("solo", 1)).await?, Code::NotFound, "BAD_CALL");
            until("the machine to be gone", PATIENCE, is_gone).await?;
            ensure!(version_after_put(stream, "", 1).await? == 1);
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_host_answers_the_calls_under_way_and_ends_the_stream() -> Result<()> {
    let mut cluster = with_kv(1).await?;
    let mut stream = CallStream::open(cluster.client(1)?).await?;
    stream.send(get("", u64::MAX), Duration::from_millis(300));
    // The host has read both calls when it answers one of them.
    stream.send(None, PATIENCE);
    ensure!(stream.reply().await?.is_some());
    ensure!(cluster.host_mut(1)?.terminate(PATIENCE)?.success());
    ensure!(stream.reply().await?.is_some());
    let end = stream.reply().await.err().context("the stream did not fail")?;
    fails::<()>(Err(end.downcast()?), Code::Unavailable, "STOPPING")?;
    cluster.passed()
}
