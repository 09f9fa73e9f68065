//! Templates: the module and the limits of the machines with a prefix, and whether a first write creates such a
//! machine. If several templates cover a machine, the longest prefix wins separately for the module, for each limit and
//! for the quota.
//!
//! A template remembers the index of the entry that set each limit. A machine takes only the limits that were set at
//! its `limits_after` or later, and not those in its `uncovered_limits`.

use std::sync::Arc;

use bytes::Bytes;
use telegraft_ports::{Code, Digest, Outcome, Rejection};
use telegraft_proto::{
    Selector,
    internal::{ChangeTemplate, ClusterModule, Limits, MachineRecord, TemplateRecord},
};

use crate::{
    features::ClusterFeature,
    roles::{check_machines, covering_patterns},
    state::State,
};

/// Maximum number of templates. Each host has them in memory, and they are listed in one message.
pub(crate) const TEMPLATES_MAX: usize = 1_000;

fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::module(code, message))
}

fn prefix_of(template: &TemplateRecord) -> &str {
    Selector(&template.machines).stem()
}

impl State {
    /// The templates that apply to a name, or to all machines of a prefix; that of the longest prefix first.
    fn templates_of(&self, name: &str) -> impl Iterator<Item = &TemplateRecord> {
        let patterns = (!self.templates.is_empty()).then(|| covering_patterns(name).rev());
        patterns.into_iter().flatten().filter_map(|machines| self.templates.get(&machines)).map(Arc::as_ref)
    }

    /// The module that templates give a new machine with this name.
    #[must_use]
    pub fn template_module(&self, name: &str) -> Option<&ClusterModule> {
        self.templates_of(name).find_map(|template| template.module.as_ref())
    }

    /// The limits that templates give a machine, as `(values, set_at)`. `None` if there are none.
    ///
    /// `set_at` has the same fields as `values`, but each holds the index of the entry that set that limit. Both are 0
    /// for a limit that no template sets.
    #[must_use]
    pub fn template_limits(&self, name: &str) -> Option<(Limits, Limits)> {
        let first = |one, other| if one == 0 { other } else { one };
        let all = self.templates_of(name).filter_map(|template| template.limits.zip(template.limits_set_at));
        all.reduce(|longer, shorter| (longer.0.zip(shorter.0, first), longer.1.zip(shorter.1, first)))
    }

    /// Like [`Self::template_limits`], for an existing machine. Its uncovered limits count as set at index 0, so it
    /// takes them only if it has never had anything from a prefix.
    #[must_use]
    pub fn inherited_limits(&self, machine: &MachineRecord) -> Option<(Limits, Limits)> {
        let (values, set_at) = self.template_limits(&machine.name)?;
        let uncovered = machine.uncovered_limits.unwrap_or_default();
        Some((values, set_at.zip(uncovered, |set_at, uncovered| if set_at == uncovered { 0 } else { set_at })))
    }

    /// The template by which a write creates a machine with this name, whether or not its quota is used up.
    #[must_use]
    pub fn creating_template(&self, name: &str) -> Option<&TemplateRecord> {
        self.template_module(name)?;
        self.templates_of(name).find(|template| template.quota > 0)
    }

    /// Like [`Self::creating_template`], if there is room for another machine.
    ///
    /// # Errors
    ///
    /// If no template lets a write create this machine, a restore awaits its name, or the quota is used up.
    pub fn check_first_write(&self, name: &str) -> Result<&TemplateRecord, Rejection> {
        let Some(template @ TemplateRecord { machines, quota, .. }) = self.creating_template(name) else {
            return refuse(Code::NotFound, format!("there is no machine {name}"));
        };
        self.unfinished_restores.check_not_awaited(name)?;
        if self.machine_count(template) < *quota {
            return Ok(template);
        }
        let message = format!(
            "the machine {name} is not created, because the quota of {machines} is used up ({quota}): an operator can drop \
             machines, or raise it with `quota` in the project's file, or with `telegraft template set --machine \
             '{machines}' --quota N`"
        );
        refuse(Code::ResourceExhausted, message)
    }

    /// Number of machines that have a template's prefix.
    #[must_use]
    pub fn machine_count(&self, template: &TemplateRecord) -> u32 {
        let from_the_first = None;
        u32::try_from(self.machines_with_prefix(prefix_of(template), from_the_first).count()).unwrap_or(u32::MAX)
    }

    /// Replaces the module of the template of exactly these machines, if there is one.
    pub(crate) fn set_template_module(&mut self, machines: &str, module: Option<ClusterModule>) {
        if let Some(template) = self.templates.get(machines) {
            self.put_template(TemplateRecord { module, ..TemplateRecord::clone(template) });
            self.rules.settings_version = self.index;
        }
    }

    pub(crate) fn put_template(&mut self, mut template: TemplateRecord) {
        if let Some(module) = &mut template.module {
            // Copy the digest: decoded bytes share their memory with the whole batch of entries, and would keep it
            // alive.
            module.digest = Bytes::copy_from_slice(&module.digest);
        }
        self.templates.insert(template.machines.clone(), Arc::new(template));
    }
}

/// Creates or changes a template.
pub(crate) fn change(state: &mut State, change: ChangeTemplate) -> Outcome {
    check(state, &change)?;
    let ChangeTemplate { machines, module, limits, unset_limits, quota, replicas } = change;
    let old = state.templates.get(&machines).map(|old| TemplateRecord::clone(old)).unwrap_or_default();
    let set = limits.unwrap_or_default();
    let unset = unset_limits.unwrap_or_default();
    let before = if unset == Limits::default() { Vec::new() } else { limits_set_at(state, &machines) };
    // A limit of 0 means "not set". First the unset limits are cleared, and then the set ones are overwritten.
    let changed = |old: Option<Limits>, new: Limits| {
        let kept = old.unwrap_or_default().zip(unset, |old, unset| if unset == 0 { old } else { 0 });
        Some(kept.zip(new, |kept, new| if new == 0 { kept } else { new })).filter(|all| *all != Limits::default())
    };
    let set_at = set.map(|_, value| if value == 0 { 0 } else { state.index });
    state.put_template(TemplateRecord {
        machines: machines.clone(),
        limits: changed(old.limits, set),
        limits_set_at: changed(old.limits_set_at, set_at),
        quota: quota.unwrap_or(old.quota),
        replicas: if replicas == 0 { old.replicas } else { replicas },
        ..old
    });
    if let Some(module) = module {
        state.claim_module(&module.digest)?;
        state.set_template_module(&machines, Some(module));
    }
    skip_uncovered_limits(state, before);
    state.rules.settings_version = state.index;
    Ok(Bytes::new())
}

/// Refuses a change of a template that is not for a prefix, has an invalid number of replicas, names a module that the
/// cluster lacks, or would add one template too many.
fn check(state: &State, change: &ChangeTemplate) -> Result<(), Rejection> {
    let ChangeTemplate { machines, module, replicas, .. } = change;
    check_machines(machines).or_else(|why| refuse(Code::InvalidArgument, why))?;
    if !Selector(machines).is_prefix() {
        return refuse(Code::InvalidArgument, "a template is for a prefix: write PREFIX* or *");
    }
    if !matches!(replicas, 0 | 1 | 3 | 5) {
        return refuse(Code::InvalidArgument, format!("a machine has 1, 3 or 5 replicas, not {replicas}"));
    }
    let is_stored =
        |module: &ClusterModule| Digest::try_from(&*module.digest).is_ok_and(|digest| state.has_module(&digest));
    if module.as_ref().is_some_and(|module| !is_stored(module)) {
        return refuse(Code::FailedPrecondition, "the cluster no longer has the module: upload it again");
    }
    if state.templates.len() >= TEMPLATES_MAX && !state.templates.contains_key(machines) {
        return refuse(
            Code::ResourceExhausted,
            format!("a cluster has at most {TEMPLATES_MAX} templates: drop one first"),
        );
    }
    Ok(())
}

/// Removes a template.
pub(crate) fn remove(state: &mut State, machines: &str) -> Outcome {
    check_machines(machines).or_else(|why| refuse(Code::InvalidArgument, why))?;
    let before = limits_set_at(state, machines);
    if state.templates.remove(machines).is_none() {
        return refuse(Code::NotFound, format!("there is no template for {machines}: see `telegraft template list`"));
    }
    skip_uncovered_limits(state, before);
    state.rules.settings_version = state.index;
    Ok(Bytes::new())
}

/// The machines of a prefix that templates give limits, each with the indexes of the entries that set these.
fn limits_set_at(state: &State, machines: &str) -> Vec<(Arc<MachineRecord>, Limits)> {
    let from_the_first = None;
    let all = state.machines_with_prefix(Selector(machines).stem(), from_the_first);
    all.filter_map(|machine| Some((machine.clone(), state.template_limits(&machine.name)?.1))).collect()
}

/// Keeps machines from taking limits that this entry has *uncovered*. For example, when the template of `a/*` loses its
/// limit of rows, the older limit of `*` applies to `a/1` again, but the machine should keep the value that it has.
///
/// `before` has the indexes at which each machine's limits were set before this entry.
fn skip_uncovered_limits(state: &mut State, before: Vec<(Arc<MachineRecord>, Limits)>) {
    let index = state.index;
    for (machine, before) in before {
        let (_, now) = state.template_limits(&machine.name).unwrap_or_default();
        let uncovered = now.zip(before, |now, before| if [before, index].contains(&now) { 0 } else { now });
        let Some(newest) = uncovered.named().into_iter().map(|(_, set_at)| set_at).max().filter(|newest| *newest > 0)
        else {
            continue;
        };
        if state.supports(ClusterFeature::UncoveredLimits) {
            let earlier = machine.uncovered_limits.unwrap_or_default();
            let uncovered_limits = Some(uncovered.zip(earlier, |new, earlier| if new == 0 { earlier } else { new }));
            state.put_machine(MachineRecord { uncovered_limits, ..MachineRecord::clone(&machine) });
        } else if newest >= machine.limits_after {
            // The rule of 0.6.0, by which a machine that is behind also skips all other limits that are as old.
            state.put_machine(MachineRecord { limits_after: newest + 1, ..MachineRecord::clone(&machine) });
        }
    }
}

/// Keeps the machines of a prefix from taking limits that were set before the entry `first`.
pub(crate) fn keep_limits(state: &mut State, machines: &str, first: u64) {
    if state.template_limits(machines).is_none() {
        return;
    }
    let from_the_first = None;
    for machine in state.machines_with_prefix(Selector(machines).stem(), from_the_first).cloned().collect::<Vec<_>>() {
        state.put_machine(MachineRecord { limits_after: first, ..MachineRecord::clone(&machine) });
    }
}

/// The details of a change, for the audit log. `limits` describes those that it sets.
pub(crate) fn detail(change: &ChangeTemplate, limits: String) -> String {
    let module = change.module.as_ref().map(|ClusterModule { name, version, digest, .. }| {
        let digits: String = digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
        format!("module {name} {version} {digits}")
    });
    let unset = change.unset_limits.unwrap_or_default().named().into_iter().filter(|(_, value)| *value > 0);
    let parts = [
        module,
        change.quota.map(|quota| format!("quota={quota}")),
        (change.replicas > 0).then(|| format!("replicas={}", change.replicas)),
        Some(limits).filter(|limits| !limits.is_empty()),
    ];
    parts.into_iter().flatten().chain(unset.map(|(name, _)| format!("unset {name}"))).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_passes_over_an_uncovered_limit_but_not_over_later_ones() {
        let mut state = State::default();
        state.put_machine(MachineRecord { group: 2, name: "a/1".into(), ..MachineRecord::default() });
        let none = Limits::default();
        let rows = Limits { rows: 5, ..none };
        let fuel = Limits { fuel: 5, ..none };
        let steps =
            [("*", rows, none), ("a*", fuel, none), ("a/*", rows, none), ("a/*", fuel, none), ("a/1*", rows, none)];
        let unsets = [("a*", none, fuel), ("a/*", none, rows)];
        for (machines, set, unset) in steps.into_iter().chain(unsets) {
            state.index += 1;
            let machines = machines.into();
            let limits = Some(set);
            let unset_limits = Some(unset);
            change(&mut state, ChangeTemplate { machines, limits, unset_limits, ..ChangeTemplate::default() }).unwrap();
        }
        assert_eq!(state.machines[&2].limits_after, 0, "nothing is uncovered yet");
        state.index += 1;
        remove(&mut state, "a/1*").unwrap();
        let (_, set_at) = state.template_limits("a/1").unwrap();
        assert_eq!((set_at.rows, state.machines[&2].limits_after, set_at.fuel), (1, 2, 4));
    }

    #[test]
    fn a_machine_that_is_behind_misses_no_limit_but_the_uncovered_one() {
        let mut state = State { level: ClusterFeature::UncoveredLimits.level(), ..State::default() };
        state.put_machine(MachineRecord { group: 2, name: "a/1".into(), ..MachineRecord::default() });
        let none = Limits::default();
        let rows = Limits { rows: 5, ..none };
        let mut apply = |machines: &str, set, unset| {
            state.index += 1;
            let request = ChangeTemplate {
                machines: machines.into(),
                limits: Some(set),
                unset_limits: Some(unset),
                ..ChangeTemplate::default()
            };
            change(&mut state, request).unwrap();
            let machine = &state.machines[&2];
            let (_, set_at) = state.inherited_limits(machine).unwrap();
            set_at.map(|_, set_at| u64::from(set_at > 0 && set_at >= machine.limits_after))
        };
        apply("a/*", rows, none);
        apply("*", Limits { fuel: 5, ..rows }, none);
        assert_eq!(apply("a/*", none, rows), Limits { fuel: 1, ..none }, "the limits that the machine takes");
        assert_eq!(apply("*", rows, none), Limits { fuel: 1, rows: 1, ..none }, "a limit that is set again counts");
    }
}
