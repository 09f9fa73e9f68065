//! The conditions of what modules start: alarms, outgoing calls, webhooks, subscriptions and sign-ins.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &ALARMS_PARKED,
    &ALARMS_HELD,
    &RESULTS_PARKED,
    &RESULTS_FILL_DATABASE,
    &CALLS_STUCK,
    &CALLS_HELD,
    &MACHINE_HELD,
    &CLUSTER_HELD,
    &WEBHOOK_STOPPED,
    &WEBHOOK_FAILING,
    &WEBHOOK_HELD,
    &SUBSCRIBERS_AT_LIMIT,
    &SIGN_IN_FAILED,
    &SIGN_INS_FAILING,
];

/// Alarms have used up their attempts.
pub const ALARMS_PARKED: Kind = Kind {
    name: "alarms_parked",
    severity: Severity::Error,
    summary: "Alarms of a module have failed too often, and no longer fire.",
    action: "Find the cause with `telegraft machine alarms --parked`, and fix it. Then retry or cancel the alarms.",
    runbook: "docs/modules/alarms.md",
    alert_after: Duration::from_mins(1),
};

/// A restore has held a machine's alarms.
pub const ALARMS_HELD: Kind = Kind {
    name: "alarms_held",
    severity: Severity::Warning,
    summary: "A restored machine has alarms that wait for a release.",
    action: "If the original machine no longer runs, run `telegraft machine calls release`.",
    runbook: "docs/operating/outgoing-calls.md",
    alert_after: Duration::from_mins(10),
};

/// The handlers of calls' results have used up their attempts.
pub const RESULTS_PARKED: Kind = Kind {
    name: "results_parked",
    severity: Severity::Error,
    summary: "A module's handlers have failed too often, and no longer get the results of their calls.",
    action: "Find the cause with `telegraft machine calls --parked`, and fix it. Then retry or cancel the results.",
    runbook: "docs/operating/outgoing-calls.md",
    alert_after: Duration::from_mins(1),
};

/// Calls are stuck because the machine has no room for their results.
pub const RESULTS_FILL_DATABASE: Kind = Kind {
    name: "results_fill_database",
    severity: Severity::Error,
    summary: "Results that wait for their handlers have filled a machine's database, so it sends no calls.",
    action: "See why the handlers fail with `telegraft machine calls`, or raise `database_bytes` with `telegraft \
             machine limits`.",
    runbook: "docs/operating/outgoing-calls.md",
    alert_after: Duration::from_mins(10),
};

/// A call has been pending for a minute. Nothing is lost, because the leader keeps trying.
pub const CALLS_STUCK: Kind = Kind {
    name: "calls_stuck",
    severity: Severity::Warning,
    summary: "A module's call has had no result for a long time.",
    action: "Find the cause with `telegraft machine calls`. Fix the server or the receiver, or cancel the call.",
    runbook: "docs/operating/outgoing-calls.md",
    alert_after: Duration::from_mins(10),
};

/// A held machine has pending calls.
pub const CALLS_HELD: Kind = Kind {
    name: "calls_held",
    severity: Severity::Warning,
    summary: "A restored, recovered or rolled-back machine has calls that wait for a release.",
    action: "Cancel the calls that must not be repeated. Unless an original of the machine still runs, run `telegraft machine calls release`.",
    runbook: "docs/operating/outgoing-calls.md",
    alert_after: Duration::from_mins(10),
};

/// A machine is held, and nothing waits for its release. A clone may stay so on purpose.
pub const MACHINE_HELD: Kind = Kind {
    name: "machine_held",
    severity: Severity::Info,
    summary: "A restored, recovered or rolled-back machine will send no calls until it is released.",
    action: "Unless an original of the machine still runs, run `telegraft machine calls release`.",
    runbook: "docs/operating/outgoing-calls.md",
    alert_after: Duration::ZERO,
};

/// The cluster comes from backups or from a copied disk, and was not released.
pub const CLUSTER_HELD: Kind = Kind {
    name: "cluster_held",
    severity: Severity::Warning,
    summary: "The cluster is a copy, so each new machine sends nothing until it is released.",
    action: "If the original cluster no longer runs, run `telegraft machine calls release --machine main`.",
    runbook: "docs/operating/outgoing-calls.md",
    alert_after: Duration::from_hours(1),
};

/// A webhook sends nothing more, while its events leave the machine's window.
pub const WEBHOOK_STOPPED: Kind = Kind {
    name: "webhook_stopped",
    severity: Severity::Critical,
    summary: "A webhook has stopped, and its endpoint misses events.",
    action: "Do what `telegraft webhook list` says. The webhook does not continue by itself.",
    runbook: "docs/clients/webhooks.md",
    alert_after: Duration::ZERO,
};

/// The newest attempt of a webhook has failed.
pub const WEBHOOK_FAILING: Kind = Kind {
    name: "webhook_failing",
    severity: Severity::Warning,
    summary: "A webhook keeps failing.",
    action: "Find the cause with `telegraft webhook list`. Fix the endpoint before its events leave the machine's \
             window.",
    runbook: "docs/clients/webhooks.md",
    alert_after: Duration::from_mins(10),
};

/// A webhook's machine is held.
pub const WEBHOOK_HELD: Kind = Kind {
    name: "webhook_held",
    severity: Severity::Warning,
    summary: "A webhook waits for the release of a restored machine, while its events leave the machine's window.",
    action: "If the original machine no longer runs, run `telegraft machine calls release`. Otherwise remove the \
             webhook.",
    runbook: "docs/clients/webhooks.md",
    alert_after: Duration::from_mins(10),
};

/// A host has `events.subscribers_max` subscribers.
pub const SUBSCRIBERS_AT_LIMIT: Kind = Kind {
    name: "subscribers_at_limit",
    severity: Severity::Error,
    summary: "A host refuses further subscriptions and live reads.",
    action: "Raise `events.subscribers_max`, or spread the clients over more hosts.",
    runbook: "docs/operating/overload.md",
    alert_after: Duration::from_mins(5),
};

/// The newest request to a provider's endpoint has failed, and the one before it has not.
pub const SIGN_IN_FAILED: Kind = Kind {
    name: "sign_in_failed",
    severity: Severity::Info,
    summary: "One sign-in has failed at its provider.",
    action: "Try to sign in. A success on the same host ends the report, as does an hour without a failure.",
    runbook: "docs/modules/sign-in.md",
    alert_after: Duration::ZERO,
};

/// Several requests in a row to a provider's endpoint have failed.
pub const SIGN_INS_FAILING: Kind = Kind {
    name: "sign_ins_failing",
    severity: Severity::Error,
    summary: "Users cannot sign in with a provider.",
    action: "Check that the host reaches the provider, and check the issuer, the client's id and its secret. A \
             success on the same host ends the report, as does an hour without a failure.",
    runbook: "docs/modules/sign-in.md",
    alert_after: Duration::from_mins(5),
};
