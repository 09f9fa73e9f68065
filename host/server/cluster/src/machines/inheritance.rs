//! Copies the settings of prefixes and the limits of templates from the directory into the log of a machine that this
//! host leads, and then has `setup` give a new one its module. The leader proposes that entry, and after a rename also
//! a host that gets a call by the new name. While the machine has them, nothing here has a timer or opens a file.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_directory::{ClusterFeature, State};
use telegraft_machine::{InheritedVersion, MachineReader};
use telegraft_ports::chain;
use telegraft_proto::internal::{Command, InheritSettings, InheritedLimits, Setting, command::Body};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::{
    group::{inbox::NodeHandle, state::GroupState},
    routing::{reads::until_linearizable, writes::WriteRouter},
};
use tokio::sync::Semaphore;

use super::setup;
use crate::modules::readiness::Readiness;

/// Maximum number of this host's machines that take settings at once. A prefix may have thousands, whose files are
/// closed.
const CONCURRENT_SYNCS_MAX: usize = 16;
/// Shortest and longest pause after a failed attempt.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// The entry that gives a machine the settings and limits that its prefixes have in this state of the directory. `None`
/// if the machine has them already, is gone, or if the cluster does not know such rules yet.
fn missing_settings_entry(
    host: &HostState,
    directory: &State,
    group: u64,
    machine: &MachineReader,
) -> Option<InheritSettings> {
    if !directory.supports(ClusterFeature::Rules) {
        return None;
    }
    let record = directory.machines.get(&group)?;
    let settings = directory.settings(&record.name).into_iter();
    let settings = settings.map(|rule| Setting { name: rule.name.clone(), value: rule.value.clone() }).collect();
    let limits = directory.inherited_limits(record).map(|(values, set_at)| InheritedLimits {
        values: Some(values),
        set_at: Some(set_at),
        after: record.limits_after,
        defaults: Some(host.initial_limits().into()),
    });
    let origin = host.origin(group);
    let version = directory.settings_version();
    let entry = InheritSettings { origin, version, settings, limits: limits.map(Box::new) };
    // Calls by a new name wait for the version, even if the values turn out to be the same.
    let inherited = machine.inherited();
    let has_version_of_name = record.named_at == 0
        || inherited.as_ref().is_some_and(|inherited| inherited.has_version(&entry.origin, record.named_at));
    (!has_version_of_name || !InheritedVersion::covers(inherited.as_deref(), &entry)).then_some(entry)
}

/// Has the entry that a machine lacks applied and made visible, whichever host leads. `None` if that has failed.
pub(super) async fn propose(
    host: &HostState,
    group: &GroupState,
    machine: &MachineReader,
    writes: &WriteRouter,
    deadline: Instant,
) -> Option<()> {
    host.confirmations.confirm().await?;
    let Some(entry) = missing_settings_entry(host, &host.directory.current(), group.id, machine) else {
        return Some(());
    };
    let command = Command { body: Some(Body::InheritSettings(entry)), ..Command::default() };
    let (index, _) = writes.submit(command, deadline).await.ok()?;
    group.until_visible(index, deadline).await.then_some(())
}

/// Whether this host's replica has what prefixes give it in this host's directory.
pub(super) fn has_inherited(host: &HostState, group: &GroupState, machine: &MachineReader) -> bool {
    missing_settings_entry(host, &host.directory.current(), group.id, machine).is_none()
}

/// Waits until this host's replica has the settings that prefixes give it in this host's directory.
///
/// # Errors
///
/// Fails at the deadline.
pub async fn until_inherited(
    host: &HostState,
    group: &GroupState,
    machine: &MachineReader,
    deadline: Instant,
) -> Result<(), Refusal> {
    let mut applied = group.watch_applied();
    let mut rules = host.directory.watch_settings();
    while !has_inherited(host, group, machine) {
        tokio::select! {
            _ = applied.changed() => {}
            _ = rules.changed() => {}
            () = tokio::time::sleep_until(deadline.into()) => {
                let name = host.machine_name(group.id);
                let message = format!(
                    "the machine {name} has not taken the settings and limits of its prefixes yet: see `telegraft status --machine {name}`"
                );
                return Err(Refusal::new(Cause::NotCaughtUp, message));
            }
        }
    }
    Ok(())
}

/// The task that keeps one machine's inherited settings and limits equal to those in the directory, while this host
/// leads the machine.
pub struct SettingsSync {
    /// This host.
    pub host: Arc<HostState>,
    /// The state of the machine's group.
    pub group: Arc<GroupState>,
    /// Reads what the machine has applied.
    pub reader: MachineReader,
    /// Sends inputs to the group's node.
    pub node: NodeHandle,
    /// Proposes the entries.
    pub writes: WriteRouter,
    /// Checks whether all hosts have compiled a module.
    pub readiness: Readiness,
}

impl SettingsSync {
    /// Synchronizes the settings whenever they or the leader have changed. Runs as long as the machine's replica.
    pub async fn run(self) {
        let mut leadership = self.group.watch_leadership();
        let mut rules = self.host.directory.watch_settings();
        let mut current_in_term = None;
        loop {
            let term = self.group.leadership().term;
            let mut backoff = RETRY_BACKOFF;
            // The future is boxed, so that the tasks of the many machines without such settings stay small.
            while self.group.leads()
                && let Err(refusal) = Box::pin(self.sync(term, &mut current_in_term)).await
            {
                tracing::debug!(group = self.group.id, refusal = %chain(&refusal), "the settings of prefixes have to wait");
                tokio::time::sleep(backoff.next_pause()).await;
            }
            if self.group.leadership().term != term {
                continue;
            }
            tokio::select! {
                _ = leadership.changed() => {}
                _ = rules.changed() => {}
            }
        }
    }

    /// Gives the machine its inherited settings, and then its template's module if it is owed one. The module comes
    /// last, because its `init` may read the settings.
    async fn sync(&self, term: u64, current_in_term: &mut Option<u64>) -> Result<(), Refusal> {
        self.inherit(term, current_in_term).await?;
        setup::activate_owed(&self.host, &self.group, &self.reader, &self.writes, &self.readiness).await
    }

    /// Proposes the entry that the machine lacks, if any.
    ///
    /// `current_in_term` is the term in which this replica is known to have applied all such entries. In any other
    /// term, it first catches up: an entry of an earlier leader may still be on its way, and change the settings after
    /// they were compared.
    async fn inherit(&self, term: u64, current_in_term: &mut Option<u64>) -> Result<(), Refusal> {
        static SYNC_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_SYNCS_MAX);
        let Self { host, group, reader: machine, node, writes, .. } = self;
        let missing_entry = || missing_settings_entry(host, &host.directory.current(), group.id, machine);
        if *current_in_term != Some(term) && host.directory.current().settings_version() > 0 {
            until_linearizable(host, group, node, writes.deadline(None)).await?;
            *current_in_term = Some(term);
        }
        if missing_entry().is_none() {
            return Ok(());
        }
        let _permit = SYNC_PERMITS.acquire().await;
        let not_now = |why| Refusal::new(Cause::NotCaughtUp, why);
        // A directory that is behind would bring back values that an operator has seen go.
        host.confirmations.confirm().await.ok_or_else(|| not_now("the directory is not confirmed"))?;
        let Some(entry) = missing_entry() else { return Ok(()) };
        let command = Command { body: Some(Body::InheritSettings(entry)), ..Command::default() };
        // If this host does not learn the outcome, the entry may still be applied later, so the next attempt must catch
        // up first.
        let before = current_in_term.take();
        let deadline = writes.deadline(None);
        let (index, _) =
            writes.submit_if_leader(command, deadline).await.ok_or_else(|| not_now("this host does not lead"))??;
        if !group.until_visible(index, deadline).await {
            return Err(not_now("the entry is not visible"));
        }
        *current_in_term = before;
        Ok(())
    }
}
