//! What a controller declares about itself.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::BoxStream};
use telegraft_conditions::{Kind, kinds::controllers::CONTROLLER_FAILING};
use tokio::sync::{Notify, watch};

/// Default time without progress after which a step counts as hanging.
const STALL_LIMIT: Duration = Duration::from_secs(60);
/// Defaults for the first and the longest pause before a failed step is tried again.
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Where a controller runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// On each host.
    Host,
    /// For each machine, on the host that leads it. The keys must name a [group](crate::Key::group).
    MachineLeader,
    /// Once in the cluster, on the host that leads the directory. Such work is a *duty*: a host that keeps failing at
    /// it passes the directory's leadership on.
    Cluster,
}

impl Scope {
    /// The name in `--json` and in the manual.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Host => "host",
            Self::MachineLeader => "machine_leader",
            Self::Cluster => "cluster",
        }
    }
}

/// When the runtime cancels a running step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cancellation {
    /// Never. This is for steps that wait for a thread, which would continue without the step's locks, and for steps
    /// that must not be repeated needlessly. One that hangs is still reported, and other keys get its turn.
    Never,
    /// When it hangs, when the work is no longer this host's, or when the host stops. This is the default.
    WhenStalled,
    /// Like [`Self::WhenStalled`], and also when its key is no longer listed.
    WhenObsolete,
}

/// Wakes a controller from other code. Cheap to clone.
#[derive(Clone, Default)]
pub struct Trigger(Arc<Notify>);

impl Trigger {
    /// Has the controller scan its keys soon. Several calls may cause only one scan.
    pub fn wake(&self) {
        self.0.notify_one();
    }
}

/// Where a controller runs, what wakes it, and its limits. Every controller is also scanned at its start, and a duty
/// when the host takes it over.
pub struct Spec {
    pub(crate) name: &'static str,
    pub(crate) scope: Scope,
    pub(crate) scan_interval: Option<Duration>,
    pub(crate) events: Vec<BoxStream<'static, ()>>,
    pub(crate) concurrency: usize,
    pub(crate) stall_limit: Duration,
    pub(crate) retry_pause_first: Duration,
    pub(crate) retry_pause_max: Duration,
    pub(crate) tolerated_failures: u32,
    pub(crate) cancellation: Cancellation,
    pub(crate) failure_kind: &'static Kind,
}

impl Spec {
    /// A controller that makes one step at a time. Its `name` is in `snake_case`, and appears in metrics and `--json`.
    #[must_use]
    pub fn new(name: &'static str, scope: Scope) -> Self {
        Self {
            name,
            scope,
            scan_interval: None,
            events: Vec::new(),
            concurrency: 1,
            stall_limit: STALL_LIMIT,
            retry_pause_first: RETRY_PAUSE_FIRST,
            retry_pause_max: RETRY_PAUSE_MAX,
            tolerated_failures: 1,
            cancellation: Cancellation::WhenStalled,
            failure_kind: &CONTROLLER_FAILING,
        }
    }

    /// Scans at the multiples of `interval`, so that controllers share the wake-ups of an idle host.
    #[must_use]
    pub fn scan_every(self, interval: Duration) -> Self {
        Self { scan_interval: Some(interval), ..self }
    }

    /// Scans whenever the value of a channel changes, such as the directory's state.
    #[must_use]
    pub fn scan_on_change<T: Send + Sync + 'static>(mut self, receiver: watch::Receiver<T>) -> Self {
        let changes = futures::stream::unfold(receiver, |mut receiver| async move {
            receiver.changed().await.ok().map(|()| ((), receiver))
        });
        self.events.push(changes.boxed());
        self
    }

    /// Scans whenever `trigger` is woken. A trigger serves only one controller.
    #[must_use]
    pub fn scan_on_trigger(mut self, trigger: &Trigger) -> Self {
        let wakes = futures::stream::unfold(trigger.clone(), |trigger| async move {
            trigger.0.notified().await;
            Some(((), trigger))
        });
        self.events.push(wakes.boxed());
        self
    }

    /// Runs the steps of up to `steps` keys at a time.
    #[must_use]
    pub fn concurrency(self, steps: usize) -> Self {
        Self { concurrency: steps.max(1), ..self }
    }

    /// Sets the time without [progress](crate::Progress) after which a step counts as hanging.
    #[must_use]
    pub fn stall_limit(self, limit: Duration) -> Self {
        Self { stall_limit: limit, ..self }
    }

    /// Sets the first pause before a failed step is tried again. It should be long if an attempt is costly.
    #[must_use]
    pub fn retry_pause_first(self, pause: Duration) -> Self {
        Self { retry_pause_first: pause, ..self }
    }

    /// Sets the longest pause before a failed step is tried again.
    #[must_use]
    pub fn retry_pause_max(self, pause: Duration) -> Self {
        Self { retry_pause_max: pause, ..self }
    }

    /// Sets how many errors in a row are no condition yet. The default is one, because a single step may meet an
    /// election. A hang or a panic is always a condition.
    #[must_use]
    pub fn tolerated_failures(self, count: u32) -> Self {
        Self { tolerated_failures: count, ..self }
    }

    /// Sets when a running step is canceled.
    #[must_use]
    pub fn cancellation(self, cancellation: Cancellation) -> Self {
        Self { cancellation, ..self }
    }

    /// Reports failing steps as this kind of condition, which has its own severity and runbook.
    #[must_use]
    pub fn fails_as(self, kind: &'static Kind) -> Self {
        Self { failure_kind: kind, ..self }
    }
}
