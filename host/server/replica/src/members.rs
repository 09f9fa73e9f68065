//! Makes the members of a group follow the directory: the group's leader changes them, one step at a time, until they
//! are those that the directory wants. Owns when a step is taken, and which moves are urgent or paused;
//! [`Leader::next_step`] decides which one.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use imbl::ordmap::DiffItem;
use telegraft_directory::{DIRECTORY_GROUP, Leader, Members, Step, is_everywhere};
use telegraft_node::{ReadOutcome, WriteOutcome};
use telegraft_raft::{Index, NodeId};
use telegraft_server_member::host::state::HostState;
use tokio::sync::SemaphorePermit;

use crate::{
    group::{
        groups::Groups,
        inbox::{Answer, NodeHandle, Refused},
        moves::{Moves, Paced},
        state::GroupState,
    },
    start::database_bytes,
    transfer::Transfers,
};

/// Interval at which a leader checks for the next step while there is one.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for one step. After that the step is attempted again if it is still needed.
const STEP_TIME_MAX: Duration = Duration::from_secs(10);

/// Time after which a new voter that has not caught up no longer keeps the replicas of other groups from moving, unless the
/// host's moves are sending data.
const MOVE_TIME_MAX: Duration = Duration::from_secs(60);

/// Size from which a machine moves by snapshot. Its entries would be written to the new host's log, merged there with those of all
/// other machines several times, and applied again.
const SNAPSHOT_BYTES_MIN: u64 = 2 << 20;

/// Interval at which a move that waits checks whether it has become urgent, or is no longer paused.
const URGENCY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of intervals by which a learner's log may be behind the leader's when it gets a vote. A number of entries alone would
/// say little: they may be large.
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

/// Changes a group's members while this host leads it. Runs as long as the group.
pub async fn follow_directory(
    host: Arc<HostState>,
    group: Arc<GroupState>,
    node: NodeHandle,
    groups: Groups,
    moves: Arc<Moves>,
) {
    let mut leadership = group.watch_leadership();
    // When the current move got its permit, and the permit while it counts.
    let mut moving = None;
    // Where the log ended at the last checks.
    let mut ends = VecDeque::new();
    loop {
        match &mut moving {
            _ if !gets_a_voter(&host, &group) => moving = None,
            Some(_) if is_paused(&host, &group) => {
                moving = None;
                continue;
            }
            None => {
                let permit = Box::pin(begin_move(&host, &group, &moves)).await;
                moving = Some((Instant::now(), permit));
            }
            Some(_) if shares_the_rate(&host, &group, &moves) => {}
            Some((begun, permit)) => drop(permit.take_if(|_| begun.elapsed() > MOVE_TIME_MAX)),
        }
        choose_pace(&host, &group, moving.as_ref().is_none_or(|(begun, _)| begun.elapsed() <= MOVE_TIME_MAX));
        ends.push_front(group.positions.last.get());
        ends.truncate(INTERVALS_BEHIND_MAX);
        let needed = ends.back().copied().unwrap_or_default();
        let step = || next_step(&host, &group, needed, &|_| Some(0));
        let is_due = group.leads() && step().is_some();
        // Check that the directory is current: an outdated copy could add a host that has left.
        let mut next = if is_due && Box::pin(is_current(&groups)).await { step() } else { None };
        if matches!(next, Some(Step::Transfer(_))) {
            let applied = Box::pin(successors(&host, &group, &node)).await;
            next = next_step(&host, &group, needed, &|id| applied.get(&id).copied());
        }
        let busy =
            is_due || moving.is_some() || (group.leads() && wanted(&host, &group).is_some_and(|w| !has(&group, &w)));
        if let Some(next) = next
            && !Box::pin(take(&group, &node, next)).await
        {
            return;
        }
        // Without anything to do, sleep until the group's record, members or leader change.
        let pause = if busy { INTERVAL } else { Duration::MAX };
        if !busy {
            ends = VecDeque::new();
        }
        let woken = async {
            tokio::select! { () = group.change.may_be_due.notified() => {}, _ = leadership.changed() => {} }
        };
        let _ = tokio::time::timeout(pause, woken).await;
    }
}

/// Whether a move may only be slow because the host's moves use their rate. A host without disk space is sent the same bytes again.
fn shares_the_rate(host: &HostState, group: &GroupState, moves: &Moves) -> bool {
    let is_full = |id: &NodeId| host.peer(*id).is_some_and(|peer| peer.is_full());
    group.change.paced().is_some() && moves.are_sending(Instant::now()) && !group.members().learners.iter().any(is_full)
}

/// Publishes how a new voter gets its data. If no snapshot could be taken while the move `is_young`, it gets the log after all.
fn choose_pace(host: &HostState, group: &GroupState, is_young: bool) {
    let paced = is_unhurried(host, group).then(|| Paced {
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
async fn begin_move<'m>(host: &HostState, group: &GroupState, moves: &'m Moves) -> Option<SemaphorePermit<'m>> {
    loop {
        // The group may have a learner already: from before a pause, or from an earlier leader.
        choose_pace(host, group, true);
        while is_paused(host, group) {
            tokio::time::sleep(URGENCY_INTERVAL).await;
        }
        let permit = permit(host, group, moves).await;
        if !is_paused(host, group) {
            return permit;
        }
    }
}

/// Waits until few enough other moves are under way.
async fn permit<'m>(host: &HostState, group: &GroupState, moves: &'m Moves) -> Option<SemaphorePermit<'m>> {
    let until_urgent = async {
        while is_unhurried(host, group) {
            tokio::time::sleep(URGENCY_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = until_urgent => {}
        permit = moves.begin_paced() => return permit,
    }
    // The move may also have been canceled, or have another leader.
    if gets_a_voter(host, group) { moves.begin_urgent().await } else { None }
}

/// Whether this host leads a machine that is to get another voter, although it has as many as it should, and none that is
/// to leave is down, lost or far behind.
fn is_unhurried(host: &HostState, group: &GroupState) -> bool {
    let directory = host.directory.current();
    let Some(record) = directory.machines.get(&group.id).filter(|record| group.leads() && !is_everywhere(record))
    else {
        return false;
    };
    let voters = group.members().voters;
    let is_failing =
        |id: &NodeId| host.is_missed(*id) || directory.lost_hosts.contains(id) || group.change.is_late(*id);
    let is_replaced = |id: &NodeId| !record.voters.contains(id) && is_failing(id);
    voters != record.voters && voters.len() >= record.voters.len() && !voters.iter().any(is_replaced)
}

/// Whether a move must wait, because a voter is down and the group could lose no other. Every write then needs the remaining
/// voters, which a copy would slow down. A move that replaces the voter never waits.
fn is_paused(host: &HostState, group: &GroupState) -> bool {
    let voters = group.members().voters;
    let up = voters.iter().filter(|id| !host.is_missed(**id)).count();
    up < voters.len() && up <= voters.len() / 2 + 1 && is_unhurried(host, group) && gets_a_voter(host, group)
}

/// The members that the directory wants for the group. `None` if it does not know the group.
fn wanted(host: &HostState, group: &GroupState) -> Option<Members> {
    host.directory.current().machines.get(&group.id).map(|machine| Members::from(&**machine))
}

/// Whether this host leads a machine that is moving to a host that is not down. The directory and `main` never wait for others.
fn gets_a_voter(host: &HostState, group: &GroupState) -> bool {
    let directory = host.directory.current();
    let is_coming = |id: &NodeId| !group.members().voters.contains(id) && !host.is_missed(*id);
    let record = directory.machines.get(&group.id).filter(|record| group.leads() && !is_everywhere(record));
    record.is_some_and(|record| record.voters.iter().any(is_coming))
}

/// Whether the group's members already are those wanted.
fn has(group: &GroupState, wanted: &Members) -> bool {
    let now = group.members();
    let is =
        |ids: &[NodeId], wanted: &std::collections::BTreeSet<NodeId>| ids.iter().copied().eq(wanted.iter().copied());
    now.voters_outgoing.is_empty() && is(&now.voters, &wanted.voters) && is(&now.learners, &wanted.learners)
}

/// Whether this host's copy of the directory contains everything committed up to now.
async fn is_current(groups: &Groups) -> bool {
    let Some(directory) = groups.get(DIRECTORY_GROUP) else { return false };
    let Ok(answer) = directory.read(Instant::now() + STEP_TIME_MAX) else { return false };
    let answer = tokio::time::timeout(STEP_TIME_MAX, answer).await;
    matches!(answer, Ok(Ok(Answer::Outcome(ReadOutcome::At { .. }))))
}

/// How far the machines of those other voters have applied that can lead.
async fn successors(host: &Arc<HostState>, group: &Arc<GroupState>, node: &NodeHandle) -> BTreeMap<NodeId, Index> {
    let transfers = Transfers::new(host.clone(), group.clone(), node.clone());
    let others = group.members().voters.into_iter().filter(|id| *id != host.id() && !host.is_missed(*id));
    let answers = futures::future::join_all(others.map(|id| transfers.condition(id))).await.into_iter().flatten();
    answers.filter(|(_, other)| transfers.can_lead(other)).map(|(id, other)| (id, other.applied_index)).collect()
}

/// The next step. A learner counts as one without any entry until it has that at `needed`.
fn next_step(
    host: &HostState,
    group: &GroupState,
    needed: Index,
    applied: &dyn Fn(NodeId) -> Option<Index>,
) -> Option<Step> {
    let learners = group.members().learners;
    let counted = |id| Some(group.match_index(id)).filter(|has| *has >= needed || !learners.contains(&id));
    let match_index = |id| host.peer(id).filter(|_| !host.is_missed(id)).map(|_| counted(id).unwrap_or(0));
    let members = &group.members();
    let last_index = group.positions.last.get();
    let step = Leader { id: host.id(), members, last_index, match_index: &match_index, applied }
        .next_step(&wanted(host, group)?)?;
    // Such a move would begin without a permit, together with all others, when that host is back.
    let is_absent = |id: NodeId| !members.voters.contains(&id) && !learners.contains(&id) && match_index(id).is_none();
    let adds_absent = matches!(&step, Step::Change(change) if change.changes.iter().any(|one| is_absent(one.node)));
    (!adds_absent || !is_unhurried(host, group) || gets_a_voter(host, group)).then_some(step)
}

/// Takes one step. Returns `false` if the group has stopped.
async fn take(group: &GroupState, node: &NodeHandle, step: Step) -> bool {
    let change = match step {
        Step::Change(change) => change,
        Step::Transfer(to) => {
            let handed = node.hand_over(Some(to)).await;
            tracing::info!(
                group = group.id,
                ?handed,
                "this host is to leave the group, and transfers leadership first"
            );
            return handed != Err(Refused::Stopped);
        }
    };
    tracing::info!(group = group.id, changes = ?change.changes, "changing the members");
    let Ok(answer) = node.change_members(change).await else { return false };
    match tokio::time::timeout(STEP_TIME_MAX, answer).await {
        Ok(Err(_)) => false,
        Ok(Ok(Answer::Outcome(WriteOutcome::Applied { .. }))) => {
            // The others apply the change later. Until then a new voter would ignore a transfer, during which all writes wait.
            tokio::time::sleep(INTERVAL).await;
            true
        }
        // The step is attempted again if it is still needed.
        outcome => {
            tracing::debug!(group = group.id, ?outcome, "the members were not changed");
            true
        }
    }
}
