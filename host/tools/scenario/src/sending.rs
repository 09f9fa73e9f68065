//! Carries out what the senders of the machines' leaders decide: takes requests to the servers and calls to other
//! machines, and proposes the entries. It replaces the sockets and timers of a real host.

use std::{collections::BTreeMap, sync::mpsc};

use telegraft_machine::{
    Attempt, DeliveryRejection, Receiver, Shipment, ShipmentOutcome, Slot, Step, Task, answer_delivery,
    delivery_command,
};
use telegraft_proto::{
    internal::{Command, DeliverReply, command::Body},
    v1::{HttpResponse, outgoing_call::Target},
};
use telegraft_raft::{Index, NodeId};

use crate::{
    cluster::{Cluster, SENDER_TIMERS, micros},
    failure::Failure,
    machine::Machine,
    outgoing::{Arrival, AttemptFaults, LeaderSender, Loss, ProposalBatch, Purpose, SenderId, TaskReport},
    servers::{PartedResponse, SentRequest, ServerBehavior},
};

/// By how much a timer may be late before another one is set, in microseconds. The clocks drift.
const WAKE_SLACK_US: u64 = 1_000;

const BROKEN: &str = "the connection broke";
const NOT_CONNECTED: &str = "there is no connection to the server";
const BY_HAND: &str = "the call waits for a step that answers it";

fn command(body: Body) -> Command {
    Command { body: Some(body), ..Command::default() }
}

/// The report of a shipment that has had no reply.
fn unanswered(shipment: Box<Shipment>, why: &str) -> TaskReport {
    TaskReport::Shipped(
        shipment,
        ShipmentOutcome::Sent(DeliverReply { why: why.to_owned(), ..DeliverReply::default() }),
    )
}

/// The pause that a response asks for in seconds, in microseconds; otherwise 0.
fn retry_after_us(response: &HttpResponse) -> u64 {
    let header = response.headers.iter().find(|header| header.name == "retry-after");
    header.and_then(|header| header.value.trim().parse::<u64>().ok()).unwrap_or(0).saturating_mul(1_000_000)
}

impl Cluster {
    /// Does all that is due for the modules' calls.
    pub(crate) fn send_calls(&mut self) -> Result<(), Failure> {
        if self.outgoing.may_send {
            (0..self.machines.len()).try_for_each(|machine| self.follow_leaders(machine))?;
        }
        if self.outgoing.is_idle() {
            return Ok(());
        }
        let now_us = self.clock_us();
        for round in self.outgoing.take_rounds(now_us) {
            self.end_round(round, now_us);
        }
        while let Some(arrival) = self.outgoing.take_arrival(now_us) {
            self.arrive(arrival, now_us)?;
        }
        for sender_id in self.outgoing.senders.keys().copied().collect::<Vec<_>>() {
            while self.machines[sender_id.machine].world.machine_of(sender_id.node).is_some()
                && let Some(task) = self.outgoing.senders.get_mut(&sender_id).and_then(|it| it.sender.next_task(now_us))
            {
                self.carry_out(sender_id, task, now_us)?;
            }
        }
        // Set a timer for what is due next, unless one is set for about that time. Something that is overdue waits for
        // a paused host, and needs no timer: the hosts' ticks cause steps too.
        if let Some(delay) = self.outgoing.next_us().and_then(|next_us| next_us.checked_sub(now_us + 1))
            && self.outgoing.wakes_at.is_none_or(|at| self.now() + delay + WAKE_SLACK_US < at)
        {
            self.outgoing.wakes_at = Some(self.now() + delay);
            self.set_timer(delay + 1, SENDER_TIMERS, 0);
        }
        Ok(())
    }

    /// Whether the leader of a machine has a sender that knows the calls up to this entry.
    pub(crate) fn has_sender(&mut self, machine: usize, index: Index) -> bool {
        let world = &mut self.machines[machine].world;
        world.current_leader().is_some_and(|node| {
            world.machine_of(node).is_some_and(|leader| leader.applied_index() >= index)
                && self.outgoing.senders.keys().any(|of| (of.machine, of.node) == (machine, node))
        })
    }

    /// Passes a machine's changes to the senders of its leaders, and starts a sender for a leader that has none. A
    /// sender ends with its term or its process, or when the machine's calls are replaced.
    fn follow_leaders(&mut self, machine: usize) -> Result<(), Failure> {
        let leaders: Vec<_> = self.machines[machine].world.nodes().filter_map(|it| Some((it.id, it.leads?))).collect();
        self.outgoing
            .senders
            .retain(|sender_id, _| sender_id.machine != machine || leaders.contains(&(sender_id.node, sender_id.term)));
        for (node, term) in leaders {
            let existing = self
                .outgoing
                .senders
                .keys()
                .copied()
                .find(|sender_id| (sender_id.machine, sender_id.node) == (machine, node));
            let own_from = if let Some(sender_id) = existing {
                let now_us = self.clock_us();
                let Some(replaced) = self.outgoing.senders.get_mut(&sender_id).and_then(|it| it.observe(now_us)) else {
                    continue;
                };
                self.outgoing.senders.remove(&sender_id);
                replaced + 1
            } else {
                // The first entry of this leader's term.
                let committed = &self.machines[machine].world.judge().committed;
                committed.partition_point(|committed| committed.entry.term < term) as Index + 1
            };
            self.begin_sending(SenderId { machine, node, term, own_from })?;
        }
        Ok(())
    }

    /// Starts a sender, once the leader has applied the entries of all earlier leaders, and if it has pending calls.
    fn begin_sending(&mut self, sender_id: SenderId) -> Result<(), Failure> {
        let now_us = self.clock_us();
        let Some(machine) = self.machines[sender_id.machine].world.machine_of(sender_id.node) else { return Ok(()) };
        if machine.applied_index() < sender_id.own_from
            || machine.reader().is_none_or(|it| it.call_totals().pending == 0)
        {
            return Ok(());
        }
        machine.make_visible()?;
        let Some(reader) = machine.reader() else { return Ok(()) };
        let (change_sender, changes) = mpsc::channel();
        reader.listen_to_calls(Some(Box::new(move |changes| drop(change_sender.send(changes)))));
        let sender = reader.sender(sender_id.own_from, now_us)?;
        self.outgoing.senders.insert(sender_id, LeaderSender { sender, changes, held: BTreeMap::new() });
        Ok(())
    }

    /// Begins a task that a sender has handed out.
    fn carry_out(&mut self, sender_id: SenderId, task: Task, now_us: u64) -> Result<(), Failure> {
        match task {
            Task::Request(mut slot, _) => {
                self.load_calls(sender_id, std::slice::from_mut(&mut slot))?;
                self.send_http_request(sender_id, &slot, now_us);
                Ok(())
            }
            Task::Ship(mut shipment) => {
                self.load_calls(sender_id, &mut shipment.slots)?;
                self.ship(sender_id, Box::new(shipment), now_us)
            }
            Task::Propose(entries) => {
                let commands = entries.iter().map(|end| command(Body::EndCalls(end.clone()))).collect();
                self.propose(sender_id.machine, sender_id.node, commands, sender_id, Purpose::Results(entries))
            }
        }
    }

    /// Reads the calls that a sender does not have at hand.
    fn load_calls(&mut self, sender_id: SenderId, slots: &mut [Slot]) -> Result<(), Failure> {
        if slots.iter().any(|slot| slot.call.is_none())
            && let Some(machine) = self.machines[sender_id.machine].world.machine_of(sender_id.node)
        {
            machine.make_visible()?;
            machine.reader().map(|reader| reader.fill_slots(slots)).transpose()?;
        }
        Ok(())
    }

    /// Parks a task that only a step can answer. The sender gets `report` when the task's first call, `id`, has ended.
    fn hold_for_step(&mut self, sender_id: SenderId, id: u64, to: &str, report: TaskReport) {
        self.add_call_to_story(sender_id.machine, || format!("call {id} of {to}: {BY_HAND}"));
        if let Some(leading) = self.outgoing.senders.get_mut(&sender_id) {
            leading.held.insert(id, report);
        }
    }

    /// Draws what happens to an attempt, and records it. `id` is its first call.
    fn draw_and_record_faults(&mut self, sender_id: SenderId, id: u64, what: impl FnOnce() -> String) -> AttemptFaults {
        let faults = self.outgoing.draw_faults((sender_id.machine, id));
        let loss = faults.loss.map(|loss| match loss {
            Loss::Connection => ("lose-call", "; there is no connection"),
            Loss::Request => ("lose-call", "; it is lost"),
            Loss::Response => ("lose-call", "; its answer is lost"),
        });
        let delay = faults.delay_us.map(|_| ("delay-call", "; it is delayed"));
        let mishaps = [loss, delay, faults.copy_us.map(|_| ("repeat-call", "; it is repeated"))].into_iter().flatten();
        mishaps.clone().for_each(|(name, _)| *self.tally.events.entry(name).or_default() += 1);
        let words = || mishaps.map(|(_, words)| words).collect::<String>();
        self.add_call_to_story(sender_id.machine, || format!("host {} sends {}{}", sender_id.node, what(), words()));
        faults
    }

    /// Begins an attempt of an HTTP call.
    fn send_http_request(&mut self, sender_id: SenderId, slot: &Slot, now_us: u64) {
        let report_of = |attempt| TaskReport::Attempted(slot.id, attempt);
        let Some((call, Some(Target::Request(request)))) = slot.call.as_ref().map(|call| (call, &call.target)) else {
            let gone = report_of(Attempt::Postponed("the call is gone".to_owned()));
            return self.outgoing.schedule_arrival(now_us, Arrival::Report(sender_id, gone));
        };
        let sent = Box::new(SentRequest::new(sender_id.machine, &self.machines[sender_id.machine].name, call, request));
        if !self.outgoing.servers.serves(&sent.shown) {
            return self.hold_for_step(
                sender_id,
                slot.id,
                &request.url,
                report_of(Attempt::Postponed(BY_HAND.to_owned())),
            );
        }
        let faults = self.draw_and_record_faults(sender_id, slot.id, || {
            format!("call {}, {} {}", slot.id, request.method, request.url)
        });
        let latency_us = self.outgoing.draw_latency_us();
        let timeout_us = u64::from(request.timeout_ms) * 1_000;
        if let Some(copy_us) = faults.copy_us {
            self.outgoing.schedule_arrival(now_us + copy_us, Arrival::Request(sent.clone(), None));
        }
        let request_delay_us = faults.delay_us.unwrap_or(latency_us);
        let failure = match faults.loss {
            Some(Loss::Connection) => Attempt::NotConnected(NOT_CONNECTED.to_owned()),
            Some(Loss::Request) => Attempt::Broken(BROKEN.to_owned()),
            Some(Loss::Response) => {
                self.outgoing.schedule_arrival(now_us + request_delay_us, Arrival::Request(sent, None));
                Attempt::Broken(BROKEN.to_owned())
            }
            None => {
                // The delay is capped, because an attempt that timed out would be one more loss than the seed allows.
                let arrival = Arrival::Request(sent, Some((sender_id, now_us + timeout_us)));
                return self.outgoing.schedule_arrival(now_us + request_delay_us.min(timeout_us / 2), arrival);
            }
        };
        self.outgoing.schedule_arrival(now_us + latency_us, Arrival::Report(sender_id, report_of(failure)));
    }

    /// Takes the next step with a shipment of calls to another machine. In the simulation, a machine's group is its
    /// number plus 1, and its name never moves to another machine.
    fn ship(&mut self, sender_id: SenderId, shipment: Box<Shipment>, now_us: u64) -> Result<(), Failure> {
        let name = shipment.name.clone();
        let first = shipment.slots.first().map_or(0, |slot| slot.id);
        let Some(to) = self.machines.iter().position(|machine| machine.name == *name && !shipment.is_drop) else {
            self.hold_for_step(
                sender_id,
                first,
                &name,
                TaskReport::Shipped(shipment, ShipmentOutcome::Postponed(BY_HAND.to_owned())),
            );
            return Ok(());
        };
        let receiver =
            Receiver { group: to as u64 + 1, epoch: 0, caller: self.machines[sender_id.machine].caller.clone() };
        let request = match shipment.step(Ok(receiver), |_| true) {
            Step::Deliver(request) | Step::Recall(request) => request,
            Step::Route(route) => {
                let commands = vec![command(Body::SetRoute(route))];
                return self.propose(sender_id.machine, sender_id.node, commands, sender_id, Purpose::Route(shipment));
            }
            Step::Refuse(code, why) => {
                self.outgoing.schedule_arrival(
                    now_us,
                    Arrival::Report(sender_id, TaskReport::Shipped(shipment, ShipmentOutcome::Refused(code, why))),
                );
                return Ok(());
            }
        };
        let faults = self.draw_and_record_faults(sender_id, first, || {
            let ids: Vec<_> = request.calls.iter().map(|call| call.id.to_string()).collect();
            format!("call {} to {name}", ids.join(", "))
        });
        let latency_us = self.outgoing.draw_latency_us();
        if let Some(copy_us) = faults.copy_us {
            self.outgoing.schedule_arrival(now_us + copy_us, Arrival::Calls(sender_id, request.clone(), None));
        }
        let arrival_us = now_us + faults.delay_us.unwrap_or(latency_us);
        if faults.loss.is_none() {
            self.outgoing.schedule_arrival(arrival_us, Arrival::Calls(sender_id, request, Some(shipment)));
            return Ok(());
        }
        if faults.loss == Some(Loss::Response) {
            self.outgoing.schedule_arrival(arrival_us, Arrival::Calls(sender_id, request, None));
        }
        self.outgoing.schedule_arrival(now_us + latency_us, Arrival::Report(sender_id, unanswered(shipment, BROKEN)));
        Ok(())
    }

    /// Delivers a report to its sender, a request to its server, or calls to their machine's leader.
    fn arrive(&mut self, arrival: Arrival, now_us: u64) -> Result<(), Failure> {
        match arrival {
            Arrival::Report(sender_id, report) => {
                if let Some(leading) = self.outgoing.senders.get_mut(&sender_id) {
                    leading.report(report, now_us);
                }
            }
            Arrival::Request(sent, waiting) => self.serve(&sent, waiting, now_us)?,
            Arrival::Calls(sender_id, request, shipment) => {
                let to = usize::try_from(request.group - 1).map_err(Failure::unable)?;
                let world = &self.machines[to].world;
                if let Some(leader) = world.current_leader().filter(|leader| world.connects(sender_id.node, *leader)) {
                    let commands = request.calls.iter().map(|call| delivery_command(&request, call)).collect();
                    self.propose(to, leader, commands, sender_id, Purpose::Deliveries(request, shipment))?;
                } else if let Some(shipment) = shipment {
                    // No leader is reachable. A round without entries makes the sender wait until the round's deadline,
                    // in simulated time, which an election needs.
                    self.outgoing.begin_round(sender_id, Purpose::Deliveries(request, Some(shipment)), 1, now_us);
                }
            }
        }
        Ok(())
    }

    /// Lets a server answer a request. `waiting` has the sender that waits for the response, and its deadline.
    fn serve(&mut self, sent: &SentRequest, waiting: Option<(SenderId, u64)>, now_us: u64) -> Result<(), Failure> {
        let (machine, id) = sent.call;
        let served = self.outgoing.servers.arrive(sent, waiting.is_some())?;
        self.add_call_to_story(machine, || match &served {
            ServerBehavior::Down => format!("call {id} finds its server down"),
            _ if waiting.is_none() => format!("call {id} arrives at its server, and nobody waits for the response"),
            ServerBehavior::Response(response, _) | ServerBehavior::Parts(PartedResponse { end: response, .. }) => {
                format!("call {id} arrives at its server, which answers {}", response.status)
            }
            ServerBehavior::NoAnswer => format!("call {id} arrives at its server, which does not answer"),
            ServerBehavior::Broken => format!("call {id} arrives at its server, which closes the connection"),
        });
        let Some((sender_id, deadline_us)) = waiting else { return Ok(()) };
        let return_us = now_us + self.outgoing.draw_latency_us();
        let (at_us, attempt) = match served {
            ServerBehavior::Response(response, after) if now_us + micros(after) < deadline_us => {
                let pause_us = retry_after_us(&response);
                (return_us + micros(after), Attempt::Responded(response, pause_us))
            }
            ServerBehavior::Parts(parted) if now_us + micros(parted.pause) < deadline_us => {
                self.send_parts(sender_id, sent, parted, return_us)
            }
            ServerBehavior::Response(..) | ServerBehavior::Parts(_) | ServerBehavior::NoAnswer => {
                (deadline_us, Attempt::TimedOut("the server did not answer in time".to_owned()))
            }
            ServerBehavior::Broken => (return_us, Attempt::Broken(BROKEN.to_owned())),
            ServerBehavior::Down => (return_us, Attempt::NotConnected(NOT_CONNECTED.to_owned())),
        };
        self.outgoing.schedule_arrival(at_us, Arrival::Report(sender_id, TaskReport::Attempted(id, attempt)));
        Ok(())
    }

    /// Lets the parts of a response arrive from `start_us` on. Returns when and how the attempt ends. As on a host, the
    /// parts stay in the body unless the call wants parts and the response is a success.
    fn send_parts(
        &mut self,
        sender_id: SenderId,
        sent: &SentRequest,
        parted: PartedResponse,
        start_us: u64,
    ) -> (u64, Attempt) {
        let PartedResponse { parts, pause, end, is_broken } = parted;
        let (_, id) = sent.call;
        let is_in_parts = sent.wants_parts && (200..300).contains(&end.status);
        let mut at_us = start_us + micros(pause);
        let mut body = Vec::new();
        for part in parts {
            if is_in_parts {
                self.outgoing.schedule_arrival(at_us, Arrival::Report(sender_id, TaskReport::Part(id, part)));
            } else {
                body.extend_from_slice(&part);
            }
            at_us += micros(pause);
        }
        if is_broken {
            return (at_us, Attempt::Broken(BROKEN.to_owned()));
        }
        body.extend_from_slice(&end.body);
        let pause_us = retry_after_us(&end);
        (at_us, Attempt::Responded(HttpResponse { body: body.into(), ..end }, pause_us))
    }

    /// Lets a machine's node propose entries, in their order, on behalf of a sender. The machine is the sender's own,
    /// or the one that it calls.
    fn propose(
        &mut self,
        machine: usize,
        node: NodeId,
        commands: Vec<Command>,
        sender_id: SenderId,
        purpose: Purpose,
    ) -> Result<(), Failure> {
        let first = self.outgoing.begin_round(sender_id, purpose, commands.len().max(1), self.clock_us());
        let machine = &mut self.machines[machine];
        let submit =
            |(command, number)| machine.world.submit(number, node, command).map_err(|it| machine.violation_failure(it));
        commands.into_iter().zip(first..).try_for_each(submit)
    }

    /// Tells a sender the outcomes of a round, up to the first entry that is not known to be applied.
    fn end_round(&mut self, ProposalBatch { sender: of, purpose, outcomes, .. }: ProposalBatch, now_us: u64) {
        let outcomes: Vec<_> = outcomes.into_iter().map_while(|outcome| outcome).collect();
        let (way_us, report) = match purpose {
            Purpose::Results(mut entries) => {
                for rejection in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
                    self.add_call_to_story(of.machine, || format!("a handler fails: {}", rejection.message()));
                }
                (0, TaskReport::Proposed(entries.split_off(outcomes.len().min(entries.len()))))
            }
            Purpose::Route(shipment) if outcomes.is_empty() => {
                (0, TaskReport::Shipped(shipment, ShipmentOutcome::Postponed("the leader has changed".to_owned())))
            }
            Purpose::Route(shipment) => (0, TaskReport::Shipped(shipment, ShipmentOutcome::Routed)),
            Purpose::Deliveries(_, None) => return,
            Purpose::Deliveries(request, Some(shipment)) => {
                let mut reply =
                    DeliverReply { why: "the receiver has no leader".to_owned(), ..DeliverReply::default() };
                for (outcome, delivery) in outcomes.into_iter().zip(&request.calls) {
                    if !answer_delivery(&mut reply, delivery, outcome.map_err(DeliveryRejection::from)) {
                        break;
                    }
                }
                self.add_call_to_story(of.machine, || {
                    format!("{} has answered calls: {}", shipment.name, reply.results.len())
                });
                (self.outgoing.draw_latency_us(), TaskReport::Shipped(shipment, ShipmentOutcome::Sent(reply)))
            }
        };
        self.outgoing.schedule_arrival(now_us + way_us, Arrival::Report(of, report));
    }

    /// Adds a line about a machine's calls to the story.
    fn add_call_to_story(&mut self, machine: usize, line: impl FnOnce() -> String) {
        let Machine { prefix, world, .. } = &self.machines[machine];
        self.story.add_line(world.now(), || format!("{prefix}{}", line()));
    }
}
