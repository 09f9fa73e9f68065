//! A stand-in for the hosts: shows its state to the planner, and makes steps. A hidden value is its own hash.

use std::collections::BTreeSet;

use telegraft_directory::ClusterFeature;
use telegraft_ports::limit_names::LIMITS;
use telegraft_project::{Change, ObservedCluster, Step, file::visible_url};
use telegraft_proto::v1::{
    AccessEntry, Deployment, Destination, DryRunReport, Limits, ModuleInfo, Project, Rollout, Secret, SetTemplate,
    Setting, Template, TryModule, Webhook, access_entry, hidden_value::Kind as Hidden, rollout,
};

use crate::facts::{DEFAULT_LIMIT, DOWNGRADES, PREFIX, State, covers, split_hidden_value, split_key};

#[derive(Default)]
pub struct Cluster {
    pub state: State,
    pub record: Option<Project>,
    /// The one that a failure has left open.
    pub rollout: Option<Rollout>,
    /// The machines that the running revision leaves for later.
    pub deferred: BTreeSet<String>,
}

fn list(text: &str) -> Vec<String> {
    text.split_terminator(',').map(str::to_owned).collect()
}

fn module(name: &str) -> ModuleInfo {
    let schema = name[1..].parse().unwrap();
    let activated_index = u64::from_str_radix(name, 16).unwrap();
    ModuleInfo { digest: name.repeat(32), name: "shop".into(), schema, activated_index, ..ModuleInfo::default() }
}

fn set_limit(limits: &mut Limits, name: &str, value: &str) {
    (LIMITS.iter().find(|limit| limit.name == name).unwrap().set)(limits, value.parse().unwrap());
}

/// Adds a fact that the directory has, other than the template's.
fn add_observed_rule(observed: &mut ObservedCluster, key: &str, value: &str) {
    let (machines, kind, name) = split_key(key);
    let machines = machines.to_owned();
    let name = name.to_owned();
    let mut hash = |kind, value: &str| observed.hashes.insert((kind, machines.clone(), name.clone()), value.to_owned());
    match kind {
        "role" => {
            let kind = access_entry::Kind::Role.into();
            observed.access.push(AccessEntry { kind, name, permissions: list(value), ..AccessEntry::default() });
        }
        "grant" => {
            let mut entry = observed.access.pop_if(|last| last.name == machines).unwrap_or_default();
            entry.grants.push(name);
            observed.access.push(AccessEntry { kind: access_entry::Kind::Machine.into(), name: machines, ..entry });
        }
        "destination" => observed.destinations.push(Destination { machines, pattern: name, networks: list(value) }),
        "secret" => {
            hash(Hidden::Secret, split_hidden_value(value).0);
            observed.secrets.push(Secret {
                machines,
                name,
                destinations: list(split_hidden_value(value).1),
                ..Secret::default()
            });
        }
        "webhook" => {
            let [secret, url, topics, prefixes] = Vec::from_iter(value.split('|'))[..] else { panic!("{value}") };
            hash(Hidden::WebhookUrl, url);
            hash(Hidden::WebhookSecret, secret);
            let url = visible_url(url);
            let topics = list(topics);
            let prefixes = list(prefixes);
            let signed = !secret.is_empty();
            observed.webhooks.push(Webhook {
                machine: machines,
                name,
                url,
                topics,
                prefixes,
                signed,
                ..Webhook::default()
            });
        }
        _ => {}
    }
}

impl Cluster {
    /// What the planner sees for a project with these names and prefixes.
    pub fn observe(&self, project: &str, entries: &[String]) -> ObservedCluster {
        let mut observed = ObservedCluster {
            project: project.into(),
            level: ClusterFeature::ProjectAccess.level(),
            hosts: 5,
            ..ObservedCluster::default()
        };
        let mut template = Template { machines: PREFIX.into(), ..Template::default() };
        for (key, value) in &self.state.facts {
            match split_key(key) {
                (PREFIX, "module", _) => template.module = Some(module(value)),
                (PREFIX, "replicas", _) => template.replicas = value.parse().unwrap(),
                (PREFIX, "quota", _) => template.quota = value.parse().unwrap(),
                (PREFIX, "limit", name) => set_limit(template.limits.get_or_insert_default(), name, value),
                (of, "module", _) => {
                    let machine = observed.machines.entry(of.into()).or_default();
                    machine.module = Some(module(value));
                    machine.downgrades = value == DOWNGRADES;
                }
                (of, "replicas", _) => {
                    observed.machines.entry(of.into()).or_default().replicas = value.parse().unwrap()
                }
                (of, "limit", name) => set_limit(observed.limits.entry(of.into()).or_default(), name, value),
                (of, "setting", name) => {
                    let source = if of == PREFIX { of } else { "own" }.into();
                    observed.settings.entry(of.into()).or_default().push(Setting {
                        name: name.into(),
                        value: value.clone(),
                        source,
                    });
                }
                _ => add_observed_rule(&mut observed, key, value),
            }
        }
        LIMITS.iter().for_each(|limit| set_limit(&mut observed.default_limits, limit.name, DEFAULT_LIMIT));
        observed.machines.retain(|name, _| entries.iter().any(|entry| covers(entry, name)));
        observed.deferred = observed.machines.keys().filter(|name| self.deferred.contains(*name)).cloned().collect();
        observed.machines.retain(|name, _| !self.deferred.contains(name));
        observed.settings.retain(|name, _| entries.contains(name) && !self.deferred.contains(name));
        observed.limits.retain(|name, _| entries.contains(name) && !self.deferred.contains(name));
        observed.templates.extend(self.state.exists(PREFIX).then_some(template));
        observed.projects.extend(self.record.clone());
        observed.rollouts.extend(self.rollout.clone());
        observed
    }

    pub fn dry_run(&self, request: &TryModule) -> DryRunReport {
        assert!(request.empty || self.state.exists(&request.machine), "a dry run on the missing {}", request.machine);
        let ModuleInfo { digest, name, schema, .. } = module(&request.digest[..2]);
        let refused = if self.state.accepts(&request.machine, &digest[..2], request.returns) { "" } else { "it fails" };
        DryRunReport { digest, name, schema, refused: refused.into(), ..DryRunReport::default() }
    }

    pub fn apply_step(&mut self, Step { target, change, .. }: &Step) {
        let exists = target == PREFIX || self.state.exists(target);
        assert!(exists || !["settings", "limits", "webhook"].contains(&change.action()), "{target} does not exist");
        let mut put = |kind: &str, name: &str, value: Option<&str>| {
            self.state.put(&format!("{target} {kind} {name}"), value, false)
        };
        match change {
            Change::Role(role) => self.set(&format!("- role {}", role.name), role.permissions.join(",")),
            Change::Grants { add: added, remove: removed } => {
                added.iter().for_each(|grant| put("grant", grant, Some("")));
                removed.iter().for_each(|grant| put("grant", grant, None));
            }
            Change::Secret(new) => {
                put("secret", &new.name, Some(&format!("{}|{}", new.value, new.destinations.join(","))))
            }
            Change::SecretDestinations(name, all) => {
                let key = format!("{target} secret {name}");
                self.set(&key, format!("{}|{}", split_hidden_value(&self.state.facts[&key]).0, all.join(",")));
            }
            Change::Allow(new) => put("destination", &new.pattern, Some(&new.networks.join(","))),
            Change::Disallow(old) => put("destination", &old.pattern, None),
            Change::Settings(set, unset) => {
                set.iter().for_each(|one| put("setting", &one.name, Some(&one.value)));
                unset.iter().for_each(|name| put("setting", name, None));
            }
            Change::Limits(limits) => self.limit(target, limits),
            Change::Template(template) => self.template(template),
            Change::Create(new) => {
                assert!(new.own_module, "the template's module would run before the machine has its settings");
                self.state.create(&new.name, &new.replicas.to_string(), false);
            }
            Change::Replicas(count) => {
                for name in self.state.covered(target).iter().filter(|name| *name != PREFIX) {
                    assert!(!self.deferred.contains(name), "{name} cannot move while it is away");
                    self.set(&format!("{name} replicas"), count);
                }
            }
            Change::Activate(request) => {
                let active = self.state.get(&format!("{target} module")).map(module).unwrap_or_default();
                // Only the activation after a missed downgrade cannot know its index.
                assert!(request.expected_index.is_none_or(|index| index == active.activated_index));
                self.activate(&request.machine, &request.digest, request.returns);
            }
            Change::RollOut(request) => {
                assert!(
                    self.rollout.take().is_none_or(|open| open.digest == request.digest),
                    "another rollout is open"
                );
                let mut reached = self.state.covered(target);
                reached.retain(|name| !self.deferred.contains(name));
                reached.iter().for_each(|name| self.activate(name, &request.digest, request.returns));
            }
            Change::CancelRollout(number) => assert_eq!(self.rollout.take().map(|open| open.number), Some(*number)),
            Change::Webhook(new) => {
                let secret = String::from_utf8_lossy(&new.secret);
                let topics = new.topics.join(",");
                let prefixes = new.prefixes.join(",");
                put("webhook", &new.name, Some(&format!("{secret}|{}|{topics}|{prefixes}", new.url)));
            }
            Change::RemoveWebhook(name) => put("webhook", name, None),
            Change::Publish(record) => {
                self.serve(record.current.as_ref().unwrap());
                self.record = Some(Project::clone(record));
            }
        }
    }

    /// Fails a step. A rollout gets this number, and stops after every other machine. Returns whether it is one.
    pub fn fail(&mut self, step: &Step, number: u64) -> bool {
        let Change::RollOut(request) = &step.change else { return false };
        self.state
            .covered(PREFIX)
            .iter()
            .rev()
            .step_by(2)
            .for_each(|name| self.activate(name, &request.digest, request.returns));
        let digest = request.digest.clone();
        let state = rollout::State::Stopped.into();
        self.rollout = Some(Rollout { number, machines: PREFIX.into(), digest, state, ..Rollout::default() });
        true
    }

    fn set(&mut self, key: &str, value: impl ToString) {
        self.state.put(key, Some(&value.to_string()), false);
    }

    fn activate(&mut self, name: &str, digest: &str, returns: bool) {
        assert!(
            self.state.exists(name) && self.state.accepts(name, &digest[..2], returns),
            "{name} refuses the module"
        );
        self.set(&format!("{name} module"), &digest[..2]);
    }

    fn limit(&mut self, machines: &str, limits: &Limits) {
        for limit in LIMITS.iter().filter(|limit| (limit.of)(limits) > 0) {
            self.set(&format!("{machines} limit {}", limit.name), (limit.of)(limits));
        }
    }

    fn template(&mut self, request: &SetTemplate) {
        if !self.state.exists(PREFIX) {
            self.state.create(PREFIX, "3", false);
        }
        self.limit(PREFIX, &request.limits.unwrap_or_default());
        request.unset_limits.iter().for_each(|name| self.state.put(&format!("{PREFIX} limit {name}"), None, false));
        request.quota.iter().for_each(|quota| self.set("team/* quota", quota));
        if request.replicas > 0 {
            self.set("team/* replicas", request.replicas);
        }
    }

    /// Notes what hosts serve, under the paths of the file.
    fn serve(
        &mut self,
        Deployment { domains, routes, page, fallback, values, headers, sign_in, files, visitors, .. }: &Deployment,
    ) {
        self.state.facts.retain(|key, _| split_key(key).1 != "serves");
        let mut put = |path: &str, value: &str| {
            if !["", "0", "false"].contains(&value) {
                self.set(&format!("- serves {path}"), value);
            }
        };
        let values: serde_json::Value = serde_json::from_str(values).unwrap_or_default();
        put("domains", &domains.join(","));
        put("page.folder", page.get(..1).unwrap_or_default());
        put("page.build", page.get(1..2).unwrap_or_default());
        put("page.fallback", fallback);
        headers.iter().for_each(|one| put(&format!("page.headers.{}.{}", one.files, one.name), &one.value));
        put("page.values.title", values["title"].as_str().unwrap_or_default());
        files.iter().flat_map(keys_of_files).for_each(|(key, value)| put(&format!("files.{key}"), &value));
        let sign_in = sign_in.clone().unwrap_or_default();
        put("sign_in.grants", &sign_in.grants.join(","));
        put("sign_in.claims", &sign_in.claims.join(","));
        put("sign_in.days", &sign_in.days.to_string());
        for group in &sign_in.groups {
            let table = format!("sign_in.groups.{}", group.name);
            put(&format!("{table}.grants"), &group.grants.join(","));
            put(&format!("{table}.addresses"), &group.addresses.join(","));
            put(&format!("{table}.provider"), &group.provider);
            for (name, value) in group.claims.iter().filter_map(|claim| claim.split_once('=')) {
                put(&format!("{table}.claims.{name}"), value);
            }
        }
        if let Some(rules) = visitors {
            put("visitors.calls_per_minute", &rules.calls_per_minute.to_string());
            for entry in &rules.open {
                put(&format!("visitors.methods.{}", entry.machines), &entry.methods.join(","));
            }
        }
        for one in sign_in.providers {
            for (key, value) in one.parameters.iter().filter_map(|parameter| parameter.split_once('=')) {
                put(&format!("sign_in.providers.{}.parameters.{key}", one.name), value);
            }
            for (key, value) in [
                ("issuer", one.issuer),
                ("client_id", one.client_id),
                ("secret_variable", one.secret_machines),
                ("allow", one.allow.join(",")),
                ("scopes", one.scopes.join(",")),
                ("base_scopes", one.base_scopes.join(",")),
                ("former_issuer", one.former_issuer),
            ] {
                put(&format!("sign_in.providers.{}.{key}", one.name), &value);
            }
        }
        for route in routes.iter().cloned() {
            let signature = route.signature.unwrap_or_default();
            for (key, value) in [
                ("machine", route.machine),
                ("method", route.method),
                ("public", route.public.to_string()),
                ("headers", route.headers.join(",")),
                ("signature.scheme", signature.scheme),
                ("signature.secret", signature.secret),
                ("signature.header", signature.header),
                ("id_header", route.id_header),
                ("id_field", route.id_field),
                ("retry_match", route.retry_match),
                ("creates", route.creates.to_string()),
                ("body_bytes", route.body_bytes.to_string()),
                ("rate", route.rate.to_string()),
            ] {
                put(&format!("routes.{} {}.{key}", route.http_method, route.path), &value);
            }
        }
    }
}

fn keys_of_files(storage: &telegraft_proto::v1::FileStorage) -> [(&'static str, String); 12] {
    let storage = storage.clone();
    let days = |ms: u64| format!("{}d", ms / 86_400_000);
    [
        ("allow.shop", storage.allow.into_iter().map(|one| one.method).collect()),
        ("bucket", storage.bucket),
        ("endpoint", storage.endpoint),
        ("secret", storage.secret),
        ("secret_variable", storage.secret_variable),
        ("region", storage.region),
        ("folder", storage.folder),
        ("size_max", storage.size_max.to_string()),
        ("quota", storage.quota.to_string()),
        ("keep_deleted", days(storage.keep_deleted_ms)),
        ("attach_within", days(storage.attach_within_ms)),
        ("former_clusters", storage.former_clusters.join(",")),
    ]
}
