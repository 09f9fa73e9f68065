//! The controllers that fetch the issuers' keys, and that keep a copy of them in the data folder.

use std::sync::Arc;

use telegraft_conditions::Subject;
use telegraft_config::settings::ISSUERS_MAX;
use telegraft_server_controllers::{Cancellation, Controller, Key, Next, Progress, Scope, Spec};

use crate::{issuer_keys::FetchedKeys, issuers::Issuers};

/// An issuer, by the serial number of its keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IssuerKey {
    serial: u64,
    url: String,
    /// The number of the newest fetch that a caller has requested. A request makes a new key, which gets its step at
    /// once, while the old key would wait for the end of its pause.
    request: Option<u64>,
}

impl IssuerKey {
    /// The issuer's keys; `None` if the settings no longer have it.
    fn keys_in(&self, issuers: &Issuers) -> Option<Arc<FetchedKeys>> {
        issuers.fetched().into_iter().find(|keys| keys.serial == self.serial)
    }
}

impl Key for IssuerKey {
    fn subject(&self) -> Option<Subject> {
        Some(Subject::Issuer(self.url.clone()))
    }
}

/// Fetches the keys of one issuer in each step.
pub(crate) struct IssuerRefresh {
    pub(crate) issuers: Arc<Issuers>,
}

impl Controller for IssuerRefresh {
    type Key = IssuerKey;

    fn spec(&self) -> Spec {
        // The step of an issuer's new key may wait for that of its old key.
        Spec::new("issuer_keys", Scope::Host)
            .scan_on_trigger(&self.issuers.triggers.requested)
            .scan_on_change(self.issuers.live.subscribe())
            .concurrency((ISSUERS_MAX + 1) * 2)
    }

    fn keys(&self) -> Vec<IssuerKey> {
        let issuers = self.issuers.fetched().into_iter();
        issuers
            .map(|keys| IssuerKey { serial: keys.serial, url: keys.issuer.clone(), request: keys.newest_request() })
            .collect()
    }

    /// An issuer that does not answer is no failure of the step. It has conditions of its own, whose severity depends on
    /// whether the host has earlier keys.
    async fn reconcile(&self, key: &IssuerKey, _: &Progress) -> anyhow::Result<Next> {
        let Some(keys) = key.keys_in(&self.issuers) else { return Ok(Next::AtNextScan) };
        let has_fetched = keys.fetch_if_due().await;
        let pause = keys.time_until_fetch();
        Ok(if has_fetched { Next::After(pause) } else { Next::Postponed(pause) })
    }
}

/// Writes the new keys of one issuer to the data folder in each step.
pub(crate) struct IssuerCopies {
    pub(crate) issuers: Arc<Issuers>,
}

impl Controller for IssuerCopies {
    type Key = IssuerKey;

    fn spec(&self) -> Spec {
        Spec::new("issuer_key_copies", Scope::Host)
            .scan_on_trigger(&self.issuers.triggers.changed)
            .cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<IssuerKey> {
        let unstored = self.issuers.fetched().into_iter().filter(|keys| keys.needs_storing());
        unstored.map(|keys| IssuerKey { serial: keys.serial, url: keys.issuer.clone(), request: None }).collect()
    }

    async fn reconcile(&self, key: &IssuerKey, _: &Progress) -> anyhow::Result<Next> {
        if let Some(keys) = key.keys_in(&self.issuers) {
            keys.store().await?;
        }
        Ok(Next::AtNextScan)
    }
}
