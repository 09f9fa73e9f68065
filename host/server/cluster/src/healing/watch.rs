//! The controller that looks at the other hosts once a second, and counts for how long each has been
//! [gone or back](super::presence).

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use telegraft_raft::NodeId;
use telegraft_server_base::disk::space::Level;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use super::{
    presence::{HostObservation, PresenceTracker},
    progress,
};
use crate::machines::DirectoryHandle;

/// Interval at which hosts are looked at. Time is counted in these, so a pause of this host adds nothing.
const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the count of the hosts' presence. It runs on each host, so a new leader of the directory has the count too.
pub(super) struct PresenceWatch {
    pub directory: DirectoryHandle,
    pub presence: Arc<Mutex<PresenceTracker>>,
}

impl Controller for PresenceWatch {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("host_presence", Scope::Host).scan_every(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, _key: &(), _progress: &Progress) -> anyhow::Result<Next> {
        let host = &self.directory.host;
        let state = host.directory.current();
        // Time in which this host was without the others says nothing about them.
        let time = if progress::is_isolated(&self.directory) { Duration::ZERO } else { INTERVAL };
        let mut presence = self.presence.lock();
        presence.set_after(host.live_settings().heal.after);
        presence.advance(time, state.active_hosts().map(|record| observe_host(host, record.id)));
        host.findings.set_long_absent_hosts(presence.long_absent_hosts());
        Ok(Next::AtNextScan)
    }
}

fn observe_host(host: &HostState, id: NodeId) -> HostObservation {
    HostObservation {
        id,
        is_down_or_stalled: host.is_down_or_stalled(id),
        is_low_on_space: host.disk_level(id) >= Level::Low,
        return_count: host.peer(id).map_or(0, |peer| peer.reconnection_count()),
    }
}
