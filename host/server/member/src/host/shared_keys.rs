//! The one table of the configuration keys that must be equal on all hosts. docs/operating/configuration.md lists them for
//! operators.
//!
//! The admin token is not compared, because a weak one could be guessed from its fingerprint. Nor is
//! `backups.folder`: equal paths do not show that hosts share a location. The timing of leases is not here,
//! because a host [refuses](crate::calling::identity::identify) another one that differs in it.

use telegraft_conditions::{
    Kind,
    kinds::security::{CONFIGURATION_CONFLICTS, CONFIGURATION_DIFFERS},
};
use telegraft_config::settings::Settings;

use self::Comparison::{Always, FileContent, WithAccessControl, WithAcme};

/// A key that must be equal on all hosts.
pub struct SharedKey {
    /// The key's path in the configuration file.
    pub path: &'static str,
    /// The condition if hosts differ.
    pub kind: &'static Kind,
    /// When the key is compared.
    pub comparison: Comparison,
    /// What a difference causes. It completes a sentence that begins with "so".
    pub effect: &'static str,
}

/// When a host takes part in the comparison of a key.
#[derive(Clone, Copy)]
pub enum Comparison {
    /// With any configuration.
    Always,
    /// If it has `access.required`.
    WithAccessControl,
    /// If it orders certificates.
    WithAcme,
    /// The key names a file, whose path may differ. Its reader sets the fingerprints of its content.
    FileContent,
}

impl Comparison {
    /// Whether a host with these settings compares the key's value.
    pub(super) fn applies_to_value(self, settings: &Settings) -> bool {
        match self {
            Always => true,
            WithAccessControl => settings.access.required,
            WithAcme => settings.tls.acme.is_on(),
            FileContent => false,
        }
    }
}

/// The key of the file with the keys of secrets.
pub const SECRETS_KEY_FILE: &str = "secrets.key_file";
/// The key of the file with an issuer's keys. It also stands for the files in `access.issuers`.
pub const JWT_KEYS_FILE: &str = "access.jwt_keys_file";

const PERMISSIONS: &str = "one host refuses calls that another one permits";
const JWTS: &str = "a JWT is accepted, and gets its grants and claims, depending on the host";
const INITIAL_LIMITS: &str = "a new machine's limits depend on the host that leads it first";
const MODULES: &str = "one host may refuse a module that another one accepts";

/// All keys that must be equal.
pub const SHARED_KEYS: &[SharedKey] = &[
    error("access.required", Always, PERMISSIONS),
    error("access.anonymous", WithAccessControl, PERMISSIONS),
    warning("access.admin_certificates", WithAccessControl, PERMISSIONS),
    warning("access.revocation_time", WithAccessControl, "a revocation takes effect later on some hosts"),
    error("access.jwt_issuer", Always, JWTS),
    error("access.jwt_audience", Always, JWTS),
    error("access.jwt_audience_claim", Always, JWTS),
    error("access.jwt_token_type", Always, JWTS),
    error("access.jwt_grants", Always, JWTS),
    error("access.jwt_grants_claim", Always, JWTS),
    error("access.jwt_claims", Always, JWTS),
    error("access.issuers", Always, JWTS),
    // An issuer publishes a key before it signs with it, so the files differ harmlessly during a rotation.
    warning(JWT_KEYS_FILE, FileContent, "only some hosts accept the JWTs that one of the keys has signed"),
    error(SECRETS_KEY_FILE, FileContent, "one host cannot read the secrets, logins and links that another one creates"),
    warning("tls.require_client_cert", Always, "only some hosts serve clients without certificates"),
    error("tls.acme.domains", Always, "only some hosts renew and present a domain's certificate"),
    warning("tls.acme.url", WithAcme, "the CA of a certificate depends on the host that orders it"),
    error("web.allowed_origins", Always, "only some hosts answer a web page"),
    warning("web.trusted_proxies", Always, "a route sees the address of the client or of its proxy by chance"),
    error("requests.payload_bytes_max", Always, "a large request succeeds or fails depending on the host"),
    warning("events.topics_max", Always, "only some hosts accept a subscription with many topics"),
    error("destinations.loopback", Always, "a module's calls of loopback addresses depend on which host leads"),
    warning("machine.fuel", Always, INITIAL_LIMITS),
    warning("machine.memory_bytes", Always, INITIAL_LIMITS),
    warning("machine.sql_steps", Always, INITIAL_LIMITS),
    warning("machine.rows", Always, INITIAL_LIMITS),
    warning("machine.result_bytes", Always, INITIAL_LIMITS),
    warning("machine.reply_bytes", Always, INITIAL_LIMITS),
    warning("machine.value_bytes", Always, INITIAL_LIMITS),
    warning("machine.database_bytes", Always, INITIAL_LIMITS),
    warning("machine.module_bytes_max", Always, MODULES),
    warning("machine.compile_memory_max", Always, MODULES),
    warning("machine.compile_time_max", Always, MODULES),
    warning("clock.max_offset", Always, "hosts disagree on whose clock is good enough to lead"),
    warning("heal.after", Always, "the time until a lost host's replicas move depends on which host plans"),
];

const fn error(path: &'static str, comparison: Comparison, effect: &'static str) -> SharedKey {
    SharedKey { path, kind: &CONFIGURATION_CONFLICTS, comparison, effect }
}

const fn warning(path: &'static str, comparison: Comparison, effect: &'static str) -> SharedKey {
    SharedKey { path, kind: &CONFIGURATION_DIFFERS, comparison, effect }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_each_key_under_its_severity() {
        let page = include_str!("../../../../../docs/operating/configuration.md");
        let (_, section) = page.split_once("## Keys that must be equal").unwrap();
        let (errors, warnings) = section.split_once("is a warning:").unwrap();
        for SharedKey { path, kind, .. } in SHARED_KEYS {
            let table = if kind.severity.fails_status() { errors } else { warnings };
            let mut first_cells = table.lines().filter_map(|row| row.strip_prefix('|')?.split('|').next());
            assert!(first_cells.any(|cell| cell.contains(&format!("`{path}`"))), "{path}");
        }
    }
}
