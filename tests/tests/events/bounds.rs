//! The window of events, bursts, slow subscribers, and the other bounds of a host.

use anyhow::{Context, Result, ensure};
use telegraft_proto::{
    beacon::{Done, Script, Step},
    v1::{Event, WatchEvents, events_client::EventsClient},
};
use telegraft_tests::{
    client::{HostClient, Session},
    command::at,
    polling::{PATIENCE, until},
};
use tonic::{Code, Streaming, transport::Endpoint};

use super::beacon::*;

pub const SLOW: &str = "telegraft_refused_total{bound=\"slow_subscriber\"}";

/// Subscribes over a connection of its own, on which the host can send little before the client reads.
pub async fn narrow(host: &HostClient, asked: WatchEvents) -> Result<Streaming<Event>> {
    let endpoint = Endpoint::from_shared(format!("http://{}", host.address()))?.initial_stream_window_size(16 << 10);
    Ok(EventsClient::new(endpoint.connect().await?).watch(asked).await?.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_outside_the_window_is_refused_with_the_oldest_one() -> Result<()> {
    let cluster = start(one_host("[events]\nsubscribers_max = 2\ntopics_max = 2\n")).await?;
    let host = cluster.client(1)?;
    at(host, &["machine", "events", "--bytes", "4KiB", "--json"]).await?.json()?;
    let mut indexes = Vec::new();
    for _ in 0..10 {
        indexes.push(write(&cluster, [send("k", &"x".repeat(1_000))]).await?);
    }
    let shown = at(host, &["machine", "events", "--json"]).await?.json()?;
    let oldest: u64 = shown["oldest"].as_str().context("no oldest")?.parse()?;
    let kept: Vec<String> = indexes.iter().filter(|index| **index > oldest).map(|index| format!("{index}.0")).collect();
    ensure!(kept.len() == 3, "{shown}");
    for too_old in [topics(&[], 0), topics(&["other"], oldest - 1), of_method("k", indexes[0])] {
        let metadata = refused(watch(host, too_old).await, Code::OutOfRange, "POSITION_TOO_OLD")?;
        ensure!(metadata["oldest"] == oldest.to_string(), "{metadata:?}");
    }
    refused(watch(host, topics(&["a", "b", "c"], "")).await, Code::InvalidArgument, "BAD_CALL")?;
    let mut streams = [watch(host, topics(&[], oldest)).await?, watch(host, of_method("k", oldest)).await?];
    for stream in &mut streams {
        ensure!(events(stream, 3).await?.iter().map(|event| &event.position).eq(&kept));
    }
    refused(watch(host, topics(&[], "")).await, Code::ResourceExhausted, "OVERLOADED")?;
    let status = at(host, &["status"]).await?;
    ensure!(status.code == 1 && status.stdout.contains("refuses further ones (events.subscribers_max)"), "{status:?}");
    drop(streams);
    until("the end of the condition", PATIENCE, async || at(host, &["status", "--json"]).await?.json()).await?;
    until("room for a subscriber", PATIENCE, async || Ok(watch(host, topics(&[], "")).await?)).await?;
    cluster.passed()
}

/// Emits `count` events of 50 kB in one write.
pub async fn burst(machine: &str, hosts: &[HostClient], count: u32) -> Result<Vec<String>> {
    let script = Script { steps: vec![Step { action: Some(emit("t", [7; 50_000])), repeats: count - 1 }] };
    let done = Session::with_machine("burst", machine).write::<Done>(hosts, 0, RUN, &script, PATIENCE).await?;
    Ok((0..count).map(|number| format!("{}.{number}", done.index)).collect())
}

/// Checks that a stream was ended for being slow, and that another one continues it up to the last of `positions`.
pub async fn resumes_after_slow(
    host: &HostClient,
    machine: &str,
    slow: Streaming<Event>,
    positions: &[String],
) -> Result<()> {
    let (mut all, end) = rest(slow).await?;
    let mut after =
        because(&end, Code::ResourceExhausted, "SUBSCRIBER_TOO_SLOW")?.remove("position").context("none")?;
    all.retain(|event| !event.topic.is_empty());
    ensure!(all.len() < positions.len(), "the host has kept all events for it");
    // A host without a replica may also end the stream of a client that is merely starved of CPU time.
    until("the other events", PATIENCE, async || {
        let mut stream = watch(host, WatchEvents { machine: machine.into(), ..topics(&["t"], &after) }).await?;
        while all.len() < positions.len() {
            all.extend(events(&mut stream, 1).await?.into_iter().inspect(|event| after.clone_from(&event.position)));
        }
        Ok(())
    })
    .await?;
    ensure!(all.iter().map(|event| &event.position).eq(positions));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_whose_queue_is_full_continues_from_the_database() -> Result<()> {
    let cluster = start(one_host("[events]\nsubscriber_bytes_max = \"1KiB\"\nslow_time = \"5m\"\n")).await?;
    let mut stream = narrow(cluster.client(1)?, topics(&["t"], "")).await?;
    let mut positions = Vec::new();
    for _ in 0..20 {
        positions.extend(burst("", cluster.clients(), 2).await?);
    }
    let held = metric(&cluster, 1, "telegraft_subscriber_bytes").await?;
    ensure!(held < 500_000, "{held} of 2 MB wait");
    ensure!(events(&mut stream, positions.len()).await?.iter().map(|event| &event.position).eq(&positions));
    write(&cluster, [emit("t", "live again")]).await?;
    ensure!(texts(&mut stream, 1).await? == ["live again"] && metric(&cluster, 1, SLOW).await? == 0);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_that_does_not_read_is_disconnected_with_its_position() -> Result<()> {
    let cluster = start(one_host("[events]\nslow_time = \"2s\"\n")).await?;
    let host = cluster.client(1)?;
    let slow = narrow(host, topics(&["t"], "")).await?;
    let mut idle = narrow(host, topics(&["quiet"], "")).await?;
    let mut positions = Vec::new();
    for _ in 0..20 {
        positions.extend(burst("", cluster.clients(), 2).await?);
    }
    until_metric(&cluster, 1, SLOW, 1).await?;
    let held = metric(&cluster, 1, "telegraft_subscriber_bytes").await?;
    // The queue is freed. The entry that the transport is sending remains: 100 kB, which count twice.
    ensure!(held < 202_000, "{held} bytes are kept for it");
    resumes_after_slow(host, "", slow, &positions).await?;
    until("the memory of the ended stream", PATIENCE, async || {
        let held = metric(&cluster, 1, "telegraft_subscriber_bytes").await?;
        ensure!(held < 1_000, "{held} bytes are kept for it");
        Ok(())
    })
    .await?;
    write(&cluster, [emit("quiet", "not slow")]).await?;
    ensure!(texts(&mut idle, 1).await? == ["not slow"]);
    cluster.passed()
}
