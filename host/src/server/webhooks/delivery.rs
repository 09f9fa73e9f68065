//! The delivery of one webhook by the leader of its machine. It reads the machine's stored events at the pace of the endpoint,
//! so an endpoint that is slow or down costs one batch of memory.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use telegraft_machine::{MachineReader, OutsideWindow, Position};
use telegraft_ports::{MachineFault, chain};
use telegraft_proto::{
    internal::{WebhookProgress, WebhookRecord},
    v1::Consistency,
};
use telegraft_raft::Term;
use tokio::{
    sync::{Mutex, watch},
    time::sleep,
};

use super::{batch::Batch, endpoints::Endpoints};
use crate::server::{machines::Machine, state::refusal::Refusal};

/// The pause after the first failed attempt, and the longest one. Each is twice as long as the one before.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(60));
/// The pause after a batch that has reached the newest entry. It limits the reads for a machine with many writes.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// Minimum time between two looks at the window while an endpoint has not accepted a batch.
const WINDOW_INTERVAL: Duration = Duration::from_secs(1);

/// What all deliveries of this host share.
#[derive(Default)]
pub struct Deliveries {
    /// The progress that the directory does not have yet, by the ids of the webhooks.
    pub unreported: watch::Sender<BTreeMap<u64, WebhookProgress>>,
    endpoints: Endpoints,
    /// Held while a batch is read, so that webhooks never take all threads for reads.
    read_turn: Mutex<()>,
}

impl Deliveries {
    /// Reads a state with all entries that the machine has applied.
    async fn read<T: Send + 'static>(
        &self,
        machine: &Machine,
        read: impl FnOnce(&MachineReader) -> Result<T, MachineFault> + Send + 'static,
    ) -> Result<T, Refusal> {
        let _turn = self.read_turn.lock().await;
        let Machine { group, reader, reads, writes, .. } = machine;
        let reader = reader.clone();
        let query = Box::new(move |_: &_| read(&reader).map(|found| Some((0, found))));
        let (visible, deadline) = (group.applied_index(), writes.deadline(None));
        Ok(reads.run("webhook".to_owned(), query, Consistency::AtLeast, visible, deadline).await?.1)
    }

    /// Waits until events after a position have left the window. Only an entry removes events, so an idle machine is not read.
    async fn until_outside(&self, machine: &Machine, position: Position) -> OutsideWindow {
        let (mut applied, mut seen) = (machine.group.applied.subscribe(), position.complete_through());
        loop {
            sleep(WINDOW_INTERVAL).await;
            let _ = applied.wait_for(|index| *index > seen).await.map(drop);
            // After a failure, the next round reads again.
            if let Ok((index, live)) = self.read(machine, MachineReader::live).await {
                if live.removed > position.complete_through() {
                    return OutsideWindow { oldest: Position::end_of(live.removed) };
                }
                seen = index;
            }
        }
    }
}

/// The delivery of one webhook during one term.
pub struct Delivery {
    all: Arc<Deliveries>,
    machine: Arc<Machine>,
    webhook: Arc<WebhookRecord>,
    progress: WebhookProgress,
    /// The pause after the next failure.
    pause: Duration,
}

impl Delivery {
    /// Continues after the position that the directory has.
    pub fn new(all: Arc<Deliveries>, machine: Arc<Machine>, webhook: Arc<WebhookRecord>, term: Term) -> Self {
        let progress = WebhookProgress { term, stopped: false, ..webhook.progress.clone().unwrap_or_default() };
        Self { all, machine, webhook, progress, pause: RETRY_PAUSES.0 }
    }

    /// Delivers events until it is dropped. Stops where the endpoint would miss one.
    pub async fn run(mut self) {
        let why = if self.webhook.origin == self.machine.host.origin(self.webhook.group) {
            let OutsideWindow { oldest } = self.deliver().await;
            format!(
                "events after position {} have left the machine's window. Bring the endpoint up to date by other means, remove \
                 the webhook, and create it again; --after {oldest} was the oldest possible position when it stopped",
                self.position()
            )
        } else {
            "the cluster was recovered, so the machine may have lost events that the endpoint has, and use their positions \
             again. Bring the endpoint up to date by other means, reset its position, remove the webhook, and create it again"
                .to_owned()
        };
        tracing::error!(webhook = self.webhook.name, why, "a webhook has stopped");
        if self.progress.waiting_us == 0 {
            self.progress.waiting_us = self.machine.host.clock.now_us();
        }
        (self.progress.stopped, self.progress.failure) = (true, format!("the webhook has stopped, because {why}"));
        self.report();
        std::future::pending().await
    }

    /// Delivers events until some that the endpoint needs have left the window.
    async fn deliver(&mut self) -> OutsideWindow {
        let (all, machine) = (self.all.clone(), self.machine.clone());
        let mut applied = machine.group.applied.subscribe();
        loop {
            let after = self.position();
            machine.group.refresh().await;
            // The sender lives as long as the machine that this value holds.
            let _ = applied.wait_for(|index| *index > after.complete_through()).await.map(drop);
            match self.read(after).await {
                Ok(Ok(batch)) => tokio::select! {
                    outside = all.until_outside(&machine, batch.position) => return outside,
                    () = self.send(&batch) => {}
                },
                Ok(Err(outside)) => return outside,
                Err(refusal) => self.retry(format!("the machine's events cannot be read: {}", chain(&refusal))).await,
            }
        }
    }

    fn position(&self) -> Position {
        Position { index: self.progress.index, number: self.progress.number }
    }

    async fn read(&self, after: Position) -> Result<Result<Batch, OutsideWindow>, Refusal> {
        let (webhook, name) = (self.webhook.clone(), self.machine.host.machine_name(self.webhook.group));
        self.all.read(&self.machine, move |reader| Batch::read(reader, &webhook, &name, after)).await
    }

    /// Sends a batch until the endpoint accepts it, and moves to its end.
    async fn send(&mut self, batch: &Batch) {
        if let Some(request) = &batch.request {
            self.progress.waiting_us = request.oldest_us;
            self.report();
            while let Err(failure) = self.all.endpoints.post(&self.webhook.url, request).await {
                self.retry(failure).await;
            }
        }
        let has_failed = !self.progress.failure.is_empty();
        if has_failed {
            tracing::info!(webhook = self.webhook.name, "a webhook works again");
        }
        // Entries without any event are not reported: the window cannot pass a position unless there are events after it.
        let is_news = batch.has_passed_events || has_failed || self.progress.waiting_us > 0;
        let (Position { index, number }, WebhookProgress { id, term, .. }) = (batch.position, &self.progress);
        self.progress = WebhookProgress { id: *id, term: *term, index, number, ..WebhookProgress::default() };
        self.pause = RETRY_PAUSES.0;
        if is_news {
            self.report();
        }
        if batch.is_last {
            sleep(BATCH_PAUSE).await;
        }
    }

    /// Records a failure, and waits until the next attempt is due.
    async fn retry(&mut self, failure: String) {
        self.fail(failure);
        sleep(self.pause.mul_f64(rand::random_range(0.75..1.0))).await;
        self.pause = (self.pause * 2).min(RETRY_PAUSES.1);
    }

    fn fail(&mut self, failure: String) {
        if self.progress.failure != failure {
            tracing::warn!(webhook = self.webhook.name, failure, "a webhook fails");
            self.progress.failure = failure;
            self.report();
        }
    }

    fn report(&self) {
        self.all.unreported.send_modify(|reports| drop(reports.insert(self.progress.id, self.progress.clone())));
    }
}
