//! The one place where the features of a host are created, and get their handles.

use std::sync::Arc;

use telegraft_server_access::credentials::Authenticator;
use telegraft_server_api::Features;
use telegraft_server_authorities::{AuthoritiesFeature, AuthorityStore};
use telegraft_server_backups::{BackupsFeature, CurrentBackups};
use telegraft_server_calls::Calls;
use telegraft_server_certificates::Certificates;
use telegraft_server_cluster::{healing::HealingFeature, machines::Feature};
use telegraft_server_deployments::Deployments;
use telegraft_server_events::{alarms::Alarms, subscriptions::Subscriptions, webhooks::Webhooks};
use telegraft_server_files::Files;
use telegraft_server_member::host::state::HostState;
use telegraft_server_monitoring::access::Access;
use telegraft_server_outside::{keys::KeyFile, sender::Sender};
use telegraft_server_rollouts::Rollouts;
use telegraft_server_signin::SignIn;

/// Creates all features, in the order in which `telegraft status` shows their problems. Also returns those that the API
/// needs.
pub fn create(
    host: &HostState,
    authenticator: Arc<Authenticator>,
    keys: Arc<KeyFile>,
    authorities: AuthorityStore,
) -> anyhow::Result<(Vec<Arc<dyn Feature>>, Features)> {
    let http = Arc::new(Sender::default());
    let subscriptions = Subscriptions::new(&host.settings);
    let calls = Calls::new(keys.clone(), http.clone());
    let deployments = Deployments::new(keys.clone());
    let certificates = Certificates::new(keys.clone());
    let sign_in = SignIn::new(keys.clone(), http.clone());
    let files = Files::new(keys.clone());
    let backups = CurrentBackups::new(&host.live_settings().backups, keys)?;
    let all: Vec<Arc<dyn Feature>> = vec![
        Arc::new(HealingFeature::default()),
        Arc::new(BackupsFeature { current: backups.clone(), live: host.live.clone() }),
        Arc::new(Access(authenticator)),
        Arc::new(AuthoritiesFeature(authorities.clone())),
        certificates,
        Arc::new(Rollouts),
        deployments.clone(),
        subscriptions.clone(),
        Arc::new(Alarms),
        Webhooks::new(http),
        calls.clone(),
        sign_in.clone(),
        files.clone(),
    ];
    Ok((all, Features { subscriptions, calls, backups, deployments, sign_in, files, authorities }))
}
