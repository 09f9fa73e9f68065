//! The phases after the faults: everything heals. Within a time limit the group must recover, every client must
//! complete its operations, and all replicas must be equal.

use std::collections::BTreeSet;

use telegraft_ports::chain;
use telegraft_raft::NodeId;

use crate::{
    counts::RareEvent,
    judge::{Violation, violation},
    process::StartError,
    settings::{Micros, TICK},
    world::{Event, OPERATIONS_AFTER_HEAL, World},
};

/// Time limit for the group's recovery after the faults have ended.
const CONVERGE_WITHIN: Micros = 40_000_000;
/// Interval at which convergence is checked.
const CHECK_EVERY: Micros = 200_000;

impl World {
    /// Starts a node's process, if it is down and may run.
    pub(crate) fn restart(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let lost = self.lost_node == Some(node);
        if process.running.is_some() || process.damaged || lost || process.down_until > self.now {
            return Ok(());
        }
        match process.start(&self.settings) {
            Ok(()) => {}
            Err(StartError::Log(error)) if process.has_flipped_bit => {
                process.damaged = true;
                self.trace.line(self.now, || format!("n{node} refuses to start: {}", chain(&error)));
                self.trace.event(&[13, self.now, node]);
                return Ok(());
            }
            Err(error) => return violation('P', format!("node {node} does not start: {}", chain(&error))),
        }
        self.judge.check_start(process)?;
        let incarnation = process.incarnation;
        if process.running.as_ref().is_some_and(|running| running.is_rebuilt && !running.is_halted()) {
            self.record_rare_event(node, RareEvent::RebuiltHere);
        }
        self.trace.event(&[14, self.now, node, incarnation]);
        self.trace.line(self.now, || format!("n{node} STARTS"));
        let phase = self.rng.u64(..TICK);
        self.schedule_after(phase, Event::Tick(node, incarnation));
        if let Some(running) = self.processes.get_mut(&node).and_then(|process| process.running.as_mut()) {
            running.turn_due = true;
        }
        self.schedule_after(1, Event::Turn(node, incarnation));
        Ok(())
    }

    /// Ends all faults, starts the nodes that are down, and begins to check whether the group has recovered. In some
    /// worlds, a permanent cut or the loss of a node begins here, which the group must tolerate.
    pub(crate) fn heal(&mut self) {
        self.trace.line(self.now, || "HEAL: all faults end".to_owned());
        self.healed = true;
        self.armed_crashes.clear();
        self.network.restore_all();
        self.transfers_to_lose = 0;
        self.leave_permanent_cut();
        self.lose_node();
        let ids: Vec<NodeId> = self.processes.keys().copied().filter(|id| Some(*id) != self.lost_node).collect();
        for id in ids {
            let delay = self.rng.u64(1..200_000);
            let Some(process) = self.processes.get_mut(&id) else { continue };
            process.recover(self.now);
            // A node that has never been a member stays down.
            if process.incarnation > 0 {
                self.schedule_after(delay, Event::Restart(id));
            }
        }
        for number in 1..self.clients.len() {
            if !self.clients[number].is_busy() {
                let attempt = self.clients[number].attempt;
                self.schedule_after(CHECK_EVERY, Event::ClientWakes(number, attempt));
            }
        }
        self.schedule_after(CHECK_EVERY, Event::CheckConvergence);
    }

    /// Checks whether the group has recovered, every client has completed its operations, and all replicas are equal.
    pub(crate) fn check_convergence(&mut self) -> Result<(), Violation> {
        self.finish_operations();
        let mut missing = self.unmet_convergence_condition();
        // The group has served its clients despite the permanent cut. The replicas can become equal only without it.
        if missing.is_none() && self.permanently_cut {
            self.trace.line(self.now, || "the permanent cut is restored".to_owned());
            self.network.restore_all();
            self.permanently_cut = false;
            missing = Some("links have just been restored".to_owned());
        }
        match missing {
            None => {
                self.finished = true;
                Ok(())
            }
            Some(missing) if self.now > self.settings.faults_for + CONVERGE_WITHIN => {
                violation('V', format!("{} s after the faults ended {missing}", CONVERGE_WITHIN / 1_000_000))
            }
            Some(_) => {
                self.schedule_after(CHECK_EVERY, Event::CheckConvergence);
                Ok(())
            }
        }
    }

    /// Describes what the group has not reached yet; `None` once it has converged.
    fn unmet_convergence_condition(&self) -> Option<String> {
        let Some(leader) = self.leader() else { return Some("there is no leader".to_owned()) };
        if let Some(number) = (0..self.clients.len()).find(|number| self.clients[*number].is_busy()) {
            return Some(format!("client {number} waits for a reply"));
        }
        if let Some(number) =
            (1..self.clients.len()).find(|number| self.done_since_heal[*number] < OPERATIONS_AFTER_HEAL)
        {
            return Some(format!("client {number} completes no operations"));
        }
        if self.permanently_cut {
            return None;
        }
        let members = self.judge.newest_members();
        if let Some(lost) = self.lost_node.filter(|lost| members.all().contains(lost)) {
            return Some(format!("node {lost}, which is lost, is still a member"));
        }
        if members.is_joint() {
            return Some("the configuration is still joint".to_owned());
        }
        let commit = self.judge.commit_index();
        for id in members.all() {
            let process = &self.processes[&id];
            let Some(running) = &process.running else {
                if process.damaged {
                    continue;
                }
                return Some(format!("node {id} does not run"));
            };
            let raft = running.node.raft();
            let applied = running.machine.applied_index();
            if (raft.last_index(), raft.commit_index(), applied) != (commit, commit, commit) {
                let last = raft.last_index();
                let own_commit = raft.commit_index();
                return Some(format!(
                    "node {id} has {last} entries, {own_commit} committed, {applied} applied, of {commit}; n{leader} leads"
                ));
            }
            let voters: BTreeSet<_> = raft.conf_state().voters.into_iter().collect();
            if voters != members.voters {
                return Some(format!("node {id} has the voters {voters:?} instead of {:?}", members.voters));
            }
        }
        self.unmet_host_condition().or_else(|| self.unmet_live_condition())
    }
}
