//! Reads of a machine's events from its database. They run on the threads for reads, and take at most half of them.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Instant,
};

use telegraft_machine::{MachineReader, OutsideWindow, Position, Subscription};
use telegraft_ports::{Cancellation, MachineFault};
use telegraft_proto::v1::Consistency;
use telegraft_raft::Index;
use telegraft_server_base::{
    process::{faults::Faults, tasks::spawn_in},
    refusal::{Cause, OLDEST_KEY, Refusal},
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    group::{inbox::NodeHandle, state::GroupState},
    routing::reads::ReadRouter,
};
use tokio::task::JoinSet;

use super::{
    bounds::Subscribers,
    event::{Event, SharedEntry, entry_bytes},
    polls::Polls,
};

/// Size of the events at which a read ends, in bytes.
const PAGE_BYTES: usize = 128 << 10;

/// The result of a read; `None` if it was canceled.
type EventsResult<T> = Result<Option<Result<T, OutsideWindow>>, MachineFault>;

/// A machine, as subscriptions read it.
pub struct EventSource {
    pub host: Arc<HostState>,
    pub group: Arc<GroupState>,
    pub reader: MachineReader,
    pub reads: ReadRouter,
    pub node: NodeHandle,
    pub polls: Arc<Polls>,
    /// Whether streams have ended for lack of a confirmation, and there has been none since.
    pub is_stale: AtomicBool,
    /// What the subscribers of all machines hold.
    pub subscribers: Arc<Subscribers>,
    /// Stops the host if the task of a hub panics. Its streams would otherwise stay open, and get nothing.
    pub faults: Faults,
}

/// The next events of a subscription.
pub struct Page {
    /// The subscription after them.
    pub subscription: Subscription,
    pub events: Vec<Event>,
    /// Whether its topics have changed.
    pub topics_changed: bool,
}

impl EventSource {
    /// Names the machine's log.
    pub fn origin(&self) -> String {
        self.host.origin(self.group.id)
    }

    /// Reads the next events of a subscription, in a state that has the entry `needed`.
    pub async fn read_page(
        self: &Arc<Self>,
        mut subscription: Subscription,
        needed: Index,
        deadline: Instant,
    ) -> Result<Page, Refusal> {
        let after = subscription.position();
        let host = self.host.clone();
        let subscribers = self.subscribers.clone();
        let read = move |reader: &MachineReader, _: &Cancellation| {
            Ok(Some(reader.events(after.complete_through(), PAGE_BYTES)?.map(|range| {
                let mut events = Vec::new();
                let mut has_changed = false;
                for entry in range.entries {
                    // The entry counts twice, for its encoding.
                    let queued = subscribers.reserve(2 * entry_bytes(&entry), &host.ports.bounds)?;
                    has_changed |= SharedEntry::new(entry, 1, Some(queued)).deliver(&mut subscription, &mut events);
                }
                subscription.skip_to(range.through);
                Ok(Page { subscription, events, topics_changed: has_changed })
            })))
        };
        self.read(after, needed, deadline, read).await?
    }

    /// Runs a read of the events after `after`, in a state that has the entry `needed`. The read gets a task of its
    /// own, because a stream that its transport does not poll must not keep a permit.
    pub async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        after: Position,
        needed: Index,
        deadline: Instant,
        read: impl FnOnce(&MachineReader, &Cancellation) -> EventsResult<T> + Send + 'static,
    ) -> Result<T, Refusal> {
        let source = self.clone();
        let mut task = JoinSet::new();
        spawn_in(&mut task, async move {
            // Waits before taking a permit, because the machine may be busy with a long write.
            source.group.until_visible(needed, deadline).await;
            let permit = source.subscribers.acquire_read_permit(deadline).await?;
            let reader = source.reader.clone();
            let query = Box::new(move |canceled: &Cancellation| {
                let _permit = permit;
                Ok(read(&reader, canceled)?.map(|result| (needed, result)))
            });
            source.reads.run("events".to_owned(), query, Consistency::AtLeast, needed.max(1), deadline).await
        });
        match task.join_next().await {
            Some(Ok(answer)) => answer?.1.map_err(|outside| too_old(after, outside)),
            _ => Err(Refusal::new(Cause::StartingOrStopping, "this host is stopping: ask another host")),
        }
    }
}

fn too_old(position: Position, OutsideWindow { oldest }: OutsideWindow) -> Refusal {
    let message = format!(
        "events after the position {position} have left the machine's window, which begins after {oldest}: read the state again, \
         and subscribe after the index of that read"
    );
    Refusal::new(Cause::PositionTooOld, message).with_metadata(OLDEST_KEY, oldest)
}
