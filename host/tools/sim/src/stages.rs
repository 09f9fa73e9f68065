//! The stages of a process: the turn, the log's write and sync, and the machine's work, when each is due. Also sends
//! the messages of a turn.

use std::time::Duration;

use bytes::Bytes;
use telegraft_machine::decode_snapshot_info;
use telegraft_node::{DueWork, Input, Write};
use telegraft_ports::{WaitReason, chain};
use telegraft_raft::{
    Entry, Message, MessageKind, NodeId, Role, Snapshot, Storage as _,
    defects::{self, Defect},
};

use crate::{
    clients::outcome_hash,
    counts::RareEvent,
    fetches,
    judge::{Violation, unexpected_fault, violation},
    plan::CrashPoint,
    process::MachineJob,
    world::{Event, World},
};

impl World {
    /// Lets a node take a turn, runs the checkers on the result, sends the node's messages, and starts its log stage
    /// and its machine stage on the new work.
    pub(crate) fn turn(&mut self, node: NodeId) -> Result<(), Violation> {
        let clock = Duration::from_micros(self.now * self.settings.node(node).clock_ppm / 1_000_000);
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let Some(running) = &mut process.running else { return Ok(()) };
        let before = running.last_observation;
        let output = match running.turn(clock) {
            Ok(output) => output,
            Err(fault) => return violation('P', format!("node {node} stopped: {fault}")),
        };
        for write in &output.writes {
            self.judge.check_written_entries(process, &write.entries)?;
        }
        let disks = &self.disks;
        let commit_before = self.judge.commit_index();
        self.judge.check_turn(process, |id, index, term| disks.get(&id).is_some_and(|disk| disk.holds(index, term)))?;
        if self.judge.commit_index() > commit_before {
            self.judge.check_commit_cannot_be_lost(disks)?;
        }
        self.judge.check_quorums_overlap(process, output.writes.iter().flat_map(|write| &write.entries))?;
        let Some(running) = &mut process.running else { return Ok(()) };
        let now = running.last_observation;
        if now != before {
            self.trace.event(&[2, self.now, node, now.term, now.commit, now.applied, now.last_index, now.role as u64]);
            self.trace.line(self.now, || {
                format!(
                    "n{node} {:?} term {} vote {} leader {} last {} commit {} applied {}",
                    now.role, now.term, now.vote, now.leader, now.last_index, now.commit, now.applied
                )
            });
        }
        running.writes.extend(output.writes);
        running.jobs.extend(output.jobs);
        // The core needs a snapshot for a follower: let the machine make one.
        if process.disk.take_snapshot_request() {
            running.request_snapshot();
        }
        for message in output.messages {
            self.judge.check_sent_message(&message)?;
            self.send(message);
        }
        let is_newly_elected = now.role == Role::Leader && (before.role, before.term) != (now.role, now.term);
        if is_newly_elected {
            self.isolate_elected(node);
        }
        if (is_newly_elected && self.crash_if_armed(node, CrashPoint::Leads))
            || self.crash_if_armed(node, CrashPoint::Sent)
        {
            return Ok(());
        }
        self.start_log(node)?;
        self.start_machine(node);
        self.send_responses(node)
    }

    /// Passes a node's message to the network, and schedules the delivery of each copy that is not lost.
    pub(crate) fn send(&mut self, message: Message) {
        let from = message.from;
        let to = message.to;
        let mut copies = self.network.send(from, to);
        if message.kind == MessageKind::TimeoutNow && self.transfers_to_lose > 0 {
            self.transfers_to_lose -= 1;
            copies.clear();
        }
        let is_snapshot = message.kind == MessageKind::Snapshot;
        self.trace.event(&[
            3,
            self.now,
            from,
            to,
            u64::from(message.kind.to_wire()),
            message.term,
            message.index,
            copies.len() as u64,
            message.commit,
            u64::from(message.reject),
            message.entries.len() as u64,
        ]);
        self.trace.line(self.now, || {
            format!("n{from} -> n{to} {}{}", describe_message(&message), if copies.is_empty() { " LOST" } else { "" })
        });
        if is_snapshot {
            let incarnation = self.processes.get(&from).map_or(0, |process| process.incarnation);
            // The report of the loss may be lost too. Then the core finds out on its own.
            if self.rng.u8(..4) > 0 {
                let arrived =
                    !copies.is_empty() && self.processes.get(&to).is_some_and(|process| process.running.is_some());
                self.schedule_after(60_000, Event::SnapshotSent { node: from, incarnation, to, arrived });
            }
        }
        let mut copies = copies.into_iter().peekable();
        while let Some(delay) = copies.next() {
            let delay = if is_snapshot { delay * 10 } else { delay };
            if copies.peek().is_some() {
                self.schedule_after(delay, Event::Deliver(Box::new(message.clone())));
            } else {
                self.schedule_after(delay, Event::Deliver(Box::new(message)));
                break;
            }
        }
    }

    /// Delivers a message that arrives at a node. If the node is down, the sender sometimes learns of that.
    pub(crate) fn deliver(&mut self, message: Message) -> Result<(), Violation> {
        let from = message.from;
        let to = message.to;
        // If the link was cut meanwhile, the message is lost.
        if !self.network.carries(from, to) {
            return Ok(());
        }
        self.trace.event(&[4, self.now, from, to, u64::from(message.kind.to_wire()), message.term, message.index]);
        let is_running = self.processes.get(&to).is_some_and(|process| process.running.is_some());
        if is_running
            && let Some(info) = message.snapshot.as_ref().and_then(|snapshot| decode_snapshot_info(&snapshot.data))
        {
            // The node gets the message when the files have arrived.
            return self.begin_fetch(to, from, info, Some(message));
        }
        if is_running {
            self.send_input(to, Input::Peer(message));
        } else if self.rng.u8(..10) == 0 {
            self.send_input(from, Input::Unreachable(to));
        }
        Ok(())
    }

    /// Starts the log stage on the waiting writes, if it is idle.
    pub(crate) fn start_log(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let Some(running) = &mut process.running else { return Ok(()) };
        if running.writes_in_progress > 0 || running.writes.is_empty() {
            return Ok(());
        }
        let count = self.rng.usize(1..=running.writes.len());
        let batch: Vec<_> = running.writes.drain(..count).collect();
        running.writes_in_progress = count;
        let incarnation = process.incarnation;
        let delay = process.sync_delay + self.rng.u64(100..=process.disk_delay_max);
        match process.disk.write(&batch) {
            Ok(()) => {
                self.schedule_after(delay, Event::LogDone(node, incarnation));
                self.crash_if_armed(node, CrashPoint::Written);
            }
            Err(fault) => self.stop_after_disk_fault(node, &chain(&fault)),
        }
        Ok(())
    }

    /// Ends the log stage's work on a batch: syncs it, and reports it to the node. An injected failure of the sync
    /// stops the process, and any other failure is a violation.
    pub(crate) fn finish_log_write(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let is_failure_injected = process.disk.will_fail();
        match process.disk.sync() {
            Ok(()) => {
                let Some(running) = &mut process.running else { return Ok(()) };
                let count = std::mem::take(&mut running.writes_in_progress);
                if self.crash_if_armed(node, CrashPoint::Synced) {
                    return Ok(());
                }
                self.trace.event(&[5, self.now, node, count as u64]);
                self.send_input(node, Input::Persisted { count });
                self.start_log(node)
            }
            Err(fault) if is_failure_injected => {
                self.stop_after_disk_fault(node, &chain(&fault));
                Ok(())
            }
            Err(fault) => Err(unexpected_fault(node, &fault)),
        }
    }

    /// Stops a process because of a disk fault, as a host does.
    pub(crate) fn stop_after_disk_fault(&mut self, node: NodeId, reason: &str) {
        self.trace.event(&[6, self.now, node]);
        self.trace.line(self.now, || format!("n{node} HALTS: {reason}"));
        let Some(process) = self.processes.get_mut(&node) else { return };
        process.stop();
        let restart_at = process.down_until.max(self.now + 100_000);
        self.schedule_at(restart_at, Event::Restart(node));
    }

    /// Starts the machine stage on its next job, if it is idle.
    pub(crate) fn start_machine(&mut self, node: NodeId) {
        let Some(process) = self.processes.get_mut(&node) else { return };
        let Some(running) = &mut process.running else { return };
        if running.machine_busy || running.is_quarantined {
            return;
        }
        let Some(job) = running.next_job() else { return };
        running.machine_busy = true;
        let incarnation = process.incarnation;
        let mut delay = self.rng.u64(50..=process.machine_delay_max);
        if matches!(job, MachineJob::Restore(_)) && self.rng.u8(..3) == 0 {
            // Restoring a large state takes longer than an election.
            delay += self.rng.u64(..1_200_000);
        }
        self.schedule_after(delay, Event::MachineDone(node, incarnation, Box::new(job)));
    }

    pub(crate) fn tick_machine(&mut self, node: NodeId) -> Result<(), Violation> {
        let running = self.processes.get_mut(&node).and_then(|process| process.running.as_mut());
        running.map_or(Ok(()), |running| running.tick_machine().map_err(|fault| unexpected_fault(node, &fault)))
    }

    /// Carries out a job of the machine stage, whose simulated duration has passed, and starts the next one.
    pub(crate) fn finish_machine_job(&mut self, node: NodeId, job: MachineJob) -> Result<(), Violation> {
        let Some(running) = self.running(node).filter(|running| !running.is_quarantined) else { return Ok(()) };
        running.machine_busy = false;
        let crashed = match job {
            MachineJob::Apply(entries) => match self.pass_through_backlog(node, entries)? {
                entries if entries.is_empty() => false,
                entries => self.apply_and_report(node, entries)?,
            },
            MachineJob::Restore(snapshot) => self.restore_and_report(node, &snapshot)?,
            MachineJob::Snapshot { compact_behind } => {
                self.snapshot_and_compact(node, compact_behind)?;
                false
            }
            MachineJob::MakeDurable => {
                self.make_machine_durable(node)?;
                false
            }
        };
        if !crashed {
            self.start_machine(node);
        }
        Ok(())
    }

    /// Passes newly committed entries through the machine's backlog, and returns those to apply now. If another host's
    /// state has arrived, the machine is restored from it first, and the entries that it covers are reported as
    /// applied.
    fn pass_through_backlog(&mut self, node: NodeId, entries: Vec<Entry>) -> Result<Vec<Entry>, Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(Vec::new()) };
        let Some(running) = &mut process.running else { return Ok(Vec::new()) };
        let DueWork { state, skipped, entries } =
            running.backlog.take_due_work(entries, process.disk.first_index(), running.machine.applied_index());
        if let Some(state) = state {
            let is_engine = running.machine.waits_for().map_or(self.upgrade.is_some(), |wait| wait.is_engine());
            self.restore_machine(node, &state)?;
            self.record_rare_event(
                node,
                if is_engine { RareEvent::StateOfOtherEngine } else { RareEvent::RebuiltFromPeer },
            );
        }
        if !skipped.is_empty() {
            self.send_input(node, Input::Applied(skipped));
        }
        Ok(entries)
    }

    /// Applies entries, runs the checkers on their outcomes, and reports them to the node. Returns whether the process
    /// crashed before the report.
    fn apply_and_report(&mut self, node: NodeId, entries: Vec<Entry>) -> Result<bool, Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(false) };
        let Some(running) = &mut process.running else { return Ok(false) };
        let applied_before = running.machine.applied_index();
        let applied = running.apply(entries).map_err(|fault| unexpected_fault(node, &fault))?;
        let proposals = running.machine.take_proposals();
        let effects = running.machine.effect_digest();
        let is_idle = running.machine.applied_index() == running.node.raft().last_index();
        self.judge.check_applied_entries(node, &applied, applied_before)?;
        if self.upgrade.is_some() {
            for entry in applied.iter().filter(|entry| entry.index > applied_before) {
                self.judge.check_engine(node, entry.index, &process.engine)?;
            }
        }
        if running.machine.halted().is_some() {
            let wait = running.machine.waits_for();
            let at = running.machine.applied_index();
            self.trace.line(self.now, || format!("n{node} waits at {at} for {wait:?}"));
            process.abandon_callers();
        }
        if let Some((index, digest)) = effects {
            self.judge.check_effect_digest(node, index, digest)?;
        }
        let last = applied.last().map_or(0, |entry| entry.index);
        let outcomes = applied.iter().fold(0, |sum: u64, entry| sum.rotate_left(1) ^ outcome_hash(&entry.outcome));
        self.trace.event(&[7, self.now, node, last, outcomes]);
        self.notify_subscribers(node);
        if self.crash_if_armed(node, CrashPoint::Applied) {
            return Ok(true);
        }
        self.send_input(node, Input::Applied(applied));
        self.propose_for_machine(node, proposals);
        if is_idle {
            self.fire_alarms(node);
        }
        Ok(false)
    }

    /// Restores a machine from its leader's snapshot, and reports that to the node. Returns whether the process crashed
    /// before the report.
    fn restore_and_report(&mut self, node: NodeId, snapshot: &Snapshot) -> Result<bool, Violation> {
        if let Some(running) = self.running(node) {
            running.backlog.on_restored(snapshot.meta.index);
        }
        self.restore_machine(node, snapshot)?;
        if self.crash_if_armed(node, CrashPoint::Restored) {
            return Ok(true);
        }
        self.send_input(node, Input::Restored);
        if self.snapshots_when_restored
            && let Some(running) = self.running(node)
        {
            running.request_snapshot();
        }
        Ok(false)
    }

    /// Restores a node's machine from a snapshot, and compares its state with that of the other replicas.
    fn restore_machine(&mut self, node: NodeId, snapshot: &Snapshot) -> Result<(), Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let Some(running) = &mut process.running else { return Ok(()) };
        running.machine.restore(snapshot).map_err(|fault| unexpected_fault(node, &fault))?;
        process.machine_durable_index = process.machine_durable_index.max(snapshot.meta.index);
        self.trace.event(&[8, self.now, node, snapshot.meta.index]);
        self.trace.line(self.now, || format!("n{node} restored at {}", snapshot.meta.index));
        self.compare_digest(node)
    }

    /// Makes a snapshot, offers it to followers, and compacts the log up to `compact_behind` entries before it.
    fn snapshot_and_compact(&mut self, node: NodeId, compact_behind: u64) -> Result<(), Violation> {
        let keeps_files = self.keeps_files();
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let folder = if keeps_files { fetches::snapshots_of(process) } else { None };
        let Some(running) = &mut process.running else { return Ok(()) };
        // A halted machine takes no snapshots, unless it has stopped before the entry that names another engine. The
        // hosts with that engine continue from this state.
        if running.is_halted() && !matches!(running.machine.waits_for(), Some(WaitReason::Named(_))) {
            return Ok(());
        }
        let taken = match &folder {
            Some(folder) => fetches::take_snapshot(folder, running),
            None => running.machine.pack_snapshot(),
        };
        let Some(data) = taken.map_err(|fault| unexpected_fault(node, &fault))? else { return Ok(()) };
        if folder.is_some() {
            self.counts.increment(RareEvent::SnapshotWritten);
        }
        let index = running.machine.applied_index();
        let durable = if defects::active(Defect::NewestSnapshotRemoved) {
            // The machine's state must be durable before it replaces the beginning of the log. Class 25 skips that.
            index
        } else {
            running.machine.make_durable().map_err(|fault| unexpected_fault(node, &fault))?
        };
        if let Some(meta) = running.node.snapshot_meta(index) {
            self.judge.check_snapshot(node, &meta)?;
            process.disk.offer_snapshot(Snapshot { meta, data });
            let through = index.min(durable).min(running.node.raft().applied_index()).saturating_sub(compact_behind);
            // Never compact while a write is in progress, because this rewrites the file.
            if !process.disk.is_busy() && running.writes_in_progress == 0 {
                if through >= process.disk.first_index() {
                    self.counts.increment(RareEvent::Compaction);
                }
                process.disk.compact(through).map_err(|fault| unexpected_fault(node, &fault))?;
            }
            self.trace.event(&[9, self.now, node, index, through]);
            self.trace
                .line(self.now, || format!("n{node} has a snapshot at {index}, its log compacted through {through}"));
        }
        if !defects::active(Defect::NewestSnapshotRemoved) {
            process.machine_durable_index = process.machine_durable_index.max(durable);
        }
        self.compare_digest(node)
    }

    /// Makes a machine's applied state durable, and records its index for the checkers.
    pub(crate) fn make_machine_durable(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(process) = self.processes.get_mut(&node) else { return Ok(()) };
        let Some(running) = &mut process.running else { return Ok(()) };
        let durable = running.machine.make_durable().map_err(|fault| unexpected_fault(node, &fault))?;
        process.machine_durable_index = process.machine_durable_index.max(durable);
        self.trace.event(&[10, self.now, node, durable]);
        Ok(())
    }

    /// Proposes what a machine requested. Only the leader accepts proposals, and their results are dropped.
    pub(crate) fn propose(&mut self, node: NodeId, proposals: Vec<Bytes>) {
        for data in proposals {
            if let Some(responder) = self.detached_waiter(node) {
                self.send_input(node, Input::Write(Write { data, responder }));
            }
        }
    }

    /// Compares the state digest of a node's machine with those that other replicas had at the same index.
    pub(crate) fn compare_digest(&mut self, node: NodeId) -> Result<(), Violation> {
        let Some(running) = self.processes.get_mut(&node).and_then(|process| process.running.as_mut()) else {
            return Ok(());
        };
        match running.machine.state_digest() {
            Ok((index, digest)) => self.judge.check_state_digest(node, index, digest),
            Err(fault) => Err(unexpected_fault(node, &fault)),
        }
    }
}

/// A Raft message in one line, for the trace. Empty fields are left out, and positions are written as `index/term`.
fn describe_message(message: &Message) -> String {
    let Message { kind, term, log_term, index, entries, commit, reject, .. } = message;
    let mut text = format!("{kind:?} term {term}");
    if *index > 0 || *log_term > 0 {
        text += &format!(" at {index}/{log_term}");
    }
    if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
        text += &format!(" entries {}..={}", first.index, last.index);
    }
    if *commit > 0 {
        text += &format!(" commit {commit}");
    }
    if let Some(snapshot) = &message.snapshot {
        text += &format!(" snapshot {}/{}", snapshot.meta.index, snapshot.meta.term);
    }
    if *reject { text + " REJECTED" } else { text }
}
