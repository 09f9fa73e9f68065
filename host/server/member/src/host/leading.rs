//! How much this host leads, and whether it should lead at all. Other hosts hear of that with its Raft messages.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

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

/// This host as a leader.
pub struct Leading {
    /// As of a moment ago.
    led: Mutex<Led>,
    stopping: AtomicBool,
    /// Whether other hosts should lead instead of this one.
    unfit: watch::Sender<bool>,
}

impl Default for Leading {
    fn default() -> Self {
        Self { led: Mutex::new(Led { groups: 0, load: u32::MAX }), stopping: false.into(), unfit: Default::default() }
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
        HostCondition { leads: (!self.is_stopping()).then_some(groups), load: Some(load), ..HostCondition::default() }
    }

    /// Records that this host stops. From now on it must not get leadership.
    pub fn stop(&self) {
        self.stopping.store(true, Relaxed);
    }

    /// Whether this host stops.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    /// Records whether other hosts should lead instead of this one. Its groups then pass their leadership on.
    pub fn set_unfit(&self, is_unfit: bool) {
        self.unfit.send_if_modified(|unfit| std::mem::replace(unfit, is_unfit) != is_unfit);
    }

    /// Whether other hosts should lead instead of this one, now and later.
    pub fn unfit(&self) -> watch::Receiver<bool> {
        self.unfit.subscribe()
    }
}
