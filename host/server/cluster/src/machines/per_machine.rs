//! [`PerMachine`]: where a feature keeps its state of each replica.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::RwLock;

use super::Machine;

/// A machine, and a feature's state of it.
pub type Entry<T> = (Arc<Machine>, Arc<T>);

/// A value for each machine that runs on this host. A replica that is started again gets a new one, and a call that
/// still holds the earlier replica finds none.
pub struct PerMachine<T>(RwLock<BTreeMap<u64, Entry<T>>>);

impl<T> Default for PerMachine<T> {
    fn default() -> Self {
        Self(RwLock::default())
    }
}

impl<T> PerMachine<T> {
    /// Adds the value of a replica that starts.
    pub fn insert(&self, machine: &Arc<Machine>, value: T) {
        self.0.write().insert(machine.group.id, (machine.clone(), Arc::new(value)));
    }

    /// Takes the value of a replica that stops.
    pub fn remove(&self, machine: &Machine) -> Option<Arc<T>> {
        self.0.write().remove(&machine.group.id).map(|(_, value)| value)
    }

    /// The value of this replica; `None` if it has stopped.
    pub fn get(&self, machine: &Machine) -> Option<Arc<T>> {
        self.get_by_group(machine.group.id).filter(|(now, _)| std::ptr::eq(&**now, machine)).map(|(_, value)| value)
    }

    /// The replica that a group has now, and its value.
    pub fn get_by_group(&self, group: u64) -> Option<Entry<T>> {
        self.0.read().get(&group).cloned()
    }

    /// All replicas and their values.
    pub fn all(&self) -> Vec<Entry<T>> {
        self.0.read().values().cloned().collect()
    }
}
