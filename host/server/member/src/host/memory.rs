//! The controller that keeps the measurement of the [memory budget](telegraft_ports::memory) current.

use std::time::Duration;

use telegraft_ports::memory::HOST;
use telegraft_server_base::{admission::pressure::resident_bytes, process::simulated::SimulatedConditions};
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec, Trigger};

/// Interval between two measurements while the process uses at least a quarter of its budget.
const INTERVAL: Duration = Duration::from_millis(50);
/// The factor by which the interval is longer while the process uses less.
const AMPLE_STRETCH: u32 = 20;

/// Measures the memory of this process.
#[derive(Default)]
pub(crate) struct MemoryMonitor {
    /// Ends a long pause that was planned before the measurement rose.
    growth: Trigger,
}

fn is_ample() -> bool {
    HOST.used() < HOST.total() / 4
}

impl Controller for MemoryMonitor {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("memory", Scope::Host).scan_every(INTERVAL).scan_on_trigger(&self.growth)
    }

    fn scan_stretch(&self) -> u32 {
        if is_ample() { AMPLE_STRETCH } else { 1 }
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let was_ample = is_ample();
        HOST.set_used(SimulatedConditions::now().used_bytes.or_else(resident_bytes).unwrap_or(0));
        if was_ample && !is_ample() {
            self.growth.wake();
        }
        Ok(Next::AtNextScan)
    }
}
