//! Subscriptions to the events of a machine that has a replica on this host (docs/clients/events.md).
//!
//! [`MachineEvents::subscribe`] returns a [`Subscriber`], which yields the selected events after a position, in order
//! and each once. It gets new events from the machine's hub. It reads the database for those that the hub has not
//! queued for it: events from before it began, from a snapshot, or from a time when its queue was full.
//!
//! | file | owns |
//! |---|---|
//! | `event` | an event, whose memory and encodings all its subscribers share |
//! | `topics` | the index from topics to subscribers |
//! | `hub` | the subscribers of one machine and their queues; the applying thread fills them |
//! | `upkeep`, `staleness` | the task of a hub, which reports progress; when this host cannot serve a machine's clients |
//! | `polls` | asks the voters whether this host has all committed entries |
//! | `live`, `live_hub`, `throttle` | live reads: those of one client; those of one machine, and their task; their CPU time |
//! | `stored` | reads of events from the database |
//! | `subscriber` | one subscriber, and its change between the database and the hub |
//! | `bounds` | what the subscribers of all machines may hold |
//! | `watch` | how the subscription of a client begins |
//! | `settings` | the window of a machine's events, and its watched tables |

mod bounds;
mod event;
mod hub;
pub mod live;
mod live_hub;
mod polls;
pub mod settings;
mod staleness;
mod stored;
mod subscriber;
mod throttle;
mod topics;
mod upkeep;
pub mod watch;

use std::{
    sync::{Arc, Weak, atomic::Ordering::SeqCst},
    time::Instant,
};

use parking_lot::Mutex;
use telegraft_config::settings::Settings;
use telegraft_machine::{Position, Subscription};
use telegraft_raft::Index;
use telegraft_server_base::{
    process::faults::{Faults, spawn_task},
    refusal::{Cause, INDEX_KEY, OLDEST_KEY, ORIGIN_KEY, Refusal, subscription_ended},
    telemetry::page::{Labels, Page},
};
use telegraft_server_cluster::machines::{
    Feature, Machine, Machines,
    per_machine::PerMachine,
    problems::{Problems, ReportScope},
};
use telegraft_server_replica::routing::reads::until_linearizable;

use self::{
    bounds::Subscribers,
    hub::Hub,
    live_hub::{CloseReceiver, LiveHub},
    polls::{Poller, Polls},
    stored::EventSource,
};
pub use self::{event::Event, subscriber::Subscriber};

/// Why the subscriptions of a replica end with it.
const STOPPED: &str = "the machine has stopped on this host";

/// The subscriptions of all machines on this host.
pub struct Subscriptions {
    /// What their subscribers hold.
    pub subscribers: Arc<Subscribers>,
    polls: Arc<Polls>,
    machines: PerMachine<MachineEvents>,
}

impl Subscriptions {
    /// Creates the subscriptions of a host that has no machines yet.
    pub fn new(settings: &Settings) -> Arc<Self> {
        Arc::new(Self {
            subscribers: Subscribers::new(settings),
            polls: Arc::default(),
            machines: PerMachine::default(),
        })
    }

    /// The events of a machine.
    ///
    /// # Errors
    ///
    /// Fails if its replica has stopped.
    pub fn of_machine(&self, machine: &Machine) -> Result<Arc<MachineEvents>, Refusal> {
        self.machines.get(machine).ok_or_else(|| subscription_ended(Cause::StartingOrStopping, STOPPED))
    }

    /// Ends all subscriptions, and refuses further ones, because the host stops.
    pub fn close(&self) {
        self.machines.all().iter().for_each(|(_, events)| events.close("this host is stopping"));
    }
}

impl Feature for Subscriptions {
    fn start(self: Arc<Self>, machines: &Arc<Machines>) {
        let host = machines.host.clone();
        machines.controllers.start(Poller { polls: self.polls.clone(), host, running: machines.running.clone() });
    }

    fn replica_starts(&self, machine: &Arc<Machine>, faults: &Faults) {
        self.machines.insert(machine, MachineEvents::new(machine, self, faults.clone()));
    }

    fn replica_stops(&self, machine: &Machine) {
        if let Some(events) = self.machines.remove(machine) {
            events.close(STOPPED);
        }
    }

    fn report(&self, _: &Machines, scope: ReportScope<'_>, problems: &mut Problems) {
        if let ReportScope::Host = scope
            && let Some(condition) = self.subscribers.limit_condition()
        {
            problems.add(condition);
        }
    }

    fn metrics(&self, _: &Machines, page: &mut Page) {
        page.add_rows(self.subscribers.metrics());
        let count = |events: &MachineEvents| events.live_hub().map_or(0, |hub| hub.reads.count() as u64);
        let reads = self.machines.all().iter().map(|(_, events)| count(events)).sum();
        page.add_rows([("live_reads", "Different reads that are live on this host.", reads)]);
        let help = "Time from applying a change until a waiting client's live results are ready.";
        page.add_histograms("telegraft_live_delay_seconds", help, [(Labels::new(), &self.subscribers.live_delays)]);
    }
}

/// The events of one machine.
pub struct MachineEvents {
    stored: Arc<EventSource>,
    /// The hub while there are subscribers, or why there can be no more.
    hub: Mutex<Result<Weak<Hub>, &'static str>>,
    /// The same for live reads.
    live: Mutex<Result<Weak<LiveHub>, &'static str>>,
}

impl MachineEvents {
    /// Creates the events of a machine. They cost nothing until there is a subscriber.
    fn new(
        Machine { host, group, node, reader, reads, .. }: &Machine,
        subscriptions: &Subscriptions,
        faults: Faults,
    ) -> Self {
        let stored = EventSource {
            host: host.clone(),
            group: group.clone(),
            reader: reader.clone(),
            reads: reads.clone(),
            node: node.clone(),
            polls: subscriptions.polls.clone(),
            is_stale: false.into(),
            subscribers: subscriptions.subscribers.clone(),
            faults,
        };
        Self { stored: Arc::new(stored), hub: Mutex::new(Ok(Weak::new())), live: Mutex::new(Ok(Weak::new())) }
    }

    /// A position after everything that was committed before this call.
    ///
    /// # Errors
    ///
    /// Fails if no majority confirms it before the deadline.
    pub async fn newest_position(&self, deadline: Instant) -> Result<Position, Refusal> {
        let EventSource { host, group, reads, .. } = &*self.stored;
        reads.check_member()?;
        tokio::select! {
            biased;
            why = group.status.until_halted() => Err(Refusal::halted(&why)),
            confirmed = until_linearizable(host, group, &self.stored.node, deadline) => {
                confirmed?;
                self.stored.is_stale.store(false, SeqCst);
                Ok(Position::end_of(group.applied_index()))
            }
        }
    }

    fn is_stale(&self) -> bool {
        self.stored.is_stale.load(SeqCst)
    }

    /// Reads the `after` of a request: a position, and maybe `@` and its origin. `None` if it is empty.
    ///
    /// # Errors
    ///
    /// Fails if it is not a position, and with [`Cause::OtherOrigin`] if it belongs to another log.
    pub async fn parse_position(&self, after: &str, deadline: Instant) -> Result<Option<Position>, Refusal> {
        if after.is_empty() {
            return Ok(None);
        }
        let (position, origin) = after.split_once('@').unwrap_or((after, ""));
        let position: Position =
            position.parse().map_err(|error| Refusal::bad_call("`after` is not a position").caused_by(error))?;
        let own_origin = self.stored.origin();
        if origin.is_empty() || origin == own_origin {
            return Ok(Some(position));
        }
        // This fails on a host that has not heard yet that its machine was replaced, so the client asks another one.
        let newest = self.newest_position(deadline).await?;
        let message = format!(
            "the position {position} belongs to another log than this machine's, whose origin is {own_origin}: the machine was restored \
             or replaced, or its cluster was recovered. Read the state again, and subscribe after the index of that read"
        );
        Err(Refusal::new(Cause::OtherOrigin, message)
            .with_metadata(ORIGIN_KEY, own_origin)
            .with_metadata(INDEX_KEY, newest.index))
    }

    /// Waits until this host has applied the entry of a position.
    ///
    /// # Errors
    ///
    /// Fails if it does not catch up before the deadline, or if the machine has no such entry.
    pub async fn until_reached(&self, position: Position, deadline: Instant) -> Result<(), Refusal> {
        if position.index <= self.stored.group.newest_applied_index() {
            return Ok(());
        }
        let newest = self.newest_position(deadline).await?;
        if position.index <= newest.index {
            return Ok(());
        }
        let message = format!(
            "the position {position} is beyond this machine's log, which ends at {newest}: it belongs to another machine, or this \
             one was restored from a backup. Read the state again, and subscribe after the index of that read"
        );
        Err(Refusal::new(Cause::PositionAhead, message))
    }

    /// Moves a subscription that a module has just selected back to an earlier position, with the topics that it had
    /// there. If the module selects again because of a `recheck`, `replaced` is the old subscription, which has stopped
    /// there.
    ///
    /// # Errors
    ///
    /// Fails if the position is outside the window, if its topics are unknown, or if the events cannot be read in time.
    pub async fn rewind(
        &self,
        selected: Subscription,
        to: Position,
        replaced: Option<&Subscription>,
        deadline: Instant,
    ) -> Result<Subscription, Refusal> {
        if to == selected.position() {
            return Ok(selected);
        }
        let needed = selected.position().index;
        let read =
            self.stored.read(to, needed, deadline, move |reader, canceled| reader.rewind(selected, to, canceled));
        read.await?.into_verified(replaced).map_err(|oldest| {
            let message = format!(
                "the module has called `recheck` at {oldest}, so it is unknown which events after the position {to} were for this \
                 subscriber: read the state again, and subscribe after the index of that read"
            );
            Refusal::new(Cause::PositionTooOld, message).with_metadata(OLDEST_KEY, oldest)
        })
    }

    /// Begins a subscription after its position. `activated` is the index at which the module that has selected its
    /// topics was activated: then it ends when another one is.
    ///
    /// # Errors
    ///
    /// Fails with [`Cause::PositionTooOld`] if the position is outside the window, if this host is behind it until the
    /// deadline, and at the bounds of subscribers.
    pub async fn subscribe(
        &self,
        subscription: Subscription,
        activated: Option<Index>,
        deadline: Instant,
    ) -> Result<Subscriber, Refusal> {
        let EventSource { host, group, reads, .. } = &*self.stored;
        reads.check_member()?;
        if let Some(why) = group.status.halted() {
            return Err(Refusal::halted(&why));
        }
        let seat = self.stored.subscribers.admit(&host.ports.bounds)?;
        self.until_reached(subscription.position(), deadline).await?;
        let (hub, id) = self.enter_hub()?;
        Subscriber::begin(hub, id, seat, subscription, activated, deadline).await
    }

    /// Ends all subscriptions, and refuses further ones. `why` completes "the subscription ends because …".
    fn close(&self, why: &'static str) {
        let hub = std::mem::replace(&mut *self.hub.lock(), Err(why));
        if let Some(hub) = hub.ok().and_then(|hub| hub.upgrade()) {
            hub.close(subscription_ended(Cause::StartingOrStopping, why));
        }
        let live = std::mem::replace(&mut *self.live.lock(), Err(why));
        live.iter()
            .filter_map(Weak::upgrade)
            .for_each(|live| live.close(subscription_ended(Cause::StartingOrStopping, why)));
    }

    fn live_hub(&self) -> Option<Arc<LiveHub>> {
        self.live.lock().as_ref().ok()?.upgrade()
    }

    /// Enters the hub of live reads, which is opened if necessary.
    fn enter_live(&self) -> Result<(Arc<LiveHub>, CloseReceiver), Refusal> {
        let mut current = self.live.lock();
        if let Some(hub) = current.as_ref().map_err(|why| subscription_ended(Cause::StartingOrStopping, why))?.upgrade()
            && let Some(closed) = hub.enter()
        {
            return Ok((hub, closed));
        }
        let (hub, closed) = LiveHub::open(self.stored.clone());
        *current = Ok(Arc::downgrade(&hub));
        Ok((hub, closed))
    }

    /// Takes a slot in the hub, which is opened if necessary. Returns the hub, and the slot's id.
    fn enter_hub(&self) -> Result<(Arc<Hub>, usize), Refusal> {
        let mut current = self.hub.lock();
        if let Some(hub) = current.as_ref().map_err(|why| subscription_ended(Cause::StartingOrStopping, why))?.upgrade()
            && let Some(id) = hub.enter()
        {
            return Ok((hub, id));
        }
        let (hub, id) = Hub::open(self.stored.clone());
        spawn_task("subscriptions", self.stored.faults.clone(), upkeep::run(hub.clone()));
        *current = Ok(Arc::downgrade(&hub));
        Ok((hub, id))
    }
}
