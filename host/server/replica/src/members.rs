//! Makes the members of a group follow the directory: the group's leader changes them, one step at a time, until they
//! are those that the directory wants. Owns when a step is taken, and which moves are urgent or paused;
//! [`LeaderView::next_step`] decides which one.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use imbl::ordmap::DiffItem;
use telegraft_directory::{DIRECTORY_GROUP, LeaderView, Members, MembershipStep, is_on_all_hosts};
use telegraft_node::{ReadOutcome, WriteOutcome};
use telegraft_raft::{Index, NodeId};
use telegraft_server_member::host::state::HostState;
use tokio::sync::SemaphorePermit;

use crate::{
    group::{
        groups::Groups,
        inbox::{EnqueueError, NodeAnswer, NodeHandle},
        moves::{MoveLimiter, PacedMove},
        state::GroupState,
    },
    start::database_bytes,
    transfer::LeadershipTransfers,
};

/// Interval at which a leader checks for the next step while there is one.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for one step. After that the step is attempted again if it is still needed.
const STEP_TIME_MAX: Duration = Duration::from_secs(10);

/// Time after which a new voter that has not caught up no longer keeps the replicas of other groups from moving, unless
/// the host's moves are sending data.
const MOVE_TIME_MAX: Duration = Duration::from_secs(60);

/// Size from which a machine moves by snapshot. Its entries would be written to the new host's log, merged there with
/// those of all other machines several times, and applied again.
const SNAPSHOT_BYTES_MIN: u64 = 2 << 20;

/// Interval at which a move that waits checks whether it has become urgent, or is no longer paused.
const URGENCY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of intervals by which a learner's log may be behind the leader's when it gets a vote. A number of entries
/// alone would say little: they may be large.
const INTERVALS_BEHIND_MAX: usize = 10;

/// Tells each group of this host when its record in the directory changes. Runs as long as the host. (There may be
/// thousands of groups: they do not all wake with each change.)
pub async fn watch_directory(host: Arc<HostState>, groups: Groups) {
    let mut directory = host.directory.subscribe();
    let mut known = directory.borrow_and_update().clone();
    while directory.changed().await.is_ok() {
        let state = directory.borrow_and_update().clone();
        for change in known.machines.diff(&state.machines) {
            if let DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } = change
                && let Some(node) = groups.get(*group)
            {
                node.group().change.may_be_due.notify_one();
            }
        }
        known = state;
    }
}

/// A move that has been admitted.
struct ActiveMove<'m> {
    started_at: Instant,
    /// Counts the move against the host's limit. `None` once it has taken too long, so that other groups can move.
    permit: Option<SemaphorePermit<'m>>,
}

impl ActiveMove<'_> {
    fn is_overdue(&self) -> bool {
        self.started_at.elapsed() > MOVE_TIME_MAX
    }
}

/// Changes a group's members while this host leads it. Runs as long as the group.
pub async fn follow_directory(
    host: Arc<HostState>,
    group: Arc<GroupState>,
    node: NodeHandle,
    groups: Groups,
    moves: Arc<MoveLimiter>,
) {
    let mut leadership = group.watch_leadership();
    let mut moving: Option<ActiveMove<'_>> = None;
    // Where the log ended at the last checks, the newest first.
    let mut log_ends = VecDeque::new();
    loop {
        match &mut moving {
            _ if !is_adding_voter(&host, &group) => moving = None,
            // A paused move returns its permit, and waits for a new one in the next round.
            Some(_) if is_paused(&host, &group) => {
                moving = None;
                continue;
            }
            None => {
                let permit = Box::pin(begin_move(&host, &group, &moves)).await;
                moving = Some(ActiveMove { started_at: Instant::now(), permit });
            }
            // More moves would only share the same rate, so this one keeps its permit however long it takes.
            Some(_) if is_slowed_by_rate_limit(&host, &group, &moves) => {}
            Some(active) => {
                if active.permit.is_some() && active.is_overdue() {
                    active.permit = None;
                }
            }
        }
        publish_pace(&host, &group, !moving.as_ref().is_some_and(ActiveMove::is_overdue));
        log_ends.push_front(group.positions.last.get());
        log_ends.truncate(INTERVALS_BEHIND_MAX);
        // A learner has caught up when it has what the leader had at the oldest of those checks.
        let catch_up_index = log_ends.back().copied().unwrap_or_default();
        // At first every voter is assumed to be able to lead. The voters are asked only if the step is a transfer.
        let step = || next_step(&host, &group, catch_up_index, &|_| Some(0));
        let is_due = group.leads() && step().is_some();
        // Check that the directory is current: an outdated copy could add a host that has left.
        let mut next = if is_due && Box::pin(is_directory_current(&groups)).await { step() } else { None };
        if matches!(next, Some(MembershipStep::Transfer(_))) {
            let applied = Box::pin(successor_applied_indexes(&host, &group, &node)).await;
            next = next_step(&host, &group, catch_up_index, &|id| applied.get(&id).copied());
        }
        let busy = is_due
            || moving.is_some()
            || (group.leads() && wanted_members(&host, &group).is_some_and(|w| !has_members(&group, &w)));
        if let Some(next) = next
            && !Box::pin(take_step(&group, &node, next)).await
        {
            return;
        }
        // Without anything to do, sleep until the group's record, members or leader change.
        let pause = if busy { STEP_INTERVAL } else { Duration::MAX };
        if !busy {
            log_ends = VecDeque::new();
        }
        let woken = async {
            tokio::select! { () = group.change.may_be_due.notified() => {}, _ = leadership.changed() => {} }
        };
        let _ = tokio::time::timeout(pause, woken).await;
    }
}

/// Whether a move may be slow only because the host's moves use up their rate. That does not hold if a learner's disk
/// is full: it is sent the same bytes again and again, without progress.
fn is_slowed_by_rate_limit(host: &HostState, group: &GroupState, moves: &MoveLimiter) -> bool {
    let is_full = |id: &NodeId| host.peer(*id).is_some_and(|peer| peer.is_full());
    group.change.paced().is_some() && moves.are_sending(Instant::now()) && !group.members().learners.iter().any(is_full)
}

/// Publishes how a new voter gets its data. A large machine moves by snapshot. `is_young` says that the move has not
/// exceeded [`MOVE_TIME_MAX`]; if there still is no snapshot after that, the new voter gets the log instead.
fn publish_pace(host: &HostState, group: &GroupState, is_young: bool) {
    let paced = is_paced_move(host, group).then(|| PacedMove {
        by_snapshot: (is_young || group.snapshots.index() > 0) && is_large(host, group),
        is_paused: is_paused(host, group),
    });
    *group.change.paced.lock() = paced;
}

/// Whether the machine has so much data that it moves by snapshot.
fn is_large(host: &HostState, group: &GroupState) -> bool {
    // The newest writes are not in the database's file yet.
    let bytes = database_bytes(&host.settings, group.id).max(group.positions.applied_bytes.get());
    bytes >= SNAPSHOT_BYTES_MIN
}

/// Waits until a move may begin, and returns its permit.
async fn begin_move<'m>(host: &HostState, group: &GroupState, moves: &'m MoveLimiter) -> Option<SemaphorePermit<'m>> {
    loop {
        // The group may have a learner already: from before a pause, or from an earlier leader.
        publish_pace(host, group, true);
        while is_paused(host, group) {
            tokio::time::sleep(URGENCY_INTERVAL).await;
        }
        let permit = acquire_move_permit(host, group, moves).await;
        if !is_paused(host, group) {
            return permit;
        }
    }
}

/// Waits until few enough other moves are under way.
async fn acquire_move_permit<'m>(
    host: &HostState,
    group: &GroupState,
    moves: &'m MoveLimiter,
) -> Option<SemaphorePermit<'m>> {
    let until_urgent = async {
        while is_paced_move(host, group) {
            tokio::time::sleep(URGENCY_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = until_urgent => {}
        permit = moves.begin_paced() => return permit,
    }
    // The move may also have been canceled, or have another leader.
    if is_adding_voter(host, group) { moves.begin_urgent().await } else { None }
}

/// Whether this host leads a machine with a move that is not urgent: its voters are to change, but it has as many as it
/// should, and no voter that is to leave is down, lost or far behind.
fn is_paced_move(host: &HostState, group: &GroupState) -> bool {
    let directory = host.directory.current();
    let Some(record) = directory.machines.get(&group.id).filter(|record| group.leads() && !is_on_all_hosts(record))
    else {
        return false;
    };
    let voters = group.members().voters;
    let is_failing =
        |id: &NodeId| host.is_down_or_stalled(*id) || directory.lost_hosts.contains(id) || group.change.is_late(*id);
    let is_replaced = |id: &NodeId| !record.voters.contains(id) && is_failing(id);
    voters != record.voters && voters.len() >= record.voters.len() && !voters.iter().any(is_replaced)
}

/// Whether a move must wait, because a voter is down and the group could lose no other. Every write then needs the
/// remaining voters, which a copy would slow down. A move that replaces the voter never waits.
fn is_paused(host: &HostState, group: &GroupState) -> bool {
    let voters = group.members().voters;
    let up = voters.iter().filter(|id| !host.is_down_or_stalled(**id)).count();
    up < voters.len() && up <= voters.len() / 2 + 1 && is_paced_move(host, group) && is_adding_voter(host, group)
}

/// The members that the directory wants for the group. `None` if it does not know the group.
fn wanted_members(host: &HostState, group: &GroupState) -> Option<Members> {
    host.directory.current().machines.get(&group.id).map(|machine| Members::from(&**machine))
}

/// Whether this host leads a machine that is moving to a host that is not down. The directory and `main` never wait for
/// others.
fn is_adding_voter(host: &HostState, group: &GroupState) -> bool {
    let directory = host.directory.current();
    let is_coming = |id: &NodeId| !group.members().voters.contains(id) && !host.is_down_or_stalled(*id);
    let record = directory.machines.get(&group.id).filter(|record| group.leads() && !is_on_all_hosts(record));
    record.is_some_and(|record| record.voters.iter().any(is_coming))
}

/// Whether the group's members already are those wanted.
fn has_members(group: &GroupState, wanted: &Members) -> bool {
    let current = group.members();
    let are_equal =
        |ids: &[NodeId], wanted: &std::collections::BTreeSet<NodeId>| ids.iter().copied().eq(wanted.iter().copied());
    current.voters_outgoing.is_empty()
        && are_equal(&current.voters, &wanted.voters)
        && are_equal(&current.learners, &wanted.learners)
}

/// Whether this host's copy of the directory contains everything committed up to now.
async fn is_directory_current(groups: &Groups) -> bool {
    let Some(directory) = groups.get(DIRECTORY_GROUP) else { return false };
    let Ok(answer) = directory.read(Instant::now() + STEP_TIME_MAX) else { return false };
    let answer = tokio::time::timeout(STEP_TIME_MAX, answer).await;
    matches!(answer, Ok(Ok(NodeAnswer::Outcome(ReadOutcome::At { .. }))))
}

/// Asks the other voters for their condition, and returns the applied index of each one that could lead.
async fn successor_applied_indexes(
    host: &Arc<HostState>,
    group: &Arc<GroupState>,
    node: &NodeHandle,
) -> BTreeMap<NodeId, Index> {
    let transfers = LeadershipTransfers::new(host.clone(), group.clone(), node.clone());
    let others = group.members().voters.into_iter().filter(|id| *id != host.id() && !host.is_down_or_stalled(*id));
    let answers =
        futures::future::join_all(others.map(|id| transfers.request_condition(id))).await.into_iter().flatten();
    answers.filter(|(_, other)| transfers.can_lead(other)).map(|(id, other)| (id, other.applied_index)).collect()
}

/// The next step toward the members that the directory wants; `None` if there is none to take now. A learner counts as
/// having no entries until it has reached `catch_up_index`, so that it gets no vote before. `applied` returns the
/// applied index of a voter that could take over leadership.
fn next_step(
    host: &HostState,
    group: &GroupState,
    catch_up_index: Index,
    applied: &dyn Fn(NodeId) -> Option<Index>,
) -> Option<MembershipStep> {
    let learners = group.members().learners;
    // `None` for a host that is unknown or down.
    let match_index = |id| {
        if host.peer(id).is_none() || host.is_down_or_stalled(id) {
            return None;
        }
        let index = group.match_index(id);
        let is_catching_up = index < catch_up_index && learners.contains(&id);
        Some(if is_catching_up { 0 } else { index })
    };
    let members = &group.members();
    let last_index = group.positions.last.get();
    let step = LeaderView { id: host.id(), members, last_index, match_index: &match_index, applied }
        .next_step(&wanted_members(host, group)?)?;
    // A move that is not urgent does not add a host that is down. The move would begin without a permit when that host
    // is back, together with those of all other groups.
    let is_absent = |id: NodeId| !members.voters.contains(&id) && !learners.contains(&id) && match_index(id).is_none();
    let adds_absent =
        matches!(&step, MembershipStep::Change(change) if change.changes.iter().any(|one| is_absent(one.node)));
    let must_wait = adds_absent && is_paced_move(host, group) && !is_adding_voter(host, group);
    if must_wait { None } else { Some(step) }
}

/// Takes one step. Returns `false` if the group has stopped.
async fn take_step(group: &GroupState, node: &NodeHandle, step: MembershipStep) -> bool {
    let change = match step {
        MembershipStep::Change(change) => change,
        MembershipStep::Transfer(to) => {
            let handed = node.transfer_leadership(Some(to)).await;
            tracing::info!(
                group = group.id,
                ?handed,
                "this host is to leave the group, and transfers leadership first"
            );
            return handed != Err(EnqueueError::Stopped);
        }
    };
    tracing::info!(group = group.id, changes = ?change.changes, "changing the members");
    let Ok(answer) = node.change_members(change).await else { return false };
    match tokio::time::timeout(STEP_TIME_MAX, answer).await {
        Ok(Err(_)) => false,
        Ok(Ok(NodeAnswer::Outcome(WriteOutcome::Applied { .. }))) => {
            // The others apply the change later. Until then a new voter would ignore a transfer, during which all
            // writes wait.
            tokio::time::sleep(STEP_INTERVAL).await;
            true
        }
        // The step is attempted again if it is still needed.
        outcome => {
            tracing::debug!(group = group.id, ?outcome, "the members were not changed");
            true
        }
    }
}
