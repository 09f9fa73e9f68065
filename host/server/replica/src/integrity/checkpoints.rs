//! Compares the replicas through the log. The leader proposes a checkpoint when `schedule` says so. Each host's machine
//! answers it, through the log, with the digest of its effects up to that entry. All machines then learn at the same
//! index which digest has a majority, and one whose digest differs halts (see [`Machine::halted`]).
//!
//! Owns how checkpoints and the machine's own proposals reach the log. `tasks::apply`, `routing::writes`,
//! `routing::reads` and `transfer` decide what a host with a halted machine still does.
//!
//! [`Machine::halted`]: telegraft_ports::Machine::halted

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::OptionFuture;
use prost::Message as _;
use telegraft_directory::ClusterFeature;
use telegraft_machine::MachineReader;
use telegraft_ports::chain;
use telegraft_proto::internal::{Checkpoint, Command, command::Body};
use telegraft_raft::{Index, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::Cause;
use telegraft_server_member::host::state::HostState;
use tokio::sync::mpsc;
use tonic::Code;

use super::schedule::{CheckpointFacts, ENTRIES_BETWEEN_MAX, Schedule};
use crate::{group::state::GroupState, routing::writes::WriteRouter};

/// Maximum number of the machine's proposals that wait. Further ones are dropped.
pub const PROPOSALS_MAX: usize = 64;
/// Maximum number of checkpoints that a host proposes in one interval because their time has come. A checkpoint with
/// its answers costs as much as four writes that share no batch, so thousands of machines take turns.
const PER_INTERVAL_MAX: u32 = 100;
/// Bounds of the shortest time between two checks whether a checkpoint is due.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Maximum number of attempts to submit a proposal of the machine, and the pauses between them.
const ATTEMPTS: u32 = 4;
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_millis(500));

/// Spaces out the checkpoints of all machines of a host. The machine whose checkpoint is next holds the lock, and the
/// others wait in the order of their arrival. Cheap to clone.
#[derive(Clone, Default)]
pub struct CheckpointThrottle(Arc<tokio::sync::Mutex<()>>);

/// Proposes checkpoints while this host leads. Runs as long as the group.
pub async fn propose_checkpoints(
    host: Arc<HostState>,
    group: Arc<GroupState>,
    machine: MachineReader,
    writes: WriteRouter,
    throttle: CheckpointThrottle,
) {
    let interval = host.settings.machine.digest_interval;
    if interval.is_zero() {
        return;
    }
    let pause = (interval / 4).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
    let mut schedule = Schedule::new(interval, archived_after(&host), Instant::now());
    let mut applied = group.watch_applied();
    let mut leadership = group.watch_leadership();
    let mut next_check = Instant::now();
    loop {
        if Instant::now() < next_check {
            let _ = tokio::time::timeout_at(next_check.into(), group.digests.difference.notified()).await;
        }
        next_check = Instant::now() + pause;
        applied.mark_unchanged();
        leadership.mark_unchanged();
        schedule.set_archived_after(archived_after(&host));
        let facts = gather_facts(&host, &group, &machine);
        // Followers keep the schedule too, so that elections do not postpone a checkpoint. A single replica has nothing
        // to compare with.
        let due_in = schedule.due_in(facts, Instant::now());
        let time_left =
            if due_in.is_some() && group.leads() && group.members().voters.len() > 1 { due_in } else { None };
        if time_left != Some(Duration::ZERO) {
            tokio::select! {
                _ = applied.changed() => {}
                _ = leadership.changed() => {}
                () = group.digests.difference.notified() => next_check = Instant::now(),
                Some(()) = OptionFuture::from(time_left.map(tokio::time::sleep)) => {}
            }
            continue;
        }
        if group.status.halted().is_some() {
            continue;
        }
        if !facts.is_urgent() {
            Box::pin(wait_for_turn(&host, &group, &throttle, facts.compared_index())).await;
            // The digests may have arrived meanwhile.
            if schedule.due_in(gather_facts(&host, &group, &machine), Instant::now()) != Some(Duration::ZERO) {
                continue;
            }
        }
        schedule.note_proposal(Instant::now());
        let Some(checkpoint) = new_checkpoint(group.members().voters, host.directory.current().level) else { continue };
        let command = Command { body: Some(Body::Checkpoint(checkpoint)), ..Command::default() };
        // If the checkpoint is not proposed, the next one replaces it.
        if let Some(Err(refusal)) = Box::pin(writes.submit_if_leader(command, writes.deadline(None))).await {
            tracing::debug!(refusal = %chain(&refusal), "a checkpoint was not proposed");
        }
    }
}

/// The time after which this host archives entries; `None`: never.
fn archived_after(host: &HostState) -> Option<Duration> {
    let settings = host.live_settings();
    settings.backups.archives_logs().then_some(settings.backups.log_interval)
}

/// Collects what the decision about a checkpoint depends on. `lacks_digests` says that not all voters can be expected
/// to send their digests: one is down, or the cluster does not exchange digests yet.
fn gather_facts(host: &HostState, group: &GroupState, machine: &MachineReader) -> CheckpointFacts {
    let lacks_voter = group.members().voters.iter().any(|id| host.is_down(*id));
    CheckpointFacts {
        work: group.positions.work.get(),
        checkpoint: group.positions.checkpoint.get(),
        verified: machine.verified_index(),
        agreed: group.digests.agreed(),
        differs_at: group.digests.differs_at(),
        lacks_digests: lacks_voter || !host.directory.current().supports(ClusterFeature::DigestExchange),
        is_unsettled: group.status.unsettled().is_some(),
        has_warning: !machine.warnings().is_empty(),
    }
}

/// The checkpoint for these voters, as a cluster at the feature level `level` understands it; `None` for a single one.
fn new_checkpoint(ids: Vec<NodeId>, level: u32) -> Option<Checkpoint> {
    let voters = u32::try_from(ids.len()).unwrap_or(u32::MAX);
    (voters > 1).then(|| Checkpoint {
        voters,
        voter_ids: if ClusterFeature::CheckpointVoters.is_enabled_at(level) { ids } else { Vec::new() },
    })
}

/// Waits until the machines before this one have proposed their checkpoints, or until it cannot wait: its replicas
/// differ, or it has applied too many entries after `compared`.
async fn wait_for_turn(host: &HostState, group: &GroupState, turn: &CheckpointThrottle, compared: Index) {
    let turn = async {
        let _turn = turn.0.lock().await;
        tokio::time::sleep(host.settings.machine.digest_interval / PER_INTERVAL_MAX).await;
    };
    let last_index = compared.saturating_add(ENTRIES_BETWEEN_MAX);
    let mut applied = group.watch_applied();
    tokio::select! {
        () = turn => {}
        () = group.digests.difference.notified() => {}
        _ = applied.wait_for(|index| *index >= last_index) => {}
    }
}

/// Submits the machine's own proposals to the leader. Runs as long as the group.
pub async fn submit_proposals(host: Arc<HostState>, writes: WriteRouter, mut proposals: mpsc::Receiver<Bytes>) {
    let mut waiting = Vec::new();
    while proposals.recv_many(&mut waiting, PROPOSALS_MAX).await > 0 {
        for command in worth_proposing(std::mem::take(&mut waiting), host.id()) {
            Box::pin(propose(&writes, command)).await;
        }
    }
}

/// Selects the proposals to submit: of the answers to checkpoints only the newest (a host that catches up has one for
/// each checkpoint that it passes), and all others. Adds the host's id, which the machine does not know.
fn worth_proposing(proposals: Vec<Bytes>, host_id: u64) -> Vec<Command> {
    let mut others: Vec<Command> = Vec::new();
    let mut newest: Option<Command> = None;
    for data in proposals {
        let mut command = match Command::decode(data) {
            Ok(command) => command,
            Err(error) => {
                tracing::warn!(%error, "the machine asked to propose something that is not a command");
                continue;
            }
        };
        match &mut command.body {
            Some(Body::DigestReport(report)) => {
                report.host_id = host_id;
                newest = Some(command);
            }
            _ => others.push(command),
        }
    }
    others.extend(newest);
    others
}

/// Submits `command`, up to `ATTEMPTS` times while the refusal allows a retry. A failure is only logged, so the caller
/// does not learn whether the command was applied.
async fn propose(writes: &WriteRouter, command: Command) {
    let mut pauses = RETRY_PAUSES;
    for attempt in 1..=ATTEMPTS {
        match writes.submit(command.clone(), writes.deadline(None)).await {
            Ok(_) => return,
            // No leader is known, the host is overloaded, or the outcome is unknown. The proposal may be applied twice,
            // which is harmless.
            Err(refusal) if is_retryable(&refusal.cause) => {
                tracing::debug!(refusal = %chain(&refusal), attempt, "a proposal of the machine's was not accepted");
                tokio::time::sleep(pauses.next_pause()).await;
            }
            Err(refusal) => {
                tracing::warn!(refusal = %chain(&refusal), "a proposal of the machine's was refused");
                return;
            }
        }
    }
}

/// Whether the same proposal may be accepted if it is submitted again later.
fn is_retryable(cause: &Cause) -> bool {
    matches!(cause.code(), Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted)
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::{DigestReport, EndReuse};

    use super::*;

    #[test]
    fn a_checkpoint_names_its_voters_only_if_all_hosts_understand_that() {
        let named = Checkpoint { voters: 3, voter_ids: vec![1, 2, 4] };
        assert_eq!(new_checkpoint(vec![1, 2, 4], ClusterFeature::CheckpointVoters.level()), Some(named));
        assert_eq!(
            new_checkpoint(vec![1, 2, 4], ClusterFeature::CheckpointVoters.level() - 1).unwrap().encode_to_vec(),
            [8, 3]
        );
        assert_eq!(new_checkpoint(vec![1], ClusterFeature::CheckpointVoters.level()), None);
    }

    #[test]
    fn of_the_answers_to_checkpoints_the_newest_goes_with_the_hosts_id() {
        let report = |index| Body::DigestReport(DigestReport { index, ..DigestReport::default() });
        let end = Body::EndReuse(EndReuse { index: 3, ..EndReuse::default() });
        let encoded = |body| Bytes::from(Command { body: Some(body), ..Command::default() }.encode_to_vec());
        let asked = vec![encoded(report(5)), encoded(end.clone()), Bytes::from_static(b"\xff"), encoded(report(9))];
        let bodies: Vec<_> = worth_proposing(asked, 2).into_iter().filter_map(|command| command.body).collect();
        let stamped = DigestReport { index: 9, host_id: 2, ..DigestReport::default() };
        assert_eq!(bodies, [end, Body::DigestReport(stamped)]);
    }
}
