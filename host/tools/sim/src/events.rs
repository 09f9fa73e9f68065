//! Runs a world: takes each event from the queue when it is due, and passes it to the file that handles it.

use telegraft_machine::CHANGES_PREFIX;
use telegraft_node::Input;
use telegraft_raft::NodeId;

use crate::{
    counts::RareEvent,
    judge::{Violation, violation},
    process::Process,
    settings::TICK,
    world::{Event, World},
};

/// Maximum number of events in a run. No correct world comes near it.
const EVENTS_MAX: u64 = 20_000_000;

/// The state of the process for which an event was scheduled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProcessStatus {
    /// The event can be processed now.
    Running,
    /// The event must wait until the pause ends.
    Paused,
    /// The process has ended, so its events are dropped. The node may have a newer process.
    Ended,
}

impl World {
    /// Runs the world to its end.
    ///
    /// # Errors
    /// Returns the first violation of a rule.
    pub fn run(&mut self) -> Result<(), Violation> {
        self.run_period()?;
        if let Some(second) = self.settings.second {
            self.begin_second_period(second)?;
            self.run_period()?;
            self.restore_backups()?;
        }
        if self.play_slow_election()? {
            self.run_period()?;
        }
        if self.upgrade.is_some() {
            self.counts.increment(RareEvent::EngineChanged);
        }
        if self.settings.live {
            let observed = self.live_observations()?;
            let received = observed.subscribers.iter().flat_map(|seen| &seen.received);
            let rows = received.filter(|event| event.topic.starts_with(CHANGES_PREFIX));
            rows.for_each(|_| self.counts.increment(RareEvent::RowChangeReceived));
            self.judge.checks += crate::judge::live::check_events_and_alarms(&self.judge.committed, &observed)?;
        }
        crate::judge::after::check_observations(&mut self.judge, &self.observations, self.has_swapped_modules)
    }

    /// Runs the world until it has recovered from its faults, and compares the replicas.
    fn run_period(&mut self) -> Result<(), Violation> {
        while !self.finished {
            self.step()?;
        }
        self.judge.newest_members().all().into_iter().try_for_each(|id| self.compare_digest(id))
    }

    /// Processes the next event.
    ///
    /// # Errors
    /// Returns the first violation of a rule.
    pub fn step(&mut self) -> Result<(), Violation> {
        let Some(((at, _), event)) = self.queue.pop_first() else {
            return violation('V', "there are no more events");
        };
        self.now = at;
        self.set_read_clocks();
        if self.trace.events() > EVENTS_MAX {
            return violation('V', format!("more than {EVENTS_MAX} events: something loops endlessly"));
        }
        self.process_event(event)
    }

    /// The state of the process with this incarnation on a node.
    fn process_status(&self, node: NodeId, incarnation: u64) -> ProcessStatus {
        let Some(process) = self.processes.get(&node) else { return ProcessStatus::Ended };
        if process.running.is_none() || process.incarnation != incarnation {
            ProcessStatus::Ended
        } else if process.paused_until > self.now {
            ProcessStatus::Paused
        } else {
            ProcessStatus::Running
        }
    }

    /// Handles one event that is due. An event of a process's own work is dropped if that process has ended since it
    /// was scheduled, and postponed while the process is paused. A tick also schedules the next tick.
    fn process_event(&mut self, event: Event) -> Result<(), Violation> {
        if let Event::Tick(node, incarnation)
        | Event::Turn(node, incarnation)
        | Event::LogDone(node, incarnation)
        | Event::MachineDone(node, incarnation, _)
        | Event::Fetch(node, incarnation)
        | Event::Repair(node, incarnation) = event
        {
            match self.process_status(node, incarnation) {
                ProcessStatus::Ended => return Ok(()),
                ProcessStatus::Paused => return self.postpone(node, event),
                ProcessStatus::Running => {}
            }
        }
        match event {
            Event::Tick(node, incarnation) => {
                self.detect_silent_peers(node);
                self.send_input(node, Input::Tick);
                let period = TICK * 1_000_000 / self.settings.node(node).clock_ppm;
                self.schedule_after(period, Event::Tick(node, incarnation));
                self.fire_alarms(node);
                self.tick_machine(node)?;
                self.propose_after_commit(node);
                Ok(())
            }
            Event::Turn(node, _) => self.turn(node),
            Event::LogDone(node, _) => self.finish_log_write(node),
            Event::MachineDone(node, _, job) => self.finish_machine_job(node, *job),
            Event::Fetch(node, _) => self.continue_fetch(node),
            Event::Repair(node, _) => self.repair(node),
            Event::Upkeep => self.upkeep(),
            Event::Deliver(message) => self.deliver(*message),
            Event::SnapshotSent { node, incarnation, to, arrived } => {
                if self.process_status(node, incarnation) != ProcessStatus::Ended {
                    self.send_input(node, Input::SnapshotSent { to, arrived });
                }
                Ok(())
            }
            Event::ClientWakes(client, attempt) => {
                self.wake_client(client, attempt);
                Ok(())
            }
            Event::ToNode(node, client, attempt, request) => self.handle_request(node, client, attempt, *request),
            Event::ToClient(client, attempt, reply) => {
                self.deliver_reply(client, attempt, *reply);
                Ok(())
            }
            Event::Inject(number) => self.inject_planned(number),
            Event::EndFault(number) => {
                self.end_planned(number);
                Ok(())
            }
            Event::Restart(node) => self.restart(node),
            Event::Heal => {
                self.heal();
                Ok(())
            }
            Event::CheckConvergence => self.check_convergence(),
            Event::SubscriberTurn(number) => self.subscriber_turn(number),
            Event::Timer(whose, which) => {
                self.timer_due(whose, which);
                Ok(())
            }
        }
    }

    /// Lets a host notice which others are silent.
    fn detect_silent_peers(&mut self, node: NodeId) {
        let is_heard = |(id, process): (&NodeId, &Process)| {
            let runs = process.running.is_some() && process.paused_until <= self.now;
            (*id, runs && self.network.carries(*id, node))
        };
        let others: Vec<_> = self.processes.iter().filter(|(id, _)| **id != node).map(is_heard).collect();
        if let Some(process) = self.processes.get_mut(&node) {
            others.into_iter().for_each(|(id, heard)| process.record_peer_liveness(id, heard));
        }
    }

    fn inject_planned(&mut self, number: usize) -> Result<(), Violation> {
        let Some(planned) = self.plan[number].clone() else { return Ok(()) };
        self.faults += 1;
        self.trace.event(&[1, self.now, number as u64]);
        self.trace.line(self.now, || format!("FAULT {number}: {:?}", planned.fault));
        self.inject_fault(number, planned.fault)
    }

    fn end_planned(&mut self, number: usize) {
        if let Some(planned) = self.plan[number].clone() {
            self.trace.line(self.now, || format!("END of fault {number}"));
            self.end_fault(number, &planned.fault);
        }
    }

    /// Schedules an event of a paused process again, for the end of the pause.
    fn postpone(&mut self, node: NodeId, event: Event) -> Result<(), Violation> {
        let until = self.processes.get(&node).map_or(0, |process| process.paused_until);
        self.schedule_at(until.max(self.now + 1), event);
        Ok(())
    }
}
