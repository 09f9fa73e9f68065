//! The calls that this host makes to itself. The API lies above the features, so it is handed in when the host begins
//! to serve.

use std::sync::Arc;

use parking_lot::Mutex;
use telegraft_reconciler::ClusterApi;
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_outside::keys::KeyFile;

/// Gives this host's API for a caller.
pub type OwnApi = Box<dyn Fn(Who) -> ClusterApi + Send>;

/// The deployments of the cluster.
pub struct Deployments {
    pub(crate) keys: Arc<KeyFile>,
    pub(crate) own_api: Mutex<Option<OwnApi>>,
}

impl Deployments {
    /// Creates the feature, with the keys of secrets.
    pub fn new(keys: Arc<KeyFile>) -> Arc<Self> {
        Arc::new(Self { keys, own_api: Mutex::default() })
    }

    pub(crate) fn api(&self, who: Who) -> Result<ClusterApi, Refusal> {
        let api = self.own_api.lock().as_ref().map(|api| api(who));
        api.ok_or_else(|| Refusal::new(Cause::StartingOrStopping, "this host is stopping: ask another one"))
    }
}
