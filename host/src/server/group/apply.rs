//! Passes committed entries to a group's machine, all waiting entries at once, and publishes the results to the rest of
//! the host. Writes are answered when they are applied. Their transaction is committed when a read needs it, or a moment
//! later, together with further writes.

use std::{
    mem,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::OptionFuture;
use prost::Message as _;
use telegraft_node::{AppliedEntry, Backlog, Due};
use telegraft_ports::Machine;
use telegraft_proto::{
    internal::{Command, command::Body},
    v1::log_line::Source,
};
use telegraft_raft::{Entry, EntryKind, Snapshot};
use tokio::{sync::mpsc, time::Sleep};

use super::{
    inbox::{Done, DoneSender, MachineWork},
    open::{OpenMachines, Place},
};
use crate::server::state::{
    faults::Fault,
    files::Asked,
    group::GroupState,
    next_alarm::NextAlarm,
    telemetry::{self, guests, histogram::micros, meters::METERS},
};

/// Maximum number of entries in one batch for the machine.
const ENTRIES_PER_APPLY_MAX: usize = 1_024;

/// Maximum size, in bytes, of a command that is decoded to see whether it is a checkpoint or a digest report. These
/// have about 60 bytes.
const VERIFICATION_BYTES_MAX: usize = 128;

/// Time after which the open transaction is committed, as soon as no batch runs. A crash before that only makes the host
/// apply its entries again.
const AHEAD_MAX: Duration = Duration::from_millis(250);

/// Number of entries in the open transaction from which it stays open for [`BUSY_AHEAD_MAX`] instead. The longer it is open,
/// the more entries share the pages that its commit writes.
const BUSY_ENTRIES: u64 = 256;
const BUSY_AHEAD_MAX: Duration = Duration::from_secs(1);

/// Pause before a machine that lacks a module tries the next entry again. The directory, which has the modules, is applied
/// independently of the machine's group.
const MODULE_PAUSE: Duration = Duration::from_millis(10);

/// Runs the machine's task until `MachineWork` can no longer arrive.
///
/// # Errors
///
/// Returns the fault with which the machine failed.
pub async fn apply_loop(
    machine: Box<dyn Machine>,
    mut inbox: mpsc::UnboundedReceiver<MachineWork>,
    done: DoneSender,
    group: Arc<GroupState>,
    proposals: mpsc::Sender<Bytes>,
    next_alarm: Option<NextAlarm>,
    (open, place): (OpenMachines, Option<Place>),
) -> Result<(), Fault> {
    let (backlog, commit_due) = (Backlog::default(), None);
    let mut applier = Applier { machine, done, group, proposals, next_alarm, open, place, backlog, commit_due };
    let (group, mut waiting) = (applier.group.clone(), None);
    loop {
        let work = match waiting.take() {
            Some(work) => work,
            None => tokio::select! {
                biased;
                asked = group.files.asked() => {
                    applier.serve(asked).await?;
                    continue;
                }
                snapshot = group.replacement.given() => {
                    applier.backlog.replace_by(snapshot);
                    MachineWork::Apply(Vec::new())
                }
                () = group.ahead.wanted(), if applier.commit_due.is_some() => {
                    applier.show()?;
                    continue;
                }
                Some(()) = OptionFuture::from(applier.commit_due.as_mut().map(|due| &mut due.timer)) => {
                    applier.show_unless_busy()?;
                    continue;
                }
                () = tokio::time::sleep(MODULE_PAUSE), if applier.machine.missing().is_some() => {
                    MachineWork::Apply(Vec::new())
                }
                work = inbox.recv() => match work {
                    Some(work) => work,
                    None => return applier.show(),
                },
            },
        };
        applier.enter().await;
        group.files.set_busy(true);
        match work {
            MachineWork::Apply(mut entries) => {
                while entries.len() < ENTRIES_PER_APPLY_MAX && waiting.is_none() {
                    match inbox.try_recv() {
                        Ok(MachineWork::Apply(more)) => entries.extend(more),
                        Ok(other) => waiting = Some(other),
                        Err(_) => break,
                    }
                }
                let entries = applier.after_replacement(entries)?;
                let applied = applier.apply(&entries)?;
                applier.hold(entries, applied);
            }
            MachineWork::Restore(snapshot) => applier.restore(&snapshot)?,
        }
        group.files.set_busy(false);
        // Other machines may be waiting for this thread.
        tokio::task::yield_now().await;
    }
}

/// A machine, and everything that hears from it.
struct Applier {
    machine: Box<dyn Machine>,
    done: DoneSender,
    group: Arc<GroupState>,
    proposals: mpsc::Sender<Bytes>,
    /// `None` for the directory.
    next_alarm: Option<NextAlarm>,
    open: OpenMachines,
    /// `None` while the machine's files are closed.
    place: Option<Place>,
    /// Entries that the machine cannot apply before it has a module, or what it waits for.
    backlog: Backlog,
    /// `None` if no transaction is open.
    commit_due: Option<CommitDue>,
}

/// When the open transaction is to be committed, although no read needs it.
struct CommitDue {
    timer: Pin<Box<Sleep>>,
    was_postponed: bool,
}

impl CommitDue {
    fn new() -> Self {
        Self { timer: Box::pin(tokio::time::sleep(AHEAD_MAX)), was_postponed: false }
    }
}

impl Applier {
    async fn serve(&mut self, asked: Asked) -> Result<(), Fault> {
        match asked {
            Asked::Close => {
                self.show()?;
                self.machine.close()?;
                self.place = None;
            }
            Asked::Open if self.place.is_none() => {
                self.enter().await;
                // Applying nothing opens the files.
                self.machine.apply(&[])?;
            }
            Asked::Open => {}
            Asked::Save => {
                self.enter().await;
                self.show()?;
                self.group.positions.durable.store(self.machine.make_durable()?, Relaxed);
            }
        }
        Ok(())
    }

    /// Waits until the machine's files may be open. The machine opens them itself.
    async fn enter(&mut self) {
        if self.place.is_none() {
            self.place = Some(self.open.enter(&self.group).await);
        }
    }

    /// Applies entries. Returns how many.
    fn apply(&mut self, entries: &[Entry]) -> Result<usize, Fault> {
        // A halted machine applies nothing. The core sees no progress, and soon hands out no more entries.
        let is_unusable = self.group.has_forked() || self.group.has_unusable_data() || self.machine.halted().is_some();
        if entries.is_empty() || is_unusable {
            return Ok(0);
        }
        let applied = apply(self.machine.as_mut(), entries, &self.group)?;
        let count = applied.len();
        if self.group.ahead.applied(self.machine.applied_index()) {
            self.machine.make_visible()?;
        }
        self.publish();
        if count > 0 {
            self.done.send(Done::Applied(applied));
        }
        Ok(count)
    }

    /// Publishes the machine's condition and the newest entry that reads can see, and passes on the machine's proposals.
    fn publish(&mut self) {
        // Publish a halt before the index: a read that waits for the index must not see an untrusted state.
        self.group.observe(self.machine.as_ref());
        if let Some(next_alarm) = &self.next_alarm {
            next_alarm.observe();
        }
        let visible = self.machine.visible_index();
        if self.group.applied.send_if_modified(|now| mem::replace(now, visible) != visible) {
            self.commit_due = None;
        }
        let is_open = visible < self.machine.applied_index();
        let due = self.commit_due.take();
        self.commit_due = is_open.then(|| due.unwrap_or_else(CommitDue::new));
        // If the queue has no room for all proposals, the newest are sent: only the last answer to a checkpoint counts. If
        // that one is lost too, the next checkpoint asks for it again.
        let asked = self.machine.take_proposals();
        let without_room = asked.len().saturating_sub(self.proposals.capacity());
        for proposal in asked.into_iter().skip(without_room) {
            let _ = self.proposals.try_send(proposal);
        }
    }

    /// Makes all applied entries visible to reads.
    fn show(&mut self) -> Result<(), Fault> {
        if self.commit_due.is_some() {
            self.machine.make_visible()?;
            self.publish();
        }
        Ok(())
    }

    /// Commits a transaction that is due, or postpones that once if it has many entries.
    fn show_unless_busy(&mut self) -> Result<(), Fault> {
        let is_busy = self.machine.applied_index().saturating_sub(self.machine.visible_index()) >= BUSY_ENTRIES;
        let Some(due) = self.commit_due.as_mut().filter(|due| is_busy && !due.was_postponed) else {
            return self.show();
        };
        let later = due.timer.deadline() + (BUSY_AHEAD_MAX - AHEAD_MAX);
        due.timer.as_mut().reset(later);
        due.was_postponed = true;
        Ok(())
    }

    /// Keeps the entries after the first `applied` if the machine can apply them later.
    fn hold(&mut self, entries: Vec<Entry>, applied: usize) {
        if applied < entries.len() && (self.machine.missing().is_some() || self.group.waits_for().is_some()) {
            self.backlog.hold(entries, applied);
        }
    }

    /// Returns the entries that are next: those that were held, and then `entries`. If another host's state has arrived,
    /// continues from it, and leaves out the entries whose effects it has.
    fn after_replacement(&mut self, entries: Vec<Entry>) -> Result<Vec<Entry>, Fault> {
        let first_index = self.group.positions.first.load(Relaxed);
        let Due { state, skipped, entries } = self.backlog.due(entries, first_index, self.machine.applied_index());
        if let Some(snapshot) = state {
            self.replace_state(&snapshot)?;
        }
        if !skipped.is_empty() {
            self.done.send(Done::Applied(skipped));
        }
        Ok(entries)
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), Fault> {
        self.backlog.restored(snapshot.meta.index);
        self.replace_state(snapshot)?;
        self.done.send(Done::Restored);
        Ok(())
    }

    fn replace_state(&mut self, snapshot: &Snapshot) -> Result<(), Fault> {
        let Self { machine, group, .. } = self;
        machine.restore(snapshot)?;
        tracing::info!(index = snapshot.meta.index, "the machine was restored from another host's snapshot");
        group.positions.work.fetch_max(snapshot.meta.index, Relaxed);
        group.ahead.applied(machine.applied_index());
        // A machine that had halted may be able to continue from the new state.
        self.publish();
        Ok(())
    }
}

fn apply(machine: &mut dyn Machine, entries: &[Entry], group: &GroupState) -> Result<Vec<AppliedEntry>, Fault> {
    let begun = Instant::now();
    let outcomes = guests::watched(group.logger(), Source::Command, || machine.apply_ahead(entries))?;
    let time = begun.elapsed();
    METERS.apply.record(time);
    count(&group.positions.apply_us, micros(time));
    telemetry::entries::applied(entries.iter().take(outcomes.len()), time);
    let waits = machine.halted().is_some() || machine.missing().is_some();
    if outcomes.len() > entries.len() || (outcomes.len() < entries.len() && !waits) {
        return Err(Fault::Unanswered { answered: outcomes.len(), entries: entries.len() });
    }
    count(&group.positions.entries_applied, outcomes.len() as u64);
    count(&group.positions.apply_batches, 1);
    let bytes = entries.iter().take(outcomes.len()).map(|entry| entry.data.len() as u64).sum();
    count(&group.positions.applied_bytes, bytes);
    entries.iter().take(outcomes.len()).for_each(|entry| note(entry, group));
    let applied = entries.iter().zip(outcomes);
    Ok(applied.map(|(entry, outcome)| AppliedEntry { index: entry.index, term: entry.term, outcome }).collect())
}

/// Records whether an applied entry is a checkpoint, and whether it makes another checkpoint necessary.
fn note(entry: &Entry, group: &GroupState) {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        return;
    }
    let short = entry.data.len() <= VERIFICATION_BYTES_MAX;
    let body = if short { Command::decode(entry.data.clone()).ok().and_then(|command| command.body) } else { None };
    match body {
        Some(Body::Checkpoint(_)) => group.positions.checkpoint.store(entry.index, Relaxed),
        Some(Body::DigestReport(_)) => {}
        _ => group.positions.work.store(entry.index, Relaxed),
    }
}

fn count(counter: &AtomicU64, by: u64) {
    counter.fetch_add(by, Relaxed);
}

#[cfg(test)]
mod tests {
    use telegraft_ports::{Digest, MachineFault, Outcome, WaitsFor};
    use telegraft_proto::internal::{Call, Checkpoint, DigestReport};
    use telegraft_raft::{ConfState, Index, SnapshotMeta};

    use super::*;
    use crate::server::group::inbox::{Bell, done_channel};

    /// A machine that halts at an entry, as after an activation with another engine.
    struct Halting {
        applied: Index,
        /// The entry at which the machine halts, until it is restored.
        at: Option<Index>,
        /// Whether the machine reports its halt.
        says_so: bool,
        /// Whether it halts because of another engine.
        waits: bool,
        /// How often the machine lacks a module for the entry, before it has it.
        lacks: u32,
    }

    impl Machine for Halting {
        fn applied_index(&self) -> Index {
            self.applied
        }

        fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
            if self.lacks > 0 && self.at == Some(self.applied + 1) {
                self.lacks -= 1;
                self.at = self.at.filter(|_| self.lacks > 0);
            }
            let before = |entry: &&Entry| self.at.is_none_or(|at| entry.index < at);
            let done: Vec<Outcome> = entries.iter().take_while(before).map(|_| Ok(Bytes::new())).collect();
            self.applied += done.len() as u64;
            Ok(done)
        }

        fn make_durable(&mut self) -> Result<Index, MachineFault> {
            Ok(self.applied)
        }

        fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault> {
            (self.applied, self.at) = (snapshot.meta.index, None);
            Ok(())
        }

        fn restored_from(&self) -> Option<SnapshotMeta> {
            None
        }

        fn halted(&self) -> Option<String> {
            self.at.filter(|at| self.says_so && self.applied + 1 == *at).map(|at| format!("another engine at {at}"))
        }

        fn waits_for(&self) -> Option<WaitsFor> {
            self.halted().filter(|_| self.waits).map(|_| WaitsFor::State)
        }

        fn missing(&self) -> Option<Digest> {
            self.at.filter(|_| self.lacks > 0).map(|_| Digest([7; 32]))
        }

        fn take_proposals(&mut self) -> Vec<Bytes> {
            vec![Bytes::from(self.applied.to_string())]
        }
    }

    fn entries(indexes: std::ops::RangeInclusive<Index>) -> MachineWork {
        let entry = |index| Entry { term: 1, index, kind: EntryKind::Normal, data: Bytes::new() };
        MachineWork::Apply(indexes.map(entry).collect())
    }

    /// The task's result, the batches it answered, the published state, and the machine's proposals.
    type Ran = (Result<(), Fault>, Vec<Vec<Index>>, Arc<GroupState>, Vec<Bytes>);

    /// Runs the task on this work.
    fn done_with(machine: Halting, work: impl IntoIterator<Item = MachineWork>) -> Ran {
        let group = GroupState::new(1, machine.applied);
        let (done, done_inbox) = done_channel(Bell::default());
        let (proposals, mut proposed) = mpsc::channel(8);
        let (to_machine, inbox) = mpsc::unbounded_channel();
        for one in work {
            to_machine.send(one).unwrap();
        }
        drop(to_machine);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let result = runtime.block_on(apply_loop(
            Box::new(machine),
            inbox,
            done,
            group.clone(),
            proposals,
            None,
            (OpenMachines::new(1), None),
        ));
        let applied = done_inbox.iter().filter_map(|done| match done {
            Done::Applied(entries) => Some(entries.iter().map(|entry| entry.index).collect()),
            _ => None,
        });
        let applied = applied.collect();
        (result, applied, group, std::iter::from_fn(|| proposed.try_recv().ok()).collect())
    }

    #[test]
    fn a_machine_that_halts_answers_what_came_before_and_leaves_the_rest_until_it_is_restored() {
        let halting = || Halting { applied: 0, at: Some(4), says_so: true, waits: false, lacks: 0 };
        let snapshot = |index| {
            let conf_state = ConfState { voters: vec![1], ..ConfState::default() };
            MachineWork::Restore(Snapshot { meta: SnapshotMeta { conf_state, index, term: 1 }, data: Bytes::new() })
        };
        let (result, applied, group, proposed) = done_with(halting(), [entries(1..=6)]);
        assert!(result.is_ok(), "{result:?}");
        assert_eq!(applied, [vec![1, 2, 3]]);
        assert_eq!(group.halted().as_deref(), Some("another engine at 4"));
        assert_eq!((group.applied_index(), proposed), (3, vec![Bytes::from("3")]), "asked for up to where it got");

        // Entries after the halt are ignored. A snapshot lets the machine resume, whatever came between.
        let (_, applied, group, _) = done_with(halting(), [entries(1..=6), snapshot(3), entries(4..=5)]);
        assert_eq!(applied, [vec![1, 2, 3], vec![4, 5]]);
        assert_eq!((group.halted(), group.applied_index()), (None, 5));
        let nothing = Halting { applied: 3, ..halting() };
        assert!(done_with(nothing, [entries(4..=6)]).1.is_empty(), "no answer without an entry");
    }

    #[test]
    fn a_machine_that_waits_for_another_engine_continues_from_another_host_s_state() {
        let group = GroupState::new(1, 0);
        let (done, done_inbox) = done_channel(Bell::default());
        let (to_machine, inbox) = mpsc::unbounded_channel();
        let machine = Box::new(Halting { applied: 0, at: Some(4), says_so: true, waits: true, lacks: 0 });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let running =
            apply_loop(machine, inbox, done, group.clone(), mpsc::channel(8).0, None, (OpenMachines::new(1), None));
        let reported = async |last: Index| {
            let mut all = Vec::new();
            while all.last() != Some(&last) {
                match done_inbox.try_recv() {
                    Ok(Done::Applied(entries)) => all.extend(entries.iter().map(|entry| entry.index)),
                    _ => tokio::time::sleep(Duration::from_millis(1)).await,
                }
            }
            all
        };
        let driving = async {
            to_machine.send(entries(1..=5)).unwrap();
            to_machine.send(entries(6..=6)).unwrap();
            assert_eq!(reported(3).await, [1, 2, 3]);
            let conf_state = ConfState { voters: vec![1], ..ConfState::default() };
            group
                .replacement
                .give(Snapshot { meta: SnapshotMeta { conf_state, index: 8, term: 1 }, data: Bytes::new() });
            // The core must hand out all entries of the state before the machine has it.
            assert_eq!(reported(6).await, [4, 5, 6]);
            assert_eq!((group.applied_index(), group.waits_for()), (3, Some(WaitsFor::State)));
            to_machine.send(entries(7..=10)).unwrap();
            assert_eq!(reported(10).await, [7, 8, 9, 10]);
            assert_eq!((group.applied_index(), group.halted()), (10, None));
        };
        runtime.block_on(async {
            tokio::select! {
                ended = running => panic!("{ended:?}"),
                () = driving => {}
            }
        });
    }

    #[test]
    fn a_machine_that_lacks_a_module_applies_the_rest_when_it_is_there() {
        let group = GroupState::new(1, 0);
        let (done, done_inbox) = done_channel(Bell::default());
        let (to_machine, inbox) = mpsc::unbounded_channel();
        to_machine.send(entries(1..=6)).unwrap();
        let machine = Box::new(Halting { applied: 0, at: Some(4), says_so: false, waits: false, lacks: 3 });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let running =
            apply_loop(machine, inbox, done, group.clone(), mpsc::channel(8).0, None, (OpenMachines::new(1), None));
        runtime.block_on(async {
            let mut applied = group.applied.subscribe();
            tokio::select! {
                ended = running => panic!("{ended:?}"),
                all = applied.wait_for(|index| *index == 6) => assert!(all.is_ok()),
            }
        });
        let batches = done_inbox.try_iter().filter_map(|done| match done {
            Done::Applied(entries) => Some(entries.len()),
            _ => None,
        });
        assert_eq!(batches.collect::<Vec<_>>(), [3, 3]);
    }

    #[test]
    fn answers_that_are_missing_without_a_reason_are_a_fault() {
        let (result, applied, ..) =
            done_with(Halting { applied: 0, at: Some(4), says_so: false, waits: false, lacks: 0 }, [entries(1..=6)]);
        assert!(matches!(result, Err(Fault::Unanswered { answered: 3, entries: 6 })), "nobody may wait forever");
        assert!(applied.is_empty());
    }

    #[test]
    fn checkpoints_and_their_answers_are_no_work() {
        let group = GroupState::new(1, 0);
        let seen = |index, body: Option<Body>| {
            let data = Bytes::from(Command { time_us: u64::MAX, body, ..Command::default() }.encode_to_vec());
            note(&Entry { term: 1, index, kind: EntryKind::Normal, data }, &group);
            (group.positions.work.load(Relaxed), group.positions.checkpoint.load(Relaxed))
        };
        let digest = Bytes::from_static(&[0xff; 32]);
        assert_eq!(seen(1, Some(Body::Call(Call::default()))), (1, 0));
        assert_eq!(seen(2, Some(Body::Checkpoint(Checkpoint { voters: u32::MAX }))), (1, 2));
        let report = DigestReport { index: u64::MAX, host_id: u64::MAX, digest };
        assert_eq!(seen(3, Some(Body::DigestReport(report))), (1, 2), "short enough to be looked into");
        let long = Call { payload: Bytes::from_static(&[0; VERIFICATION_BYTES_MAX]), ..Call::default() };
        assert_eq!(seen(4, Some(Body::Call(long))), (4, 2));
        note(&Entry { term: 2, index: 5, kind: EntryKind::Normal, data: Bytes::new() }, &group);
        assert_eq!(group.positions.work.load(Relaxed), 4, "a new leader's empty entry");
    }
}
