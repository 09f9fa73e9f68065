//! A cluster's state as texts, which are easy to compare and to print.
//!
//! A key is `MACHINES KIND` or `MACHINES KIND NAME`, with `-` for no machines. A machine or a template exists if it has
//! `replicas`. A secret is `VALUE|DESTINATIONS`, and a webhook `SECRET|URL|TOPICS|PREFIXES`. A module's digit is its
//! schema version.

use std::collections::{BTreeMap, BTreeSet};

pub type Facts = BTreeMap<String, String>;

pub const PREFIX: &str = "team/*";
/// The cluster's default for each limit.
pub const DEFAULT_LIMIT: &str = "1000000";
/// The module whose `init` fails.
pub const BROKEN: &str = "e9";
/// The only module with a downgrade.
pub const DOWNGRADES: &str = "c2";

/// Splits a key into its machines, its kind, and its name, which may be empty.
pub fn split_key(key: &str) -> (&str, &str, &str) {
    let (machines, rest) = key.split_once(' ').unwrap();
    let (kind, name) = rest.split_once(' ').unwrap_or((rest, ""));
    (machines, kind, name)
}

/// The hidden value of a secret or a webhook, and the rest.
pub fn split_hidden_value(value: &str) -> (&str, &str) {
    value.split_once('|').unwrap()
}

pub fn covers(machines: &str, name: &str) -> bool {
    machines == name || (machines == PREFIX && name.starts_with("team/"))
}

#[derive(Clone, Default)]
pub struct State {
    pub facts: Facts,
    /// The keys whose values are not from a deployment. The planner has to infer that.
    pub by_operator: BTreeSet<String>,
}

impl State {
    pub fn get(&self, key: &str) -> Option<&str> {
        self.facts.get(key).map(String::as_str)
    }

    pub fn exists(&self, machines: &str) -> bool {
        self.facts.contains_key(&format!("{machines} replicas"))
    }

    /// The machine with a name, or the template and the machines of the prefix.
    pub fn covered(&self, machines: &str) -> Vec<String> {
        let all = self.facts.keys().filter_map(|key| key.strip_suffix(" replicas"));
        all.filter(|name| covers(machines, name)).map(str::to_owned).collect()
    }

    /// Sets or removes a value. A template gives a limit to its machines at once.
    pub fn put(&mut self, key: &str, value: Option<&str>, by_operator: bool) {
        let Some(value) = value else { return drop(self.facts.remove(key)) };
        let keys = match split_key(key) {
            (PREFIX, "limit", name) => self.covered(PREFIX).iter().map(|one| format!("{one} limit {name}")).collect(),
            _ if self.get(key) == Some(value) => return,
            _ => vec![key.to_owned()],
        };
        for key in keys {
            self.by_operator.remove(&key);
            self.by_operator.extend(by_operator.then(|| key.clone()));
            self.facts.insert(key, value.to_owned());
        }
    }

    /// The limit of a new machine.
    pub fn initial(&self, machine: &str, limit: &str) -> String {
        let of_template = if covers(PREFIX, machine) { self.get(&format!("{PREFIX} limit {limit}")) } else { None };
        of_template.unwrap_or(DEFAULT_LIMIT).into()
    }

    /// Creates the template, or a machine without a module.
    pub fn create(&mut self, name: &str, replicas: &str, by_operator: bool) {
        assert!(!self.exists(name), "{name} exists");
        self.put(&format!("{name} replicas"), Some(replicas), by_operator);
        if name == PREFIX {
            return self.put("team/* quota", Some("0"), by_operator);
        }
        for limit in ["fuel", "rows"] {
            self.put(&format!("{name} limit {limit}"), Some(&self.initial(name, limit)), by_operator);
        }
    }

    /// Whether a machine can activate a module.
    pub fn accepts(&self, machine: &str, module: &str, returns: bool) -> bool {
        // A template has no data, so it accepts any schema version.
        let active = if machine == PREFIX { None } else { self.get(&format!("{machine} module")) };
        module != BROKEN && active.is_none_or(|active| active[1..] <= module[1..] || (returns && active == DOWNGRADES))
    }
}
