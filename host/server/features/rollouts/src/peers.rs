//! Has any host carry out a task of a rollout. Owns how long it is waited for, and which one is asked about a machine.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use telegraft_proto::internal::{
    HostState as Standing, MachineRecord, RolloutTask, RolloutTaskReply, SurveyedMachine, rollout_task::Task,
};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::calling::{
    client::{Call, Failure},
    refusals,
};

use crate::tasks::{TASK_TIME_MAX, Worker};

/// Time limit of a survey, which reads only memory.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(4);
/// Interval at which a waiting driver looks whether the other host is down.
const INTERVAL: Duration = Duration::from_secs(1);

impl Worker {
    /// Has a host carry out a task of the rollout with this number and turn.
    pub(super) async fn ask(
        &self,
        id: NodeId,
        (number, turn): (u64, u64),
        task: Task,
    ) -> Result<RolloutTaskReply, Refusal> {
        let host = &self.machines.shared().host;
        let time = if matches!(task, Task::Survey(_)) { SURVEY_TIME_MAX } else { TASK_TIME_MAX };
        // Other tasks may stall a disk themselves, and would do so again with each attempt.
        let ends_at_stall = matches!(task, Task::Compile(_));
        let task = RolloutTask { directory_index: host.directory.current().index, number, turn, task: Some(task) };
        if id == host.id() {
            return Box::pin(self.carry_out(task)).await;
        }
        let silent = || Refusal::new(Cause::LeaderChanged, format!("host {id} does not answer"));
        let until_down = async {
            while !(host.is_down(id) || (ends_at_stall && host.is_stalled(id))) {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = until_down => Err(silent()),
            reply = Call::to(host, id).within(time).rollout(task) => reply.map_err(|failure| match failure {
                Failure::Status(status) => refusals::said_by_host(&status).unwrap_or_else(silent),
                Failure::Unknown | Failure::TimedOut => silent(),
            }),
        }
    }

    /// The hosts that have joined the cluster.
    pub(super) fn hosts(&self) -> Vec<NodeId> {
        let state = self.machines.shared().host.directory.current();
        state.present().filter(|host| host.state() != Standing::Invited).map(|host| host.id).collect()
    }

    /// The host to ask about a machine. After failures, its voters take turns: one replica may have halted.
    pub(super) fn host_for(&self, machine: &MachineRecord, failures: usize) -> NodeId {
        let host = &self.machines.shared().host;
        let up: Vec<_> = machine.voters.iter().filter(|id| failures > 0 && !host.is_missed(**id)).collect();
        match failures.checked_rem(up.len()) {
            Some(position) => *up[position],
            None => self.machines.elsewhere(&machine.name, false).map_or(host.id(), |peer| peer.address.id),
        }
    }

    /// The machines of a prefix, by group, as their newest replicas are. Lacks those of which no host answers.
    pub(super) async fn survey_all(&self, prefix: &str) -> BTreeMap<u64, SurveyedMachine> {
        let asked = self.hosts().into_iter().map(|id| self.ask(id, (0, 0), Task::Survey(prefix.to_owned())));
        let mut all: Vec<_> = join_all(asked).await.into_iter().flatten().flat_map(|reply| reply.machines).collect();
        all.sort_by_key(|machine| machine.applied_index);
        let mut newest = BTreeMap::new();
        newest.extend(all.into_iter().map(|machine| (machine.group, machine)));
        newest
    }
}
