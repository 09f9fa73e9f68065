//! The controller that sends this host's addresses to the hosts in its configuration, while any other host has no stream
//! to this one. That is necessary after several hosts have moved at once, because the addresses in the directory are
//! then outdated.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::internal::ConditionRequest;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::{
    calling::{client::Call, dial::Callee, identity::channel},
    host::state::HostState,
};

/// Interval at which a host that misses other hosts looks for them, and the time limit of each call.
const INTERVAL: Duration = Duration::from_secs(1);

/// Announces this host's addresses.
pub(crate) struct AddressAnnouncer {
    host: Arc<HostState>,
    /// When the controller was created. At first all hosts are missing, because their streams take a moment.
    started_at: Instant,
}

impl AddressAnnouncer {
    pub(crate) fn new(host: Arc<HostState>) -> Self {
        Self { host, started_at: Instant::now() }
    }

    /// Calls one address. If a host of the cluster listens there, it opens a stream to this one.
    async fn announce_to(&self, address: &str) {
        let Ok(channel) = channel(address, Callee::any_host(&self.host.ports.peer)) else { return };
        let request = ConditionRequest { group: DIRECTORY_GROUP, ..ConditionRequest::default() };
        // A host that does not answer is reported as down, and is no failure of this one.
        let _ = Call::over_channel(&self.host, channel).with_timeout(INTERVAL).condition(request).await;
    }
}

impl Controller for AddressAnnouncer {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("address_announcements", Scope::Host).scan_every(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        let misses_a_host = self.host.peers.all().values().any(|peer| !peer.connected());
        if misses_a_host && self.started_at.elapsed() >= INTERVAL / 2 { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let settings = &self.host.settings;
        let listed = settings.hosts.iter().map(|host| &host.peer);
        let addresses = settings.join.iter().chain(listed).filter(|address| **address != self.host.address.peer);
        let calls: Vec<_> = addresses.map(|address| self.announce_to(address)).collect();
        join_all(calls).await;
        Ok(Next::AtNextScan)
    }
}
