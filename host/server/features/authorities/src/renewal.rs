//! The controller that renews this host's certificates. It also runs while the host waits to become a member.

use std::{sync::Arc, time::Duration};

use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use tokio::task::spawn_blocking;

use crate::credentials::OwnCredentials;

/// Interval at which the certificates are compared with the clock, which may be set at any time.
const INTERVAL: Duration = Duration::from_secs(1);

/// Signs new certificates when the old ones are due, or no longer fit the clock or the settings. A removed host gets
/// none.
pub(crate) struct Renewal(pub(crate) Arc<OwnCredentials>);

impl Controller for Renewal {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("certificate_renewal", Scope::Host)
            .scan_every(INTERVAL)
            .scan_on_change(self.0.live.subscribe())
            .retry_pause_max(INTERVAL)
            .cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        if self.0.time_until_renewal() <= INTERVAL && !self.0.is_removed() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        // With a lifetime of seconds, the next scan would come after the port has begun to warn.
        let remaining = self.0.time_until_renewal();
        if !remaining.is_zero() {
            return Ok(Next::Postponed(remaining.min(INTERVAL)));
        }
        let own = self.0.clone();
        spawn_blocking(move || own.renew()).await??;
        Ok(Next::AtNextScan)
    }
}
