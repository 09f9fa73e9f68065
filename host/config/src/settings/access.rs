//! The settings of access control (docs/operating/access.md), and their rules.

use std::{path::PathBuf, time::Duration};

use serde::Serialize;
use telegraft_directory::{GRANTS_MAX, Grant};

/// Who may call this host, and how callers prove who they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AccessSettings {
    /// Whether a call needs a permission. If not, the host is open: it permits everything to everyone.
    pub required: bool,
    /// Grants of every caller, with or without credentials.
    pub anonymous: Vec<String>,
    /// File with a token that has the role `admin`. Empty: there is none.
    pub admin_token_file: PathBuf,
    /// Common names of client certificates that have the role `admin`.
    pub admin_certificates: Vec<String>,
    /// File with the public keys that may sign JWTs, as a JWK set. Empty: JWTs are not accepted.
    pub jwt_keys_file: PathBuf,
    /// The claim `iss` that a JWT must have.
    pub jwt_issuer: String,
    /// The audience that a JWT must have.
    pub jwt_audience: String,
    /// Name of the claim with the audience. Empty: `aud`.
    pub jwt_audience_claim: String,
    /// Grants of every valid JWT.
    pub jwt_grants: Vec<String>,
    /// Name of the claim with further grants. Empty: a JWT has no grants of its own.
    pub jwt_grants_claim: String,
    /// Names of the claims that modules see.
    pub jwt_claims: Vec<String>,
    /// The time within which a revocation takes effect on this host. Zero: whenever this host learns of it.
    #[serde(serialize_with = "super::units::serialize_duration")]
    pub revocation_time: Duration,
}

impl Default for AccessSettings {
    fn default() -> Self {
        Self {
            required: false,
            anonymous: Vec::new(),
            admin_token_file: PathBuf::new(),
            admin_certificates: Vec::new(),
            jwt_keys_file: PathBuf::new(),
            jwt_issuer: String::new(),
            jwt_audience: String::new(),
            jwt_audience_claim: String::new(),
            jwt_grants: Vec::new(),
            jwt_grants_claim: String::new(),
            jwt_claims: Vec::new(),
            // Several elections fit into the half of it in which a host renews its confirmation.
            revocation_time: Duration::from_secs(10),
        }
    }
}

impl AccessSettings {
    /// Whether the host accepts JWTs.
    pub fn takes_jwts(&self) -> bool {
        !self.jwt_keys_file.as_os_str().is_empty()
    }

    /// Every broken rule, with the key to change.
    pub(super) fn broken_rules(&self) -> Vec<(&'static str, String)> {
        let mut broken = Vec::new();
        for (key, grants) in [("access.anonymous", &self.anonymous), ("access.jwt_grants", &self.jwt_grants)] {
            broken.extend(grants.iter().filter_map(|grant| Grant::parse(grant).err()).map(|why| (key, why)));
            if grants.len() > GRANTS_MAX {
                broken.push((key, format!("has at most {GRANTS_MAX} grants")));
            }
        }
        for (key, value) in [("access.jwt_issuer", &self.jwt_issuer), ("access.jwt_audience", &self.jwt_audience)] {
            if self.takes_jwts() && value.is_empty() {
                let why = "must be set with access.jwt_keys_file, or JWTs for other services would be accepted";
                broken.push((key, why.to_owned()));
            }
            if !self.takes_jwts() && !value.is_empty() {
                broken.push((key, "has no effect without access.jwt_keys_file".to_owned()));
            }
        }
        broken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Settings;

    #[test]
    fn a_host_beyond_loopback_is_exposed_until_it_has_access_control_and_tls() {
        let mut settings = Settings::default();
        assert!(settings.exposures().is_empty());
        (settings.client_listen, settings.peer_listen) = (([0; 4], 7400).into(), ([0; 4], 7401).into());
        assert!(
            matches!(&settings.exposures()[..], [open, peers] if open.contains("access.required") && peers.contains(":7401"))
        );
        settings.access.required = true;
        assert!(matches!(&settings.exposures()[..], [tokens, _] if tokens.contains("without TLS")));
        settings.tls.folder = "certs".into();
        settings.access.anonymous = vec!["read@catalog".into()];
        assert!(settings.exposures().is_empty());
        settings.access.anonymous.push("admin".into());
        assert!(matches!(&settings.exposures()[..], [anyone] if anyone.contains("the grant admin")));
    }

    #[test]
    fn keys_for_jwts_need_an_issuer_and_an_audience() {
        let broken =
            |settings: AccessSettings| settings.broken_rules().into_iter().map(|(key, _)| key).collect::<Vec<_>>();
        assert!(broken(AccessSettings::default()).is_empty());
        let keys = AccessSettings { jwt_keys_file: "keys.json".into(), ..AccessSettings::default() };
        assert_eq!(broken(keys), ["access.jwt_issuer", "access.jwt_audience"]);
        let public = AccessSettings { anonymous: vec!["read main".into()], ..AccessSettings::default() };
        assert_eq!(broken(public), ["access.anonymous"]);
    }
}
