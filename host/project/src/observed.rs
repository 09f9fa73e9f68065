//! A cluster's state as plain data, in the forms that its API lists.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use telegraft_proto::{
    Selector,
    v1::{
        AccessEntry, Destination, Limits, ModuleInfo, Project, Rollout, Secret, Setting, Template, Webhook,
        hidden_value::Kind,
    },
};

/// The observed state of a cluster: all that a plan depends on. The lists are those of the whole cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedCluster {
    /// The name of the project.
    pub project: String,
    /// The cluster's feature level.
    pub level: u32,
    /// Number of hosts that take replicas.
    pub hosts: usize,
    /// Number of all machines.
    pub machine_count: usize,
    /// The cluster's default limits.
    pub default_limits: Limits,
    /// The machines that the names and prefixes of [`machines_of`](crate::machines_of) cover, by name.
    pub machines: BTreeMap<String, ObservedMachine>,
    /// Further such machines, which exist but were not queried because the revision defers them. A plan leaves their
    /// modules, settings, limits and replicas alone.
    pub deferred: BTreeSet<String>,
    /// The settings of exactly these names and prefixes, with their sources.
    pub settings: BTreeMap<String, Vec<Setting>>,
    /// The limits of exactly these names.
    pub limits: BTreeMap<String, Limits>,
    /// The records of projects.
    pub projects: Vec<Project>,
    /// The templates.
    pub templates: Vec<Template>,
    /// The roles, and the grants of machines.
    pub access: Vec<AccessEntry>,
    /// The destinations.
    pub destinations: Vec<Destination>,
    /// The secrets.
    pub secrets: Vec<Secret>,
    /// The webhooks.
    pub webhooks: Vec<Webhook>,
    /// The rollouts, also closed ones.
    pub rollouts: Vec<Rollout>,
    /// The keyed hashes of hidden values, by their kind, their machines and their name. A value without a hash is not
    /// compared.
    pub hashes: BTreeMap<(Kind, String, String), String>,
}

/// A machine that exists.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedMachine {
    /// The number of voters that it gets if there are enough hosts.
    pub replicas: u32,
    /// Its active module.
    pub module: Option<ModuleInfo>,
    /// Whether the active module can migrate its data back to an earlier schema version.
    pub downgrades: bool,
}

impl ObservedCluster {
    /// The machine with a name, or those with a prefix.
    pub(crate) fn machines_covered_by<'o>(
        &'o self,
        machines: &'o str,
    ) -> impl Iterator<Item = (&'o str, &'o ObservedMachine)> {
        let from = self.machines.range::<str, _>((Bound::Included(Selector(machines).stem()), Bound::Unbounded));
        from.map(|(name, machine)| (name.as_str(), machine))
            .take_while(move |(name, _)| Selector(machines).covers(name))
    }

    pub(crate) fn template(&self, machines: &str) -> Option<&Template> {
        self.templates.iter().find(|template| template.machines == machines)
    }

    /// The secret that machines have: their own, or else that of the longest prefix.
    pub(crate) fn secret(&self, machines: &str, name: &str) -> Option<&Secret> {
        let all = self.secrets.iter().filter(|one| one.name == name && Selector(&one.machines).covers(machines));
        all.max_by_key(|one| narrowness(&one.machines))
    }

    /// The hash of a hidden value; empty if it is unknown.
    pub(crate) fn hash(&self, kind: Kind, machines: &str, name: &str) -> &str {
        self.hashes.get(&(kind, machines.to_owned(), name.to_owned())).map_or("", String::as_str)
    }
}

/// A rank for the names and prefixes that cover the same machine: a longer prefix ranks higher, and a full name
/// highest.
pub(crate) fn narrowness(machines: &str) -> usize {
    Selector(machines).prefix().map_or(usize::MAX, str::len)
}
