//! A machine as a call has found it by its name. Owns the rule that the call reaches the machine only while it has that
//! name: the call carries the epoch that the directory had for the machine, and the machine's fence refuses lower ones.
//! So the permissions that were checked for the name hold for the machine, however far this host's directory is behind.

use std::{
    ops::Deref,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use telegraft_directory::{State, has_replica};
use telegraft_proto::internal::{Command, Fence, MachineRecord, RevisionTurn};
use telegraft_raft::Index;
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;

use super::{
    directory_handle::DirectoryHandle, forwarding::refuse_elsewhere, machine::Machine, running::RunningMachines,
    sealing,
};
use crate::requester::check_fence;

/// How long a call waits for a change of its machine's record that is under way. Usually that takes a few commits.
const RECORD_CHANGE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a call waits until a renamed machine has the settings of its new name.
const SETTINGS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Time limit for confirming that a machine does not exist.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A machine, and what the directory said when its name was resolved.
#[derive(Clone)]
pub struct ResolvedMachine {
    /// The machine.
    pub machine: Arc<Machine>,
    /// The epoch of its name.
    pub epoch: u64,
    /// Whether the machine was restored, and takes no writes until its other hosts have copied its data.
    awaits_copies: bool,
    /// The index of the directory's entry that has renamed the machine; 0 if it was never renamed.
    named_at: u64,
    /// Set if the commands are steps of a revision; see [`Self::fenced_for`].
    turn: Option<RevisionTurn>,
}

impl Deref for ResolvedMachine {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl ResolvedMachine {
    /// This machine, prepared for the changes of a caller. If the caller deploys a revision, each command then carries
    /// the revision's place in the directory's log, and the machine rejects the command if it has already applied one
    /// of a later revision.
    pub(crate) async fn fenced_for(&self, who: &Who) -> Result<Self, Refusal> {
        let origin = self.host.origin_number(self.group.id);
        let turn = check_fence(&self.host, who).await?.map(|index| RevisionTurn { origin, index });
        Ok(Self { turn, ..self.clone() })
    }

    /// Gets a client's command applied. Returns its log index and the machine's answer.
    pub async fn submit(&self, command: Command, deadline: Instant) -> Result<(Index, Bytes), Refusal> {
        if self.awaits_copies {
            Box::pin(self.until_copied(deadline)).await?;
        }
        match self.writes.submit(Command { epoch: self.epoch, turn: self.turn, ..command }, deadline).await {
            // Clients handle this like a write that has reached its `expires_index`.
            Err(refusal) if refusal.is_late_retry() => Err(Refusal { cause: Cause::WriteExpired, ..refusal }),
            answer => answer,
        }
    }

    /// Checks that everything which was read of the machine so far was read while it had its name.
    ///
    /// # Errors
    ///
    /// Returns a refusal that clients retry.
    pub fn check_name(&self) -> Result<(), Refusal> {
        self.check_epoch(self.epoch)
    }

    /// Waits a moment until the other hosts of a restored machine have copied its data. Uses at most half of the call's
    /// time.
    async fn until_copied(&self, deadline: Instant) -> Result<(), Refusal> {
        let time = RECORD_CHANGE_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        if until_record(&self.host, self.group.id, time, |record| !record.awaits_copies).await {
            return Ok(());
        }
        let message = "the machine was restored, and takes writes when its data is on its other hosts: try again soon";
        Err(Refusal::new(Cause::NotCaughtUp, message))
    }
}

impl Machine {
    /// Like [`ResolvedMachine::check_name`], for a name that was resolved at `epoch`.
    ///
    /// # Errors
    ///
    /// Returns a refusal that clients retry.
    pub fn check_epoch(&self, epoch: u64) -> Result<(), Refusal> {
        if epoch < self.reader.fence() { Err(Refusal::sealed()) } else { Ok(()) }
    }
}

/// Finds the machines of calls by their names. Cheap to clone.
#[derive(Clone)]
pub struct MachineResolver {
    pub(super) directory: DirectoryHandle,
    running: Arc<RunningMachines>,
}

impl MachineResolver {
    pub(super) fn new(directory: DirectoryHandle, running: Arc<RunningMachines>) -> Self {
        Self { directory, running }
    }

    /// Like [`Self::resolve_for_calls`], for a caller that reads through the machine's reader itself. Also makes the
    /// writes that this host has applied visible to that reader.
    pub async fn resolve_for_reading(&self, name: &str) -> Result<ResolvedMachine, Refusal> {
        let machine = self.resolve_for_calls(name).await?;
        machine.group.refresh().await;
        machine.check_name().map(|()| machine)
    }

    /// The machine with this name; an empty name stands for `main`. After a start of the host, waits until the machine
    /// runs here. If the machine is losing its name, waits a moment for the result.
    ///
    /// # Errors
    ///
    /// Fails if no machine has this name, if it is sealed, or if it cannot be started on this host.
    pub async fn resolve_for_calls(&self, name: &str) -> Result<ResolvedMachine, Refusal> {
        let (machine, is_sealing) = self.resolve_once(name).await?;
        let machine = if is_sealing || machine.check_name().is_err() {
            Box::pin(self.resolve_after_seal(name, machine)).await?
        } else {
            machine
        };
        // A renamed machine must have the settings of its new name before it answers. A halted replica cannot apply
        // them, so its callers do not wait here, and get the refusal that explains the halt.
        if !machine.has_settings_since(machine.named_at) && machine.group.status.halted().is_none() {
            Box::pin(machine.take_settings_since(machine.named_at, Instant::now() + SETTINGS_TIMEOUT)).await?;
        }
        Ok(machine)
    }

    /// The machine with this name, when a backup of it would have every write that was acknowledged before.
    ///
    /// # Errors
    ///
    /// See [`Self::resolve_for_calls`]. Also fails if the machine's state must not be copied, or if no majority
    /// confirms it.
    pub async fn ready_for_backup(&self, name: &str, timeout: Option<Duration>) -> Result<ResolvedMachine, Refusal> {
        let machine = self.resolve_for_backup(name).await?;
        let group = &machine.group;
        let members = machine.group.members();
        let is_only_voter = members.voters == [machine.host.id()] && members.voters_outgoing.is_empty();
        // If the log of the only voter is damaged, its database is all that can be saved.
        if !(group.status.has_forked() && is_only_voter) {
            machine.check_not_halted()?;
            group.status.check_sound()?;
            machine.until_current(machine.writes.deadline(timeout)).await?;
        }
        Ok(machine)
    }

    /// Like [`Self::resolve_for_reading`], but if this host's directory is quarantined, the result passes every fence.
    /// Such a directory never learns of a new epoch, and a backup is the only way to save a machine that has no other
    /// replica.
    async fn resolve_for_backup(&self, name: &str) -> Result<ResolvedMachine, Refusal> {
        if self.directory.check_not_quarantined().is_ok() {
            return self.resolve_for_reading(name).await;
        }
        let (machine, _) = self.resolve_once(name).await?;
        machine.group.refresh().await;
        Ok(ResolvedMachine { epoch: u64::MAX, ..machine })
    }

    /// Resolves a name again after its machine `old` was found sealed, or being sealed. First waits a moment for the
    /// directory to record the result, such as a rename, with a new epoch.
    async fn resolve_after_seal(&self, name: &str, old: ResolvedMachine) -> Result<ResolvedMachine, Refusal> {
        let host = &self.directory.host;
        let group = old.group.id;
        let fence = old.reader.fence();
        let has_ended = until_record(host, group, RECORD_CHANGE_TIMEOUT, |record| record.epoch > old.epoch).await;
        if !has_ended && fence > old.epoch {
            self.undo_orphaned_seal(Fence { group, epoch: fence }).await;
        }
        let (machine, _) = self.resolve_once(name).await?;
        machine.check_name().map(|()| machine)
    }

    /// Unseals a machine with a fence of which the directory knows nothing, so that nobody would ever finish or undo
    /// the seal. That happens if the cluster was recovered from a host whose directory was behind.
    async fn undo_orphaned_seal(&self, fence: Fence) {
        let host = &self.directory.host;
        let deadline = Instant::now() + RECORD_CHANGE_TIMEOUT;
        let is_lost = || {
            let state = host.directory.current();
            state.machines.get(&fence.group).is_some_and(|record| !record.sealing && record.epoch < fence.epoch)
        };
        // Only a directory that a majority has confirmed proves that the seal is orphaned. The first look avoids asking
        // in vain.
        if is_lost() && self.directory.current_state(deadline).await.is_ok() && is_lost() {
            sealing::undo(&self.directory.replica.writes, vec![fence]).await;
        }
    }

    /// The machine that has a name in this host's directory, and whether it is being sealed.
    async fn resolve_once(&self, name: &str) -> Result<(ResolvedMachine, bool), Refusal> {
        let state = self.directory.state_after_lookup(name).await;
        let Some(record) = state.machine(name) else {
            return Err(Box::pin(self.refuse_unknown(name)).await);
        };
        let machine = self.wait_for_machine(record).await?;
        Ok((
            ResolvedMachine {
                machine,
                epoch: record.epoch,
                awaits_copies: record.awaits_copies,
                named_at: record.named_at,
                turn: None,
            },
            record.sealing,
        ))
    }

    /// The machine of a record. After a start of the host, waits until it runs here.
    async fn wait_for_machine(&self, record: &MachineRecord) -> Result<Arc<Machine>, Refusal> {
        if !has_replica(record, self.directory.host.id()) && self.running.replica(record.group).is_none() {
            return Err(refuse_elsewhere(&self.directory.host, record));
        }
        self.running.until_running(record.group).await.ok_or_else(|| {
            let message = match self.running.start_failure(record.group) {
                Some(why) => format!("this host cannot start a machine; ask another host ({why})"),
                None => format!("the machine {} is starting on this host: try again, or ask another host", record.name),
            };
            Refusal::new(Cause::StartingOrStopping, message)
        })
    }

    /// The refusal of a call to a machine that this host does not know. It is final only if this host is not behind.
    async fn refuse_unknown(&self, name: &str) -> Refusal {
        let unknown = self.directory.host.unknown_machine(name);
        if unknown.cause != Cause::NoSuchTarget {
            return unknown;
        }
        let current =
            self.directory.current_state(Instant::now() + self.directory.host.majority_timeout(UNKNOWN_TIMEOUT)).await;
        if current.is_ok_and(|state| state.machine(name).is_none()) {
            return unknown;
        }
        Refusal::new(
            Cause::NotCaughtUp,
            format!("this host knows no machine {name}, but may be behind: ask another host"),
        )
    }
}

/// Waits until a machine's record is as `wanted`, or is gone. Returns whether that has happened in `time`.
pub(crate) async fn until_record(
    host: &HostState,
    group: u64,
    time: Duration,
    wanted: impl Fn(&MachineRecord) -> bool,
) -> bool {
    let is_wanted = |state: &State| state.machines.get(&group).is_none_or(|record| wanted(record));
    host.directory.wait_until(Instant::now() + time, is_wanted).await
}
