//! What is fixed about one thing that can be wrong.

use std::time::Duration;

/// How much a condition matters. The order is from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Worth knowing, but nobody has to act. No alert fires.
    Info,
    /// Somebody should act within days. No request fails because of it, now or soon.
    Warning,
    /// Some requests fail, or soon will, or one more failure stops writes. `telegraft status` fails.
    Error,
    /// A machine or the cluster does not serve, or data is at risk. `telegraft status` fails, and the alert is
    /// critical.
    Critical,
}

impl Severity {
    /// The name in `--json`, in metrics and in the manual.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
            Self::Critical => "critical",
        }
    }

    /// Whether `telegraft status` exits with an error while such a condition holds.
    #[must_use]
    pub fn fails_status(self) -> bool {
        self >= Self::Error
    }
}

/// One thing that can be wrong. All kinds are constants in [`crate::kinds`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// The name in `--json`, in metrics and in alerts, such as `disk_full`. Once released, it never changes.
    pub name: &'static str,
    /// How much it matters.
    pub severity: Severity,
    /// One sentence that says what is wrong, for any subject.
    pub summary: &'static str,
    /// What an operator should do, in whole sentences. It must be safe to follow.
    pub action: &'static str,
    /// The page that says more, as a path from the repository's root.
    pub runbook: &'static str,
    /// How long a condition must hold before its alert fires. Shorter ones are part of ordinary restarts and moves.
    pub alert_after: Duration,
}
