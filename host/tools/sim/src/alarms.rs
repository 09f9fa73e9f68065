//! How leaders propose the entries that fire alarms and retry the results of calls, and those that machines ask for.
//! Also owns the nodes' clocks, which a driver sets forward.
//!
//! These leaders are less careful than a host's: they propose more entries than alarms are due, and in the simulator's
//! own worlds also before any is. The machine must make that harmless.

use bytes::Bytes;
use prost::Message as _;
use telegraft_machine::AlarmSummary;
use telegraft_proto::internal::{Activate, Command, FireAlarm, HandleResult, Rollback, command::Body};
use telegraft_raft::{Index, NodeId, Role};

use crate::{
    settings::{Focus, Micros},
    world::World,
};

/// Maximum number of entries that a leader proposes at once.
const ROUND_ENTRIES_MAX: u64 = 4;
/// Number of entries that a leader has not applied, above which it proposes no more in the simulator's own worlds. Some
/// of them replicate one entry at a time, and would not recover within their time limit.
const BACKLOG_MAX: u64 = 16;
/// When a leader checks an alarm that is not due, it proposes an entry all the same in one of so many cases.
const EARLY_ONE_IN: u8 = 16;

impl World {
    /// Proposes entries if a node leads, and one of its machine's alarms or kept results is due.
    pub(crate) fn fire_alarms(&mut self, node: NodeId) {
        let Some(running) = self.processes.get(&node).and_then(|process| process.running.as_ref()) else { return };
        let leads = running.node.raft().role() == Role::Leader;
        if !leads || running.is_halted() {
            return;
        }
        let Some(reader) = running.machine.reader() else { return };
        let alarms = reader.alarm_summary();
        let calls = reader.call_totals();
        let alarm_us = if self.holds_alarms { None } else { alarms.next_us };
        let alarm = alarm_us.map(|due_us| (due_us, alarms.count, Body::FireAlarm(FireAlarm {})));
        let result = calls.next_us.map(|due_us| (due_us, calls.results, Body::HandleResult(HandleResult {})));
        // Only the kind that is due first is proposed.
        let Some((due_us, count, body)) = alarm.into_iter().chain(result).min_by_key(|(due_us, ..)| *due_us) else {
            return;
        };
        let is_due = due_us <= self.clock_of(node).max(reader.time_us());
        let proposes = match self.external {
            // A driver waits for an idle group at the end, and its module may set one alarm after the other.
            Some(_) => is_due && !self.healed,
            None if running.node.raft().last_index() > running.machine.applied_index() + BACKLOG_MAX => false,
            None => is_due || self.rng.u8(..EARLY_ONE_IN) == 0,
        };
        if proposes {
            let entries = self.rng.u64(1..=count.clamp(1, ROUND_ENTRIES_MAX));
            let fire = |_| {
                let mut command = Command { body: Some(body.clone()), ..Command::default() };
                self.stamp(node, &mut command);
                command.encode_to_vec().into()
            };
            let proposals = (0..entries).map(fire).collect();
            self.propose(node, proposals);
        }
    }

    /// The alarms of the running machine that has applied most, and its index. `None` if none runs.
    pub fn alarms(&self) -> Option<(Index, AlarmSummary)> {
        let running = self.processes.values().filter_map(|process| process.running.as_ref());
        let machine = &running.max_by_key(|running| running.machine.applied_index())?.machine;
        Some((machine.applied_index(), machine.reader()?.alarm_summary()))
    }

    /// The earliest and the latest time that the nodes' clocks show, in microseconds since the Unix epoch.
    pub fn clocks(&self) -> (Micros, Micros) {
        let all = || self.processes.keys().map(|node| self.clock_of(*node));
        (all().min().unwrap_or_default(), all().max().unwrap_or_default())
    }

    /// Sets the clocks of all nodes forward. Their timeouts do not notice it.
    pub fn advance_clocks(&mut self, by: Micros) {
        self.trace.event(&[17, self.now, by]);
        self.trace.line(self.now, || format!("all clocks jump by {by} us"));
        self.clock_offset = self.clock_offset.saturating_add(by);
    }

    /// Lets the reads of a driven world see the present time of their nodes.
    pub(crate) fn set_read_clocks(&self) {
        if self.external.is_some() {
            for (node, process) in &self.processes {
                process.machine_disk.set_read_clock(self.clock_of(*node));
            }
        }
    }

    /// Proposes the entries that a node's machine has asked for. An entry that resumes the service gets the node's
    /// time, because that is what it records.
    pub(crate) fn propose_for_machine(&mut self, node: NodeId, mut proposals: Vec<Bytes>) {
        for proposal in &mut proposals {
            if let Ok(mut command) = Command::decode(proposal.clone())
                && matches!(command.body, Some(Body::ResumeService(_)))
            {
                self.stamp(node, &mut command);
                *proposal = command.encode_to_vec().into();
            }
        }
        self.propose(node, proposals);
    }

    /// Proposes what a machine has asked for in a commit after its last entry. In a driven world, no further entry may
    /// come for a long time.
    pub(crate) fn propose_after_commit(&mut self, node: NodeId) {
        if self.external.is_none() {
            return;
        }
        let Some(running) = self.processes.get_mut(&node).and_then(|process| process.running.as_mut()) else { return };
        if !running.is_halted() {
            let proposals = running.machine.take_proposals();
            self.propose_for_machine(node, proposals);
        }
    }

    /// The time that a node's clock shows, which drifts from the simulated time.
    fn clock_of(&self, node: NodeId) -> Micros {
        self.epoch() + self.now * self.settings.node(node).clock_ppm / 1_000_000
    }

    /// Gives a command the time of a node, and entropy. Where there are two engines, activations and rollbacks name
    /// that of the node.
    pub(crate) fn stamp(&mut self, node: NodeId, command: &mut Command) {
        if let Some(Body::Activate(Activate { engine, .. }) | Body::Rollback(Rollback { engine, .. })) =
            &mut command.body
            && self.focus == Some(Focus::Upgrade)
            && let Some(process) = self.processes.get(&node)
        {
            engine.clone_from(&process.engine);
        }
        command.time_us = self.clock_of(node);
        command.entropy_high = self.rng.u64(..);
        command.entropy_low = self.rng.u64(..);
    }
}
