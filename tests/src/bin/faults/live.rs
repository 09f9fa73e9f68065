//! Events and alarms in a round, on a machine of their own with the module `beacon`. A writer emits signals and sets
//! alarms, and subscribers resume at one host after the other. At the end each must have received each of its events
//! once and in order, and each alarm must have fired once and not early.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use prost::Message as _;
use telegraft_proto::{
    beacon::{self, Done, Firing, Link, ListenRequest, Script, SetAlarm, Signal, step::Action},
    v1::{Event, WatchEvents, WriteCall, events_client::EventsClient},
};
use telegraft_tests::{
    alarms::{fired, once_and_not_early, step},
    client::{ATTEMPT, HostClient, decoded},
    polling::{INTERVAL, PATIENCE, until},
};
use tokio::{sync::watch, task::JoinSet, time::timeout};
use tonic::Code;

/// Name of the machine.
pub const LIVE: &str = "live";

/// Signals are sent to the room, which the listener follows at times.
const ROOM: &str = "room";
const LISTENER: &str = "listener";
/// For each subscriber, whether it is the listener. The others get all events.
const LISTENS: [bool; 3] = [true, true, false];
/// Longest pause between two writes, in milliseconds.
const THINK_MS: u64 = 100;
/// Longest time for which an alarm is set, in microseconds. Many become due during a fault.
const ALARM_IN_US_MAX: u64 = 1_500_000;
/// Maximum number of messages after which a subscriber changes its host without a fault.
const STREAM_MESSAGES_MAX: u32 = 200;
/// How long a subscriber waits for a message before it changes its host.
const SILENCE: Duration = Duration::from_secs(1);

/// An event: its position, and the text of its signal or the name of its alarm.
type Heard = (String, String);

/// A write, which was acknowledged. It has sent a signal and set an alarm, which both have its name.
struct Written {
    name: String,
    index: u64,
    /// Whether the listener followed the room before it.
    is_followed: bool,
}

/// What a subscriber has seen.
#[derive(Default)]
struct Seen {
    events: Vec<Heard>,
    /// Number of streams that it has had.
    streams: usize,
    /// Why it has given up.
    failure: Option<String>,
}

/// The numbers of things that were checked.
#[derive(Clone, Copy, Default)]
pub struct Checked {
    /// Events that subscribers have received.
    pub events: usize,
    /// Streams in which they came.
    pub streams: usize,
    /// Alarms that have fired.
    pub alarms: usize,
}

/// The running writer and subscribers. They end when this is dropped.
pub struct Live {
    hosts: Vec<HostClient>,
    stop: watch::Sender<bool>,
    writer: JoinSet<Vec<Written>>,
    seen: [Arc<Mutex<Seen>>; LISTENS.len()],
    _subscribers: JoinSet<()>,
}

impl Live {
    /// Starts the writer and the subscribers. What they do is drawn from the seed.
    pub fn start(hosts: &[HostClient], seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x11fe);
        let mut writer = JoinSet::new();
        let mut subscribers = JoinSet::new();
        let (stop, stopped) = watch::channel(false);
        writer.spawn(write(hosts.to_vec(), rng.fork(), stopped));
        let seen = LISTENS.map(|listens| {
            let seen = Arc::default();
            subscribers.spawn(subscribe(hosts.to_vec(), rng.fork(), listens, Arc::clone(&seen)));
            seen
        });
        Self { hosts: hosts.to_vec(), stop, writer, seen, _subscribers: subscribers }
    }

    /// Stops the writer, waits for the last alarms and events, and checks all of them.
    ///
    /// # Errors
    ///
    /// If an event or an alarm is missing or repeated, an event is out of order, or an alarm was early.
    pub async fn end(mut self) -> Result<Checked> {
        self.stop.send_replace(true);
        let written = timeout(PATIENCE, self.writer.join_next()).await.context("a write of signals is not answered")?;
        let written = written.context("there is no writer")??;
        let host = self.hosts.first().context("there are no hosts")?;
        let firings = until("all alarms to fire", PATIENCE, async || {
            let firings = fired(host, LIVE).await?;
            ensure!(firings.len() >= written.len(), "{} of {} have fired", firings.len(), written.len());
            Ok(firings)
        })
        .await?;
        let names = once_and_not_early(&firings)?;
        ensure!(names == written.iter().map(|write| &*write.name).collect(), "other alarms have fired than were set");
        let mut checked = Checked { alarms: firings.len(), ..Checked::default() };
        for (number, (seen, listens)) in self.seen.iter().zip(LISTENS).enumerate() {
            let owed = owed(&written, &firings, listens);
            let what = format!("the last event of subscriber {number}");
            let streams = until(&what, PATIENCE, async || {
                let seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
                let compared = compare(&seen, &owed).with_context(|| format!("subscriber {number}"));
                ensure!(compared.is_err() || seen.events.len() == owed.len(), "it lacks {:?}", owed[seen.events.len()]);
                Ok(compared.map(|()| seen.streams))
            });
            checked.streams += streams.await??;
            checked.events += owed.len();
        }
        Ok(checked)
    }
}

/// The events that a subscriber must receive. Each is the first one of its entry.
fn owed(written: &[Written], firings: &[Firing], listens: bool) -> Vec<Heard> {
    let signals = written.iter().filter(|write| write.is_followed || !listens).map(|write| (write.index, &write.name));
    let mut all: Vec<(u64, &String)> = signals.collect();
    if !listens {
        all.extend(firings.iter().map(|firing| (firing.index, &firing.name)));
    }
    all.sort();
    all.into_iter().map(|(index, name)| (format!("{index}.0"), name.clone())).collect()
}

/// Checks that a subscriber's events are the beginning of those that it must receive.
fn compare(seen: &Seen, owed: &[Heard]) -> Result<()> {
    ensure!(seen.failure.is_none(), "it has given up: {:?}", seen.failure);
    for (number, event) in seen.events.iter().enumerate() {
        ensure!(owed.get(number) == Some(event), "its event {number} is {event:?} instead of {:?}", owed.get(number));
    }
    Ok(())
}

/// Writes until it is stopped. Each write is repeated until it is acknowledged, so that all events and alarms are
/// known.
async fn write(hosts: Vec<HostClient>, mut rng: Rng, stopped: watch::Receiver<bool>) -> Vec<Written> {
    let mut written = Vec::new();
    let mut is_followed = false;
    while !*stopped.borrow() {
        let request_id = written.len() as u64 + 1;
        let name = format!("write {request_id}");
        let will_follow = is_followed != (rng.u8(..8) == 0);
        let link = Link { key: LISTENER.to_owned(), other: ROOM.to_owned() };
        // Not relative to the machine's time, which a wrong clock may have set far ahead.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let at_us = u64::try_from(now.as_micros()).unwrap_or_default();
        let in_us = rng.u64(..ALARM_IN_US_MAX);
        let actions = [
            Action::Send(beacon::Send { key: ROOM.to_owned(), text: name.clone() }),
            Action::SetAlarm(SetAlarm { name: name.clone(), at_us, in_us, then: None }),
            if will_follow { Action::Follow(link) } else { Action::Unfollow(link) },
        ];
        let call = WriteCall {
            machine: LIVE.to_owned(),
            method: "beacon.v1.Beacon/Run".to_owned(),
            payload: Script { steps: actions.map(step).into() }.encode_to_vec().into(),
            client_id: "signals".to_owned(),
            request_id,
            ..WriteCall::default()
        };
        let index = loop {
            match hosts[rng.usize(..hosts.len())].request(call.clone(), ATTEMPT).await.and_then(decoded::<Done>) {
                Ok(answer) => break answer.message.index,
                Err(_) => tokio::time::sleep(INTERVAL).await,
            }
        };
        written.push(Written { name, index, is_followed });
        is_followed = will_follow;
        tokio::time::sleep(Duration::from_millis(rng.u64(..THINK_MS))).await;
    }
    written
}

/// Receives the machine's events from its first entry on, from one host after the other.
async fn subscribe(hosts: Vec<HostClient>, mut rng: Rng, listens: bool, seen: Arc<Mutex<Seen>>) {
    let mut watch = WatchEvents { machine: LIVE.to_owned(), after: "0".to_owned(), ..WatchEvents::default() };
    if listens {
        watch.method = "beacon.v1.Beacon/Listen".to_owned();
        watch.request = ListenRequest { key: LISTENER.to_owned(), ..ListenRequest::default() }.encode_to_vec().into();
    }
    let seen = || seen.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let mut client = EventsClient::new(hosts[rng.usize(..hosts.len())].channel());
        let mut stream = match timeout(ATTEMPT, client.watch(watch.clone())).await {
            Ok(Ok(stream)) => stream.into_inner(),
            Ok(Err(status)) if status.code() == Code::OutOfRange => return seen().failure = Some(status.to_string()),
            _ => {
                tokio::time::sleep(INTERVAL).await;
                continue;
            }
        };
        seen().streams += 1;
        for _ in 0..rng.u32(2..STREAM_MESSAGES_MAX) {
            let Ok(Ok(Some(Event { position, topic, payload, .. }))) = timeout(SILENCE, stream.message()).await else {
                break;
            };
            watch.after.clone_from(&position);
            let text = match &*topic {
                "" => continue,
                "fired" => String::from_utf8_lossy(&payload).into_owned(),
                _ => Signal::decode(payload).unwrap_or_default().text,
            };
            seen().events.push((position, text));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
