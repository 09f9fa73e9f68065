//! The in-memory part of a machine's open transaction.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use telegraft_ports::Digest;
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::Index;
use telegraft_sqlite::Continuity;
use telegraft_wasm::{AwaitedRead, Guest};

use crate::state::{
    active::ActiveModule,
    calls::Calls,
    files::{EntryStamp, FileTotals},
    limits::Limits,
    live::EventsAndAlarms,
    schema::{EffectDigest, Meta},
    settings::InheritedVersion,
};

/// The part of the machine's state that is kept in memory and changed by entries. An entry that is undone gets the
/// earlier copy back.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryState {
    pub meta: Meta,
    pub active: Option<Arc<ActiveModule>>,
    /// `None` if no entry has set limits yet.
    pub limits: Option<Limits>,
    /// `None` if no prefix has given the machine settings yet.
    pub inherited: Option<Arc<InheritedVersion>>,
    pub live: EventsAndAlarms,
    pub calls: Calls,
    pub files: FileTotals,
    /// See [`crate::state::fence`].
    pub fence: u64,
    /// `None` if no module of the machine has imported `continuity` yet.
    pub continuity: Option<Continuity>,
}

impl MemoryState {
    /// The machine's limits, or the defaults before any are set.
    pub(crate) fn limits(&self) -> Limits {
        self.limits.unwrap_or(Limits::DEFAULT)
    }

    /// The engine of the active module.
    pub(crate) fn engine(&self) -> Option<&str> {
        Some(&self.active.as_ref()?.record.engine)
    }
}

/// The changes of the open transaction since the last commit, and the actions to run after its commit. Created at
/// BEGIN; dropped whole if the transaction is rolled back.
pub(crate) struct Batch {
    pub(super) state: MemoryState,
    /// The kept instance of a module whose activation allows reuse. It is dropped with a transaction that is rolled
    /// back, so it never remembers one.
    pub(super) instance: Option<Guest>,
    /// The read with which the open entry's last call of the module wants to answer.
    pub(super) awaited_read: Option<AwaitedRead>,
    /// Modules that were completed, and are to be compiled ahead.
    pub(super) completed_modules: Vec<Digest>,
    /// Modules that were removed, and that the compiler is to forget.
    pub(super) removed_modules: Vec<Digest>,
    /// Encoded commands that are to be proposed.
    pub(super) proposals: Vec<Bytes>,
    /// Whether a warning was raised.
    pub(super) has_new_warning: bool,
    /// The newest checkpoint at which this replica has the majority's digest, or 0.
    pub(super) verified: Index,
    /// The newest checkpoint at which replicas differ and no digest has a majority, or 0.
    pub(super) unsettled: Index,
    /// Why the machine must halt after the commit.
    pub(super) halting: Option<String>,
    /// Whether there may be a kept state that is not needed.
    pub(super) may_have_unneeded_states: bool,
}

impl Batch {
    pub(super) fn new(now: MemoryState, instance: Option<Guest>) -> Batch {
        Batch {
            state: now,
            instance,
            awaited_read: None,
            completed_modules: Vec::new(),
            removed_modules: Vec::new(),
            proposals: Vec::new(),
            has_new_warning: false,
            verified: 0,
            unsettled: 0,
            halting: None,
            may_have_unneeded_states: false,
        }
    }

    /// The in-memory state with all changes of the transaction so far.
    pub(crate) fn state(&self) -> &MemoryState {
        &self.state
    }

    pub(crate) fn meta(&self) -> &Meta {
        &self.state.meta
    }

    pub(crate) fn active(&self) -> Option<&Arc<ActiveModule>> {
        self.state.active.as_ref()
    }

    /// The machine's limits.
    pub(crate) fn limits(&self) -> Limits {
        self.state.limits()
    }
}

/// The open entry.
impl Batch {
    /// Begins an entry. Its entropy is 0 until its command is [read](Batch::set_time_and_entropy).
    pub(crate) fn begin_entry(&mut self, index: Index) {
        self.state.meta.applied = index;
        self.state.meta.entropy = (0, 0);
        self.awaited_read = None;
    }

    /// Records the read with which a call of the module wants to answer. Of an entry's calls, the last one decides.
    pub(crate) fn set_awaited_read(&mut self, read: Option<AwaitedRead>) {
        self.awaited_read = read;
    }

    /// The read with which the entry's last call wants to answer.
    pub(crate) fn awaited_read(&self) -> Option<&AwaitedRead> {
        self.awaited_read.as_ref()
    }

    /// Takes the read with which the entry wants to answer.
    pub(crate) fn take_awaited_read(&mut self) -> Option<AwaitedRead> {
        self.awaited_read.take()
    }

    /// Replaces the record of the breaks in service, after its table has changed.
    pub(crate) fn set_continuity(&mut self, record: Continuity) {
        self.state.continuity = Some(record);
    }

    /// Sets the time and entropy that the entry's command carries. The machine's time never decreases.
    pub(crate) fn set_time_and_entropy(&mut self, time_us: u64, entropy: (u64, u64)) {
        self.state.meta.time_us = self.state.meta.time_us.max(time_us);
        self.state.meta.entropy = entropy;
    }

    /// Counts an entry that calls the module.
    pub(crate) fn count_command(&mut self) {
        self.state.meta.commands += 1;
    }

    /// Adds the entry's growth, in logical bytes, to the size of the data. Called when its savepoint is released.
    pub(crate) fn grow_data(&mut self, grown: i64) {
        self.state.meta.data_bytes = self.state.meta.data_bytes.saturating_add_signed(grown);
    }

    /// Sets the size of the data, in logical bytes, after the guest's rows were replaced.
    pub(crate) fn replace_data(&mut self, data_bytes: u64) {
        self.state.meta.data_bytes = data_bytes;
    }

    /// The state of events and alarms, whose methods change it together with its tables.
    pub(crate) fn live_mut(&mut self) -> &mut EventsAndAlarms {
        &mut self.state.live
    }

    /// Records which settings of prefixes the machine has from here on.
    pub(crate) fn set_inherited(&mut self, inherited: InheritedVersion) {
        self.state.inherited = Some(Arc::new(inherited));
    }

    /// The state of calls, whose methods change it together with its tables.
    pub(crate) fn calls_mut(&mut self) -> &mut Calls {
        &mut self.state.calls
    }

    /// The index and the time of the entry.
    pub(crate) fn entry(&self) -> EntryStamp {
        EntryStamp { index: self.state.meta.applied, time_us: self.state.meta.time_us }
    }

    /// Replaces the totals of files after a change, and adds the growth of their rows to the size of the data.
    pub(crate) fn set_file_totals(&mut self, files: FileTotals) {
        self.grow_data(files.grown_since(&self.state.files));
        self.state.files = files;
    }

    /// Returns to the values from `before` the entry, whose savepoint was undone.
    pub(crate) fn undo_entry(&mut self, before: MemoryState) {
        self.state = before;
    }

    /// Sets the effect digest that includes this entry.
    pub(crate) fn set_effect_digest(&mut self, effects: EffectDigest) {
        self.state.meta.effects = effects;
    }
}

/// The active module and its instance.
impl Batch {
    /// Sets the limits that hold from here on.
    pub(crate) fn set_limits(&mut self, limits: Limits) {
        self.state.limits = Some(limits);
        let active = self.state.active.as_ref().map(|active| Arc::new(active.with_limits(limits)));
        self.replace_active(active);
    }

    /// Makes `active` the active module as of the entry at `index`.
    pub(crate) fn switch_to(&mut self, index: Index, active: ActiveModule) {
        self.state.meta.activated = index;
        self.replace_active(Some(Arc::new(active)));
    }

    /// Gives every entry from here on a fresh instance of the active module.
    pub(crate) fn end_reuse(&mut self, active: &ActiveModule) {
        self.replace_active(Some(Arc::new(active.without_reuse())));
    }

    /// Replaces the active module. Discards the instance, which was made for the previous module and limits.
    fn replace_active(&mut self, active: Option<Arc<ActiveModule>>) {
        self.state.active = active;
        self.discard_instance();
    }

    pub(crate) fn has_instance(&self) -> bool {
        self.instance.is_some()
    }

    /// Takes the kept instance out for one call.
    pub(crate) fn take_instance(&mut self) -> Option<Guest> {
        self.instance.take()
    }

    /// Keeps an instance for the next call.
    pub(crate) fn keep_instance(&mut self, guest: Guest) {
        self.instance = Some(guest);
    }

    /// Drops the kept instance, so that the next call gets a fresh one.
    pub(crate) fn discard_instance(&mut self) {
        self.instance = None;
    }
}

/// Actions to run after the commit.
impl Batch {
    /// Queues a command to be proposed, unless it is the one that was queued last.
    pub(crate) fn propose_after_commit(&mut self, body: Body) {
        let command = Bytes::from(Command { body: Some(body), ..Command::default() }.encode_to_vec());
        if self.proposals.last() != Some(&command) {
            self.proposals.push(command);
        }
    }

    /// Queues a complete module to be compiled ahead.
    pub(crate) fn complete_module(&mut self, digest: Digest) {
        self.completed_modules.push(digest);
    }

    /// Queues a removed module to be forgotten by the compiler.
    pub(crate) fn remove_module(&mut self, digest: Digest) {
        // It cannot be compiled: its bytes are gone after the commit.
        self.completed_modules.retain(|completed| *completed != digest);
        self.removed_modules.push(digest);
    }

    /// Queues the warnings to be published.
    pub(crate) fn mark_new_warning(&mut self) {
        self.has_new_warning = true;
    }

    /// Records that this replica has the majority's digest at a checkpoint.
    pub(crate) fn mark_verified(&mut self, checkpoint: Index) {
        self.verified = checkpoint;
    }

    /// Records that replicas differ at a checkpoint, and no digest has a majority.
    pub(crate) fn mark_unsettled(&mut self, checkpoint: Index) {
        self.unsettled = checkpoint;
    }

    /// Halts the machine after the commit.
    pub(crate) fn halt(&mut self, why: String) {
        self.halting = Some(why);
    }

    pub(crate) fn is_halting(&self) -> bool {
        self.halting.is_some()
    }

    /// Queues the removal of kept states that are not needed.
    pub(crate) fn schedule_kept_state_cleanup(&mut self) {
        self.may_have_unneeded_states = true;
    }
}
