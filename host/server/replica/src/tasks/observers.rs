//! Callbacks that inspect a machine right after its state has changed, on the thread that has changed it. Unlike a task
//! that waits for entries, an observer wakes nobody unless it finds something.

use std::sync::Arc;

use parking_lot::Mutex;

type Observer = Box<dyn Fn() + Send>;

/// The observers of one machine. Cheap to clone.
#[derive(Clone, Default)]
pub struct Observers(Arc<Mutex<Vec<Observer>>>);

impl Observers {
    /// Runs `observe` now and after each change, never twice at a time. It must be quick, because entries wait for it.
    pub fn add(&self, observe: impl Fn() + Send + 'static) {
        let mut all = self.0.lock();
        observe();
        all.push(Box::new(observe));
    }

    /// Runs all observers.
    pub(crate) fn notify(&self) {
        self.0.lock().iter().for_each(|observe| observe());
    }
}
