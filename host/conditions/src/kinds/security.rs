//! The conditions of tokens, issuers, keys and TLS, and of configuration that differs between hosts.

use std::time::Duration;

use crate::kind::{Kind, Severity};

/// All kinds of this file.
pub const KINDS: &[&Kind] = &[
    &TOKEN_EXPIRING,
    &TOKEN_EXPIRED,
    &ISSUER_FAILING,
    &ISSUER_WITHOUT_KEYS,
    &CREDENTIAL_FILE_UNUSABLE,
    &SECRET_KEY_MISSING,
    &TLS_FILES_UNUSABLE,
    &TLS_RENEWAL_DUE,
    &TLS_EXPIRY_IMMINENT,
    &TLS_EXPIRED,
    &CREDENTIALS_NOT_STORED,
    &CA_ROTATION_WAITING,
    &HOST_NOT_ENROLLED,
    &RECOVERY_FILE_OUTDATED,
    &PLAINTEXT_ACCEPTED,
    &HOST_EXPOSED,
    &CONFIGURATION_DIFFERS,
    &CONFIGURATION_CONFLICTS,
    &CONFIGURATION_OVERRIDDEN,
    &CONFIGURATION_UNUSABLE,
];

/// A token is within `access.expiry_alarm` of its expiry.
pub const TOKEN_EXPIRING: Kind = Kind {
    name: "token_expiring",
    severity: Severity::Warning,
    summary: "A token expires soon.",
    action: "Give the token a new secret with `telegraft token rotate`, or revoke it.",
    runbook: "docs/operating/access.md",
    alert_after: Duration::ZERO,
};

/// A token has expired. That is only a warning, because a token for one job is meant to expire.
pub const TOKEN_EXPIRED: Kind = Kind {
    name: "token_expired",
    severity: Severity::Warning,
    summary: "A token has expired, and was not revoked.",
    action: "If a client still needs the token, run `telegraft token rotate`. Otherwise revoke it.",
    runbook: "docs/operating/access.md",
    alert_after: Duration::ZERO,
};

/// The newest fetch of an issuer's keys has failed, but the host has earlier ones.
pub const ISSUER_FAILING: Kind = Kind {
    name: "issuer_failing",
    severity: Severity::Warning,
    summary: "A host cannot fetch an issuer's keys, and keeps using the earlier ones.",
    action: "Check the issuer, and that the host can reach it.",
    runbook: "docs/operating/logins.md",
    alert_after: Duration::from_mins(15),
};

/// A host has no key of an issuer.
pub const ISSUER_WITHOUT_KEYS: Kind = Kind {
    name: "issuer_without_keys",
    severity: Severity::Error,
    summary: "A host has no key of an issuer, and refuses all of its JWTs.",
    action: "Check the issuer's URL in the configuration, and that the host can reach it.",
    runbook: "docs/operating/logins.md",
    alert_after: Duration::from_mins(2),
};

/// The file with the admin token, an issuer's keys or the keys of secrets cannot be read again.
pub const CREDENTIAL_FILE_UNUSABLE: Kind = Kind {
    name: "credential_file_unusable",
    severity: Severity::Warning,
    summary: "A host cannot use a file with a token or keys, and keeps its earlier content.",
    action: "Repair the file before the host restarts, because the host does not start with it.",
    runbook: "docs/operating/access.md",
    alert_after: Duration::from_mins(5),
};

/// A host cannot decrypt a stored secret.
pub const SECRET_KEY_MISSING: Kind = Kind {
    name: "secret_key_missing",
    severity: Severity::Error,
    summary: "A host lacks the key of a secret, so calls with that secret wait while the host leads.",
    action: "Give all hosts the same `secrets.key_file`. If the key is lost, set the secret again.",
    runbook: "docs/operating/destinations.md",
    alert_after: Duration::from_mins(2),
};

/// The TLS files of a port cannot be read again.
pub const TLS_FILES_UNUSABLE: Kind = Kind {
    name: "tls_files_unusable",
    severity: Severity::Warning,
    summary: "A port cannot use its TLS files, and keeps its old certificates.",
    action: "Repair the files before the host restarts, because the host does not start with damaged ones.",
    runbook: "docs/operating/tls.md",
    alert_after: Duration::from_mins(5),
};

/// A certificate or CA is within `tls.expiry_alarm` of its expiry, or a CA that has a successor has expired.
pub const TLS_RENEWAL_DUE: Kind = Kind {
    name: "tls_renewal_due",
    severity: Severity::Warning,
    summary: "A host's certificate or CA should be replaced.",
    action: "Replace its file, for example with `telegraft certs renew`. If it is managed, check the host's clock and log.",
    runbook: "docs/operating/tls.md",
    alert_after: Duration::ZERO,
};

/// Three quarters of the time from [`TLS_RENEWAL_DUE`] to the expiry have passed, and less than a week is left.
pub const TLS_EXPIRY_IMMINENT: Kind = Kind {
    name: "tls_expiry_imminent",
    severity: Severity::Error,
    summary: "A host's certificate or CA is about to expire.",
    action: "Replace its file now, for example with `telegraft certs renew`. If it is managed, check the host's clock and log.",
    runbook: "docs/operating/tls.md",
    alert_after: Duration::ZERO,
};

/// A port's certificate, or its last CA, has expired.
pub const TLS_EXPIRED: Kind = Kind {
    name: "tls_expired",
    severity: Severity::Critical,
    summary: "A host's certificate or CA has expired, so new connections fail.",
    action: "Replace its file now, for example with `telegraft certs renew`. If it is managed, check the host's clock and log.",
    runbook: "docs/operating/tls.md",
    alert_after: Duration::ZERO,
};

/// A host cannot read the directory's CAs, or cannot write them to its credentials folder.
pub const CREDENTIALS_NOT_STORED: Kind = Kind {
    name: "credentials_not_stored",
    severity: Severity::Warning,
    summary: "A host cannot store the cluster's current CAs, so their rotation does not end.",
    action: "Make the host's credentials folder writable, and give it the same keys of secrets as the others.",
    runbook: "docs/operating/tls.md#a-host-cannot-store-the-cas",
    alert_after: Duration::from_mins(5),
};

/// The hosts still trust an earlier peer CA, because a member does not use the current one.
pub const CA_ROTATION_WAITING: Kind = Kind {
    name: "ca_rotation_waiting",
    severity: Severity::Warning,
    summary: "The cluster still trusts an earlier peer CA, because a host may need it.",
    action: "Start that host, remove its own peer certificate from its configuration, or remove it from the cluster.",
    runbook: "docs/operating/tls.md#a-rotation-waits",
    alert_after: Duration::from_hours(1),
};

/// A cluster has moved to managed certificates, and a member has not.
pub const HOST_NOT_ENROLLED: Kind = Kind {
    name: "host_not_enrolled",
    severity: Severity::Warning,
    summary: "A host has no managed certificates, although its cluster has.",
    action: "Restart the host with `--join` and a token from `telegraft cluster invite`.",
    runbook: "docs/operating/tls.md#a-host-has-not-enrolled",
    alert_after: Duration::from_hours(1),
};

/// A secret or a CA is encrypted with a key that is not in the active recovery file.
pub const RECOVERY_FILE_OUTDATED: Kind = Kind {
    name: "recovery_file_outdated",
    severity: Severity::Error,
    summary: "The recovery file lacks a key of secrets, so it cannot restore the secrets and the CA in new backups.",
    action: "Write a new file with `telegraft cluster recovery-file`, and keep it apart from the hosts and the backups.",
    runbook: "docs/operating/backup.md#the-recovery-file",
    alert_after: Duration::from_mins(15),
};

/// A port with TLS is still in the transition to it.
pub const PLAINTEXT_ACCEPTED: Kind = Kind {
    name: "plaintext_accepted",
    severity: Severity::Warning,
    summary: "A port with TLS also accepts connections without it.",
    action: "When all callers use TLS, set the port's `plaintext` to `refuse`.",
    runbook: "docs/operating/tls.md",
    alert_after: Duration::from_hours(1),
};

/// A host's configuration leaves it open to its network.
pub const HOST_EXPOSED: Kind = Kind {
    name: "host_exposed",
    severity: Severity::Warning,
    summary: "Anyone on a host's network can reach its data or read its tokens.",
    action: "Turn on access control and TLS.",
    runbook: "docs/operating/production.md",
    alert_after: Duration::from_hours(1),
};

/// Hosts differ in a key that makes no ordinary request fail.
pub const CONFIGURATION_DIFFERS: Kind = Kind {
    name: "configuration_differs",
    severity: Severity::Warning,
    summary: "Hosts differ in a configuration key, so the cluster's behavior depends on which host acts.",
    action: "Give all hosts the same value. If you are changing it one host at a time, continue.",
    runbook: "docs/operating/configuration.md#keys-that-must-be-equal",
    alert_after: Duration::from_hours(1),
};

/// Hosts differ in a key that decides whether a request succeeds, or whether its answer is right.
pub const CONFIGURATION_CONFLICTS: Kind = Kind {
    name: "configuration_conflicts",
    severity: Severity::Error,
    summary: "Hosts differ in a configuration key, so requests fail or succeed by chance.",
    action: "Give all hosts the same value. If you are changing it one host at a time, continue.",
    runbook: "docs/operating/configuration.md#keys-that-must-be-equal",
    alert_after: Duration::from_mins(30),
};

/// A host's own file, variables or flags have another value for a key than the cluster stores.
pub const CONFIGURATION_OVERRIDDEN: Kind = Kind {
    name: "configuration_overridden",
    severity: Severity::Warning,
    summary: "A host uses its own value of a key instead of the one that the cluster stores.",
    action: "Remove the key from the host's own configuration and restart it, or unset the stored key.",
    runbook: "docs/operating/cluster-settings.md",
    alert_after: Duration::from_hours(1),
};

/// A stored key is unknown to a host's version, or its value breaks a rule together with the host's own keys.
pub const CONFIGURATION_UNUSABLE: Kind = Kind {
    name: "configuration_unusable",
    severity: Severity::Error,
    summary: "A host cannot use a value that the cluster stores, and runs without it.",
    action: "Complete the host's own configuration, or change the value with `telegraft cluster config`.",
    runbook: "docs/operating/cluster-settings.md",
    alert_after: Duration::from_mins(5),
};
