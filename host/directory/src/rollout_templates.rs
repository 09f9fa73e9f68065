//! How a rollout changes the modules of templates, so that new machines match the present ones, and how its rollback
//! changes them back.

use telegraft_proto::internal::{ClusterModule, ReplacedModule, RolloutRecord, TemplateRecord};

use crate::{cluster_modules::prefix_covers, features::ClusterFeature, state::State};

/// The templates that follow a rollout: that of its prefix, and those of longer ones that have a module of their own.
pub(crate) fn affected_templates<'s>(
    state: &'s State,
    rollout: &'s RolloutRecord,
) -> impl Iterator<Item = &'s TemplateRecord> {
    let covered = state.templates.values().filter(|template| prefix_covers(&rollout.machines, &template.machines));
    covered.filter(|template| template.module.is_some() || template.machines == rollout.machines).map(|one| &**one)
}

/// Gives a rollout's module to its templates. The rollout remembers their former modules for its rollback, unless it
/// `returns` to an earlier module: such a rollout cannot be rolled back.
pub(crate) fn give_module_to_templates(state: &mut State, rollout: &mut RolloutRecord) {
    let differing = affected_templates(state, rollout).filter(|template| template.module != rollout.module);
    let replaced = differing.map(|one| ReplacedModule { machines: one.machines.clone(), module: one.module.clone() });
    for replaced in replaced.collect::<Vec<_>>() {
        state.set_template_module(&replaced.machines, rollout.module.clone());
        rollout.templates.retain(|known| known.machines != replaced.machines);
        if !rollout.returns {
            rollout.templates.push(replaced);
        }
    }
}

/// Returns the templates that still have a rollout's module to their earlier ones. If all machines with that module are
/// rolled back, this includes templates that got it from another rollout.
pub(crate) fn roll_back_templates(state: &mut State, rollout: &mut RolloutRecord) {
    let digest = |module: &Option<ClusterModule>| module.as_ref().map(|module| module.digest.clone());
    let own_digest = digest(&rollout.module);
    let of_all = rollout.back.is_some_and(|back| back.of_all);
    let others = state.rollouts.values().rev().filter(|other| of_all && digest(&other.module) == own_digest);
    let mut replaced = std::mem::take(&mut rollout.templates);
    let mut not_rolled_back = replaced.clone();
    replaced.extend(others.flat_map(|other| other.templates.iter().cloned()));
    for ReplacedModule { machines, module } in replaced {
        let has_own = state.templates.get(&machines).is_some_and(|template| digest(&template.module) == own_digest);
        if has_own && prefix_covers(&rollout.machines, &machines) {
            state.set_template_module(&machines, module);
            not_rolled_back.retain(|one| one.machines != machines);
        }
    }
    // Remember the templates that have another module now: the rollback of a later rollout may give them this module
    // again.
    if state.supports(ClusterFeature::RolloutTemplates) {
        rollout.templates = not_rolled_back;
    }
}

impl State {
    /// The templates of a rollout's prefix that give its module to new machines.
    pub fn templates_with_module_of<'s>(&'s self, rollout: &'s RolloutRecord) -> impl Iterator<Item = &'s str> {
        let digest = |module: &'s Option<ClusterModule>| module.as_ref().map(|module| &module.digest);
        affected_templates(self, rollout)
            .filter(move |one| digest(&one.module) == digest(&rollout.module))
            .map(|one| &*one.machines)
    }
}
