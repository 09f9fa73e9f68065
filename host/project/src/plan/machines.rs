//! The part of a plan for machines and templates, with their limits and replicas. A limit that is removed from the file
//! returns to the value that a new machine would get.

use telegraft_directory::{ClusterFeature, MACHINES_MAX, MAIN_NAME, REPLICAS_DEFAULT};
use telegraft_ports::limit_names::{LIMITS, Limit};
use telegraft_proto::{
    Selector,
    v1::{CreateMachine, Limits, Revision, SetTemplate, Template, WantedMachines, revision::Kind},
};

use super::planner::{Planner, Purpose, ValueConflict};
use crate::{
    history::entry,
    observed::narrowness,
    steps::{Change, Step},
    text::{counted, list_names},
};

/// The value of a limit that machines get if the file sets none for them.
struct InheritedLimit {
    value: u64,
    /// Whether an earlier step of the plan sets it in a template, and so gives it to the existing machines too.
    is_set_by_plan: bool,
}

/// How many machines first writes may create from a template, and with how many replicas each.
struct CreationPolicy {
    quota: u32,
    replicas: u32,
}

/// A limit's value; `None` if it is not set.
fn limit_value(limit: &Limit, limits: Option<&Limits>) -> Option<u64> {
    limits.map(limit.of).filter(|value| *value > 0)
}

/// The limits that are set, each as `name=value`.
fn limit_texts(limits: &Limits) -> Vec<String> {
    LIMITS
        .iter()
        .filter_map(|limit| Some(format!("{}={}", limit.name, limit.format_value(limit_value(limit, Some(limits))?))))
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
    /// The number of replicas to ask for. A machine normally gets the file's number even with too few hosts, and grows
    /// to it as hosts join. The cluster of `telegraft dev` never gets more hosts, so there the number is reduced.
    fn effective_replicas(&self, replicas: Option<u32>) -> u32 {
        replicas.unwrap_or(REPLICAS_DEFAULT).min(match self.observed.hosts {
            0..3 if self.revision.for_dev => 1,
            3..5 if self.revision.for_dev => 3,
            _ => 5,
        })
    }

    /// Creates the machine that an entry names, unless it exists.
    pub(super) fn plan_machine(&mut self, entry: &'a WantedMachines) {
        let name = &entry.machines;
        let replicas = self.effective_replicas(entry.replicas);
        if self.observed.machines.contains_key(name) || self.observed.deferred.contains(name) {
            return;
        }
        self.created.insert(name);
        if self.observed.machine_count + self.created.len() > MACHINES_MAX {
            self.plan.obstacles.push(format!("{name}: a cluster has at most {MACHINES_MAX} machines: drop one first"));
        }
        // It must not take a template's module, which would run before the machine has its settings and webhooks.
        let create = CreateMachine { name: name.clone(), replicas, own_module: true, ..CreateMachine::default() };
        self.add_step(
            name,
            format!("create the machine, with {}", counted(replicas.into(), "replica")),
            Change::Create(create),
        );
    }

    /// The value of a limit that wider prefixes or the cluster's defaults give a new machine.
    fn inherited_limit(&self, machines: &str, limit: &Limit) -> InheritedLimit {
        let wider =
            self.template_limits.iter().filter(|(other, _)| **other != machines && Selector(other).covers(machines));
        let candidates = wider.filter_map(|(other, current)| {
            let planned = limit_value(limit, self.set_limits.get(other));
            Some((narrowness(other), planned.or(limit_value(limit, Some(current)))?, planned.is_some()))
        });
        match candidates.max() {
            Some((_, inherited, is_set_by_plan)) => InheritedLimit { value: inherited, is_set_by_plan },
            None => InheritedLimit { value: (limit.of)(&self.observed.default_limits), is_set_by_plan: false },
        }
    }

    /// Compares the file's limits for a machine or a template with those that it `has`. Returns the limits to set, and
    /// which of them only return to their inherited values because they have left the file.
    fn changed_limits(&mut self, entry: &'a WantedMachines, has: Option<&Limits>) -> (Limits, Vec<&'static Limit>) {
        let machines = &*entry.machines;
        let is_prefix = Selector(&entry.machines).is_prefix();
        let named = LIMITS.iter().filter(|limit| limit_value(limit, entry.limits.as_ref()).is_some());
        let given_up = self.claim("limit", machines, named.map(|limit| limit.name));
        let mut set = Limits::default();
        let mut reverted = Vec::new();
        for limit in LIMITS {
            let wanted = limit_value(limit, entry.limits.as_ref());
            if wanted.is_none() && !given_up.iter().any(|name| name == limit.name) {
                continue;
            }
            let is_same = |was: &WantedMachines| limit_value(limit, was.limits.as_ref()) == wanted;
            let inherited = self.inherited_limit(machines, limit);
            let initial = inherited.value;
            // When an earlier step changes a template's limit, that overwrites the limit of a machine, so its present
            // value no longer counts.
            let is_overwritten = !is_prefix && inherited.is_set_by_plan;
            let current = if is_overwritten { None } else { limit_value(limit, has) };
            match (wanted, current) {
                // The cluster lacks the limit. Only a template can have lost it to an operator.
                (Some(wanted), None) => {
                    let what = &format!("limit {}", limit.name);
                    let stays_removed =
                        is_prefix && self.is_set_up(machines) && self.spares_removal(machines, what, is_same);
                    if !stays_removed {
                        (limit.set)(&mut set, wanted);
                    }
                }
                // The cluster has another value.
                (Some(wanted), Some(has)) if has != wanted => {
                    let what = &format!("limit {}", limit.name);
                    let is_initial = !is_prefix && has == initial;
                    let conflict = ValueConflict { machines, what, actual: &limit.format_value(has), is_initial };
                    if !self.spares(&conflict, is_same) {
                        (limit.set)(&mut set, wanted);
                    }
                }
                // The limit has left the file.
                (None, Some(has)) if is_prefix || has != initial => {
                    (limit.set)(&mut set, initial);
                    reverted.push(limit);
                }
                _ => {}
            }
        }
        self.set_limits.insert(machines, set);
        (set, reverted)
    }

    /// Plans the limits of a machine that the file names.
    pub(super) fn plan_limits(&mut self, entry: &'a WantedMachines) {
        let (set, _) = self.changed_limits(entry, self.observed.limits.get(&entry.machines));
        if set != Limits::default() {
            self.add_step(&entry.machines, format!("limit {}", limit_texts(&set).join(", ")), Change::Limits(set));
        }
    }

    /// Plans the limits, the quota and the replicas of a prefix's template. Its module is planned with the other
    /// modules.
    pub(super) fn plan_template(&mut self, entry: &'a WantedMachines) {
        let machines = &*entry.machines;
        let existing = self.observed.template(&entry.machines);
        let (set, reverted) = self.changed_limits(entry, existing.and_then(|existing| existing.limits.as_ref()));
        self.template_limits.entry(machines).or_default();
        let wider = self.observed.templates.iter().filter(|one| Selector(&one.machines).covers(machines));
        // The size of the module that new machines get from the narrowest template that has one.
        let module_bytes = wider
            .filter_map(|one| Some((narrowness(&one.machines), one.module.as_ref()?.size)))
            .max()
            .map(|(_, size)| size);
        if let Some(size) = module_bytes.filter(|size| (1..*size).contains(&set.module_bytes)) {
            self.plan.obstacles.push(format!(
                "{machines}: the template's module has {size} bytes: deploy a smaller one before you lower module_bytes"
            ));
        }
        let mut change = SetTemplate { limits: Some(set), ..SetTemplate::default() };
        let mut parts = limit_texts(&set);
        if let Some(CreationPolicy { quota, replicas }) = self.changed_creation_policy(entry, existing) {
            let most = counted(quota.into(), "machine");
            let each = counted(replicas.into(), "replica");
            let none = "writes create no machines".to_owned();
            let text = match quota {
                0 if existing.is_some_and(|existing| existing.quota == 0) => format!("{each} for new machines"),
                0 => none.clone(),
                _ => format!("writes create up to {most}, with {each} each"),
            };
            // A higher quota must wait for the revision's module, or writes would create machines with the old one. If
            // no template has a module yet, writes create nothing, so the quota can be set at once.
            let raises_quota = quota > existing.map_or(0, |existing| existing.quota);
            if module_bytes.is_some() && raises_quota {
                let raise = SetTemplate { quota: Some(quota), replicas, ..SetTemplate::default() };
                self.quota_raises.push(template_step(machines, &[text], raise));
                if existing.is_none() {
                    parts.push(none);
                }
            } else {
                change.quota = Some(quota);
                change.replicas = replicas;
                parts.push(text);
            }
        }
        if !parts.is_empty() {
            self.plan.steps.push(template_step(machines, &parts, change));
        }
        // Machines keep a limit that their template loses. So the step above has first set it to the inherited value,
        // and only this step unsets it.
        if !reverted.is_empty() {
            let (unset_limits, parts): (_, Vec<_>) =
                reverted.iter().map(|limit| (limit.name.to_owned(), format!("no {}", limit.name))).unzip();
            self.plan.steps.push(template_step(
                machines,
                &parts,
                SetTemplate { unset_limits, ..SetTemplate::default() },
            ));
        }
    }

    /// The quota and the replicas to set for a template; `None` if the `existing` template already has them.
    fn changed_creation_policy(
        &mut self,
        entry: &WantedMachines,
        existing: Option<&Template>,
    ) -> Option<CreationPolicy> {
        let machines = &*entry.machines;
        let has_left_file = !self.claim("template", machines, entry.quota.map(|_| "quota")).is_empty();
        let Some(existing) = existing else {
            return Some(CreationPolicy {
                quota: entry.quota.unwrap_or(0),
                replicas: self.effective_replicas(entry.replicas),
            });
        };
        // Chooses between the file's value and the `current` one, which may be spared. `None` if the file has no value.
        let mut choose = |what, current: u32, wanted: Option<u32>, value_in: fn(&WantedMachines) -> Option<u32>| {
            let new = wanted?;
            let conflict =
                ValueConflict { machines, what, actual: &current.to_string(), is_initial: existing.quota == 0 };
            let is_spared = new != current && self.spares(&conflict, |was| value_in(was) == wanted);
            Some(if is_spared { current } else { new })
        };
        let quota = choose("quota", existing.quota, entry.quota, |was| was.quota);
        let current_replicas = if existing.replicas == 0 { REPLICAS_DEFAULT } else { existing.replicas };
        let replicas =
            choose("number of replicas of new machines", current_replicas, entry.replicas, |was| was.replicas);
        // An older command line always set the quota, but did not record that the project owns it.
        let was_owned_implicitly = self.purpose != Purpose::Drift
            && self.past.deployed.is_some_and(|was| was.kind() == Kind::Recorded)
            && self.past.entry(machines).is_some();
        let quota = quota.unwrap_or(if has_left_file || was_owned_implicitly { 0 } else { existing.quota });
        let replicas = self.effective_replicas(replicas.or(Some(current_replicas)));
        (quota != existing.quota || replicas != current_replicas).then_some(CreationPolicy { quota, replicas })
    }

    /// Gives existing machines the number of replicas that their entry names. A machine that a narrower entry covers is
    /// left to that entry.
    pub(super) fn plan_replicas(&mut self, entry: &WantedMachines) {
        let machines = &*entry.machines;
        if entry.replicas.is_none() && self.past.entry(machines).is_some_and(|was| was.replicas.is_some()) {
            self.plan
                .notes
                .push(format!("{machines} keeps the number of its replicas, which the file no longer names"));
        }
        if self.revision.for_dev {
            return;
        }
        let Some(replicas) = entry.replicas else { return };
        let owners = self.owners(machines);
        let mut to_resize = Vec::new();
        // One step can resize the whole prefix, unless some of its machines belong to a narrower entry or are deferred.
        let resizes_whole_prefix = owners.values().all(|owner| *owner == machines)
            && !self.observed.deferred.iter().any(|name| Selector(machines).covers(name));
        if self.changes_replicas(entry) {
            let names = owners.iter().filter(|(name, owner)| **owner == machines && **name != MAIN_NAME);
            let names: Vec<String> = names.map(|(name, _)| (*name).to_owned()).collect();
            self.plan.resized.extend(if resizes_whole_prefix && !names.is_empty() {
                vec![machines.to_owned()]
            } else {
                names
            });
        }
        for (name, _) in self.observed.machines_covered_by(machines).filter(|(_, machine)| machine.replicas != replicas)
        {
            if name == MAIN_NAME {
                self.plan.notes.push(format!("{MAIN_NAME} keeps its replicas: it has one on every host"));
            } else if owners.get(name) == Some(&machines) {
                to_resize.push(name.to_owned());
            }
        }
        let has = &format!("different on {}", list_names(&to_resize));
        let conflict = ValueConflict { machines, what: "number of replicas", actual: has, is_initial: false };
        if to_resize.is_empty() || self.spares(&conflict, |was| was.replicas == entry.replicas) {
            return;
        }
        if !ClusterFeature::Healing.is_enabled_at(self.observed.level) {
            return self
                .plan
                .notes
                .push(format!("{machines} keeps the number of its replicas until all hosts are upgraded"));
        }
        if resizes_whole_prefix {
            to_resize = vec![machines.to_owned()];
        }
        self.plan.steps.extend(to_resize.iter().map(|name| replicas_step(name, replicas)));
    }

    /// Like [`Self::plan_replicas`], for one machine that has missed revisions.
    pub(super) fn catch_up_replicas(&mut self, name: &str) {
        if name == MAIN_NAME || self.revision.for_dev {
            return;
        }
        let Some(entry) = self.entries_covering(name).pop() else { return };
        let Some(replicas) = entry.replicas else { return };
        if self.changes_replicas(entry) {
            self.plan.resized.push(name.to_owned());
        }
        let differs = self.observed.machines.get(name).is_some_and(|machine| machine.replicas != replicas);
        let differing =
            ValueConflict { machines: &entry.machines, what: "number of replicas", actual: "", is_initial: false };
        if differs && !self.spares(&differing, |was| was.replicas == entry.replicas) {
            // It comes last, because copying a machine may take long.
            self.removals.push(replicas_step(name, replicas));
        }
    }

    /// Whether the file has changed an entry's number of replicas since it was last deployed, and the cluster can
    /// resize.
    fn changes_replicas(&self, wanted: &WantedMachines) -> bool {
        let has_same = |was: &Revision| entry(was, &wanted.machines).is_some_and(|was| was.replicas == wanted.replicas);
        ClusterFeature::Healing.is_enabled_at(self.observed.level) && !self.past.all_have(has_same)
    }
}
