//! The conditions of background work.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[&CONTROLLER_FAILING, &HOST_PANICKED];

/// A controller's steps fail, hang or panic, and the controller has no kind of its own.
pub const CONTROLLER_FAILING: Kind = Kind {
    name: "controller_failing",
    severity: Severity::Warning,
    summary: "A background job keeps failing, or makes no progress.",
    action: "Remove the cause that `telegraft status` names. The host keeps trying, and needs no restart.",
    runbook: "docs/operating/repair/background-work.md",
    alert_after: Duration::from_mins(10),
};

/// A panic has ended a request or a step, and the host has continued.
pub const HOST_PANICKED: Kind = Kind {
    name: "host_panicked",
    severity: Severity::Warning,
    summary: "A bug in Telegraft has ended a request or a background job. The host continues.",
    action: "Save the host's log with `telegraft debug bundle`, and report the bug.",
    runbook: "docs/operating/repair/background-work.md",
    alert_after: Duration::ZERO,
};
