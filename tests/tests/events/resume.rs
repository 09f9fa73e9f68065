//! Subscribers whose hosts are killed, stopped, cut off, or brought up to date by a snapshot.

use std::process::Stdio;

use anyhow::{Result, ensure};
use serde_json::Value;
use telegraft_proto::v1::{Event, WatchEvents};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::at,
    host,
    polling::{PATIENCE, until},
    process,
};
use tokio::{process::Command, sync::watch::Sender, time::timeout};
use tonic::{Code, Status};

use super::beacon::*;

/// Number of writes during which a host is killed. Each has two events.
const WRITES: usize = 60;

/// Collects all events, at one host after the other. It also moves on after every seventh event. `count` is their
/// number so far.
async fn collect(hosts: Vec<HostClient>, first: usize, after: u64, count: &Sender<usize>) -> Vec<Event> {
    let mut all = Vec::new();
    let mut after = after.to_string();
    for host in hosts.iter().cycle().skip(first) {
        let Ok(mut stream) = watch(host, topics(&["t"], &after)).await else { continue };
        while let Ok(Some(event)) = stream.message().await {
            after.clone_from(&event.position);
            if event.topic.is_empty() {
                continue;
            }
            all.push(event);
            count.send_replace(all.len());
            if all.len() == 2 * WRITES {
                return all;
            }
            if all.len() > WRITES && all.len() % 7 == 0 {
                break;
            }
        }
    }
    all
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_resume_at_other_hosts_after_a_kill_without_a_gap_or_a_duplicate() -> Result<()> {
    let mut cluster = start(Plan::default()).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let hosts = cluster.clients().to_vec();
    let after = write(&cluster, [emit("t", "before")]).await?;
    let mut command = Command::new(host::binary()?);
    let address = cluster.client(leader)?.address();
    let count = 2 * WRITES;
    command.args(format!("watch t --json --host {address} --timeout 20s --after {after} --count {count}").split(' '));
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    process::prepare(command.as_std_mut());
    let command = command.spawn()?;
    until_metric(&cluster, leader, "telegraft_subscribers", 1).await?;

    let seen = [0; 3].map(Sender::new);
    let subscriber = |first: usize| collect(hosts.clone(), first, after, &seen[first]);
    let writes = async {
        for number in 0..WRITES {
            let actions = [emit("t", format!("{number}a")), emit("other", ""), emit("t", format!("{number}b"))];
            write_to("", &hosts, actions).await?;
        }
        anyhow::Ok(())
    };
    let kill = async {
        seen[leader as usize - 1].subscribe().wait_for(|count| *count >= 10).await?;
        cluster.kill(leader)
    };
    let all = async { tokio::join!(subscriber(0), subscriber(1), subscriber(2), writes, kill) };
    let (first, second, third, written, killed) = timeout(2 * PATIENCE, all).await?;
    written.and(killed)?;
    let expected: Vec<String> = (0..WRITES).flat_map(|number| [format!("{number}a"), format!("{number}b")]).collect();
    ensure!(first.iter().map(|event| &event.payload).eq(&expected), "{first:?}");
    ensure!(first == second && first == third, "{first:?}\n{second:?}\n{third:?}");

    let printed = String::from_utf8(timeout(PATIENCE, command.wait_with_output()).await??.stdout)?;
    let lines = printed.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    ensure!(lines.iter().map(|line| &line["text"]).eq(&expected), "{printed}");

    let survivor = cluster.live()[0];
    let stream = watch(cluster.client(survivor)?, topics(&["t"], &first[2 * WRITES - 1].position)).await?;
    let (stopped, ended) = tokio::join!(async { cluster.host_mut(survivor)?.terminate(PATIENCE) }, rest(stream));
    ensure!(stopped?.success());
    because(&ended?.1, Code::Unavailable, "STOPPING")?;
    cluster.passed()
}

fn cut_off(cluster: &Cluster, id: u64) -> Result<()> {
    cluster.network()?.cut(cluster.ids().into_iter().flat_map(|other| [(id, other), (other, id)]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_cut_off_ends_its_streams_and_then_serves_the_events_of_a_snapshot() -> Result<()> {
    let tables = "[snapshots]\nentries = 20\n".to_owned();
    let mut cluster = start(Plan { network: true, tables, ..Plan::default() }).await?;
    let away = cluster.wait_for_leader().await?.id % 3 + 1;
    let host = cluster.client(away)?.clone();
    let others = cluster.ids().into_iter().filter(|id| *id != away);
    let hosts = others.clone().map(|id| cluster.client(id).cloned()).collect::<Result<Vec<_>>>()?;
    let before = write(&cluster, [emit("t", "before")]).await?;
    let stream = watch(&host, topics(&["t"], before)).await?;
    let mut quiet = watch(&hosts[0], topics(&["quiet"], before)).await?;
    cut_off(&cluster, away)?;
    let mut written = Vec::new();
    until("the others to compact their logs", PATIENCE, async || {
        for _ in 0..5 {
            write_to("", &hosts, [emit("t", written.len().to_string())]).await?;
            written.push(written.len().to_string());
        }
        for id in others.clone() {
            ensure!(metric(&cluster, id, "telegraft_raft_first_index{machine=\"main\"}").await? > before + 5);
        }
        Ok(())
    })
    .await?;
    let (messages, end) = rest(stream).await?;
    because(&end, Code::Unavailable, "NO_LEADER")?;
    ensure!(messages.iter().all(|event| event.topic.is_empty()), "{messages:?}");
    // Meanwhile, another host reports progress to a subscriber without events.
    ensure!(next(&mut quiet).await?.position == before.to_string());
    let progress = next(&mut quiet).await?;
    ensure!(progress.topic.is_empty() && progress.position.parse::<u64>()? > before, "{progress:?}");

    // This subscription is live when the snapshot arrives, unless that takes so long that it ends too.
    let mut stream = watch(&host, topics(&["t"], before)).await?;
    cluster.network()?.heal();
    let last = write_to("", &hosts, [emit("t", "after")]).await?;
    written.push("after".to_owned());
    let received = until("the events", PATIENCE, async || match texts(&mut stream, written.len()).await {
        Ok(received) => Ok(received),
        Err(error) => {
            if error.downcast_ref::<Status>().is_some_and(|status| status.code() == Code::Unavailable) {
                stream = watch(&host, topics(&["t"], before)).await?;
            }
            Err(error)
        }
    });
    ensure!(received.await? == written);
    cluster.host(away)?.until_logged("restored from another host's snapshot").await?;

    let file = cluster.folder()?.join("main.tar").display().to_string();
    at(&host, &["backup", &file, "--json"]).await?.json()?;
    at(&host, &["restore", &file, "--into", "copy", "--json"]).await?.json()?;
    let copied = until("the copy", PATIENCE, async || {
        let mut stream = watch(&host, WatchEvents { machine: "copy".into(), ..topics(&["t"], before) }).await?;
        events(&mut stream, written.len()).await
    });
    let copied = copied.await?;
    ensure!(copied.iter().map(|event| &event.payload).eq(&written), "{copied:?}");
    ensure!(copied.last().is_some_and(|event| event.position == format!("{last}.0")));
    cluster.passed()
}
