//! The values that the applying thread publishes to readers.

use std::{
    fmt,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use telegraft_ports::Digest;
use telegraft_proto::v1::OutgoingCall;
use telegraft_raft::Index;
use telegraft_sqlite::{DuplicatedIndex, Mark, stored_files::Linker};

use super::{
    active::ActiveModule,
    calls::{CallTotals, routes::Route},
    files::FileTotals,
    live::{AlarmSummary, events::EventRange},
    module_needs::ModuleNeeds,
    schema::{EffectDigest, Meta},
    settings::InheritedVersion,
};

/// A function that is told of applied entries and their events.
pub type Listener = Box<dyn Fn(&EventRange) + Send + Sync>;

/// Gives a [`Listener`] the `Debug` that [`PublishedState`] needs.
struct EventListenerBox(Listener);

impl fmt::Debug for EventListenerBox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Listening")
    }
}

/// What an entry has done to a machine's calls.
#[derive(Clone, Debug)]
pub enum CallChange {
    /// The module has made a call.
    Made(Arc<OutgoingCall>),
    /// The call with this number is no longer pending.
    Ended(u64),
    /// A sender is about to make an attempt of a request whose attempts are limited.
    AttemptBegun {
        /// The call's number.
        id: u64,
        /// The attempt's number, from 1.
        number: u32,
        /// The first index of that sender's own calls.
        sender_index: Index,
    },
    /// This stream has another route.
    Routed(u64, Route),
    /// An operator has asked to retry one pending call, or all with 0, of one destination or of all.
    RetryRequested(u64, String),
    /// An operator has released the machine, so that it may send its calls.
    Released,
    /// A rollback or a snapshot has replaced all calls.
    Replaced,
}

/// A function that is told of changes of calls, each with the index of its entry.
pub type CallListener = Box<dyn Fn(Vec<(Index, CallChange)>) + Send + Sync>;

/// The calls as of the newest applied entry.
#[derive(Default)]
struct PublishedCalls {
    index: Index,
    totals: CallTotals,
    is_full: bool,
    listener: Option<CallListener>,
}

impl fmt::Debug for PublishedCalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.totals.fmt(f)
    }
}

/// Is told which rows entries have changed, before any read can see them.
pub trait ChangeListener: Send + Sync {
    /// Takes the marks of entries up to `through`. Runs on the applying thread, and must not block.
    fn on_changes(&self, through: Index, marks: Vec<Mark>);
}

#[derive(Debug, Default)]
struct ChangeFeed {
    through: Index,
    listener: Option<Weak<dyn ChangeListener>>,
}

/// The values that readers see. The applying thread updates them after each commit: the module first, the index last.
#[derive(Debug, Default)]
pub(crate) struct PublishedState {
    applied: AtomicU64,
    generation: AtomicU64,
    fence: AtomicU64,
    verified: AtomicU64,
    unsettled: AtomicU64,
    time_us: AtomicU64,
    data_bytes: AtomicU64,
    needed_bytes: AtomicU64,
    active: ArcSwapOption<ActiveModule>,
    inherited: ArcSwapOption<InheritedVersion>,
    effects: Mutex<(Index, EffectDigest)>,
    warnings: ArcSwap<Vec<String>>,
    duplicated_indexes: ArcSwap<Vec<DuplicatedIndex>>,
    modules: ArcSwap<Vec<Digest>>,
    module_needs: ArcSwap<ModuleNeeds>,
    listener: ArcSwapOption<EventListenerBox>,
    alarm_summary: Mutex<AlarmSummary>,
    calls: Mutex<PublishedCalls>,
    changes: Mutex<ChangeFeed>,
    files: Mutex<FileTotals>,
    linker: OnceLock<Arc<dyn Linker>>,
}

impl PublishedState {
    pub(crate) fn set_listener(&self, listener: Option<Listener>) {
        self.listener.store(listener.map(|listener| Arc::new(EventListenerBox(listener))));
    }

    pub(crate) fn alarm_summary(&self) -> AlarmSummary {
        *self.alarm_summary.lock()
    }

    /// Publishes what entries have done as soon as they are applied, before their commit.
    pub(crate) fn publish_events(&self, range: &EventRange, alarms: AlarmSummary) {
        *self.alarm_summary.lock() = alarms;
        if let Some(listening) = &*self.listener.load() {
            listening.0(range);
        }
    }

    /// Publishes the calls as of the entry at `index`, before its commit, and passes `changes` to the listener.
    /// `is_full` says whether the machine's data exceeds its limit.
    pub(crate) fn publish_calls(
        &self,
        index: Index,
        totals: CallTotals,
        is_full: bool,
        changes: Vec<(Index, CallChange)>,
    ) {
        let mut calls = self.calls.lock();
        calls.index = index;
        calls.totals = totals;
        calls.is_full = is_full;
        if !changes.is_empty()
            && let Some(listener) = &calls.listener
        {
            listener(changes);
        }
    }

    /// Returns the index after which the listener is told of all changes.
    pub(crate) fn set_call_listener(&self, listener: Option<CallListener>) -> Index {
        let mut calls = self.calls.lock();
        calls.listener = listener;
        calls.index
    }

    /// Returns the index after which the listener is told of all changes, until it is dropped.
    pub(crate) fn set_change_listener(&self, listener: Weak<dyn ChangeListener>) -> Index {
        let mut feed = self.changes.lock();
        feed.listener = Some(listener);
        feed.through
    }

    /// Returns the listener that must be told of the changes up to this entry, if there is one.
    pub(crate) fn change_listener(&self, through: Index) -> Option<Arc<dyn ChangeListener>> {
        let mut feed = self.changes.lock();
        feed.through = feed.through.max(through);
        feed.listener.as_ref()?.upgrade()
    }

    /// The totals of the calls, and whether the machine's data exceeds its limit.
    pub(crate) fn call_totals(&self) -> (CallTotals, bool) {
        let calls = self.calls.lock();
        (calls.totals, calls.is_full)
    }

    pub(crate) fn files(&self) -> FileTotals {
        *self.files.lock()
    }

    pub(crate) fn set_file_totals(&self, files: FileTotals) {
        *self.files.lock() = files;
    }

    pub(crate) fn linker(&self) -> Option<&Arc<dyn Linker>> {
        self.linker.get()
    }

    pub(crate) fn set_linker(&self, linker: Arc<dyn Linker>) {
        self.linker.get_or_init(|| linker);
    }

    pub(crate) fn applied(&self) -> Index {
        self.applied.load(Ordering::Acquire)
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(crate) fn fence(&self) -> u64 {
        self.fence.load(Ordering::Acquire)
    }

    pub(crate) fn raise_fence(&self, epoch: u64) {
        self.fence.fetch_max(epoch, Ordering::AcqRel);
    }

    pub(crate) fn verified(&self) -> Index {
        self.verified.load(Ordering::Acquire)
    }

    pub(crate) fn time_us(&self) -> u64 {
        self.time_us.load(Ordering::Acquire)
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.data_bytes.load(Ordering::Acquire)
    }

    pub(crate) fn needed_bytes(&self) -> u64 {
        self.needed_bytes.load(Ordering::Acquire)
    }

    pub(crate) fn set_needed_bytes(&self, bytes: u64) {
        self.needed_bytes.store(bytes, Ordering::Release);
    }

    pub(crate) fn active(&self) -> Option<Arc<ActiveModule>> {
        self.active.load_full()
    }

    pub(crate) fn inherited(&self) -> Option<Arc<InheritedVersion>> {
        self.inherited.load_full()
    }

    pub(crate) fn set_inherited(&self, inherited: Option<Arc<InheritedVersion>>) {
        self.inherited.store(inherited);
    }

    pub(crate) fn effects(&self) -> (Index, EffectDigest) {
        *self.effects.lock()
    }

    pub(crate) fn warnings(&self) -> Arc<Vec<String>> {
        self.warnings.load_full()
    }

    pub(crate) fn modules(&self) -> Arc<Vec<Digest>> {
        self.modules.load_full()
    }

    /// Publishes a commit. The applied index is stored last, so a reader that sees it also sees the other values.
    pub(crate) fn publish(&self, meta: &Meta, active: Option<&Arc<ActiveModule>>) {
        let changed = match (&*self.active.load(), active) {
            (None, None) => false,
            (Some(old), Some(new)) => !Arc::ptr_eq(old, new),
            _ => true,
        };
        if changed {
            self.active.store(active.cloned());
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
        *self.effects.lock() = (meta.applied, meta.effects);
        self.time_us.store(meta.time_us, Ordering::Release);
        self.data_bytes.store(meta.data_bytes, Ordering::Release);
        self.applied.store(meta.applied, Ordering::Release);
    }

    pub(crate) fn mark_verified(&self, at: Index) {
        self.verified.fetch_max(at, Ordering::AcqRel);
    }

    pub(crate) fn mark_unsettled(&self, at: Index) {
        self.unsettled.fetch_max(at, Ordering::AcqRel);
    }

    /// The newest unsettled checkpoint; `None` if a checkpoint at which this replica had the majority's digest has
    /// settled it.
    pub(crate) fn unsettled(&self) -> Option<Index> {
        Some(self.unsettled.load(Ordering::Acquire)).filter(|at| *at > self.verified())
    }

    pub(crate) fn modules_removed(&self) -> Index {
        self.module_needs.load().removed
    }

    pub(crate) fn module_needs(&self) -> Arc<ModuleNeeds> {
        self.module_needs.load_full()
    }

    /// Publishes the modules. `needs` is stored first, so a reader that misses a module in the list finds its removal
    /// there.
    pub(crate) fn set_modules(&self, modules: Vec<Digest>, needs: ModuleNeeds) {
        self.module_needs.store(Arc::new(needs));
        self.modules.store(Arc::new(modules));
    }

    pub(crate) fn set_warnings(&self, alarms: Vec<String>) {
        self.warnings.store(Arc::new(alarms));
    }

    pub(crate) fn duplicated_indexes(&self) -> Arc<Vec<DuplicatedIndex>> {
        self.duplicated_indexes.load_full()
    }

    pub(crate) fn set_duplicated_indexes(&self, indexes: Vec<DuplicatedIndex>) {
        self.duplicated_indexes.store(Arc::new(indexes));
    }
}
