//! The controller that lists the conditions while nobody asks, so that the host knows since when each holds.

use std::{sync::Arc, time::Duration};

use telegraft_server_cluster::machines::Machines;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};

use super::Conditions;

/// Time between two looks at all machines. The onset of a condition may be recorded this much too late.
const INTERVAL: Duration = Duration::from_secs(30);

/// Records when conditions begin and end. Unlike other controllers it needs all of [`Machines`], because it asks every
/// feature.
pub struct ConditionWatch(pub Arc<Machines>);

impl Controller for ConditionWatch {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("conditions", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn scan_stretch(&self) -> u32 {
        self.0.running.scan_stretch()
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let machines = self.0.clone();
        // Looking at thousands of machines on an I/O thread would delay Raft's messages.
        tokio::task::spawn_blocking(move || drop(Conditions::collect(&machines, &machines.running.all()))).await?;
        Ok(Next::AtNextScan)
    }
}
