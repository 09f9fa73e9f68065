//! The part of a plan for secrets and webhooks. Their values are *hidden*: the cluster shows them only as keyed hashes.
//!
//! A deployment does not replace the value of an existing secret, because an operator may have rotated it. It does not
//! replace an existing webhook either, because the webhook would lose its position in the events. `telegraft dev`
//! replaces both. [`SecretAction`] lists all cases for a secret that exists.

use telegraft_directory::ClusterFeature;
use telegraft_proto::{
    Selector,
    v1::{
        NewSecret, NewWebhook, Revision, Secret, WantedMachines, WantedSecret, WantedWebhook, Webhook,
        hidden_value::Kind,
    },
};

use super::{
    planner::{Planner, Purpose, ValueConflict, overwrite_advice},
    rules::same_items,
};
use crate::{
    file::visible_url,
    history::entry,
    steps::{Change, Step},
};

/// What a plan does about a secret of the file that its machines can already use. They either have a secret of their
/// *own* with that name, or *inherit* one from a wider prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SecretAction {
    /// Set the value and the destinations for exactly these machines. If the value is not given, that is an obstacle.
    Set,
    /// Like `Set`, for machines that inherit the secret. But if an operator has removed their own secret, and the file
    /// has not changed it since, they keep inheriting.
    SetUnlessSpared,
    /// Keep the value, and give the secret the file's destinations, unless an operator's destinations are spared.
    ChangeDestinations,
    /// Keep the secret, and object that the file has removed all of its destinations, which no step can do.
    RefuseEmptyDestinations,
    /// Keep the secret as it is.
    Keep,
}

/// Whether a secret with the `actual` destinations satisfies the file. A file that lists none accepts any.
fn destinations_match(wanted: &WantedSecret, actual: &[String]) -> bool {
    wanted.destinations.is_empty() || same_items(actual, &wanted.destinations)
}

fn secret_in<'e>(entry: Option<&'e WantedMachines>, name: &str) -> Option<&'e WantedSecret> {
    entry?.secrets.iter().find(|one| one.name == name)
}

fn webhook_in<'e>(entry: Option<&'e WantedMachines>, name: &str) -> Option<&'e WantedWebhook> {
    entry?.webhooks.iter().find(|one| one.name == name)
}

/// Whether the hashes of two URLs were made with the same key. Only then do they reveal an edit of the password or the
/// query.
fn are_url_hashes_comparable(was: &WantedWebhook, is: &WantedWebhook) -> bool {
    was.url_hash.split_once(':').zip(is.url_hash.split_once(':')).is_some_and(|(was, is)| was.0 == is.0)
}

/// Whether an earlier revision's entry has the `wanted` secret in the same form.
pub(crate) fn has_secret(machines: Option<&WantedMachines>, wanted: &WantedSecret) -> bool {
    secret_in(machines, &wanted.name)
        .is_some_and(|was| was.variable == wanted.variable && same_items(&was.destinations, &wanted.destinations))
}

/// Whether an earlier revision's entry has the `wanted` webhook in the same form, as far as the cluster can tell.
pub(crate) fn has_webhook(machines: Option<&WantedMachines>, wanted: &WantedWebhook) -> bool {
    webhook_in(machines, &wanted.name).is_some_and(|was| {
        was.url == wanted.url
            && (was.url_hash == wanted.url_hash || !are_url_hashes_comparable(was, wanted))
            && was.secret_variable == wanted.secret_variable
            && same_items(&was.topics, &wanted.topics)
            && same_items(&was.prefixes, &wanted.prefixes)
    })
}

/// A URL without password and query, with its origin in lowercase and without a default port, as the cluster stores it.
fn normalized_url(url: &str) -> String {
    let place = visible_url(url);
    let (origin, path) = place.split_at(place.match_indices('/').nth(2).map_or(0, |(start, _)| start));
    let origin = origin.to_ascii_lowercase();
    let usual_port = if origin.starts_with("https:") { ":443" } else { ":80" };
    format!("{}{path}", origin.trim_end_matches(usual_port))
}

impl Planner<'_> {
    /// The hidden value that the request has given for a secret or a webhook, if any.
    fn given_value(&self, kind: Kind, machines: &str, name: &str) -> Option<String> {
        let found = self.values.iter().find(|one| one.kind() == kind && one.machines == machines && one.name == name);
        found.map(|one| one.value.clone())
    }

    /// The hidden value to put into a step; `None` if it was not given. Steps that only show drift get an empty value.
    fn value_for_step(&self, kind: Kind, machines: &str, name: &str) -> Option<String> {
        self.given_value(kind, machines, name).or_else(|| (self.purpose == Purpose::Drift).then(String::new))
    }

    /// Whether the cluster's hidden value has another hash than `wanted_hash`; `None` if either hash is unknown.
    fn hash_differs(&self, kind: Kind, machines: &str, name: &str, wanted_hash: &str) -> Option<bool> {
        let actual_hash = self.observed.hash(kind, machines, name);
        if actual_hash.is_empty() || wanted_hash.is_empty() { None } else { Some(actual_hash != wanted_hash) }
    }

    /// Tells the user that a hidden value stays in the cluster although the file may have another one.
    ///
    /// `differs` is as from [`Self::hash_differs`]. `variable_changed` is whether the file names another variable for
    /// the value than when it was last deployed. The author then expects the value to change, so a different value is
    /// an obstacle. `command` is the command that changes the value.
    fn report_kept_value(&mut self, what: &str, differs: Option<bool>, variable_changed: bool, command: &str) {
        let (list, why) = match (differs, variable_changed && self.judges_edits()) {
            (Some(true), true) => (&mut self.plan.obstacles, "has another value than its new variable"),
            (Some(true), false) => (&mut self.plan.notes, "has another value in the cluster, and keeps it"),
            (None, true) => (&mut self.plan.notes, "keeps its value, whatever its variable has"),
            _ => return,
        };
        list.push(format!("{what} {why}: change it with `telegraft {command}`"));
    }

    /// Plans the secrets of one entry of the file. A secret that has left the file is never removed.
    pub(super) fn plan_secrets(&mut self, entry: &WantedMachines) {
        let machines = &entry.machines;
        for wanted in &entry.secrets {
            match self.observed.secret(machines, &wanted.name) {
                Some(existing) => self.plan_existing_secret(machines, wanted, existing),
                None if self.will_inherit(machines, wanted) || self.spares_secret(machines, wanted) => {}
                None => self.set_secret(machines, wanted, "is missing"),
            }
        }
        for WantedSecret { name, .. } in self.past.entry(machines).iter().flat_map(|was| &was.secrets) {
            let is_own = self.observed.secret(machines, name).is_some_and(|found| found.machines == *machines);
            if is_own && secret_in(Some(entry), name).is_none() {
                self.plan.notes.push(format!(
                    "the secret {name} of {machines} is no longer in the project, and stays: see `telegraft secret remove {name} \
                     --machine '{machines}'`"
                ));
            }
        }
    }

    /// Whether machines need no secret of their own: the file gives it no value, and an earlier step sets a secret with
    /// this name and suitable destinations for a prefix that covers them.
    fn will_inherit(&self, machines: &str, WantedSecret { name, destinations, variable, .. }: &WantedSecret) -> bool {
        let nearest = self.plan.steps.iter().rev().find_map(|step| match &step.change {
            Change::Secret(new) if new.name == *name && Selector(&new.machines).covers(machines) => Some(new),
            _ => None,
        });
        variable.is_empty()
            && self.given_value(Kind::Secret, machines, name).is_none()
            && nearest.is_some_and(|new| destinations.is_empty() || same_items(&new.destinations, destinations))
    }

    /// Whether machines stay without a secret of their own: an operator has removed it, and the file has not changed it
    /// since.
    fn spares_secret(&mut self, machines: &str, wanted: &WantedSecret) -> bool {
        let what = &format!("secret {}", wanted.name);
        let conflict = ValueConflict { machines, what, actual: "removed", is_initial: false };
        self.spares_access(&conflict, |was| has_secret(Some(was), wanted))
    }

    /// Adds the step that changes a secret's destinations, unless the ones that it `has` are an operator's and are
    /// spared.
    fn plan_secret_destinations(
        &mut self,
        machines: &str,
        WantedSecret { name, destinations, .. }: &WantedSecret,
        has: &[String],
    ) {
        let what = &format!("list of destinations of the secret {name}");
        let has = &format!("[{}]", has.join(", "));
        let is_same = |was: &WantedMachines| {
            secret_in(Some(was), name).is_some_and(|was| same_items(&was.destinations, destinations))
        };
        if !self.spares_access(&ValueConflict { machines, what, actual: has, is_initial: false }, is_same) {
            let text = format!("set the destinations of the secret {name}: {}", destinations.join(", "));
            self.add_step(machines, text, Change::SecretDestinations(name.clone(), destinations.clone()));
        }
    }

    /// Plans a secret of the file for machines that already have the `existing` one, as their own or from a prefix.
    fn plan_existing_secret(&mut self, machines: &str, wanted: &WantedSecret, existing: &Secret) {
        let name = &wanted.name;
        let action = if existing.machines == machines {
            self.action_for_own_secret(machines, wanted, existing)
        } else {
            self.action_for_inherited_secret(machines, wanted, existing)
        };
        match action {
            SecretAction::Set => self.set_secret(machines, wanted, "has other destinations"),
            SecretAction::SetUnlessSpared => {
                if self.spares_secret(machines, wanted) {
                    self.plan.notes.push(format!(
                        "{machines} uses the secret {name} of {}: for one of its own, see `telegraft secret set`",
                        existing.machines
                    ));
                } else {
                    self.set_secret(machines, wanted, "has other destinations");
                }
            }
            SecretAction::ChangeDestinations => {
                self.plan_secret_destinations(machines, wanted, &existing.destinations);
                self.report_kept_secret(machines, wanted, existing);
            }
            SecretAction::RefuseEmptyDestinations => {
                let list = if self.revision.for_dev { &mut self.plan.notes } else { &mut self.plan.obstacles };
                list.push(format!(
                    "the secret {name} of {machines} cannot lose all its destinations: run `telegraft secret remove {name} \
                     --machine '{machines}'` first"
                ));
                self.report_kept_secret(machines, wanted, existing);
            }
            SecretAction::Keep => self.report_kept_secret(machines, wanted, existing),
        }
    }

    /// Decides about a secret that was set for exactly these machines.
    fn action_for_own_secret(&self, machines: &str, wanted: &WantedSecret, existing: &Secret) -> SecretAction {
        if self.dev_replaces_value(machines, wanted, existing) {
            return SecretAction::Set;
        }
        if !destinations_match(wanted, &existing.destinations) {
            // An older cluster can change a secret's destinations only by setting the whole secret again.
            let can_keep_value = ClusterFeature::Revisions.is_enabled_at(self.observed.level);
            return if can_keep_value { SecretAction::ChangeDestinations } else { SecretAction::Set };
        }
        // An empty list in the file normally accepts any destinations. But if the file has listed some before, its
        // author means to take them away, and must learn that they stay.
        let would_lose_destinations = wanted.destinations.is_empty()
            && !existing.destinations.is_empty()
            && self.file_had_destinations(machines, &wanted.name);
        if self.purpose == Purpose::Submission && would_lose_destinations {
            SecretAction::RefuseEmptyDestinations
        } else {
            SecretAction::Keep
        }
    }

    /// Decides about a secret that these machines inherit from a wider prefix. The prefix's secret is never changed
    /// here, because other machines use it too. The question is only whether these machines get a secret of their own.
    fn action_for_inherited_secret(&self, machines: &str, wanted: &WantedSecret, inherited: &Secret) -> SecretAction {
        let prefix_secret_in_file = secret_in(entry(self.revision, &inherited.machines), &wanted.name);
        let inherited_destinations = match prefix_secret_in_file {
            // An earlier step of this plan may give the prefix's secret the destinations that the file lists for it.
            Some(in_file) if !in_file.destinations.is_empty() => &in_file.destinations,
            _ => &inherited.destinations,
        };
        let is_value_given = self.given_value(Kind::Secret, machines, &wanted.name).is_some();
        // The file has the secret both for the prefix and, with a value of their own, for these machines.
        let overrides_prefix = is_value_given && prefix_secret_in_file.is_some();
        let needs_own_secret = overrides_prefix
            || self.dev_replaces_value(machines, wanted, inherited)
            || !destinations_match(wanted, inherited_destinations);
        if !needs_own_secret {
            SecretAction::Keep
        } else if is_value_given || self.purpose == Purpose::Progress {
            // A stored revision no longer has the values of the secrets that it spares, so it is asked even without a
            // value.
            SecretAction::SetUnlessSpared
        } else {
            SecretAction::Set
        }
    }

    /// Whether this is `telegraft dev`, and it has a value for the secret that may differ from the `existing` one. If
    /// the hashes cannot be compared, only the first plan of a revision sets the value, so that later plans can become
    /// empty.
    fn dev_replaces_value(&self, machines: &str, wanted: &WantedSecret, existing: &Secret) -> bool {
        let differs = self.hash_differs(Kind::Secret, &existing.machines, &wanted.name, &wanted.value_hash);
        let may_differ = differs.unwrap_or(self.purpose == Purpose::Submission);
        self.revision.for_dev && may_differ && self.given_value(Kind::Secret, machines, &wanted.name).is_some()
    }

    /// Whether the last deployed revision, or one that has failed since, lists destinations for a secret.
    fn file_had_destinations(&self, machines: &str, name: &str) -> bool {
        let deployed = secret_in(self.past.entry(machines), name);
        let failed = self.past.failed.iter().filter_map(|failed| secret_in(entry(failed, machines), name));
        deployed.into_iter().chain(failed).any(|earlier| !earlier.destinations.is_empty())
    }

    /// Tells the user if the value of the `existing` secret, which stays, may not be the one that the file asks for.
    fn report_kept_secret(&mut self, machines: &str, wanted: &WantedSecret, existing: &Secret) {
        let WantedSecret { name, variable, value_hash, .. } = wanted;
        let differs = self.hash_differs(Kind::Secret, &existing.machines, name, value_hash);
        let deployed = secret_in(self.past.entry(machines), name);
        let variable_changed = deployed.is_some_and(|deployed| deployed.variable != *variable);
        self.report_kept_value(
            &format!("the secret {name} of {machines}"),
            differs,
            variable_changed,
            &format!("secret set {name} --machine '{machines}' --file FILE"),
        );
    }

    /// Adds the step that sets a secret. If its value is not given, adds an obstacle instead, in which `trouble` says
    /// why the secret must be set.
    fn set_secret(&mut self, machines: &str, wanted: &WantedSecret, trouble: &str) {
        let WantedSecret { name, destinations, variable, .. } = wanted.clone();
        if let Some(value) = self.value_for_step(Kind::Secret, machines, &name) {
            let text = format!("set the secret {name}");
            let new = NewSecret {
                machines: machines.to_owned(),
                name,
                value,
                destinations,
                for_routes: true,
                ..NewSecret::default()
            };
            return self.add_step(machines, text, Change::Secret(new));
        }
        let flags: String = destinations.iter().map(|one| format!(" --destination '{one}'")).collect();
        let flags = if flags.is_empty() { " --for-routes" } else { &flags };
        let by_variable =
            if variable.is_empty() { variable } else { format!("{}, or ", self.variable_advice(&variable)) };
        let for_dev = if self.revision.for_dev { "give it a `dev` value in the file, or " } else { "" };
        self.plan.obstacles.push(format!(
            "the secret {name} of {machines} {trouble}: {for_dev}{by_variable}run `telegraft secret set {name} --machine \
             '{machines}'{flags} --file FILE`"
        ));
    }

    /// The advice on how to supply a value by this environment variable.
    fn variable_advice(&self, variable: &str) -> String {
        match self.revision.origin {
            0 => format!("set the variable {variable}"),
            origin => format!("have it in the file, and set the variable {variable} as for revision {origin}"),
        }
    }

    /// Plans the webhooks of one entry of the file, and removes the project's webhooks that have left it.
    pub(super) fn plan_webhooks(&mut self, entry: &WantedMachines) {
        let machines = &entry.machines;
        let listed = &self.observed.webhooks;
        let mut given_up = self.claim("webhook", machines, entry.webhooks.iter().map(|one| &*one.name));
        for wanted in &entry.webhooks {
            match listed.iter().find(|one| one.name == wanted.name) {
                Some(existing) => self.plan_existing_webhook(machines, wanted, existing),
                None => self.plan_missing_webhook(machines, wanted),
            }
        }
        // A webhook that has moved to another entry of the file has not left the project.
        given_up.retain(|name| self.entries.iter().flat_map(|entry| &entry.webhooks).all(|one| one.name != *name));
        self.removals.extend(
            listed
                .iter()
                .filter(|one| one.machine == *machines && given_up.contains(&one.name))
                .map(webhook_removal_step),
        );
    }

    /// Creates a webhook of the file that the cluster lacks, unless a restore or an operator has removed it.
    fn plan_missing_webhook(&mut self, machines: &str, wanted: &WantedWebhook) {
        let name = &wanted.name;
        if !self.is_set_up(machines) {
            // The machines are new, or were dropped together with their webhooks. An operator may have removed the
            // webhook before the drop, so `access_obstacle` stops at one that the file has had before.
            return self.create_webhook(machines, wanted);
        }
        // A stored revision has a webhook's URL only if its submission has planned to create the webhook.
        if self.is_late_revocation(self.given_value(Kind::WebhookUrl, machines, name).is_none()) {
            return;
        }
        if self.may_be_lost_in_restore(machines, wanted) {
            // This is only a note, because an obstacle would hold up the fix that is deployed after a restore.
            self.plan.notes.push(format!(
                "the webhook {name} of {machines} is missing and gets no events: the restore or an operator has removed it. {}",
                overwrite_advice(self.revision.number)
            ));
            self.plan.spared.push(format!("{machines} webhook {name}"));
            return;
        }
        let stays_removed =
            self.spares_removal(machines, &format!("webhook {name}"), |was| has_webhook(Some(was), wanted));
        if !stays_removed {
            self.create_webhook(machines, wanted);
        } else if webhook_in(self.past.entry(machines), name).is_some_and(|was| !are_url_hashes_comparable(was, wanted))
        {
            self.plan.notes.push(format!(
                "the webhook {name} stays removed even if its URL has a new password or query, which a new secrets key hides: \
                 give it a new name to create it again"
            ));
        }
    }

    /// Whether a restore may be why a webhook is missing that the file has had before.
    fn may_be_lost_in_restore(&self, machines: &str, wanted: &WantedWebhook) -> bool {
        let name = &wanted.name;
        if !self.judges_edits() || !self.follows_restore_of(machines, &format!("webhook {name}")) {
            return false;
        }
        // A restore removes the webhooks of the machines that it replaces.
        let is_replaced =
            !Selector(machines).is_prefix() && self.past.all_have(|was| has_webhook(entry(was, machines), wanted));
        // The project still owns what it has set between the backup and the restore.
        let lacks = |was: &Revision| webhook_in(entry(was, machines), name).is_none();
        is_replaced || (self.past.all_have(lacks) && self.before.owned.contains(&format!("webhook {machines} {name}")))
    }

    /// Plans a webhook of the file whose name the `existing` one has.
    fn plan_existing_webhook(&mut self, machines: &str, wanted: &WantedWebhook, existing: &Webhook) {
        let WantedWebhook { name, url, topics, prefixes, secret_variable, url_hash, secret_hash } = wanted;
        let url_hash_differs = self.hash_differs(Kind::WebhookUrl, machines, name, url_hash);
        let secret_differs = self.hash_differs(Kind::WebhookSecret, machines, name, secret_hash);
        // Without hashes, only the visible part of the URL can be compared.
        let url_differs = url_hash_differs.unwrap_or_else(|| normalized_url(&existing.url) != normalized_url(url));
        let wants_signature = !secret_variable.is_empty();
        let has_same_form = !url_differs
            && existing.machine == machines
            && same_items(&existing.topics, topics)
            && same_items(&existing.prefixes, prefixes)
            && existing.signed == wants_signature;
        let dev_replaces_secret = self.revision.for_dev && secret_differs == Some(true);
        if has_same_form && !dev_replaces_secret {
            if url_hash_differs.is_none() {
                self.plan.notes.push(format!(
                    "the webhook {name} keeps any password and query of its URL: the cluster cannot compare them"
                ));
            }
            let mut deployed = self.past.entry(machines).into_iter().flat_map(|was| &was.webhooks);
            let variable_changed = deployed.any(|was| was.name == *name && was.secret_variable != *secret_variable);
            self.report_kept_value(
                &format!("the secret of the webhook {name}"),
                secret_differs,
                variable_changed,
                &format!("webhook update {name} --secret-file FILE"),
            );
        } else if self.revision.for_dev || self.purpose == Purpose::Drift {
            // Replacing a webhook loses its position. `telegraft dev` accepts that, and the steps of drift are only
            // shown.
            self.plan.steps.push(webhook_removal_step(existing));
            self.create_webhook(machines, wanted);
        } else {
            self.plan.obstacles.push(format!(
                "the webhook {name} exists in another form: give the new one another name, or run `telegraft webhook remove {name}`"
            ));
        }
    }

    /// Adds the step that creates a webhook, or an obstacle if its whole URL or its secret is not given.
    fn create_webhook(&mut self, machines: &str, wanted: &WantedWebhook) {
        let WantedWebhook { name, url: place, topics, prefixes, secret_variable, .. } = wanted.clone();
        let secret = if secret_variable.is_empty() {
            Some(String::new())
        } else {
            self.value_for_step(Kind::WebhookSecret, machines, &name)
        };
        let obstacle = match (self.value_for_step(Kind::WebhookUrl, machines, &name), secret) {
            (Some(url), Some(secret)) => {
                let text = format!("create the webhook {name}, to {place}");
                let machine = machines.to_owned();
                let secret = secret.into();
                let new = NewWebhook { machine, name, url, topics, prefixes, secret, ..NewWebhook::default() };
                return self.add_step(machines, text, Change::Webhook(new));
            }
            (None, _) => {
                format!("the cluster no longer has the whole URL of the webhook {name}: deploy a file that has it")
            }
            (_, None) => {
                format!("the secret of the webhook {name} is missing: {}", self.variable_advice(&secret_variable))
            }
        };
        self.plan.obstacles.push(obstacle);
    }
}

fn webhook_removal_step(Webhook { machine, name, .. }: &Webhook) -> Step {
    Step::new(machine, format!("remove the webhook {name}"), Change::RemoveWebhook(name.clone()))
}
