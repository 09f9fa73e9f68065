//! The settings of one issuer of JWTs (docs/operating/logins.md), and their rules.

use std::{net::IpAddr, path::PathBuf};

use http::Uri;
use serde::{Deserialize, Serialize};
use telegraft_directory::{GRANTS_MAX, Grant};

/// Maximum number of issuers in `access.issuers`. Each call with a JWT looks through them.
pub const ISSUERS_MAX: usize = 32;
/// Maximum length of an issuer's name, in bytes. It is a part of each write of its users.
const NAME_BYTES_MAX: usize = 32;

/// An issuer of JWTs, and what its JWTs for one audience may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IssuerSettings {
    /// The beginning of its principals. Empty only for the issuer of `access.jwt_issuer`.
    pub name: String,
    /// The claim `iss` that a JWT must have.
    pub issuer: String,
    /// File with its public keys, as a JWK set. Empty: they are fetched.
    pub keys_file: PathBuf,
    /// The URL of that set. Empty: the issuer's discovery document names it.
    pub keys_url: String,
    /// The audience that a JWT must have.
    pub audience: String,
    /// Name of the claim with the audience. Empty: `aud`.
    pub audience_claim: String,
    /// The type that a JWT must have. Empty: that of any access token or ID token.
    pub token_type: String,
    /// Grants of every valid JWT.
    pub grants: Vec<String>,
    /// Name of the claim with further grants. Empty: a JWT has no grants of its own.
    pub grants_claim: String,
    /// Names of the claims that modules see.
    pub claims: Vec<String>,
}

/// What keeps the network from changing the answer of a URL, such as one from which keys are fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UrlProtection {
    /// The URL uses TLS.
    Https,
    /// The URL uses no TLS, but its requests stay on this computer.
    Loopback,
}

impl UrlProtection {
    /// `None` if the text is no URL, has a password, or if the network could change the answer.
    pub fn from_url(url: &str) -> Option<Self> {
        let url: Uri = url.parse().ok()?;
        let host = url.authority().filter(|authority| !authority.as_str().contains('@'))?.host();
        let is_loopback =
            host.trim_matches(['[', ']']).parse().map_or(host == "localhost", |ip: IpAddr| ip.is_loopback());
        match url.scheme_str()? {
            "https" if !host.is_empty() => Some(Self::Https),
            "http" if is_loopback => Some(Self::Loopback),
            _ => None,
        }
    }
}

impl IssuerSettings {
    /// The principal of a JWT with this subject.
    pub fn principal(&self, subject: &str) -> String {
        if self.name.is_empty() { subject.to_owned() } else { format!("{}:{subject}", self.name) }
    }

    /// How a message names the setting `field` of this issuer: `access.jwt_audience`, or "`audience` in
    /// access.issuers".
    pub fn key(&self, field: &str) -> String {
        if self.name.is_empty() { format!("access.jwt_{field}") } else { format!("`{field}` in access.issuers") }
    }

    /// Every broken rule, with the key to change. The keys have the form `access.jwt_…`, which is right for the issuer
    /// without a name. [`Self::broken_rules_in_list`] rewrites them for the other issuers.
    pub(super) fn broken_rules(&self) -> Vec<(&'static str, String)> {
        const URL: &str = "an https URL without a password (http only on loopback)";
        let has_file = !self.keys_file.as_os_str().is_empty();
        let has_url = !self.keys_url.is_empty();
        let mut broken: Vec<_> = grant_mistakes(&self.grants).map(|why| ("access.jwt_grants", why)).collect();
        for (key, value) in [("access.jwt_issuer", &self.issuer), ("access.jwt_audience", &self.audience)] {
            if value.is_empty() {
                broken.push((key, "must be set, or JWTs for other services would be accepted".to_owned()));
            }
        }
        if has_file && has_url {
            broken.push(("access.jwt_keys_url", format!("cannot be set together with {}", self.key("keys_file"))));
        } else if has_url && UrlProtection::from_url(&self.keys_url).is_none() {
            broken.push(("access.jwt_keys_url", format!("must be {URL}")));
        }
        let can_discover = UrlProtection::from_url(&self.issuer).is_some() && !self.issuer.contains(['?', '#']);
        if !(has_file || has_url || can_discover || self.issuer.is_empty()) {
            let url = self.key("keys_url");
            let file = self.key("keys_file");
            broken.push((
                "access.jwt_issuer",
                format!("must be {URL} and without a query, unless {url} or {file} is set"),
            ));
        }
        broken
    }

    /// Every broken rule of an issuer in `access.issuers`, which comes after `earlier` ones.
    pub(super) fn broken_rules_in_list(&self, earlier: &[Self]) -> Vec<String> {
        let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
        let name = &self.name;
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_plain) {
            return vec![format!(
                "each issuer needs a `name` of 1 to {NAME_BYTES_MAX} lowercase letters, digits, '-' or '_', not {name:?}"
            )];
        }
        let own = self.broken_rules().into_iter();
        let mut broken: Vec<_> =
            own.map(|(key, why)| format!("`{}`: {why}", key.trim_start_matches("access.jwt_"))).collect();
        if name == "machine" {
            broken.push("this name is that of the machines that call others".to_owned());
        }
        if earlier.iter().any(|other| other.name == *name && other.issuer != self.issuer) {
            broken.push("another issuer has this name, so their users could get the same principals".to_owned());
        }
        if earlier.iter().any(|other| (&other.issuer, &other.audience) == (&self.issuer, &self.audience)) {
            broken.push("this issuer is set twice with the same audience".to_owned());
        }
        broken.into_iter().map(|why| format!("{name}: {why}")).collect()
    }
}

/// What is wrong with a list of grants.
pub(super) fn grant_mistakes(grants: &[String]) -> impl Iterator<Item = String> {
    let too_many = (grants.len() > GRANTS_MAX).then(|| format!("has at most {GRANTS_MAX} grants"));
    grants.iter().filter_map(|grant| Grant::parse(grant).err()).chain(too_many)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{Sources, load};

    #[test]
    fn keys_come_by_https_or_from_loopback() {
        for url in ["http://127.0.0.1:8080/keys", "http://[::1]/keys", "http://localhost:1"] {
            assert_eq!(UrlProtection::from_url(url), Some(UrlProtection::Loopback), "{url}");
        }
        assert_eq!(UrlProtection::from_url("https://login.example/keys?p=1"), Some(UrlProtection::Https));
        for url in [
            "http://login.example",
            "http://10.0.0.1",
            "http://localhost.example",
            "http://127.0.0.1.example",
            "http://127.0.0.1@login.example",
            "http://login.example\\@127.0.0.1",
            "https://ada:secret@login.example",
            "file:///keys.json",
            "login.example",
            "",
        ] {
            assert_eq!(UrlProtection::from_url(url), None, "{url}");
        }
    }

    #[test]
    fn a_list_of_issuers_is_checked_and_printed_as_it_is_read() {
        let of = |list: &str| {
            load(&Sources { flags: vec![("access.issuers".into(), format!("[{list}]"))], ..Sources::default() })
        };
        let one = |name, issuer, more| format!("{{ name = '{name}', issuer = '{issuer}', {more} }},");
        let first = one("a", "https://a.example", "audience = 'web'");
        let settings = of(&(first.clone() + &one("a", "https://a.example", "audience = 'app'"))).unwrap().settings;
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, toml::to_string(&settings).unwrap()).unwrap();
        assert_eq!(load(&Sources { file: Some(file.path().into()), ..Sources::default() }).unwrap().settings, settings);
        for (second, words) in [
            (one("a", "https://b.example", "audience = 'web'"), "the same principals"),
            (one("b", "https://a.example", "audience = 'web'"), "twice"),
            (one("", "https://b.example", "audience = 'web'"), "needs a `name`"),
            (one("a:b", "https://b.example", "audience = 'web'"), "needs a `name`"),
            (one("machine", "https://b.example", "audience = 'web'"), "that call others"),
            (one("b", "http://b.example", "audience = 'web'"), "b: `issuer`: must be an https URL"),
            (one("b", "b", "keys_url = 'https://b.example'"), "b: `audience`: must be set"),
            (one("b", "https://b.example", "audiense = 'web'"), "unknown field `audiense`"),
        ] {
            let why = of(&(first.clone() + &second)).unwrap_err().to_string();
            assert!(why.contains(words), "{why}");
        }
    }
}
