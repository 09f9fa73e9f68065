//! Carries out what the senders of the machines' leaders decide: takes requests to the servers and calls to other machines, and
//! proposes the entries. It has the place of a host's sockets and timers.

use std::{collections::BTreeMap, sync::mpsc};

use telegraft_machine::{
    Attempt, Declined, Receiver, Shipment, Shipped, Slot, Step, Task, answer_delivery, delivery_command,
};
use telegraft_proto::{
    internal::{Command, DeliverReply, command::Body},
    v1::{HttpResponse, outgoing_call::Target},
};
use telegraft_raft::{Index, NodeId};

use crate::{
    cluster::{Cluster, SENDERS, micros},
    failure::Failure,
    machine::Machine,
    outgoing::{Arrival, Fate, Leading, Loss, Purpose, Report, Round, Tenure},
    servers::{Sent, Served},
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
fn unanswered(shipment: Box<Shipment>, why: &str) -> Report {
    Report::Shipped(shipment, Shipped::Sent(DeliverReply { why: why.to_owned(), ..DeliverReply::default() }))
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
        for of in self.outgoing.senders.keys().copied().collect::<Vec<_>>() {
            while self.machines[of.machine].world.machine_of(of.node).is_some()
                && let Some(task) = self.outgoing.senders.get_mut(&of).and_then(|it| it.sender.next_task(now_us))
            {
                self.carry_out(of, task, now_us)?;
            }
        }
        // What is overdue waits for a paused host. The hosts' ticks cause steps too.
        if let Some(delay) = self.outgoing.next_us().and_then(|next_us| next_us.checked_sub(now_us + 1))
            && self.outgoing.wakes_at.is_none_or(|at| self.now() + delay + WAKE_SLACK_US < at)
        {
            self.outgoing.wakes_at = Some(self.now() + delay);
            self.set_timer(delay + 1, SENDERS, 0);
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

    /// Gives each leader of a machine with calls a sender, and its changes. A sender ends with its term or its process.
    fn follow_leaders(&mut self, machine: usize) -> Result<(), Failure> {
        let leaders: Vec<_> = self.machines[machine].world.nodes().filter_map(|it| Some((it.id, it.leads?))).collect();
        self.outgoing.senders.retain(|of, _| of.machine != machine || leaders.contains(&(of.node, of.term)));
        for (node, term) in leaders {
            let known = self.outgoing.senders.keys().copied().find(|of| (of.machine, of.node) == (machine, node));
            let own_from = if let Some(of) = known {
                let now_us = self.clock_us();
                let Some(replaced) = self.outgoing.senders.get_mut(&of).and_then(|it| it.observe(now_us)) else {
                    continue;
                };
                self.outgoing.senders.remove(&of);
                replaced + 1
            } else {
                let committed = &self.machines[machine].world.judge().committed;
                committed.partition_point(|committed| committed.entry.term < term) as Index + 1
            };
            self.begin_sending(Tenure { machine, node, term, own_from })?;
        }
        Ok(())
    }

    /// Reads the pending calls, if there are any and the leader has applied the entries of all earlier ones.
    fn begin_sending(&mut self, of: Tenure) -> Result<(), Failure> {
        let now_us = self.clock_us();
        let Some(machine) = self.machines[of.machine].world.machine_of(of.node) else { return Ok(()) };
        if machine.applied_index() < of.own_from || machine.reader().is_none_or(|it| it.call_totals().pending == 0) {
            return Ok(());
        }
        machine.make_visible()?;
        let Some(reader) = machine.reader() else { return Ok(()) };
        let (tell, changes) = mpsc::channel();
        reader.listen_to_calls(Some(Box::new(move |changes| drop(tell.send(changes)))));
        let sender = reader.sender(of.own_from, now_us)?;
        self.outgoing.senders.insert(of, Leading { sender, changes, held: BTreeMap::new() });
        Ok(())
    }

    fn carry_out(&mut self, of: Tenure, task: Task, now_us: u64) -> Result<(), Failure> {
        match task {
            Task::Request(mut slot, _) => {
                self.fill(of, std::slice::from_mut(&mut slot))?;
                self.request(of, &slot, now_us);
                Ok(())
            }
            Task::Ship(mut shipment) => {
                self.fill(of, &mut shipment.slots)?;
                self.ship(of, Box::new(shipment), now_us)
            }
            Task::Propose(entries) => {
                let commands = entries.iter().map(|end| command(Body::EndCalls(end.clone()))).collect();
                self.propose((of.machine, of.node), commands, of, Purpose::Results(entries))
            }
        }
    }

    /// Reads the calls that a sender does not have at hand.
    fn fill(&mut self, of: Tenure, slots: &mut [Slot]) -> Result<(), Failure> {
        if slots.iter().any(|slot| slot.call.is_none())
            && let Some(machine) = self.machines[of.machine].world.machine_of(of.node)
        {
            machine.make_visible()?;
            machine.reader().map(|reader| reader.fill(slots)).transpose()?;
        }
        Ok(())
    }

    /// Keeps a task until its first call has ended.
    fn hold(&mut self, of: Tenure, id: u64, to: &str, report: Report) {
        self.tell_of(of.machine, || format!("call {id} of {to}: {BY_HAND}"));
        if let Some(leading) = self.outgoing.senders.get_mut(&of) {
            leading.held.insert(id, report);
        }
    }

    /// Draws what happens to an attempt, and records it. `id` is its first call.
    fn fate(&mut self, of: Tenure, id: u64, what: impl FnOnce() -> String) -> Fate {
        let fate = self.outgoing.fate((of.machine, id));
        let loss = fate.loss.map(|loss| match loss {
            Loss::Connection => ("lose-call", "; there is no connection"),
            Loss::Request => ("lose-call", "; it is lost"),
            Loss::Response => ("lose-call", "; its answer is lost"),
        });
        let delay = fate.delay_us.map(|_| ("delay-call", "; it is delayed"));
        let mishaps = [loss, delay, fate.copy_us.map(|_| ("repeat-call", "; it is repeated"))].into_iter().flatten();
        mishaps.clone().for_each(|(name, _)| *self.tally.events.entry(name).or_default() += 1);
        let words = || mishaps.map(|(_, words)| words).collect::<String>();
        self.tell_of(of.machine, || format!("host {} sends {}{}", of.node, what(), words()));
        fate
    }

    /// Begins an attempt of an HTTP call.
    fn request(&mut self, of: Tenure, slot: &Slot, now_us: u64) {
        let ends = |attempt| Report::Attempted(slot.id, attempt);
        let Some((call, Some(Target::Request(request)))) = slot.call.as_ref().map(|call| (call, &call.target)) else {
            let gone = ends(Attempt::Postponed("the call is gone".to_owned()));
            return self.outgoing.travel(now_us, Arrival::Report(of, gone));
        };
        let sent = Box::new(Sent::new((of.machine, &self.machines[of.machine].name), call, request));
        if !self.outgoing.servers.serves(&sent.shown) {
            return self.hold(of, slot.id, &request.url, ends(Attempt::Postponed(BY_HAND.to_owned())));
        }
        let fate = self.fate(of, slot.id, || format!("call {}, {} {}", slot.id, request.method, request.url));
        let way_us = self.outgoing.way_us();
        let timeout_us = u64::from(request.timeout_ms) * 1_000;
        if let Some(copy_us) = fate.copy_us {
            self.outgoing.travel(now_us + copy_us, Arrival::Request(sent.clone(), None));
        }
        let there_us = fate.delay_us.unwrap_or(way_us);
        let failure = match fate.loss {
            Some(Loss::Connection) => Attempt::NotConnected(NOT_CONNECTED.to_owned()),
            Some(Loss::Request) => Attempt::Broken(BROKEN.to_owned()),
            Some(Loss::Response) => {
                self.outgoing.travel(now_us + there_us, Arrival::Request(sent, None));
                Attempt::Broken(BROKEN.to_owned())
            }
            None => {
                // An attempt that took too long would be one more loss.
                let arrival = Arrival::Request(sent, Some((of, now_us + timeout_us)));
                return self.outgoing.travel(now_us + there_us.min(timeout_us / 2), arrival);
            }
        };
        self.outgoing.travel(now_us + way_us, Arrival::Report(of, ends(failure)));
    }

    /// Takes the next step with calls of a machine. Its group is its number plus 1, and it keeps its name.
    fn ship(&mut self, of: Tenure, shipment: Box<Shipment>, now_us: u64) -> Result<(), Failure> {
        let name = shipment.name.clone();
        let first = shipment.slots.first().map_or(0, |slot| slot.id);
        let Some(to) = self.machines.iter().position(|machine| machine.name == *name && !shipment.is_drop) else {
            self.hold(of, first, &name, Report::Shipped(shipment, Shipped::Postponed(BY_HAND.to_owned())));
            return Ok(());
        };
        let receiver = Receiver { group: to as u64 + 1, epoch: 0, caller: self.machines[of.machine].caller.clone() };
        let request = match shipment.step(Ok(receiver), |_| true) {
            Step::Deliver(request) | Step::Recall(request) => request,
            Step::Route(route) => {
                let commands = vec![command(Body::SetRoute(route))];
                return self.propose((of.machine, of.node), commands, of, Purpose::Route(shipment));
            }
            Step::Refuse(code, why) => {
                self.outgoing
                    .travel(now_us, Arrival::Report(of, Report::Shipped(shipment, Shipped::Refused(code, why))));
                return Ok(());
            }
        };
        let fate = self.fate(of, first, || {
            let ids: Vec<_> = request.calls.iter().map(|call| call.id.to_string()).collect();
            format!("call {} to {name}", ids.join(", "))
        });
        let way_us = self.outgoing.way_us();
        if let Some(copy_us) = fate.copy_us {
            self.outgoing.travel(now_us + copy_us, Arrival::Calls(of, request.clone(), None));
        }
        let there_us = now_us + fate.delay_us.unwrap_or(way_us);
        if fate.loss.is_none() {
            self.outgoing.travel(there_us, Arrival::Calls(of, request, Some(shipment)));
            return Ok(());
        }
        if fate.loss == Some(Loss::Response) {
            self.outgoing.travel(there_us, Arrival::Calls(of, request, None));
        }
        self.outgoing.travel(now_us + way_us, Arrival::Report(of, unanswered(shipment, BROKEN)));
        Ok(())
    }

    fn arrive(&mut self, arrival: Arrival, now_us: u64) -> Result<(), Failure> {
        match arrival {
            Arrival::Report(of, report) => {
                if let Some(leading) = self.outgoing.senders.get_mut(&of) {
                    leading.report(report, now_us);
                }
            }
            Arrival::Request(sent, waiting) => self.serve(&sent, waiting, now_us)?,
            Arrival::Calls(of, request, shipment) => {
                let to = usize::try_from(request.group - 1).map_err(Failure::unable)?;
                let world = &self.machines[to].world;
                if let Some(leader) = world.current_leader().filter(|leader| world.connects(of.node, *leader)) {
                    let commands = request.calls.iter().map(|call| delivery_command(&request, call)).collect();
                    self.propose((to, leader), commands, of, Purpose::Deliveries(request, shipment))?;
                } else if let Some(shipment) = shipment {
                    // An election takes simulated time, like entries.
                    self.outgoing.begin_round(of, Purpose::Deliveries(request, Some(shipment)), 1, now_us);
                }
            }
        }
        Ok(())
    }

    /// Lets a server answer a request.
    fn serve(&mut self, sent: &Sent, waiting: Option<(Tenure, u64)>, now_us: u64) -> Result<(), Failure> {
        let (machine, id) = sent.call;
        let served = self.outgoing.servers.arrive(sent, waiting.is_some())?;
        self.tell_of(machine, || match &served {
            Served::Down => format!("call {id} finds its server down"),
            _ if waiting.is_none() => format!("call {id} arrives at its server, and nobody waits for the response"),
            Served::Response(response, _) => {
                format!("call {id} arrives at its server, which answers {}", response.status)
            }
            Served::NoAnswer => format!("call {id} arrives at its server, which does not answer"),
            Served::Broken => format!("call {id} arrives at its server, which closes the connection"),
        });
        let Some((of, deadline_us)) = waiting else { return Ok(()) };
        let back_us = now_us + self.outgoing.way_us();
        let (at_us, attempt) = match served {
            Served::Response(response, after) if now_us + micros(after) < deadline_us => {
                let pause_us = retry_after_us(&response);
                (back_us + micros(after), Attempt::Responded(response, pause_us))
            }
            Served::Response(..) | Served::NoAnswer => {
                (deadline_us, Attempt::TimedOut("the server did not answer in time".to_owned()))
            }
            Served::Broken => (back_us, Attempt::Broken(BROKEN.to_owned())),
            Served::Down => (back_us, Attempt::NotConnected(NOT_CONNECTED.to_owned())),
        };
        self.outgoing.travel(at_us, Arrival::Report(of, Report::Attempted(id, attempt)));
        Ok(())
    }

    /// Lets a machine's node propose entries, in their order.
    fn propose(
        &mut self,
        (machine, node): (usize, NodeId),
        commands: Vec<Command>,
        of: Tenure,
        purpose: Purpose,
    ) -> Result<(), Failure> {
        let first = self.outgoing.begin_round(of, purpose, commands.len().max(1), self.clock_us());
        let machine = &mut self.machines[machine];
        let submit = |(command, number)| machine.world.submit(number, node, command).map_err(|it| machine.broken(it));
        commands.into_iter().zip(first..).try_for_each(submit)
    }

    /// Tells a sender the outcomes of a round, up to the first entry that is not known to be applied.
    fn end_round(&mut self, Round { of, purpose, outcomes, .. }: Round, now_us: u64) {
        let outcomes: Vec<_> = outcomes.into_iter().map_while(|outcome| outcome).collect();
        let (way_us, report) = match purpose {
            Purpose::Results(mut entries) => {
                for rejection in outcomes.iter().filter_map(|outcome| outcome.as_ref().err()) {
                    self.tell_of(of.machine, || format!("a handler fails: {}", rejection.message()));
                }
                (0, Report::Proposed(entries.split_off(outcomes.len().min(entries.len()))))
            }
            Purpose::Route(shipment) if outcomes.is_empty() => {
                (0, Report::Shipped(shipment, Shipped::Postponed("the leader has changed".to_owned())))
            }
            Purpose::Route(shipment) => (0, Report::Shipped(shipment, Shipped::Routed)),
            Purpose::Deliveries(_, None) => return,
            Purpose::Deliveries(request, Some(shipment)) => {
                let mut reply =
                    DeliverReply { why: "the receiver has no leader".to_owned(), ..DeliverReply::default() };
                for (outcome, delivery) in outcomes.into_iter().zip(&request.calls) {
                    if !answer_delivery(&mut reply, delivery, outcome.map_err(Declined::from)) {
                        break;
                    }
                }
                self.tell_of(of.machine, || format!("{} has answered calls: {}", shipment.name, reply.results.len()));
                (self.outgoing.way_us(), Report::Shipped(shipment, Shipped::Sent(reply)))
            }
        };
        self.outgoing.travel(now_us + way_us, Arrival::Report(of, report));
    }

    /// Adds a line about a machine's calls to the story.
    fn tell_of(&mut self, machine: usize, line: impl FnOnce() -> String) {
        let Machine { prefix, world, .. } = &self.machines[machine];
        self.story.tell(world.now(), || format!("{prefix}{}", line()));
    }
}
