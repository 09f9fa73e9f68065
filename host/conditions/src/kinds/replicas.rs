//! The conditions that a host finds in its own replica of a machine.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &NO_LEADER,
    &MACHINE_HALTED,
    &MACHINE_NOT_STARTED,
    &MODULE_MISSING,
    &REPLICA_AWAITS_UPGRADE,
    &ENGINE_CHANGING,
    &REPLICAS_DIFFER,
    &LOGS_CONTRADICT,
    &LOG_WAS_CONTRADICTED,
    &MACHINE_TIME_AHEAD,
    &MACHINE_INCIDENT,
    &DUPLICATE_KEYS,
    &DATABASE_NEAR_LIMIT,
    &DATABASE_FULL,
];

/// The replica serves no write and no linearizable read.
pub const NO_LEADER: Kind = Kind {
    name: "no_leader",
    severity: Severity::Critical,
    summary: "A host knows no leader of a machine.",
    action: "Start the hosts that are down, and check the network between the hosts.",
    runbook: "docs/operating/repair/no-leader.md",
    alert_after: Duration::from_mins(1),
};

/// The replica applies nothing, for another reason than an upgrade.
pub const MACHINE_HALTED: Kind = Kind {
    name: "machine_halted",
    severity: Severity::Critical,
    summary: "A host has halted its replica of a machine.",
    action: "Remove the cause that `telegraft status --machine NAME` names.",
    runbook: "docs/operating/repair/halted-machine.md",
    alert_after: Duration::from_mins(2),
};

/// The host keeps trying to start the replica.
pub const MACHINE_NOT_STARTED: Kind = Kind {
    name: "machine_not_started",
    severity: Severity::Critical,
    summary: "A host cannot start its replica of a machine.",
    action: "Remove the cause that `telegraft status --machine NAME` names.",
    runbook: "docs/operating/repair/halted-machine.md",
    alert_after: Duration::from_mins(2),
};

/// The replica cannot apply its next entry without the module.
pub const MODULE_MISSING: Kind = Kind {
    name: "module_missing",
    severity: Severity::Error,
    summary: "A replica waits for a module that its host does not have.",
    action: "Start the hosts that are down, and check the network between the hosts.",
    runbook: "docs/operating/repair/halted-machine.md",
    alert_after: Duration::from_mins(2),
};

/// Other hosts serve the machine meanwhile.
pub const REPLICA_AWAITS_UPGRADE: Kind = Kind {
    name: "replica_awaits_upgrade",
    severity: Severity::Info,
    summary: "A replica waits until most hosts have the same version of Telegraft.",
    action: "Upgrade the remaining hosts, one after the other.",
    runbook: "docs/operating/upgrade.md",
    alert_after: Duration::ZERO,
};

/// Until the change is done, only the hosts with the older engine can apply the newest writes.
pub const ENGINE_CHANGING: Kind = Kind {
    name: "engine_changing",
    severity: Severity::Error,
    summary: "A machine is moving to another version of Telegraft.",
    action: "Wait until that is done before you stop another host.",
    runbook: "docs/operating/upgrade.md",
    alert_after: Duration::from_mins(10),
};

/// No digest has a majority, so writes and linearizable reads are refused.
pub const REPLICAS_DIFFER: Kind = Kind {
    name: "replicas_differ",
    severity: Severity::Critical,
    summary: "The replicas of a machine differ, and none is known to be right.",
    action: "Start the hosts that are down, and upgrade no further host.",
    runbook: "docs/operating/repair/replicas-differ.md",
    alert_after: Duration::ZERO,
};

/// A peer's messages contradict the replica's log now.
pub const LOGS_CONTRADICT: Kind = Kind {
    name: "logs_contradict",
    severity: Severity::Critical,
    summary: "A host has lost entries of its log, or has voted twice.",
    action: "Keep the data folders of all hosts, and follow the runbook.",
    runbook: "docs/operating/repair/forked-logs.md",
    alert_after: Duration::ZERO,
};

/// Outlasts [`LOGS_CONTRADICT`] until the host is started again.
pub const LOG_WAS_CONTRADICTED: Kind = Kind {
    name: "log_was_contradicted",
    severity: Severity::Warning,
    summary: "Other hosts have contradicted a host's log since its start.",
    action: "Compare the replicas with `telegraft status --digest`.",
    runbook: "docs/operating/repair/forked-logs.md",
    alert_after: Duration::ZERO,
};

/// All calls see the same time until the leader's clock has reached it.
pub const MACHINE_TIME_AHEAD: Kind = Kind {
    name: "machine_time_ahead",
    severity: Severity::Error,
    summary: "A machine's time is ahead of a host's clock.",
    action: "Check the clocks of all hosts.",
    runbook: "docs/operating/resources.md#clocks",
    alert_after: Duration::from_mins(2),
};

/// The machine's own warnings. Most are lines of its history, and stay long after their cause has ended.
pub const MACHINE_INCIDENT: Kind = Kind {
    name: "machine_incident",
    severity: Severity::Info,
    summary: "A machine has recorded that replicas differed, that instances are no longer reused, or that it lacks \
              the state for a rollback.",
    action: "Read the details with `telegraft status --machine NAME`.",
    runbook: "docs/operating/monitoring.md",
    alert_after: Duration::ZERO,
};

/// Only the machine's leader reports it. The machine serves, and queries find all of these rows. So it is no error, and
/// stops no upgrade.
pub const DUPLICATE_KEYS: Kind = Kind {
    name: "duplicate_keys",
    severity: Severity::Warning,
    summary: "Several rows of a machine have the same key in a UNIQUE index.",
    action: "Find the rows with `telegraft sql`, and delete or change all but one of each key.",
    runbook: "docs/operating/repair/indexes.md",
    alert_after: Duration::ZERO,
};

/// Only the machine's leader reports it.
pub const DATABASE_NEAR_LIMIT: Kind = Kind {
    name: "database_near_limit",
    severity: Severity::Warning,
    summary: "A machine uses more than 90% of its limit database_bytes.",
    action: "Delete rows, or raise the limit with `telegraft machine limits`.",
    runbook: "docs/modules/limits.md",
    alert_after: Duration::from_mins(5),
};

/// Writes that add data are rejected, or soon will be. Only the machine's leader reports it.
pub const DATABASE_FULL: Kind = Kind {
    name: "database_full",
    severity: Severity::Error,
    summary: "A machine uses more than 99% of its limit database_bytes.",
    action: "Delete rows, or raise the limit with `telegraft machine limits`.",
    runbook: "docs/modules/limits.md",
    alert_after: Duration::from_mins(1),
};
