//! Notices that this host can no longer keep the clients of a machine current, so that they move to another one. A
//! replica is current while a majority keeps confirming that it has applied what is committed. What it knows of its
//! leader proves nothing: a quiescent replica does not learn that the others have elected a new one.

use std::{
    future::pending,
    sync::atomic::Ordering::SeqCst,
    time::{Duration, Instant},
};

use telegraft_directory::ClusterFeature;
use telegraft_server_base::refusal::{Cause, Refusal, subscription_ended};
use telegraft_server_member::peers::liveness::Verdict;
use telegraft_server_replica::routing::reads::until_linearizable;
use tokio::time::{sleep, timeout_at};

use super::stored::EventSource;

/// Interval of a hub's upkeep.
pub const TICK: Duration = Duration::from_secs(1);
/// Time without a confirmation after which streams end. Longer than an election takes.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(6);

/// Waits until the streams of a machine must end, and returns the refusal for them.
pub async fn until_stale(stored: &EventSource) -> Refusal {
    let EventSource { host, group, reads, .. } = stored;
    let name = host.machine_name(group.id);
    loop {
        let deadline = Instant::now() + host.majority_timeout(CONFIRMATION_TIMEOUT);
        let confirmed = timeout_at(deadline.into(), until_confirmed(stored, deadline)).await;
        if let Err(refusal) = reads.check_member() {
            return refusal;
        }
        // The clients' permissions were checked for the machine's name.
        if host.machine_name(group.id) != name {
            return subscription_ended(Cause::Resume, "the machine was renamed, replaced or dropped");
        }
        stored.is_stale.store(confirmed.is_err(), SeqCst);
        match confirmed {
            Ok(()) => {}
            Err(_) if group.positions.commit.get() > group.applied_index() => {
                return subscription_ended(
                    Cause::NotCaughtUp,
                    "this host does not apply the machine's committed entries",
                );
            }
            Err(_) => {
                return subscription_ended(
                    Cause::NoLeader,
                    "no majority confirms that this host has the machine's entries",
                );
            }
        }
    }
}

/// Waits until reads see everything that was committed before this call. That takes at least until the next poll.
async fn until_confirmed(EventSource { host, group, node, polls, .. }: &EventSource, deadline: Instant) {
    // Older hosts answer no polls, and asking each leader would keep all watched machines awake. While no link has
    // failed, this host would have heard of another leader.
    let during_upgrade = || {
        if host.directory.current().supports(ClusterFeature::LogEndPolls) {
            return None;
        }
        let hears_all = group.leader() != 0 && group.members().voters.iter().all(|id| host.verdict(*id) == Verdict::Up);
        hears_all.then(|| group.positions.commit.get())
    };
    let by_polls = async {
        loop {
            if let Some(index) = polls.next(group).await.or_else(during_upgrade)
                && group.until_visible(index, deadline).await
            {
                return;
            }
        }
    };
    // This wakes the group, so that a replica that was left behind looks for its leader. It also works with voters that
    // answer no polls, and with logs whose last entries will never be committed.
    let by_leader = async {
        sleep(CONFIRMATION_TIMEOUT / 2).await;
        if Box::pin(until_linearizable(host, group, node, deadline)).await.is_err() {
            pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = by_polls => {}
        () = by_leader => {}
    }
}
