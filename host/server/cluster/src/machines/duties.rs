//! Tells the controllers which work is this host's. The cluster's duties belong to the directory's leader, so one
//! election decides for all of them, and a host passes them on by transferring that leadership.

use std::sync::Arc;

use futures::{StreamExt as _, stream::BoxStream};
use telegraft_raft::NodeId;
use telegraft_server_base::process::tasks::spawn_request_task;
use telegraft_server_controllers::Ownership;
use telegraft_server_member::host::condition::is_fit_to_lead;

use super::{directory_handle::DirectoryHandle, running::RunningMachines};

/// The ownership that follows from the groups' leaders.
pub(super) struct DirectoryDuties {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
}

impl DirectoryDuties {
    pub(super) fn new(directory: DirectoryHandle, running: Arc<RunningMachines>) -> Self {
        Self { directory, running }
    }
}

impl Ownership for DirectoryDuties {
    fn has_duties(&self) -> bool {
        self.directory.replica.group.leads()
    }

    fn duty_changes(&self) -> BoxStream<'static, ()> {
        let leadership = self.directory.replica.group.watch_leadership();
        futures::stream::unfold(leadership, |mut leadership| async move {
            leadership.changed().await.ok().map(|()| ((), leadership))
        })
        .boxed()
    }

    fn pass_duties_on(&self) {
        let host = &self.directory.host;
        let replica = self.directory.replica.clone();
        let may_take_over = |id: &NodeId| {
            host.peer(*id).is_some_and(|peer| peer.connected() && is_fit_to_lead(host, &peer))
                && replica.transfers.is_quick_to_take_over(*id)
        };
        let candidates: Vec<NodeId> =
            in_turn_after(host.id(), replica.group.members().voters).into_iter().filter(may_take_over).collect();
        spawn_request_task(async move {
            for id in candidates {
                if !replica.group.leads() || replica.transfers.offer_to(id).await {
                    return;
                }
            }
        });
    }

    fn leads_machine(&self, group: u64) -> bool {
        self.running.by_group(group).is_some_and(|machine| machine.group.leads())
    }

    fn machine_name(&self, group: u64) -> String {
        self.directory.host.machine_name(group)
    }
}

/// The other voters, in the order of their ids, beginning after `own_id`. So a duty reaches every voter, and does not
/// go back and forth between two that fail.
fn in_turn_after(own_id: NodeId, mut voters: Vec<NodeId>) -> Vec<NodeId> {
    voters.retain(|id| *id != own_id);
    voters.sort_by_key(|id| (*id < own_id, *id));
    voters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duty_goes_around_all_voters() {
        assert_eq!(in_turn_after(1, vec![1, 2, 3]), [2, 3]);
        assert_eq!(in_turn_after(4, vec![7, 1, 4, 2, 5]), [5, 7, 1, 2]);
        assert!(in_turn_after(1, vec![1]).is_empty());
    }
}
