//! What counts of a provider's statements about a user. The claim `email` is always a verified address. No I/O.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Map, Value};
use telegraft_proto::{internal::Claim, v1::SignInRules};
use telegraft_server_access::jwt::claim;
use telegraft_site::{
    groups,
    sign_in::{GITHUB, address_of_test_user, user_id},
};

use crate::provider::GOOGLE;

/// Maximum size of the chosen claims, in bytes. Browsers drop a cookie above 4 KiB, and nginx refuses more than that in
/// all headers.
const CLAIMS_BYTES_MAX: usize = 1024;
/// Maximum length of an address, in bytes.
const EMAIL_BYTES_MAX: usize = 254;

/// A user whom a provider has authenticated.
pub struct User {
    /// The principal.
    pub id: String,
    /// The provider's own id of the user.
    subject: String,
    claims: Map<String, Value>,
}

impl User {
    /// A user with the provider's claims, except null ones. The claim `email` is replaced by the `verified` address.
    fn new(issuer: &str, subject: &str, all: &Value, verified: Option<&str>) -> Self {
        let mut claims = all.as_object().cloned().unwrap_or_default();
        claims.retain(|name, value| name != "email" && !value.is_null());
        if let Some(email) = verified.filter(|email| email.len() <= EMAIL_BYTES_MAX && email.matches('@').count() == 1)
        {
            // Unicode's lowercase would turn some other addresses into ASCII ones.
            claims.insert("email".to_owned(), email.to_ascii_lowercase().into());
        }
        Self { id: user_id(issuer, subject), subject: subject.to_owned(), claims }
    }

    /// The user in the claims of an ID token, or in the answer of a UserInfo endpoint.
    pub fn from_claims(issuer: &str, claims: &Value) -> Result<Self> {
        let subject =
            claims["sub"].as_str().filter(|subject| !subject.is_empty()).context("it names no user (`sub`)")?;
        // Entra has a claim of its own, and some providers write a string.
        let verified_claim = claims.get("email_verified").unwrap_or(&claims["xms_edov"]);
        let is_verified = verified_claim.as_bool().unwrap_or(matches!(verified_claim.as_str(), Some("true" | "1")));
        // A private Google account keeps an address that its owner has lost, such as that of a former employer.
        let is_gmail = |email: &str| email.ends_with("@gmail.com") || email.ends_with("@googlemail.com");
        let is_current = |email: &str| issuer != GOOGLE || claims["hd"].is_string() || is_gmail(email);
        let email = claims["email"].as_str().filter(|email| is_verified && is_current(email));
        Ok(Self::new(issuer, subject, claims, email))
    }

    /// The user in GitHub's answers for `/user` and `/user/emails`. A login name can pass to somebody else, so the
    /// number counts.
    pub fn of_github(profile: &Value, emails: &Value) -> Result<Self> {
        let number = profile["id"].as_u64().context("it names no user (`id`)")?;
        let is_verified_primary =
            |one: &&Value| ["primary", "verified"].into_iter().all(|flag| one[flag].as_bool() == Some(true));
        let email =
            emails.as_array().into_iter().flatten().find(is_verified_primary).and_then(|one| one["email"].as_str());
        let mut user = Self::new(GITHUB, &number.to_string(), profile, email);
        for (standard_name, github_name) in
            [("name", "login"), ("preferred_username", "login"), ("picture", "avatar_url")]
        {
            if let Some(value) = user.claims.get(github_name).cloned() {
                user.claims.entry(standard_name).or_insert(value);
            }
        }
        Ok(user)
    }

    /// A test user of `telegraft dev`.
    pub(crate) fn for_test(name: &str) -> Self {
        let email = address_of_test_user(name);
        let user = Self::new("", name, &serde_json::json!({ "name": name }), Some(email.as_str()));
        Self { id: name.to_owned(), ..user }
    }

    /// The same user, with the id that this issuer gives the subject.
    pub(crate) fn with_id_from(self, issuer: &str) -> Self {
        Self { id: user_id(issuer, &self.subject), ..self }
    }

    /// Adds the claims that only a further statement has.
    pub(crate) fn merge(&mut self, more: Self) -> Result<()> {
        ensure!(more.id == self.id, "its UserInfo endpoint names another user than its ID token");
        for (name, value) in more.claims {
            self.claims.entry(name).or_insert(value);
        }
        Ok(())
    }

    pub(crate) fn has_claim(&self, name: &str) -> bool {
        claim(&self.claims, name).is_some()
    }

    /// The verified address, in lowercase; empty if there is none.
    pub fn email(&self) -> &str {
        self.claims.get("email").and_then(Value::as_str).unwrap_or_default()
    }

    /// Those claims of the project's groups that the user has. A list of groups may be far too long for a cookie.
    pub(crate) fn group_claims(&self, rules: &SignInRules) -> Vec<String> {
        groups::matching_claims(rules, |name| claim(&self.claims, name))
    }

    /// Logs each claim of the project's groups that this user of a `provider` cannot match. The log gets the names of
    /// the user's claims, but none of their values.
    pub(crate) fn log_unusable_claims(&self, project: &str, provider: &str, rules: &SignInRules) {
        for unusable in groups::unusable_claims(rules, provider, |name| claim(&self.claims, name)) {
            tracing::warn!(
                project,
                provider,
                principal = self.id.as_str(),
                group = unusable.group,
                claim = unusable.claim,
                sent_claims = ?Vec::from_iter(self.claims.keys()),
                "a group's claim cannot match for a user who has signed in: {}",
                unusable.reason
            );
        }
    }

    /// The claims with these names, sorted. If they do not fit into a cookie, the largest ones are left out, except the
    /// address.
    pub fn chosen_claims(&self, names: &[String]) -> Vec<Claim> {
        let chosen = BTreeSet::from_iter(names).into_iter().filter_map(|name| {
            let value = claim(&self.claims, name)?;
            Some(Claim { name: name.clone(), value: value.as_str().map_or_else(|| value.to_string(), str::to_owned) })
        });
        let mut chosen: Vec<Claim> = chosen.collect();
        let size = |claim: &Claim| claim.name.len() + claim.value.len();
        chosen.sort_by_key(|claim| (claim.name != "email", size(claim)));
        while chosen.iter().map(size).sum::<usize>() > CLAIMS_BYTES_MAX
            && let Some(largest) = chosen.pop()
        {
            tracing::warn!(
                principal = self.id.as_str(),
                claim = largest.name.as_str(),
                "a login lacks a claim, because all of them together may have only {CLAIMS_BYTES_MAX} bytes"
            );
        }
        chosen.sort_by(|one, other| one.name.cmp(&other.name));
        chosen
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_counts_only_if_it_is_verified() {
        for (issuer, mut claims, counts) in [
            ("a", json!({"email_verified": true}), true),
            ("a", json!({"email_verified": "true"}), true),
            ("a", json!({"email_verified": "false"}), false),
            ("a", json!({"upn": "ada@a.test"}), false),
            ("a", json!({"xms_edov": true}), true),
            ("a", json!({"xms_edov": "1"}), true),
            ("a", json!({"xms_edov": "0"}), false),
            ("a", json!({"xms_edov": true, "email_verified": false}), false),
            (GOOGLE, json!({"email_verified": true}), false),
            (GOOGLE, json!({"email_verified": true, "hd": "a.test"}), true),
        ] {
            (claims["sub"], claims["email"]) = ("1".into(), "Ada@A.test".into());
            assert_eq!(
                User::from_claims(issuer, &claims).unwrap().email(),
                if counts { "ada@a.test" } else { "" },
                "{claims}"
            );
        }
    }

    #[test]
    fn both_domains_of_gmail_count() {
        for email in ["ada@gmail.com", "ada@googlemail.com"] {
            let claims = json!({"sub": "1", "email": email, "email_verified": true});
            assert_eq!(User::from_claims(GOOGLE, &claims).unwrap().email(), email);
        }
    }

    #[test]
    fn the_largest_claims_are_left_out_but_never_the_address() {
        let email = format!("{}@a.test", "a".repeat(240));
        let mut claims = json!({"sub": "1", "email": email, "email_verified": true, "groups": "g".repeat(5_000)});
        for (name, bytes) in [("a", 230), ("b", 200), ("c", 200), ("d", 200)] {
            claims[name] = "x".repeat(bytes).into();
        }
        let names = ["groups", "email", "a", "b", "c", "d"].map(str::to_owned);
        let chosen = User::from_claims("a", &claims).unwrap().chosen_claims(&names);
        assert_eq!(chosen.iter().map(|claim| claim.name.as_str()).collect::<Vec<_>>(), ["b", "c", "d", "email"]);
    }

    #[test]
    fn one_statement_verifies_nothing_of_another() {
        let of = |claims: Value| User::from_claims("a", &claims).unwrap();
        let mut user = of(json!({"sub": "1", "email_verified": true}));
        user.merge(of(json!({"sub": "1", "email": "ada@a.test", "name": "Ada"}))).unwrap();
        assert!(user.has_claim("name") && !user.has_claim("email"));
        assert!(user.merge(of(json!({"sub": "2"}))).is_err());
    }

    #[test]
    fn a_user_of_github_has_a_number_and_the_verified_primary_address() {
        let profile = json!({"id": 7, "login": "ada", "name": null, "email": "shown@a.test"});
        for (verified, expected) in [(true, "private@a.test ada"), (false, "ada")] {
            let emails = json!([
                {"email": "old@a.test", "primary": false, "verified": true},
                {"email": "private@a.test", "primary": true, "verified": verified},
            ]);
            let user = User::of_github(&profile, &emails).unwrap();
            let claims = user.chosen_claims(&["name".into(), "email".into()]);
            assert_eq!(claims.into_iter().map(|one| one.value).collect::<Vec<_>>().join(" "), expected);
            assert_eq!(user.id, user_id(GITHUB, "7"));
        }
    }
}
