//! Lets a test make any controller hang, fail or panic (`controllers` in [`SimulatedConditions`]).

use std::sync::Arc;

use telegraft_conditions::Subject;
use telegraft_server_base::process::simulated::{ControllerFault, SimulatedConditions};

use crate::{
    controller::{Controller, Key, Next},
    progress::Progress,
    spec::Spec,
};

/// A controller whose steps first play the fault that a test has asked for. Without one, it only delegates.
pub(crate) struct WithSimulatedFaults<C> {
    pub(crate) name: &'static str,
    pub(crate) controller: Arc<C>,
}

/// A key of the controller, or the key that exists only during a simulated fault. With that one, a test also reaches
/// the controllers that have no work at the moment.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyOrProbe<K> {
    Key(K),
    Probe,
}

impl<K: Key> Key for KeyOrProbe<K> {
    fn group(&self) -> Option<u64> {
        if let Self::Key(key) = self { key.group() } else { None }
    }

    fn subject(&self) -> Option<Subject> {
        if let Self::Key(key) = self { key.subject() } else { None }
    }
}

impl<C: Controller> Controller for WithSimulatedFaults<C> {
    type Key = KeyOrProbe<C::Key>;

    fn spec(&self) -> Spec {
        self.controller.spec()
    }

    fn scan_stretch(&self) -> u32 {
        self.controller.scan_stretch()
    }

    fn keys(&self) -> Vec<Self::Key> {
        let probe = SimulatedConditions::controller_fault(self.name).map(|_| KeyOrProbe::Probe);
        self.controller.keys().into_iter().map(KeyOrProbe::Key).chain(probe).collect()
    }

    async fn reconcile(&self, key: &Self::Key, progress: &Progress) -> anyhow::Result<Next> {
        match SimulatedConditions::controller_fault(self.name) {
            None => {}
            Some(ControllerFault::Hang) => {
                let mut faults = SimulatedConditions::watch_controller_faults();
                faults.wait_for(|faults| faults.get(self.name) != Some(&ControllerFault::Hang)).await?;
            }
            Some(ControllerFault::Fail) => anyhow::bail!("a test makes this step fail"),
            Some(ControllerFault::Panic) => panic!("a test makes this step panic"),
        }
        match key {
            KeyOrProbe::Key(key) => self.controller.reconcile(key, progress).await,
            KeyOrProbe::Probe => Ok(Next::AtNextScan),
        }
    }
}
