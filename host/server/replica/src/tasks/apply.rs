//! The machine's task: passes committed entries to a group's machine, all waiting entries at once, and publishes the
//! results to the rest of the host.
//!
//! Writes are answered as soon as they are applied, while the machine's SQLite transaction is still open. Short reads
//! run in that transaction, between two batches. The transaction is committed when another read needs its writes, or at
//! a limit of the [`CommitPolicy`], so that many writes share one commit.

use std::{
    collections::VecDeque,
    mem,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::OptionFuture;
use prost::Message as _;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::CommitPolicy;
use telegraft_node::{AppliedEntry, Backlog, DueWork};
use telegraft_ports::{FaultKind, Machine, MachineFault, PendingReads};
use telegraft_proto::{
    internal::{Command, command::Body},
    v1::log_line::Source,
};
use telegraft_raft::{Entry, EntryKind, Index, Snapshot};
use telegraft_server_base::{
    process::faults::Fault,
    telemetry::{histogram::micros, meters::METERS},
};
use tokio::{sync::mpsc, time::Sleep};

use super::{
    long_entries::run_on_own_thread,
    observers::Observers,
    open::{OpenMachines, OpenSlot, TransactionGuard},
};
use crate::{
    group::{
        files::FileRequest,
        inbox::{Completion, CompletionSender, MachineWork},
        state::GroupState,
    },
    process::crashes::Work,
    records::{self, guests},
};

/// Maximum number of entries in one batch for the machine.
const ENTRIES_PER_APPLY_MAX: usize = 1_024;

/// Time after which a batch ends early, so that other machines get the thread. A call is never interrupted.
const BATCH_TIME_MAX: Duration = Duration::from_millis(20);

/// Maximum size, in bytes, of a command that is decoded to see whether it is a checkpoint or a digest report. These
/// have about 60 bytes.
const VERIFICATION_BYTES_MAX: usize = 128;

/// Pause before a machine that lacks a module tries the next entry again. The directory, which has the modules, is
/// applied independently of the machine's group.
const MODULE_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Time without an entry after which a machine gives back the disk space that its files do not need, and between the
/// steps of that.
const SHRINK_IDLE_TIME: Duration = Duration::from_secs(2);

/// What a machine's task starts with.
pub struct ApplyParts {
    /// The machine.
    pub machine: Box<dyn Machine>,
    /// Delivers committed entries and snapshots from the node.
    pub receiver: mpsc::UnboundedReceiver<MachineWork>,
    /// Reports the outcomes to the node.
    pub done: CompletionSender,
    /// Where the task publishes the machine's state.
    pub group: Arc<GroupState>,
    /// Takes the machine's own proposals, such as its answers to checkpoints.
    pub proposals: mpsc::Sender<Bytes>,
    /// The callbacks that run after each change of the machine.
    pub observers: Observers,
    /// The host's limit on open machines.
    pub open_machines: OpenMachines,
    /// The machine's slot among the open ones; `None` if its files are closed.
    pub slot: Option<OpenSlot>,
}

/// Runs the machine's task until the node has stopped sending work. It also ends without a fault if the disk has no
/// room for the machine's writes: then only this replica halts, until the host starts it again.
pub async fn apply_loop(parts: ApplyParts) -> Result<(), Fault> {
    let ApplyParts { machine, receiver, done, group, proposals, observers, open_machines: open, slot: place } = parts;
    let applier = Applier {
        machine,
        done,
        group: group.clone(),
        proposals,
        observers,
        open_machines: open,
        slot: place,
        backlog: Backlog::default(),
        commit_timer: None,
        shrink_timer: None,
    };
    match run_applier(applier, WorkQueue { requeued: VecDeque::new(), receiver }).await {
        Err(Fault::Machine(fault)) if fault.kind == FaultKind::NoSpace && group.status.lacks_space() => Ok(()),
        ended => ended,
    }
}

/// The loop of the machine's task. The branches are tried in their order, so requests about files and commits are never
/// starved by entries. A branch that yields an empty batch just runs the rest of the loop: it retries the entries that
/// are held back, and gives short reads a turn.
async fn run_applier(mut applier: Applier, mut inbox: WorkQueue) -> Result<(), Fault> {
    let group = applier.group.clone();
    loop {
        applier.schedule_shrinking();
        let work = tokio::select! {
            biased;
            request = group.files.next_request() => {
                applier.handle_file_request(request).await?;
                continue;
            }
            snapshot = group.replacement.wait() => {
                applier.backlog.replace_by(snapshot);
                MachineWork::Apply(Vec::new())
            }
            () = group.uncommitted.until_commit_wanted(), if applier.commit_timer.is_some() => {
                applier.commit()?;
                continue;
            }
            Some(()) = OptionFuture::from(applier.commit_timer.as_mut().map(|due| &mut due.timer)) => {
                applier.commit_if_old()?;
                continue;
            }
            Some(()) = OptionFuture::from(applier.shrink_timer.as_mut().map(|due| &mut due.timer)) => {
                applier.shrink_if_idle().await?;
                continue;
            }
            () = tokio::time::sleep(MODULE_RETRY_PAUSE), if applier.machine.missing_module().is_some() => MachineWork::Apply(Vec::new()),
            work = inbox.next() => match work {
                Some(work) => work,
                None => return applier.commit(),
            },
            () = group.uncommitted.until_turn_wanted() => MachineWork::Apply(Vec::new()),
        };
        applier.acquire_slot().await;
        group.files.set_busy(true);
        match work {
            MachineWork::Apply(entries) => {
                let mut entries = applier.next_entries(inbox.extend_batch(entries))?;
                group.mark_skipped(&mut entries);
                let progress = if applier.machine.is_next_long() && !entries.is_empty() {
                    let progress;
                    (applier, entries, progress) = Box::pin(applier.apply_on_own_thread(entries)).await?;
                    progress
                } else {
                    applier.apply(&entries)?
                };
                if progress.is_cut_short {
                    inbox.requeued.push_front(MachineWork::Apply(entries.split_off(progress.applied_count)));
                } else {
                    applier.hold_unapplied(entries, progress.applied_count);
                }
            }
            MachineWork::Restore(snapshot) => applier.restore(&snapshot)?,
        }
        let reads = applier.answer_reads()?;
        group.uncommitted.wake_machine(reads);
        group.files.set_busy(false);
        // Other machines may be waiting for this thread. Without further work, they get it at the top of the loop.
        if reads == PendingReads::Turn || !(inbox.requeued.is_empty() && inbox.receiver.is_empty()) {
            tokio::task::yield_now().await;
        }
    }
}

/// How far the machine has got with a batch of entries.
#[derive(Clone, Copy)]
struct BatchProgress {
    /// Number of entries that were applied, from the start of the batch.
    applied_count: usize,
    /// Whether the machine has only yielded its thread, and can apply the other entries at once. If not, any entries
    /// that are left wait because the machine has halted or lacks a module.
    is_cut_short: bool,
}

/// The work that waits for a machine.
struct WorkQueue {
    /// Work that was taken and not done. It comes first.
    requeued: VecDeque<MachineWork>,
    receiver: mpsc::UnboundedReceiver<MachineWork>,
}

impl WorkQueue {
    async fn next(&mut self) -> Option<MachineWork> {
        match self.requeued.pop_front() {
            None => self.receiver.recv().await,
            work => work,
        }
    }

    /// Appends the entries that are already queued, until the batch is full or the next work is a snapshot.
    fn extend_batch(&mut self, mut entries: Vec<Entry>) -> Vec<Entry> {
        while entries.len() < ENTRIES_PER_APPLY_MAX {
            match self.requeued.pop_front().or_else(|| self.receiver.try_recv().ok()) {
                Some(MachineWork::Apply(more)) => entries.extend(more),
                Some(restore) => {
                    self.requeued.push_front(restore);
                    break;
                }
                None => break,
            }
        }
        entries
    }
}

/// A machine, with everything that its task reports to.
struct Applier {
    machine: Box<dyn Machine>,
    done: CompletionSender,
    group: Arc<GroupState>,
    proposals: mpsc::Sender<Bytes>,
    observers: Observers,
    open_machines: OpenMachines,
    /// `None` while the machine's files are closed.
    slot: Option<OpenSlot>,
    /// Entries that the machine cannot apply before it has a module, or what it waits for.
    backlog: Backlog,
    /// `None` if no transaction is open.
    commit_timer: Option<CommitTimer>,
    /// `None` unless the machine's files are larger than necessary.
    shrink_timer: Option<ShrinkTimer>,
}

impl Drop for Applier {
    /// Publishes the halt that a lack of disk space has caused, whichever work has found it.
    fn drop(&mut self) {
        if self.machine.lacks_space() {
            self.group.status.observe(self.machine.as_ref());
        }
    }
}

/// When the machine's files are shrunk, if no entry comes until then.
struct ShrinkTimer {
    timer: Pin<Box<Sleep>>,
    /// The applied index when the timer was set.
    applied: Index,
}

/// When the open transaction reaches its age limit.
struct CommitTimer {
    started_at: tokio::time::Instant,
    /// Fires at the age limit that the transaction had when the timer was set. The limit may have grown since.
    timer: Pin<Box<Sleep>>,
    _counted: TransactionGuard,
}

impl CommitTimer {
    fn new(open: &OpenMachines) -> Self {
        let started_at = tokio::time::Instant::now();
        let timer = Box::pin(tokio::time::sleep_until(started_at + CommitPolicy::age_max(0, 0)));
        Self { started_at, timer, _counted: open.begin_transaction() }
    }
}

impl Applier {
    /// Opens, closes or syncs the machine's files, as the rest of the host has asked.
    async fn handle_file_request(&mut self, request: FileRequest) -> Result<(), Fault> {
        match request {
            FileRequest::Close => {
                self.commit()?;
                self.machine.close()?;
                self.slot = None;
            }
            FileRequest::Open if self.slot.is_none() => {
                self.acquire_slot().await;
                // Applying nothing opens the files.
                self.machine.apply(&[])?;
            }
            FileRequest::Open => {}
            FileRequest::Pause => {
                // The machine keeps its slot during the pause, and opens its files again afterward.
                self.commit()?;
                self.machine.close()?;
                self.group.files.stay_paused().await;
                if self.slot.is_some() {
                    self.machine.apply(&[])?;
                }
            }
            FileRequest::Save => {
                self.acquire_slot().await;
                self.commit()?;
                self.group.positions.durable.set(self.machine.make_durable()?);
            }
        }
        Ok(())
    }

    /// Sets the timer for shrinking the machine's files, if that is necessary.
    fn schedule_shrinking(&mut self) {
        if self.shrink_timer.is_none() && self.machine.has_oversized_files() && !self.group.status.is_halted_by_host() {
            let timer = Box::pin(tokio::time::sleep(SHRINK_IDLE_TIME));
            self.shrink_timer = Some(ShrinkTimer { timer, applied: self.machine.applied_index() });
        }
    }

    /// Shrinks the files of an idle machine. The commits of a busy one keep them short.
    async fn shrink_if_idle(&mut self) -> Result<(), Fault> {
        let is_idle = self.shrink_timer.take().is_some_and(|due| due.applied == self.machine.applied_index());
        if is_idle && self.machine.has_oversized_files() && !self.group.status.is_halted_by_host() {
            self.acquire_slot().await;
            self.commit()?;
            self.machine.shrink_files()?;
        }
        Ok(())
    }

    /// Waits until the machine has a slot among the open ones. The machine opens its files itself when it needs them.
    async fn acquire_slot(&mut self) {
        if self.slot.is_none() {
            self.slot = Some(self.open_machines.acquire(&self.group).await);
        }
    }

    /// Applies entries, publishes the new state, and reports the outcomes to the node.
    fn apply(&mut self, entries: &[Entry]) -> Result<BatchProgress, Fault> {
        // A halted machine applies nothing. The core sees no progress, and soon hands out no more entries.
        let is_unusable = self.group.status.is_halted_by_host() || self.machine.halted().is_some();
        if entries.is_empty() || is_unusable {
            return Ok(BatchProgress { applied_count: 0, is_cut_short: false });
        }
        let (applied, is_cut_short) = apply_and_record(self.machine.as_mut(), entries, &self.group)?;
        let applied_count = applied.len();
        let reads_need_commit = self.group.uncommitted.record_applied(self.machine.applied_index());
        if reads_need_commit {
            self.machine.make_visible()?;
        }
        // Publish before the node answers the writes, so that a client's next read finds the state that it expects.
        self.publish();
        if applied_count > 0 {
            self.done.send(Completion::Applied(applied));
        }
        Ok(BatchProgress { applied_count, is_cut_short })
    }

    /// Like [`Self::apply`], for entries that begin with a long one, such as a migration. It runs on a thread of its
    /// own, so that it blocks no thread of the pool. The applier and the entries move to that thread, and are returned.
    async fn apply_on_own_thread(mut self, entries: Vec<Entry>) -> Result<(Self, Vec<Entry>, BatchProgress), Fault> {
        let group = self.group.clone();
        group.set_migrating(true);
        let applied = run_on_own_thread(move || {
            let _blame = self.group.blame(Work::Apply);
            self.apply(&entries).map(|applied| (self, entries, applied))
        });
        let applied = applied.await;
        group.set_migrating(false);
        applied?
    }

    /// Gives short reads a turn.
    fn answer_reads(&mut self) -> Result<PendingReads, MachineFault> {
        let _blame = self.group.blame(Work::Read);
        guests::capture(self.group.logger(), Source::Read, || self.machine.answer_reads())
    }

    /// Publishes the machine's condition and the newest entry that reads can see, and passes on the machine's
    /// proposals.
    fn publish(&mut self) {
        // Publish a halt before the index: a read that waits for the index must not see an untrusted state.
        self.group.status.observe(self.machine.as_ref());
        self.observers.notify();
        self.group.positions.durable.set(self.machine.durable_index());
        let visible = self.machine.visible_index();
        if self.group.applied.send_if_modified(|published| mem::replace(published, visible) != visible) {
            // The machine has committed, so the timer of that transaction is obsolete.
            self.commit_timer = None;
        }
        let has_open_transaction = visible < self.machine.applied_index();
        if !has_open_transaction {
            self.commit_timer = None;
        } else if self.commit_timer.is_none() {
            self.commit_timer = Some(CommitTimer::new(&self.open_machines));
        }
        // If the queue has no room for all proposals, the newest are sent: only the last answer to a checkpoint counts.
        // If that one is lost too, the next checkpoint asks for it again.
        let proposals = self.machine.take_proposals();
        let dropped_count = proposals.len().saturating_sub(self.proposals.capacity());
        for proposal in proposals.into_iter().skip(dropped_count) {
            let _ = self.proposals.try_send(proposal);
        }
    }

    /// Commits the open transaction, if there is one, so that the read threads see all applied entries.
    fn commit(&mut self) -> Result<(), Fault> {
        if self.commit_timer.is_some() {
            self.machine.make_visible()?;
            self.publish();
        }
        Ok(())
    }

    /// Runs when the commit timer fires. The age limit grows with the load, so this either sets the timer to the new
    /// limit, or commits.
    fn commit_if_old(&mut self) -> Result<(), Fault> {
        let entries = self.machine.applied_index().saturating_sub(self.machine.visible_index());
        let age_max = CommitPolicy::age_max(entries, self.open_machines.transactions());
        match &mut self.commit_timer {
            Some(due) if due.started_at + age_max > due.timer.deadline() => {
                due.timer.as_mut().reset(due.started_at + age_max)
            }
            _ => self.commit()?,
        }
        Ok(())
    }

    /// Keeps the entries after the first `applied` in the backlog, if the machine only waits, as for a module or an
    /// engine. A machine that has halted for another reason cannot apply them, so they are dropped.
    fn hold_unapplied(&mut self, entries: Vec<Entry>, applied: usize) {
        if applied < entries.len()
            && (self.machine.missing_module().is_some() || self.group.status.waits_for().is_some())
        {
            self.backlog.hold(entries, applied);
        }
    }

    /// Returns the entries that are next: those that were held, and then `entries`. If another host's state has
    /// arrived, continues from it, and leaves out the entries whose effects it has.
    fn next_entries(&mut self, entries: Vec<Entry>) -> Result<Vec<Entry>, Fault> {
        let first_index = self.group.positions.first.get();
        let DueWork { state, skipped, entries } =
            self.backlog.take_due_work(entries, first_index, self.machine.applied_index());
        if let Some(snapshot) = state {
            self.replace_state(&snapshot)?;
        }
        if !skipped.is_empty() {
            self.done.send(Completion::Applied(skipped));
        }
        Ok(entries)
    }

    /// Restores a snapshot that the node has received in place of compacted entries, and reports that to the node.
    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), Fault> {
        self.backlog.on_restored(snapshot.meta.index);
        self.replace_state(snapshot)?;
        self.done.send(Completion::Restored);
        Ok(())
    }

    /// Replaces the machine's state with a snapshot from another host, advances the group's positions to it, and
    /// publishes the machine's new status.
    fn replace_state(&mut self, snapshot: &Snapshot) -> Result<(), Fault> {
        let Self { machine, group, .. } = self;
        machine.restore(snapshot)?;
        tracing::info!(index = snapshot.meta.index, "the machine was restored from another host's snapshot");
        group.positions.work.raise_to(snapshot.meta.index);
        group.uncommitted.record_applied(machine.applied_index());
        // A machine that had halted may be able to continue from the new state.
        self.publish();
        Ok(())
    }
}

/// Has the machine apply entries for one time slice, and records metrics, traces and outcomes. Returns the entries that
/// were applied, and whether the machine stopped early only to yield its thread.
///
/// A machine that returns too many outcomes, or too few without a reason, is a fault that stops the host.
fn apply_and_record(
    machine: &mut dyn Machine,
    entries: &[Entry],
    group: &GroupState,
) -> Result<(Vec<AppliedEntry>, bool), Fault> {
    let started_at = Instant::now();
    let applied_before = machine.applied_index();
    let (outcomes, is_cut_short) =
        guests::capture(group.logger(), Source::Command, || machine.apply_until(entries, started_at + BATCH_TIME_MAX))?;
    let time = started_at.elapsed();
    METERS.apply.record(time);
    METERS.apply_us.add(micros(time));
    METERS.entries_applied.add(outcomes.len() as u64);
    let positions = &group.positions;
    let applied = entries.iter().take(outcomes.len());
    positions.apply_us.add(micros(time));
    records::entries::record_applied(applied.clone(), time);
    let may_stop_early = is_cut_short || machine.halted().is_some() || machine.missing_module().is_some();
    if outcomes.len() > entries.len() || (outcomes.len() < entries.len() && !may_stop_early) {
        return Err(Fault::Unanswered { answered: outcomes.len(), entries: entries.len() });
    }
    positions.entries_applied.add(outcomes.len() as u64);
    positions.apply_batches.add(1);
    positions.applied_bytes.add(applied.clone().map(|entry| entry.data.len() as u64).sum());
    applied.clone().for_each(|entry| record_entry_kind(entry, group));
    if group.id != DIRECTORY_GROUP {
        // The machine does not know the outcomes of entries that it has applied before.
        let new_outcomes = applied.clone().zip(&outcomes).filter(|(entry, _)| entry.index > applied_before);
        telegraft_wasm::with_call_costs(|spent| records::outcomes::record_applied(group.id, new_outcomes, spent));
    }
    let applied = applied.zip(outcomes).map(|(entry, outcome)| AppliedEntry {
        index: entry.index,
        term: entry.term,
        outcome,
        index_of_effect: machine.index_of_effect(entry.index),
    });
    Ok((applied.collect(), is_cut_short))
}

/// Records the index of an applied entry as that of the newest checkpoint, or of the newest work, which makes another
/// checkpoint necessary. A digest report is neither, or else each checkpoint would cause the next.
fn record_entry_kind(entry: &Entry, group: &GroupState) {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return;
    }
    let short = entry.data.len() <= VERIFICATION_BYTES_MAX;
    let body = if short { Command::decode(entry.data.clone()).ok().and_then(|command| command.body) } else { None };
    match body {
        Some(Body::Checkpoint(_)) => group.positions.checkpoint.set(entry.index),
        Some(Body::DigestReport(_)) => {}
        _ => group.positions.work.set(entry.index),
    }
}

#[cfg(test)]
mod tests;
