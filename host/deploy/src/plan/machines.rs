//! The part of a plan for machines and templates, with their limits and replicas. Owns that a limit which leaves the file returns
//! to what a new machine would get.

use telegraft_directory::{ClusterFeature, MACHINES_MAX, MAIN_NAME, REPLICAS_DEFAULT};
use telegraft_ports::limit_names::{LIMITS, Limit};
use telegraft_proto::{
    Selector,
    v1::{CreateMachine, Limits, Revision, SetTemplate, Template, WantedMachines, revision::Kind},
};

use super::planner::{Differing, Planner, Purpose};
use crate::{
    history::entry,
    observed::narrowness,
    steps::{Change, Step},
    words::{counted, some_of},
};

/// A limit's value; `None` if it is not set.
fn value(limit: &Limit, limits: Option<&Limits>) -> Option<u64> {
    limits.map(limit.of).filter(|value| *value > 0)
}

fn texts(limits: &Limits) -> Vec<String> {
    LIMITS
        .iter()
        .filter_map(|limit| Some(format!("{}={}", limit.name, limit.text(value(limit, Some(limits))?))))
        .collect()
}

fn template_step(machines: &str, parts: &[String], change: SetTemplate) -> Step {
    let change = Change::Template(SetTemplate { machines: machines.to_owned(), ..change });
    Step::new(machines, format!("set the template: {}", parts.join(", ")), change)
}

fn replicas_step(machines: &str, replicas: u32) -> Step {
    let text = format!("change to {}, and remove any further copies", counted(replicas.into(), "replica"));
    Step::new(machines, text, Change::Replicas(replicas))
}

impl<'a> Planner<'a> {
    /// A machine grows to its number as hosts join. The cluster of `telegraft dev` gets no more hosts.
    fn possible(&self, replicas: Option<u32>) -> u32 {
        replicas.unwrap_or(REPLICAS_DEFAULT).min(match self.observed.hosts {
            0..3 if self.revision.for_dev => 1,
            3..5 if self.revision.for_dev => 3,
            _ => 5,
        })
    }

    pub(super) fn machine(&mut self, entry: &'a WantedMachines) {
        let name = &entry.machines;
        let replicas = self.possible(entry.replicas);
        if self.observed.machines.contains_key(name) || self.observed.deferred.contains(name) {
            return;
        }
        self.created.insert(name);
        if self.observed.machine_count + self.created.len() > MACHINES_MAX {
            self.plan.obstacles.push(format!("{name}: a cluster has at most {MACHINES_MAX} machines: drop one first"));
        }
        // A template's module would run before the machine has its settings and webhooks.
        let create = CreateMachine { name: name.clone(), replicas, own_module: true, ..CreateMachine::default() };
        self.step(
            name,
            format!("create the machine, with {}", counted(replicas.into(), "replica")),
            Change::Create(create),
        );
    }

    /// The limit that wider prefixes or the cluster give a new machine, and whether an earlier step gives it to present ones.
    fn inherited(&self, machines: &str, limit: &Limit) -> (u64, bool) {
        let wider =
            self.template_limits.iter().filter(|(other, _)| **other != machines && Selector(other).covers(machines));
        let all = wider.filter_map(|(other, has)| {
            let set = value(limit, self.set_limits.get(other));
            Some((narrowness(other), set.or(value(limit, Some(has)))?, set.is_some()))
        });
        all.max().map_or(((limit.of)(&self.observed.default_limits), false), |(_, value, is_set)| (value, is_set))
    }

    /// The limits to set for a machine or a template that `has` these, and those among them that have left the file.
    fn changed_limits(&mut self, entry: &'a WantedMachines, has: Option<&Limits>) -> (Limits, Vec<&'static Limit>) {
        let machines = &*entry.machines;
        let is_prefix = Selector(&entry.machines).is_prefix();
        let named = LIMITS.iter().filter(|limit| value(limit, entry.limits.as_ref()).is_some());
        let given_up = self.own("limit", machines, named.map(|limit| limit.name));
        let mut set = Limits::default();
        let mut undone = Vec::new();
        for limit in LIMITS {
            let wanted = value(limit, entry.limits.as_ref());
            if wanted.is_none() && !given_up.iter().any(|name| name == limit.name) {
                continue;
            }
            let is_same = |was: &WantedMachines| value(limit, was.limits.as_ref()) == wanted;
            // The change of a template's limit replaces a machine's own.
            let (initial, is_replaced) = self.inherited(machines, limit);
            match (wanted, value(limit, has).filter(|_| is_prefix || !is_replaced)) {
                (Some(wanted), None) => {
                    let what = &format!("limit {}", limit.name);
                    if !(is_prefix && self.is_set_up(machines) && self.spares_removal(machines, what, is_same)) {
                        (limit.set)(&mut set, wanted);
                    }
                }
                (Some(wanted), Some(has)) if has != wanted => {
                    let what = &format!("limit {}", limit.name);
                    let is_initial = !is_prefix && has == initial;
                    let differing = Differing { machines, what, has: &limit.text(has), is_initial };
                    if !self.spares(&differing, is_same) {
                        (limit.set)(&mut set, wanted);
                    }
                }
                (None, Some(has)) if is_prefix || has != initial => {
                    (limit.set)(&mut set, initial);
                    undone.push(limit);
                }
                _ => {}
            }
        }
        self.set_limits.insert(machines, set);
        (set, undone)
    }

    pub(super) fn limits(&mut self, entry: &'a WantedMachines) {
        let (set, _) = self.changed_limits(entry, self.observed.limits.get(&entry.machines));
        if set != Limits::default() {
            self.step(&entry.machines, format!("limit {}", texts(&set).join(", ")), Change::Limits(set));
        }
    }

    pub(super) fn template(&mut self, entry: &'a WantedMachines) {
        let machines = &*entry.machines;
        let found = self.observed.template(&entry.machines);
        let (set, undone) = self.changed_limits(entry, found.and_then(|found| found.limits.as_ref()));
        self.template_limits.entry(machines).or_default();
        let wider = self.observed.templates.iter().filter(|one| Selector(&one.machines).covers(machines));
        let giving = wider.filter_map(|one| Some((narrowness(&one.machines), one.module.as_ref()?.size))).max();
        if let Some((_, size)) = giving.filter(|(_, size)| (1..*size).contains(&set.module_bytes)) {
            self.plan.obstacles.push(format!(
                "{machines}: the template's module has {size} bytes: deploy a smaller one before you lower module_bytes"
            ));
        }
        let mut change = SetTemplate { limits: Some(set), ..SetTemplate::default() };
        let mut parts = texts(&set);
        if let Some((quota, replicas)) = self.changed_quota(entry, found) {
            let most = counted(quota.into(), "machine");
            let each = counted(replicas.into(), "replica");
            let none = "writes create no machines".to_owned();
            let text = match quota {
                0 if found.is_some_and(|found| found.quota == 0) => format!("{each} for new machines"),
                0 => none.clone(),
                _ => format!("writes create up to {most}, with {each} each"),
            };
            // Without a module, writes create nothing yet.
            if giving.is_some() && quota > found.map_or(0, |found| found.quota) {
                let opening = SetTemplate { quota: Some(quota), replicas, ..SetTemplate::default() };
                self.openings.push(template_step(machines, &[text], opening));
                parts.extend(found.is_none().then_some(none));
            } else {
                (change.quota, change.replicas) = (Some(quota), replicas);
                parts.push(text);
            }
        }
        if !parts.is_empty() {
            self.plan.steps.push(template_step(machines, &parts, change));
        }
        // Machines keep a limit that their template loses, so they have got the initial value first.
        if !undone.is_empty() {
            let (unset_limits, parts): (_, Vec<_>) =
                undone.iter().map(|limit| (limit.name.to_owned(), format!("no {}", limit.name))).unzip();
            self.plan.steps.push(template_step(
                machines,
                &parts,
                SetTemplate { unset_limits, ..SetTemplate::default() },
            ));
        }
    }

    /// The quota of a template, and the replicas of the machines that writes create; `None` if it has them.
    fn changed_quota(&mut self, entry: &WantedMachines, found: Option<&Template>) -> Option<(u32, u32)> {
        let machines = &*entry.machines;
        let is_given_up = !self.own("template", machines, entry.quota.map(|_| "quota")).is_empty();
        let Some(found) = found else { return Some((entry.quota.unwrap_or(0), self.possible(entry.replicas))) };
        let mut chosen = |what, has: u32, wanted: Option<u32>, of: fn(&WantedMachines) -> Option<u32>| {
            let differing = Differing { machines, what, has: &has.to_string(), is_initial: found.quota == 0 };
            wanted.map(|new| if new != has && self.spares(&differing, |was| of(was) == wanted) { has } else { new })
        };
        let quota = chosen("quota", found.quota, entry.quota, |was| was.quota);
        let has = if found.replicas == 0 { REPLICAS_DEFAULT } else { found.replicas };
        let replicas = chosen("number of replicas of new machines", has, entry.replicas, |was| was.replicas);
        // An older command line always set the quota, and did not record that.
        let is_implied = self.purpose != Purpose::Drift
            && self.past.deployed.is_some_and(|was| was.kind() == Kind::Recorded)
            && self.past.entry(machines).is_some();
        let quota = quota.unwrap_or(if is_given_up || is_implied { 0 } else { found.quota });
        let replicas = self.possible(replicas.or(Some(has)));
        (quota != found.quota || replicas != has).then_some((quota, replicas))
    }

    /// Gives the machines that exist the number of replicas that the file names. Those with a narrower entry are left to that.
    pub(super) fn replicas(&mut self, entry: &WantedMachines) {
        let machines = &*entry.machines;
        if entry.replicas.is_none() && self.past.entry(machines).is_some_and(|was| was.replicas.is_some()) {
            self.plan
                .notes
                .push(format!("{machines} keeps the number of its replicas, which the file no longer names"));
        }
        let Some(replicas) = entry.replicas.filter(|_| !self.revision.for_dev) else { return };
        let owners = self.owners(machines);
        let mut own = Vec::new();
        // One call serves the whole prefix, unless it has machines that it must leave alone.
        let is_all_own = owners.values().all(|owner| *owner == machines)
            && !self.observed.deferred.iter().any(|name| Selector(machines).covers(name));
        if self.changes_replicas(entry) {
            let names = owners.iter().filter(|(name, owner)| **owner == machines && **name != MAIN_NAME);
            let names: Vec<String> = names.map(|(name, _)| (*name).to_owned()).collect();
            self.plan.resized.extend(if is_all_own && !names.is_empty() { vec![machines.to_owned()] } else { names });
        }
        for (name, _) in self.observed.covered(machines).filter(|(_, machine)| machine.replicas != replicas) {
            if name == MAIN_NAME {
                self.plan.notes.push(format!("{MAIN_NAME} keeps its replicas: it has one on every host"));
            } else if owners.get(name) == Some(&machines) {
                own.push(name.to_owned());
            }
        }
        let has = &format!("different on {}", some_of(&own));
        let differing = Differing { machines, what: "number of replicas", has, is_initial: false };
        if own.is_empty() || self.spares(&differing, |was| was.replicas == entry.replicas) {
            return;
        }
        if !ClusterFeature::Healing.is_enabled_at(self.observed.level) {
            return self
                .plan
                .notes
                .push(format!("{machines} keeps the number of its replicas until all hosts are upgraded"));
        }
        if is_all_own {
            own = vec![machines.to_owned()];
        }
        self.plan.steps.extend(own.iter().map(|name| replicas_step(name, replicas)));
    }

    /// Like [`Self::replicas`], for one machine that has missed revisions.
    pub(super) fn replicas_of(&mut self, name: &str) {
        if name == MAIN_NAME || self.revision.for_dev {
            return;
        }
        let Some(entry) = self.covering(name).pop() else { return };
        let Some(replicas) = entry.replicas else { return };
        if self.changes_replicas(entry) {
            self.plan.resized.push(name.to_owned());
        }
        let differs = self.observed.machines.get(name).is_some_and(|machine| machine.replicas != replicas);
        let differing = Differing { machines: &entry.machines, what: "number of replicas", has: "", is_initial: false };
        if differs && !self.spares(&differing, |was| was.replicas == entry.replicas) {
            // It comes last, because copying a machine may take long.
            self.removals.push(replicas_step(name, replicas));
        }
    }

    /// Whether an entry's number of replicas is not one that has been deployed.
    fn changes_replicas(&self, wanted: &WantedMachines) -> bool {
        let has_same = |was: &Revision| entry(was, &wanted.machines).is_some_and(|was| was.replicas == wanted.replicas);
        ClusterFeature::Healing.is_enabled_at(self.observed.level) && !self.past.always(has_same)
    }
}
