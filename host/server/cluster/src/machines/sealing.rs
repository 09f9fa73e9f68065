//! Takes names away from machines: records the intent in the directory, has a fence applied in each machine that loses
//! its name, and then has the directory change the names. Owns how long that may take, and undoes an intent whose
//! command has died.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::select_all;
use imbl::ordmap::DiffItem;
use telegraft_directory::{ClusterFeature, State, command};
use telegraft_ports::chain;
use telegraft_proto::internal::{
    BeginSealing, Command, Fence, Fences, Seal, begin_sealing::Change, command::Body, directory_command,
};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::{forward::ForwardResult, writes::WriteRouter};

use super::Machines;

/// Maximum time in which the machines must have applied their fences. It is enough for an election.
const SEAL_TIME_MAX: Duration = Duration::from_secs(5);
/// Time after which an intent counts as abandoned.
const INTENT_TIME_MAX: Duration = Duration::from_secs(8);
/// Pause before a host is asked again to propose a fence.
const PAUSE: Duration = Duration::from_millis(25);
/// Interval at which the age of intents is checked, while there are some.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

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

impl Machines {
    /// Seals the machines that would lose their names by a change. With `force`, continues without those that cannot be
    /// sealed.
    ///
    /// # Errors
    ///
    /// Fails if the directory would refuse the change, or if a machine cannot be sealed. Then all names stay.
    pub(crate) async fn seal(&self, change: Change, force: bool, deadline: Instant) -> Result<SealResult, Refusal> {
        let host = &self.shared.host;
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
        let host = &self.shared.host;
        let hosts: Vec<NodeId> = host.peers.all().keys().copied().chain([host.id()]).collect();
        let attempts = hosts.into_iter().map(|id| Box::pin(self.until_applied_by(id, group, &seal, end)));
        tokio::time::timeout_at(end.into(), select_all(attempts)).await.is_ok()
    }

    /// Asks one host to propose a command, until it leads the group and has applied it.
    async fn until_applied_by(&self, id: NodeId, group: u64, command: &Command, end: Instant) {
        let host = &self.shared.host;
        loop {
            let is_applied = if id != host.id() {
                matches!(self.shared.forward.call(group, id, command, end).await, ForwardResult::Answered(Ok(_)))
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
            tokio::time::sleep(PAUSE).await;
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

/// Ends intents without a change of names. If that fails, [`undo_abandoned`] tries again.
pub async fn undo(directory: &WriteRouter, fences: Vec<Fence>) {
    let end = command(directory_command::Body::EndSealing(Fences { fences }));
    if let Err(refusal) = directory.submit(end, directory.deadline(None)).await {
        tracing::warn!(refusal = %chain(&refusal), "a machine that keeps its name may refuse calls until the directory answers");
    }
}

/// Undoes the intents that have lasted longer than `INTENT_TIME_MAX`, because the host that began them has probably
/// died. Runs on every host, as long as the host runs.
pub async fn undo_abandoned(host: Arc<HostState>, directory: WriteRouter) {
    let mut states = host.directory.subscribe();
    let mut known = Arc::<State>::default();
    // By group: the epoch of the fence, and when this host has first seen the intent.
    let mut intents = BTreeMap::<u64, (u64, Instant)>::new();
    loop {
        let newest = states.borrow_and_update().clone();
        for change in known.machines.diff(&newest.machines) {
            match change {
                DiffItem::Add(group, record) | DiffItem::Update { new: (group, record), .. } if record.sealing => {
                    let epoch = record.epoch.saturating_add(1);
                    let same = intents.remove(group).filter(|(known, _)| *known == epoch);
                    intents.insert(*group, same.unwrap_or((epoch, Instant::now())));
                }
                DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } | DiffItem::Remove(group, _) => {
                    intents.remove(group);
                }
            }
        }
        known = newest;
        let abandoned = intents.iter().filter(|(_, (_, seen))| seen.elapsed() > INTENT_TIME_MAX);
        let abandoned: Vec<Fence> = abandoned.map(|(&group, &(epoch, _))| Fence { group, epoch }).collect();
        if !abandoned.is_empty() {
            tracing::info!(?abandoned, "a command that renames or drops a machine has not ended: the name stays");
            undo(&directory, abandoned).await;
        }
        if !intents.is_empty() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}
