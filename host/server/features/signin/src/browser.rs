//! What a browser sends and gets. No other site may use a login's cookie, set one, or have a user redirected to itself.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header, request::Parts, uri::Authority};
use serde_json::Value;
use telegraft_server_access::credentials::own_authorization;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_outside::{
    client::Url,
    destinations::{is_localhost, is_loopback},
};

/// The name of a login's cookie, after the prefix of all.
pub(crate) const LOGIN_COOKIE: &str = "login";
/// The name of the cookie which says that this browser's user was refused or has signed out, and has not signed in
/// since.
pub(crate) const CHOICE_COOKIE: &str = "choose-account";
/// Maximum length of the path to which a user returns, in bytes. It must fit into a cookie.
const PATH_BYTES_MAX: usize = 1024;

fn header_text<'h>(head: &'h Parts, name: &str) -> Option<&'h str> {
    head.headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// The name and the port that a request was sent to.
fn request_authority(head: &Parts) -> &str {
    head.uri.authority().map(Authority::as_str).or(header_text(head, "host")).unwrap_or_default()
}

fn domain(head: &Parts) -> &str {
    request_authority(head).split(':').next().unwrap_or_default()
}

/// The prefix of the cookies' names, and their last attribute. `__Host-` keeps neighboring domains from setting them,
/// and needs TLS.
fn cookie_protection(head: &Parts) -> (&'static str, &'static str) {
    if is_localhost(domain(head)) { ("telegraft-", "") } else { ("__Host-telegraft-", "; Secure") }
}

/// The names and values of our cookies, the oldest first. Other cookies may have any bytes.
pub(crate) fn cookies(head: &Parts) -> impl DoubleEndedIterator<Item = (&str, &str)> {
    let lines = head.headers.get_all(header::COOKIE).into_iter();
    let prefix = cookie_protection(head).0;
    let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(move |pair| str::from_utf8(pair.trim_ascii()).ok()?.strip_prefix(prefix)?.split_once('='))
}

pub(crate) fn cookie<'h>(head: &'h Parts, name: &str) -> Option<&'h str> {
    cookies(head).find_map(|(known, value)| (known == name).then_some(value))
}

/// Sets a cookie for so many seconds. 0 removes it.
pub(crate) fn set_cookie(response: &mut Response<Bytes>, head: &Parts, name: &str, value: &str, life_s: u64) {
    let (prefix, secure) = cookie_protection(head);
    // With `Strict`, the provider's redirect would come without the flow's cookie.
    let line = format!("{prefix}{name}={value}; Path=/; Max-Age={life_s}; HttpOnly; SameSite=Lax{secure}");
    if let Ok(mut line) = HeaderValue::try_from(line) {
        line.set_sensitive(true);
        response.headers_mut().append(header::SET_COOKIE, line);
    }
}

/// A parameter of the query. One that is there twice counts as empty.
pub fn parameter(head: &Parts, name: &str) -> Option<String> {
    let all = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    all.filter(|(known, _)| known == name).map(|(_, value)| value.into_owned()).reduce(|_, _| String::new())
}

/// Whether the project's own page has made a request. A proxy may drop the port from `Host`, so the browser's word
/// comes first.
fn is_same_origin(head: &Parts) -> bool {
    match header_text(head, "sec-fetch-site") {
        Some(site) => site == "same-origin",
        None => {
            header_text(head, "origin").and_then(|origin| origin.split_once("://")).is_some_and(|(scheme, address)| {
                address == request_authority(head) && (scheme == "https" || is_localhost(domain(head)))
            })
        }
    }
}

/// The origin of a request, if that is the project's own page.
pub fn own_origin(head: &Parts) -> Result<String, Refusal> {
    let origin = header_text(head, "origin").and_then(|origin| Url::parse(origin).ok()).filter(|url| {
        let is_local = is_localhost(domain(head)) && is_loopback(url);
        is_same_origin(head) && (is_local || (url.scheme() == "https" && url.host_str() == Some(domain(head))))
    });
    let rule = "sign-in works only from the project's own page, and needs https unless its domain ends with .localhost";
    origin.map(|url| url.origin().ascii_serialization()).ok_or_else(|| Refusal::new(Cause::Denied, rule))
}

/// The token in the cookie of a request for a route, if it comes from the project's own page and has no other
/// credentials.
pub fn login_for_route(head: &Parts) -> Option<&str> {
    if is_same_origin(head) && own_authorization(&head.headers).is_none() { cookie(head, LOGIN_COOKIE) } else { None }
}

/// Keeps caches from giving a response to another user. They do that by themselves only for `Authorization` (RFC 9111,
/// 3.5).
pub fn mark_private(mut response: Response<Bytes>) -> Response<Bytes> {
    response.headers_mut().append(header::CACHE_CONTROL, HeaderValue::from_static("private"));
    response.headers_mut().append(header::VARY, HeaderValue::from_static("cookie"));
    response
}

/// The path to which a user returns (RFC 9700, 4.11.1). A long one becomes `/`, so that it keeps nobody from signing
/// in.
pub fn return_path(requested: &str) -> Result<String, Refusal> {
    // Browsers take a backslash for a slash, and skip tabs and line breaks.
    let path = requested.replace('\\', "%5C").replace('"', "%22");
    if !path.starts_with('/') || path.starts_with("//") || !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Refusal::bad_call("`return_to` must be a percent-encoded path of this site, such as /teams?tab=1"));
    }
    Ok(if path.len() > PATH_BYTES_MAX { "/".to_owned() } else { path })
}

/// A response with the headers that all answers of sign-in need: browsers must not cache or frame it, run scripts in
/// it, or pass its URL on as a referrer.
fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(body));
    *response.status_mut() = status;
    for (name, value) in [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // The URL may have a code (RFC 9700, 4.2.4).
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

pub(crate) fn json(body: &Value) -> Response<Bytes> {
    response(StatusCode::OK, "application/json", body.to_string())
}

/// Sends the browser to a [`return_path`].
pub(crate) fn redirect(path: &str) -> Response<Bytes> {
    let mut response = response(StatusCode::SEE_OTHER, "text/plain", String::new());
    response.headers_mut().extend(HeaderValue::from_bytes(path.as_bytes()).map(|path| (header::LOCATION, path)));
    response
}

/// Shows why a sign-in has failed. A redirect would loop with a page that signs in by itself.
pub fn refusal_page(status: StatusCode, why: &str, back: &str) -> Response<Bytes> {
    let [why, back] = [why, back].map(|text| text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;"));
    let page = format!(
        r#"<!doctype html><html lang="en"><meta name="viewport" content="width=device-width"><title>Sign-in</title>
<style>:root {{ color-scheme: light dark; font: 1rem/1.5 system-ui }} main {{ max-width: 32rem; margin: 20vh auto }}</style>
<main><h1>You are not signed in</h1><p>Reason: {why}</p><p><a href="{back}">Back to the application</a></p></main></html>"#
    );
    response(status, "text/html; charset=utf-8", page)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(headers: &[(&str, &str)]) -> Parts {
        let set = headers.iter().filter(|(_, value)| !value.is_empty());
        let request =
            set.fold(http::Request::builder(), |request, (name, value)| request.header(*name, value.as_bytes()));
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn only_the_projects_own_page_counts() {
        for (host, origin, site, counts) in [
            ("a.test", "https://a.test", "", true),
            ("a.test", "https://a.test:8443", "same-origin", true),
            ("a.localhost:7400", "http://localhost:5173", "same-origin", true),
            ("a.test", "https://a.test:8443", "", false),
            ("a.test", "https://a.test:8443", "same-site", false),
            ("a.test", "http://a.test", "", false),
            ("a.test", "https://b.test", "same-origin", false),
            ("a.test", "null", "", false),
            ("a.test", "", "", false),
        ] {
            let found = own_origin(&head(&[("host", host), ("origin", origin), ("sec-fetch-site", site)]));
            assert_eq!(found.ok().as_deref(), counts.then_some(origin), "{origin} {site}");
        }
    }

    #[test]
    fn the_cookies_of_neighbors_neither_count_nor_hide_ours() {
        let lines = ["telegraft-login=1; \u{2000}__Host-telegraft-login=2", "é; __Host-telegraft-login=3"];
        assert_eq!(
            cookie(&head(&[("host", "a.test"), ("cookie", lines[0]), ("cookie", lines[1])]), LOGIN_COOKIE),
            Some("3")
        );
    }

    #[test]
    fn a_user_returns_only_to_this_site() {
        for other in ["", "https://b.test", "//b.test", "/\t/b.test", "\\/b.test", "javascript:1", "/a\r\nb: c"] {
            assert!(return_path(other).is_err(), "{other}");
        }
        assert_eq!(return_path("/\\b.test?a#b").unwrap(), "/%5Cb.test?a#b");
        assert_eq!(return_path(&"/a".repeat(PATH_BYTES_MAX)).unwrap(), "/");
    }
}
