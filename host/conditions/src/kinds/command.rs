//! The conditions that only `telegraft status` finds, because it compares the replies of all hosts. No host reports them,
//! so they have no metric and no alert.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &CLUSTERS_DIFFER,
    &HOST_UNCHECKED,
    &HOST_WAITING,
    &MEMBERS_CHANGING,
    &VOTERS_CHANGING,
    &DRAINED_HOST_STOPPED,
    &LEADER_UNASKED,
    &MACHINE_UNKNOWN,
    &TWO_VOTERS,
    &PROCESSORS_DIFFER,
    &ENGINES_DIFFER,
    &UPGRADE_STALLED,
    &DIGESTS_DIFFER,
    &DIGESTS_NOT_COMPARED,
    &DIGEST_FAILED,
    &TEST_SWITCH_SET,
    &UNCLASSIFIED_PROBLEM,
    &UNCLASSIFIED_WARNING,
];

/// The replies have several cluster ids.
pub const CLUSTERS_DIFFER: Kind = Kind {
    name: "clusters_differ",
    severity: Severity::Error,
    summary: "The hosts that were asked belong to different clusters.",
    action: "Name only the hosts of one cluster. If you did, check that each host has its own data folder.",
    runbook: "docs/operating/repair/wrong-disk.md",
    alert_after: Duration::ZERO,
};

/// The command calls the cluster by a public name, and cannot call this host by its own.
pub const HOST_UNCHECKED: Kind = Kind {
    name: "host_unchecked",
    severity: Severity::Error,
    summary: "A host is connected to the cluster, but the command cannot ask it.",
    action: "Run the command where it can reach each host's own address.",
    runbook: "docs/operating/tls.md",
    alert_after: Duration::ZERO,
};

/// The host says what it waits for.
pub const HOST_WAITING: Kind = Kind {
    name: "host_waiting",
    severity: Severity::Error,
    summary: "A host runs, but does not serve as a member of a cluster yet.",
    action: "Do what the host asks for.",
    runbook: "docs/operating/hosts.md",
    alert_after: Duration::ZERO,
};

/// A host is invited, joins, applies, or was replaced and has no successor.
pub const MEMBERS_CHANGING: Kind = Kind {
    name: "members_changing",
    severity: Severity::Error,
    summary: "A host that should be a member with its votes is none yet.",
    action: "Start the host, and stop no other host until it has joined.",
    runbook: "docs/operating/hosts.md",
    alert_after: Duration::ZERO,
};

/// A replica has yet to start, to catch up, or to get or give up its vote.
pub const VOTERS_CHANGING: Kind = Kind {
    name: "voters_changing",
    severity: Severity::Error,
    summary: "The replicas that vote for a machine are not yet those that should.",
    action: "Wait, and stop no other host meanwhile.",
    runbook: "docs/operating/hosts.md",
    alert_after: Duration::ZERO,
};

/// The host has no votes, so nothing depends on it.
pub const DRAINED_HOST_STOPPED: Kind = Kind {
    name: "drained_host_stopped",
    severity: Severity::Info,
    summary: "A drained host does not answer.",
    action: "Start and resume the host, or remove it.",
    runbook: "docs/operating/hosts.md",
    alert_after: Duration::ZERO,
};

/// The leader's followers are connected to it.
pub const LEADER_UNASKED: Kind = Kind {
    name: "leader_unasked",
    severity: Severity::Info,
    summary: "The leader of a machine serves the other hosts, but does not answer the command.",
    action: "Check the network to the leader's client address.",
    runbook: "docs/operating/repair/host-stops.md",
    alert_after: Duration::ZERO,
};

/// The name is wrong, or all hosts of the machine are down.
pub const MACHINE_UNKNOWN: Kind = Kind {
    name: "machine_unknown",
    severity: Severity::Error,
    summary: "No host that answers runs the machine that was named.",
    action: "Look up its name and its hosts with `telegraft machine list`.",
    runbook: "docs/operating/machines.md",
    alert_after: Duration::ZERO,
};

/// A majority of two voters is both of them.
pub const TWO_VOTERS: Kind = Kind {
    name: "two_voters",
    severity: Severity::Info,
    summary: "A machine has only two voters, and stops if one of them does.",
    action: "Add a third host, or give the machine three replicas.",
    runbook: "docs/operating/hosts.md",
    alert_after: Duration::ZERO,
};

/// Only the hosts with the kind that most voters have run the machine.
pub const PROCESSORS_DIFFER: Kind = Kind {
    name: "processors_differ",
    severity: Severity::Warning,
    summary: "The hosts of a machine have different kinds of processors.",
    action: "Give all hosts the same kind.",
    runbook: "docs/operating/upgrade.md",
    alert_after: Duration::ZERO,
};

/// This is usual during an upgrade.
pub const ENGINES_DIFFER: Kind = Kind {
    name: "engines_differ",
    severity: Severity::Info,
    summary: "The hosts of a machine have different engines.",
    action: "Upgrade the remaining hosts, one after the other.",
    runbook: "docs/operating/upgrade.md",
    alert_after: Duration::ZERO,
};

/// All replicas that answer have halted, and some of them wait for another engine.
pub const UPGRADE_STALLED: Kind = Kind {
    name: "upgrade_stalled",
    severity: Severity::Critical,
    summary: "No host serves a machine, because its hosts are moving to another engine.",
    action: "Start the hosts that are down, and upgrade the remaining ones.",
    runbook: "docs/operating/repair/halted-machine.md",
    alert_after: Duration::ZERO,
};

/// Compares the digests of the effects, and with `--digest` those of the data.
pub const DIGESTS_DIFFER: Kind = Kind {
    name: "digests_differ",
    severity: Severity::Critical,
    summary: "Replicas of a machine have different digests at the same log index.",
    action: "Keep all data folders, and follow the runbook.",
    runbook: "docs/operating/repair/replicas-differ.md",
    alert_after: Duration::ZERO,
};

/// Digests at different log indexes always differ.
pub const DIGESTS_NOT_COMPARED: Kind = Kind {
    name: "digests_not_compared",
    severity: Severity::Info,
    summary: "The replicas have computed their digests at different log indexes.",
    action: "Repeat the command while there are no writes.",
    runbook: "docs/operating/repair/replicas-differ.md",
    alert_after: Duration::ZERO,
};

/// Only with `--digest`.
pub const DIGEST_FAILED: Kind = Kind {
    name: "digest_failed",
    severity: Severity::Error,
    summary: "A host has not computed its digests.",
    action: "Check the host's disk and its log, and repeat the command.",
    runbook: "docs/operating/repair/damaged-data.md",
    alert_after: Duration::ZERO,
};

/// The variable or flag changes what the host does.
pub const TEST_SWITCH_SET: Kind = Kind {
    name: "test_switch_set",
    severity: Severity::Info,
    summary: "A host runs with a switch that is only for tests and development.",
    action: "In production, start the host without it.",
    runbook: "docs/operating/production.md",
    alert_after: Duration::ZERO,
};

/// The host is older than 0.6.0, or has too many conditions to list them all.
pub const UNCLASSIFIED_PROBLEM: Kind = Kind {
    name: "unclassified_problem",
    severity: Severity::Error,
    summary: "A host reports a problem only as a text.",
    action: "Do what the text says.",
    runbook: "docs/operating/repair/README.md",
    alert_after: Duration::ZERO,
};

/// The host is older than 0.6.0, or has too many conditions to list them all.
pub const UNCLASSIFIED_WARNING: Kind = Kind {
    name: "unclassified_warning",
    severity: Severity::Warning,
    summary: "A host reports a warning only as a text.",
    action: "Do what the text says.",
    runbook: "docs/operating/repair/README.md",
    alert_after: Duration::ZERO,
};
