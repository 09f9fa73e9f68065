//! The running steps of one controller. Each is a task of its own, so that the controller's task notices even a step
//! that blocks its thread.

use std::sync::Arc;

use telegraft_ports::chain;
use telegraft_server_base::process::{panics, tasks::spawn_in};
use tokio::{
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use crate::{
    controller::{Controller, Next},
    progress::Progress,
};

/// Maximum number of hanging steps whose slots go to other keys. Each may hold a thread.
const STALLED_STEPS_MAX: usize = 8;

/// How a step has ended.
pub(crate) enum Outcome {
    Finished(Next),
    Failed(String),
    Panicked(String),
    Canceled,
}

/// A step that has not ended.
pub(crate) struct Step<K> {
    pub(crate) key: K,
    /// Whether the last scan has listed the key as this host's.
    pub(crate) is_wanted: bool,
    /// If the step counts as hanging: the time of its last progress before that.
    pub(crate) stalled_since: Option<Instant>,
    pub(crate) progress: Progress,
    pub(crate) task: AbortHandle,
}

/// The steps of one controller that have not ended.
pub(crate) struct Steps<K> {
    tasks: JoinSet<anyhow::Result<Next>>,
    pub(crate) running: Vec<Step<K>>,
}

impl<K> Default for Steps<K> {
    fn default() -> Self {
        Self { tasks: JoinSet::new(), running: Vec::new() }
    }
}

impl<K: Clone + Send + Sync + 'static> Steps<K> {
    /// Whether another step may begin.
    pub(crate) fn has_free_slot(&self, concurrency: usize) -> bool {
        let stalled_count = self.running.iter().filter(|step| step.stalled_since.is_some()).count();
        self.running.len() - stalled_count.min(STALLED_STEPS_MAX) < concurrency
    }

    /// Begins a step.
    pub(crate) fn start(&mut self, controller: Arc<impl Controller<Key = K>>, key: K) {
        let progress = Progress::default();
        let own_key = key.clone();
        let own_progress = progress.clone();
        let task = spawn_in(&mut self.tasks, async move { controller.reconcile(&own_key, &own_progress).await });
        self.running.push(Step { key, is_wanted: true, stalled_since: None, progress, task });
    }

    /// Waits until a step has ended. Returns `None` at once if none is running.
    pub(crate) async fn next_end(&mut self) -> Option<(Step<K>, Outcome)> {
        let (id, outcome) = match self.tasks.join_next_with_id().await? {
            Ok((id, Ok(next))) => (id, Outcome::Finished(next)),
            Ok((id, Err(error))) => (id, Outcome::Failed(chain(&*error))),
            Err(error) if error.is_panic() => (error.id(), Outcome::Panicked(panics::message(&*error.into_panic()))),
            Err(error) => (error.id(), Outcome::Canceled),
        };
        let position = self.running.iter().position(|step| step.task.id() == id)?;
        Some((self.running.remove(position), outcome))
    }

    /// Lets the steps run on, although this is dropped.
    pub(crate) fn detach(&mut self) {
        self.tasks.detach_all();
    }
}
