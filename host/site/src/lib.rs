//! What a project serves over HTTP (docs/modules/routes.md), without any I/O. Hosts and `telegraft deploy` share these
//! rules.
//!
//! | module | owns |
//! |---|---|
//! | [`path`] | the patterns of paths |
//! | [`route`] | which routes are valid, which one a request has, and what its module sees and may answer |
//! | `id` | a request's id in its body, and digests |
//! | `attempts` | a request's content without the fields that count its attempts |
//! | [`delivery`] | what tells a repetition from a different request |
//! | [`signature`] | the signatures of webhooks |
//! | [`page`] | static files, and which one a request gets |
//! | `page_file` | a file's content type, ranges and compression |
//! | [`page_headers`] | a project's own headers for its files |
//! | [`sign_in`] | who may sign in, and the ids of such users |
//! | [`groups`] | which users have further grants |
//! | [`visitors`] | which methods are open to callers without credentials |
//! | [`files`] | what is taken from an upload, and how it is served |
//! | [`credentials`] | under which names a project has the bucket's key and its clients' secrets |
//! | [`closing`] | the routes, methods and domains that no restore reopens |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod attempts;
pub mod closing;
pub mod credentials;
pub mod delivery;
pub mod files;
pub mod groups;
mod id;
pub mod page;
mod page_file;
pub mod page_headers;
#[cfg(test)]
mod page_tests;
pub mod path;
pub mod route;
pub mod sign_in;
pub mod signature;
pub mod visitors;

/// The path at which a page learns the addresses of the hosts, and its project's values.
pub const CONFIG_PATH: &str = "/telegraft.json";
/// What the paths of sign-in and files begin with, in the projects that use them.
pub const RESERVED_PATH: &str = "/_telegraft/";

/// The headers that a project cannot set. Most belong to the connection. A cookie would never be sent back to the
/// project, whose modules see none, and could reach the other projects of a domain.
const FORBIDDEN_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-connection",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Checks a name under which a project is served.
///
/// # Errors
///
/// Says what such a name looks like.
pub fn check_domain(domain: &str) -> Result<(), String> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    // The console is at every IP address, and at `localhost`.
    let is_address =
        domain.rsplit('.').next().is_some_and(|last| last.starts_with(|first: char| first.is_ascii_digit()));
    if domain.len() <= 253 && domain.split('.').all(is_label) && !is_address && domain != "localhost" {
        return Ok(());
    }
    Err(format!(
        "{domain:?} is not a DNS name of the project's own: write one in lowercase, without a scheme or a port, such as \
         app.example.com or app.localhost"
    ))
}

/// Whether a deployment has visitors or groups of users, which hosts below feature level 13 do not know.
#[must_use]
pub fn has_access_rules(deployment: &telegraft_proto::v1::Deployment) -> bool {
    deployment.visitors.is_some() || deployment.sign_in.as_ref().is_some_and(|rules| !rules.groups.is_empty())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(digits: &[u8]) -> Option<Vec<u8>> {
    let (pairs, []) = digits.as_chunks::<2>() else { return None };
    let digit = |byte: &u8| u8::try_from(char::from(*byte).to_digit(16)?).ok();
    pairs.iter().map(|[high, low]| Some(digit(high)? << 4 | digit(low)?)).collect()
}

fn is_lowercase_header_name(name: &str) -> bool {
    http::HeaderName::try_from(name).is_ok_and(|parsed| parsed.as_str() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_is_none_of_the_consoles_names() {
        for good in ["shop.localhost", "a-1.example.com", "intranet"] {
            assert_eq!(check_domain(good), Ok(()));
        }
        for bad in [
            "",
            "localhost",
            "127.0.0.1",
            "0x7f000001",
            "[::1]",
            "Shop.example",
            "a.b:80",
            "https://a.b",
            "*.a.b",
            "a.b.",
        ] {
            assert!(check_domain(bad).is_err(), "{bad}");
        }
    }
}
