//! The phases of a host's start. `stop_check` advances them, and the health checks report them.

/// How far a host's replicas have come since its start, and what they wait for. It never goes back, so a machine that
/// breaks later does not take its hosts out of service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartupPhase {
    /// Calls of some machines would wait or fail on this host.
    Starting(String),
    /// The host can answer calls, but the next host of a rolling restart must not stop yet.
    CatchingUp(String),
    /// Nothing waits for this host.
    Done,
}

impl Default for StartupPhase {
    fn default() -> Self {
        Self::Starting("this host is starting its machines".to_owned())
    }
}
