//! This host's copy of the directory's state, which its own task replaces and all others read.

use std::{sync::Arc, time::Instant};

use telegraft_directory::State;
use tokio::sync::watch;

/// The newest state of the directory.
///
/// It hands out the state, never a guard of its lock. A thread that took that lock twice would wait forever if the
/// state was to be replaced in between, and an I/O thread that waits stops the whole host.
#[derive(Default)]
pub struct DirectoryCopy {
    state: watch::Sender<Arc<State>>,
    /// The state's version of settings, and its feature level.
    settings: watch::Sender<(u64, u32)>,
    /// The number of removed hosts in the state.
    removed: watch::Sender<usize>,
}

impl DirectoryCopy {
    /// The current state.
    pub fn current(&self) -> Arc<State> {
        self.state.borrow().clone()
    }

    /// A receiver that hears of each new state.
    pub fn subscribe(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    /// A receiver that hears only of states in which prefixes may give a machine other settings.
    pub fn watch_settings(&self) -> watch::Receiver<(u64, u32)> {
        self.settings.subscribe()
    }

    /// A receiver that hears only of states in which another host is removed.
    pub fn watch_removals(&self) -> watch::Receiver<usize> {
        self.removed.subscribe()
    }

    /// Waits until `wanted` is true of the state. Returns `false` if the deadline passes first.
    pub async fn wait_until(&self, deadline: Instant, wanted: impl Fn(&State) -> bool) -> bool {
        let mut states = self.subscribe();
        tokio::time::timeout_at(deadline.into(), states.wait_for(|state| wanted(state))).await.is_ok()
    }

    /// Replaces the state. `HostState::publish_directory` does that together with the settings.
    pub(crate) fn replace(&self, state: Arc<State>) {
        let settings = (state.settings_version(), state.level);
        let removed = state.hosts.len() - state.present_hosts().count();
        self.state.send_replace(state);
        self.removed.send_if_modified(|known| std::mem::replace(known, removed) != removed);
        self.settings.send_if_modified(|known| std::mem::replace(known, settings) != settings);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_keeps_the_state_holds_up_nobody() {
        let copy = DirectoryCopy::default();
        let kept = copy.current();
        let mut next = State::default();
        next.index = 7;
        copy.replace(Arc::new(next));
        assert_eq!((kept.index, copy.current().index), (0, 7));
    }
}
