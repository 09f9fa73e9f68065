//! Lets a test make any controller hang, fail or panic (`controllers` in [`SimulatedConditions`]).

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use telegraft_conditions::Subject;
use telegraft_server_base::process::simulated::{ControllerFault, SimulatedConditions};

use crate::{
    controller::{Controller, Key, Next},
    progress::Progress,
    spec::Spec,
};

/// A controller whose steps first play the fault that a test has asked for. Without one, it only delegates.
pub(crate) struct WithSimulatedFaults<C: Controller> {
    name: &'static str,
    controller: Arc<C>,
    /// The keys whose last step has played a fault.
    faulted_keys: Mutex<BTreeSet<C::Key>>,
}

impl<C: Controller> WithSimulatedFaults<C> {
    pub(crate) fn new(name: &'static str, controller: Arc<C>) -> Self {
        Self { name, controller, faulted_keys: Mutex::default() }
    }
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
        let fault = SimulatedConditions::controller_fault(self.name);
        if let (Some(_), KeyOrProbe::Key(key)) = (&fault, key) {
            self.faulted_keys.lock().insert(key.clone());
        }
        match fault {
            None => {}
            Some(ControllerFault::Hang) => {
                let mut faults = SimulatedConditions::watch_controller_faults();
                faults.wait_for(|faults| faults.get(self.name) != Some(&ControllerFault::Hang)).await?;
            }
            Some(ControllerFault::Fail) => anyhow::bail!("a test makes this step fail"),
            Some(ControllerFault::Panic) => panic!("a test makes this step panic"),
        }
        let KeyOrProbe::Key(key) = key else { return Ok(Next::AtNextScan) };
        let was_faulted = self.faulted_keys.lock().remove(key);
        match self.controller.reconcile(key, progress).await? {
            // A postponed step lets a failure stand, perhaps for hours. A simulated one must end with its fault.
            Next::Postponed(pause) if was_faulted => Ok(Next::After(pause)),
            next => Ok(next),
        }
    }
}
