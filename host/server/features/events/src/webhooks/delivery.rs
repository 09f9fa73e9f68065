//! The delivery of one webhook by the leader of its machine. It reads the machine's stored events at the pace of the
//! endpoint, so an endpoint that is slow or down costs one batch of memory. The machines of a prefix take turns, and
//! hold neither a turn nor a batch between their attempts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use http::StatusCode;
use telegraft_directory::{progress_in, request_bytes};
use telegraft_machine::{Attempt, MachineReader, OutsideWindow, Position};
use telegraft_ports::{MachineFault, chain};
use telegraft_proto::{
    internal::{MachineRecord, Source, WebhookProgress, WebhookRecord},
    v1::Consistency,
};
use telegraft_raft::{Index, Term};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::machines::{Machine, RunningMachines, hold::Activity};
use telegraft_server_outside::sender::Sender;
use tokio::{
    sync::{Mutex, Semaphore, watch},
    time::sleep,
};

use super::{
    batch::{Batch, Event, Request},
    endpoints::{self, Failure},
    size::RequestSize,
};

/// The pauses after failed attempts.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_mins(1));
/// The pause after this host could not make an attempt. It does not grow, because the endpoint has not failed.
const POSTPONED_PAUSE: Duration = Duration::from_secs(1);

/// The pause of a machine that is getting another name.
const NAME_PAUSE: Duration = Duration::from_millis(250);
/// The pause after a batch that has reached the newest entry. It limits the reads for a machine with many writes.
const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// Minimum time between two looks at the window while an endpoint has not accepted a batch.
const WINDOW_INTERVAL: Duration = Duration::from_secs(1);

/// What all deliveries of this host share.
pub struct Deliveries {
    http: Arc<Sender>,
    /// The progress that the directory does not have yet, by the id of the webhook's progress and the machine's group.
    pub(super) unreported: watch::Sender<BTreeMap<(u64, u64), WebhookProgress>>,
    /// Held while a batch is read, so that webhooks never take all threads for reads.
    read_lock: Mutex<()>,
}

impl Deliveries {
    /// Creates the deliveries of a host, which use its sender.
    pub fn new(http: Arc<Sender>) -> Self {
        Self { http, unreported: watch::Sender::default(), read_lock: Mutex::default() }
    }

    /// Reads a state with all entries that the machine has applied.
    async fn read<T: Send + 'static>(
        &self,
        machine: &Machine,
        read: impl FnOnce(&MachineReader) -> Result<T, MachineFault> + Send + 'static,
    ) -> Result<T, Refusal> {
        let _turn = self.read_lock.lock().await;
        let Machine { group, reader, reads, writes, .. } = machine;
        let reader = reader.clone();
        let query = Box::new(move |_: &_| read(&reader).map(|found| Some((0, found))));
        let visible = group.applied_index();
        let deadline = writes.deadline(None);
        Ok(reads.run("webhook".to_owned(), query, Consistency::AtLeast, visible, deadline).await?.1)
    }

    /// Waits until events after a position have left the window. Only an entry removes events, so an idle machine is
    /// not read.
    async fn until_outside_window(&self, machine: &Machine, position: Position) -> OutsideWindow {
        let mut applied = machine.group.watch_applied();
        let mut seen = position.complete_through();
        loop {
            sleep(WINDOW_INTERVAL).await;
            let _ = applied.wait_for(|index| *index > seen).await.map(drop);
            // After a failure, the next round reads again.
            if let Ok((index, live)) = self.read(machine, MachineReader::live).await {
                if live.removed_through > position.complete_through() {
                    return OutsideWindow { oldest: Position::end_of(live.removed_through) };
                }
                seen = index;
            }
        }
    }
}

/// Whether a webhook waits for the release of a machine. A webhook from before a recovery of the cluster is never held,
/// so that its delivery starts and reports that it has stopped.
pub(super) fn is_held(running: &RunningMachines, machine: &Machine, webhook: &WebhookRecord) -> bool {
    let host = &machine.host;
    let is_in_copy = webhook.is_restored
        && (host.directory.current().holds_new_machines || running.main().is_none_or(|main| main.call_summary().held));
    machine.hold.holds_back(Activity::Webhook(webhook, is_in_copy), &machine.reader.call_totals())
        && webhook.origin == host.origin(webhook.group)
}

/// Why a webhook sends nothing more.
enum StopReason {
    /// Events that the endpoint needs have left the window.
    Gap(OutsideWindow),
    /// The endpoint has answered 410.
    Gone,
    /// The webhook's positions belong to another log.
    Recovered,
}

/// Why a batch was not sent to its end.
enum Interruption {
    Stop(StopReason),
    /// An attempt has failed. The rest is read again after this pause.
    Pause(Duration),
}

/// The delivery of one webhook for one machine during one term.
pub struct Delivery {
    deliveries: Arc<Deliveries>,
    /// Shared by all machines of the webhook.
    permits: Arc<Semaphore>,
    machine: Arc<Machine>,
    webhook: Arc<WebhookRecord>,
    progress: WebhookProgress,
    /// Set until a prefix's webhook has a position in the machine: it begins after this entry at the latest.
    begins_by: Option<Index>,
    /// Number of failed attempts at the present size of requests.
    attempts: u32,
    /// The pauses since the endpoint has last accepted a request.
    pauses: Backoff,
    /// What the machine was restored from; empty if it was not.
    source: Source,
    /// The entry after which it begins at the earliest.
    begins_after: Index,
    size: RequestSize,
}

impl Delivery {
    /// Continues after the position that the directory has.
    pub fn new(
        deliveries: Arc<Deliveries>,
        permits: Arc<Semaphore>,
        machine: Arc<Machine>,
        record: &MachineRecord,
        webhook: Arc<WebhookRecord>,
        term: Term,
    ) -> Self {
        let known = progress_in(&webhook, record);
        let id = webhook.progress.as_ref().map_or(0, |progress| progress.id);
        let is_newer_than_webhook = record.group > webhook.last_group;
        // The events in the backup of a machine that is restored beside this webhook were the original's to send.
        let source = record.source.clone().unwrap_or_default();
        let begins_after = if is_newer_than_webhook { source.index } else { 0 };
        // Without a position, the delivery begins at the time of the webhook's creation. That time is from another
        // host's clock, and events that have left the window have no time. So an index bounds it: the endpoint must get
        // all events after that index, or the webhook stops.
        let has_kept_its_name = record.epoch == 0;
        let begins_by = if known.is_some() {
            None
        } else if record.source.is_some() && (is_newer_than_webhook || webhook.is_restored) {
            Some(source.index)
        } else if is_newer_than_webhook && record.restored.is_empty() && has_kept_its_name {
            Some(0)
        } else {
            Some(machine.group.newest_applied_index())
        };
        let first = || WebhookProgress { id, group: record.group, ..WebhookProgress::default() };
        let progress = WebhookProgress { term, ..known.cloned().unwrap_or_else(first) };
        let size = RequestSize::new(request_bytes(&webhook) as usize);
        Self {
            deliveries,
            permits,
            machine,
            webhook,
            progress,
            begins_by,
            attempts: 0,
            pauses: PAUSES,
            source,
            begins_after,
            size,
        }
    }

    /// Delivers events until it is dropped. Stops where the endpoint would miss one, or wants no more.
    pub async fn run(mut self) {
        let stop = if self.webhook.origin != self.machine.host.origin(self.webhook.group) {
            StopReason::Recovered
        } else if self.progress.stopped {
            return std::future::pending().await;
        } else {
            self.deliver().await
        };
        let why = match stop {
            StopReason::Gap(_) if !self.webhook.machines.is_empty() => format!(
                "events after position {} have left the machine's window. Bring the endpoint up to date by other means, and \
                 run `telegraft webhook resume {} --skip-missed`",
                self.position(),
                self.webhook.name
            ),
            StopReason::Gap(OutsideWindow { oldest }) => format!(
                "events after position {} have left the machine's window. Bring the endpoint up to date by other means, remove \
                 the webhook, and create it again; --after {oldest} was the oldest possible position when it stopped",
                self.position()
            ),
            StopReason::Gone => format!(
                "the endpoint has answered 410 Gone. If it wants events again, run `telegraft webhook resume {}` before they \
                 leave the machine's window. If not, remove the webhook",
                self.webhook.name
            ),
            StopReason::Recovered => {
                "the cluster was recovered, so the machine may have lost events that the endpoint has, and use their positions \
                 again. Bring the endpoint up to date by other means, reset its position, remove the webhook, and create it again"
                    .to_owned()
            }
        };
        tracing::error!(webhook = self.webhook.name, machine = self.machine_name(), why, "a webhook has stopped");
        if self.progress.waiting_us == 0 {
            self.progress.waiting_us = self.machine.host.clock.now_us();
        }
        self.progress.stopped = true;
        self.progress.failure = format!("the webhook has stopped, because {why}");
        self.report();
        std::future::pending().await
    }

    /// Sends one batch after another as the machine applies entries. Returns only when the webhook must stop.
    async fn deliver(&mut self) -> StopReason {
        let machine = self.machine.clone();
        let permits = self.permits.clone();
        let mut applied = machine.group.watch_applied();
        loop {
            let after = self.position();
            machine.group.refresh().await;
            // The sender lives as long as the machine that this value holds.
            let _ = applied.wait_for(|index| *index > after.complete_through()).await.map(drop);
            let permit = permits.acquire().await;
            // Most machines of a prefix are idle, so their tasks stay small.
            let sent = Box::pin(self.send_next()).await;
            drop(permit);
            match sent {
                Ok(false) => {}
                Ok(true) => sleep(BATCH_PAUSE).await,
                Err(Interruption::Pause(pause)) => sleep(pause).await,
                Err(Interruption::Stop(StopReason::Gap(OutsideWindow { oldest }))) if self.progress.skips_gap => {
                    let webhook = &self.webhook.name;
                    let machine = self.machine_name();
                    tracing::warn!(webhook, machine, from = %after, to = %oldest, "a webhook passes over missed events");
                    self.move_to(oldest);
                    self.progress.skips_gap = true;
                }
                Err(Interruption::Stop(stop)) => return stop,
            }
        }
    }

    /// Reads a batch and sends it. Returns whether it has reached the newest entry.
    async fn send_next(&mut self) -> Result<bool, Interruption> {
        let deliveries = self.deliveries.clone();
        let machine = self.machine.clone();
        let name = self.settled_name().ok_or(Interruption::Pause(NAME_PAUSE))?;
        match self.read_batch(name.clone()).await {
            // The batch may have events of the next name, which may belong to another webhook.
            Ok(_) if self.settled_name() != Some(name) => Err(Interruption::Pause(NAME_PAUSE)),
            Ok(Ok(batch)) => tokio::select! {
                outside = deliveries.until_outside_window(&machine, batch.position) => Err(Interruption::Stop(StopReason::Gap(outside))),
                sent = self.send(&batch) => sent.map(|()| batch.is_last),
            },
            Ok(Err(outside)) => Err(Interruption::Stop(StopReason::Gap(outside))),
            Err(refusal) => {
                let failure = format!("the machine's events cannot be read: {}", chain(&refusal));
                Err(Interruption::Pause(self.record_failure(&Failure(Attempt::Postponed(failure)), "")))
            }
        }
    }

    fn machine_name(&self) -> String {
        self.machine.host.machine_name(self.machine.group.id)
    }

    /// The machine's name, unless it is between two, or has left the webhook's prefix.
    fn settled_name(&self) -> Option<String> {
        let directory = self.machine.host.directory.current();
        let record = self.machine.record_in(&directory)?;
        directory.webhooks_of(record).any(|one| one.name == self.webhook.name).then(|| record.name.clone())
    }

    fn position(&self) -> Position {
        Position { index: self.progress.index, number: self.progress.number }
    }

    /// Reads the next batch of the machine with this `name`. A delivery that has no position yet first finds one.
    async fn read_batch(&mut self, name: String) -> Result<Result<Batch, OutsideWindow>, Refusal> {
        if let Some(latest) = self.begins_by {
            let since_us = self.webhook.since_us;
            let after =
                self.deliveries.read(&self.machine, move |reader| reader.events_since(since_us, latest)).await?;
            let Position { index, number } = Position::end_of(after.max(self.begins_after));
            self.progress.index = index;
            self.progress.number = number;
            self.begins_by = None;
        }
        let webhook = self.webhook.clone();
        let after = self.position();
        // The original may have sent the events of the backup. With its origin, the endpoint recognizes them.
        let (origin, through) = if after.complete_through() < self.source.index && !self.source.origin.is_empty() {
            (self.source.origin.clone(), self.source.index)
        } else {
            (self.machine.origin.clone(), Index::MAX)
        };
        self.deliveries
            .read(&self.machine, move |reader| Batch::read(reader, &webhook, &name, &origin, after, through))
            .await
    }

    /// Sends the events of a batch until the endpoint has accepted all, and moves to its end.
    async fn send(&mut self, batch: &Batch) -> Result<(), Interruption> {
        let mut waiting = &batch.events[..];
        while let Some((first, after)) = waiting.split_first() {
            self.progress.waiting_us = first.time_us;
            self.report();
            let accepted = self.send_until_accepted(batch, first, after).await?;
            waiting = &waiting[accepted.events..];
            if !waiting.is_empty() {
                self.size.accept_full();
                self.move_to(accepted.last);
            }
        }
        // Entries without any event are not reported: the window cannot pass a position unless there are events after
        // it.
        let WebhookProgress { failure, waiting_us, skips_gap, .. } = &self.progress;
        let is_news = batch.has_passed_events || !failure.is_empty() || *waiting_us > 0 || *skips_gap;
        self.move_to(batch.position);
        if is_news {
            self.report();
        }
        Ok(())
    }

    /// Sends requests that begin with the event `first`, and returns the one that the endpoint accepts. A failure that
    /// may be due to the size leads to a request with fewer events. A prefix's webhook does not sleep here between
    /// attempts, but returns the pause, so that it frees its permit for other machines.
    async fn send_until_accepted(
        &mut self,
        batch: &Batch,
        first: &Event,
        after: &[Event],
    ) -> Result<Request, Interruption> {
        let mut request = batch.request(first, after, self.size.bytes());
        loop {
            let Err(mut failure) = self.post(&request).await else { return Ok(request) };
            self.attempts = self.attempts.saturating_add(1);
            let is_too_large = |failure: &Failure| failure.status() == Some(StatusCode::PAYLOAD_TOO_LARGE);
            let bytes = request.body.len();
            let is_single = request.events == 1;
            // A 413 with a pause is temporary (RFC 9110, 15.5.14).
            let is_final = is_too_large(&failure) && failure.retry_after().is_zero();
            if is_final && is_single && self.webhook.omit_oversized {
                let short = batch.request_without_payload(first);
                let Err(of_short) = self.post(&short).await else {
                    let webhook = &self.webhook.name;
                    let position = first.position;
                    tracing::warn!(webhook, %position, bytes, "a webhook has sent an event without its payload");
                    return Ok(short);
                };
                failure = of_short;
            }
            if failure.status() == Some(StatusCode::GONE) {
                return Err(Interruption::Stop(StopReason::Gone));
            }
            if !is_single && failure.suggests_smaller(self.attempts) {
                self.size.shrink(bytes);
                request = batch.request(first, after, self.size.bytes());
                self.attempts = 0;
                if is_final {
                    continue;
                }
            }
            let advice =
                if is_single && is_too_large(&failure) { self.too_large_advice(first, bytes) } else { String::new() };
            let pause = self.record_failure(&failure, &advice);
            if !self.webhook.machines.is_empty() {
                return Err(Interruption::Pause(pause));
            }
            sleep(pause).await;
        }
    }

    /// Makes one attempt to post `request`, with the webhook's record from a recently confirmed directory. Never
    /// returns if the webhook has been removed or has another URL, because this delivery is then about to be dropped.
    async fn post(&self, request: &Request) -> Result<(), Failure> {
        let now_us = || self.machine.host.clock.now_us();
        let postponed = |_| Failure(Attempt::Postponed("no majority confirms this host's webhooks".to_owned()));
        let directory = self.machine.host.confirmations.recent().await.map_err(postponed)?;
        let Some(webhook) = directory.webhook(&self.webhook.name).filter(|now| now.url == self.webhook.url) else {
            // This delivery is about to be dropped.
            return std::future::pending().await;
        };
        endpoints::post(&self.deliveries.http, &self.machine_name(), webhook, request.body.clone(), now_us).await
    }

    /// What to do about a single event whose request of `bytes` is too large for the endpoint.
    fn too_large_advice(&self, event: &Event, bytes: usize) -> String {
        let omit = format!(
            ", or have such events sent without their payloads: `telegraft webhook update {} --oversized omit`",
            self.webhook.name
        );
        let omit = if self.webhook.omit_oversized { "" } else { &omit };
        format!(
            ". The event at position {} alone takes {bytes} bytes. Raise the endpoint's limit{omit}",
            event.position
        )
    }

    /// Notes that the endpoint has all events up to a position.
    fn move_to(&mut self, Position { index, number }: Position) {
        if !self.progress.failure.is_empty() {
            tracing::info!(webhook = self.webhook.name, machine = self.machine_name(), "a webhook works again");
        }
        let WebhookProgress { id, term, group, .. } = self.progress;
        self.progress = WebhookProgress { id, term, index, number, group, ..WebhookProgress::default() };
        self.pauses.reset();
        self.attempts = 0;
    }

    /// Records a failure, with `advice` for it. Returns the pause before the next attempt.
    fn record_failure(&mut self, attempt: &Failure, advice: &str) -> Duration {
        let failure = attempt.describe() + advice;
        if self.progress.failure != failure {
            tracing::warn!(webhook = self.webhook.name, machine = self.machine_name(), failure, "a webhook fails");
            self.progress.failure = failure;
            self.report();
        }
        match attempt.0 {
            Attempt::Postponed(_) => POSTPONED_PAUSE,
            _ => self.pauses.next_pause().max(attempt.retry_after()),
        }
    }

    /// Queues the present progress for the next report to the directory.
    fn report(&self) {
        // A position that is not known yet must not be recorded as the beginning of the log.
        if self.begins_by.is_none() || self.progress.stopped {
            let key = (self.progress.id, self.progress.group);
            self.deliveries.unreported.send_modify(|reports| drop(reports.insert(key, self.progress.clone())));
        }
    }
}
