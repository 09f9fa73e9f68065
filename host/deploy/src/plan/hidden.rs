//! The part of a plan for secrets and webhooks, whose values a cluster shows only as hashes. Owns that neither is replaced, except
//! for `telegraft dev`: an operator may have rotated the one, and the other has a position in the events.

use telegraft_directory::ClusterFeature;
use telegraft_proto::{
    Selector,
    v1::{
        NewSecret, NewWebhook, Revision, Secret, WantedMachines, WantedSecret, WantedWebhook, Webhook,
        hidden_value::Kind,
    },
};

use super::{
    planner::{Differing, Planner, Purpose, restoring},
    rules::same_items,
};
use crate::{
    file::place_of,
    history::entry,
    steps::{Change, Step},
};

fn secret_in<'e>(entry: Option<&'e WantedMachines>, name: &str) -> Option<&'e WantedSecret> {
    entry?.secrets.iter().find(|one| one.name == name)
}

fn webhook_in<'e>(entry: Option<&'e WantedMachines>, name: &str) -> Option<&'e WantedWebhook> {
    entry?.webhooks.iter().find(|one| one.name == name)
}

/// Whether the hashes of two URLs have the same key. Only then do they show an edit of the password or the query.
fn are_comparable(was: &WantedWebhook, is: &WantedWebhook) -> bool {
    was.url_hash.split_once(':').zip(is.url_hash.split_once(':')).is_some_and(|(was, is)| was.0 == is.0)
}

/// Whether earlier machines have a webhook, as far as the cluster can tell.
fn has_webhook(machines: Option<&WantedMachines>, wanted: &WantedWebhook) -> bool {
    webhook_in(machines, &wanted.name).is_some_and(|was| {
        was.url == wanted.url
            && (was.url_hash == wanted.url_hash || !are_comparable(was, wanted))
            && was.secret_variable == wanted.secret_variable
            && same_items(&was.topics, &wanted.topics)
            && same_items(&was.prefixes, &wanted.prefixes)
    })
}

/// A URL's place, without the spellings that a cluster does not keep.
fn normal_place(url: &str) -> String {
    let place = place_of(url);
    let (origin, path) = place.split_at(place.match_indices('/').nth(2).map_or(0, |(start, _)| start));
    let origin = origin.to_ascii_lowercase();
    let usual_port = if origin.starts_with("https:") { ":443" } else { ":80" };
    format!("{}{path}", origin.trim_end_matches(usual_port))
}

impl Planner<'_> {
    fn given(&self, kind: Kind, machines: &str, name: &str) -> Option<String> {
        let found = self.values.iter().find(|one| one.kind() == kind && one.machines == machines && one.name == name);
        found.map(|one| one.value.clone())
    }

    /// The value for a step. One that only shows drift needs none.
    fn value(&self, kind: Kind, machines: &str, name: &str) -> Option<String> {
        self.given(kind, machines, name).or_else(|| (self.purpose == Purpose::Drift).then(String::new))
    }

    /// Whether the cluster's value has another hash than the `wanted` one; `None` if one is unknown.
    fn differs(&self, kind: Kind, machines: &str, name: &str, wanted: &str) -> Option<bool> {
        let has = self.observed.hash(kind, machines, name);
        (!has.is_empty() && !wanted.is_empty()).then(|| has != wanted)
    }

    /// Says that a value stays, or refuses the edit of its variable if that was to change it.
    fn keep(&mut self, what: &str, differs: Option<bool>, is_edited: bool, command: &str) {
        let (list, why) = match (differs, is_edited && self.judges_edits()) {
            (Some(true), true) => (&mut self.plan.obstacles, "has another value than its new variable"),
            (Some(true), false) => (&mut self.plan.notes, "has another value in the cluster, and keeps it"),
            (None, true) => (&mut self.plan.notes, "keeps its value, whatever its variable has"),
            _ => return,
        };
        list.push(format!("{what} {why}: change it with `telegraft {command}`"));
    }

    pub(super) fn secrets(&mut self, entry: &WantedMachines) {
        let machines = &entry.machines;
        for wanted in &entry.secrets {
            match self.observed.secret(machines, &wanted.name) {
                Some(found) => self.present_secret(machines, wanted, found),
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

    /// Whether a secret has no value of its own, and an earlier step sets it for a prefix.
    fn will_inherit(&self, machines: &str, WantedSecret { name, destinations, variable, .. }: &WantedSecret) -> bool {
        let nearest = self.plan.steps.iter().rev().find_map(|step| match &step.change {
            Change::Secret(new) if new.name == *name && Selector(&new.machines).covers(machines) => Some(new),
            _ => None,
        });
        variable.is_empty()
            && self.given(Kind::Secret, machines, name).is_none()
            && nearest.is_some_and(|new| destinations.is_empty() || same_items(&new.destinations, destinations))
    }

    /// Whether machines stay without a secret of their own, because the file has not changed it.
    fn spares_secret(
        &mut self,
        machines: &str,
        WantedSecret { name, destinations, variable, .. }: &WantedSecret,
    ) -> bool {
        let is_same = |was: &WantedMachines| {
            secret_in(Some(was), name)
                .is_some_and(|was| was.variable == *variable && same_items(&was.destinations, destinations))
        };
        self.spares_removal(machines, &format!("secret {name}"), is_same)
    }

    fn secret_destinations(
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
        if !self.spares(&Differing { machines, what, has, is_initial: false }, is_same) {
            let text = format!("set the destinations of the secret {name}: {}", destinations.join(", "));
            self.step(machines, text, Change::SecretDestinations(name.clone(), destinations.clone()));
        }
    }

    fn present_secret(&mut self, machines: &str, wanted: &WantedSecret, found: &Secret) {
        let WantedSecret { name, destinations, variable, value_hash } = wanted;
        let is_own = found.machines == machines;
        let was = secret_in(self.past.entry(machines), name);
        // An earlier step may give the secret of a prefix other destinations.
        let wider = secret_in(entry(self.revision, &found.machines), name).filter(|_| !is_own);
        let has = wider.map(|wider| &wider.destinations).filter(|all| !all.is_empty()).unwrap_or(&found.destinations);
        let fits = destinations.is_empty() || same_items(has, destinations);
        let differs = self.differs(Kind::Secret, &found.machines, name, value_hash);
        let may_differ = differs.unwrap_or(self.purpose == Purpose::Submission);
        let is_given = self.given(Kind::Secret, machines, name).is_some();
        let is_replaced = is_given && (wider.is_some() || (self.revision.for_dev && may_differ));
        if is_replaced || !(fits || (is_own && ClusterFeature::Revisions.is_enabled_at(self.observed.level))) {
            // A stored revision no longer has the values that it spares.
            if !is_own && (is_given || self.purpose == Purpose::Progress) && self.spares_secret(machines, wanted) {
                return self.plan.notes.push(format!(
                    "{machines} uses the secret {name} of {}: for one of its own, see `telegraft secret set`",
                    found.machines
                ));
            }
            return self.set_secret(machines, wanted, "has other destinations");
        }
        let what = format!("the secret {name} of {machines}");
        let failed = self.past.failed.iter().filter_map(|failed| secret_in(entry(failed, machines), name));
        if !fits {
            self.secret_destinations(machines, wanted, has);
        } else if self.purpose == Purpose::Submission
            && is_own
            && destinations.is_empty()
            && !has.is_empty()
            && was.into_iter().chain(failed).any(|was| !was.destinations.is_empty())
        {
            let list = if self.revision.for_dev { &mut self.plan.notes } else { &mut self.plan.obstacles };
            list.push(format!(
                "{what} cannot lose all its destinations: run `telegraft secret remove {name} --machine '{machines}'` first"
            ));
        }
        let is_edited = was.is_some_and(|was| was.variable != *variable);
        self.keep(&what, differs, is_edited, &format!("secret set {name} --machine '{machines}' --file FILE"));
    }

    /// Sets a secret. Without its value, the `trouble` that it has is an obstacle.
    fn set_secret(&mut self, machines: &str, wanted: &WantedSecret, trouble: &str) {
        let WantedSecret { name, destinations, variable, .. } = wanted.clone();
        if let Some(value) = self.value(Kind::Secret, machines, &name) {
            let text = format!("set the secret {name}");
            let new = NewSecret {
                machines: machines.to_owned(),
                name,
                value,
                destinations,
                for_routes: true,
                ..NewSecret::default()
            };
            return self.step(machines, text, Change::Secret(new));
        }
        let flags: String = destinations.iter().map(|one| format!(" --destination '{one}'")).collect();
        let flags = if flags.is_empty() { " --for-routes" } else { &flags };
        let by_variable = if variable.is_empty() { variable } else { format!("{}, or ", self.setting_of(&variable)) };
        let for_dev = if self.revision.for_dev { "give it a `dev` value in the file, or " } else { "" };
        self.plan.obstacles.push(format!(
            "the secret {name} of {machines} {trouble}: {for_dev}{by_variable}run `telegraft secret set {name} --machine \
             '{machines}'{flags} --file FILE`"
        ));
    }

    fn setting_of(&self, variable: &str) -> String {
        match self.revision.origin {
            0 => format!("set the variable {variable}"),
            origin => format!("have it in the file, and set the variable {variable} as for revision {origin}"),
        }
    }

    pub(super) fn webhooks(&mut self, entry: &WantedMachines) {
        let machines = &entry.machines;
        let listed = &self.observed.webhooks;
        let mut given_up = self.own("webhook", machines, entry.webhooks.iter().map(|one| &*one.name));
        for wanted in &entry.webhooks {
            match listed.iter().find(|one| one.name == wanted.name) {
                Some(found) => self.present_webhook(machines, wanted, found),
                None => self.missing_webhook(machines, wanted),
            }
        }
        // It may have moved to other machines.
        given_up.retain(|name| self.entries.iter().flat_map(|entry| &entry.webhooks).all(|one| one.name != *name));
        self.removals
            .extend(listed.iter().filter(|one| one.machine == *machines && given_up.contains(&one.name)).map(removal));
    }

    fn missing_webhook(&mut self, machines: &str, wanted: &WantedWebhook) {
        let name = &wanted.name;
        let is_set_up = self.is_set_up(machines);
        if is_set_up && self.may_be_lost(machines, wanted) {
            // A refusal would hold up the fix that follows a restore.
            self.plan.notes.push(format!(
                "the webhook {name} of {machines} is missing and gets no events: the restore or an operator has removed it. {}",
                restoring(self.revision.number)
            ));
            self.plan.spared.push(format!("{machines} webhook {name}"));
        } else if !(is_set_up
            && self.spares_removal(machines, &format!("webhook {name}"), |was| has_webhook(Some(was), wanted)))
        {
            self.create_webhook(machines, wanted);
        } else if webhook_in(self.past.entry(machines), name).is_some_and(|was| !are_comparable(was, wanted)) {
            self.plan.notes.push(format!(
                "the webhook {name} stays removed even if its URL has a new password or query, which a new secrets key hides: \
                 give it a new name to create it again"
            ));
        }
    }

    /// Whether a restore may be why a webhook is missing that the file has had before.
    fn may_be_lost(&self, machines: &str, wanted: &WantedWebhook) -> bool {
        let name = &wanted.name;
        if !self.judges_edits() || !self.follows_restore_of(machines, &format!("webhook {name}")) {
            return false;
        }
        // A restore removes the webhooks of the machines that it replaces.
        let is_replaced =
            !Selector(machines).is_prefix() && self.past.always(|was| has_webhook(entry(was, machines), wanted));
        // The project still owns what it has set between the backup and the restore.
        let lacks = |was: &Revision| webhook_in(entry(was, machines), name).is_none();
        is_replaced || (self.past.always(lacks) && self.before.owned.contains(&format!("webhook {machines} {name}")))
    }

    fn present_webhook(&mut self, machines: &str, wanted: &WantedWebhook, found: &Webhook) {
        let WantedWebhook { name, url, topics, prefixes, secret_variable, url_hash, secret_hash } = wanted;
        let has_moved = self.differs(Kind::WebhookUrl, machines, name, url_hash);
        let differs = self.differs(Kind::WebhookSecret, machines, name, secret_hash);
        let is_other = has_moved.unwrap_or_else(|| normal_place(&found.url) != normal_place(url))
            || found.machine != machines
            || !same_items(&found.topics, topics)
            || !same_items(&found.prefixes, prefixes)
            || found.signed == secret_variable.is_empty()
            || (self.revision.for_dev && differs == Some(true));
        if !is_other {
            if has_moved.is_none() {
                self.plan.notes.push(format!(
                    "the webhook {name} keeps any password and query of its URL: the cluster cannot compare them"
                ));
            }
            let mut was = self.past.entry(machines).into_iter().flat_map(|was| &was.webhooks);
            let is_edited = was.any(|was| was.name == *name && was.secret_variable != *secret_variable);
            self.keep(
                &format!("the secret of the webhook {name}"),
                differs,
                is_edited,
                &format!("webhook update {name} --secret-file FILE"),
            );
        } else if self.revision.for_dev || self.purpose == Purpose::Drift {
            self.plan.steps.push(removal(found));
            self.create_webhook(machines, wanted);
        } else {
            self.plan.obstacles.push(format!(
                "the webhook {name} exists in another form: give the new one another name, or run `telegraft webhook remove {name}`"
            ));
        }
    }

    fn create_webhook(&mut self, machines: &str, wanted: &WantedWebhook) {
        let WantedWebhook { name, url: place, topics, prefixes, secret_variable, .. } = wanted.clone();
        let secret = if secret_variable.is_empty() {
            Some(String::new())
        } else {
            self.value(Kind::WebhookSecret, machines, &name)
        };
        let obstacle = match (self.value(Kind::WebhookUrl, machines, &name), secret) {
            (Some(url), Some(secret)) => {
                let text = format!("create the webhook {name}, to {place}");
                let machine = machines.to_owned();
                let secret = secret.into();
                let new = NewWebhook { machine, name, url, topics, prefixes, secret, ..NewWebhook::default() };
                return self.step(machines, text, Change::Webhook(new));
            }
            (None, _) => {
                format!("the cluster no longer has the whole URL of the webhook {name}: deploy a file that has it")
            }
            (_, None) => format!("the secret of the webhook {name} is missing: {}", self.setting_of(&secret_variable)),
        };
        self.plan.obstacles.push(obstacle);
    }
}

fn removal(Webhook { machine, name, .. }: &Webhook) -> Step {
    Step::new(machine, format!("remove the webhook {name}"), Change::RemoveWebhook(name.clone()))
}
