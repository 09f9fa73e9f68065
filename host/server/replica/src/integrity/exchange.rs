//! Compares replicas without the log, and without waking their groups. Owns which digests hosts tell each other: a
//! follower tells the leader its digest after a commit of its machine, and the leader tells it how far all agree. Both
//! wait for the next frame to that host, with those of other groups.
//!
//! If a digest is lost after a write, or busy replicas commit at different indexes, a checkpoint compares them. A
//! replica that was rebuilt or restarted causes none, so followers repeat their digests until all agree.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use telegraft_machine::MachineReader;
use telegraft_proto::internal::GroupDigest;
use telegraft_raft::{ConfState, Index, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_member::host::state::HostState;

use crate::group::{
    digests::{DigestPoint, Digests},
    groups::Groups,
    state::GroupState,
};

/// Minimum time between two digests of a replica. A machine that nobody reads commits less often, so none of its
/// commits is left out.
const DIGEST_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The pauses before a digest is repeated. They grow, because no agreement comes while a member is down.
const REPEAT_PAUSES: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// Shares the machine's digest after its commits, and with each new leader. Runs as long as the group.
pub async fn share_digests(host: Arc<HostState>, group: Arc<GroupState>, machine: MachineReader) {
    if host.settings.machine.digest_interval.is_zero() {
        return;
    }
    let mut applied = group.watch_applied();
    let mut leadership = group.watch_leadership();
    let tell_leader = |point: DigestPoint| queue_digest(&host, group.leader(), group.id, point, 0);
    loop {
        applied.mark_unchanged();
        leadership.mark_unchanged();
        let runs = group.status.halted().is_none();
        let leads = group.leads();
        if runs {
            let point = machine.effect_digest();
            group.digests.note_own(point);
            if leads {
                compare_and_announce(&host, &group);
            } else {
                tell_leader(point);
            }
        }
        let next = tokio::time::Instant::now() + DIGEST_INTERVAL_MIN;
        let repeating = async {
            repeat_until_confirmed(&group.digests, REPEAT_PAUSES, tell_leader).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            _ = applied.changed() => {}
            _ = leadership.changed() => {}
            () = repeating, if runs && !leads => {}
        }
        if tokio::time::Instant::now() < next {
            tokio::time::sleep_until(next).await;
        }
    }
}

/// Sends the newest digest after each pause, until it is confirmed.
async fn repeat_until_confirmed(digests: &Digests, mut pauses: Backoff, mut send: impl FnMut(DigestPoint)) {
    loop {
        tokio::time::sleep(pauses.next_pause()).await;
        let Some(point) = digests.unconfirmed() else { return };
        send(point);
    }
}

/// Takes the digests in a frame of another host.
pub(crate) fn receive_digests(host: &HostState, groups: &Groups, from: NodeId, digests: &[GroupDigest]) {
    for received in digests {
        let (Some(node), Ok(digest)) = (groups.get(received.group), <[u8; 32]>::try_from(&*received.digest)) else {
            continue;
        };
        let group = node.group();
        let point = (received.index, digest);
        // Only a leader's answer has an agreed index. Without one, this is a follower's own digest.
        if received.agreed > 0 {
            group.digests.note_agreement(point, received.agreed);
        } else {
            // A new leader may hear from its followers before it has published that it leads.
            group.digests.note_other(from, point);
            if group.leads() {
                compare_and_announce(host, group);
            }
        }
    }
}

/// On the leader: compares the members' digests, and queues the agreed index for those that do not know it yet.
fn compare_and_announce(host: &HostState, group: &GroupState) {
    let ConfState { voters, voters_outgoing, learners, .. } = group.members();
    let others: Vec<NodeId> =
        voters.into_iter().chain(voters_outgoing).chain(learners).filter(|id| *id != host.id()).collect();
    for (to, point, agreed) in group.digests.compare(&others) {
        queue_digest(host, to, group.id, point, agreed);
    }
}

/// Queues a digest for the next frame to a peer. `agreed` is 0 when a follower reports its own digest.
fn queue_digest(host: &HostState, to: NodeId, group: u64, point: DigestPoint, agreed: Index) {
    let (index, digest) = point;
    if let Some(peer) = host.peer(to) {
        peer.digests.add(GroupDigest { group, index, digest: Bytes::copy_from_slice(&digest), agreed });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_digest_is_repeated_to_each_leader_until_the_agreement_arrives() {
        let follower: Digests = Digests::default();
        let point: DigestPoint = (5, [5; 32]);
        for leader in [Digests::default(), Digests::default()] {
            leader.note_own(point);
            follower.note_own(point);
            let mut sent = 0;
            // The first digest is lost, and then the first answer.
            let send = |told: DigestPoint| {
                sent += 1;
                assert!(sent <= 3);
                if sent > 1 {
                    leader.note_other(2, told);
                }
                if let Some((_, matched, agreed)) = leader.compare(&[2]).pop()
                    && sent > 2
                {
                    follower.note_agreement(matched, agreed);
                }
            };
            repeat_until_confirmed(&follower, Backoff::new(Duration::ZERO, Duration::ZERO), send).await;
            assert_eq!((sent, leader.agreed(), follower.agreed()), (3, 5, 5));
        }
    }
}
