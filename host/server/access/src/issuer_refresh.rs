//! The controllers that fetch the issuers' keys, and that keep a copy of them in the data folder.

use std::sync::Arc;

use telegraft_conditions::Subject;
use telegraft_server_controllers::{Cancellation, Controller, Key, Next, Progress, Scope, Spec, Trigger};

use crate::issuer_keys::FetchedKeys;

/// An issuer, by its position in the list. One URL may have settings for several audiences.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IssuerKey {
    position: usize,
    url: String,
    /// The number of the newest fetch that a caller has requested. A request makes a new key, which gets its step at
    /// once, while the old key would wait for the end of its pause.
    request: Option<u64>,
}

impl Key for IssuerKey {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Issuer(self.url.clone()))
    }
}

/// Fetches the keys of one issuer in each step.
pub(crate) struct IssuerRefresh {
    pub(crate) issuers: Vec<Arc<FetchedKeys>>,
    /// Woken when a caller requests a fetch.
    pub(crate) requested: Trigger,
}

impl Controller for IssuerRefresh {
    type Key = IssuerKey;

    fn spec(&self) -> Spec {
        // The step of an issuer's new key may wait for that of its old key.
        Spec::new("issuer_keys", Scope::Host).scan_on_trigger(&self.requested).concurrency(self.issuers.len() * 2)
    }

    fn keys(&self) -> Vec<IssuerKey> {
        let issuers = self.issuers.iter().enumerate();
        issuers
            .map(|(position, keys)| IssuerKey { position, url: keys.issuer.clone(), request: keys.newest_request() })
            .collect()
    }

    /// An issuer that does not answer is no failure of the step. It has conditions of its own, whose severity depends on
    /// whether the host has earlier keys.
    async fn reconcile(&self, key: &IssuerKey, _: &Progress) -> anyhow::Result<Next> {
        let keys = &self.issuers[key.position];
        let has_fetched = keys.fetch_if_due().await;
        let pause = keys.time_until_fetch();
        Ok(if has_fetched { Next::After(pause) } else { Next::Postponed(pause) })
    }
}

/// Writes the new keys of one issuer to the data folder in each step.
pub(crate) struct IssuerCopies {
    pub(crate) issuers: Vec<Arc<FetchedKeys>>,
    /// Woken when an issuer's keys may have changed.
    pub(crate) changed: Trigger,
}

impl Controller for IssuerCopies {
    type Key = IssuerKey;

    fn spec(&self) -> Spec {
        Spec::new("issuer_key_copies", Scope::Host).scan_on_trigger(&self.changed).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<IssuerKey> {
        let unstored = self.issuers.iter().enumerate().filter(|(_, keys)| keys.needs_storing());
        unstored.map(|(position, keys)| IssuerKey { position, url: keys.issuer.clone(), request: None }).collect()
    }

    async fn reconcile(&self, key: &IssuerKey, _: &Progress) -> anyhow::Result<Next> {
        self.issuers[key.position].store().await?;
        Ok(Next::AtNextScan)
    }
}
