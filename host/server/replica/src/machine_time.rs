//! Compares a machine's time with this host's clock, and owns when the difference is reported. That time never
//! decreases, so after a leader whose clock was ahead, it stands still until the other clocks have reached it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use telegraft_config::settings::format_roughly;
use telegraft_machine::MachineReader;
use telegraft_raft::Index;
use tokio::sync::watch;

/// Difference above which the clocks are reported. Clocks that are synchronized by NTP differ by milliseconds.
const AHEAD_MAX: Duration = Duration::from_secs(60);

/// Minimum time between two comparisons.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How far the machine's time is ahead of this host's clock; zero if it is not ahead.
pub fn time_ahead(machine: &MachineReader) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Duration::from_micros(machine.time_us()).saturating_sub(now)
}

/// Describes the problem if the clocks differ too much, and what to do.
pub fn describe_skew(machine: &MachineReader) -> Option<String> {
    let ahead = time_ahead(machine);
    (ahead > AHEAD_MAX).then(|| {
        format!(
            "the machine's time is {} ahead of this host's clock: a leader's clock was ahead, or this one is behind. Until \
             the leader's clock has reached it, all calls see the same time. Check the clocks of all hosts; see \
             docs/operating/resources.md",
            format_roughly(Duration::from_secs(ahead.as_secs()))
        )
    })
}

/// Logs when the machine's time gets ahead of this host's clock, and when it no longer is. Runs as long as the machine.
/// Only entries change the machine's time.
pub async fn watch(machine: MachineReader, mut applied: watch::Receiver<Index>) {
    let mut was_ahead = false;
    loop {
        applied.mark_unchanged();
        let problem = describe_skew(&machine);
        match &problem {
            Some(problem) if !was_ahead => tracing::error!("{problem}"),
            None if was_ahead => tracing::info!("the machine's time is no longer ahead of this host's clock"),
            _ => {}
        }
        was_ahead = problem.is_some();
        if !was_ahead {
            let _ = applied.changed().await;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
