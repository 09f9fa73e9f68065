//! What happens to a cluster as a whole: the commands of operators, who work at the same time and repeat what fails; lost disks;
//! changed addresses.

use std::collections::BTreeSet;

use telegraft_directory::{GroupMembers, State, is_everywhere};
use telegraft_proto::internal::{
    BalanceReplicas, CreateMachine, DropMachine, HostState, SetHostState, directory_command::Body,
};
use telegraft_raft::{ConfState, NodeId};

use super::state::{Answer, Cluster, Command, Host, Order};
use crate::{counts::Counted, plan::Happening, settings::Micros};

/// Pause before an operator repeats a command.
const PAUSE: Micros = 200_000;

fn plain(body: Body) -> Command {
    Command::Plain(Box::new(body))
}

fn set(host_id: NodeId, to: HostState) -> Body {
    Body::SetHostState(SetHostState { host_id, state: to.into(), ..SetHostState::default() })
}

fn pick<T>(all: impl Iterator<Item = T>, which: u64) -> Option<T> {
    let mut all: Vec<T> = all.collect();
    let at = usize::try_from(which).unwrap_or_default().checked_rem(all.len())?;
    Some(all.swap_remove(at))
}

impl Cluster {
    pub(super) fn happen(&mut self, happening: Happening) {
        let state = self.committed.clone();
        let member = |which| pick(state.present().map(|host| host.id), which);
        let command = match happening {
            Happening::Join => return self.add_host(),
            Happening::LoseDisk(which, after) => {
                return member(which).into_iter().for_each(|id| self.lose_disk(id, after));
            }
            Happening::Move(which) => return member(which).into_iter().for_each(|id| self.change_address(id)),
            Happening::Drain(which) => member(which).map(Command::Drain),
            Happening::Remove(which) => member(which).map(Command::Remove),
            Happening::Resume(which) => {
                let draining = state.present().filter(|host| host.state() == HostState::Draining);
                pick(draining, which).map(|host| plain(set(host.id, HostState::Active)))
            }
            Happening::Create(replicas) => {
                let name = format!("m{}", self.faults);
                Some(plain(Body::CreateMachine(CreateMachine { name, replicas, ..CreateMachine::default() })))
            }
            Happening::Drop(which) => pick(state.machines.values().filter(|record| !is_everywhere(record)), which)
                .map(|record| plain(Body::DropMachine(DropMachine { name: record.name.clone(), sealed: None }))),
            Happening::Balance => Some(plain(Body::BalanceReplicas(BalanceReplicas {}))),
        };
        self.orders.extend(command.map(|command| Order { command, next_try: self.now, call: None }));
    }

    /// Lets each operator take the next step.
    pub(super) fn operate(&mut self) {
        let drop = self.now.is_multiple_of(PAUSE * 10).then(|| self.drop_of_unusable()).flatten();
        self.orders.extend(drop.map(|command| Order { command, next_try: self.now, call: None }));
        for mut order in std::mem::take(&mut self.orders) {
            if let Some((call, completes)) = order.call {
                match self.answer(call) {
                    Some(Answer::Applied(Ok(_))) if completes => continue,
                    Some(Answer::Applied(Err(_))) if !matches!(order.command, Command::Replace(_)) => continue,
                    Some(_) => order.call = None,
                    None => {}
                }
            } else if order.next_try <= self.now
                && let Some(via) = self.any_member()
            {
                order.next_try = self.now + PAUSE;
                if let Some((body, completes)) = self.next_write(&order.command, via) {
                    self.note(format_args!("an operator has host {via} submit {body:?}"));
                    order.call = Some((self.submit(via, body), completes));
                }
            }
            self.orders.push(order);
        }
    }

    /// What host `via` submits for a command now, and whether that completes it. `None` if it refuses the command.
    fn next_write(&self, command: &Command, via: NodeId) -> Option<(Body, bool)> {
        let (state, is_up) = (&self.committed, |id| id == via || self.is_open(id, via));
        match *command {
            Command::Plain(ref body) => match Body::clone(body) {
                Body::CreateMachine(create) => {
                    let down = state.active_ids().into_iter().filter(|id| !is_up(*id)).collect();
                    Some((Body::CreateMachine(CreateMachine { down, ..create }), true))
                }
                other => Some((other, true)),
            },
            Command::Replace(id) => match self.host_to_resume() {
                Some(other) => Some((set(other, HostState::Active), false)),
                None => {
                    state.check_replace(id, &self.members_now()?, is_up).ok()?;
                    Some((set(id, HostState::Removed), true))
                }
            },
            Command::Drain(id) | Command::Remove(id) => {
                let groups = self.members_now()?;
                let is_draining = state.host(id).is_some_and(|host| host.state() == HostState::Draining);
                let checked = |to: HostState| {
                    Body::SetHostState(SetHostState {
                        host_id: id,
                        state: to.into(),
                        active: state.active_ids(),
                        replaces: false,
                    })
                };
                match command {
                    Command::Remove(_) if is_draining => {
                        (!groups.iter().any(|group| group.has_vote(id))).then(|| (checked(HostState::Removed), true))
                    }
                    _ => {
                        state.check_drain(id, is_up).ok()?;
                        Some((checked(HostState::Draining), matches!(command, Command::Drain(_))))
                    }
                }
            }
        }
    }

    /// The host that an operator must resume before lost ones can be replaced, if no other is active.
    fn host_to_resume(&self) -> Option<NodeId> {
        let (state, lost) = (&self.committed, self.lost());
        let is_needed = state.active().all(|host| lost.contains(&host.id));
        state.present().map(|host| host.id).find(|id| is_needed && !lost.contains(id))
    }

    /// The command that drops a machine that was created on lost hosts, and so has never worked.
    fn drop_of_unusable(&self) -> Option<Command> {
        let lost = self.lost();
        let never_works = |group: &u64| {
            let judge = &self.groups[group].judge;
            judge.commit_index() == 0 && !judge.newest_members().is_quorum(|voter| !lost.contains(&voter))
        };
        let record =
            self.committed.machines.values().find(|record| !is_everywhere(record) && never_works(&record.group))?;
        Some(plain(Body::DropMachine(DropMachine { name: record.name.clone(), sealed: None })))
    }

    /// The members of all groups, if each has a leader that can confirm them.
    fn members_now(&self) -> Option<Vec<GroupMembers>> {
        let of = |group| {
            let world = &self.groups[&group];
            let (leader, members) = (world.leader()?, world.judge.newest_members());
            let [voters, voters_outgoing] =
                [&members.voters, &members.outgoing].map(|ids| ids.iter().copied().collect());
            let confirms = members.is_quorum(|voter| voter == leader || self.is_open(voter, leader));
            confirms
                .then(|| GroupMembers { group, members: ConfState { voters, voters_outgoing, ..ConfState::default() } })
        };
        self.live_groups().into_iter().map(of).collect()
    }

    /// The hosts whose disks are lost.
    fn lost(&self) -> BTreeSet<NodeId> {
        let exists = |folder: &str| self.hosts.iter().any(|host| host.folder.number.to_string() == folder);
        self.committed.hosts.values().filter(|host| !exists(&host.folder_id)).map(|host| host.id).collect()
    }

    /// Replaces a host's disk with an empty one, if less than half of the voters of each group are lost then.
    fn lose_disk(&mut self, id: NodeId, replaced_after: Micros) {
        let mut lost = self.lost();
        lost.insert(id);
        let survives = |group: u64| {
            let (world, record) = (&self.groups[&group], &self.committed.machines[&group]);
            let now = world.judge.newest_members();
            let concerned: BTreeSet<NodeId> = now.all().into_iter().chain(record.voters.iter().copied()).collect();
            let count = concerned.intersection(&lost).count();
            // If only lost hosts know who the voters are, the others wait for a majority of the earlier ones.
            let is_known =
                now.voters.difference(&lost).any(|voter| world.disks[voter].hard_state().commit >= now.index);
            count == 0 || is_known && !now.is_joint() && count * 2 < now.voters.len().min(record.voters.len())
        };
        let Some(host) = self.host_of(id).filter(|_| self.live_groups().into_iter().all(survives)) else { return };
        let until = self.now + self.rng.u64(..1_000_000);
        self.take_down(host, until, true);
        if self.wipe(host) {
            self.counts.raise(Counted::DiskLost);
            self.note(format_args!("host {id} has LOST its disk"));
            self.orders.push(Order { command: Command::Replace(id), next_try: self.now + replaced_after, call: None });
        }
    }

    /// Starts a host again at another address. Without names in the settings, hosts move one after another.
    fn change_address(&mut self, id: NodeId) {
        let Some(host) = self.host_of(id) else { return };
        let is_recorded = |other: &Host| {
            let record = self.committed.present().find(|it| it.folder_id == other.folder.number.to_string());
            record.is_none_or(|record| record.peer_address == other.address && self.knows_all(other))
        };
        if self.has_names() || self.hosts.iter().all(is_recorded) {
            let until = self.now + self.rng.u64(..1_000_000);
            self.take_down(host, until, false);
            self.hosts[host].address = self.new_address();
        }
    }

    /// Counts and traces what an entry of the directory has changed.
    pub(super) fn count_changes(&mut self, before: &State) {
        let now = self.committed.clone();
        for host in now.hosts.values().filter(|host| before.hosts.get(&host.id) != Some(host)) {
            match (before.hosts.get(&host.id), host.state()) {
                (None, _) => self.counts.raise(Counted::HostJoined),
                (Some(old), _) if old.peer_address != host.peer_address => self.counts.raise(Counted::HostMoved),
                (_, HostState::Draining) => self.counts.raise(Counted::HostDrained),
                (_, HostState::Removed) => self.counts.raise(Counted::HostRemoved),
                _ => {}
            }
            self.note(format_args!("COMMITTED: host {} is {:?} at {}", host.id, host.state(), host.peer_address));
        }
        for record in now.machines.values().filter(|record| before.machines.get(&record.group) != Some(record)) {
            let (group, voters, learners) = (record.group, &record.voters, &record.learners);
            self.note(format_args!("COMMITTED: group {group} should have {voters:?} and the learners {learners:?}"));
        }
        if now.machines.len() < before.machines.len() {
            self.counts.raise(Counted::MachineDropped);
        }
    }
}
