//! What a host does for its replicas: starts them, gives them up and drops them as its copy of the directory says, and changes
//! the members of the groups that it leads.

use std::collections::BTreeSet;

use telegraft_directory::{DIRECTORY_GROUP, Duty, GroupMembers, Leader, Members, State, Step, Stored, first_leader};
use telegraft_node::{Input, Promised};
use telegraft_raft::{ConfState, NodeId, Role};

use super::state::{Answer, Cluster, Task};
use crate::{
    counts::Counted,
    disk::LogDisk,
    judge::{Violation, own_fault, violation},
    process::Running,
    settings::Micros,
};

/// Maximum pause before a host tries again what it could not do.
const PAUSE_MAX: Micros = 400_000;

impl Cluster {
    pub(super) fn tend_replicas(&mut self, host: usize) -> Result<(), Violation> {
        let Some(id) = self.hosts[host].folder.id else { return Ok(()) };
        if self.replica(id, DIRECTORY_GROUP).is_none() {
            return self.start_replica(host, id, DIRECTORY_GROUP);
        }
        let state = self.copies[&id].state();
        let known = state.machines.keys().chain(&self.hosts[host].folder.replicas).chain([&DIRECTORY_GROUP]);
        for group in known.copied().collect::<BTreeSet<u64>>() {
            let task = self.hosts[host].run.as_mut().and_then(|run| run.tasks.remove(&group));
            let next = match task {
                Some(task) => self.continue_task(host, (id, group), &state, task)?,
                None => self.begin_task(host, (id, group), &state)?,
            };
            self.hosts[host].run.iter_mut().for_each(|run| run.tasks.extend(next.map(|task| (group, task))));
        }
        Ok(())
    }

    /// The replica of a group on a host, if it runs.
    pub(super) fn replica(&self, id: NodeId, group: u64) -> Option<&Running> {
        self.groups.get(&group)?.processes.get(&id)?.running.as_ref()
    }

    fn begin_task(
        &mut self,
        host: usize,
        (id, group): (NodeId, u64),
        state: &State,
    ) -> Result<Option<Task>, Violation> {
        let stored = match &self.hosts[host].folder {
            folder if folder.replicas.contains(&group) => Stored::Data,
            folder if folder.given_up.contains_key(&group) => Stored::Promises,
            _ => Stored::Nothing,
        };
        let is_due = self.next_step(id, group, state).is_some();
        match state.duty(id, group, self.replica(id, group).is_some(), || stored) {
            Some(Duty::Start) if self.rng.bool() => self.start_replica(host, id, group)?,
            Some(Duty::Drop) => {
                self.stop_replica(id, group);
                self.hosts[host].folder.replicas.remove(&group);
            }
            _ if is_due => return Ok(Some(Task::Confirm(self.read(id, DIRECTORY_GROUP, id)))),
            Some(Duty::Leave) => return Ok(Some(self.ask_for_members(id, group, state))),
            _ => {}
        }
        Ok(None)
    }

    fn continue_task(
        &mut self,
        host: usize,
        (id, group): (NodeId, u64),
        state: &State,
        task: Task,
    ) -> Result<Option<Task>, Violation> {
        let answer = match task {
            Task::Pause(until) => return Ok((until > self.now).then_some(task)),
            Task::Confirm(call) | Task::Leave(call) => self.answer(call),
        };
        match (task, answer) {
            (_, None) => return Ok(Some(task)),
            (Task::Confirm(_), Some(Answer::Current(_))) => self.take_step(id, group, state)?,
            (Task::Leave(_), Some(Answer::Current(members))) => {
                if state.needs_replica(id, group, Some(&GroupMembers { group, members })) {
                    return Ok(Some(Task::Pause(self.now + PAUSE_MAX)));
                }
                if self.replica(id, group).is_some() {
                    self.stop_replica(id, group);
                    return Ok(Some(self.ask_for_members(id, group, state)));
                }
                self.give_up(host, id, group)?;
            }
            _ => {}
        }
        Ok(Some(Task::Pause(self.now + self.rng.u64(..PAUSE_MAX))))
    }

    /// Asks one of the hosts that should vote in a group for its members.
    fn ask_for_members(&mut self, id: NodeId, group: u64, state: &State) -> Task {
        let voters = state.machines.get(&group).map(|record| record.voters.clone()).unwrap_or_default();
        let others: Vec<_> = voters.into_iter().filter(|voter| *voter != id).collect();
        let asked = self.rng.choice(others).unwrap_or(0);
        Task::Leave(self.read(id, group, asked))
    }

    /// The next step of a group toward the wanted members, if this host leads it.
    fn next_step(&self, id: NodeId, group: u64, state: &State) -> Option<Step> {
        let raft = Some(self.replica(id, group)?.node.raft()).filter(|raft| raft.role() == Role::Leader)?;
        let (status, members) = (raft.status(), &raft.conf_state());
        let has = |peer| status.progress.get(&peer).map_or(0, |progress| progress.match_index);
        let match_index = |peer| self.is_open(peer, id).then(|| has(peer));
        let leader = Leader { id, members, last_index: raft.last_index(), match_index: &match_index };
        leader.next_step(&Members::from(&**state.machines.get(&group)?))
    }

    fn take_step(&mut self, id: NodeId, group: u64, state: &State) -> Result<(), Violation> {
        let Some(step) = self.next_step(id, group, state) else { return Ok(()) };
        self.note(format_args!("group {group}: n{id} takes the step {step:?}"));
        self.in_group(group, |world| {
            match (step, world.without_caller(id)) {
                (Step::Transfer(to), _) => world.input(id, Input::TransferLeader(to)),
                (Step::Change(change), Some(responder)) => world.input(id, Input::ChangeMembers { change, responder }),
                (Step::Change(_), None) => {}
            }
            Ok(())
        })
    }

    /// Starts a replica, with a new log if the host has no data of the group.
    fn start_replica(&mut self, host: usize, id: NodeId, group: u64) -> Result<(), Violation> {
        let folder = &mut self.hosts[host].folder;
        let first = *self.folder_of.entry(id).or_insert(folder.number);
        if first != folder.number {
            return violation(
                'I',
                format!("host {id} had folder {first}, and takes part with folder {}", folder.number),
            );
        }
        let (is_new, promised) = (folder.replicas.insert(group), folder.given_up.get(&group).copied());
        if is_new && promised.is_some() {
            self.counts.raise(Counted::ReplicaReturned);
        }
        self.in_group(group, |world| {
            let voters: Vec<NodeId> = world.judge.members[0].voters.iter().copied().collect();
            let Some(process) = world.processes.get_mut(&id) else { return violation('P', format!("an id of {id}")) };
            (process.promised, process.campaigns_first) = (promised, first_leader(&voters, group) == Some(id));
            if is_new {
                (process.disk, process.machine_durable) =
                    (LogDisk::new(ConfState { voters, ..ConfState::default() }), 0);
                process.machine_disk.wipe();
                world.disks.insert(id, process.disk.clone());
            }
            world.restart(id)
        })
    }

    fn stop_replica(&mut self, id: NodeId, group: u64) {
        self.groups.get_mut(&group).and_then(|world| world.processes.get_mut(&id)).into_iter().for_each(|it| it.stop());
        self.note(format_args!("group {group}: n{id} STOPS"));
    }

    /// Removes the data of a replica that has stopped, and keeps its promises.
    fn give_up(&mut self, host: usize, id: NodeId, group: u64) -> Result<(), Violation> {
        let (folder, disk) = (&mut self.hosts[host].folder, &self.groups[&group].processes[&id].disk);
        let promised = Promised::of(disk, folder.given_up.get(&group).copied()).map_err(|e| own_fault(id, &e))?;
        folder.given_up.insert(group, promised);
        folder.replicas.remove(&group);
        self.counts.raise(Counted::ReplicaGivenUp);
        self.note(format_args!("group {group}: n{id} is given up, with {promised:?}"));
        Ok(())
    }
}
