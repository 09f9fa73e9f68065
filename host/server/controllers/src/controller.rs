//! The trait that a background job implements.

use std::time::Duration;

use telegraft_conditions::Subject;

use crate::{progress::Progress, spec::Spec};

/// A background job. It holds the handles that it needs, and has no loop, pause or retry of its own.
pub trait Controller: Send + Sync + 'static {
    /// What one step is about. A job with a single subject uses `()`.
    type Key: Key;

    /// Where the controller runs, what wakes it, and its limits. Called once.
    fn spec(&self) -> Spec;

    /// The factor by which the pause before the next scan is longer than the spec says. A controller that looks at all
    /// machines raises it if there are thousands, so that idle ones cost little.
    fn scan_stretch(&self) -> u32 {
        1
    }

    /// The keys that the controller looks after now. Called at each scan on an I/O thread, so it must be cheap and must
    /// not block.
    ///
    /// A new key gets a step at once, in the order of this list. A key that is no longer listed is forgotten, with its
    /// failure and its pause. So a key whose step has failed must stay in the list until its work is done.
    fn keys(&self) -> Vec<Self::Key>;

    /// Makes one step toward the wanted state of `key`. Steps of one key never overlap.
    ///
    /// A step may be canceled at any `await`, unless the spec says otherwise. A step that may take longer than the
    /// spec's stall limit reports its `progress`.
    ///
    /// # Errors
    ///
    /// Fails if this host could not make the step. The runtime then retries it, and reports the error to operators.
    fn reconcile(&self, key: &Self::Key, progress: &Progress) -> impl Future<Output = anyhow::Result<Next>> + Send;
}

/// When a key gets its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The step has succeeded. The next one follows at the next scan, if the key is still listed.
    AtNextScan,
    /// The step has succeeded. The next one follows after this time, and no scan shortens it.
    After(Duration),
    /// Like [`Self::After`], but nothing was attempted. So the step is no success, and an earlier failure stands.
    Postponed(Duration),
}

/// What a step is about.
pub trait Key: Ord + Clone + Send + Sync + 'static {
    /// The group of the machine that the key is about, if it is about one.
    fn group(&self) -> Option<u64> {
        None
    }

    /// The subject of the condition if the key's steps fail. If this is `None`, the subject is the machine of
    /// [`Self::group`], or else the host.
    fn subject(&self) -> Option<Subject> {
        None
    }
}

impl Key for () {}

impl Key for Subject {
    fn subject(&self) -> Option<Subject> {
        Some(self.clone())
    }
}

/// A machine, by its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineKey(pub u64);

impl Key for MachineKey {
    fn group(&self) -> Option<u64> {
        Some(self.0)
    }
}
