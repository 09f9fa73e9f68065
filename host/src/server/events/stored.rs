//! Reads of a machine's events from its database. They run on the threads for reads, and take at most half of them.

use std::{sync::Arc, time::Instant};

use telegraft_machine::{MachineReader, OutsideWindow, Position, Subscription};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::Consistency;
use telegraft_raft::Index;
use tokio::task::JoinSet;

use super::event::{Event, SharedEntry};
use crate::server::{
    calls::reads::Reads,
    state::{
        group::GroupState,
        host::HostState,
        refusal::{Cause, OLDEST_KEY, Refusal},
    },
};

/// Size of the events at which a read ends, in bytes.
const PAGE_BYTES: usize = 128 << 10;

/// A machine, as subscriptions read it.
pub struct Stored {
    pub host: Arc<HostState>,
    pub group: Arc<GroupState>,
    pub reader: MachineReader,
    pub reads: Reads,
}

/// The next events of a subscription.
pub struct Page {
    /// The subscription after them.
    pub subscription: Subscription,
    pub events: Vec<Event>,
    /// Whether its topics have changed.
    pub has_changed: bool,
}

impl Stored {
    /// The newest entry that the machine has applied, even if reads cannot see it yet.
    pub fn applied(&self) -> Index {
        self.group.ahead.index().max(self.group.applied_index())
    }

    /// Reads the next events of a subscription, in a state that has the entry `needed`.
    pub async fn page(
        self: &Arc<Self>,
        mut subscription: Subscription,
        needed: Index,
        deadline: Instant,
    ) -> Result<Page, Refusal> {
        let after = subscription.position();
        let read = move |reader: &MachineReader| {
            Ok(reader.events(after.complete_through(), PAGE_BYTES)?.map(|range| {
                let (mut events, mut has_changed) = (Vec::new(), false);
                for entry in range.entries {
                    has_changed |= SharedEntry::new(entry, 1, None).deliver(&mut subscription, &mut events);
                }
                subscription.pass(range.through);
                Page { subscription, events, has_changed }
            }))
        };
        self.read(after, needed, deadline, read).await
    }

    /// See [`MachineReader::rewind`].
    pub async fn rewind(
        self: &Arc<Self>,
        selected: Subscription,
        to: Position,
        deadline: Instant,
    ) -> Result<Subscription, Refusal> {
        self.read(to, selected.position().index, deadline, move |reader| reader.rewind(selected, to)).await
    }

    /// Runs a read in a task of its own: a stream that its transport does not poll must not keep a turn.
    async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        after: Position,
        needed: Index,
        deadline: Instant,
        read: impl FnOnce(&MachineReader) -> Result<Result<T, OutsideWindow>, MachineFault> + Send + 'static,
    ) -> Result<T, Refusal> {
        let (stored, mut task) = (self.clone(), JoinSet::new());
        task.spawn(async move {
            // Without the turn, because the machine may be busy with a long write.
            stored.group.until_visible(needed, deadline).await;
            let turn = stored.host.subscribers.turn_to_read(deadline).await?;
            let reader = stored.reader.clone();
            let query = Box::new(move |_: &_| {
                let _turn = turn;
                read(&reader).map(|found| Some((needed, found)))
            });
            stored.reads.run("events".to_owned(), query, Consistency::AtLeast, needed.max(1), deadline).await
        });
        match task.join_next().await {
            Some(Ok(answer)) => answer?.1.map_err(|outside| too_old(after, outside)),
            _ => Err(Refusal::new(Cause::Stopping, "this host is stopping: ask another host")),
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
