//! The one place where the features of a host are created, and get their handles.

use std::sync::Arc;

use telegraft_config::settings::Settings;

use crate::{
    access::issuers::Issuers,
    api::Features,
    backup::Backups,
    events::{Subscriptions, alarms::Alarms, webhooks::Webhooks},
    machines::Feature,
    outgoing::Calls,
    outside::{client::Client, keys::KeyFile},
    rollouts::Rollouts,
    telemetry::http::access::Access,
};

/// Creates all features, in the order in which `telegraft status` shows their problems. Also returns those that the API needs.
pub fn create(
    settings: &Settings,
    issuers: Arc<Issuers>,
    keys: Arc<KeyFile>,
) -> anyhow::Result<(Vec<Arc<dyn Feature>>, Features)> {
    let http = Arc::new(Client::default());
    let subscriptions = Subscriptions::new(settings);
    let calls = Calls::new(keys.clone(), http.clone());
    let backups = Backups::new(settings, keys)?;
    let all: Vec<Arc<dyn Feature>> = vec![
        backups.clone(),
        Arc::new(Access(issuers)),
        Arc::new(Rollouts),
        subscriptions.clone(),
        Arc::new(Alarms),
        Webhooks::new(http),
        calls.clone(),
    ];
    Ok((all, Features { subscriptions, calls, backups }))
}
