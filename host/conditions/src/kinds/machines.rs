//! The conditions of the work that starts and removes a host's replicas.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[&REPLICA_CHANGE_STUCK];

/// The start, rebuild or removal of a replica hangs, or its removal fails. A start that fails has its own kind.
pub const REPLICA_CHANGE_STUCK: Kind = Kind {
    name: "replica_change_stuck",
    severity: Severity::Warning,
    summary: "A host cannot finish starting, rebuilding or removing a replica.",
    action: "Check the host's disk. The rebuild of a very large database may only need more time.",
    runbook: "docs/operating/repair/background-work.md",
    alert_after: Duration::from_mins(10),
};
