//! The scrubber: the controller that checks the stored data of each machine once a day, so that damage is found while
//! other replicas can still repair it.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use rand::seq::SliceRandom as _;
use telegraft_server_base::process::simulated::SimulatedConditions;
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use super::{index_check::check_indexes, scrub::scrub_machine};
use crate::machines::RunningMachines;

/// Pause between two checks of a machine.
const PAUSE: Duration = Duration::from_hours(24);
/// Time from the host's start to the first check, and the interval at which new machines are looked for.
const SCAN_INTERVAL: Duration = Duration::from_mins(30);
/// Time without progress after which a check counts as hanging. To keep its rate, that of a large machine rests for
/// long.
const STALL_LIMIT: Duration = Duration::from_hours(2);
/// Average rate, in bytes of a database per second.
const RATE: u64 = 8 << 20;

/// Checks one machine at a time.
pub(super) struct Scrubber {
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
    scan_interval: Duration,
    pause: Duration,
}

impl Scrubber {
    pub fn new(host: Arc<HostState>, running: Arc<RunningMachines>) -> Self {
        let simulated = SimulatedConditions::at_start().check_interval_ms.map(Duration::from_millis);
        Self { host, running, scan_interval: simulated.unwrap_or(SCAN_INTERVAL), pause: simulated.unwrap_or(PAUSE) }
    }
}

impl Controller for Scrubber {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("scrubber", Scope::Host)
            .scan_every(self.scan_interval)
            .stall_limit(STALL_LIMIT)
            .retry_pause_max(self.scan_interval)
            .cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<MachineKey> {
        // A host that has just started needs its disk to catch up.
        if self.host.started.elapsed() < self.scan_interval {
            return Vec::new();
        }
        let mut keys: Vec<_> = self.running.all().iter().map(|machine| MachineKey(machine.group.id)).collect();
        // A random order gives each machine its chance, even on a host that always restarts before all are checked.
        keys.shuffle(&mut rand::rng());
        keys
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let Some(machine) = self.running.by_group(key.0) else { return Ok(Next::AtNextScan) };
        scrub_machine(machine, RATE, progress).await.context("the stored states cannot be checked")?;
        let Some(machine) = self.running.by_group(key.0) else { return Ok(Next::AtNextScan) };
        check_indexes(machine, progress).await.context("the indexes cannot be checked")?;
        Ok(Next::After(self.pause))
    }
}
