//! Tombstones: which records the cluster has removed, revoked, rotated or overwritten. A restore consults them, so that
//! an older backup cannot revive a revoked token, for example. Backups contain the tombstones, and a restored cluster
//! inherits them. The stored message of a tombstone is called [`Ending`].
//!
//! Tombstones are derived from the audit log's records, but outlast them. A cluster that reaches the level of
//! [`ClusterFeature::Tombstones`] begins with those that follow from what its audit log still has.

use std::{collections::BTreeSet, sync::Arc};

use telegraft_proto::{
    Selector,
    internal::{AuditRecord, Ending},
};

use crate::{
    features::ClusterFeature,
    restore_policy::{RecordKind, RestorePolicy},
    state::State,
};

/// Maximum number of tombstones. Each host has them in memory.
const TOMBSTONES_MAX: usize = 20_000;

/// What an action does to one record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordEffect {
    Removes,
    Rotates,
    /// It creates the record, or overwrites it.
    Puts,
}

/// The key of a record. `kind` is the word with which its actions begin in the audit log.
#[must_use]
pub fn tombstone_key(kind: &str, name: &str) -> String {
    format!("{kind} {name}")
}

/// Whether the record with this key gives access to something.
fn gives_access(key: &str) -> bool {
    RecordKind::from_tombstone_key(key).restore_policy() != RestorePolicy::OfMoment
}

/// The keys of the records that an audited action has changed, each with what happened to it. They are parsed from the
/// action's texts: `secret.remove` with the target `shop/*` and the detail `a, b` changes `secret a of shop/*` and
/// `secret b of shop/*`.
fn changed_records(AuditRecord { action, target, detail, .. }: &AuditRecord) -> Vec<(String, RecordEffect)> {
    let Some((kind, verb)) = action.split_once('.') else { return Vec::new() };
    let effect = match verb {
        "revoke" | "remove" | "drop" => RecordEffect::Removes,
        "rotate" => RecordEffect::Rotates,
        "update" if detail.starts_with("secret") => RecordEffect::Rotates,
        "update" => return Vec::new(),
        _ => RecordEffect::Puts,
    };
    let of_rule = |part: &str| {
        // One action can set some settings and unset others.
        let unset = if kind == "setting" { part.strip_prefix("unset ") } else { None };
        let name = unset.unwrap_or(part).split(' ').next().unwrap_or_default();
        (
            tombstone_key(kind, &format!("{name} of {target}")),
            if unset.is_some() { RecordEffect::Removes } else { effect },
        )
    };
    match kind {
        "token" | "certificate" | "machine-grant" | "role" | "signer" | "template" | "webhook" => {
            vec![(tombstone_key(kind, target), effect)]
        }
        // The settings of one machine are in its own log.
        "setting" if !Selector(target).is_prefix() => Vec::new(),
        "destination" | "secret" | "setting" | "project" => detail.split(", ").map(of_rule).collect(),
        _ => Vec::new(),
    }
}

impl State {
    /// Updates the tombstones after an audited action. `has_overwritten` says whether a record that the action has put
    /// existed before.
    pub(crate) fn update_tombstones(&mut self, action: &AuditRecord, mut has_overwritten: impl FnMut(&str) -> bool) {
        for (record, effect) in changed_records(action) {
            if effect == RecordEffect::Puts {
                let existed_before = has_overwritten(&record) || self.tombstones.contains_key(&record);
                if !gives_access(&record) {
                    // A setting or a template exists again, and a restore may replace it with any version.
                    self.tombstones.remove(&record);
                    continue;
                }
                if !existed_before {
                    // The first version of a record supersedes nothing.
                    continue;
                }
            }
            self.put_tombstone(Ending { record, is_removed: effect == RecordEffect::Removes, index: self.index });
        }
    }

    /// Adds tombstones for the webhooks that a command has dropped together with their machine. A backup may have an
    /// outdated URL or secret of such a webhook.
    pub(crate) fn add_tombstones_of_dropped_webhooks(&mut self, before: &Self) {
        if self.webhooks.len() >= before.webhooks.len() {
            return;
        }
        for (_, webhook) in
            before.webhooks.iter().filter(|(id, _)| !self.webhooks.contains_key(*id)).collect::<Vec<_>>()
        {
            self.put_tombstone(Ending {
                record: tombstone_key("webhook", &webhook.name),
                is_removed: true,
                index: self.index,
            });
        }
    }

    /// Derives the first tombstones from the audit log, when the cluster reaches their feature level.
    pub(crate) fn derive_tombstones_from_audit_log(&mut self) {
        let mut seen = BTreeSet::new();
        for action in self.audit.clone().after(0) {
            self.update_tombstones(action, |record| !seen.insert(record.to_owned()));
        }
    }

    /// Adds the tombstones of the cluster from which records are restored. This cluster's own tombstones take
    /// precedence.
    pub(crate) fn inherit_tombstones(&mut self, endings: Vec<Ending>) {
        for ending in endings {
            if !self.tombstones.contains_key(&ending.record) {
                self.put_tombstone(Ending { index: self.index, ..ending });
            }
        }
    }

    /// Adds a tombstone, and evicts the oldest one if there are too many. Those of settings and templates are evicted
    /// first, because whoever administers a prefix can create any number of them, and must not push out those of
    /// tokens.
    pub(crate) fn put_tombstone(&mut self, ending: Ending) {
        self.tombstones.insert(ending.record.clone(), Arc::new(ending));
        let rank = |ending: &&Arc<Ending>| (gives_access(&ending.record), ending.index);
        if self.tombstones.len() > TOMBSTONES_MAX
            && let Some(oldest) = self.tombstones.values().min_by_key(rank).cloned()
        {
            self.tombstones.remove(&oldest.record);
        }
    }

    /// Why a tombstone forbids restoring a backup's version of the record with this key; `None` if nothing does.
    /// `exists` is whether the cluster has a version of the record now.
    pub(crate) fn why_not_restorable(&self, key: &str, exists: bool) -> Option<&'static str> {
        let keeps_newest = match RecordKind::from_tombstone_key(key).restore_policy() {
            RestorePolicy::Newest | RestorePolicy::NewestIfExisted => true,
            RestorePolicy::OfMoment => false,
            // With revisions, a restore narrows an older project instead of refusing it.
            RestorePolicy::Narrowed => !self.supports(ClusterFeature::Revisions),
        };
        match (self.tombstones.get(key)?.is_removed, exists) {
            (true, false) => Some("it was revoked or removed, which no restore takes back"),
            (_, true) if keeps_newest => Some("it was rotated or changed, which no restore takes back"),
            _ => None,
        }
    }
}
