//! Takes names away from machines: records the intent in the directory, has a fence applied in each machine that loses
//! its name, and then has the directory change the names. Owns how long that may take.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::select_all;
use telegraft_directory::{ClusterFeature, State, command};
use telegraft_ports::chain;
use telegraft_proto::internal::{
    BeginSealing, Command, Fence, Fences, Seal, begin_sealing::Change, command::Body, directory_command,
};
use telegraft_raft::NodeId;
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_replica::routing::{
    forward::{ForwardResult, Forwarder},
    writes::WriteRouter,
};

use super::{directory_handle::DirectoryHandle, running::RunningMachines};

/// Maximum time in which the machines must have applied their fences. It is enough for an election.
const SEAL_TIME_MAX: Duration = Duration::from_secs(5);
/// Pauses before a host is asked again to propose a fence.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_millis(100));

/// The risk of a change without a fence, for messages.
const UNSEALED_RISK: &str = "hosts that are cut off may still serve it by that name until they hear of the change, and writes that they \
                    acknowledge are lost if it is dropped or replaced";

/// The machines that a change concerns, after they were sealed.
#[derive(Default)]
pub struct SealResult {
    /// The fences, for the directory's command. `None` if not all hosts know fences.
    pub fences: Option<Fences>,
    /// A warning for people, if the change was forced.
    pub warning: Option<String>,
}

/// Seals machines. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Sealer {
    pub(crate) directory: DirectoryHandle,
    pub(crate) running: Arc<RunningMachines>,
    pub(crate) forwarder: Forwarder,
}

impl Sealer {
    /// Seals the machines that would lose their names by a change. With `force`, continues without those that cannot be
    /// sealed.
    ///
    /// # Errors
    ///
    /// Fails if the directory would refuse the change, or if a machine cannot be sealed. Then all names stay.
    pub(crate) async fn seal(&self, change: Change, force: bool, deadline: Instant) -> Result<SealResult, Refusal> {
        let host = &self.directory.host;
        let started_at = Instant::now();
        let knows_fences = |state: Arc<State>| state.supports(ClusterFeature::Sealing);
        if !knows_fences(host.directory.current()) && !knows_fences(self.directory.current_state(deadline).await?) {
            return Ok(SealResult::default());
        }
        let intent = directory_command::Body::BeginSealing(BeginSealing { change: Some(change) });
        let fences: Fences = self.directory.ask(None, intent, deadline).await?;
        // The other half of the time is for the directory.
        let seal_deadline = Instant::now() + SEAL_TIME_MAX.min(deadline.saturating_duration_since(started_at) / 2);
        let mut unsealed = Vec::new();
        if force {
            let sealed =
                futures::future::join_all(fences.fences.iter().map(|fence| self.apply_fence(*fence, seal_deadline)))
                    .await;
            let missed = fences.fences.iter().zip(sealed).filter(|(_, is_sealed)| !is_sealed);
            unsealed.extend(missed.map(|(fence, _)| host.machine_name(fence.group)));
        } else {
            // One after the other, so that a machine keeps serving if the one that it is to replace does not answer.
            for fence in &fences.fences {
                if !self.apply_fence(*fence, seal_deadline).await {
                    let refusal = not_sealed(&host.machine_name(fence.group));
                    undo(&self.directory.replica.writes, fences.fences.clone()).await;
                    return Err(refusal);
                }
            }
        }
        let warning = (!unsealed.is_empty()).then(|| {
            format!("the machine {} has not recorded that it loses its name: {UNSEALED_RISK}", unsealed.join(" and "))
        });
        Ok(SealResult { fences: Some(fences), warning })
    }

    /// Gets a fence applied in its machine. Returns whether that has happened before `end`.
    async fn apply_fence(&self, Fence { group, epoch }: Fence, end: Instant) -> bool {
        let seal = Command { body: Some(Body::Seal(Seal { epoch })), ..Command::default() };
        // This host may have no replica, and then does not know the leader. So all hosts are asked at once, which is
        // harmless because a fence may be applied more than once.
        let host = &self.directory.host;
        let hosts: Vec<NodeId> = host.peers.all().keys().copied().chain([host.id()]).collect();
        let attempts = hosts.into_iter().map(|id| Box::pin(self.until_applied_by(id, group, &seal, end)));
        tokio::time::timeout_at(end.into(), select_all(attempts)).await.is_ok()
    }

    /// Asks one host to propose a command, until it leads the group and has applied it.
    async fn until_applied_by(&self, id: NodeId, group: u64, command: &Command, end: Instant) {
        let host = &self.directory.host;
        let mut backoff = RETRY_PAUSES;
        loop {
            let is_applied = if id != host.id() {
                matches!(self.forwarder.call(group, id, command, end).await, ForwardResult::Answered(Ok(_)))
            } else if let Some(replica) = self.running.wait_for_replica(group).await {
                matches!(replica.writes.submit_if_leader(command.clone(), end).await, Some(Ok(_)))
            } else {
                false
            };
            let state = host.directory.current();
            // If another command has dropped the machine, there is nothing to seal. The directory will then refuse the
            // change.
            if is_applied || (group <= state.last_group && !state.machines.contains_key(&group)) {
                return;
            }
            tokio::time::sleep(backoff.next_pause()).await;
        }
    }
}

fn not_sealed(name: &str) -> Refusal {
    let message = format!(
        "nothing was changed: the machine {name} cannot record that it loses its name, because it has no majority, is halted, or \
         is too busy. See `telegraft status --machine {name}`, and try again. If it cannot be repaired, add --force: then {UNSEALED_RISK}"
    );
    Refusal::new(Cause::PreconditionFailed, message)
}

/// Ends intents without a change of names. If that fails, the controller of `abandoned_seals` tries again.
pub async fn undo(directory: &WriteRouter, fences: Vec<Fence>) {
    if let Err(refusal) = end_intents(directory, fences).await {
        tracing::warn!(refusal = %chain(&refusal), "a machine that keeps its name may refuse calls until the directory answers");
    }
}

/// Like [`undo`], for a caller that reports the failure itself.
pub(super) async fn end_intents(directory: &WriteRouter, fences: Vec<Fence>) -> Result<(), Refusal> {
    let end = command(directory_command::Body::EndSealing(Fences { fences }));
    directory.submit(end, directory.deadline(None)).await.map(drop)
}
