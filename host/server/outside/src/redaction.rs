//! Removes the secrets of a request from its response, which becomes an entry of a log. Servers quote keys in their errors.

use std::borrow::Cow;

use crate::client::{Failure, Response};

/// Takes the place of a secret. No secret is shorter, so a response never grows.
pub const MARK: &str = "[secret]";

/// The secrets of one request, in the forms in which a server may repeat them: plain, in JSON, and in a URL.
#[derive(Default)]
pub struct Redaction(Vec<String>);

impl Redaction {
    /// Adds a secret.
    pub fn add(&mut self, secret: &str) {
        let in_json = secret.replace('\\', "\\\\").replace('"', "\\\"");
        let in_url = form_urlencoded::byte_serialize(secret.as_bytes()).collect();
        self.0.extend([in_json.replace('/', "\\/"), in_json, in_url, secret.to_owned()]);
        // A secret that is a part of another one must not leave the rest of that.
        self.0.sort_unstable_by(|one, other| (other.len(), other).cmp(&(one.len(), one)));
        self.0.dedup();
    }

    /// Whether the request has no secret.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the secrets from the outcome of an attempt.
    pub fn apply(&self, outcome: Result<Response, Failure>) -> Result<Response, Failure> {
        match outcome {
            Ok(response) if !self.is_empty() => {
                let headers = response
                    .headers
                    .iter()
                    .map(|(name, value)| (self.text(name).into(), self.text(value).into()))
                    .collect();
                let mut body = Vec::with_capacity(response.body.len());
                // A secret is ASCII, so it lies within one valid part.
                for part in response.body.utf8_chunks() {
                    body.extend_from_slice(self.text(part.valid()).as_bytes());
                    body.extend_from_slice(part.invalid());
                }
                Ok(Response { headers, body: body.into(), ..response })
            }
            Err(Failure::Broken(why)) => Err(Failure::Broken(self.text(&why).into())),
            other => other,
        }
    }

    fn text<'t>(&self, text: &'t str) -> Cow<'t, str> {
        // Each search begins by reading its whole secret, and a binary body has very many short texts.
        let fitting = self.0.iter().filter(|secret| secret.len() <= text.len());
        fitting.fold(text.into(), |text: Cow<'t, str>, secret| text.replace(secret, MARK).into())
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    #[test]
    fn a_secret_is_removed_in_each_form_and_the_rest_stays() {
        let mut redaction = Redaction::default();
        redaction.add("key/\"12345");
        redaction.add("key/\"12345-more");
        let body = b"\xffkey/\"12345\xfe key\\/\\\"12345 key/\\\"12345 key%2F%2212345 key/\"12345-more key";
        let headers = vec![("seen".to_owned(), "Bearer key/\"12345".to_owned())];
        let response = Response { status: StatusCode::OK, headers, body: body[..].into(), retry_after: None };
        let Response { headers, body, .. } = redaction.apply(Ok(response)).unwrap();
        assert_eq!(body, &b"\xff[secret]\xfe [secret] [secret] [secret] [secret] key"[..]);
        assert_eq!(headers[0].1, "Bearer [secret]");
    }
}
