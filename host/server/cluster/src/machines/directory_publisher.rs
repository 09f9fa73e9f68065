//! Publishes the directory's states to the rest of the host, or withholds them while they are older than those that the
//! host has acted on before.

use std::sync::Arc;

use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_raft::Index;
use telegraft_server_member::host::state::HostState;
use tokio::sync::Notify;

/// Passes the directory's states on to the rest of the host. While it withholds them, it has the newest one, and the
/// condition that ends the withholding.
#[derive(Default)]
pub struct DirectoryPublisher {
    withheld: Mutex<Option<(ReleaseCondition, Arc<State>)>>,
    released: Notify,
}

/// How long the directory's states are withheld.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReleaseCondition {
    /// Until it has applied this entry, which its log knows to be committed.
    Applied(Index),
    /// Until a majority has confirmed that it is up to date. The log alone does not say how far the lost file had come.
    Confirmed,
}

impl DirectoryPublisher {
    /// Publishes a new state, or keeps it.
    pub fn offer(&self, host: &HostState, state: &State) {
        match &mut *self.withheld.lock() {
            Some((_, newest)) => *newest = Arc::new(state.clone()),
            None => publish(host, Arc::new(state.clone())),
        }
    }

    /// Publishes the newest state, and all later ones. The lock keeps them in order.
    pub fn release(&self, host: &HostState) {
        let mut withheld = self.withheld.lock();
        if let Some((_, newest)) = withheld.take() {
            publish(host, newest);
        }
        self.released.notify_waiters();
    }

    /// Waits until the states are published.
    pub async fn until_released(&self) {
        // Created before the check, so that a release between the two is not missed.
        let released = self.released.notified();
        if self.release_condition().is_some() {
            released.await;
        }
    }

    /// Withholds all states from now on.
    pub fn withhold(&self, until: ReleaseCondition) {
        let newest = self.newest();
        *self.withheld.lock() = Some((until, newest));
    }

    /// The state that is withheld; an empty one if there is none.
    pub fn newest(&self) -> Arc<State> {
        self.withheld.lock().as_ref().map(|(_, newest)| newest.clone()).unwrap_or_default()
    }

    /// How long the states are withheld; `None` if they are published.
    pub fn release_condition(&self) -> Option<ReleaseCondition> {
        self.withheld.lock().as_ref().map(|(until, _)| *until)
    }
}

/// Makes a state the one that the rest of the host sees, unless it is older than this host's admission.
fn publish(host: &HostState, state: Arc<State>) {
    // A host that has just joined replays the directory's log from its beginning. The early entries have outdated
    // information about the other hosts.
    if state.index >= host.member.as_of {
        host.publish_directory(state);
    }
}
