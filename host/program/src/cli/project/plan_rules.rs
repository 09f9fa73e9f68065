//! The part of a plan for what operators give machines: roles, secrets, destinations, grants, settings, limits and webhooks. Owns
//! that only those are removed which the project's file has had.

use telegraft_cli_base::failure::Failure;
use telegraft_proto::v1::{
    AccessEntry, GetLimits, GetPrefixSettings, GetSettings, Limits, ListDestinations, ListSecrets, NewSecret,
    NewWebhook, Setting, access_entry::Kind,
};
use telegraft_server_outside::redaction::check_secret;

use super::{
    file::{Machines, Webhook},
    plan::Planner,
    steps::{Change, Step},
};
use crate::cli::{access, many::is_prefix, sql::printable, webhook};

fn variable(name: Option<&String>) -> Option<String> {
    std::env::var(name?).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

impl Planner<'_> {
    pub(super) async fn roles(&mut self) -> Result<(), Failure> {
        let known = access::list(&self.connection, Kind::Role).await?;
        let sorted = |names: &[String]| names.iter().cloned().collect::<std::collections::BTreeSet<_>>();
        for (name, permissions) in &self.file.roles {
            let (name, key) = (name.get_ref(), format!("role * {name}"));
            let (found, is_own) = (known.iter().find(|role| role.name == *name), self.before.owned.contains(&key));
            if found.is_none() || is_own {
                self.owned.insert(key);
            }
            match found {
                Some(found) if sorted(&found.permissions) == sorted(permissions) => {}
                Some(_) if !is_own => self.obstacles.push(format!(
                    "the role {name} exists with other permissions, and is not the project's: choose another name"
                )),
                _ => {
                    let role = AccessEntry {
                        kind: Kind::Role.into(),
                        name: name.clone(),
                        permissions: permissions.clone(),
                        ..AccessEntry::default()
                    };
                    self.steps.push(Step::new(
                        &self.file.name,
                        format!("set the role {name}: [{}]", permissions.join(", ")),
                        Change::Access(role),
                    ));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn secrets(&mut self, machines: &str, wanted: &Machines) -> Result<(), Failure> {
        let listed = self
            .connection
            .secrets()
            .list(self.connection.request(ListSecrets { machines: machines.to_owned() }))
            .await;
        let listed = listed.map_err(|status| Failure::of_read("getting the secrets", &status))?.into_inner().secrets;
        for (name, secret) in &wanted.secrets {
            let (name, destinations) = (name.get_ref(), self.file.patterns(&secret.destinations)?);
            // That of the longest prefix comes last.
            let found = listed.iter().rfind(|one| one.name == *name);
            let fits = found.is_some_and(|found| destinations.is_empty() || found.destinations == destinations);
            let flags = if destinations.is_empty() {
                " --for-routes".to_owned()
            } else {
                destinations.iter().map(|one| format!(" --destination '{one}'")).collect()
            };
            match variable(secret.variable.as_ref()).or_else(|| secret.dev.clone().filter(|_| self.options.is_dev)) {
                _ if fits && !self.options.sets_secrets => {}
                Some(value) => {
                    self.obstacles.extend(
                        check_secret(&value).err().map(|why| format!("the secret {name} of {machines}: {why}")),
                    );
                    let new = NewSecret {
                        machines: machines.to_owned(),
                        name: name.clone(),
                        value,
                        destinations,
                        scheme: None,
                        for_routes: true,
                    };
                    self.steps.push(Step::new(machines, format!("set the secret {name}"), Change::Secret(new)));
                }
                None if fits => {}
                None => {
                    let what = if found.is_some() { "has other destinations" } else { "is missing" };
                    let by_variable = secret
                        .variable
                        .as_ref()
                        .map(|name| format!("set the variable {name}, or "))
                        .unwrap_or_default();
                    let for_dev = if self.options.is_dev { "give it a `dev` value in the file, or " } else { "" };
                    self.obstacles.push(format!(
                        "the secret {name} of {machines} {what}: {for_dev}{by_variable}run `telegraft secret set {name} --machine '{machines}'{flags} --file FILE`"
                    ));
                }
            }
        }
        Ok(())
    }

    pub(super) async fn destinations(&mut self, machines: &str, wanted: &Machines) -> Result<(), Failure> {
        let listed = self
            .connection
            .destinations()
            .list(self.connection.request(ListDestinations { machines: machines.to_owned() }))
            .await;
        let listed =
            listed.map_err(|status| Failure::of_read("getting the destinations", &status))?.into_inner().destinations;
        let wanted = self.file.destinations(machines, wanted)?;
        let given_up = self.own("destination", machines, wanted.iter().map(|one| &*one.pattern));
        for new in wanted.into_iter().filter(|one| !listed.contains(one)) {
            self.steps.push(Step::new(machines, format!("allow the destination {}", new.pattern), Change::Allow(new)));
        }
        for old in listed.into_iter().filter(|one| one.machines == machines && given_up.contains(&one.pattern)) {
            self.removals.push(Step::new(
                machines,
                format!("remove the destination {}", old.pattern),
                Change::Disallow(old),
            ));
        }
        Ok(())
    }

    pub(super) async fn grants(&mut self, machines: &str, wanted: &Machines) -> Result<(), Failure> {
        let wanted = self.file.grants(wanted)?;
        let given_up = self.own("grant", machines, wanted.iter().map(String::as_str));
        let found =
            access::list(&self.connection, Kind::Machine).await?.into_iter().find(|entry| entry.name == machines);
        let mut entry = found.unwrap_or_else(|| AccessEntry {
            kind: Kind::Machine.into(),
            name: machines.to_owned(),
            ..AccessEntry::default()
        });
        let added: Vec<String> = wanted.into_iter().filter(|grant| !entry.grants.contains(grant)).collect();
        if !added.is_empty() {
            entry.grants.extend(added.clone());
            self.steps.push(Step::new(machines, format!("grant {}", added.join(", ")), Change::Access(entry.clone())));
        }
        let removed: Vec<String> = entry.grants.extract_if(.., |grant| given_up.contains(grant)).collect();
        if !removed.is_empty() {
            self.removals.push(Step::new(machines, format!("take back {}", removed.join(", ")), Change::Access(entry)));
        }
        Ok(())
    }

    pub(super) async fn settings(&mut self, machines: &str, wanted: &Machines) -> Result<(), Failure> {
        let mut set = self.file.settings(wanted)?;
        let mut unset = self.own("setting", machines, set.iter().map(|one| &*one.name));
        let (mut client, name) = (self.connection.settings(), machines.to_owned());
        let (listed, source) = match is_prefix(machines) {
            _ if !self.exists(machines) || (set.is_empty() && unset.is_empty()) => (Ok(Default::default()), ""),
            true => (
                client
                    .get_of_prefix(self.connection.request(GetPrefixSettings { machines: name }))
                    .await
                    .map(tonic::Response::into_inner),
                machines,
            ),
            false => (
                client
                    .get(self.connection.request(GetSettings { machine: name }))
                    .await
                    .map(tonic::Response::into_inner),
                "own",
            ),
        };
        let mut listed: Vec<Setting> =
            listed.map_err(|status| Failure::of_read("getting the settings", &status))?.settings;
        listed.retain(|one| one.source == source);
        set.retain(|new| !listed.iter().any(|old| (&old.name, &old.value) == (&new.name, &new.value)));
        unset.retain(|name| listed.iter().any(|old| old.name == *name));
        if !set.is_empty() {
            let text: Vec<String> =
                set.iter().map(|Setting { name, value, .. }| format!("{name}={:.80}", printable(value))).collect();
            self.steps.push(Step::new(machines, format!("set {}", text.join(", ")), Change::Settings(set, Vec::new())));
        }
        if !unset.is_empty() {
            self.removals.push(Step::new(
                machines,
                format!("unset {}", unset.join(", ")),
                Change::Settings(Vec::new(), unset),
            ));
        }
        Ok(())
    }

    /// The limits of one machine. One that leaves the file keeps its value.
    pub(super) async fn limits(&mut self, machine: &str, wanted: &Machines) -> Result<(), Failure> {
        let mut wanted = self.file.limits(wanted)?;
        if !wanted.is_empty() && self.exists(machine) {
            let has = self
                .connection
                .machines()
                .limits(self.connection.request(GetLimits { machine: machine.to_owned() }))
                .await;
            let has = has
                .map_err(|status| Failure::of_read("getting the limits", &status))?
                .into_inner()
                .limits
                .unwrap_or_default();
            wanted.retain(|limit| !limit.is_in(&has));
        }
        if !wanted.is_empty() {
            let mut limits = Limits::default();
            let text: Vec<String> =
                wanted.iter().inspect(|limit| limit.put(&mut limits)).map(|limit| limit.text()).collect();
            self.steps.push(Step::new(machine, format!("limit {}", text.join(", ")), Change::Limits(limits)));
        }
        Ok(())
    }

    pub(super) async fn webhooks(&mut self) -> Result<(), Failure> {
        let listed = webhook::selected(&self.connection, "")
            .await
            .map_err(|status| Failure::of_read("listing the webhooks", &status))?;
        for (machines, wanted) in &self.file.machines {
            let machines = machines.get_ref();
            let given_up = self.own("webhook", machines, wanted.webhooks.keys().map(|name| name.get_ref().as_str()));
            for (name, Webhook { url, topics, prefixes, secret_variable }) in &wanted.webhooks {
                let (name, secret) = (name.get_ref(), variable(secret_variable.as_ref()));
                let found = listed.iter().find(|one| one.name == *name);
                let is_same = |one: &&telegraft_proto::v1::Webhook| {
                    (&one.machine, &one.topics, &one.prefixes, one.signed)
                        == (machines, topics, prefixes, secret_variable.is_some())
                        && place_of(&one.url) == place_of(url)
                };
                match (found, secret_variable) {
                    (Some(found), _) if is_same(&found) => {}
                    // Its position would be lost, and with it events.
                    (Some(_), _) => self.obstacles.push(format!("the webhook {name} exists in another form: give the new one another name, or run `telegraft webhook remove {name}`")),
                    (None, Some(variable)) if secret.is_none() => self.obstacles.push(format!("the secret of the webhook {name} is missing: set the variable {variable}")),
                    (None, _) => {
                        let (machine, secret) = (machines.clone(), secret.unwrap_or_default().into());
                        let new = NewWebhook { machine, name: name.clone(), url: url.clone(), topics: topics.clone(), prefixes: prefixes.clone(), secret, ..NewWebhook::default() };
                        self.steps.push(Step::new(machines, format!("create the webhook {name}, to {}", place_of(url)), Change::Webhook(new)));
                    }
                }
            }
            for old in listed.iter().filter(|one| one.machine == *machines && given_up.contains(&one.name)) {
                self.removals.push(Step::new(
                    machines,
                    format!("remove the webhook {}", old.name),
                    Change::RemoveWebhook(old.name.clone()),
                ));
            }
        }
        Ok(())
    }
}

/// A URL without its password and its query, which a cluster does not list.
fn place_of(url: &str) -> String {
    let (scheme, rest) = url.split(['?', '#']).next().unwrap_or_default().split_once("://").unwrap_or_default();
    let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
    format!("{scheme}://{}/{path}", server.rsplit('@').next().unwrap_or_default())
}
