//! The times of a planned stop, and their defaults (docs/operating/proxies.md).

use std::time::Duration;

use serde::Serialize;

use super::{Settings, units};

/// The default of `shutdown.delay` in production. Docker kills a container 10 seconds after its SIGTERM unless it is
/// told otherwise, and the delay must leave time for the rest of the stop.
const NETWORK_DELAY: Duration = Duration::from_secs(5);
/// The default of `shutdown.grace` in production: twice the default deadline of a call.
const NETWORK_GRACE: Duration = Duration::from_secs(10);

/// How a host stops after SIGTERM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ShutdownSettings {
    /// Time for which the host keeps serving after its health checks begin to fail, so that load balancers notice.
    #[serde(serialize_with = "units::serialize_duration")]
    pub delay: Duration,
    /// Time in which the calls under way may end, after the host has closed its ports.
    #[serde(serialize_with = "units::serialize_duration")]
    pub grace: Duration,
}

impl Default for ShutdownSettings {
    /// The defaults of a host on loopback. Its whole cluster runs on one computer, as in development, and should stop
    /// quickly.
    fn default() -> Self {
        Self { delay: Duration::ZERO, grace: Duration::from_secs(1) }
    }
}

impl Settings {
    /// Raises the defaults for a host that other computers can reach. `is_set` says whether the operator has set a key.
    pub(super) fn fit_shutdown_to_network(&mut self, is_set: impl Fn(&str) -> bool) {
        if self.client_listen.ip().is_loopback() && self.peer_listen.ip().is_loopback() {
            return;
        }
        if !is_set("shutdown.delay") {
            self.shutdown.delay = NETWORK_DELAY;
        }
        if !is_set("shutdown.grace") {
            self.shutdown.grace = NETWORK_GRACE;
        }
    }
}
