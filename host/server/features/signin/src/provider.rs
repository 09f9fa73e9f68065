//! A provider's endpoints (OpenID Connect Discovery 1.0), and what Google, Entra and GitHub do differently. No I/O.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_config::settings::UrlProtection;
use telegraft_proto::v1::SignInProvider;
use telegraft_server_outside::client::Url;
use telegraft_site::sign_in::{ENTRA, GITHUB};

use crate::flow::Flow;

pub(crate) const GOOGLE: &str = "https://accounts.google.com";
const GITHUB_USER: &str = "https://api.github.com/user";
/// The `prompt` that lists a user's accounts. Many providers ignore or refuse it.
const SELECT_ACCOUNT: &str = "select_account";
/// The `prompt` that asks for a name and a password again. All providers must know it (OpenID Connect Core, 15.1).
const LOGIN: &str = "login";

/// How a provider is asked.
pub struct Endpoints {
    authorization: Url,
    pub(crate) token: Url,
    /// `None` for GitHub, which has no ID tokens.
    pub(crate) keys: Option<Url>,
    /// The UserInfo endpoint, or GitHub's profile.
    pub(crate) user: Option<Url>,
    /// Whether the client's secret goes into the body, and not into `Authorization`.
    pub(crate) posts_secret: bool,
    /// The parameter `iss` of its answers (RFC 9207).
    iss: String,
    /// Whether it has announced that all its answers have that parameter.
    always_sends_iss: bool,
    /// Whether it has announced that it knows [`SELECT_ACCOUNT`].
    lists_accounts: bool,
}

/// Whether a provider is known to take the secret in the body, and to let a user choose among accounts.
fn is_known_provider(issuer: &str) -> bool {
    issuer == GOOGLE || issuer == GITHUB || issuer.starts_with(ENTRA)
}

/// The parameter `scope` of an authorization request.
fn requested_scopes(provider: &SignInProvider) -> String {
    let usual: &[&str] = if provider.issuer == GITHUB { &["user:email"] } else { &["openid", "email", "profile"] };
    let mut scopes = if provider.base_scopes.is_empty() { usual.to_vec() } else { Vec::new() };
    scopes.extend(provider.base_scopes.iter().chain(&provider.scopes).map(String::as_str));
    scopes.join(" ")
}

impl Endpoints {
    /// GitHub's fixed endpoints. GitHub offers plain OAuth, not OpenID Connect, so it has no keys for ID tokens, and
    /// the user is fetched from its API instead.
    pub(crate) fn of_github() -> Result<Self> {
        let oauth = format!("{GITHUB}/login/oauth");
        Ok(Self {
            authorization: Url::parse(&format!("{oauth}/authorize"))?,
            token: Url::parse(&format!("{oauth}/access_token"))?,
            keys: None,
            user: Some(Url::parse(GITHUB_USER)?),
            posts_secret: true,
            iss: oauth,
            always_sends_iss: false,
            lists_accounts: true,
        })
    }

    /// Reads the OpenID configuration of an issuer.
    pub fn from_configuration(issuer: &str, configuration: &Value) -> Result<Self> {
        let claimed_issuer = configuration["issuer"].as_str().unwrap_or_default();
        ensure!(
            claimed_issuer == issuer,
            "its `issuer` is \"{claimed_issuer:.200}\", which must be exactly that of the project's file"
        );
        let url = |name: &str| {
            let url = configuration[name].as_str().and_then(|text| Url::parse(text).ok()).filter(|url| {
                UrlProtection::from_url(url.as_str()).is_some_and(|route| {
                    route == UrlProtection::Https || Some(route) == UrlProtection::from_url(issuer)
                })
            });
            url.with_context(|| format!("its `{name}` must be an https URL without a password"))
        };
        let methods = configuration["token_endpoint_auth_methods_supported"].as_array();
        let prompts = configuration["prompt_values_supported"].as_array();
        let always_sends_iss =
            configuration["authorization_response_iss_parameter_supported"].as_bool().unwrap_or(false);
        Ok(Self {
            authorization: url("authorization_endpoint")?,
            token: url("token_endpoint")?,
            keys: Some(url("jwks_uri")?),
            user: url("userinfo_endpoint").ok(),
            posts_secret: is_known_provider(issuer)
                || methods.is_some_and(|all| !all.contains(&Value::from("client_secret_basic"))),
            iss: issuer.to_owned(),
            always_sends_iss,
            lists_accounts: prompts.is_some_and(|all| all.contains(&Value::from(SELECT_ACCOUNT))),
        })
    }

    /// Where the browser goes to sign in. With `offers_choice`, the provider must not just send its session's account.
    pub(crate) fn authorization_url(&self, provider: &SignInProvider, flow: &Flow, offers_choice: bool) -> Url {
        let mut url = self.authorization.clone();
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &provider.client_id)
            .append_pair("redirect_uri", &flow.redirect_uri())
            .append_pair("scope", &requested_scopes(provider))
            .append_pair("state", &flow.state)
            .append_pair("nonce", &flow.nonce)
            .append_pair("code_challenge", &flow.challenge())
            .append_pair("code_challenge_method", "S256");
        let mut prompts = Vec::new();
        for (name, value) in provider.parameters.iter().filter_map(|parameter| parameter.split_once('=')) {
            if name == "prompt" {
                prompts.extend(value.split_whitespace());
            } else {
                url.query_pairs_mut().append_pair(name, value);
            }
        }
        let is_known = is_known_provider(&provider.issuer);
        let needs_choice = offers_choice || (is_known && prompts.is_empty());
        if needs_choice && !prompts.contains(&SELECT_ACCOUNT) && !prompts.contains(&LOGIN) {
            // Entra takes only one value, so the choice replaces the project's `prompt`.
            prompts = vec![if is_known || self.lists_accounts { SELECT_ACCOUNT } else { LOGIN }];
        }
        if !prompts.is_empty() {
            url.query_pairs_mut().append_pair("prompt", &prompts.join(" "));
        }
        url
    }

    /// Whether an answer with this parameter `iss` may be the provider's.
    pub(crate) fn may_answer(&self, iss: Option<&str>) -> bool {
        match iss {
            Some(iss) => iss == self.iss,
            None => !self.always_sends_iss,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(name: &str, value: Value) -> Result<Endpoints> {
        let url = "https://a.test/x";
        let mut all = json!({"issuer": url, "authorization_endpoint": url, "token_endpoint": url, "jwks_uri": url});
        all[name] = value;
        Endpoints::from_configuration(url, &all)
    }

    #[test]
    fn a_configuration_needs_its_issuer_and_tls() {
        assert!(with("issuer", json!("https://a.test/x/")).is_err());
        assert!(with("authorization_endpoint", json!("javascript:1")).is_err());
        assert!(with("token_endpoint", json!("http://localhost/")).is_err());
        let posts = |methods| with("token_endpoint_auth_methods_supported", methods).unwrap().posts_secret;
        assert_eq!([Value::Null, json!(["client_secret_post"])].map(posts), [false, true]);
    }

    #[test]
    fn a_choice_of_accounts_is_asked_for_in_a_way_that_the_provider_knows() {
        for (issuer, supported, own_prompt, offers_choice, expected) in [
            ("https://a.test", "login", "", false, None),
            ("https://a.test", "login", "", true, Some("login")),
            ("https://a.test", "select_account", "", true, Some("select_account")),
            ("https://a.test", "login", "consent", false, Some("consent")),
            ("https://a.test", "login", "consent", true, Some("login")),
            ("https://a.test", "select_account", "login consent", true, Some("login consent")),
            (GOOGLE, "login", "", false, Some("select_account")),
        ] {
            let parameters = vec![format!("prompt={own_prompt}")];
            let provider = SignInProvider { issuer: issuer.into(), parameters, ..SignInProvider::default() };
            let flow = Flow::new(&provider, "https://app.test".into(), "/".into());
            let endpoints = with("prompt_values_supported", json!([supported])).unwrap();
            let url = endpoints.authorization_url(&provider, &flow, offers_choice);
            let prompt = url.query_pairs().find(|(name, _)| name == "prompt").map(|(_, value)| value.into_owned());
            assert_eq!(prompt.as_deref(), expected, "{url}");
        }
    }

    #[test]
    fn an_answer_names_its_issuer_if_that_was_promised() {
        let strict = with("authorization_response_iss_parameter_supported", json!(true)).unwrap();
        let answers = [None, Some("https://a.test/x"), Some("https://github.com/login/oauth")];
        assert_eq!(answers.map(|iss| strict.may_answer(iss)), [false, true, false]);
        assert_eq!(answers.map(|iss| Endpoints::of_github().unwrap().may_answer(iss)), [true, false, true]);
    }
}
