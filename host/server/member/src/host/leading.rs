//! How much this host leads, and whether it should lead at all. Other hosts hear of that with its Raft messages.

use parking_lot::Mutex;
use telegraft_proto::internal::HostCondition;
use tokio::sync::watch;

/// What a host leads.
#[derive(Clone, Copy)]
pub struct Led {
    /// Number of groups; `u32::MAX` if the host wants no more of them.
    pub groups: u32,
    /// Entries a second that they have had lately; `u32::MAX` if that is not known.
    pub load: u32,
}

impl Led {
    /// What another host has said.
    pub fn of(condition: &HostCondition) -> Self {
        Self { groups: condition.leads.unwrap_or(u32::MAX), load: condition.load.unwrap_or(u32::MAX) }
    }
}

/// How far a host is in its stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It has not been told to stop.
    Running,
    /// Its health checks fail and other hosts take over its groups, but it still answers every call (`shutdown.delay`).
    Delaying,
    /// It is closing its ports, and finishing the calls under way.
    Closing,
}

/// This host as a leader.
pub struct Leading {
    /// What this host led when that was last counted.
    led: Mutex<Led>,
    phase: watch::Sender<Phase>,
    /// Whether other hosts should lead instead of this one.
    unfit: watch::Sender<bool>,
}

impl Default for Leading {
    fn default() -> Self {
        Self {
            led: Mutex::new(Led { groups: 0, load: u32::MAX }),
            phase: watch::Sender::new(Phase::Running),
            unfit: Default::default(),
        }
    }
}

impl Leading {
    /// Records what this host leads now.
    pub fn counted(&self, led: Led) {
        *self.led.lock() = led;
    }

    /// The part of this host's condition that says what it leads.
    pub fn condition(&self) -> HostCondition {
        let Led { groups, load } = *self.led.lock();
        let stopping = self.is_stopping();
        HostCondition { leads: (!stopping).then_some(groups), load: Some(load), stopping, ..HostCondition::default() }
    }

    /// Records that this host stops after a delay, in which its groups pass their leadership on.
    pub fn begin_delay(&self) {
        self.phase.send_replace(Phase::Delaying);
        self.set_unfit(true);
    }

    /// Records that this host stops now. From now on it must not get leadership.
    pub fn stop(&self) {
        self.phase.send_replace(Phase::Closing);
    }

    /// How far this host is in its stop.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// A receiver that is notified when the phase changes.
    pub fn watch_phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Whether this host stops, now or after its delay.
    pub fn is_stopping(&self) -> bool {
        self.phase() != Phase::Running
    }

    /// Records whether other hosts should lead instead of this one. Its groups then pass their leadership on.
    pub fn set_unfit(&self, is_unfit: bool) {
        let is_unfit = is_unfit || self.phase() == Phase::Delaying;
        self.unfit.send_if_modified(|unfit| std::mem::replace(unfit, is_unfit) != is_unfit);
    }

    /// Whether other hosts should lead instead of this one, now and later.
    pub fn unfit(&self) -> watch::Receiver<bool> {
        self.unfit.subscribe()
    }
}
