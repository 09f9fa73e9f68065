//! The groups of a project's users (docs/modules/visitors.md): which are valid, and who is a member.
//!
//! A login does not have its groups, only its address and the claims that groups ask for. Each call finds the groups by
//! the project's present rules, so a user loses a role as soon as the rules change.

use std::collections::BTreeSet;

use serde_json::Value;
use telegraft_proto::v1::{SignInRules, UserGroup};

use crate::sign_in::{LIST_MAX, has_address, is_pattern, is_word};

/// Maximum size of the `claims` of all groups together, in bytes. A login's cookie may have to hold them all.
const CLAIMS_BYTES_MAX: usize = 512;

/// What decides about a user's groups.
#[derive(Clone, Copy)]
pub struct Candidate<'a> {
    /// The name of the user's provider; `None` for a test user, who stands for the users of any provider.
    pub provider: Option<&'a str>,
    /// The verified address in lowercase, or else empty.
    pub email: &'a str,
    /// The result of [`matching_claims`] at sign-in.
    pub claims: &'a [String],
}

/// Whether a user is a member of a group.
#[must_use]
pub fn is_member(group: &UserGroup, user: Candidate<'_>) -> bool {
    let has_provider = group.provider.is_empty() || user.provider.is_none_or(|name| name == group.provider);
    let has_claim = group.claims.iter().any(|claim| user.claims.contains(claim));
    has_provider && (has_claim || has_address(&group.addresses, user.email))
}

/// The grants that a user has as a member of groups.
#[must_use]
pub fn grants_of(rules: &SignInRules, user: Candidate<'_>) -> Vec<String> {
    rules.groups.iter().filter(|group| is_member(group, user)).flat_map(|group| group.grants.clone()).collect()
}

/// The grants of all users, and those of each group.
pub fn all_grants(rules: &SignInRules) -> impl Iterator<Item = &String> {
    rules.grants.iter().chain(rules.groups.iter().flat_map(|group| &group.grants))
}

/// The names of the claims that groups ask for. A group with addresses asks for `email`.
pub fn claim_names(rules: &SignInRules) -> impl Iterator<Item = &str> {
    let has_addresses = rules.groups.iter().any(|group| !group.addresses.is_empty());
    all_claims(rules).filter_map(|claim| Some(claim.split_once('=')?.0)).chain(has_addresses.then_some("email"))
}

/// Those `claims` of the groups that a user has. `value_of` finds a claim among the provider's statements.
pub fn matching_claims<'v>(rules: &SignInRules, value_of: impl Fn(&str) -> Option<&'v Value>) -> Vec<String> {
    let is_match = |claim: &&String| {
        let (name, wanted) = claim.split_once('=').unwrap_or_default();
        value_of(name).is_some_and(|value| has_value(value, wanted))
    };
    all_claims(rules).filter(is_match).cloned().collect()
}

fn all_claims(rules: &SignInRules) -> impl Iterator<Item = &String> {
    rules.groups.iter().flat_map(|group| &group.claims)
}

/// Some providers send a list with one item as that item, so both forms count. Others send roles as the keys of an
/// object, as Zitadel does.
fn has_value(value: &Value, wanted: &str) -> bool {
    match value {
        Value::String(text) => text == wanted,
        Value::Bool(flag) => wanted.parse::<bool>() == Ok(*flag),
        Value::Number(number) => wanted.parse::<i64>().is_ok_and(|wanted| number.as_i64() == Some(wanted)),
        Value::Array(items) => items.iter().any(|item| has_value(item, wanted)),
        Value::Object(entries) => entries.get(wanted).is_some_and(affirms_key),
        Value::Null => false,
    }
}

/// Whether the value of an object's key says that the user has what the key names. A text or a number may as well
/// deny it, as in `{"admin": "no"}`.
fn affirms_key(value: &Value) -> bool {
    match value {
        Value::Bool(flag) => *flag,
        Value::Object(_) => true,
        Value::Array(items) => !items.is_empty(),
        Value::Null | Value::String(_) | Value::Number(_) => false,
    }
}

/// Whether a claim has a form in which it could match some rule. An empty list or object has: its user has no roles.
fn is_comparable(value: &Value) -> bool {
    match value {
        Value::String(_) | Value::Bool(_) => true,
        Value::Number(number) => number.is_i64(),
        Value::Array(items) => items.is_empty() || items.iter().any(is_comparable),
        Value::Object(entries) => {
            entries.is_empty() || entries.values().any(|one| one.is_boolean() || affirms_key(one))
        }
        Value::Null => false,
    }
}

/// A claim of a group that a user's statements cannot match, whichever value the group asks for.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnusableClaim<'r> {
    /// The name of the group.
    pub group: &'r str,
    /// The name of the claim.
    pub claim: &'r str,
    /// What is wrong, for operators.
    pub reason: &'static str,
}

/// The claims that groups ask of a `provider`'s user, and that are missing or cannot be compared. Such a user looks
/// like one without the role, so only this tells an operator of a misspelled name or a missing scope.
pub fn unusable_claims<'r, 'v>(
    rules: &'r SignInRules,
    provider: &str,
    value_of: impl Fn(&str) -> Option<&'v Value>,
) -> BTreeSet<UnusableClaim<'r>> {
    let mut unusable = BTreeSet::new();
    for group in rules.groups.iter().filter(|group| group.provider.is_empty() || group.provider == provider) {
        for (claim, _) in group.claims.iter().filter_map(|rule| rule.split_once('=')) {
            let reason = match value_of(claim) {
                None => "the provider has not sent it",
                Some(value) if !is_comparable(value) => "it is no value, list of values, or object with roles as keys",
                Some(_) => continue,
            };
            unusable.insert(UnusableClaim { group: &group.name, claim, reason });
        }
    }
    unusable
}

/// Checks all groups, apart from the form and the reach of their grants.
///
/// # Errors
///
/// Says what is wrong.
pub fn check(rules: &SignInRules) -> Result<(), String> {
    if rules.groups.len() > LIST_MAX {
        return Err(format!("sign-in has at most {LIST_MAX} groups"));
    }
    if all_claims(rules).map(String::len).sum::<usize>() > CLAIMS_BYTES_MAX {
        return Err(format!("the `claims` of all groups together have at most {CLAIMS_BYTES_MAX} bytes"));
    }
    rules.groups.iter().try_for_each(|group| check_group(group, rules.providers.len()))
}

/// Checks one group of a project that has this many providers.
///
/// # Errors
///
/// Says what is wrong.
pub fn check_group(group: &UserGroup, provider_count: usize) -> Result<(), String> {
    let UserGroup { name, grants, addresses, claims, provider } = group;
    let is_claim =
        |claim: &String| claim.split_once('=').is_some_and(|(name, value)| is_word(name) && !value.is_empty());
    let why = if !is_word(name) {
        return Err("a group's name is one word of ASCII characters".to_owned());
    } else if !(1..=LIST_MAX).contains(&grants.len()) {
        format!("`grants` must list 1 to {LIST_MAX} grants of its members, such as [\"staff@booking\"]")
    } else if let Some(entry) = addresses.iter().find(|entry| *entry == "*" || !is_pattern(entry)) {
        format!("{entry:.100?} is no address or domain: write \"ada@example.com\" or \"*@example.com\"")
    } else if !claims.iter().all(is_claim) {
        "each of `claims` needs a name and a value".to_owned()
    } else if !claims.is_empty() && provider.is_empty() && provider_count > 1 {
        "name the `provider` whose claims count, or else each provider could make its users members".to_owned()
    } else {
        return Ok(());
    };
    Err(format!("the group {name}: {why}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn staff(addresses: &[&str], claims: &[&str]) -> UserGroup {
        let owned = |texts: &[&str]| -> Vec<String> { texts.iter().map(|text| (*text).to_owned()).collect() };
        UserGroup {
            name: "staff".to_owned(),
            grants: owned(&["staff@a"]),
            addresses: owned(addresses),
            claims: owned(claims),
            provider: String::new(),
        }
    }

    #[test]
    fn a_claim_matches_as_a_whole_value_an_item_of_a_list_or_a_key() {
        for (claim, value, matches) in [
            ("a=staff", json!("staff"), true),
            ("a=staff", json!(["guests", 7, "staff"]), true),
            ("a=cn=staff,dc=a", json!(["cn=staff,dc=a"]), true),
            ("a=true", json!(true), true),
            ("a=7", json!(7), true),
            ("a=staff", json!({"staff": {"1042": "org.example"}}), true),
            ("a=staff", json!([{"staff": {"1042": "org.example"}}]), true),
            ("a=staff", json!({"staff": true}), true),
            ("a=staff", json!({"staff": ["north"]}), true),
            ("a=staff", json!({"guest": {"staff": true}}), false),
            ("a=staff", json!({"staff": "no"}), false),
            ("a=staff", json!({"staff": 0}), false),
            ("a=staff", json!({"staff": []}), false),
            ("a=staff", json!({"staff": null}), false),
            ("a=true", json!(false), false),
            ("a=staff", json!("former-staff"), false),
            ("a=staff", json!("Staff"), false),
            ("a=staff", json!({"staff": false}), false),
            ("a=staff", json!([]), false),
        ] {
            let rules = SignInRules { groups: vec![staff(&[], &[claim])], ..SignInRules::default() };
            assert_eq!(matching_claims(&rules, |_| Some(&value)) == [claim], matches, "{claim} {value}");
        }
    }

    #[test]
    fn a_claim_that_is_missing_or_cannot_be_compared_is_reported_once() {
        let group = UserGroup { provider: "work".to_owned(), ..staff(&[], &["a=staff", "a=owner"]) };
        let rules = SignInRules { groups: vec![group], ..SignInRules::default() };
        for (value, count) in [
            (None, 1),
            (Some(json!([{"name": "staff"}])), 1),
            (Some(json!({"staff": "yes"})), 1),
            (Some(json!(1.5)), 1),
            (Some(json!("guest")), 0),
            (Some(json!([])), 0),
            (Some(json!({"guest": {}})), 0),
            (Some(json!({"staff": false})), 0),
        ] {
            assert_eq!(unusable_claims(&rules, "work", |_| value.as_ref()).len(), count, "{value:?}");
        }
        assert!(unusable_claims(&rules, "home", |_| None).is_empty());
    }

    #[test]
    fn a_group_with_addresses_asks_the_provider_for_the_address() {
        for (group, names) in
            [(staff(&[], &["team=desk"]), "team"), (staff(&["*@a.test"], &["team=desk"]), "team email")]
        {
            let rules = SignInRules { groups: vec![group], ..SignInRules::default() };
            assert_eq!(claim_names(&rules).collect::<Vec<_>>().join(" "), names);
        }
    }

    #[test]
    fn a_member_has_the_provider_and_an_address_or_a_claim() {
        let group = UserGroup { provider: "work".to_owned(), ..staff(&["*@a.test"], &["team=desk"]) };
        let user = Candidate { provider: Some("work"), email: "ada@a.test", claims: &[] };
        assert!(is_member(&group, user));
        assert!(is_member(&group, Candidate { email: "", claims: &["team=desk".to_owned()], ..user }));
        assert!(!is_member(&group, Candidate { provider: Some("home"), ..user }));
        for email in ["", "ada@spa.test", "ada@a.test.example"] {
            assert!(!is_member(&group, Candidate { email, ..user }), "{email}");
        }
    }

    #[test]
    fn a_group_is_not_everybody_and_trusts_the_claims_of_one_provider() {
        assert!(check_group(&staff(&["*"], &[]), 1).is_err());
        assert_eq!(check_group(&staff(&[], &["team=desk"]), 1), Ok(()));
        assert!(check_group(&staff(&[], &["team=desk"]), 2).unwrap_err().contains("`provider`"));
        // The last member can be removed without removing the group.
        assert_eq!(check_group(&staff(&[], &[]), 2), Ok(()));
    }
}
