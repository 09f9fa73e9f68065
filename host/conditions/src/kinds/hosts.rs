//! The conditions of hosts, their disks and their links.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &HOST_UNREACHABLE,
    &HOST_REMOVED,
    &HOST_REFUSED,
    &HOST_DUPLICATED,
    &DISK_LOW,
    &DISK_FULL,
    &DISK_STALLED,
    &HOST_DELAYED,
    &LOG_DAMAGED,
    &DATA_DAMAGED,
    &DIRECTORY_HALTED,
    &CLOCK_DRIFTING,
    &CLOCK_OFF,
    &PORT_FULL,
    &MEMORY_SHORT,
    &MEMORY_EXHAUSTED,
    &WRITES_FAILING,
    &ELECTIONS_FREQUENT,
];

/// Other hosts, or `telegraft status`, have no connection to a host. Hosts do not report a peer that is draining.
pub const HOST_UNREACHABLE: Kind = Kind {
    name: "host_unreachable",
    severity: Severity::Error,
    summary: "A host is down, or cannot be reached.",
    action: "Start the host. If it runs, check the network to its addresses. Stop no other host meanwhile.",
    runbook: "docs/operating/repair/host-stops.md",
    alert_after: Duration::from_mins(2),
};

/// A peer has said that the reporting host is no member any more.
pub const HOST_REMOVED: Kind = Kind {
    name: "host_removed",
    severity: Severity::Error,
    summary: "A host still runs, although it was removed from the cluster.",
    action: "Stop the host, or let it join again as a new host.",
    runbook: "docs/operating/repair/lost-host.md",
    alert_after: Duration::from_mins(1),
};

/// A peer refuses the reporting host's connection, or would refuse its certificate.
pub const HOST_REFUSED: Kind = Kind {
    name: "host_refused",
    severity: Severity::Error,
    summary: "Other hosts refuse a host.",
    action: "Remove the cause that `telegraft status` names, such as a wrong certificate or data folder.",
    runbook: "docs/operating/repair/no-leader.md",
    alert_after: Duration::from_mins(1),
};

/// The reporting host has lately refused a process with the identity of a member.
pub const HOST_DUPLICATED: Kind = Kind {
    name: "host_duplicated",
    severity: Severity::Warning,
    summary: "A second process runs with a copy of a host's data folder.",
    action: "Stop the process that has the copy.",
    runbook: "docs/operating/repair/copied-disk.md",
    alert_after: Duration::ZERO,
};

/// The free space is between `disk.free_min` and `disk.free_alarm`.
pub const DISK_LOW: Kind = Kind {
    name: "disk_low",
    severity: Severity::Warning,
    summary: "A host has less disk space than disk.free_alarm.",
    action: "Free some space, or make the disk larger. Delete nothing in the data folder.",
    runbook: "docs/operating/repair/full-disk.md",
    alert_after: Duration::from_mins(5),
};

/// Writes are refused unless a majority of the hosts has more space.
pub const DISK_FULL: Kind = Kind {
    name: "disk_full",
    severity: Severity::Critical,
    summary: "A host has less disk space than disk.free_min.",
    action: "Free some space, or make the disk larger. Delete nothing in the data folder.",
    runbook: "docs/operating/repair/full-disk.md",
    alert_after: Duration::from_mins(1),
};

/// A wait for the data disk is overdue.
pub const DISK_STALLED: Kind = Kind {
    name: "disk_stalled",
    severity: Severity::Error,
    summary: "A host's disk does not answer.",
    action: "Check the disk. Other hosts lead meanwhile, if they can.",
    runbook: "docs/operating/healing.md",
    alert_after: Duration::ZERO,
};

/// The host's disk is far slower than its peers', its entries do not arrive, or a bucket or name server hangs.
pub const HOST_DELAYED: Kind = Kind {
    name: "host_delayed",
    severity: Severity::Error,
    summary: "A host's disk or network is far too slow, or a service that it needs does not answer.",
    action: "Check the disk, the network or the service that `telegraft status` names.",
    runbook: "docs/operating/healing.md",
    alert_after: Duration::from_mins(1),
};

/// The log no longer frees its disk space.
pub const LOG_DAMAGED: Kind = Kind {
    name: "log_damaged",
    severity: Severity::Error,
    summary: "A table of a host's log is damaged.",
    action: "Do not stop the host yet. Back up the machines that have no other replica, and then replace the \
             host.",
    runbook: "docs/operating/repair/damaged-log.md",
    alert_after: Duration::ZERO,
};

/// Holds until the host is started again, even if it has rebuilt the data.
pub const DATA_DAMAGED: Kind = Kind {
    name: "data_damaged",
    severity: Severity::Warning,
    summary: "A host has found damaged data since its start.",
    action: "Check the host's disk and memory. The host rebuilds the data by itself.",
    runbook: "docs/operating/repair/damaged-data.md",
    alert_after: Duration::ZERO,
};

/// The host's replica of the directory applies nothing.
pub const DIRECTORY_HALTED: Kind = Kind {
    name: "directory_halted",
    severity: Severity::Critical,
    summary: "A host's copy of the cluster's directory has halted or is quarantined.",
    action: "Keep all data folders, and follow the runbook.",
    runbook: "docs/operating/repair/quarantined-directory.md",
    alert_after: Duration::from_mins(1),
};

/// The clock is off by several seconds, but by less than `clock.max_offset`.
pub const CLOCK_DRIFTING: Kind = Kind {
    name: "clock_drifting",
    severity: Severity::Warning,
    summary: "A host's clock is more than 5 seconds from those of the other hosts.",
    action: "Synchronize the clock with NTP.",
    runbook: "docs/operating/resources.md#clocks",
    alert_after: Duration::from_mins(2),
};

/// The host does not lead, because it would give entries a wrong time.
pub const CLOCK_OFF: Kind = Kind {
    name: "clock_off",
    severity: Severity::Error,
    summary: "A host's clock is more than clock.max_offset from those of the other hosts.",
    action: "Synchronize the clock with NTP.",
    runbook: "docs/operating/resources.md#clocks",
    alert_after: Duration::from_mins(2),
};

/// The port has its maximum number of connections.
pub const PORT_FULL: Kind = Kind {
    name: "port_full",
    severity: Severity::Error,
    summary: "A port of a host refuses further connections.",
    action: "Have clients close idle connections, or allow the port more.",
    runbook: "docs/operating/resources.md#open-files-and-connections",
    alert_after: Duration::from_mins(2),
};

/// The host is so near `memory_max` that it delays work.
pub const MEMORY_SHORT: Kind = Kind {
    name: "memory_short",
    severity: Severity::Warning,
    summary: "A host is short of memory, so large calls wait.",
    action: "Give the host more memory, or add hosts.",
    runbook: "docs/operating/sizing.md",
    alert_after: Duration::from_mins(5),
};

/// The host is so near `memory_max` that it refuses work.
pub const MEMORY_EXHAUSTED: Kind = Kind {
    name: "memory_exhausted",
    severity: Severity::Error,
    summary: "A host is short of memory, and refuses busy connections.",
    action: "Give the host more memory, or add hosts.",
    runbook: "docs/operating/sizing.md",
    alert_after: Duration::from_mins(2),
};

/// Counts only writes that fail through no fault of their callers. The host itself waits two minutes before it
/// reports them.
pub const WRITES_FAILING: Kind = Kind {
    name: "writes_failing",
    severity: Severity::Critical,
    summary: "More than 5% of the writes through a host keep failing.",
    action: "Solve the other problems that `telegraft status` lists. If there are none, look for overload with \
             `telegraft top`.",
    runbook: "docs/operating/overload.md",
    alert_after: Duration::ZERO,
};

/// Only the machine `main` is counted, because all hosts have it.
pub const ELECTIONS_FREQUENT: Kind = Kind {
    name: "elections_frequent",
    severity: Severity::Warning,
    summary: "A host has seen more than 5 elections in 15 minutes.",
    action: "Look for a lack of CPU time, slow fsyncs and slow round trips between the hosts.",
    runbook: "docs/operating/repair/no-leader.md",
    alert_after: Duration::from_mins(5),
};
