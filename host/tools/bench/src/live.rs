//! The scenario `live`: the memory of idle live reads, the time from a write to its last reader by live reads and by
//! events at rising loads, and what live reads cost other writes. Each user of the chat watches the newest messages of
//! one chat.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream, stream::BoxStream};
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::Failure,
    streams::stderr_line,
    token,
};
use telegraft_proto::{
    chat::{GetChatMessagesRequest, SubscribeRequest},
    v1::{LiveRead, LiveReads, WatchEvents},
};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use crate::{
    cluster::Cluster,
    link::Link,
    measure,
    plan::Plan,
    progress::progress,
    report::{Run, milliseconds, rounded},
    workload::{Api, Data, Workload},
};

const RUNS: &str = "telegraft_live_runs_total";
/// Number of a chat's users, and of the messages that each of them sees.
const MEMBERS: usize = 10;
const MESSAGES: u32 = 20;
/// Number of idle reads for each user. They differ in their limits.
const IDLE_READS: u32 = 10;
/// Time between two writes to the same chat.
const WRITE_PAUSE: Duration = Duration::from_millis(500);
/// The loads of the curve, in percent of that rate. It ends early after a p99 above so many milliseconds.
const LOAD_PERCENTS: [u32; 9] = [25, 50, 100, 150, 200, 300, 400, 600, 800];
const LATE_MS: f64 = 250.0;
/// The ratio of the p99 of live reads to that of events at which the curve bends.
const BEND: f64 = 3.0;
/// Number of streams that share a connection, and of those that begin at the same time.
const PER_CONNECTION: usize = 100;
const CONCURRENCY: usize = 16;
/// Time limit for a write to reach all readers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before the memory is read. Hosts keep a result for up to two seconds.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The indexes that a user learns of.
type Indexes = BoxStream<'static, u64>;

/// The times from a write to its last reader at one load.
#[derive(Clone, Copy, Default)]
struct Point {
    /// Writes a second.
    rate: f64,
    writes: usize,
    /// How often hosts have run live reads again, for each write.
    reruns: f64,
    /// The median and the p99, in milliseconds.
    live: [f64; 2],
    events: [f64; 2],
}

impl Point {
    /// Measures with this pause between two writes.
    async fn measure(
        cluster: &Cluster,
        chat: &Arc<Workload>,
        pause: Duration,
        plan: Plan,
        timeout: Timeout,
    ) -> Result<Self, Failure> {
        let hosts = &cluster.addresses;
        let rate = rounded(pause.as_secs_f64().recip(), 1);
        let (events, _) =
            measure_delivery(chat, hosts, open_streams(chat, hosts, 0, timeout).await?, pause, plan).await?;
        let streams = open_streams(chat, hosts, 1, timeout).await?;
        let runs_before = cluster.metric_sum(RUNS).await?;
        let (live, writes) = measure_delivery(chat, hosts, streams, pause, plan).await?;
        let reruns = rounded((cluster.metric_sum(RUNS).await? - runs_before) as f64 / writes as f64, 1);
        stderr_line(format_args!(
            "at {rate} a second, a write reached its last reader in {} ms (p99), with {reruns} reruns; as an event in {} ms",
            live[1], events[1]
        ));
        Ok(Self { rate, writes, reruns, live, events })
    }

    fn figures(&self) -> Value {
        json!({
            "writes_per_second": self.rate, "reruns_per_write": self.reruns,
            "all_reached_p50_ms": self.live[0], "all_reached_p99_ms": self.live[1],
            "events_p50_ms": self.events[0], "events_p99_ms": self.events[1],
        })
    }
}

/// The last point before the curve first bends, that is, before the p99 of live reads exceeds [`BEND`] times that of
/// events. A later point may seem good only because events are late too.
fn before_bend(curve: &[Point]) -> Option<&Point> {
    curve.iter().take_while(|point| point.live[1] <= BEND * point.events[1]).last()
}

/// Measures with so many users. Returns the results, and the runs with writes.
pub async fn run(
    cluster: &mut Cluster,
    load: &Workload,
    users: usize,
    plan: Plan,
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    let chats = users.div_ceil(MEMBERS);
    let data = Data { users, chats, chats_per_user: 1, preload: chats * MESSAGES as usize, ..load.data };
    let chat = Workload::set_up(Api::Chat, data, &cluster.addresses).await?;
    let hosts = cluster.addresses.clone();
    let memory = async |cluster: &Cluster| {
        sleep(SETTLE_TIME).await;
        cluster.usage()[0]
            .map(|usage| usage.memory_mb)
            .ok_or_else(|| Failure::refused("cannot read a host's memory from /proc"))
    };
    let before = memory(cluster).await?;
    let idle = open_streams(&chat, &hosts[..1], IDLE_READS, timeout).await?;
    let memory_mb = memory(cluster).await?.saturating_sub(before);
    let idle_reads = idle.len() * IDLE_READS as usize;
    drop(idle);
    stderr_line(format_args!("{idle_reads} idle live reads took {memory_mb} MB of their host"));

    let mut curve = Vec::<Point>::new();
    let mut usual = Point::default();
    for percent in LOAD_PERCENTS {
        let point = Point::measure(cluster, &chat, WRITE_PAUSE * 100 / percent / chats as u32, plan, timeout).await?;
        curve.push(point);
        if percent == 100 {
            usual = point;
        }
        if percent >= 100 && point.live[1] > LATE_MS {
            break;
        }
    }
    let bend = before_bend(&curve).map_or(0.0, |point| point.rate);
    stderr_line(format_args!("up to {bend} writes a second, that p99 was at most {BEND} times that of events"));
    let Point { live: [p50, p99], events: [events_p50, events_p99], writes, reruns, .. } = usual;

    let mut rates = [0.0; 2];
    let mut runs = Vec::new();
    // Without, with, with, without: the growing database slows both alike.
    for is_watched in [false, true, true, false] {
        let streams = if is_watched { open_streams(&chat, &hosts, 1, timeout).await? } else { Vec::new() };
        let _readers: JoinSet<usize> = streams.into_iter().map(|indexes| indexes.count()).collect();
        let run = measure::load(cluster, &chat, plan).await?;
        rates[usize::from(is_watched)] += run.figure("operations_per_second").unwrap_or(0.0) / 2.0;
        runs.push(run);
    }
    let ratio = rounded(rates[1] / rates[0], 3);
    stderr_line(format_args!("with {users} live reads, the writes a second were {ratio} times those without"));
    let results = json!({
        "idle_live_reads": idle_reads, "idle_live_reads_memory_mb": memory_mb,
        "live_reads": users, "chats": chats, "messages": writes, "reruns_per_write": reruns,
        "all_reached_p50_ms": p50, "all_reached_p99_ms": p99, "events_p50_ms": events_p50, "events_p99_ms": events_p99,
        "writes_per_second_without": rates[0].round(), "writes_per_second_with": rates[1].round(), "writes_ratio": ratio,
        "curve": curve.iter().map(Point::figures).collect::<Vec<_>>(), "bend_writes_per_second": bend,
    });
    Ok((results, runs))
}

/// Gives each user a stream with so many live reads, or with events if that is 0. Waits for its first message.
async fn open_streams(
    chat: &Workload,
    hosts: &[String],
    reads: u32,
    timeout: Timeout,
) -> Result<Vec<Indexes>, Failure> {
    let users = chat.data.users;
    let addresses = hosts.iter().cycle().take(users.div_ceil(PER_CONNECTION).max(hosts.len()));
    let connections =
        try_join_all(addresses.map(|address| Connection::to_any(std::slice::from_ref(address), timeout))).await?;
    let bar = progress(users as u64, "streams");
    let open = async |user: usize| {
        // The members of a chat are spread over the connections.
        let mut events = connections[(user + user / chat.data.chats) % connections.len()].events();
        let user_id = chat.user_id(user);
        let chat_id = chat.chat_id(user, 0);
        let mut indexes: Indexes = if reads == 0 {
            let request = SubscribeRequest { user_id, ..Default::default() }.encode_to_vec().into();
            let subscription =
                WatchEvents { method: "chat.v1.Chat/Subscribe".to_owned(), request, ..WatchEvents::default() };
            let stream = events.watch(token::request(subscription)).await?.into_inner();
            stream.filter_map(async |event| event.ok()?.position.split('.').next()?.parse().ok()).boxed()
        } else {
            let read = |number| {
                let user_id = user_id.clone();
                let chat_id = chat_id.clone();
                let limit = MESSAGES + number;
                let payload =
                    GetChatMessagesRequest { user_id, chat_id, limit, ..Default::default() }.encode_to_vec().into();
                LiveRead { method: "chat.v1.Chat/GetChatMessages".to_owned(), payload, ..LiveRead::default() }
            };
            let subscription = LiveReads { reads: (0..reads).map(read).collect(), ..LiveReads::default() };
            events
                .live(token::request(subscription))
                .await?
                .into_inner()
                .filter_map(async |results| Some(results.ok()?.index))
                .boxed()
        };
        indexes.next().await.ok_or_else(|| tonic::Status::unavailable("a stream has ended at once"))?;
        bar.inc(1);
        Ok(indexes)
    };
    let opened = stream::iter(0..users).map(open).buffered(CONCURRENCY).try_collect().await;
    opened.map_err(|status: tonic::Status| Failure::from_read_status("subscribing", &status))
}

/// Writes to all chats at a steady rate. Returns the median and the p99 of the time until the last member has a
/// message, in milliseconds, and the number of writes.
async fn measure_delivery(
    chat: &Arc<Workload>,
    hosts: &[String],
    streams: Vec<Indexes>,
    pause: Duration,
    plan: Plan,
) -> Result<([f64; 2], usize), Failure> {
    let Data { users, chats, .. } = chat.data;
    let (sender, mut arrivals) = mpsc::unbounded_channel();
    let read = |(user, indexes): (usize, Indexes)| {
        let sender = sender.clone();
        indexes.map(move |index| sender.send((user, index, Instant::now()))).count()
    };
    let _readers: JoinSet<usize> = streams.into_iter().enumerate().map(read).collect();
    let links = Arc::new(Link::to_each(hosts, false, DELIVERY_TIMEOUT)?);
    let mut pace = tokio::time::interval(pause);
    let count = plan.measured.div_duration_f64(pace.period()).ceil() as usize;
    let mut writes = JoinSet::new();
    for number in 0..count {
        pace.tick().await;
        let links = links.clone();
        let write = chat.write(number % chats, 0);
        writes.spawn(async move {
            let sent = Instant::now();
            links[number % links.len()].call(&write).await.map(|reply| (number % chats, reply.index, sent))
        });
    }
    // For each user, the indexes that its stream has shown, with their times. A write has reached a member at the first
    // index that is not below its own.
    let mut arrived = vec![Vec::<(u64, Instant)>::new(); users];
    let mut times = Vec::new();
    for write in writes.join_all().await {
        let (first, index, sent) = write.map_err(|status| Failure::from_status("writing", &status))?;
        let mut last = sent;
        for member in (first..users).step_by(chats) {
            while arrived[member].last().is_none_or(|(newest, _)| *newest < index) {
                let next = tokio::time::timeout(DELIVERY_TIMEOUT, arrivals.recv()).await.ok().flatten();
                let (user, index, at) = next.ok_or_else(|| Failure::refused("a message did not reach all members"))?;
                arrived[user].push((index, at));
            }
            last = last.max(arrived[member][arrived[member].partition_point(|(seen, _)| *seen < index)].1);
        }
        times.push(last - sent);
    }
    times.sort_unstable();
    Ok(([50, 99].map(|percent| milliseconds(times[(times.len() * percent).div_ceil(100) - 1])), count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_curve_bends_at_its_first_late_point_also_if_events_become_as_late() {
        let curve = [(1, 6.0, 5.0), (2, 15.0, 5.0), (3, 90.0, 8.0), (4, 400.0, 300.0)].map(|(writes, live, events)| {
            Point { writes, live: [0.0, live], events: [0.0, events], ..Point::default() }
        });
        assert_eq!(before_bend(&curve).map(|point| point.writes), Some(2));
        assert!(before_bend(&curve[2..]).is_none());
    }
}
