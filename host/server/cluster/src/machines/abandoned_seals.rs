//! Unseals a machine whose rename or drop was begun and never ended, because the host that began it has died. Until
//! then, the machine refuses its calls.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use imbl::ordmap::DiffItem;
use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_proto::internal::Fence;
use telegraft_server_controllers::{Controller, MachineKey, Next, Progress, Scope, Spec};

use super::{directory_handle::DirectoryHandle, sealing};

/// Time after which an intent counts as abandoned.
const INTENT_TIME_MAX: Duration = Duration::from_secs(8);
/// The longest pause between two attempts to end an intent. It is short, because calls fail meanwhile.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of intents that are ended at once.
const STEPS_MAX: usize = 8;

/// The controller that ends abandoned intents. Runs on each host, so that the age of an intent survives an election.
pub(super) struct AbandonedSeals {
    directory: DirectoryHandle,
    intents: Mutex<Intents>,
}

/// The intents to seal a machine that a state of the directory has.
#[derive(Default)]
struct Intents {
    state: Arc<State>,
    by_group: BTreeMap<u64, Intent>,
}

#[derive(Clone, Copy)]
struct Intent {
    /// The epoch of its fence.
    epoch: u64,
    first_seen_at: Instant,
}

impl Intents {
    /// Moves on to a newer state. Looks only at the records that have changed.
    fn update(&mut self, newest: Arc<State>) {
        for change in self.state.machines.diff(&newest.machines) {
            match change {
                DiffItem::Add(group, record) | DiffItem::Update { new: (group, record), .. } if record.sealing => {
                    let epoch = record.epoch.saturating_add(1);
                    let known = self.by_group.remove(group).filter(|intent| intent.epoch == epoch);
                    self.by_group.insert(*group, known.unwrap_or(Intent { epoch, first_seen_at: Instant::now() }));
                }
                DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } | DiffItem::Remove(group, _) => {
                    self.by_group.remove(group);
                }
            }
        }
        self.state = newest;
    }
}

impl AbandonedSeals {
    pub(super) fn new(directory: DirectoryHandle) -> Self {
        Self { directory, intents: Mutex::default() }
    }
}

impl Controller for AbandonedSeals {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("abandoned_seals", Scope::Host)
            .scan_on_change(self.directory.host.directory.subscribe())
            .concurrency(STEPS_MAX)
            .retry_pause_max(RETRY_PAUSE_MAX)
    }

    fn keys(&self) -> Vec<MachineKey> {
        let mut intents = self.intents.lock();
        intents.update(self.directory.host.directory.current());
        intents.by_group.keys().copied().map(MachineKey).collect()
    }

    async fn reconcile(&self, key: &MachineKey, _: &Progress) -> anyhow::Result<Next> {
        let group = key.0;
        let Some(intent) = self.intents.lock().by_group.get(&group).copied() else { return Ok(Next::AtNextScan) };
        if let Some(time_left) = INTENT_TIME_MAX.checked_sub(intent.first_seen_at.elapsed()) {
            return Ok(Next::Postponed(time_left));
        }
        let fence = Fence { group, epoch: intent.epoch };
        tracing::info!(?fence, "a command that renames or drops a machine has not ended: the name stays");
        sealing::end_intents(&self.directory.replica.writes, vec![fence])
            .await
            .context("the machine refuses calls until the directory ends its unfinished rename or drop")?;
        // This host's directory may not have applied the command yet.
        Ok(Next::After(RETRY_PAUSE_MAX))
    }
}
