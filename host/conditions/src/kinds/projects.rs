//! The conditions of projects, rollouts, uploaded files and public certificates.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &ROLLOUT_STOPPED,
    &REVISION_WAITING,
    &REVISION_FAILED,
    &REVISION_INCOMPLETE,
    &SIGN_IN_UNUSABLE,
    &PROXY_UNTRUSTED,
    &FILE_STORAGE_UNUSABLE,
    &FILE_TRANSFERS_FAILING,
    &FILE_TRANSFER_FAILED,
    &FILE_REMOVAL_FAILING,
    &FILE_REMOVAL_WAITING,
    &DELETED_FILES_KEPT,
    &DOMAIN_CERTIFICATE_MISSING,
    &DOMAIN_CERTIFICATE_EXPIRING,
    &DOMAIN_CERTIFICATE_DUE,
    &DOMAIN_CERTIFICATE_UNREADABLE,
    &CERTIFICATE_ORDERS_FAILING,
    &DOMAIN_NOT_COVERED,
    &DOMAIN_NEEDS_PROXY,
];

/// Too many machines have refused a rollout's module, or could not be reached.
pub const ROLLOUT_STOPPED: Kind = Kind {
    name: "rollout_stopped",
    severity: Severity::Warning,
    summary: "A rollout has stopped, so its machines run different modules.",
    action: "See which machines have failed with `telegraft rollout show`. Then resume, roll back or cancel the rollout.",
    runbook: "docs/operating/rollouts.md",
    alert_after: Duration::from_mins(5),
};

/// A step of a running revision fails for a reason that may pass.
pub const REVISION_WAITING: Kind = Kind {
    name: "revision_waiting",
    severity: Severity::Warning,
    summary: "A deployment waits, because one of its steps gets no answer.",
    action: "See the step with `telegraft deploy --status`. Bring its machine back, or cancel the revision.",
    runbook: "docs/modules/projects.md",
    alert_after: Duration::from_mins(10),
};

/// The newest revision of a project has failed, or was canceled.
pub const REVISION_FAILED: Kind = Kind {
    name: "revision_failed",
    severity: Severity::Warning,
    summary: "The newest deployment of a project has ended before all of its steps were made.",
    action: "See the cause with `telegraft deploy --status`. Then deploy again, or run `telegraft deploy --rollback`.",
    runbook: "docs/modules/projects.md",
    alert_after: Duration::from_mins(30),
};

/// Machines that a revision has deferred do not have it yet.
pub const REVISION_INCOMPLETE: Kind = Kind {
    name: "revision_incomplete",
    severity: Severity::Warning,
    summary: "Some machines of a project have not got its newest deployment.",
    action: "See the machines with `telegraft deploy --status`. Bring them back, or deploy again.",
    runbook: "docs/modules/projects.md",
    alert_after: Duration::from_mins(30),
};

/// A host lacks the key or a secret that a project's sign-in needs.
pub const SIGN_IN_UNUSABLE: Kind = Kind {
    name: "sign_in_unusable",
    severity: Severity::Error,
    summary: "Users cannot sign in to a project, because a host lacks a key or a secret.",
    action: "Give all hosts the same `secrets.key_file`, and deploy the project with the secret of its provider.",
    runbook: "docs/modules/sign-in.md",
    alert_after: Duration::from_mins(2),
};

/// A visitor's call with `x-forwarded-for` has exceeded the limit of an address that is no trusted proxy. Anybody can
/// send that header, so this must never be more than a warning.
pub const PROXY_UNTRUSTED: Kind = Kind {
    name: "proxy_untrusted",
    severity: Severity::Warning,
    summary: "Visitors may share one limit, because their calls seem to come through a proxy that is not trusted.",
    action: "Add the address that `telegraft status` names to `web.trusted_proxies` only if it is your own proxy. \
             Anybody can pretend to be one.",
    runbook: "docs/modules/visitors.md",
    alert_after: Duration::from_mins(30),
};

/// A host lacks what it needs to reach a project's bucket or folder.
pub const FILE_STORAGE_UNUSABLE: Kind = Kind {
    name: "file_storage_unusable",
    severity: Severity::Error,
    summary: "A host cannot use the bucket or folder of a project, so uploads and links fail.",
    action: "Restore the key, secret or destination that `telegraft status` names. `telegraft deploy` sets the last two.",
    runbook: "docs/modules/files.md",
    alert_after: Duration::from_mins(2),
};

/// A project's storage has just failed an upload or a download, and none has succeeded since.
pub const FILE_TRANSFERS_FAILING: Kind = Kind {
    name: "file_transfers_failing",
    severity: Severity::Error,
    summary: "The bucket or folder of a project fails uploads or downloads.",
    action: "Repair the bucket or folder, whose error `telegraft status` shows.",
    runbook: "docs/modules/files.md",
    alert_after: Duration::from_mins(5),
};

/// Like [`FILE_TRANSFERS_FAILING`], but no user has tried for some minutes.
pub const FILE_TRANSFER_FAILED: Kind = Kind {
    name: "file_transfer_failed",
    severity: Severity::Warning,
    summary: "The last upload or download of a project has failed in its bucket or folder.",
    action: "Upload and download a file. If that fails, repair the bucket or folder.",
    runbook: "docs/modules/files.md",
    alert_after: Duration::from_mins(30),
};

/// A host's requests to a project's storage fail while it removes files or records claims.
pub const FILE_REMOVAL_FAILING: Kind = Kind {
    name: "file_removal_failing",
    severity: Severity::Warning,
    summary: "A host cannot remove deleted files from a project's storage, or record which ones are needed.",
    action: "Check that the storage's key may list, read, write and delete objects.",
    runbook: "docs/modules/files.md",
    alert_after: Duration::from_hours(1),
};

/// The removal of files needs an answer of a host or machine that gives none.
pub const FILE_REMOVAL_WAITING: Kind = Kind {
    name: "file_removal_waiting",
    severity: Severity::Warning,
    summary: "Deleted files stay in a project's storage, because a host or a restored machine does not answer.",
    action: "Bring back the host or machine that `telegraft status` names, or remove it from the cluster.",
    runbook: "docs/modules/files.md",
    alert_after: Duration::from_hours(6),
};

/// A project's storage still has the bytes of deleted files.
pub const DELETED_FILES_KEPT: Kind = Kind {
    name: "deleted_files_kept",
    severity: Severity::Info,
    summary: "Deleted files stay in a project's storage, because a rollback, a backup or a restored machine may need them.",
    action: "To erase them earlier, end the reasons that `telegraft status` names.",
    runbook: "docs/modules/files.md",
    alert_after: Duration::ZERO,
};

/// A domain of `tls.acme.domains` has no valid certificate.
pub const DOMAIN_CERTIFICATE_MISSING: Kind = Kind {
    name: "domain_certificate_missing",
    severity: Severity::Error,
    summary: "The certificate of a domain is missing or has expired, so browsers refuse to connect.",
    action: "Remove the cause for which the order fails. `telegraft status` shows it, and the time of the next order.",
    runbook: "docs/operating/public-certificates.md",
    alert_after: Duration::from_mins(10),
};

/// Most of the time for a certificate's renewal has passed.
pub const DOMAIN_CERTIFICATE_EXPIRING: Kind = Kind {
    name: "domain_certificate_expiring",
    severity: Severity::Error,
    summary: "The certificate of a domain expires soon, and has not been renewed.",
    action: "Remove the cause for which the order fails. `telegraft status` shows it, and the time of the next order.",
    runbook: "docs/operating/public-certificates.md",
    alert_after: Duration::from_mins(10),
};

/// A domain needs a new certificate, and clients still get a valid one.
pub const DOMAIN_CERTIFICATE_DUE: Kind = Kind {
    name: "domain_certificate_due",
    severity: Severity::Warning,
    summary: "The certificate of a domain is due for renewal.",
    action: "If `telegraft status` shows that an order has failed, remove the cause.",
    runbook: "docs/operating/public-certificates.md",
    alert_after: Duration::from_hours(1),
};

/// A host cannot decrypt or use the certificate that the directory has.
pub const DOMAIN_CERTIFICATE_UNREADABLE: Kind = Kind {
    name: "domain_certificate_unreadable",
    severity: Severity::Error,
    summary: "A host cannot load the newest certificate of a domain.",
    action: "Give the host the same `secrets.key_file` as the others.",
    runbook: "docs/operating/public-certificates.md",
    alert_after: Duration::from_mins(5),
};

/// A host's order has failed without a verdict of the CA, so the host may be the cause.
pub const CERTIFICATE_ORDERS_FAILING: Kind = Kind {
    name: "certificate_orders_failing",
    severity: Severity::Warning,
    summary: "A host cannot order certificates. Another host makes the next attempt.",
    action: "Check that the host reaches `tls.acme.url`, trusts its certificate, and has the right time.",
    runbook: "docs/operating/public-certificates.md",
    alert_after: Duration::from_hours(1),
};

/// A host presents public certificates, but has none for a project's domain.
pub const DOMAIN_NOT_COVERED: Kind = Kind {
    name: "domain_not_covered",
    severity: Severity::Error,
    summary: "A host has no certificate for a project's domain, so browsers refuse to connect.",
    action: "Add the domain to `tls.acme.domains`, or its certificate to `tls.public`, on all hosts.",
    runbook: "docs/operating/public-certificates.md",
    alert_after: Duration::from_mins(10),
};

/// Like [`DOMAIN_NOT_COVERED`], on a host without any public certificate. That is right behind a proxy.
pub const DOMAIN_NEEDS_PROXY: Kind = Kind {
    name: "domain_needs_proxy",
    severity: Severity::Info,
    summary: "The hosts have no public certificates, so browsers reach a project's domain only through a proxy.",
    action: "If no proxy terminates TLS for the domain, add it to `tls.acme.domains` on all hosts.",
    runbook: "docs/operating/public-certificates.md",
    alert_after: Duration::ZERO,
};
