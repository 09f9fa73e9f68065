//! [`LiveStream`]: the live reads of one client (docs/clients/live.md).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::{LIVE_BYTES_MAX, LiveDigest, LiveEnd, LiveUpdate, Position, Read};
use telegraft_proto::{
    internal::Caller,
    v1::{LiveRead, LiveReads},
};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, Refusal, subscription_ended};
use telegraft_server_cluster::machines::{Machines, calls::check_form, resolved::ResolvedMachine};
use tokio::sync::oneshot;

use super::{
    Subscriptions,
    bounds::{MemoryReservation, SubscriberPermit},
    live_hub::{CloseReceiver, LiveHub},
    stored::EventSource,
};

/// Maximum number of a stream's reads.
const READS_MAX: usize = 256;
/// Bytes with which a read counts, in addition to its request and its caller.
const READ_BYTES: usize = 1 << 10;
/// Time without results after which a stream shows that it is alive. Proxies end one that is silent for long.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The next results of a stream. They count for the host's memory until this is dropped.
pub struct LiveResultStream {
    /// The results, and their index.
    pub update: LiveUpdate,
    _counted: Option<MemoryReservation>,
}

/// Live reads that advance together. They end when this is dropped.
pub struct LiveStream {
    hub: Arc<LiveHub>,
    closed: CloseReceiver,
    machine: ResolvedMachine,
    client: u64,
    /// The index of the newest results; `None` before the first ones.
    index: Option<Index>,
    pending_results: Option<oneshot::Receiver<Result<LiveResultStream, Refusal>>>,
    _counted: (SubscriberPermit, MemoryReservation),
}

impl Drop for LiveStream {
    fn drop(&mut self) {
        self.hub.reads.remove_client(self.client);
    }
}

impl LiveStream {
    /// Checks a request, and makes its reads live.
    pub async fn begin(
        machines: &Machines,
        subscriptions: &Subscriptions,
        LiveReads { machine: name, reads, min_index, origin }: LiveReads,
        caller: Option<Caller>,
        timeout: Option<Duration>,
    ) -> Result<Self, Refusal> {
        let machine = machines.resolver.resolve_for_calls(&name).await?;
        if !(1..=READS_MAX).contains(&reads.len()) {
            return Err(Refusal::bad_call(format!("a stream has 1 to {READS_MAX} live reads, not {}", reads.len())));
        }
        let deadline = machine.writes.deadline(timeout);
        for LiveRead { method, payload, .. } in &reads {
            check_form(&machine.host, method, payload.len())?;
            machine.check_unary(method)?;
            machine.check_route(method, caller.as_ref())?;
            if machine.reader.active().is_some_and(|active| active.is_query(method) == Some(false)) {
                return Err(Refusal::bad_call(format!("`{method}` is a write, and only reads can be live")));
            }
        }
        let overhead_bytes = READ_BYTES + caller.as_ref().map_or(0, Caller::encoded_len);
        let counted =
            admit(&machine, subscriptions, reads.iter().map(|read| overhead_bytes + read.encoded_len()).sum())?;
        machine.check_origin(&name, &origin, deadline).await?;
        machine.until_set_up(deadline).await?;
        let to_read = |LiveRead { method, payload, digest }| {
            (Read { method, payload, caller: caller.clone() }, digest[..].try_into().ok())
        };
        Self::make_live(machine, subscriptions, reads.into_iter().map(to_read).collect(), min_index, deadline, counted)
            .await
    }

    /// Makes one read live that the host has chosen itself, for a call that waits or for a stream that polls. `known`
    /// is the digest of a result that is not to be reported again.
    pub async fn of_read(
        machine: ResolvedMachine,
        subscriptions: &Subscriptions,
        read: Read,
        known: Option<LiveDigest>,
        min_index: Index,
    ) -> Result<Self, Refusal> {
        let bytes = READ_BYTES + read.payload.len() + read.caller.as_ref().map_or(0, Caller::encoded_len);
        let counted = admit(&machine, subscriptions, bytes)?;
        let deadline = machine.writes.deadline(None);
        Self::make_live(machine, subscriptions, vec![(read, known)], min_index, deadline, counted).await
    }

    /// Adds reads to the machine's hub, once this replica is current enough for them.
    async fn make_live(
        machine: ResolvedMachine,
        subscriptions: &Subscriptions,
        mut reads: Vec<(Read, Option<LiveDigest>)>,
        min_index: Index,
        deadline: Instant,
        counted: (SubscriberPermit, MemoryReservation),
    ) -> Result<Self, Refusal> {
        let events = subscriptions.of_machine(&machine)?;
        // A client that could resume on a stale replica, again and again, would take its old results for current ones.
        let needs_majority = min_index == 0 || events.is_stale();
        let index =
            if needs_majority { events.newest_position(deadline).await?.index.max(min_index) } else { min_index };
        events.until_reached(Position::end_of(index), deadline).await?;

        // The payload is copied: a slice would keep the whole request in memory, as long as any client has that read.
        for (read, _) in &mut reads {
            read.payload = Bytes::copy_from_slice(&read.payload);
        }
        let (hub, closed) = events.enter_live()?;
        let client = hub.reads.add_client(reads, index);
        Ok(Self { hub, closed, machine, client, index: None, pending_results: None, _counted: counted })
    }

    /// Names the log that its indexes belong to.
    pub fn origin(&self) -> &str {
        &self.machine.origin
    }

    /// Waits for the next results. After a long silence, returns an empty update. Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// Returns the refusal that ends the stream.
    pub async fn next(&mut self) -> Result<LiveResultStream, Refusal> {
        let pending = self.pending_results.get_or_insert_with(|| {
            let (sender, receiver) = oneshot::channel();
            let stored = self.hub.stored.clone();
            self.hub.reads.request_update(self.client, move |update| drop(sender.send(to_results(&stored, update))));
            receiver
        });
        let stopped = || subscription_ended(Cause::StartingOrStopping, "this host is stopping");
        let results = tokio::select! {
            biased;
            why = self.closed.wait_for(Option::is_some) => return Err(why.ok().and_then(|why| why.clone()).unwrap_or_else(stopped)),
            results = pending => results.map_err(|_| stopped()).flatten()?,
            () = tokio::time::sleep(KEEPALIVE_INTERVAL), if self.index.is_some() => {
                let update = LiveUpdate { index: self.index.unwrap_or(0), ..LiveUpdate::default() };
                return Ok(LiveResultStream { update, _counted: None });
            }
        };
        self.pending_results = None;
        self.index = Some(results.update.index);
        // The caller's permissions were checked for the machine's name, so it gets nothing once the machine has lost
        // that.
        self.machine.check_name().map(|()| results)
    }
}

/// Counts a client whose reads have this many bytes, unless the host has no room for it or cannot serve the machine.
fn admit(
    machine: &ResolvedMachine,
    subscriptions: &Subscriptions,
    bytes: usize,
) -> Result<(SubscriberPermit, MemoryReservation), Refusal> {
    let bounds = &machine.host.ports.bounds;
    let counted = (subscriptions.subscribers.admit(bounds)?, subscriptions.subscribers.reserve(bytes as u64, bounds)?);
    machine.reads.check_member()?;
    machine.check_not_halted()?;
    Ok(counted)
}

/// Prepares an update of live reads for sending: records its delay, and reserves its bytes in the subscribers' memory
/// until the result is dropped. If the reads have ended instead, returns the refusal that says why.
fn to_results(
    EventSource { host, subscribers, .. }: &EventSource,
    update: Result<LiveUpdate, LiveEnd>,
) -> Result<LiveResultStream, Refusal> {
    let update = update.map_err(|end| match end {
        LiveEnd::Canceled => Refusal::new(
            Cause::Deadline,
            "the live reads together ran longer than this host allows (machine.query_time_max)",
        ),
        LiveEnd::Interrupted => {
            Refusal::bad_call("one of the live reads needs too much memory for its SQL: have it read less")
        }
        LiveEnd::TooLarge => Refusal::bad_call(format!(
            "the results of the live reads have over {LIVE_BYTES_MAX} bytes together: have them read less"
        )),
        LiveEnd::Fault(fault) => Refusal::read_failed(fault),
    })?;
    subscribers.live_delays.record(update.delay);
    Ok(LiveResultStream { _counted: Some(subscribers.reserve(update.bytes as u64, &host.ports.bounds)?), update })
}
