//! The access that the cluster stores apart from a project's record. Operators can take it away without a revision.

use std::{collections::BTreeSet, fmt};

use telegraft_proto::v1::{Destination, Revision, WantedMachines, access_entry::Kind};

use crate::{
    history::{entries, entry, roles},
    observed::ObservedCluster,
    plan::{has_secret, has_webhook},
    steps::{Change, Step},
};

/// One thing that somebody may do. `machines` is a name or a prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Right<'a> {
    Permission { role: &'a str, permission: &'a str },
    Grant { machines: &'a str, grant: &'a str },
    Destination { machines: &'a str, pattern: &'a str },
    Network { machines: &'a str, pattern: &'a str, network: &'a str },
    Secret { machines: &'a str, name: &'a str },
    SecretDestination { machines: &'a str, name: &'a str, pattern: &'a str },
    Webhook { machines: &'a str, name: &'a str },
}

impl fmt::Display for Right<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Permission { role, permission } => {
                write!(formatter, "give the role {role} the permission {permission}")
            }
            Self::Grant { machines, grant } => write!(formatter, "give {machines} the grant {grant}"),
            Self::Destination { machines, pattern } => write!(formatter, "let {machines} call {pattern}"),
            Self::Network { machines, pattern, network } => {
                write!(formatter, "let {machines} call {pattern} in {network}")
            }
            Self::Secret { machines, name } => write!(formatter, "give {machines} the secret {name}"),
            Self::SecretDestination { machines, name, pattern } => {
                write!(formatter, "let {machines} send the secret {name} to {pattern}")
            }
            Self::Webhook { machines, name } => {
                write!(formatter, "send the events of {machines} to the webhook {name}")
            }
        }
    }
}

/// A set of rights.
#[derive(Default)]
pub(super) struct Rights<'a>(pub BTreeSet<Right<'a>>);

impl<'a> Rights<'a> {
    /// The rights that exist in a cluster.
    pub fn in_cluster(observed: &'a ObservedCluster) -> Self {
        let mut rights = Self::default();
        for entry in &observed.access {
            match entry.kind() {
                Kind::Role => rights.add_role(&entry.name, &entry.permissions),
                Kind::Machine => rights.add_grants(&entry.name, &entry.grants),
                _ => {}
            }
        }
        for destination in &observed.destinations {
            rights.add_destination(&destination.machines, destination);
        }
        for secret in &observed.secrets {
            rights.0.insert(Right::Secret { machines: &secret.machines, name: &secret.name });
            rights.add_secret_destinations(&secret.machines, &secret.name, &secret.destinations);
        }
        for webhook in &observed.webhooks {
            rights.0.insert(Right::Webhook { machines: &webhook.machine, name: &webhook.name });
        }
        rights
    }

    /// The rights that steps set, whether they exist already or not.
    pub fn set_by(steps: &'a [Step]) -> Self {
        let mut rights = Self::default();
        for Step { target: machines, change, .. } in steps {
            match change {
                Change::Role(role) => rights.add_role(&role.name, &role.permissions),
                Change::Grants { add, .. } => rights.add_grants(machines, add),
                Change::Allow(destination) => rights.add_destination(machines, destination),
                Change::Secret(secret) => _ = rights.0.insert(Right::Secret { machines, name: &secret.name }),
                Change::SecretDestinations(name, patterns) => rights.add_secret_destinations(machines, name, patterns),
                Change::Webhook(webhook) => _ = rights.0.insert(Right::Webhook { machines, name: &webhook.name }),
                _ => {}
            }
        }
        rights
    }

    /// The rights that the file of an `earlier` revision lists. A secret or a webhook counts only if the `new` revision
    /// has it in the same form, because an edit of a removed one asks for it to be created.
    pub fn listed_in(earlier: &'a Revision, new: &'a Revision) -> Self {
        let mut rights = Self::default();
        for WantedMachines { machines, secrets, webhooks, .. } in entries(new) {
            let was = entry(earlier, machines);
            for secret in secrets.iter().filter(|secret| has_secret(was, secret)) {
                rights.0.insert(Right::Secret { machines, name: &secret.name });
            }
            for webhook in webhooks.iter().filter(|webhook| has_webhook(was, webhook)) {
                rights.0.insert(Right::Webhook { machines, name: &webhook.name });
            }
        }
        for role in roles(earlier) {
            rights.add_role(&role.name, &role.permissions);
        }
        for entry in entries(earlier) {
            rights.add_grants(&entry.machines, &entry.grants);
            for destination in &entry.destinations {
                rights.add_destination(&entry.machines, destination);
            }
            for secret in &entry.secrets {
                rights.add_secret_destinations(&entry.machines, &secret.name, &secret.destinations);
            }
        }
        rights
    }

    fn add_role(&mut self, role: &'a str, permissions: &'a [String]) {
        self.0.extend(permissions.iter().map(|permission| Right::Permission { role, permission }));
    }

    fn add_grants(&mut self, machines: &'a str, grants: &'a [String]) {
        self.0.extend(grants.iter().map(|grant| Right::Grant { machines, grant }));
    }

    fn add_destination(&mut self, machines: &'a str, Destination { pattern, networks, .. }: &'a Destination) {
        self.0.insert(Right::Destination { machines, pattern });
        self.0.extend(networks.iter().map(|network| Right::Network { machines, pattern, network }));
    }

    fn add_secret_destinations(&mut self, machines: &'a str, name: &'a str, patterns: &'a [String]) {
        self.0.extend(patterns.iter().map(|pattern| Right::SecretDestination { machines, name, pattern }));
    }
}
