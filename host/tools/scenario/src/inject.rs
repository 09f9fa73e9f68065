//! Injects events into a cluster, both requested and random ones. What happens to a host happens to all of its
//! machines.

use std::time::Duration;

use telegraft_sim::{
    driver::Delivery,
    plan::{Cut, Fault, Target},
};

use crate::{
    cluster::{Cluster, DELIVERY_TIMERS, FOREVER, RANDOM_EVENT_TIMERS, micros},
    event::{Chaos, Event, Host},
    failure::Failure,
    machine::FIRST,
};

impl Cluster {
    /// Schedules the random events of one call of a machine.
    pub(crate) fn schedule_random_events(&mut self, machine: usize) {
        for event in self.chaos.draw(&mut self.event_rng) {
            self.scheduled_count += 1;
            let delay = self.event_rng.u64(1..40_000);
            self.scheduled.insert(self.scheduled_count, (machine, event));
            self.set_timer(delay, RANDOM_EVENT_TIMERS, self.scheduled_count);
        }
    }

    /// Sets the loss and the duplication of clients' messages back to the rates of the run's chaos.
    pub(crate) fn reset_delivery(&mut self) {
        let percent = |share: f64| (share.clamp(0.0, 1.0) * 100.0).round() as u8;
        let lose_percent = percent(self.chaos.lose_replies);
        self.set_delivery(Delivery { lose_percent, repeat_percent: percent(self.chaos.duplicate_replies) });
    }

    fn set_delivery(&mut self, delivery: Delivery) {
        self.machines.iter_mut().for_each(|machine| machine.world.set_delivery(delivery));
    }

    fn inject_everywhere(&mut self, fault: &Fault) -> Result<(), Failure> {
        Ok(self.machines.iter_mut().try_for_each(|machine| machine.world.inject(fault.clone()).map(drop))?)
    }

    /// Stops all random events, permanently.
    pub(crate) fn stop_random_events(&mut self) {
        self.chaos = Chaos::NONE;
        self.scheduled.clear();
    }

    /// The id of the host that `host` describes now, for a machine.
    pub(crate) fn resolve_host(&mut self, machine: usize, host: Host) -> u64 {
        let leader = self.machines[machine].world.current_leader();
        match host {
            Host::Number(id) => id,
            Host::Leader => leader.unwrap_or(1),
            Host::Follower => {
                let others: Vec<u64> = (1..=self.hosts).filter(|id| Some(*id) != leader).collect();
                if others.is_empty() { 1 } else { others[self.rng.usize(..others.len())] }
            }
        }
    }

    /// Injects an event now.
    ///
    /// # Errors
    /// Fails if a rule is violated, or if the host does not exist.
    pub fn inject(&mut self, event: &Event) -> Result<(), Failure> {
        self.inject_for(FIRST, event)
    }

    /// Injects an event whose leader and followers are those of a machine.
    pub(crate) fn inject_for(&mut self, machine: usize, event: &Event) -> Result<(), Failure> {
        let now = self.now();
        *self.tally.events.entry(event.name()).or_default() += 1;
        let description = match event {
            Event::Kill { host, lasting, power } => self.kill(machine, *host, *lasting, *power)?,
            Event::Pause { host, lasting } => {
                let ids =
                    self.inject_on(machine, Some(*host), |target| Fault::Pause { target, lasting: micros(*lasting) })?;
                format!("host {}: paused for {}", format_ids(&ids), humantime::format_duration(*lasting))
            }
            Event::Partition { hosts, lasting } => self.inject_partition(machine, hosts, *lasting)?,
            Event::BadNetwork { percent, lasting } => {
                let loss_percent = *percent;
                let repeat_percent = *percent;
                let lasting_us = lasting.map_or(FOREVER, micros);
                let fault = Fault::BadNetwork { loss_percent, repeat_percent, delay_max: 50_000, lasting: lasting_us };
                self.inject_everywhere(&fault)?;
                format!("the network loses and duplicates {percent}% of all messages, {}", describe_duration(*lasting))
            }
            Event::Heal => {
                self.machines.iter_mut().for_each(|machine| machine.world.end_all_faults());
                self.reset_delivery();
                "all faults end".to_owned()
            }
            Event::Snapshot { host } => {
                let ids = self.inject_on(machine, *host, |target| Fault::Snapshot { target, compact_behind: 0 })?;
                format!("host {}: a snapshot is made, the log before it dropped", format_ids(&ids))
            }
            Event::TransferLeader { to } => {
                let ids = self.host_ids(machine, Some(*to))?;
                for id in &ids {
                    self.machines[machine].world.inject(Fault::Transfer { to: Target::Node(*id), lost: false })?;
                }
                format!("leadership is to be transferred to host {}", format_ids(&ids))
            }
            Event::LoseReplies { percent, lasting } => {
                self.set_delivery(Delivery { lose_percent: *percent, ..self.machines[FIRST].world.delivery() });
                self.end_delivery_fault(*lasting);
                format!("{percent}% of all replies get lost, {}", describe_duration(*lasting))
            }
            Event::DuplicateReplies { percent, lasting } => {
                self.set_delivery(Delivery { repeat_percent: *percent, ..self.machines[FIRST].world.delivery() });
                self.end_delivery_fault(*lasting);
                format!("{percent}% of all requests and replies arrive twice, {}", describe_duration(*lasting))
            }
        };
        self.story.add_line(now, || format!("EVENT {}: {description}", event.name()));
        self.process_notices()
    }

    /// The ids of the described host, or of all hosts if there is none.
    fn host_ids(&mut self, machine: usize, host: Option<Host>) -> Result<Vec<u64>, Failure> {
        let all = 1..=self.hosts;
        let ids = match host {
            Some(host) => vec![self.resolve_host(machine, host)],
            None => all.clone().collect(),
        };
        match ids.iter().find(|id| !all.contains(id)) {
            Some(id) => Err(Failure::bad_call(format!("there is no host {id}: they are numbered 1 to {}", self.hosts))),
            None => Ok(ids),
        }
    }

    /// Injects a fault on one host, or on all if `host` is `None`. Returns their ids.
    fn inject_on(
        &mut self,
        machine: usize,
        host: Option<Host>,
        fault: impl Fn(Target) -> Fault,
    ) -> Result<Vec<u64>, Failure> {
        let ids = self.host_ids(machine, host)?;
        for id in &ids {
            self.inject_everywhere(&fault(Target::Node(*id)))?;
        }
        Ok(ids)
    }

    /// Kills hosts, and returns the line for the story.
    fn kill(&mut self, machine: usize, host: Option<Host>, lasting: Duration, power: bool) -> Result<String, Failure> {
        let down_for = micros(lasting);
        let ids = self.inject_on(machine, host, |target| {
            if power { Fault::LosePower { target, down_for } } else { Fault::Kill { target, down_for } }
        })?;
        let what = if power { "power lost" } else { "killed" };
        Ok(format!("host {}: {what}, back in {}", format_ids(&ids), humantime::format_duration(lasting)))
    }

    /// Partitions these hosts from the others, and returns the line for the story.
    fn inject_partition(
        &mut self,
        machine: usize,
        hosts: &[Host],
        lasting: Option<Duration>,
    ) -> Result<String, Failure> {
        let mut ids = Vec::new();
        for host in hosts {
            ids.extend(self.host_ids(machine, Some(*host))?);
        }
        let bits = ids.iter().fold(0, |bits: u64, id| bits | (1 << id));
        self.inject_everywhere(&Fault::Cut { cut: Cut::Split(bits), lasting: lasting.map_or(FOREVER, micros) })?;
        Ok(format!("host {}: partitioned from the others, {}", format_ids(&ids), describe_duration(lasting)))
    }

    /// Schedules the end of lost or duplicated replies, unless they last until the cluster is healed.
    fn end_delivery_fault(&mut self, lasting: Option<Duration>) {
        if let Some(lasting) = lasting {
            self.set_timer(micros(lasting), DELIVERY_TIMERS, 0);
        }
    }
}

fn describe_duration(lasting: Option<Duration>) -> String {
    lasting.map_or_else(|| "until healed".to_owned(), |time| format!("for {}", humantime::format_duration(time)))
}

fn format_ids(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}
