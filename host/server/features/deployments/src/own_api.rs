//! The calls that this host makes to itself. The API lies above the features, so it is handed in when the host begins
//! to serve.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use telegraft_reconciler::{ClusterApi, LONG_TIMEOUT};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_controllers::Progress;
use telegraft_server_member::host::state::HostState;
use telegraft_server_outside::keys::KeyFile;
use tokio::sync::watch;

/// Gives this host's API for a caller.
pub type OwnApi = Box<dyn Fn(Who) -> ClusterApi + Send>;

/// The deployments of the cluster.
pub struct Deployments {
    pub(crate) keys: Arc<KeyFile>,
    pub(crate) own_api: Mutex<Option<OwnApi>>,
    /// Whether `own_api` is set. The controllers have work only while it is.
    pub(crate) is_serving: watch::Sender<bool>,
}

impl Deployments {
    /// Creates the feature, with the keys of secrets.
    pub fn new(keys: Arc<KeyFile>) -> Arc<Self> {
        Arc::new(Self { keys, own_api: Mutex::default(), is_serving: watch::Sender::new(false) })
    }

    pub(crate) fn api(&self, who: Who) -> Result<ClusterApi, Refusal> {
        let api = self.own_api.lock().as_ref().map(|api| api(who));
        api.ok_or_else(|| Refusal::new(Cause::StartingOrStopping, "this host is stopping: ask another one"))
    }

    /// The API for a controller's step, which makes `progress` whenever a call ends.
    pub(crate) fn api_for_step(&self, who: Who, progress: &Progress) -> Result<ClusterApi, Refusal> {
        let progress = progress.clone();
        Ok(self.api(who)?.observed_by(move || progress.advance()))
    }
}

/// The time after which a step that calls the API hangs. It exceeds the time limit of any one call, because a
/// compilation or a migration shows no progress before it ends.
pub(crate) fn stall_limit(host: &HostState) -> Duration {
    LONG_TIMEOUT.max(host.settings.requests.timeout_max).saturating_add(Duration::from_mins(1))
}
