//! The writes and linearizable reads that hosts make for their own tasks. A task has one call at a time, whose answer comes
//! late or never.

use std::rc::Rc;

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{DIRECTORY_GROUP, command};
use telegraft_node::{Input, ReadOutcome, Write, WriteOutcome};
use telegraft_proto::internal::directory_command::Body;
use telegraft_raft::NodeId;

use super::state::{Answer, Call, Cluster};
use crate::{
    process::{Response, Ticket, Waiter},
    settings::Micros,
};

/// Time limit for a call.
const TIMEOUT: Micros = 2_000_000;

impl Cluster {
    /// Has host `via` submit a command to the directory, which forwards it to the leader that it knows.
    pub(super) fn submit(&mut self, via: NodeId, body: Body) -> Call {
        let replica = self.groups[&DIRECTORY_GROUP].processes.get(&via).and_then(|process| process.running.as_ref());
        let leader = replica.map_or(0, |running| running.node.raft().leader());
        let data = Bytes::from(command(body).encode_to_vec());
        self.call(via, (DIRECTORY_GROUP, leader), |responder| Input::Write(Write { data, responder }))
    }

    /// Has host `from` ask host `node`, which may be itself, for a linearizable read of a group.
    pub(super) fn read(&mut self, from: NodeId, group: u64, node: NodeId) -> Call {
        self.call(from, (group, node), Input::Read)
    }

    fn call(
        &mut self,
        from: NodeId,
        (group, node): (u64, NodeId),
        input: impl FnOnce(Waiter) -> Input<Waiter>,
    ) -> Call {
        self.calls.made += 1;
        let number = self.calls.made;
        let arrives = from == node || self.is_open(from, node) && self.is_open(node, from);
        match self.groups.get_mut(&group).filter(|_| arrives) {
            Some(world) if world.processes.get(&node).is_some_and(|process| process.running.is_some()) => {
                let ticket = Some(Ticket { client: 0, attempt: number, data: 0 });
                world.now = self.now;
                world.input(node, input(Waiter { ticket, answers: Rc::clone(&self.calls.answers) }));
                self.calls.asked.insert(number, (group, node));
                Call { number, deadline: self.now + TIMEOUT }
            }
            _ => Call { number, deadline: self.now + TIMEOUT / 10 },
        }
    }

    /// Sends the responses that nodes have just given on their way.
    pub(super) fn receive_answers(&mut self) {
        let responses = self.calls.answers.take();
        for (Ticket { attempt: number, .. }, response) in responses {
            let Some((group, node)) = self.calls.asked.remove(&number) else { continue };
            let Some(running) = &self.groups[&group].processes[&node].running else { continue };
            let answer = match response {
                Response::Write(WriteOutcome::Applied { outcome, .. }) => Answer::Applied(outcome),
                Response::Read(ReadOutcome::At { .. }) => Answer::Current(running.node.raft().conf_state()),
                Response::Write(_) | Response::Read(_) => Answer::Failed,
            };
            if let Some(delay) = self.network.send_client() {
                self.calls.answered.insert(number, (self.now + delay, answer));
            }
        }
    }

    /// Takes the answer to a call; `None` while its caller waits.
    pub(super) fn answer(&mut self, Call { number, deadline }: Call) -> Option<Answer> {
        match self.calls.answered.get(&number) {
            Some((at, _)) if *at <= self.now => self.calls.answered.remove(&number).map(|(_, answer)| answer),
            _ => (deadline <= self.now).then_some(Answer::Failed),
        }
    }
}
