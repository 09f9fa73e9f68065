//! The settings that say which web pages may call a host, and their rules.

use http::uri::Authority;
use serde::Serialize;
use telegraft_ports::network::Network;

/// The message in a host's log about a page that it has refused. `telegraft dev` looks for it.
pub const REFUSED_ORIGIN: &str = "a web page was refused: if you trust it, add its origin to web.allowed_origins";

/// Which web pages may call this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct WebSettings {
    /// Origins of the pages that may call, such as `https://app.example.com`.
    pub allowed_origins: Vec<String>,
    /// DNS names under which GET requests reach this host, in addition to those in the other settings.
    pub allowed_names: Vec<String>,
    /// Networks of the proxies whose `x-forwarded-for` names the client of a route, or a visitor.
    pub trusted_proxies: Vec<String>,
}

impl WebSettings {
    /// Stands for every origin, or for every name.
    pub const ANY: &'static str = "*";

    /// The key and the explanation of each value that no request could match.
    pub(super) fn mistakes(&self) -> Vec<(&'static str, String)> {
        let origins = self.allowed_origins.iter().filter(|one| *one != Self::ANY && !is_origin(one)).map(|one| {
            let message = format!(
                "{one:?} is not an origin as browsers send it: write a scheme and a whole name, with a port unless it is the \
                 scheme's default, and no path, for example https://app.example.com or http://localhost:5173"
            );
            ("web.allowed_origins", message)
        });
        let is_name = |one: &str| parse_address(one).is_some_and(|address| address.host() == one);
        let names = self.allowed_names.iter().filter(|one| *one != Self::ANY && !is_name(one)).map(|one| {
            ("web.allowed_names", format!("{one:?} is not a whole name without a port, such as db.example.com"))
        });
        let proxies = self.trusted_proxies.iter().filter_map(|one| {
            one.parse::<Network>().err().map(|why| ("web.trusted_proxies", format!("{one:?} is invalid: {why}")))
        });
        origins.chain(names).chain(proxies).collect()
    }
}

/// Parses `name` or `name:port`.
fn parse_address(text: &str) -> Option<Authority> {
    if text.contains(['*', '@']) {
        return None;
    }
    let address: Authority = text.parse().ok()?;
    (!address.host().is_empty() && (address.host() == text || address.port().is_some())).then_some(address)
}

/// Whether `text` is an origin as browsers send it: a scheme and a name, with a port only if it is not the default.
fn is_origin(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else { return false };
    let is_default = |port| matches!((scheme, port), ("http", Some(80)) | ("https", Some(443)));
    !scheme.is_empty() && parse_address(rest).is_some_and(|address| !is_default(address.port_u16()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(origin: &str, name: &str) -> usize {
        WebSettings { allowed_origins: vec![origin.into()], allowed_names: vec![name.into()], ..WebSettings::default() }
            .mistakes()
            .len()
    }

    #[test]
    fn values_that_no_request_could_match_are_mistakes() {
        for origin in
            ["*", "https://app.example.com", "http://localhost:5173", "http://[::1]:3000", "tauri://localhost"]
        {
            assert_eq!(count(origin, "db.example.com"), 0, "{origin}");
        }
        for origin in ["", "null", "a.example", "https://a.example/", "https://a.example:443", "https://*.example"] {
            assert_eq!(count(origin, "*"), 1, "{origin}");
        }
        for name in ["", "db.example.com:7400", "http://db.example.com", "*.example.com"] {
            assert_eq!(count("*", name), 1, "{name}");
        }
    }
}
