//! The rules of a project's sign-in (docs/modules/sign-in.md): which are valid, whom they let in, and the ids of such
//! users.

use std::net::IpAddr;

use http::Uri;
use ring::digest::{SHA256, digest};
use telegraft_proto::{
    Selector,
    v1::{SignInProvider, SignInRules},
};

use crate::hex;

/// The URL to which a module posts a user's id, to end that user's logins. No server can have this name (RFC 6761).
pub const END_URL: &str = "https://sign-in.telegraft.invalid/end";
/// The issuer that stands for GitHub, which has no OpenID Connect for its users.
pub const GITHUB: &str = "https://github.com";
/// What the issuers of Entra's tenants begin with.
pub const ENTRA: &str = "https://login.microsoftonline.com/";
/// Maximum life of a login, in days.
pub const DAYS_MAX: u32 = 90;
/// A day, in microseconds.
pub const DAY_US: u64 = 86_400_000_000;

/// Maximum number of providers, grants, claims, scopes and parameters.
pub(crate) const LIST_MAX: usize = 16;
/// Maximum length of a provider's name, and of its other texts, in bytes.
const NAME_BYTES_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 255;
/// What a user's id begins with, and the number of bytes that follow in hexadecimal.
const ID_PREFIX: &str = "sign-in/";
const ID_BYTES: usize = 16;
const ALLOW_RULE: &str =
    "`allow` must list who may sign in: \"ada@example.com\", \"*@example.com\", or \"*\" for anyone";
/// The parameters of an authorization request that a project cannot set. Hosts send them, or would not understand the
/// answer.
const RESERVED_PARAMETERS: [&str; 12] = [
    "client_id",
    "client_secret",
    "code_challenge",
    "code_challenge_method",
    "nonce",
    "redirect_uri",
    "request",
    "request_uri",
    "response_mode",
    "response_type",
    "scope",
    "state",
];

/// The issuer from which the ids of a provider's users are derived. It stays the same when the provider moves.
#[must_use]
pub fn issuer_of_ids(provider: &SignInProvider) -> &str {
    if provider.former_issuer.is_empty() { &provider.issuer } else { &provider.former_issuer }
}

/// Whether a text can be a user's verified address, which is in lowercase.
#[must_use]
pub fn is_address(text: &str) -> bool {
    let is_plain = |letter: char| !letter.is_ascii_uppercase() && !letter.is_whitespace() && !letter.is_control();
    let is_part = |part: &str| !part.is_empty() && !part.contains(['*', '@']) && part.chars().all(is_plain);
    text.len() <= TEXT_BYTES_MAX && text.split_once('@').is_some_and(|(user, domain)| is_part(user) && is_part(domain))
}

/// The id of an issuer's user. It does not depend on the provider's name, which a project may later give to another
/// issuer.
#[must_use]
pub fn user_id(issuer: &str, subject: &str) -> String {
    format!("{ID_PREFIX}{}", hex(&digest(&SHA256, format!("{issuer}\n{subject}").as_bytes()).as_ref()[..ID_BYTES]))
}

/// Whether a principal has the form of a [`user_id`].
#[must_use]
pub fn is_user_id(principal: &str) -> bool {
    let digits = principal.strip_prefix(ID_PREFIX).unwrap_or_default();
    digits.len() == 2 * ID_BYTES && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The address of a test user of `telegraft dev`.
#[must_use]
pub fn address_of_test_user(name: &str) -> String {
    let domain = if name.contains('@') { "" } else { "@example.test" };
    format!("{name}{domain}").to_ascii_lowercase()
}

/// The name by which a manifest and an operator give the secret of a provider's client.
#[must_use]
pub fn secret_name(provider: &str) -> String {
    format!("sign-in-{provider}")
}

/// Whether a provider's user may sign in. `email` is verified and in lowercase, or else empty.
#[must_use]
pub fn allows(provider: &SignInProvider, email: &str) -> bool {
    has_address(&provider.allow, email)
}

/// Whether one of these addresses and patterns matches a verified address.
pub(crate) fn has_address(patterns: &[String], email: &str) -> bool {
    patterns.iter().any(|entry| match entry.strip_prefix('*') {
        Some(suffix) => email.ends_with(suffix),
        None => entry == email,
    })
}

/// Whether a grant reaches only these machines.
#[must_use]
pub fn is_within(grant: &str, machines: &[String]) -> bool {
    grant.split_once('@').is_some_and(|(_, granted)| machines.iter().any(|own| Selector(own).covers(granted)))
}

/// Checks the rules, apart from their groups, and the form and the reach of their grants.
///
/// # Errors
///
/// Says what is wrong.
pub fn check(SignInRules { providers, grants, claims, days, .. }: &SignInRules) -> Result<(), String> {
    if [providers.len(), grants.len(), claims.len()].into_iter().any(|count| count > LIST_MAX) {
        return Err(format!("sign-in has at most {LIST_MAX} providers, {LIST_MAX} grants and {LIST_MAX} claims"));
    }
    if grants.is_empty() {
        return Err("sign-in needs `grants`: what its users may call, such as [\"write@team/*\"]".to_owned());
    }
    if !(1..=DAYS_MAX).contains(days) {
        return Err(format!("a login lasts 1 to {DAYS_MAX} `days`"));
    }
    if !providers.is_sorted_by(|one, next| one.name < next.name) {
        return Err("the providers of sign-in must have different names, and be sorted by them".to_owned());
    }
    providers.iter().try_for_each(check_provider)?;
    check_former_issuers(providers)
}

/// Refuses a `former_issuer` that was copied to another provider, whose users would get the ids of strangers.
fn check_former_issuers(providers: &[SignInProvider]) -> Result<(), String> {
    for moved in providers.iter().filter(|provider| !provider.former_issuer.is_empty()) {
        let is_copy =
            |other: &&SignInProvider| other.former_issuer == moved.former_issuer && other.issuer != moved.issuer;
        if let Some(other) = providers.iter().find(is_copy) {
            return Err(format!(
                "the providers {} and {} have the same `former_issuer`, so different users could get the same id: \
                 keep it only with the one that has moved",
                moved.name, other.name
            ));
        }
    }
    Ok(())
}

/// Checks one provider.
///
/// # Errors
///
/// Says what is wrong.
pub fn check_provider(provider: &SignInProvider) -> Result<(), String> {
    let SignInProvider { name, issuer, client_id, secret_machines, allow, scopes, former_issuer, base_scopes, .. } =
        provider;
    let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
    if !is_plain || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Err(format!("a provider's name has 1 to {NAME_BYTES_MAX} lowercase letters, digits, '-' or '_'"));
    }
    let tenant = issuer.strip_prefix(ENTRA).and_then(|path| path.split('/').next());
    if let Some(entry) = allow.iter().find(|one| !is_pattern(one)) {
        return Err(format!("the provider {name}: {entry:.100?} is no address or pattern. {ALLOW_RULE}"));
    }
    let why = if !is_issuer(issuer) {
        "`issuer` must be an https URL without a password or a query (http only on loopback)"
    } else if matches!(tenant, Some("common" | "organizations" | "consumers")) {
        "`issuer` must have the id of one tenant: https://login.microsoftonline.com/TENANT_ID/v2.0"
    } else if issuer.starts_with("https://github.com/") || (issuer == GITHUB && secret_machines.is_empty()) {
        "GitHub needs issuer = \"https://github.com\", and `secret_variable`"
    } else if !is_word(client_id) {
        "`client_id` must be the id that the provider has given the application"
    } else if allow.is_empty() {
        ALLOW_RULE
    } else if !is_word_list(scopes) {
        "`scopes` must be a short list of single words"
    } else if !is_word_list(base_scopes) {
        "`base_scopes` must be a short list of single words"
    } else if issuer != GITHUB && !base_scopes.is_empty() && base_scopes.iter().all(|scope| scope != "openid") {
        "`base_scopes` must have \"openid\", without which the provider does not say who has signed in"
    } else if !former_issuer.is_empty() && (!is_issuer(former_issuer) || issuer == GITHUB || former_issuer == GITHUB) {
        "`former_issuer` must be the URL that `issuer` had before the provider moved. GitHub has none"
    } else {
        return check_parameters(&provider.parameters).map_err(|why| format!("the provider {name}: {why}"));
    };
    Err(format!("the provider {name}: {why}"))
}

fn check_parameters(parameters: &[String]) -> Result<(), String> {
    if parameters.len() > LIST_MAX {
        return Err(format!("it has at most {LIST_MAX} `parameters`"));
    }
    for parameter in parameters {
        let (name, value) = parameter.split_once('=').unwrap_or_default();
        if !is_word(name) || value.len() > TEXT_BYTES_MAX {
            return Err(format!("each of `parameters` has a name, and a value of at most {TEXT_BYTES_MAX} bytes"));
        }
        if RESERVED_PARAMETERS.contains(&name) {
            return Err(format!("`parameters` cannot have {name}, which hosts decide themselves"));
        }
        if name == "prompt" && value.split(' ').any(|word| word == "none") {
            return Err("with the `prompt` none, no user could enter a password or choose an account".to_owned());
        }
    }
    Ok(())
}

fn is_word_list(words: &[String]) -> bool {
    words.len() <= LIST_MAX && words.iter().all(|word| is_word(word))
}

pub(crate) fn is_word(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_issuer(text: &str) -> bool {
    let Ok(url) = text.parse::<Uri>() else { return false };
    let host = url.host().unwrap_or_default();
    let is_loopback = host.trim_matches(['[', ']']).parse().map_or(host == "localhost", |ip: IpAddr| ip.is_loopback());
    let is_protected = text.starts_with("https://") || (text.starts_with("http://") && is_loopback);
    is_protected && is_word(text) && !host.is_empty() && !text.contains(['?', '#', '@', '*'])
}

/// Whether an entry of `allow` is `*`, `*@DOMAIN` or an address, in lowercase.
pub(crate) fn is_pattern(text: &str) -> bool {
    let is_part = |part: &str| is_word(part) && !part.contains(['*', '@']) && part == part.to_ascii_lowercase();
    text == "*" || text.split_once('@').is_some_and(|(user, domain)| (user == "*" || is_part(user)) && is_part(domain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_lets_in_only_its_own_addresses() {
        let provider = SignInProvider { allow: vec!["*@a.test".into(), "ada@b.test".into()], ..Default::default() };
        assert!(allows(&provider, "bob@a.test") && allows(&provider, "ada@b.test"));
        for other in ["", "bob@b.test", "nada@b.test", "bob@spa.test", "bob@x.a.test", "bob@a.test.example"] {
            assert!(!allows(&provider, other), "{other}");
        }
        assert!(allows(&SignInProvider { allow: vec!["*".into()], ..provider }, ""));
    }

    #[test]
    fn an_address_is_no_pattern_and_no_id() {
        assert!(is_address("ada@a.test") && is_address("zoë@a.test"));
        for other in ["", "*", "*@a.test", "ada", "ada@", "a@b@c", "Ada@a.test", "a b@a.test", "sign-in/00"] {
            assert!(!is_address(other), "{other}");
        }
    }

    #[test]
    fn two_issuers_cannot_have_moved_from_the_same_one() {
        let moved = |name: &str, issuer: &str| SignInProvider {
            name: name.into(),
            issuer: issuer.into(),
            former_issuer: "https://old.test".into(),
            client_id: name.into(),
            allow: vec!["*".into()],
            ..SignInProvider::default()
        };
        let with_guests_of = |issuer: &str| SignInRules {
            providers: vec![moved("guests", issuer), moved("work", "https://a.test")],
            grants: vec!["read@a".into()],
            days: 1,
            ..SignInRules::default()
        };
        assert_eq!(check(&with_guests_of("https://a.test")), Ok(()));
        assert!(check(&with_guests_of("https://b.test")).unwrap_err().contains("the same `former_issuer`"));
    }

    #[test]
    fn an_id_never_changes_and_belongs_to_one_issuer() {
        let id = user_id("https://a.test", "ada");
        assert_eq!(id, "sign-in/99cf068bd7ca738c692dd048e040067f");
        assert!(is_user_id(&id) && !is_user_id("sign-in/ada"));
        assert_ne!(id, user_id("https://a.testa", "da"));
    }
}
