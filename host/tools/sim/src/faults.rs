//! The effects of faults and of operators' actions on the world, and how they end.

use std::collections::BTreeSet;

use telegraft_node::Input;
use telegraft_raft::{ConfChangeKind, ConfChangeSingle, ConfChangeTransition, ConfChangeV2, NodeId};

use crate::{
    clients::{activate, upload},
    disk::IoError,
    judge::Violation,
    network::Conditions,
    plan::{CrashPoint, Cut, Fault, LeaveMode, MembershipChange, Target},
    process::{DISK_DELAY, MACHINE_DELAY, MachineJob, Process},
    settings::{MachineKind, Micros},
    world::{ArmedCrash, Event, LeaderIsolation, RollingUpgrade, World},
};

/// How long a node has been lost when the operator removes it.
const REMOVED_AFTER: Micros = 2_000_000;

impl World {
    /// Injects the fault with this number in the plan. If it ends by itself, its end is scheduled too.
    pub(crate) fn inject_fault(&mut self, number: usize, fault: Fault) -> Result<(), Violation> {
        match fault {
            Fault::Kill { target, down_for } => {
                let node = self.resolve_target(target);
                self.take_down(node, down_for, /* loses_power */ false);
            }
            Fault::LosePower { target, down_for } => {
                let node = self.resolve_target(target);
                self.take_down(node, down_for, /* loses_power */ true);
            }
            Fault::LoseAllPower { down_for } => {
                let all: Vec<NodeId> = self.processes.keys().copied().collect();
                all.into_iter().for_each(|node| self.take_down(node, down_for, /* loses_power */ true));
            }
            Fault::CrashAt { point, power, down_for } => {
                self.armed_crashes.push(ArmedCrash { point, loses_power: power, down_for });
            }
            Fault::Pause { target, lasting } => {
                let until = self.now + lasting;
                if let Some(process) = self.target_process(target) {
                    process.paused_until = process.paused_until.max(until);
                }
            }
            Fault::Cut { cut, lasting } => {
                let links = self.links_cut_by(&cut);
                self.network.cut(number, links);
                self.schedule_after(lasting, Event::EndFault(number));
            }
            Fault::BadNetwork { loss_percent, repeat_percent, delay_max, lasting } => {
                self.network.set_conditions(number, Conditions { loss_percent, repeat_percent, delay_max });
                self.schedule_after(lasting, Event::EndFault(number));
            }
            Fault::SlowDisk { target, delay_max, lasting } => {
                self.slow_down(number, target, lasting, |process| process.disk_delay_max = delay_max);
            }
            Fault::SlowMachine { target, delay_max, lasting } => {
                self.slow_down(number, target, lasting, |process| process.machine_delay_max = delay_max);
            }
            Fault::FailDisk { target, down_for } => {
                let until = self.now + down_for;
                if let Some(process) = self.target_process(target).filter(|process| process.running.is_some()) {
                    process.disk.fail_next(IoError::Failed);
                    process.down_until = process.down_until.max(until);
                }
            }
            Fault::FillDisk { target, lasting } => self.fill_disk(number, target, lasting),
            Fault::FlipBit { target } => self.flip_bit(target),
            Fault::ChangeMembers(change) => return self.change_members(change),
            Fault::Transfer { to, lost } => self.transfer(to, lost),
            Fault::Snapshot { target, compact_behind } => {
                self.queue_machine_job(target, MachineJob::Snapshot { compact_behind })
            }
            Fault::MakeDurable { target } => self.queue_machine_job(target, MachineJob::MakeDurable),
            Fault::SwapModule => self.swap_module(),
            _ => return self.inject_second_period_fault(number, fault),
        }
        Ok(())
    }

    /// Injects one of the faults that only second periods have.
    fn inject_second_period_fault(&mut self, number: usize, fault: Fault) -> Result<(), Violation> {
        match fault {
            Fault::IsolateLeaders { elections, lasting } => {
                self.isolation = Some(LeaderIsolation { number, elections, lasting, until: 0 });
            }
            Fault::DamageData { target, harm, while_running, snapshots_too } => {
                let node = self.resolve_target(target);
                self.damage_data(node, harm, while_running, snapshots_too)?;
            }
            Fault::DamageSnapshots { target } => {
                let node = self.resolve_target(target);
                self.damage_snapshots(node)?;
            }
            Fault::BackUp { target } => {
                let node = self.resolve_target(target);
                self.back_up(node)?;
            }
            Fault::RollBack { to_kept_state, after } => self.roll_back(to_kept_state, after),
            Fault::SnapshotWhenRestored => self.snapshots_when_restored = true,
            Fault::WatchTables => self.watch_tables(),
            Fault::Upgrade { is_hasty } => self.upgrade = Some(RollingUpgrade::new(is_hasty)),
            _ => {}
        }
        Ok(())
    }

    /// The node that a fault affects, whether its process runs or not.
    fn target_process(&mut self, target: Target) -> Option<&mut Process> {
        let node = self.resolve_target(target);
        self.processes.get_mut(&node)
    }

    fn slow_down(&mut self, number: usize, target: Target, lasting: Micros, slow: impl FnOnce(&mut Process)) {
        let until = self.now + lasting;
        if let Some(process) = self.target_process(target) {
            slow(process);
            process.slow_until = process.slow_until.max(until);
        }
        self.schedule_after(lasting, Event::EndFault(number));
    }

    fn fill_disk(&mut self, number: usize, target: Target, lasting: Micros) {
        let until = self.now + lasting;
        if let Some(process) = self.target_process(target).filter(|process| process.running.is_some()) {
            process.disk.set_full(true);
            process.full_until = process.full_until.max(until);
            process.down_until = process.down_until.max(until);
        }
        self.schedule_after(lasting, Event::EndFault(number));
    }

    /// Asks the leader or any other node to transfer leadership. If `is_lost`, the network loses the message to the
    /// target.
    fn transfer(&mut self, to: Target, is_lost: bool) {
        self.transfers_to_lose += u32::from(is_lost);
        let to = self.resolve_target(to);
        let leader = self.leader();
        let anyone = self.processes.values().find(|process| process.running.is_some()).map(|process| process.id);
        let requester = if self.random().bool() { leader } else { anyone };
        if let Some(requester) = requester.or(leader) {
            self.send_input(requester, Input::TransferLeader(to));
        }
    }

    /// Ends a fault whose time is over. An effect stays if a later fault of the same kind has extended it.
    pub(crate) fn end_fault(&mut self, number: usize, fault: &Fault) {
        match fault {
            Fault::Cut { .. } | Fault::BadNetwork { .. } => self.network.restore(number),
            Fault::IsolateLeaders { .. }
                if self
                    .isolation
                    .as_ref()
                    .is_none_or(|isolation| isolation.number != number || isolation.until <= self.now) =>
            {
                self.network.restore(number);
            }
            Fault::SlowDisk { .. } | Fault::SlowMachine { .. } => {
                for process in self.processes.values_mut().filter(|process| process.slow_until <= self.now) {
                    process.disk_delay_max = DISK_DELAY;
                    process.machine_delay_max = MACHINE_DELAY;
                }
            }
            Fault::FillDisk { .. } => {
                for process in self.processes.values_mut().filter(|process| process.full_until <= self.now) {
                    process.disk.set_full(false);
                }
            }
            _ => {}
        }
    }

    /// The node that a target means at this moment. Node 1 stands in if there is no such node.
    fn resolve_target(&mut self, target: Target) -> NodeId {
        let leader = self.leader();
        match target {
            Target::Node(id) => id,
            Target::Leader => leader.unwrap_or(1),
            Target::Follower(which) => {
                let others: Vec<NodeId> =
                    self.judge.newest_members().all().into_iter().filter(|id| Some(*id) != leader).collect();
                let position = usize::try_from(which % others.len().max(1) as u64).unwrap_or(0);
                others.get(position).copied().unwrap_or(1)
            }
        }
    }

    /// Crashes a process that has reached `point`, if a crash is armed for that point. Returns whether it has crashed.
    pub(crate) fn crash_if_armed(&mut self, node: NodeId, point: CrashPoint) -> bool {
        let Some(position) = self.armed_crashes.iter().position(|crash| crash.point == point) else { return false };
        let ArmedCrash { loses_power, down_for, .. } = self.armed_crashes.swap_remove(position);
        self.trace.event(&[15, self.now, node, point as u64]);
        self.trace.line(self.now, || format!("n{node} CRASHES at {point:?}"));
        self.take_down(node, down_for, loses_power);
        true
    }

    /// Kills a node's process, and schedules its restart after `down_for`. With `loses_power`, its disks also lose data
    /// that was not synced. A node that has never started is not affected.
    pub(crate) fn take_down(&mut self, node: NodeId, down_for: Micros, loses_power: bool) {
        let until = self.now + down_for;
        let mut rng = self.random().fork();
        let Some(process) = self.processes.get_mut(&node).filter(|process| process.incarnation > 0) else { return };
        process.stop();
        if loses_power {
            process.disk.lose_power(&mut rng);
            process.machine_disk.lose_power(&mut rng);
        }
        process.paused_until = 0;
        process.down_until = process.down_until.max(until);
        let until = process.down_until;
        self.schedule_at(until, Event::Restart(node));
    }

    /// The links that a cut breaks at this moment, as pairs of sender and receiver.
    pub(crate) fn links_cut_by(&mut self, cut: &Cut) -> BTreeSet<(NodeId, NodeId)> {
        let ids: Vec<NodeId> = self.processes.keys().copied().collect();
        let pairs = |is_cut: &dyn Fn(NodeId, NodeId) -> bool| {
            let all = ids.iter().flat_map(|from| ids.iter().map(move |to| (*from, *to)));
            all.filter(|(from, to)| is_cut(*from, *to)).collect()
        };
        match *cut {
            Cut::Isolate(target) => {
                let node = self.resolve_target(target);
                pairs(&|from, to| from == node || to == node)
            }
            Cut::Split(bits) => pairs(&|from, to| (bits >> from) & 1 != (bits >> to) & 1),
            Cut::OneWay(target, inbound) => {
                let node = self.resolve_target(target);
                pairs(&|from, to| if inbound { to == node } else { from == node })
            }
            Cut::Bridge(target) => {
                let bridge = self.resolve_target(target);
                pairs(&|from, to| from != bridge && to != bridge && from % 2 != to % 2)
            }
            Cut::NewMembers => {
                let leader = self.leader();
                let last_first_voter = self.settings.voters;
                let is_with_leader = |id: NodeId| id > last_first_voter || Some(id) == leader;
                pairs(&|from, to| is_with_leader(from) != is_with_leader(to))
            }
            Cut::Link(target, to) => {
                let node = self.resolve_target(target);
                pairs(&|from, other| from == node && other == to)
            }
        }
    }

    /// Flips a bit on one disk, if the group can work without this node.
    fn flip_bit(&mut self, target: Target) {
        let node = self.resolve_target(target);
        let members = self.judge.newest_members();
        let is_undamaged = |id: NodeId| id != node && !self.processes[&id].has_flipped_bit;
        let is_dispensable = members.is_quorum(is_undamaged) && members.voters.len() >= 3 && !members.is_joint();
        let mut rng = self.random().fork();
        let Some(process) = self.processes.get_mut(&node).filter(|process| is_dispensable && process.incarnation > 0)
        else {
            return;
        };
        if process.disk.flip_bit(&mut rng) {
            process.has_flipped_bit = true;
            // The process finds the damage when it restarts.
            let loses_power = false;
            self.take_down(node, 100_000, loses_power);
        }
    }

    /// Cuts links permanently, in a way that a group with pre-vote and check-quorum must tolerate: one node receives
    /// nothing, or all its messages are lost, or two nodes are not connected to each other.
    pub(crate) fn leave_permanent_cut(&mut self) {
        if !self.settings.permanent_cut || self.settings.voters < 3 {
            return;
        }
        let target = if self.random().bool() { Target::Leader } else { Target::Follower(self.settings.seed) };
        let cut = match self.random().u8(..3) {
            0 => Cut::OneWay(target, true),
            1 => Cut::OneWay(target, false),
            _ => Cut::Bridge(target),
        };
        // In a group of more than three nodes, a bridge may leave no leader with a majority.
        let cut =
            if self.settings.voters > 3 && matches!(cut, Cut::Bridge(_)) { Cut::OneWay(target, true) } else { cut };
        self.trace.line(self.now, || format!("permanent cut: {cut:?}"));
        let links = self.links_cut_by(&cut);
        self.network.cut(usize::MAX, links);
        self.permanently_cut = true;
    }

    /// Loses a node permanently, if the group can work without it. The operator removes it later.
    pub(crate) fn lose_node(&mut self) {
        let members = self.judge.newest_members().clone();
        if !self.settings.loss || self.permanently_cut || members.voters.len() < 3 || members.is_joint() {
            return;
        }
        let node = self.resolve_target(Target::Follower(self.settings.seed));
        let is_other_healthy_node = |id: NodeId| id != node && !self.processes[&id].has_flipped_bit;
        if !members.all().contains(&node) || !members.is_quorum(is_other_healthy_node) {
            return;
        }
        self.trace.line(self.now, || format!("n{node} is lost permanently"));
        let down_for = 0;
        let loses_power = true;
        self.take_down(node, down_for, loses_power);
        self.lost_node = Some(node);
    }

    /// Gives a job to the machine stage of a node, if its process runs.
    fn queue_machine_job(&mut self, target: Target, job: MachineJob) {
        let node = self.resolve_target(target);
        if let Some(running) = self.processes.get_mut(&node).and_then(|process| process.running.as_mut()) {
            running.jobs.push_back(job);
            self.start_machine(node);
        }
    }

    /// Activates another module for a short time, then the first one again.
    fn swap_module(&mut self) {
        if self.settings.machine != MachineKind::Wasm || self.has_swapped_modules {
            return;
        }
        self.has_swapped_modules = true;
        let mut steps = upload(self.modules.other, 64 << 10);
        steps.push(activate(self.modules.other));
        let no_delay = 0;
        self.add_operator_steps(no_delay, steps);
        self.add_operator_steps(300_000, vec![activate(self.modules.store)]);
    }

    /// Lets the operator propose a membership change to the leader, and starts the node that joins. Does nothing if
    /// there is no leader, or if no node fits the change.
    fn change_members(&mut self, change: MembershipChange) -> Result<(), Violation> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some(running) = self.processes.get(&leader).and_then(|process| process.running.as_ref()) else {
            return Ok(());
        };
        let conf_state = running.node.raft().conf_state();
        let non_member = self.processes.keys().copied().find(|id| {
            let lists =
                [&conf_state.voters, &conf_state.learners, &conf_state.voters_outgoing, &conf_state.learners_next];
            !lists.iter().any(|list| list.contains(id)) && !self.processes[id].has_flipped_bit
        });
        let single = |kind, node| ConfChangeSingle { kind, node };
        let single_change = |kind, node| ConfChangeV2 { changes: vec![single(kind, node)], ..ConfChangeV2::default() };
        use ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
        // While a node has a damaged log, the group needs all others.
        let shrinks =
            matches!(change, MembershipChange::Remove(_) | MembershipChange::Demote(_) | MembershipChange::Replace(..));
        if shrinks && (conf_state.voters.len() < 2 || self.processes.values().any(|process| process.has_flipped_bit)) {
            return Ok(());
        }
        let voter =
            |world: &mut World, target| Some(world.resolve_target(target)).filter(|id| conf_state.voters.contains(id));
        let (change, joining_node) = match change {
            MembershipChange::AddLearner => match non_member {
                Some(id) => (single_change(AddLearnerNode, id), Some(id)),
                None => return Ok(()),
            },
            MembershipChange::AddVoter => match non_member {
                Some(id) => (single_change(AddNode, id), Some(id)),
                None => return Ok(()),
            },
            MembershipChange::Promote => match conf_state.learners.first() {
                Some(id) => (single_change(AddNode, *id), None),
                None => return Ok(()),
            },
            MembershipChange::Remove(target) => match voter(self, target) {
                Some(id) => (single_change(RemoveNode, id), None),
                None => return Ok(()),
            },
            MembershipChange::Demote(target) => match voter(self, target) {
                Some(id) => (single_change(AddLearnerNode, id), None),
                None => return Ok(()),
            },
            MembershipChange::Replace(target, leave) => match (voter(self, target), non_member) {
                (Some(removed_node), Some(added_node)) => {
                    let transition = match leave {
                        LeaveMode::Auto => ConfChangeTransition::Auto,
                        LeaveMode::Implicit => ConfChangeTransition::Implicit,
                        LeaveMode::Explicit => ConfChangeTransition::Explicit,
                    };
                    let changes = vec![single(AddNode, added_node), single(RemoveNode, removed_node)];
                    (ConfChangeV2 { transition, changes, ..ConfChangeV2::default() }, Some(added_node))
                }
                _ => return Ok(()),
            },
            MembershipChange::Leave => (ConfChangeV2::default(), None),
        };
        self.propose_change(leader, change);
        match joining_node {
            Some(id) => self.restart(id),
            None => Ok(()),
        }
    }

    fn propose_change(&mut self, leader: NodeId, change: ConfChangeV2) {
        if let Some(responder) = self.detached_waiter(leader) {
            self.send_input(leader, Input::ChangeMembers { change, responder });
        }
    }

    /// Does what an operator must do, because no node does it automatically: leaves a joint configuration that must be
    /// left explicitly, removes a node that is lost, and replaces a leader that was removed and keeps leading.
    pub(crate) fn finish_operations(&mut self) {
        let Some(leader) = self.leader() else { return };
        let Some(running) = &self.processes[&leader].running else { return };
        let conf = running.node.raft().conf_state();
        if !conf.voters_outgoing.is_empty() && !conf.auto_leave {
            self.propose_change(leader, ConfChangeV2::default());
        }
        if let Some(lost) = self.lost_node.filter(|lost| conf.voters.contains(lost) || conf.learners.contains(lost)) {
            // First compact away the entries that the lost node lacks, so that the leader waits for it with a snapshot.
            self.queue_machine_job(Target::Leader, MachineJob::Snapshot { compact_behind: 0 });
            if self.now > self.settings.faults_for + REMOVED_AFTER {
                let removal = ConfChangeSingle { kind: ConfChangeKind::RemoveNode, node: lost };
                self.propose_change(leader, ConfChangeV2 { changes: vec![removal], ..ConfChangeV2::default() });
            }
        }
        let is_removed_leader = !self.settings.step_down_on_removal && !conf.voters.contains(&leader);
        if is_removed_leader && conf.voters_outgoing.is_empty() {
            let position = self.random().usize(..conf.voters.len());
            self.send_input(leader, Input::TransferLeader(conf.voters[position]));
        }
    }
}
