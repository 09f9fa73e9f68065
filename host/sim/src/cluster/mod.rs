//! Whole clusters: hosts with the directory and several machines. Each group is a [`World`] with its own clients and checkers,
//! whose nodes are the replicas on the hosts. Owns the clock that these worlds share, and what a fault does to a whole host.
//!
//! The directory's commands are the real ones, and so are the decisions that a host takes from its copy of the directory
//! (`telegraft_directory`). What carries them out on a real host, with tasks and gRPC calls, is modeled here.
//!
//! | file | owns |
//! |---|---|
//! | `plan.rs` | the settings of a cluster, and what happens to it when |
//! | `state.rs` | the state of a cluster and of its hosts |
//! | `hosts.rs` | hosts: their data folders, how they join, the addresses that they know, which of them are connected |
//! | `replicas.rs` | replicas that start and leave; the steps of leaders toward the wanted members |
//! | `calls.rs` | the writes and linearizable reads that hosts make for this |
//! | `operator.rs` | the operators' commands, lost disks and changed addresses |
//! | `phases.rs` | healing, convergence, and the quiet time after it |
//! | `directory.rs` | the directory as the machine of a simulated node |

mod calls;
mod directory;
mod hosts;
mod operator;
mod phases;
pub mod plan;
mod replicas;
mod state;

use std::{collections::BTreeMap, mem};

use fastrand::Rng;
use telegraft_directory::{DIRECTORY_GROUP, State};
use telegraft_raft::NodeId;

pub use self::state::Cluster;
use self::{
    directory::DirectoryDisk,
    state::{Calls, Phase},
};
use crate::{
    counts::{Counted, Counts},
    guests,
    judge::{Judge, Violation},
    network::{Conditions, Network},
    plan::{Fault, Planned},
    settings::{MachineKind, Micros, Settings},
    trace::Trace,
    world::{Event, Hosted, Tally, World},
};

/// Interval at which hosts and operators look at what they have to do.
const UPKEEP: Micros = 20_000;

impl Cluster {
    /// Creates a cluster whose first host is about to start, and the others to join it. `plan` has the faults, `None` for each that
    /// is left out.
    ///
    /// # Errors
    /// Fails if a world cannot be created.
    pub fn new(settings: Settings, plan: Vec<Option<Planned>>, keep_lines: bool) -> anyhow::Result<Self> {
        let mut plan: Vec<_> = plan.into_iter().enumerate().filter_map(|(number, one)| Some((number, one?))).collect();
        plan.sort_by_key(|(number, planned)| std::cmp::Reverse((planned.at, *number)));
        let mut cluster = Cluster {
            now: 0,
            rng: Rng::with_seed(settings.seed ^ 0x00c1_057e),
            trace: Trace::new(keep_lines),
            plan,
            ending: Vec::new(),
            network: Network::new(settings.seed ^ 0x00c1_057e),
            groups: BTreeMap::new(),
            hosts: Vec::new(),
            copies: settings.ids().map(|id| (id, DirectoryDisk::default())).collect(),
            committed: State::default(),
            folder_of: BTreeMap::new(),
            folders: 0,
            addresses: 0,
            calls: Calls::default(),
            orders: Vec::new(),
            phase: Phase::Faults,
            faults: 0,
            counts: Counts::default(),
            settings,
        };
        cluster.add_group(DIRECTORY_GROUP, &[hosts::FOUNDER])?;
        cluster.add_first_hosts();
        Ok(cluster)
    }

    /// Runs the cluster to its end.
    ///
    /// # Errors
    /// Returns the first violation of a rule.
    pub fn run(&mut self) -> Result<(), Violation> {
        let mut next_upkeep = 0;
        while self.phase != Phase::Ended {
            let next_of = |(group, world): (&u64, &World)| Some((world.queue.first_key_value()?.0.0, *group));
            match self.groups.iter().filter_map(next_of).min().filter(|(at, _)| *at < next_upkeep) {
                Some((at, group)) => {
                    self.now = at;
                    self.in_group(group, World::step)?;
                    self.receive_answers();
                }
                None => {
                    (self.now, next_upkeep) = (next_upkeep, next_upkeep + UPKEEP);
                    self.upkeep()?;
                }
            }
        }
        self.judge_histories()
    }

    /// The counters of the run so far.
    pub fn tally(&self) -> Tally {
        let mut tally = Tally { counts: self.counts.clone(), ..Tally::default() };
        self.groups.values().for_each(|world| tally.add(&world.tally()));
        Tally { simulated: self.now, events: self.trace.events(), faults: self.faults, ..tally }
    }

    /// The record of the run.
    pub fn into_trace(self) -> Trace {
        self.trace
    }

    fn upkeep(&mut self) -> Result<(), Violation> {
        self.follow_committed()?;
        while let Some((number, planned)) = self.plan.pop_if(|(_, planned)| planned.at <= self.now) {
            self.inject(number, planned.fault)?;
        }
        let now = self.now;
        for (_, number) in self.ending.extract_if(.., |(end, _)| *end <= now).collect::<Vec<_>>() {
            self.network.restore(number);
            self.groups.values_mut().for_each(|world| world.network.restore(number));
        }
        self.start_hosts();
        self.connect();
        for host in 0..self.hosts.len() {
            if self.hosts[host].is_up(now) {
                self.tend_membership(host);
                self.tend_replicas(host)?;
            }
        }
        self.operate();
        self.advance_phase()
    }

    /// Applies the directory's newly committed entries, and creates a world for each new machine.
    fn follow_committed(&mut self) -> Result<(), Violation> {
        while let Some(committed) = self.groups[&DIRECTORY_GROUP].judge.committed_at(self.committed.index + 1) {
            let before = self.committed.clone();
            self.committed.apply(&committed.entry);
            self.count_changes(&before);
            let new = self.committed.machines.values().find(|record| !self.groups.contains_key(&record.group));
            if let Some(record) = new.cloned() {
                self.counts.raise(Counted::MachineCreated);
                self.add_group(record.group, &record.first_voters).map_err(|error| Violation {
                    checker: 'P',
                    what: format!("a world cannot be created: {error:#}"),
                })?;
            }
        }
        Ok(())
    }

    fn add_group(&mut self, group: u64, first_voters: &[NodeId]) -> anyhow::Result<()> {
        let mut settings = Settings { seed: self.settings.seed ^ group << 48, ..self.settings.clone() };
        if group == DIRECTORY_GROUP {
            (settings.machine, settings.clients) = (MachineKind::Plain, 0);
        }
        let (machine, modules) = (settings.machine, guests::modules(&settings));
        let clients = World::clients_of(&settings, modules);
        let mut world = World::idle(settings, Vec::new(), modules, clients, &|| guests::disk(machine), false)?;
        for process in world.processes.values_mut().filter(|_| group == DIRECTORY_GROUP) {
            process.machine_disk = Box::new(self.copies[&process.id].clone());
        }
        world.judge = Judge::new(first_voters.iter().copied());
        (world.now, world.hosted, world.healed) = (self.now, Some(Hosted::default()), self.phase != Phase::Faults);
        (0..world.clients.len()).for_each(|client| world.after(100_000, Event::ClientWakes(client, 0)));
        self.groups.insert(group, world);
        Ok(())
    }

    /// Lets something happen in a group's world, now. If a node crashes there, so does its host.
    fn in_group<T>(
        &mut self,
        group: u64,
        happen: impl FnOnce(&mut World) -> Result<T, Violation>,
    ) -> Result<T, Violation> {
        let Some(world) = self.groups.get_mut(&group) else {
            return Err(Violation {
                checker: 'P',
                what: format!("a host runs group {group}, which was never committed"),
            });
        };
        (world.now, self.trace.group) = (self.now, Some(group));
        mem::swap(&mut self.trace, &mut world.trace);
        let result = happen(world);
        mem::swap(&mut self.trace, &mut world.trace);
        self.trace.group = None;
        for (id, until, has_lost_power) in
            world.hosted.as_mut().map(|it| mem::take(&mut it.crashed)).unwrap_or_default()
        {
            self.host_of(id).into_iter().for_each(|host| self.take_down(host, until, has_lost_power));
        }
        result.map_err(|found| Violation { what: format!("group {group}: {}", found.what), ..found })
    }

    /// Injects a fault. Its target is chosen in one of the groups, such as the host that leads there.
    fn inject(&mut self, number: usize, fault: Fault) -> Result<(), Violation> {
        self.faults += 1;
        self.note(format_args!("FAULT {number}: {fault:?}"));
        let group = self.rng.choice(self.live_groups()).unwrap_or(DIRECTORY_GROUP);
        match fault {
            Fault::Cluster(happening) => self.happen(happening),
            Fault::Pause { target, lasting } => {
                let id = self.in_group(group, |world| Ok(world.resolve(target)))?;
                self.host_of(id).into_iter().for_each(|host| self.pause(host, self.now + lasting));
            }
            Fault::Cut { cut, lasting } => {
                let links = self.in_group(group, |world| Ok(world.links(&cut)))?;
                self.network.cut(number, links);
                self.ending.push((self.now + lasting, number));
            }
            Fault::BadNetwork { loss_percent, repeat_percent, delay_max, lasting } => {
                let networks = self.groups.values_mut().map(|world| &mut world.network).chain([&mut self.network]);
                networks
                    .for_each(|it| it.set_conditions(number, Conditions { loss_percent, repeat_percent, delay_max }));
                self.ending.push((self.now + lasting, number));
            }
            Fault::LoseAllPower { .. } => drop(self.in_group(DIRECTORY_GROUP, |world| world.inject(fault))?),
            _ => drop(self.in_group(group, |world| world.inject(fault))?),
        }
        Ok(())
    }

    /// The directory's group, and those of the machines that exist.
    fn live_groups(&self) -> Vec<u64> {
        let is_live = |group: &u64| *group == DIRECTORY_GROUP || self.committed.machines.contains_key(group);
        self.groups.keys().copied().filter(is_live).collect()
    }

    /// Adds a line about the whole cluster to the trace.
    fn note(&mut self, line: std::fmt::Arguments<'_>) {
        self.trace.event(&[30, self.now]);
        self.trace.line(self.now, || line.to_string());
    }
}
