//! All controllers of a host: starts and stops them, and collects their records.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use telegraft_conditions::Condition;
use telegraft_server_base::process::{
    faults::{Faults, spawn_task},
    simulated::SimulatedConditions,
};
use tokio::sync::watch;

use crate::{
    controller::Controller,
    ownership::Ownership,
    record::{ControllerStatus, Failure, Record, Records},
    runner::Runner,
    simulated::WithSimulatedFaults,
    spec::Scope,
};

/// The controllers of a host. Cheap to clone.
#[derive(Clone)]
pub struct Controllers(Arc<Registry>);

struct Registry {
    faults: Faults,
    stop: watch::Sender<bool>,
    /// Weak, because the replicas that implement it have a handle of the controllers.
    ownership: OnceLock<Weak<dyn Ownership>>,
    records: Records,
    /// The names of the controllers that were started through this registry. Its groups share its `records`.
    names: Mutex<Vec<&'static str>>,
    /// The groups, which stop with it.
    groups: Mutex<Vec<Weak<Registry>>>,
}

impl Controllers {
    /// Creates a runtime without controllers. A panic of the runtime itself is one of the `faults`.
    #[must_use]
    pub fn new(faults: Faults) -> Self {
        Self(Arc::new(Registry {
            faults,
            stop: watch::Sender::new(false),
            ownership: OnceLock::new(),
            records: Records::default(),
            names: Mutex::default(),
            groups: Mutex::default(),
        }))
    }

    /// Creates a group for controllers that may be [removed](Self::remove_all) while the host runs, such as those that
    /// depend on a setting. They stop with the others, or when the last handle of the group is dropped.
    #[must_use]
    pub fn group(&self) -> Self {
        // The lock keeps a concurrent stop from missing the new group.
        let mut groups = self.0.groups.lock();
        let group = Arc::new(Registry {
            faults: self.0.faults.clone(),
            stop: watch::Sender::new(*self.0.stop.borrow()),
            ownership: self.0.ownership.clone(),
            records: self.0.records.clone(),
            names: Mutex::default(),
            groups: Mutex::default(),
        });
        groups.retain(|earlier| earlier.strong_count() > 0);
        groups.push(Arc::downgrade(&group));
        Self(group)
    }

    /// Stops the controllers of a group, forgets their failures, and frees their names. Steps that cannot be canceled
    /// run on.
    pub async fn remove_all(&self) {
        self.stop();
        self.0.stop.closed().await;
        let names = std::mem::take(&mut *self.0.names.lock());
        self.0.records.0.lock().retain(|name, _| !names.contains(name));
    }

    /// Tells the controllers that start from now on which work is this host's. The caller keeps `ownership` alive.
    pub fn set_ownership(&self, ownership: &Arc<dyn Ownership>) {
        self.0.ownership.get_or_init(|| Arc::downgrade(ownership));
    }

    /// Starts a controller, which runs until the host stops. Must be called within Tokio's runtime.
    ///
    /// # Panics
    ///
    /// Panics if its name is taken, or if its scope needs an [ownership](Self::set_ownership) that is not set. Either
    /// is a bug that every start of a host shows.
    pub fn start(&self, controller: impl Controller) {
        self.start_shared(Arc::new(controller));
    }

    /// Like [`Self::start`], for a controller that other code uses too.
    ///
    /// # Panics
    ///
    /// Panics as [`Self::start`] does.
    pub fn start_shared(&self, controller: Arc<impl Controller>) {
        let spec = controller.spec().scan_on_change(SimulatedConditions::watch_controller_faults());
        let name = spec.name;
        let ownership = self.0.ownership.get().and_then(Weak::upgrade);
        assert!(spec.scope == Scope::Host || ownership.is_some(), "the controller {name} has started too early");
        let record = Arc::new(Mutex::new(Record::new(name, spec.scope, spec.failure_kind)));
        let namesake = self.0.records.0.lock().insert(name, record.clone());
        assert!(namesake.is_none(), "two controllers have the name {name}");
        self.0.names.lock().push(name);
        let runner = Runner::new(
            Arc::new(WithSimulatedFaults::new(name, controller)),
            spec,
            ownership,
            record,
            self.0.records.clone(),
        );
        spawn_task(name, self.0.faults.clone(), runner.run(self.0.stop.subscribe()));
    }

    /// Has all controllers begin no further step, and cancel the running ones that allow it.
    pub fn stop(&self) {
        self.0.stop.send_replace(true);
        let groups = self.0.groups.lock().clone();
        groups.iter().filter_map(Weak::upgrade).for_each(|group| Self(group).stop());
    }

    /// What operators see of each controller, in the order of the names.
    #[must_use]
    pub fn statuses(&self) -> Vec<ControllerStatus> {
        self.0.records.statuses()
    }

    /// One condition for each key of any controller whose steps keep failing.
    #[must_use]
    pub fn conditions(&self) -> Vec<Condition> {
        self.0.records.0.lock().values().flat_map(|record| record.conditions()).collect()
    }

    /// The failures of the controller with this name that are conditions. Empty if it does not run.
    #[must_use]
    pub fn failures_of(&self, name: &str) -> Vec<Failure> {
        self.0.records.0.lock().get(name).map(|record| record.failures()).unwrap_or_default()
    }
}
