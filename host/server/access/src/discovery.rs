//! The requests for an issuer's keys: its OpenID configuration (OpenID Connect Discovery 1.0, section 4), and its JWK
//! set.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header::ACCEPT};
use reqwest::Url;
use serde_json::{Map, Value};
use telegraft_config::settings::{IssuerSettings, UrlProtection};
use telegraft_ports::{input, truncate_text};
use telegraft_server_outside::{
    addresses::Reach,
    client::{Attempt, Client},
};
use tokio::task::spawn_blocking;

use crate::jwt::Keys;

/// Time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length, in bytes, of an issuer's text that a message repeats.
const TEXT_BYTES_SHOWN_MAX: usize = 200;

/// Asks one issuer.
pub struct Discovery {
    settings: IssuerSettings,
    client: Client,
}

impl Discovery {
    /// Prepares the requests to the issuer of checked settings.
    pub fn new(settings: &IssuerSettings) -> Self {
        Self { settings: settings.clone(), client: Client::default() }
    }

    /// Fetches the JWK set. Returns its text, and its keys.
    ///
    /// # Errors
    ///
    /// Fails if the issuer does not answer with a set.
    pub async fn fetch_keys(&self) -> anyhow::Result<(String, Keys)> {
        let IssuerSettings { issuer, keys_url, .. } = &self.settings;
        let url = if keys_url.is_empty() {
            let url = Url::parse(&format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/')))?;
            let configuration = self.get(&url).await.and_then(|text| keys_url_in(&text, issuer));
            configuration.with_context(|| printable_url(&url))?
        } else {
            Url::parse(keys_url)?
        };
        let text = self.get(&url).await.with_context(|| printable_url(&url))?;
        let set = spawn_blocking(move || Keys::parse_allowing_empty(&text).map(|keys| (text, keys))).await?;
        set.with_context(|| printable_url(&url))
    }

    /// Fetches a JSON document of the issuer, as text. Private addresses are allowed. Any status but 200 is an error,
    /// also a redirect.
    async fn get(&self, url: &Url) -> anyhow::Result<String> {
        let accepted = HeaderValue::from_static("application/json, application/jwk-set+json");
        let attempt = Attempt {
            method: Method::GET,
            url: url.clone(),
            headers: HeaderMap::from_iter([(ACCEPT, accepted)]),
            body: Bytes::new(),
            timeout: REQUEST_TIMEOUT,
            // An operator has chosen the issuer, which is often in a private network.
            reach: Reach::Everything,
            wants_content: true,
        };
        let response = self.client.send(attempt).await?;
        let remark = if response.status.is_redirection() { ", and redirects are not followed" } else { "" };
        ensure!(response.status == StatusCode::OK, "the server answers {}{remark}", response.status);
        Ok(input::decode(&response.body)?)
    }
}

/// The URL of the keys in the OpenID configuration of `issuer`.
fn keys_url_in(configuration: &str, issuer: &str) -> anyhow::Result<Url> {
    let configuration: Map<String, Value> =
        serde_json::from_str(configuration).ok().context("it is not a JSON object")?;
    let text = |name| configuration.get(name).and_then(Value::as_str).with_context(|| format!("it has no `{name}`"));
    // Section 4.3: otherwise one tenant of a service could pass for another.
    let claimed_issuer = text("issuer")?;
    ensure!(
        claimed_issuer == issuer,
        "its `issuer` is {:?}, which must be exactly the setting",
        truncate_text(claimed_issuer, TEXT_BYTES_SHOWN_MAX)
    );
    let url = Url::parse(text("jwks_uri")?).context("its `jwks_uri` is not a URL")?;
    let route = UrlProtection::from_url(url.as_str());
    ensure!(
        route.is_some() && (route == Some(UrlProtection::Https) || route == UrlProtection::from_url(issuer)),
        "its `jwks_uri` must be an https URL without a password"
    );
    Ok(url)
}

/// A URL without its query, which may be secret.
fn printable_url(url: &Url) -> String {
    truncate_text(&format!("{}{}", url.origin().ascii_serialization(), url.path()), TEXT_BYTES_SHOWN_MAX).to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_configuration_counts_only_with_the_same_issuer_and_protected_keys() {
        for (setting, issuer, keys, is_accepted) in [
            ("https://a.example", "https://a.example", "https://keys.example/v3/certs?p=1", true),
            ("http://127.0.0.1:1/realm", "http://127.0.0.1:1/realm", "http://localhost:2/keys", true),
            ("https://a.example", "https://a.example/", "https://a.example/keys", false),
            ("https://a.example/common/v2.0", "https://a.example/{tenantid}/v2.0", "https://a.example/keys", false),
            ("https://a.example", "https://a.example", "http://a.example/keys", false),
            ("https://a.example", "https://a.example", "http://127.0.0.1/keys", false),
            ("http://127.0.0.1", "http://127.0.0.1", "http://a.example/keys", false),
            ("https://a.example", "https://a.example", "/keys", false),
        ] {
            let url = keys_url_in(&json!({ "issuer": issuer, "jwks_uri": keys }).to_string(), setting);
            assert_eq!(url.is_ok(), is_accepted, "{issuer}, {keys}: {url:?}");
        }
    }
}
