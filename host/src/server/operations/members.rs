//! Makes the members of a group follow the directory: the group's leader changes them, one step at a time, until they
//! are those that the directory wants. Owns when a step is taken; [`telegraft_directory::next_change`] decides which
//! one.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use imbl::ordmap::DiffItem;
use telegraft_directory::{DIRECTORY_GROUP, Members, next_change};
use telegraft_node::{ReadOutcome, WriteOutcome};
use telegraft_raft::{ConfChangeKind, ConfChangeV2, Index, NodeId};

use crate::server::{
    group::{
        groups::Groups,
        inbox::{Answer, NodeHandle, Refused},
    },
    state::{
        group::GroupState,
        host::{HostState, PeerState},
    },
};

/// Interval at which a leader checks for the next step while there is one.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for one step. After that the step is attempted again if it is still needed.
const STEP_TIME_MAX: Duration = Duration::from_secs(10);
/// Number of entries by which a learner's log may be behind the leader's when the learner becomes a voter. The learner
/// gets that many within a heartbeat or two.
const LAG_MAX: Index = 1_000;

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
                node.group().record_changed.notify_one();
            }
        }
        known = state;
    }
}

/// Changes a group's members while this host leads it. Runs as long as the group.
pub async fn follow_directory(host: Arc<HostState>, group: Arc<GroupState>, node: NodeHandle, groups: Groups) {
    let mut leadership = group.leadership.subscribe();
    loop {
        let is_due = group.leads() && next_step(&host, &group).is_some();
        // Check that the directory is current: an outdated copy could add a host that has left.
        let change = if is_due && Box::pin(is_current(&groups)).await { next_step(&host, &group) } else { None };
        let busy = is_due || (group.leads() && wanted(&host, &group).is_some_and(|w| !has(&group, &w)));
        if let Some(change) = change
            && !Box::pin(step(&host, &group, &node, change)).await
        {
            return;
        }
        // Without anything to do, sleep until the group's record changes.
        let pause = if busy { INTERVAL } else { Duration::MAX };
        let woken = async {
            tokio::select! { () = group.record_changed.notified() => {}, _ = leadership.changed() => {} }
        };
        let _ = tokio::time::timeout(pause, woken).await;
    }
}

/// The members that the directory wants for the group. `None` if it does not know the group.
fn wanted(host: &HostState, group: &GroupState) -> Option<Members> {
    host.directory.current().machines.get(&group.id).map(|machine| Members::from(&**machine))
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

fn next_step(host: &HostState, group: &GroupState) -> Option<ConfChangeV2> {
    let last = group.positions.last.load(Relaxed);
    let has_log = |id: NodeId| {
        let has = group.match_index(id);
        host.peer(id).is_some_and(|peer: Arc<PeerState>| peer.connected())
            && has > 0
            && last.saturating_sub(has) <= LAG_MAX
    };
    next_change(&group.members(), &wanted(host, group)?, has_log)
}

/// The next leader if this host is to leave the group: the voter with the most complete log among those that stay and
/// are connected.
fn next_leader(host: &HostState, group: &GroupState) -> Option<NodeId> {
    let (now, wanted) = (group.members().voters, wanted(host, group)?.voters);
    let stays = |id: &NodeId| wanted.contains(id) && host.peer(*id).is_some_and(|peer| peer.connected());
    now.into_iter().filter(stays).max_by_key(|id| (group.match_index(*id), Reverse(*id)))
}

/// Takes one step. Returns `false` if the group has stopped.
async fn step(host: &HostState, group: &GroupState, node: &NodeHandle, mut change: ConfChangeV2) -> bool {
    let leaves = change.changes.iter().any(|one| one.node == host.id() && one.kind != ConfChangeKind::AddNode);
    if leaves {
        // Transfer leadership before this host loses its vote, so that no election is needed.
        if let Some(to) = next_leader(host, group) {
            let handed = node.hand_over(Some(to)).await;
            tracing::info!(
                group = group.id,
                ?handed,
                "this host is to leave the group, and transfers leadership first"
            );
            return handed != Err(Refused::Stopped);
        }
        // None of the hosts that stay has a vote yet, so only add members.
        change.changes.retain(|one| one.kind == ConfChangeKind::AddNode);
        if change.changes.is_empty() {
            return true;
        }
    }
    tracing::info!(group = group.id, changes = ?change.changes, "changing the members");
    let Ok(answer) = node.change_members(change).await else { return false };
    match tokio::time::timeout(STEP_TIME_MAX, answer).await {
        Ok(Err(_)) => false,
        Ok(Ok(Answer::Outcome(WriteOutcome::Applied { .. }))) => true,
        // The step is attempted again if it is still needed.
        outcome => {
            tracing::debug!(group = group.id, ?outcome, "the members were not changed");
            true
        }
    }
}
