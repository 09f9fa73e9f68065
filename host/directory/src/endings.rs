//! Which records the cluster has removed, revoked, rotated or overwritten, so that no restore takes that back. Backups have this
//! list, and a restored cluster continues it.
//!
//! It follows from the audit log's records, but outlasts them. A cluster that reaches the feature level begins with what its audit
//! log still has.

use std::{collections::BTreeSet, sync::Arc};

use telegraft_proto::{
    Selector,
    internal::{AuditRecord, Ending},
};

use crate::{
    features::ClusterFeature,
    state::State,
    vintages::{Kind, Vintage},
};

/// Maximum number of endings. Each host has them in memory.
const ENDINGS_MAX: usize = 20_000;

/// What an action does to one record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Removes,
    Rotates,
    /// It creates the record, or overwrites it.
    Puts,
}

/// The key of a record. `kind` is the word with which its actions begin in the audit log.
#[must_use]
pub fn key(kind: &str, name: &str) -> String {
    format!("{kind} {name}")
}

/// Whether the record with this key gives access to something.
fn gives_access(key: &str) -> bool {
    Kind::of_key(key).vintage() != Vintage::OfMoment
}

/// The keys of the records that an action has changed.
fn effects(AuditRecord { action, target, detail, .. }: &AuditRecord) -> Vec<(String, Effect)> {
    let Some((kind, verb)) = action.split_once('.') else { return Vec::new() };
    let effect = match verb {
        "revoke" | "remove" | "drop" => Effect::Removes,
        "rotate" => Effect::Rotates,
        "update" if detail.starts_with("secret") => Effect::Rotates,
        "update" => return Vec::new(),
        _ => Effect::Puts,
    };
    let of_rule = |part: &str| {
        let unset = part.strip_prefix("unset ").filter(|_| kind == "setting");
        let name = unset.unwrap_or(part).split(' ').next().unwrap_or_default();
        (key(kind, &format!("{name} of {target}")), if unset.is_some() { Effect::Removes } else { effect })
    };
    match kind {
        "token" | "certificate" | "machine-grant" | "role" | "signer" | "template" | "webhook" => {
            vec![(key(kind, target), effect)]
        }
        // The settings of one machine are in its own log.
        "setting" if !Selector(target).is_prefix() => Vec::new(),
        "destination" | "secret" | "setting" | "project" => detail.split(", ").map(of_rule).collect(),
        _ => Vec::new(),
    }
}

impl State {
    /// Notes what an action has ended. `has_overwritten` says whether a record that it has put was there before.
    pub(crate) fn note_endings(&mut self, action: &AuditRecord, mut has_overwritten: impl FnMut(&str) -> bool) {
        for (record, effect) in effects(action) {
            let is_first = effect == Effect::Puts && !has_overwritten(&record) && !self.endings.contains_key(&record);
            if effect == Effect::Puts && !gives_access(&record) {
                self.endings.remove(&record);
            } else if !is_first {
                self.put_ending(Ending { record, is_removed: effect == Effect::Removes, index: self.index });
            }
        }
    }

    /// Notes the webhooks that have gone with their machine. A backup may have a URL or a secret that they no longer had.
    pub(crate) fn note_dropped_webhooks(&mut self, before: &Self) {
        if self.webhooks.len() >= before.webhooks.len() {
            return;
        }
        for (_, webhook) in
            before.webhooks.iter().filter(|(id, _)| !self.webhooks.contains_key(*id)).collect::<Vec<_>>()
        {
            self.put_ending(Ending { record: key("webhook", &webhook.name), is_removed: true, index: self.index });
        }
    }

    /// Notes the endings in the audit log.
    pub(crate) fn recall_endings(&mut self) {
        let mut seen = BTreeSet::new();
        for action in self.audit.clone().after(0) {
            self.note_endings(action, |record| !seen.insert(record.to_owned()));
        }
    }

    /// Adds the endings of the cluster from which records are restored, unless this one knows better.
    pub(crate) fn inherit_endings(&mut self, endings: Vec<Ending>) {
        for ending in endings {
            if !self.endings.contains_key(&ending.record) {
                self.put_ending(Ending { index: self.index, ..ending });
            }
        }
    }

    /// When the list is full, settings and templates go first: whoever has a prefix can end any number of them.
    fn put_ending(&mut self, ending: Ending) {
        self.endings.insert(ending.record.clone(), Arc::new(ending));
        let rank = |ending: &&Arc<Ending>| (gives_access(&ending.record), ending.index);
        if self.endings.len() > ENDINGS_MAX
            && let Some(oldest) = self.endings.values().min_by_key(rank).cloned()
        {
            self.endings.remove(&oldest.record);
        }
    }

    /// Why a backup's version of a record must stay out; `None` if it need not. `exists` if the cluster has another version.
    pub(crate) fn why_ended(&self, key: &str, exists: bool) -> Option<&'static str> {
        let keeps_newest = match Kind::of_key(key).vintage() {
            Vintage::Newest | Vintage::NewestIfExisted => true,
            Vintage::OfMoment => false,
            Vintage::Narrowed => !self.supports(ClusterFeature::Revisions),
        };
        match (self.endings.get(key)?.is_removed, exists) {
            (true, false) => Some("it was revoked or removed, which no restore takes back"),
            (_, true) if keeps_newest => Some("it was rotated or changed, which no restore takes back"),
            _ => None,
        }
    }
}
