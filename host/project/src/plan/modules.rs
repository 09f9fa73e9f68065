//! The part of a plan for modules. Each machine and each template gets exactly the revision's digest, whatever it has
//! now. Machines get their modules before the machines that call them.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::{ClusterFeature, Grant};
use telegraft_ports::limit_names::LIMITS;
use telegraft_proto::{
    Selector,
    v1::{
        ActivateModule, DeployedModule, Limits, ModuleInfo, Revision, Rollout, SetTemplate, StartRollout, TryModule,
        revision::Kind, revision_progress, rollout::State,
    },
};

use super::planner::{Planner, Purpose};
use crate::{
    history::{entry, is_canceled, missed_revisions, module_for, modules_of, revision_state},
    observed::ObservedMachine,
    steps::Change,
    text::{list_names, printable, short_digest},
    trials::{Trial, allowed_losses},
};

fn digest_of(module: Option<&ModuleInfo>) -> &str {
    module.map_or("", |module| &module.digest)
}

/// Whether a rollout gives a prefix the module that `modules` want for it.
fn rolls_out_one_of(rollout: &Rollout, modules: &[DeployedModule]) -> bool {
    !rollout.rolls_back && modules.iter().any(|one| one.machines == rollout.machines && one.digest == rollout.digest)
}

/// Sorts the positions of a list topologically: position `n` comes after those in `needs[n]`, as far as cycles allow.
fn topological_order(needs: &[Vec<usize>]) -> Vec<usize> {
    let mut order = Vec::new();
    let mut seen = BTreeSet::new();
    // A depth-first search. A position is pushed twice: first to visit its needs, and then, as ready, to be emitted
    // after them.
    let mut stack: Vec<_> = (0..needs.len()).rev().map(|position| (position, false)).collect();
    while let Some((position, is_ready)) = stack.pop() {
        if is_ready {
            order.push(position);
        } else if seen.insert(position) {
            stack.push((position, true));
            stack.extend(needs[position].iter().rev().map(|needed| (*needed, false)));
        }
    }
    order
}

impl<'a> Planner<'a> {
    /// Whether the revision goes back to earlier modules, so that their activations may run downgrades.
    fn returns_to_earlier_modules(&self) -> bool {
        matches!(self.revision.kind(), Kind::Rollback | Kind::Return)
    }

    /// The losses that the revision's activations accept.
    fn allowed_losses(&self) -> Vec<String> {
        let Revision { allowed_losses: named, allow_edited_migrations, for_dev, .. } = self.revision;
        allowed_losses(named, *allow_edited_migrations, *for_dev)
    }

    /// The losses that the revision's rollout for a prefix accepts. A cluster that is being upgraded cannot store any.
    fn allowed_losses_of_rollout(&mut self, machines: &str) -> Vec<String> {
        let allowed = self.allowed_losses();
        if ClusterFeature::RolloutLosses.is_enabled_at(self.observed.level) {
            return allowed;
        }
        if !allowed.is_empty() && !self.revision.for_dev {
            self.plan.obstacles.push(format!(
                "{machines}: a rollout can accept losses only when all hosts run this version: finish the upgrade first"
            ));
        }
        Vec::new()
    }

    /// Plans the modules of all machines and templates.
    pub(super) fn plan_modules(&mut self) {
        let joined_rollouts = self.plan_open_rollouts();
        for module in self.modules_in_order() {
            self.repeat_missed_downgrades(&module.machines, module);
            if Selector(&module.machines).is_prefix() {
                self.plan_rollout(module, joined_rollouts.contains(&&*module.machines));
            } else {
                self.plan_activation(&module.machines, module);
            }
            // These templates now have the new module, so their quotas may rise.
            self.plan
                .steps
                .extend(self.quota_raises.extract_if(.., |step| Selector(&module.machines).covers(&step.target)));
        }
        self.plan.steps.append(&mut self.quota_raises);
    }

    /// The revision's modules in the order of their steps: machines come before those that call them, and otherwise new
    /// machines come before running ones.
    fn modules_in_order(&self) -> Vec<&'a DeployedModule> {
        let is_running = |module: &DeployedModule| {
            self.observed.machines_covered_by(&module.machines).any(|(_, machine)| machine.module.is_some())
        };
        let mut modules: Vec<_> = modules_of(self.revision).iter().map(|module| (is_running(module), module)).collect();
        modules.sort_by_key(|(is_running, _)| *is_running);
        let (running, modules): (Vec<bool>, Vec<&'a DeployedModule>) = modules.into_iter().unzip();
        let callees: Vec<_> = modules.iter().map(|module| self.callees_of(&module.machines)).collect();
        let calls = |from: usize, to: usize| callees[from].iter().any(|one| one.overlaps(&modules[to].machines));
        // If two call each other, a new one goes first, because the running one can already answer its calls.
        let waits_for = |from: usize, to: usize| calls(from, to) && (running[from] || !calls(to, from));
        let positions = || 0..modules.len();
        let needs: Vec<Vec<usize>> =
            positions().map(|from| positions().filter(|to| waits_for(from, *to)).collect()).collect();
        topological_order(&needs).into_iter().map(|position| modules[position]).collect()
    }

    /// The names and prefixes that some machines may call, according to their grants in the file.
    fn callees_of(&self, machines: &str) -> Vec<Selector<'a>> {
        let own = self.entries.iter().copied().filter(|entry| Selector(machines).covers(&entry.machines));
        own.flat_map(|entry| &entry.grants).map(|grant| Selector(Grant::split(grant).machines.unwrap_or("*"))).collect()
    }

    /// Whether a rollout is left over from one of the failed revisions just before this one.
    fn is_leftover_rollout(&self, rollout: &Rollout) -> bool {
        let earlier = self.history.iter().filter(|one| one.number < self.revision.number);
        earlier.take_while(|one| revision_state(one) == revision_progress::State::Failed).any(|one| {
            one.progress.as_ref().is_some_and(|progress| progress.rollout == rollout.number)
                || (rolls_out_one_of(rollout, modules_of(one)) && !rolls_out_one_of(rollout, modules_of(self.revision)))
        })
    }

    /// Whether a step of a leftover rollout may still give a machine of a prefix another module. Canceling a rollout
    /// does not wait for its steps, but a machine refuses them once a later rollout has reached it.
    fn may_get_late_step(&self, machines: &str) -> bool {
        let all = &self.observed.rollouts;
        let done = all.iter().filter(|one| one.state() == State::Done && Selector(&one.machines).covers(machines));
        let fence = done.map(|one| one.number).max().unwrap_or(0);
        let mut later = all.iter().filter(|one| one.number > fence && Selector(&one.machines).overlaps(machines));
        self.purpose != Purpose::Drift
            && self.observed.machines_covered_by(machines).next().is_some()
            && later.any(|one| self.is_leftover_rollout(one) && !rolls_out_one_of(one, modules_of(self.revision)))
    }

    /// Decides for each open rollout whether the plan cancels it, joins it, or is blocked by it. Returns the prefixes
    /// of the joined rollouts, which already do what the revision wants.
    fn plan_open_rollouts(&mut self) -> Vec<&'a str> {
        let wanted = modules_of(self.revision);
        let mut joined = Vec::new();
        for rollout @ Rollout { number, machines, .. } in &self.observed.rollouts {
            let state_name = match rollout.state() {
                State::Running => "running",
                State::Paused => "paused",
                State::Stopped => "stopped",
                _ => continue,
            };
            let is_in_the_way = wanted.iter().any(|one| Selector(&one.machines).overlaps(machines));
            // A cluster without revisions does not know which deployment has failed. So there, any stopped rollout to
            // another module counts as left over.
            let is_presumed_leftover = !ClusterFeature::Revisions.is_enabled_at(self.observed.level)
                && rollout.state() == State::Stopped
                && !rolls_out_one_of(rollout, wanted)
                && wanted.iter().any(|one| Selector(&one.machines).covers(machines));
            // A new submission must not resume a rollout that an operator has paused.
            let is_paused_before_submission = rollout.state() == State::Paused && self.purpose == Purpose::Submission;
            if self.is_leftover_rollout(rollout) || is_presumed_leftover {
                self.add_step(
                    machines,
                    format!("cancel rollout {number}, which is {state_name}"),
                    Change::CancelRollout(*number),
                );
            } else if rolls_out_one_of(rollout, wanted) && !is_paused_before_submission {
                joined.push(machines.as_str());
            } else if is_in_the_way {
                self.plan.obstacles.push(format!(
                    "rollout {number} for {machines} is {state_name}: let it finish, or end it with `telegraft rollout cancel {number}`"
                ));
            }
        }
        joined
    }

    /// The text of the step that gives machines `module`. `from` has the digests of the modules that they have now.
    fn module_step_text<'d>(
        &self,
        verb: &str,
        module: &DeployedModule,
        from: impl IntoIterator<Item = &'d str>,
    ) -> String {
        let from: BTreeSet<_> = from.into_iter().filter(|one| !one.is_empty() && *one != module.digest).collect();
        let to = short_digest(&module.digest);
        if self.returns_to_earlier_modules() && !from.is_empty() {
            let from: Vec<_> = from.into_iter().map(|digest| short_digest(digest).to_owned()).collect();
            let back = if self.revision.kind() == Kind::Rollback { "roll back" } else { "return" };
            return format!("{back} from {} to {to}", list_names(&from));
        }
        let wanted = entry(self.revision, &module.machines).and_then(|entry| entry.module.as_ref());
        let source = wanted.map(|wanted| &wanted.source).filter(|source| !source.is_empty());
        format!("{verb} {} ({to})", printable(source.unwrap_or(&self.observed.project)))
    }

    /// Makes the machines of a name or a prefix run the downgrades of rollbacks that they have missed while they were
    /// deferred, before they get `module`. The new module may reuse the number of a migration that such a rollback has
    /// undone on all other machines.
    pub(super) fn repeat_missed_downgrades(&mut self, machines: &'a str, module: &DeployedModule) {
        let observed = self.observed;
        for (name, machine) in observed.machines_covered_by(machines) {
            let Some(active) = machine.module.as_ref().filter(|active| active.digest != module.digest) else {
                continue;
            };
            if !machine.downgrades {
                continue;
            }
            let Some((missed, earlier)) = self.missed_downgrade(name, active) else { continue };
            if earlier.digest == module.digest && self.returns_to_earlier_modules() {
                // The ordinary activation of `module` is that downgrade already.
                continue;
            }
            let activation = ActivateModule {
                machine: name.to_owned(),
                digest: earlier.digest.clone(),
                returns: true,
                expected_index: Some(active.activated_index),
                allowed_losses: [self.allowed_losses(), missed.allowed_losses.clone()].concat(),
                ..ActivateModule::default()
            };
            let text = format!(
                "roll back from {} to {}, as the other machines have",
                short_digest(&active.digest),
                short_digest(&earlier.digest)
            );
            self.add_step(name, text, Change::Activate(activation));
            self.add_trial(name, name, earlier, vec![name.to_owned()], Some(machine));
            if let Some(trial) = self.plan.trials.last_mut() {
                trial.request.returns = true;
                trial.allowed_earlier.clone_from(&missed.allowed_losses);
            }
            self.downgraded.insert(name);
        }
    }

    /// The module to which a machine should have been downgraded from its `active` one, by a rollback or a return that
    /// it has missed, with that revision. If there are several, the one with the lowest schema version.
    fn missed_downgrade(&self, name: &str, active: &ModuleInfo) -> Option<(&'a Revision, &'a DeployedModule)> {
        let has_active = |one: &&Revision| module_for(one, name).is_some_and(|module| module.digest == active.digest);
        let last_with_active = self.history.iter().find(has_active)?.number;
        // A downgrade deletes data. Once an operator has canceled the revision that owed it, a deployment must not run
        // it.
        let still_owed =
            missed_revisions(self.revision.number, self.history, name).into_iter().take_while(|one| !is_canceled(one));
        let returns = still_owed
            .filter(|one| one.number > last_with_active && matches!(one.kind(), Kind::Rollback | Kind::Return));
        let lower = returns.filter_map(|revision| {
            let module = module_for(revision, name)?;
            let described = entry(revision, &module.machines)?.module.as_ref()?;
            (described.name == active.name && described.schema < active.schema)
                .then_some((described.schema, (revision, module)))
        });
        lower.min_by_key(|(schema, _)| *schema).map(|(_, missed)| missed)
    }

    /// Plans the activation of a module on one machine, with its dry run, unless the machine has that module or is
    /// deferred.
    pub(super) fn plan_activation(&mut self, name: &str, module: &DeployedModule) {
        if self.observed.deferred.contains(name) {
            return;
        }
        let found = self.observed.machines.get(name);
        let active = found.and_then(|machine| machine.module.as_ref());
        if found.is_none() && !self.created.contains(name) {
            return self.plan.obstacles.push(format!(
                "{name} has been dropped, and a rollback creates no machine: restore it, or run `telegraft machine create {name}`"
            ));
        }
        if digest_of(active) == module.digest {
            return;
        }
        let activation = ActivateModule {
            machine: name.to_owned(),
            digest: module.digest.clone(),
            returns: self.returns_to_earlier_modules(),
            // The index of the downgrade's activation is not known yet.
            expected_index: (!self.downgraded.contains(name))
                .then(|| active.map_or(0, |active| active.activated_index)),
            allowed_losses: self.allowed_losses(),
            ..ActivateModule::default()
        };
        self.add_step(
            name,
            self.module_step_text("activate", module, [digest_of(active)]),
            Change::Activate(activation),
        );
        self.add_trial(name, name, module, vec![name.to_owned()], found);
    }

    /// Plans the module of a prefix: a rollout if one is needed, its dry runs, and the templates of longer prefixes.
    /// `joins_open_rollout` is whether a rollout of this module is already open.
    fn plan_rollout(&mut self, module: &'a DeployedModule, joins_open_rollout: bool) {
        let DeployedModule { machines, digest } = module;
        let observed = self.observed;
        // The machines that lack the module, grouped by their entry of the file and by the module that they have. The
        // machines of a group are alike, so each group gets one trial, which is described by its first machine.
        let owners = self.owners(machines);
        let mut outdated = BTreeMap::<_, (&ObservedMachine, Vec<String>)>::new();
        for (name, machine) in observed.machines_covered_by(machines) {
            let owner = owners.get(name).copied().unwrap_or(machines);
            let active_digest = digest_of(machine.module.as_ref());
            if active_digest != digest {
                let (_, names) = outdated.entry((owner, active_digest)).or_insert((machine, Vec::new()));
                names.push(name.to_owned());
            }
        }
        let created: Vec<&str> = self.created.iter().copied().filter(|name| Selector(machines).covers(name)).collect();
        let template_digest = digest_of(observed.template(machines).and_then(|template| template.module.as_ref()));
        let template_is_outdated = self.template_limits.contains_key(&**machines) && template_digest != digest;
        let rolls_out =
            joins_open_rollout || template_is_outdated || !outdated.is_empty() || self.may_get_late_step(machines);
        if rolls_out {
            let text = self.module_step_text(
                "roll out",
                module,
                outdated.keys().map(|(_, has)| *has).chain([template_digest]),
            );
            let prefix = machines.clone();
            let digest = digest.clone();
            let returns = self.returns_to_earlier_modules();
            let allowed_losses = self.allowed_losses_of_rollout(machines);
            let start = StartRollout { machines: prefix, digest, returns, allowed_losses, ..StartRollout::default() };
            self.add_step(machines, text, Change::RollOut(start));
        }
        // The module is also tried on an empty machine, as the template would create it. `telegraft dev` skips that if
        // it has other dry runs, because it shows a failure of the next new machine soon enough.
        let tries_future_machine = template_is_outdated && (outdated.is_empty() || !self.revision.for_dev);
        for ((owner, _), (first, names)) in outdated {
            self.add_trial(machines, owner, module, names, Some(first));
        }
        for name in &created {
            if rolls_out {
                self.add_trial(machines, name, module, vec![(*name).to_owned()], None)
            } else {
                self.plan_activation(name, module)
            }
        }
        if tries_future_machine {
            self.add_trial(machines, machines, module, vec![machines.clone()], None);
        }
        // A rollout that has machines changes the templates of longer prefixes by itself.
        let has_machines = !created.is_empty() || observed.machines_covered_by(machines).next().is_some();
        if !(rolls_out && has_machines) {
            self.plan_longer_templates(module);
        }
    }

    /// Gives a prefix's module to the templates of longer prefixes that have another module of their own.
    fn plan_longer_templates(&mut self, module: &DeployedModule) {
        let DeployedModule { machines, digest } = module;
        let observed = self.observed;
        let longer = observed
            .templates
            .iter()
            .filter(|one| one.machines != *machines && Selector(machines).covers(&one.machines));
        for one in longer.filter(|one| one.module.as_ref().is_some_and(|has| has.digest != *digest)) {
            let change =
                SetTemplate { machines: one.machines.clone(), module: digest.clone(), ..SetTemplate::default() };
            self.add_step(
                &one.machines,
                format!("set the template: the module {}", short_digest(digest)),
                Change::Template(change),
            );
        }
    }

    /// Adds a trial of `module` on `machines`, for the step whose target is `target`. The dry runs use the settings and
    /// limits that earlier steps set for the file's entry `owner`. `first` is the first of the machines, or `None` if
    /// they do not exist yet.
    fn add_trial(
        &mut self,
        target: &str,
        owner: &str,
        module: &DeployedModule,
        mut machines: Vec<String>,
        first: Option<&ObservedMachine>,
    ) {
        // A dry run would begin with the data from before the downgrade.
        machines.retain(|name| !self.downgraded.contains(name.as_str()));
        if machines.is_empty() || !matches!(self.purpose, Purpose::Submission | Purpose::CatchUp) {
            return;
        }
        let digest = module.digest.clone();
        let empty = first.is_none();
        let mut limits = Limits::default();
        let mut request = TryModule {
            digest,
            stored: true,
            empty,
            returns: self.returns_to_earlier_modules() && !empty,
            ..TryModule::default()
        };
        for entry in self.entries_covering(owner) {
            // Entries come widest first. A value that a narrower entry has hides the change that a wider one makes.
            request.settings.retain(|name, _| entry.settings.iter().all(|own| own.name != *name));
            let set = self.set_settings.get(&*entry.machines).into_iter().flatten();
            request.settings.extend(set.map(|one| (one.name.clone(), one.value.clone())));
            let set = self.set_limits.get(&*entry.machines).copied().unwrap_or_default();
            for limit in LIMITS
                .iter()
                .filter(|limit| (limit.of)(&set) > 0 || entry.limits.is_some_and(|own| (limit.of)(&own) > 0))
            {
                (limit.set)(&mut limits, (limit.of)(&set));
            }
        }
        request.limits = Some(limits).filter(|limits| *limits != Limits::default());
        let project_machines: Vec<_> =
            self.before.machines.iter().map(|own| Selector(own)).filter(|own| own.overlaps(owner)).collect();
        let is_foreign = !machines.iter().all(|name| project_machines.iter().any(|own| own.covers(name)));
        let target = target.to_owned();
        let has = first.cloned().unwrap_or_default();
        self.plan.trials.push(Trial { machines, target, request, first_machine: has, is_foreign, ..Trial::default() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receivers_come_before_their_callers_and_a_cycle_loses_none() {
        assert_eq!(topological_order(&[vec![1, 2], vec![2], vec![], vec![]]), [2, 1, 0, 3]);
        assert_eq!(topological_order(&[vec![0, 1], vec![2], vec![0]]), [2, 1, 0]);
    }
}
