//! The patterns with which operators name servers: `SCHEME://HOST[:PORT]`, where the host may be `*.DOMAIN` or `*`, and
//! the port `*`. The directory has them in their normal form, in which hosts and ports are written as in a parsed URL.

use std::net::IpAddr;

use reqwest::Url;
use telegraft_ports::truncate_text;

use crate::addresses::{LOOPBACK, Network};

/// Maximum length of a pattern, in bytes: a scheme, a name of the DNS, and a port.
const PATTERN_BYTES_MAX: usize = 300;
/// Stands for `*` while a pattern is parsed as a URL.
const ANY_HOST: &str = "any";

/// A pattern in its normal form, in parts.
#[derive(Clone, Copy)]
pub struct Pattern<'a> {
    scheme: &'a str,
    host: &'a str,
    /// `None` for the scheme's own port.
    port: Option<&'a str>,
}

impl<'a> Pattern<'a> {
    /// Splits a pattern, without checking it.
    pub fn split(text: &'a str) -> Self {
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        // The colons of an IPv6 address such as `[::1]` do not begin a port.
        match rest.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((host, port)) => Self { scheme, host, port: Some(port) },
            None => Self { scheme, host: rest, port: None },
        }
    }

    /// Whether a URL is that of one of these servers.
    pub fn matches(self, url: &Url) -> bool {
        let is_host = match self.host.strip_prefix('*') {
            Some("") => true,
            Some(domain) => url.domain().is_some_and(|name| name.ends_with(domain)),
            None => url.host_str() == Some(self.host),
        };
        let is_port = self.port == Some("*") || self.port.and_then(|port| port.parse().ok()) == url.port();
        self.scheme == url.scheme() && is_host && is_port
    }

    /// Whether it matches every host.
    pub fn is_any_host(self) -> bool {
        self.host == "*"
    }

    /// The addresses that the pattern itself names.
    pub fn networks(self) -> Vec<Network> {
        if is_localhost(self.host) {
            LOOPBACK.to_vec()
        } else {
            literal_address(self.host).map(Network::from).into_iter().collect()
        }
    }
}

/// The IP address that a URL's host spells out, such as `10.0.0.1` or `[::1]`. `None` for a name.
pub fn literal_address(host: &str) -> Option<IpAddr> {
    host.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

/// Whether a name always stands for this computer (RFC 6761, 6.3).
pub fn is_localhost(name: &str) -> bool {
    name == "localhost" || name.ends_with(".localhost")
}

/// Whether a URL names this computer, whatever a name server says.
pub fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    is_localhost(host) || literal_address(host).is_some_and(|address| address.to_canonical().is_loopback())
}

/// The normal form of a pattern that an operator has written.
///
/// # Errors
///
/// Says what a pattern looks like.
pub fn normalize(text: &str) -> Result<String, String> {
    try_normalize(text).ok_or_else(|| {
        // A URL's user and query may be secret.
        let shown = if text.contains(['@', '?']) { "this".to_owned() } else { format!("{:?}", truncate_text(text, PATTERN_BYTES_MAX)) };
        format!(
            "{shown} is not a destination: write https://HOST, http://HOST:PORT, https://*.DOMAIN or http://HOST:*, without a \
             user, path or query"
        )
    })
}

/// The normal form of a pattern, or `None` if the text is not a pattern. The URL parser normalizes the host and the
/// port, so the wildcards are taken out first, and put back afterwards.
fn try_normalize(text: &str) -> Option<String> {
    let text = text.strip_suffix('/').unwrap_or(text);
    let (text, any_port) = text.strip_suffix(":*").map_or((text, ""), |rest| (rest, ":*"));
    let (scheme, rest) = text.split_once("://")?;
    let is_forbidden = |letter: char| letter.is_whitespace() || letter.is_control() || "/\\@?#".contains(letter);
    let has_two_ports = !any_port.is_empty() && Pattern::split(text).port.is_some();
    if rest.contains(is_forbidden) || has_two_ports {
        return None;
    }
    let (star, stand_in, rest) = match rest.strip_prefix('*') {
        Some(rest) if rest.is_empty() || rest.starts_with(['.', ':']) => ("*", ANY_HOST, rest),
        _ => ("", "", rest),
    };
    let url = Url::parse(&format!("{scheme}://{stand_in}{rest}")).ok()?;
    let host = url.host_str()?.strip_prefix(stand_in)?;
    let is_plain = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.[:]".contains(&byte));
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    let normal = format!("{}://{star}{host}{port}{any_port}", url.scheme());
    (matches!(url.scheme(), "http" | "https") && is_plain && host != "." && normal.len() <= PATTERN_BYTES_MAX)
        .then_some(normal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_has_one_normal_form() {
        for (written, expected) in [
            ("HTTPS://Pay.Example:443/", "https://pay.example"),
            ("https://*.bücher.example:8443", "https://*.xn--bcher-kva.example:8443"),
            ("http://0x7f.1:*", "http://127.0.0.1:*"),
            ("http://[0::1]", "http://[::1]"),
            ("https://*", "https://*"),
            ("https://*:*", "https://*:*"),
        ] {
            assert_eq!(normalize(written).as_deref(), Ok(expected));
        }
        let wrong = "pay.example ftp://a https:// https://a/v1 https://u:pw@a https://a?x https://a* https://*a https://a.*.b \
                     https://a:80:* https://a:70000 https://*. https://*.0.0.1 https://a,b";
        for text in wrong.split(' ') {
            assert!(normalize(text).is_err_and(|why| !why.contains("pw")), "{text}");
        }
    }

    #[test]
    fn a_pattern_matches_by_scheme_host_and_port() {
        for (pattern, matching, others) in [
            (
                "https://pay.example",
                "https://PAY.example:443/v1?x https://pay.example#@other.example",
                "http://pay.example https://pay.example:444 https://pay.example.net https://pay.example@other.example \
                 https://other.example\\@pay.example https://a.pay.example",
            ),
            (
                "https://*.pay.example",
                "https://a.pay.example https://a.b.pay.example",
                "https://pay.example https://repay.example",
            ),
            ("http://127.0.0.1:*", "http://127.0.0.1 http://2130706433:9", "http://127.0.0.2 https://127.0.0.1"),
            ("http://[::1]:81", "http://[0::1]:81", "http://[::1]"),
            ("http://[::1]", "http://[::1]:80", "http://[::1]:81"),
        ] {
            let matches = |url: &str| Pattern::split(pattern).matches(&url.parse().unwrap());
            assert!(matching.split(' ').all(matches) && !others.split(' ').any(matches), "{pattern}");
        }
    }
}
