//! The scenario `subscribers`: measures the memory of idle subscribers, the time from a write to many subscribers, and
//! what subscribers of quiet topics cost other writes. They subscribe to the chat's messages, like its client
//! libraries.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    descriptors::{Method, Service},
    failure::Failure,
    output::counted,
    streams::stderr_line,
    token,
};
use telegraft_proto::v1::{Event, WatchEvents};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};
use tonic::Streaming;

use crate::{
    cluster::Cluster,
    link::Link,
    measure,
    plan::Plan,
    progress::progress,
    report::{Run, milliseconds, rounded},
    workload::{Api, Data, Workload},
};

const SUBSCRIBE: &str = "chat.v1.Chat/Subscribe";
/// Number of subscribers that share a connection.
const PER_CONNECTION: usize = 100;
/// Number of subscriptions that begin at the same time.
const CONCURRENCY: usize = 16;
/// Pause between two messages to many subscribers, and their number for each second of `--seconds`.
const MESSAGE_PAUSE: Duration = Duration::from_millis(100);
const MESSAGES_PER_SECOND: u64 = 20;
/// Time limit for a message to reach all subscribers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before the memory is read.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Number of times that the writes are measured with and without subscribers. The runs take turns, so that other work
/// on this computer affects both.
const ROUNDS: usize = 4;

/// The members of one chat, who subscribe.
struct Members {
    chat: Arc<Workload>,
    method: Method,
    timeout: Timeout,
}

/// Measures with `idle` subscribers, then with a tenth and a hundredth of them. Returns the results, and the runs with
/// writes.
pub async fn run(
    cluster: &mut Cluster,
    workload: &Arc<Workload>,
    idle: usize,
    plan: Plan,
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    let reached = idle.div_ceil(10);
    let quiet = idle.div_ceil(100);
    let service = Service::active(&Connection::to_any(&cluster.addresses, timeout).await?).await?;
    let service = service.ok_or_else(|| Failure::usage("the scenario subscribers needs the chat module"))?;
    let data = Data { users: reached, chats: 1, chats_per_user: 1, preload: 0, ..workload.data };
    let chat = Workload::set_up(Api::Chat, data, &cluster.addresses).await?;
    let members = Members { chat, method: service.method(SUBSCRIBE)?, timeout };
    let host = cluster.find_host(true).await?;
    let address = [cluster.addresses[host].clone()];

    let memory = async |cluster: &Cluster| {
        sleep(SETTLE_TIME).await;
        let usage = cluster.usage().get(host).copied().flatten();
        usage.map(|usage| usage.memory_mb).ok_or_else(|| Failure::refused("cannot read a host's memory from /proc"))
    };
    let before = memory(cluster).await?;
    let streams = members.subscribe(&address, idle).await?;
    let memory_mb = memory(cluster).await?.saturating_sub(before);
    drop(streams);
    stderr_line(format_args!("{} took {memory_mb} MB of their host", counted(idle as u64, "idle subscriber")));

    let messages = plan.measured.as_secs() * MESSAGES_PER_SECOND;
    let times = members.measure_delivery(&address, reached, messages).await?;
    let [p50, p99] = [50, 99].map(|percent| milliseconds(times[(times.len() * percent).div_ceil(100) - 1]));
    let all = counted(reached as u64, "subscriber");
    stderr_line(format_args!("a write reached the last of {all} in {p50} ms (median), and {p99} ms (p99)"));

    let mut rates = [0.0; 2];
    let mut runs = Vec::new();
    // Without, with, with, without: the growing database slows both alike.
    for has_subscribers in [false, true, true, false].into_iter().cycle().take(2 * ROUNDS) {
        let _streams = members.subscribe(&cluster.addresses, if has_subscribers { quiet } else { 0 }).await?;
        let run = measure::load(cluster, workload, plan).await?;
        rates[usize::from(has_subscribers)] += run.figure("operations_per_second").unwrap_or(0.0) / ROUNDS as f64;
        runs.push(run);
    }
    let ratio = rounded(rates[1] / rates[0], 3);
    let all = counted(quiet as u64, "quiet subscriber");
    stderr_line(format_args!("with {all}, the writes a second were {ratio} times those without"));
    let results = json!({
        "idle_subscribers": idle, "subscribers_per_connection": PER_CONNECTION, "idle_subscribers_memory_mb": memory_mb,
        "reached_subscribers": reached, "messages": messages, "all_reached_p50_ms": p50, "all_reached_p99_ms": p99,
        "quiet_subscribers": quiet, "writes_per_second_without": rates[0].round(),
        "writes_per_second_with": rates[1].round(), "writes_ratio": ratio,
    });
    Ok((results, runs))
}

impl Members {
    /// Begins so many subscriptions, spread over the hosts.
    async fn subscribe(&self, hosts: &[String], count: usize) -> Result<Vec<Streaming<Event>>, Failure> {
        let addresses = hosts.iter().cycle().take(count.div_ceil(PER_CONNECTION).max(hosts.len()));
        let connect = addresses.map(|address| Connection::to_any(std::slice::from_ref(address), self.timeout));
        let connections = try_join_all(connect).await?;
        let bar = progress(count as u64, "subscribers");
        let subscribe = async |number: usize| {
            let request = self.method.encode(&json!({ "userId": self.chat.user_id(number) }).to_string())?;
            let subscription = WatchEvents { method: SUBSCRIBE.to_owned(), request, ..WatchEvents::default() };
            let response = connections[number % connections.len()].events().watch(token::request(subscription)).await;
            bar.inc(1);
            Ok(response.map_err(|status| Failure::from_read_status("subscribing", &status))?.into_inner())
        };
        stream::iter(0..count).map(subscribe).buffer_unordered(CONCURRENCY).try_collect().await
    }

    /// Sends messages to the chat, one after the other. Returns the times from sending each until the last of `count`
    /// subscribers had it, sorted.
    async fn measure_delivery(
        &self,
        hosts: &[String; 1],
        count: usize,
        messages: u64,
    ) -> Result<Vec<Duration>, Failure> {
        let (sender, mut arrivals) = mpsc::unbounded_channel();
        let mut readers = JoinSet::new();
        for mut events in self.subscribe(hosts, count).await? {
            let sender = sender.clone();
            readers.spawn(async move {
                while let Ok(Some(event)) = events.message().await {
                    if !event.topic.is_empty() {
                        let _ = sender.send(Instant::now());
                    }
                }
            });
        }
        let link = Link::new(&hosts[0], false, DELIVERY_TIMEOUT)?;
        let bar = progress(messages, "messages");
        let mut times = Vec::new();
        for number in 0..messages as usize {
            sleep(MESSAGE_PAUSE).await;
            let sent = Instant::now();
            let mut arrived = Vec::new();
            link.call(&self.chat.write(number, 0)).await.map_err(|status| Failure::from_status("writing", &status))?;
            while arrived.len() < count {
                let more = tokio::time::timeout(DELIVERY_TIMEOUT, arrivals.recv_many(&mut arrived, count)).await;
                more.map_err(|_| Failure::refused("a message did not reach all subscribers"))?;
            }
            times.extend(arrived.iter().max().map(|last| *last - sent));
            bar.inc(1);
        }
        times.sort_unstable();
        Ok(times)
    }
}
