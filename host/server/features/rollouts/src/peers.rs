//! Sends the tasks of a rollout to hosts: chooses the host for a machine, and limits the wait for its answer.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use telegraft_proto::internal::{
    HostState as HostStatus, MachineRecord, RolloutTask, RolloutTaskReply, SurveyedMachine, rollout_task::Task,
};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::calling::{
    client::{Call, Failure},
    refusals,
};

use crate::tasks::{TASK_TIME_MAX, Worker};

/// Time limit of a survey, which reads only memory.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval at which a waiting driver looks whether the other host is down.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies one turn of a rollout. A survey belongs to no rollout, and has the default.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TurnId {
    /// The rollout's number.
    pub rollout: u64,
    pub turn: u64,
}

impl Worker {
    /// Has a host carry out a task of a rollout's turn. Stops waiting when that host is found to be down.
    pub(super) async fn run_on_host(
        &self,
        id: NodeId,
        turn_id: TurnId,
        task: Task,
    ) -> Result<RolloutTaskReply, Refusal> {
        let TurnId { rollout: number, turn } = turn_id;
        let host = &self.host;
        let time = if matches!(task, Task::Survey(_)) { SURVEY_TIMEOUT } else { TASK_TIME_MAX };
        // Other tasks may stall a disk themselves, and would do so again with each attempt.
        let ends_at_stall = matches!(task, Task::Compile(_));
        let task = RolloutTask { directory_index: host.directory.current().index, number, turn, task: Some(task) };
        if id == host.id() {
            return Box::pin(self.carry_out(task)).await;
        }
        let silent = || Refusal::new(Cause::LeaderChanged, format!("host {id} does not answer"));
        let until_down = async {
            while !(host.is_down(id) || (ends_at_stall && host.is_stalled(id))) {
                tokio::time::sleep(LIVENESS_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = until_down => Err(silent()),
            reply = Call::to(host, id).with_timeout(time).rollout(task) => reply.map_err(|failure| match failure {
                Failure::Status(status) => refusals::from_status_if_sent_by_host(&status).unwrap_or_else(silent),
                Failure::Unknown | Failure::TimedOut => silent(),
            }),
        }
    }

    /// The hosts that have joined the cluster.
    pub(super) fn hosts(&self) -> Vec<NodeId> {
        let state = self.host.directory.current();
        state.present_hosts().filter(|host| host.state() != HostStatus::Invited).map(|host| host.id).collect()
    }

    /// The host to ask about a machine. After failures, its voters take turns: one replica may have halted.
    pub(super) fn host_for(&self, machine: &MachineRecord, failures: usize) -> NodeId {
        let host = &self.host;
        let up: Vec<_> = machine.voters.iter().filter(|id| failures > 0 && !host.is_down_or_stalled(**id)).collect();
        match failures.checked_rem(up.len()) {
            Some(position) => *up[position],
            None => self.forwarding.forwarding_target(&machine.name, false).map_or(host.id(), |peer| peer.address.id),
        }
    }

    /// The machines of a prefix, by group, as their newest replicas are. Lacks those of which no host answers.
    pub(super) async fn survey_all(&self, prefix: &str) -> BTreeMap<u64, SurveyedMachine> {
        let surveys =
            self.hosts().into_iter().map(|id| self.run_on_host(id, TurnId::default(), Task::Survey(prefix.to_owned())));
        let mut replicas: Vec<_> =
            join_all(surveys).await.into_iter().flatten().flat_map(|reply| reply.machines).collect();
        replicas.sort_by_key(|machine| machine.applied_index);
        let mut newest = BTreeMap::new();
        newest.extend(replicas.into_iter().map(|machine| (machine.group, machine)));
        newest
    }
}
