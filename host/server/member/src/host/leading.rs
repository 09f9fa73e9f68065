//! How much this host leads, and whether it should lead at all. Other hosts hear of that with its Raft messages.

use parking_lot::Mutex;
use telegraft_proto::internal::HostCondition;
use tokio::sync::watch;

/// What a host leads.
#[derive(Clone, Copy)]
pub struct LeaderLoad {
    /// Number of groups; `u32::MAX` if the host wants no more of them.
    pub groups: u32,
    /// Entries a second that they have had lately; `u32::MAX` if that is not known.
    pub load: u32,
}

impl LeaderLoad {
    /// What another host has said.
    pub fn from_condition(condition: &HostCondition) -> Self {
        Self { groups: condition.leads.unwrap_or(u32::MAX), load: condition.load.unwrap_or(u32::MAX) }
    }
}

/// How far a host is in its stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownPhase {
    /// It has not been told to stop.
    Running,
    /// Its health checks fail and other hosts take over its groups, but it still answers every call (`shutdown.delay`).
    Delaying,
    /// It is closing its ports, and finishing the calls under way.
    Closing,
}

/// This host as a leader.
pub struct LeadershipState {
    /// What this host led when that was last counted.
    load: Mutex<LeaderLoad>,
    phase: watch::Sender<ShutdownPhase>,
    /// Whether other hosts should lead instead of this one.
    unfit: watch::Sender<bool>,
}

impl Default for LeadershipState {
    fn default() -> Self {
        Self {
            load: Mutex::new(LeaderLoad { groups: 0, load: u32::MAX }),
            phase: watch::Sender::new(ShutdownPhase::Running),
            unfit: Default::default(),
        }
    }
}

impl LeadershipState {
    /// Records what this host leads now.
    pub fn set_load(&self, led: LeaderLoad) {
        *self.load.lock() = led;
    }

    /// The part of this host's condition that says what it leads.
    pub fn condition(&self) -> HostCondition {
        let LeaderLoad { groups, load } = *self.load.lock();
        let stopping = self.is_stopping();
        HostCondition { leads: (!stopping).then_some(groups), load: Some(load), stopping, ..HostCondition::default() }
    }

    /// Records that this host stops after a delay, in which its groups pass their leadership on.
    pub fn begin_delay(&self) {
        self.phase.send_replace(ShutdownPhase::Delaying);
        self.set_unfit(true);
    }

    /// Records that this host stops now. From now on it must not get leadership.
    pub fn begin_closing(&self) {
        self.phase.send_replace(ShutdownPhase::Closing);
    }

    /// How far this host is in its stop.
    pub fn phase(&self) -> ShutdownPhase {
        *self.phase.borrow()
    }

    /// A receiver that is notified when the phase changes.
    pub fn watch_phase(&self) -> watch::Receiver<ShutdownPhase> {
        self.phase.subscribe()
    }

    /// Whether this host stops, now or after its delay.
    pub fn is_stopping(&self) -> bool {
        self.phase() != ShutdownPhase::Running
    }

    /// Records whether other hosts should lead instead of this one. Its groups then pass their leadership on.
    pub fn set_unfit(&self, is_unfit: bool) {
        let is_unfit = is_unfit || self.phase() == ShutdownPhase::Delaying;
        self.unfit.send_if_modified(|unfit| std::mem::replace(unfit, is_unfit) != is_unfit);
    }

    /// Whether other hosts should lead instead of this one, now and later.
    pub fn watch_unfit(&self) -> watch::Receiver<bool> {
        self.unfit.subscribe()
    }
}
