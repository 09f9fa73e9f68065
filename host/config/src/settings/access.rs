//! The settings of access control (docs/operating/access.md), and their rules.

use std::{path::PathBuf, time::Duration};

use serde::Serialize;

use super::issuers::{ISSUERS_MAX, IssuerSettings, grant_mistakes};

/// What the token of a test user of `telegraft dev` begins with.
pub const TEST_USER_PREFIX: &str = "test-user:";
/// The files in the folder of `telegraft dev` with the grants of its test users, and with the lock that it holds.
pub const TEST_USERS_FILE: &str = "test-users.json";
/// See [`TEST_USERS_FILE`].
pub const DEV_LOCK_FILE: &str = "cluster.lock";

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
    /// File with the public keys that may sign JWTs, as a JWK set. Empty: they are fetched.
    pub jwt_keys_file: PathBuf,
    /// The URL of that set. Empty: the issuer's discovery document names it.
    pub jwt_keys_url: String,
    /// Interval at which the keys of all issuers are fetched.
    #[serde(serialize_with = "super::units::serialize_duration")]
    pub jwt_keys_interval: Duration,
    /// The claim `iss` that a JWT must have. Empty: only the JWTs of `issuers` are accepted.
    pub jwt_issuer: String,
    /// The audience that a JWT must have.
    pub jwt_audience: String,
    /// Name of the claim with the audience. Empty: `aud`.
    pub jwt_audience_claim: String,
    /// The type that a JWT must have. Empty: that of any access token or ID token.
    pub jwt_token_type: String,
    /// Grants of every valid JWT.
    pub jwt_grants: Vec<String>,
    /// Name of the claim with further grants. Empty: a JWT has no grants of its own.
    pub jwt_grants_claim: String,
    /// Names of the claims that modules see.
    pub jwt_claims: Vec<String>,
    /// The time within which a revocation takes effect on this host. Zero: whenever this host learns of it.
    #[serde(serialize_with = "super::units::serialize_duration")]
    pub revocation_time: Duration,
    /// Time before a token's expiry at which the cluster raises a warning, unless a quarter of its life is less.
    #[serde(serialize_with = "super::units::serialize_duration")]
    pub expiry_alarm: Duration,
    /// Further issuers of JWTs, whose principals begin with their names.
    pub issuers: Vec<IssuerSettings>,
}

impl Default for AccessSettings {
    fn default() -> Self {
        Self {
            required: false,
            anonymous: Vec::new(),
            admin_token_file: PathBuf::new(),
            admin_certificates: Vec::new(),
            jwt_keys_file: PathBuf::new(),
            jwt_keys_url: String::new(),
            jwt_keys_interval: Duration::from_mins(5),
            jwt_issuer: String::new(),
            jwt_audience: String::new(),
            jwt_audience_claim: String::new(),
            jwt_token_type: String::new(),
            jwt_grants: Vec::new(),
            jwt_grants_claim: String::new(),
            jwt_claims: Vec::new(),
            // A host renews its confirmation of the credentials within half of this time. That half is long enough for
            // several elections.
            revocation_time: Duration::from_secs(10),
            expiry_alarm: Duration::from_hours(30 * 24),
            issuers: Vec::new(),
        }
    }
}

impl AccessSettings {
    /// The issuers whose JWTs the host accepts. That of `jwt_issuer` is the first, and has no name.
    pub fn all_issuers(&self) -> impl Iterator<Item = IssuerSettings> {
        self.issuer_from_jwt_keys().into_iter().chain(self.issuers.iter().cloned())
    }

    /// The issuer that the keys `access.jwt_…` describe. It has no name. `None` if none of the keys that identify it is
    /// set.
    fn issuer_from_jwt_keys(&self) -> Option<IssuerSettings> {
        let is_set = [&self.jwt_issuer, &self.jwt_audience, &self.jwt_keys_url].iter().any(|text| !text.is_empty());
        (is_set || !self.jwt_keys_file.as_os_str().is_empty()).then(|| IssuerSettings {
            name: String::new(),
            issuer: self.jwt_issuer.clone(),
            keys_file: self.jwt_keys_file.clone(),
            keys_url: self.jwt_keys_url.clone(),
            audience: self.jwt_audience.clone(),
            audience_claim: self.jwt_audience_claim.clone(),
            token_type: self.jwt_token_type.clone(),
            grants: self.jwt_grants.clone(),
            grants_claim: self.jwt_grants_claim.clone(),
            claims: self.jwt_claims.clone(),
        })
    }

    /// Every broken rule, with the key to change.
    pub(super) fn broken_rules(&self) -> Vec<(&'static str, String)> {
        let mut broken: Vec<_> = grant_mistakes(&self.anonymous).map(|why| ("access.anonymous", why)).collect();
        let mut earlier_issuers = Vec::from_iter(self.issuer_from_jwt_keys());
        match earlier_issuers.first() {
            Some(unnamed) => broken.extend(unnamed.broken_rules()),
            None => broken.extend(grant_mistakes(&self.jwt_grants).map(|why| ("access.jwt_grants", why))),
        }
        for issuer in &self.issuers {
            broken.extend(issuer.broken_rules_in_list(&earlier_issuers).into_iter().map(|why| ("access.issuers", why)));
            earlier_issuers.push(issuer.clone());
        }
        if self.issuers.len() > ISSUERS_MAX {
            broken.push(("access.issuers", format!("has at most {ISSUERS_MAX} issuers")));
        }
        if !(Duration::from_secs(1)..=Duration::from_hours(24)).contains(&self.jwt_keys_interval) {
            broken.push(("access.jwt_keys_interval", "must be from 1s to 24h".to_owned()));
        }
        broken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
