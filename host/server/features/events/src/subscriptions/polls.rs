//! [`Polls`]: asks the voters of machines where their logs end, with one request for each host. That wakes no group.
//!
//! A committed entry is in the logs of a majority. So if the logs of any majority end at an index or before it, nothing
//! after that index was committed when they were asked, whoever leads. That includes a change of the voters.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use parking_lot::Mutex;
use telegraft_proto::internal::LogEndsRequest;
use telegraft_raft::{ConfState, Index, NodeId};
use telegraft_server_base::process::periodic;
use telegraft_server_cluster::machines::RunningMachines;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec, Trigger};
use telegraft_server_member::{calling::client::Call, host::state::HostState};
use telegraft_server_replica::group::state::GroupState;
use tokio::sync::oneshot;

/// Interval of the polls.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit of an answer. A host that gives none must not delay the next poll.
const TIMEOUT: Duration = Duration::from_millis(900);

struct PollRequest {
    group: u64,
    members: ConfState,
    answer: oneshot::Sender<Option<Index>>,
}

/// The polls of one host.
#[derive(Default)]
pub struct Polls {
    /// Those for the next poll. Each hub waits for one at a time.
    requests: Mutex<Vec<PollRequest>>,
    requested: Trigger,
}

impl Polls {
    /// Waits for the next poll. Returns an upper bound of the group's commit index at the time of that poll. `None` if
    /// no majority answers.
    pub async fn next(&self, group: &GroupState) -> Option<Index> {
        let (answer, answered) = oneshot::channel();
        let members = group.members();
        let is_first = {
            let mut requests = self.requests.lock();
            requests.push(PollRequest { group: group.id, members, answer });
            requests.len() == 1
        };
        if is_first {
            self.requested.wake();
        }
        answered.await.ok()?
    }
}

/// The controller that polls while hubs have questions.
pub struct Poller {
    pub polls: Arc<Polls>,
    pub host: Arc<HostState>,
    pub running: Arc<RunningMachines>,
}

impl Poller {
    /// Where a host's logs end, by their groups, as far as it tells.
    async fn fetch_log_ends(&self, id: NodeId, groups: Vec<u64>) -> (NodeId, BTreeMap<u64, Index>) {
        let reply = if id == self.host.id() {
            self.running.log_ends(&groups)
        } else {
            let request = LogEndsRequest { groups: groups.clone() };
            // A majority is enough, so a host that does not answer is no failure of the poll.
            Call::to(&self.host, id).with_timeout(TIMEOUT).log_ends(request).await.unwrap_or_default()
        };
        (id, groups.into_iter().zip(reply.last_indexes).filter(|(_, last)| *last != 0).collect())
    }
}

impl Controller for Poller {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("subscription_polls", Scope::Host).scan_on_trigger(&self.polls.requested).retry_pause_max(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        if self.polls.requests.lock().is_empty() { Vec::new() } else { vec![()] }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        // Collects the questions of all hubs. A hub asks again as soon as it has its answer.
        periodic::wait(INTERVAL).await;
        let questions = std::mem::take(&mut *self.polls.requests.lock());
        let mut groups_by_host = BTreeMap::<NodeId, BTreeSet<u64>>::new();
        for PollRequest { group, members, .. } in &questions {
            for voter in members.voters.iter().chain(&members.voters_outgoing) {
                groups_by_host.entry(*voter).or_default().insert(*group);
            }
        }
        let asking =
            groups_by_host.into_iter().map(|(id, groups)| self.fetch_log_ends(id, groups.into_iter().collect()));
        let ends: BTreeMap<_, _> = join_all(asking).await.into_iter().collect();
        for PollRequest { group, members, answer } in questions {
            // The hub may have closed.
            let _ = answer.send(committed_max(&members, |id| ends.get(&id)?.get(&group).copied()));
        }
        Ok(Next::AtNextScan)
    }
}

/// The highest index that can be committed, by the known ends of the voters' logs. `None` unless a majority's are
/// known. If three voters' logs end at 5, 7 and 9, it is 7.
fn committed_max(members: &ConfState, end_of: impl Fn(NodeId) -> Option<Index>) -> Option<Index> {
    let of_majority = |voters: &[NodeId]| {
        let mut ends: Vec<Index> = voters.iter().filter_map(|id| end_of(*id)).collect();
        ends.sort_unstable();
        ends.get(voters.len() / 2).copied()
    };
    let of_outgoing = if members.voters_outgoing.is_empty() { 0 } else { of_majority(&members.voters_outgoing)? };
    Some(of_majority(&members.voters)?.max(of_outgoing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_may_be_committed_unless_a_majority_lacks_it() {
        let ends = BTreeMap::from([(1, 5), (2, 5), (3, 9)]);
        for (voters, voters_outgoing, expected) in [
            (vec![1, 2, 3], vec![], Some(5)),
            (vec![1, 3, 4], vec![], Some(9)),
            (vec![1, 4, 5], vec![], None),
            (vec![1, 2, 3], vec![1, 3, 4], Some(9)),
            (vec![1, 2, 3], vec![1, 4, 5], None),
            (vec![], vec![], None),
        ] {
            let members = ConfState { voters, voters_outgoing, ..ConfState::default() };
            assert_eq!(committed_max(&members, |id| ends.get(&id).copied()), expected, "{members:?}");
        }
    }
}
