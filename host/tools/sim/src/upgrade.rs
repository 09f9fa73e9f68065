//! Two engines: an operator who upgrades one host after the other, and what hosts do from time to time for a machine
//! that waits. The decisions are the hosts' own (`telegraft_node::engines`). The operator follows
//! `docs/operating/upgrade.md`.

use std::cmp::Reverse;

use prost::Message as _;
use telegraft_machine::engine_name;
use telegraft_node::{
    Input,
    engines::{self, ReplicaEngineState},
};
use telegraft_ports::WaitReason;
use telegraft_proto::internal::{Command, SetEngine, command::Body};
use telegraft_raft::{NodeId, Role, Storage as _};

use crate::{
    counts::RareEvent,
    fetches::offered_files,
    judge::Violation,
    process::{Process, RunningProcess},
    settings::Micros,
    world::{Event, World},
};

/// Interval at which hosts look at their machines, and the operator at the hosts.
const UPKEEP_INTERVAL: Micros = 100_000;
/// A leader proposes an engine, or passes leadership on, at one in so many of these times.
const ACTS_ONE_IN: u8 = 4;
/// Time without progress after which the operator starts a host with its old version again.
const STALLED_AFTER: Micros = 3_000_000;
/// Minimum time for which such a host keeps its old version.
const DOWNGRADE_DURATION: Micros = 2_000_000;

/// The engine of the next version, which has the next settings number.
fn next_engine() -> String {
    let name = engine_name().trim_end_matches(|c: char| c.is_ascii_digit());
    let settings: u32 = engine_name()[name.len()..].parse().unwrap_or(0);
    format!("{name}{}", settings + 1)
}

/// Calls `decide` with the state of a node's replica, as the decisions about engines need it. `None` if no process
/// runs, or if its machine has no engine.
fn with_engine_state<T>(process: &Process, decide: impl FnOnce(&ReplicaEngineState<'_>) -> T) -> Option<T> {
    let running = process.running.as_ref()?;
    let active = running.machine.reader()?.active();
    Some(decide(&ReplicaEngineState {
        active: active.as_ref().map(|active| (&*active.record.engine, active.record.activated_index)),
        is_halted: running.is_halted(),
        waits_for: if running.is_quarantined { None } else { running.machine.waits_for() },
        applied: running.machine.applied_index(),
        first_index: process.disk.first_index(),
        commit: running.node.raft().commit_index(),
        last_index: running.node.raft().last_index(),
    }))
}

/// The running process of a node, unless it is paused at `now`.
fn unpaused(process: &Process, now: Micros) -> Option<&RunningProcess> {
    if process.paused_until <= now { process.running.as_ref() } else { None }
}

impl World {
    /// Lets each host look at its machine, and the operator take the next step.
    pub(crate) fn upkeep(&mut self) -> Result<(), Violation> {
        for node in self.judge.newest_members().all() {
            let process = &self.processes[&node];
            let Some(running) = unpaused(process, self.now) else { continue };
            let leads = running.node.raft().role() == Role::Leader;
            if running.fetch.is_none() && with_engine_state(process, |replica| replica.seeks_state()) == Some(true) {
                self.seek_state(node)?;
            }
            if leads && self.rng.u8(..ACTS_ONE_IN) == 0 && !self.maybe_propose_engine(node) {
                self.transfer_leadership_if_halted(node);
            }
        }
        self.schedule_after(UPKEEP_INTERVAL, Event::Upkeep);
        self.continue_upgrade()
    }

    /// Asks the other hosts for a state with which a node's machine can continue, and fetches the first one. A host
    /// that could have such a state, but offers no recent snapshot, is asked to take one.
    fn seek_state(&mut self, node: NodeId) -> Result<(), Violation> {
        for other in self.judge.newest_members().all() {
            let own = &self.processes[&node];
            let process = &self.processes[&other];
            let oldest = with_engine_state(process, |replica| replica.oldest_state_for(&own.engine)).flatten();
            let Some(oldest) = oldest else { continue };
            if other == node || !self.is_reachable_from(other, node) {
                continue;
            }
            match offered_files(process).filter(|info| info.index >= oldest && info.index + 1 >= own.disk.first_index())
            {
                Some(info) if with_engine_state(own, |replica| replica.can_use(info.index)) == Some(true) => {
                    let no_message = None;
                    return self.begin_fetch(node, other, info, no_message);
                }
                Some(_) => {}
                None => {
                    if let Some(running) = self.running(other) {
                        running.request_snapshot();
                    }
                    self.start_machine(other);
                }
            }
        }
        Ok(())
    }

    /// The engines of the voters, as a node knows them: `None` for each voter that it cannot reach.
    fn engines_seen_by(&self, node: NodeId) -> Vec<Option<&str>> {
        let engine = |voter: &NodeId| {
            (*voter == node || self.is_reachable_from(*voter, node)).then(|| &*self.processes[voter].engine)
        };
        self.judge.newest_members().voters.iter().map(engine).collect()
    }

    /// Lets a leader propose the engine of most voters, if it is time. Returns whether it does. Unlike a host, it does
    /// not hold writes back meanwhile: the next leader would not either.
    fn maybe_propose_engine(&mut self, node: NodeId) -> bool {
        let Some(engine) = engines::find_majority_engine(&self.engines_seen_by(node)).map(|most| (*most).to_owned())
        else {
            return false;
        };
        if with_engine_state(&self.processes[&node], |replica| replica.should_propose_engine(&engine)) != Some(true) {
            return false;
        }
        self.trace.line(self.now, || format!("n{node} proposes the engine [{engine}]"));
        let mut command = Command { body: Some(Body::SetEngine(SetEngine { engine })), ..Command::default() };
        self.stamp(node, &mut command);
        self.propose(node, vec![command.encode_to_vec().into()]);
        true
    }

    /// Lets a leader whose machine is halted pass leadership to a voter whose machine runs, or to one that can propose
    /// its engine.
    fn transfer_leadership_if_halted(&mut self, node: NodeId) {
        let reachable_process = |id: NodeId| {
            if id == node || self.is_reachable_from(id, node) { self.processes[&id].running.as_ref() } else { None }
        };
        let awaits_entry = |running: &RunningProcess| {
            !running.is_quarantined && running.machine.waits_for() == Some(WaitReason::Entry)
        };
        let Some(own) = reachable_process(node).filter(|own| own.is_halted()) else { return };
        let voters = self.judge.newest_members().voters.iter().filter_map(|id| Some((*id, reachable_process(*id)?)));
        // Machines that run come first, and among them the one that has applied most.
        let mut candidates: Vec<_> = voters
            .filter(|(_, voter)| !voter.is_halted() || (awaits_entry(voter) && !awaits_entry(own)))
            .map(|(id, voter)| (voter.is_halted(), Reverse(voter.machine.applied_index()), id))
            .collect();
        candidates.sort_unstable();
        // A host tries the next candidate if a transfer does not succeed. A random choice stands in for that.
        let choice = if self.rng.u8(..3) == 0 { self.rng.usize(..candidates.len().max(1)) } else { 0 };
        if let Some((_, _, to)) = candidates.get(choice) {
            self.send_input(node, Input::TransferLeader(*to));
        }
    }

    /// Upgrades the next host when the one before it is ready. If the machine is stuck, returns a voter to its old
    /// version.
    fn continue_upgrade(&mut self) -> Result<(), Violation> {
        let Some(upgrade) = &self.upgrade else { return Ok(()) };
        let members = self.judge.newest_members().all();
        let running = |id: &NodeId| unpaused(&self.processes[id], self.now);
        let is_stalled = self.now > upgrade.stepped_at.max(self.settings.faults_for) + STALLED_AFTER
            && members.iter().filter_map(running).any(RunningProcess::is_halted);
        if upgrade.is_hasty {
            // A hasty operator restarts all hosts at once, as soon as some log has an entry that no machine has
            // applied.
            let applied = members.iter().filter_map(running).map(|replica| replica.machine.applied_index()).max();
            if !self.healed && members.iter().all(|id| Some(self.processes[id].disk.last_index()) <= applied) {
                return Ok(());
            }
            let all: Vec<NodeId> = members.iter().copied().filter(|id| running(id).is_some()).collect();
            let is_new = true;
            return all.into_iter().try_for_each(|id| self.restart_with_version(id, is_new));
        }
        if is_stalled {
            // The voter must be able to lead, and to apply the log without a snapshot from a halted leader. So it is
            // the upgraded one with the longest log, and the shuffle breaks ties.
            let mut voters: Vec<NodeId> = self.judge.newest_members().voters.iter().copied().collect();
            self.rng.shuffle(&mut voters);
            voters.retain(|id| upgrade.upgraded_hosts.contains(id));
            if let Some(voter) = voters.into_iter().max_by_key(|id| self.processes[id].disk.last_index()) {
                let is_new = false;
                return self.restart_with_version(voter, is_new);
            }
        }
        // An upgraded host is ready if its machine runs, or if the machine cannot move to its engine yet anyway.
        let is_ready = |id: &NodeId| {
            let moves_here = || engines::is_move_due(&self.engines_seen_by(*id), &self.processes[id].engine);
            running(id).is_some_and(|replica| !replica.is_halted() || !moves_here())
        };
        // A planned stop waits for the writes that are under way.
        let can_stop = |replica: &RunningProcess| {
            replica.is_halted() || replica.machine.applied_index() == replica.node.raft().last_index()
        };
        if self.now < upgrade.pause_until || !upgrade.upgraded_hosts.last().is_none_or(is_ready) {
            return Ok(());
        }
        let remaining: Vec<NodeId> =
            members.iter().copied().filter(|id| !upgrade.upgraded_hosts.contains(id)).collect();
        let next = remaining.get((self.settings.seed as usize / 4) % remaining.len().max(1));
        match next.filter(|id| running(id).is_some_and(can_stop)) {
            Some(next) => self.restart_with_version(*next, /* is_new */ true),
            None => Ok(()),
        }
    }

    /// Stops a host as planned, and starts it with the new version or the old one.
    fn restart_with_version(&mut self, node: NodeId, is_new: bool) -> Result<(), Violation> {
        self.make_machine_durable(node)?;
        let down_for = self.rng.u64(10_000..400_000);
        let loses_power = false;
        self.take_down(node, down_for, loses_power);
        let (Some(process), Some(upgrade)) = (self.processes.get_mut(&node), &mut self.upgrade) else { return Ok(()) };
        process.engine = if is_new { next_engine() } else { engine_name().to_owned() };
        process.machine_disk.set_engine(&process.engine);
        upgrade.upgraded_hosts.retain(|id| *id != node);
        if is_new {
            upgrade.upgraded_hosts.push(node);
        }
        upgrade.stepped_at = self.now;
        upgrade.is_hasty = false;
        upgrade.pause_until = self.now + down_for + if is_new { self.rng.u64(..600_000) } else { DOWNGRADE_DURATION };
        self.record_rare_event(node, if is_new { RareEvent::HostUpgraded } else { RareEvent::HostDowngraded });
        Ok(())
    }

    /// Describes which member does not serve the machine yet, or lacks the new version; `None` if there is none.
    pub(crate) fn unmet_host_condition(&self) -> Option<String> {
        self.judge.newest_members().all().into_iter().find_map(|id| {
            let running = self.processes[&id].running.as_ref()?;
            if running.is_halted() {
                return Some(format!(
                    "the machine of node {id} is halted, and waits for {:?}",
                    running.machine.waits_for()
                ));
            }
            let lacks_upgrade = self.upgrade.as_ref().is_some_and(|upgrade| !upgrade.upgraded_hosts.contains(&id));
            lacks_upgrade.then(|| format!("node {id} cannot be upgraded"))
        })
    }
}
