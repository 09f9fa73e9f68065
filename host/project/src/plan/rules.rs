//! The part of a plan for roles, destinations, grants and settings.

use std::collections::{BTreeMap, BTreeSet};

use telegraft_directory::{BUILT_IN_ROLES, GRANTS_MAX, Grant};
use telegraft_ports::settings;
use telegraft_proto::{
    Selector,
    v1::{AccessEntry, Destination, Setting, WantedMachines, WantedRole, access_entry::Kind},
};
use telegraft_site::groups::all_grants;

use super::planner::{Planner, Purpose, ValueConflict};
use crate::{
    history::{deployment, roles},
    steps::{Change, Step},
    text::printable,
};

/// Whether two lists have the same items, in any order.
pub(super) fn same_items(one: &[String], other: &[String]) -> bool {
    BTreeSet::from_iter(one) == BTreeSet::from_iter(other)
}

impl<'a> Planner<'a> {
    fn access_entry(&self, kind: Kind, name: &str) -> Option<&'a AccessEntry> {
        self.observed.access.iter().find(|entry| entry.kind() == kind && entry.name == name)
    }

    /// Plans the custom roles. A role of another owner is never overwritten, and no role is ever removed.
    pub(super) fn plan_roles(&mut self) {
        let wanted = roles(self.revision);
        let project = &self.observed.project;
        // A role that has left the file stays the project's, so that it can come back with other permissions.
        let mut owned_roles = self.claim("role", "*", []);
        owned_roles.retain(|name| self.access_entry(Kind::Role, name).is_some());
        for WantedRole { name, permissions } in wanted {
            let existing = self.access_entry(Kind::Role, name);
            let has = &existing
                .map_or_else(|| "removed".to_owned(), |existing| format!("[{}]", existing.permissions.join(", ")));
            let what = &format!("role {name}");
            let conflict = ValueConflict { machines: project, what, actual: has, is_initial: false };
            let is_same = |was: &WantedRole| was.name == *name && same_items(&was.permissions, permissions);
            if existing.is_some_and(|existing| same_items(&existing.permissions, permissions))
                || self.spares_access_in_file(&conflict, |was| roles(was).iter().any(is_same))
            {
                continue;
            }
            match existing {
                Some(_) if !owned_roles.contains(name) => self.plan.obstacles.push(format!(
                    "the role {name} exists with other permissions, and is not the project's: choose another name"
                )),
                _ => {
                    owned_roles.push(name.clone());
                    let text = format!("set the role {name}: [{}]", permissions.join(", "));
                    let kind = Kind::Role.into();
                    let name = name.clone();
                    let permissions = permissions.clone();
                    self.add_step(
                        project,
                        text,
                        Change::Role(AccessEntry { kind, name, permissions, ..AccessEntry::default() }),
                    );
                }
            }
        }
        self.claim("role", "*", owned_roles.iter().map(String::as_str));
        for WantedRole { name, .. } in self.past.deployed.map(roles).unwrap_or_default() {
            if wanted.iter().all(|role| role.name != *name) && self.access_entry(Kind::Role, name).is_some() {
                self.plan.notes.push(format!(
                    "the role {name} is no longer in the project, and stays: see `telegraft role remove {name}`"
                ));
            }
        }
    }

    /// Plans the steps that allow the entry's destinations, and the removal of those that the project has given up.
    /// Also records that the project owns the entry's destinations. A destination that `spares` leaves as the cluster
    /// has it gets no step.
    pub(super) fn plan_destinations(&mut self, entry: &WantedMachines) {
        let machines = &entry.machines;
        let listed: Vec<_> = self.observed.destinations.iter().filter(|one| one.machines == *machines).collect();
        let given_up = self.claim("destination", machines, entry.destinations.iter().map(|one| &*one.pattern));
        for new in &entry.destinations {
            let is_same = |old: &Destination| old.pattern == new.pattern && same_items(&old.networks, &new.networks);
            let found = listed.iter().copied().find(|old| old.pattern == new.pattern);
            let what = &format!("destination {}", new.pattern);
            let has = if found.is_some() { "with other networks" } else { "removed" };
            let differing = ValueConflict { machines, what, actual: has, is_initial: false };
            if !found.is_some_and(is_same)
                && !self.spares_access(&differing, |was| was.destinations.iter().any(is_same))
            {
                let change = Change::Allow(Destination { machines: machines.clone(), ..new.clone() });
                self.add_step(machines, format!("allow the destination {}", new.pattern), change);
            }
        }
        for old in listed.into_iter().filter(|one| given_up.contains(&one.pattern)) {
            let text = format!("remove the destination {}", old.pattern);
            self.removals.push(Step::new(machines, text, Change::Disallow(old.clone())));
        }
    }

    /// Plans the grants with which machines call others. Grants that the project does not own are left alone.
    pub(super) fn plan_grants(&mut self, entry: &WantedMachines) {
        let machines = &entry.machines;
        let has = self.access_entry(Kind::Machine, machines).map_or(&[][..], |found| &found.grants);
        let mut added = Vec::new();
        let mut removed = self.claim("grant", machines, entry.grants.iter().map(String::as_str));
        removed.retain(|grant| has.contains(grant));
        for grant in &entry.grants {
            let Grant { role, machines: called } = Grant::split(grant);
            let is_own = |called: &str| self.entries.iter().any(|own| Selector(&own.machines).overlaps(called));
            if let Some(called) = called.filter(|called| role == "write" && !is_own(called)) {
                self.plan.notes.push(format!("{machines} may call {called}, which is not in the project"));
            }
            let what = &format!("grant {grant}");
            let conflict = ValueConflict { machines, what, actual: "removed", is_initial: false };
            if has.contains(grant)
                || added.contains(grant)
                || self.spares_access(&conflict, |was| was.grants.contains(grant))
            {
                continue;
            }
            self.require_role(machines, role);
            added.push(grant.clone());
        }
        let peak_count = has.len() + added.len();
        if peak_count > GRANTS_MAX + removed.len() {
            self.plan
                .obstacles
                .push(format!("{machines} would have more than {GRANTS_MAX} grants: use prefixes in them"));
        }
        if !removed.is_empty() {
            let text = format!("take back {}", removed.join(", "));
            let change = Change::Grants { add: Vec::new(), remove: removed };
            self.add_removal(peak_count <= GRANTS_MAX, Step::new(machines, text, change));
        }
        if !added.is_empty() {
            let text = format!("grant {}", added.join(", "));
            self.add_step(machines, text, Change::Grants { add: added, remove: Vec::new() });
        }
    }

    /// Checks that the roles of new sign-in grants exist. A misspelled role would lock all users out.
    pub(super) fn check_sign_in_roles(&mut self) {
        let Some(wanted) = deployment(self.revision).and_then(|new| new.sign_in.as_ref()) else { return };
        for grant in all_grants(wanted) {
            let served = self.before.current.as_ref().and_then(|old| old.sign_in.as_ref());
            if self.purpose == Purpose::Submission
                && served.is_none_or(|old| all_grants(old).all(|known| known != grant))
            {
                self.require_role("[sign_in]", Grant::split(grant).role);
            }
        }
    }

    /// Refuses a grant of a role that will not exist.
    fn require_role(&mut self, machines: &str, role: &str) {
        let is_known = BUILT_IN_ROLES.iter().any(|(name, _)| *name == role)
            || self.plan.steps.iter().any(|step| matches!(&step.change, Change::Role(new) if new.name == role))
            || self.access_entry(Kind::Role, role).is_some();
        if !is_known {
            let advice = if roles(self.revision).iter().any(|own| own.name == role) {
                "an operator has removed it, see `telegraft role set`"
            } else {
                "add it to `roles`"
            };
            self.plan.obstacles.push(format!("{machines}: there is no role {role}: {advice}"));
        }
    }

    /// Adds a step that removes something. It comes last if the cluster `has_room` for the old and the new items
    /// together, and otherwise now, before the step that adds.
    fn add_removal(&mut self, has_room: bool, step: Step) {
        if has_room { self.removals.push(step) } else { self.plan.steps.push(step) }
    }

    /// Plans the steps that set the entry's settings and unset those that the project has given up, and records that
    /// the project owns the entry's settings. Adds an obstacle if the settings would exceed their limits afterward.
    pub(super) fn plan_settings(&mut self, entry: &'a WantedMachines) {
        let machines = &*entry.machines;
        let is_prefix = Selector(&entry.machines).is_prefix();
        let listed = self.observed.settings.get(machines).map_or(&[][..], Vec::as_slice);
        let is_own = |one: &&Setting| one.source == if is_prefix { machines } else { "own" };
        let has = |name: &str| listed.iter().filter(is_own).find(|one| one.name == name);
        let mut set = Vec::new();
        let mut unset = self.claim("setting", machines, entry.settings.iter().map(|one| &*one.name));
        unset.retain(|name| has(name).is_some());
        for new in &entry.settings {
            let what = &format!("setting {}", new.name);
            let is_same = |was: &WantedMachines| was.settings.contains(new);
            let stays = if let Some(old) = has(&new.name) {
                let has = &format!("{:.80}", printable(&old.value));
                old.value == new.value
                    || self.spares(&ValueConflict { machines, what, actual: has, is_initial: false }, is_same)
            } else {
                self.is_set_up(machines) && self.spares_removal(machines, what, is_same)
            };
            if !stays {
                set.push(new.clone());
            }
        }
        // Check the number and the size of the settings after the plan. For a prefix, those of wider prefixes count
        // too.
        let wider = self.set_settings.iter().filter(|(other, _)| is_prefix && Selector(other).covers(machines));
        let all =
            wider.flat_map(|(_, set)| set).chain(listed.iter().filter(|one| is_prefix || is_own(one))).chain(&set);
        let mut all: BTreeMap<&str, &str> = all.map(|one| (&*one.name, &*one.value)).collect();
        let has_room = settings::fit_limits(all.clone());
        all.retain(|name, _| !unset.iter().any(|gone| gone == name));
        if !settings::fit_limits(all) {
            self.plan
                .obstacles
                .push(format!("{machines} would get too many settings: {}", settings::too_many_message()));
        }
        if !unset.is_empty() {
            let text = format!("unset {}", unset.join(", "));
            self.add_removal(has_room, Step::new(machines, text, Change::Settings(Vec::new(), unset)));
        }
        if !set.is_empty() {
            let text: Vec<_> = set.iter().map(|one| format!("{}={:.80}", one.name, printable(&one.value))).collect();
            self.set_settings.insert(machines, set.clone());
            self.add_step(machines, format!("set {}", text.join(", ")), Change::Settings(set, Vec::new()));
        }
    }
}
