//! The *idlers*: machines that nobody calls, so their groups are quiescent when a fault begins. Owns the checks of a
//! fault that lasts: writes go on, streams are fresh or end, and `status` fails.

use std::{cell::RefCell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use prost::Message;
use telegraft_client::Consistency;
use telegraft_proto::{
    beacon::{Done, FiredReply, FiredRequest, SetAlarm, step::Action},
    kv::{PutReply, PutRequest},
    v1::{LiveRead, LiveReads, WatchEvents, events_client::EventsClient},
};
use tokio::task::{JoinHandle, spawn_local};
use tonic::Streaming;

use super::{
    clients::{PUT, connect, connect_for_attempts},
    episode::Episode,
    faults::Harm,
    hosts::ADMIN_TOKEN,
    operator::{Operator, as_admin, channel},
    signals::script,
    stage::Stage,
    watchers::FIRED,
};
use crate::plan::{Fault, Feature};

pub const IDLERS: [&str; 5] = ["idle/a", "idle/b", "idle/c", "idle/d", "idle/e"];
/// The time within which a machine takes writes again, and a stream then shows them or ends.
pub const RECOVERY: Duration = Duration::from_secs(20);
/// Time limit of one write. A leader with a slow disk exceeds it.
const WRITE_TIME_MAX: Duration = Duration::from_millis(400);

/// How long a machine with a healthy majority may take for a write.
#[derive(Clone, Copy)]
pub struct Patience {
    /// Time limit of one attempt.
    attempt: Duration,
    /// The time within which an attempt must succeed.
    pub recovery: Duration,
}

impl Patience {
    pub const USUAL: Self = Self { attempt: WRITE_TIME_MAX, recovery: RECOVERY };

    /// For a majority whose syncs take so long. A write waits for a few, and an election for a few in each round.
    pub fn with_sync_time(sync_time: Duration) -> Self {
        Self { attempt: WRITE_TIME_MAX + 6 * sync_time, recovery: RECOVERY + 25 * sync_time }
    }

    /// For a majority whose round trips take so long. Hosts need several to measure their links, and several for each
    /// election.
    pub fn with_round_trip(round_trip: Duration) -> Self {
        Self { attempt: RECOVERY + 4 * round_trip, recovery: RECOVERY + 30 * round_trip }
    }
}

#[derive(Default)]
pub struct Idlers {
    /// The machine and the mark of each acknowledged write.
    written: RefCell<Vec<(&'static str, String)>>,
}

/// A live read or a subscription at one host, without the library, which would move to another one.
struct Stream {
    machine: &'static str,
    what: String,
    /// Says whether the mark has come before the end.
    task: JoinHandle<bool>,
}

async fn shows(mut stream: Streaming<impl Message>, mark: String) -> bool {
    while let Ok(Some(message)) = stream.message().await {
        if String::from_utf8_lossy(&message.encode_to_vec()).contains(&mark) {
            return true;
        }
    }
    false
}

/// Opens a stream of either kind for each idler, where the host accepts it.
async fn open_streams(stage: &Stage, host: u8, mark: &str) -> Result<Vec<Stream>> {
    let mut events = EventsClient::new(channel(host).await?);
    let mut streams = Vec::new();
    for machine in IDLERS {
        let (kind, task) = if stage.one_in(2) {
            let reads = vec![LiveRead { method: FIRED.to_owned(), ..LiveRead::default() }];
            let asked = as_admin(LiveReads { machine: machine.to_owned(), reads, ..LiveReads::default() })?;
            ("live read", events.live(asked).await.map(|open| spawn_local(shows(open.into_inner(), mark.to_owned()))))
        } else {
            let topics = vec!["fired".to_owned()];
            let asked = as_admin(WatchEvents { machine: machine.to_owned(), topics, ..WatchEvents::default() })?;
            let open = events.watch(asked).await;
            ("subscription", open.map(|open| spawn_local(shows(open.into_inner(), mark.to_owned()))))
        };
        streams.extend(task.map(|task| Stream {
            machine,
            what: format!("the {kind} of {machine} at host {host}"),
            task,
        }));
    }
    Ok(streams)
}

/// A text by which a write is recognized.
pub fn new_mark(stage: &Stage) -> String {
    format!("mark-{:012}", stage.now().as_micros())
}

/// Writes to `main`, which all hosts store, through any of these hosts.
pub async fn write_main(stage: &Stage, hosts: &[u8], patience: Patience) -> Result<()> {
    let write = async || try_main(stage, hosts, patience).await;
    stage.within(patience.recovery, "a machine with a healthy majority takes no write", write).await
}

async fn try_main(stage: &Stage, hosts: &[u8], patience: Patience) -> Result<()> {
    let client = connect_for_attempts(stage, stage.pick(hosts), patience.attempt)?;
    let request = PutRequest { key: "idlers".to_owned(), ..PutRequest::default() };
    client.write::<PutReply>(PUT, &request).await.map(drop).context("writing to main")
}

impl Idlers {
    /// Creates the machines, unless an earlier episode has.
    pub async fn create(&self, episode: &Episode<'_>, operator: &Operator) -> Result<()> {
        if self.written.borrow().is_empty() {
            for name in IDLERS {
                operator.run(&format!("machine create {name} --module beacon.wasm")).await?;
            }
            self.write_all(episode).await?;
        }
        Ok(())
    }

    /// Sets an alarm that fires at once, and so puts its name into a read's result and into an event.
    pub async fn write(
        &self,
        stage: &Stage,
        hosts: &[u8],
        name: &'static str,
        mark: &str,
        patience: Patience,
    ) -> Result<()> {
        let set = script(Action::SetAlarm(SetAlarm { name: mark.to_owned(), at_us: 1, ..SetAlarm::default() }));
        let write = async || {
            let host = stage.pick(hosts);
            let client = connect_for_attempts(stage, host, patience.attempt)?.machine(name);
            let written = client.write::<Done>("beacon.v1.Beacon/Run", &set).await;
            stage.note(format_args!(
                "a write to {name} at host {host}: {:?}",
                written.as_ref().map_err(ToString::to_string)
            ));
            written.with_context(|| format!("writing to {name} at host {host}"))
        };
        stage.within(patience.recovery, "a machine with a healthy majority takes no write", write).await?;
        self.written.borrow_mut().push((name, mark.to_owned()));
        Ok(())
    }

    /// Writes to each idler through the members.
    pub async fn write_all(&self, Episode { stage, hosts, .. }: &Episode<'_>) -> Result<()> {
        for name in IDLERS {
            self.write(stage, &hosts.members(), name, &new_mark(stage), Patience::USUAL).await?;
        }
        Ok(())
    }

    /// Checks that the idlers have all acknowledged writes.
    pub async fn check(&self, Episode { stage, hosts, .. }: &Episode<'_>) -> Result<()> {
        let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.with_consistency(Consistency::Linearizable);
        for name in IDLERS {
            let has_all = async || {
                let fired: FiredReply = client.machine(name).read(FIRED, &FiredRequest::default()).await?;
                for (_, mark) in self.written.borrow().iter().filter(|(machine, _)| *machine == name) {
                    ensure!(fired.firings.iter().any(|one| one.name == *mark), "{name} lacks {mark}");
                }
                Ok(())
            };
            stage.until("an acknowledged write cannot be read", has_all).await?;
        }
        Ok(())
    }

    /// Lets the fault last until the cluster has coped with it by itself.
    pub async fn endure(&self, episode: &Episode<'_>, operator: &Operator) -> Result<()> {
        let Episode { stage, faults, .. } = episode;
        self.create(episode, operator).await?;
        let voters = operator.settled_voters().await?;
        let mark = new_mark(stage);
        let mut streams = Vec::new();
        let ids = operator.ids().await?;
        // A frozen host cannot end its streams. Clients notice that it answers no pings.
        for host in episode.cast.victims.iter().copied().skip((episode.fault == Fault::Pause).into()) {
            streams.extend(open_streams(stage, host, &mark).await?);
        }
        ensure!(streams.len() >= IDLERS.len(), "healthy hosts have accepted only {} streams", streams.len());
        // The groups become quiescent before the fault, and sometimes again within it.
        stage.pause(1_000..3_000).await;
        episode.with_fault(stage.pause(0..6_000)).await?;

        let Harm { ailing, untouched, is_evident } = faults.harm();
        let has_majority = |name: &str| {
            let lost = ailing.iter().filter(|host| voters[name].contains(&ids[host])).count();
            2 * lost < voters[name].len()
        };
        // The directory has the voters of `main`, and hosts need it to confirm names.
        let serves = |name: &str| has_majority(name) && has_majority("main");
        for name in IDLERS.into_iter().filter(|name| serves(name)) {
            self.write(stage, &untouched, name, &mark, Patience::USUAL).await?;
        }
        if serves("main") {
            write_main(stage, &untouched, Patience::USUAL).await?;
        }
        let are_fresh = async || {
            let stale = streams.iter().filter(|stream| serves(stream.machine) && !stream.task.is_finished());
            let stale: Vec<_> = stale.map(|stream| &stream.what).collect();
            ensure!(stale.is_empty(), "{stale:?}");
            Ok(())
        };
        stage.within(RECOVERY, "a stream is stale, and stays open", are_fresh).await?;
        for Stream { task, .. } in streams {
            task.abort();
            if let Ok(is_fresh) = task.await {
                stage.occurs(if is_fresh { Feature::FreshStream } else { Feature::EndedStream });
            }
        }
        if is_evident {
            let fails = async || {
                // Only a disk that has work shows its fault.
                let _ = try_main(stage, &untouched, Patience::USUAL).await;
                operator.sees_trouble(stage.pick(&untouched)).await
            };
            stage.within(RECOVERY, "`status` does not report a fault", fails).await?;
        }
        episode.end_fault().await?;
        self.check(episode).await
    }
}
