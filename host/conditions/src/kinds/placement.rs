//! The conditions of where replicas are, how many failures the cluster can take, and the upkeep of replicas.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &NO_MAJORITY,
    &NO_MARGIN,
    &MARGIN_REDUCED,
    &VOTER_BEHIND,
    &HOST_LOST,
    &HOST_RETURNING,
    &PEER_DISK_STALLED,
    &HEALING_PAUSED,
    &HEALING_AWAITS_UPGRADE,
    &MAJORITY_IN_ONE_ZONE,
    &SINGLE_REPLICA,
    &REPLICAS_MOVED,
    &SNAPSHOT_FAILING,
];

/// The manual's page about healing and the margin.
const HEALING_PAGE: &str = "docs/operating/healing.md";

/// Too many voters of a machine, or of the directory, are on hosts that are down or stalled.
pub const NO_MAJORITY: Kind = Kind {
    name: "no_majority",
    severity: Severity::Critical,
    summary: "A machine has no majority of its voters, and takes no writes.",
    action: "Start the hosts that are down, or repair their disks or their network. Keep their data folders.",
    runbook: "docs/operating/repair/no-leader.md",
    alert_after: Duration::from_mins(1),
};

/// Failures have used up the margin of a machine that has one when all is well.
pub const NO_MARGIN: Kind = Kind {
    name: "no_margin",
    severity: Severity::Error,
    summary: "One more failure stops the writes of a machine.",
    action: "Stop no other host. Repair the hosts that `telegraft status` names, or add a host for healing to use.",
    runbook: HEALING_PAGE,
    alert_after: Duration::from_mins(10),
};

/// A machine cannot rely on all of its voters, but survives another failure.
pub const MARGIN_REDUCED: Kind = Kind {
    name: "margin_reduced",
    severity: Severity::Warning,
    summary: "A machine cannot rely on all of its voters, but survives another failure.",
    action: "Repair the hosts that `telegraft status` names, or add a host for healing to use.",
    runbook: HEALING_PAGE,
    alert_after: Duration::from_mins(30),
};

/// A voter lacks entries that were committed long ago, although its host is up.
pub const VOTER_BEHIND: Kind = Kind {
    name: "voter_behind",
    severity: Severity::Error,
    summary: "A voter lacks entries that were committed long ago, although its host is up.",
    action: "Unless the voter is catching up after an outage, check the network between it and the leader.",
    runbook: HEALING_PAGE,
    alert_after: Duration::from_mins(10),
};

/// Healing has given a host up. What that means for the machines is told by the conditions of the margin.
pub const HOST_LOST: Kind = Kind {
    name: "host_lost",
    severity: Severity::Warning,
    summary: "A host has been gone for `heal.after`, and gets no replicas.",
    action: "Start the host. If it will not return, add a host and run `telegraft cluster remove`.",
    runbook: "docs/operating/repair/lost-host.md",
    alert_after: Duration::from_mins(5),
};

/// A lost host is up, but has not stayed for long enough.
pub const HOST_RETURNING: Kind = Kind {
    name: "host_returning",
    severity: Severity::Info,
    summary: "A lost host is back, and gets replicas again when it has stayed for `heal.after`.",
    action: "Keep the host running.",
    runbook: HEALING_PAGE,
    alert_after: Duration::ZERO,
};

/// Another host says that its disk has stalled. That host may be unable to tell an operator itself.
pub const PEER_DISK_STALLED: Kind = Kind {
    name: "peer_disk_stalled",
    severity: Severity::Warning,
    summary: "Another host reports that its disk has stalled.",
    action: "Check the disk of that host.",
    runbook: HEALING_PAGE,
    alert_after: Duration::from_mins(5),
};

/// An operator has paused healing. The alert is for a pause that was forgotten.
pub const HEALING_PAUSED: Kind = Kind {
    name: "healing_paused",
    severity: Severity::Warning,
    summary: "Healing is paused, so the replicas of a lost host are not replaced.",
    action: "When the maintenance is over, run `telegraft cluster healing resume`.",
    runbook: HEALING_PAGE,
    alert_after: Duration::from_hours(4),
};

/// A host is missing, and some hosts run a release without healing.
pub const HEALING_AWAITS_UPGRADE: Kind = Kind {
    name: "healing_awaits_upgrade",
    severity: Severity::Warning,
    summary: "The replicas of a missing host are not replaced until all hosts are upgraded.",
    action: "Start the missing host, and finish the upgrade.",
    runbook: HEALING_PAGE,
    alert_after: Duration::from_mins(30),
};

/// A machine would not survive the loss of one zone, although the hosts allow that.
pub const MAJORITY_IN_ONE_ZONE: Kind = Kind {
    name: "majority_in_one_zone",
    severity: Severity::Warning,
    summary: "A majority of a machine's voters is in one zone, although the hosts allow better.",
    action: "Check that each zone has a healthy host with disk space, and that healing is not paused.",
    runbook: HEALING_PAGE,
    alert_after: Duration::from_hours(1),
};

/// A machine was given one replica in a cluster of several hosts.
pub const SINGLE_REPLICA: Kind = Kind {
    name: "single_replica",
    severity: Severity::Info,
    summary: "A machine has one replica, so the loss of one host would end it.",
    action: "If the machine's data matters, run `telegraft machine replicas 3 --machine NAME`.",
    runbook: HEALING_PAGE,
    alert_after: Duration::ZERO,
};

/// Healing has acted lately.
pub const REPLICAS_MOVED: Kind = Kind {
    name: "replicas_moved",
    severity: Severity::Info,
    summary: "The cluster has moved replicas by itself in the last three days.",
    action: "Read the reasons in `telegraft audit`.",
    runbook: HEALING_PAGE,
    alert_after: Duration::ZERO,
};

/// A snapshot is due, and fails or hangs. A disk that fills up because of it has a condition of its own.
pub const SNAPSHOT_FAILING: Kind = Kind {
    name: "snapshot_failing",
    severity: Severity::Warning,
    summary: "A host cannot take a snapshot of a machine, so the machine's log keeps growing.",
    action: "Remove the cause that `telegraft status` names, which is usually a lack of disk space.",
    runbook: "docs/operating/machines.md",
    alert_after: Duration::from_mins(10),
};
