//! The signatures of webhooks. Each scheme is an HMAC-SHA256, but Twilio mostly uses SHA-1.
//!
//! | scheme | header | signed |
//! |---|---|---|
//! | `standard_signature` | `webhook-signature: v1,BASE64 …` | `ID.TIME.BODY`, with `webhook-id` and `webhook-timestamp` |
//! | `svix` | `svix-signature: v1,BASE64 …` | the same, with `svix-id` and `svix-timestamp` |
//! | `slack` | `x-slack-signature: v0=HEX` | `v0:TIME:BODY`, with `x-slack-request-timestamp` |
//! | `twilio_signatures` | `x-twilio-signature: BASE64` | the URL, and the sorted names and values of the form |
//! | `stripe` | `stripe-signature: t=TIME,v1=HEX,…` | `TIME.BODY` |
//! | `github` | `x-hub-signature-256: sha256=HEX` | the body |
//! | `hmac` | any: hexadecimal or base64, perhaps after `sha256=` | the body |

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD},
};
use http::{header::HOST, request::Parts, uri::Authority};
use ring::{digest, hmac};
use telegraft_proto::v1::RouteSignature;

use crate::{from_hex, is_lowercase_header_name};

/// How far a signed time may be from the host's, in seconds. The providers' own libraries have the same default.
const TOLERANCE_SECONDS: u64 = 300;
/// Maximum number of fields in a form of Twilio. They are sorted before the sender is known.
const FIELDS_MAX: usize = 1_000;

/// How requests are signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Signature {
    /// Standard Webhooks.
    Standard,
    /// Svix: the same, with other names of headers.
    Svix,
    /// Slack.
    Slack,
    /// Twilio.
    Twilio,
    /// Stripe.
    Stripe,
    /// GitHub.
    Github,
    /// An HMAC of the body, in this header.
    Hmac(String),
}

impl Signature {
    /// Checks a definition.
    ///
    /// # Errors
    ///
    /// Says what is wrong with it.
    pub fn new(RouteSignature { scheme, secret, header }: &RouteSignature) -> Result<Self, String> {
        match (&**scheme, &**header) {
            _ if secret.is_empty() => Err("a signature needs the name of its secret"),
            ("standard", "") => Ok(Self::Standard),
            ("svix", "") => Ok(Self::Svix),
            ("slack", "") => Ok(Self::Slack),
            ("twilio", "") => Ok(Self::Twilio),
            ("stripe", "") => Ok(Self::Stripe),
            ("github", "") => Ok(Self::Github),
            ("standard" | "svix" | "slack" | "twilio" | "stripe" | "github", _) => {
                Err("only the scheme hmac takes a header")
            }
            ("hmac", name) if is_lowercase_header_name(name) => Ok(Self::Hmac(name.to_owned())),
            ("hmac", _) => Err("the scheme hmac needs the name of its header, in lowercase"),
            _ => Err("a signature's scheme is standard, svix, stripe, github, slack, twilio or hmac"),
        }
        .map_err(str::to_owned)
    }

    /// The header with the signature.
    #[must_use]
    pub fn header(&self) -> &str {
        match self {
            Self::Standard => "webhook-signature",
            Self::Svix => "svix-signature",
            Self::Slack => "x-slack-signature",
            Self::Twilio => "x-twilio-signature",
            Self::Stripe => "stripe-signature",
            Self::Github => "x-hub-signature-256",
            Self::Hmac(name) => name,
        }
    }

    /// Where such senders put a request's id: the header, and the key in the body. Either may be empty.
    #[must_use]
    pub fn default_id_source(&self) -> (&'static str, &'static str) {
        match self {
            Self::Standard => ("webhook-id", ""),
            Self::Svix => ("svix-id", ""),
            Self::Slack => ("", "event_id"),
            Self::Stripe => ("", "id"),
            Self::Github => ("x-github-delivery", ""),
            Self::Twilio | Self::Hmac(_) => ("", ""),
        }
    }

    /// Whether hosts of feature level 11 know the scheme.
    #[must_use]
    pub fn is_of_level_11(&self) -> bool {
        matches!(self, Self::Standard | Self::Stripe | Self::Github | Self::Hmac(_))
    }

    /// Checks that a request is signed with one of the `secrets`. `now` is in seconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Says why it is refused, and nothing about the secrets.
    pub fn verify(&self, secrets: &[String], head: &Parts, body: &[u8], now: u64) -> Result<(), String> {
        let SignatureCheck { expected, received, signed_time } = self.prepare_check(secrets, head, body)?;
        // Only hashes are compared, so the time of a comparison says nothing about the signature.
        let hash = |tag: &[u8]| digest::digest(&digest::SHA256, tag).as_ref().to_vec();
        let expected: Vec<_> = expected.iter().map(|tag| hash(tag.as_ref())).collect();
        if !received.iter().any(|tag| expected.contains(&hash(tag))) {
            return Err(MISMATCH_MESSAGE.to_owned());
        }
        if let Some(time) = signed_time
            && !time.parse().is_ok_and(|time: u64| time.abs_diff(now) <= TOLERANCE_SECONDS)
        {
            return Err(format!("the signed time is more than {TOLERANCE_SECONDS} s from the host's"));
        }
        Ok(())
    }

    /// Reads a request's signatures, and computes those that it should have. Fails if a header is missing.
    fn prepare_check<'h>(
        &self,
        secrets: &[String],
        head: &'h Parts,
        body: &[u8],
    ) -> Result<SignatureCheck<'h>, String> {
        let header_text = |name: &str| {
            head.headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .ok_or_else(|| format!("the request lacks the header {name}"))
        };
        let is_from_svix = *self == Self::Standard && head.headers.contains_key(Self::Svix.header());
        let given = header_text(self.header())
            .map_err(|why| if is_from_svix { why + ": it needs the scheme svix" } else { why })?;
        let hex = |digits: &str| from_hex(digits.as_bytes());
        let keys = || secrets.iter().map(String::as_bytes);
        let sign_with_prefix = |prefix: &str| -> Vec<hmac::Tag> { keys().map(|key| sign(key, prefix, body)).collect() };
        Ok(match self {
            Self::Standard | Self::Svix => {
                let time = header_text(if *self == Self::Svix { "svix-timestamp" } else { "webhook-timestamp" })?;
                let id = header_text(self.default_id_source().0)?;
                let received = given.split(' ').filter_map(|one| STANDARD.decode(one.strip_prefix("v1,")?).ok());
                SignatureCheck {
                    expected: keys().map(|key| standard_signature(key, id, time, body)).collect(),
                    received: received.collect(),
                    signed_time: Some(time),
                }
            }
            Self::Stripe => {
                let values = |key| given.split(',').filter_map(move |pair| pair.trim().strip_prefix(key));
                let time = values("t=").next().unwrap_or_default();
                SignatureCheck {
                    expected: sign_with_prefix(&format!("{time}.")),
                    received: values("v1=").filter_map(hex).collect(),
                    signed_time: Some(time),
                }
            }
            Self::Slack => {
                let time = header_text("x-slack-request-timestamp")?;
                SignatureCheck {
                    expected: sign_with_prefix(&format!("v0:{time}:")),
                    received: Vec::from_iter(given.strip_prefix("v0=").and_then(hex)),
                    signed_time: Some(time),
                }
            }
            Self::Twilio => {
                let tag = STANDARD.decode(given).unwrap_or_default();
                SignatureCheck {
                    expected: twilio_signatures(secrets, head, body, tag.len()).unwrap_or_default(),
                    received: vec![tag],
                    signed_time: None,
                }
            }
            Self::Github => SignatureCheck {
                expected: sign_with_prefix(""),
                received: Vec::from_iter(given.strip_prefix("sha256=").and_then(hex)),
                signed_time: None,
            },
            Self::Hmac(_) => {
                let tag = given.strip_prefix("sha256=").unwrap_or(given);
                SignatureCheck {
                    expected: sign_with_prefix(""),
                    received: hex(tag).into_iter().chain(STANDARD.decode(tag)).collect(),
                    signed_time: None,
                }
            }
        })
    }
}

/// What is compared to verify a request. It is valid if one of the received signatures is among the expected ones.
struct SignatureCheck<'h> {
    /// The signatures that the route's secrets give.
    expected: Vec<hmac::Tag>,
    /// The signatures in the request.
    received: Vec<Vec<u8>>,
    /// The time that the signature covers, in seconds since the Unix epoch, if the scheme has one.
    signed_time: Option<&'h str>,
}

/// The refusal of a signature that does not fit.
const MISMATCH_MESSAGE: &str = "the signature does not fit the body and the route's secret";

fn sign(key: &[u8], prefix: &str, body: &[u8]) -> hmac::Tag {
    let mut signing = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    signing.update(prefix.as_bytes());
    signing.update(body);
    signing.sign()
}

/// The signatures that Twilio may have given a request; `None` if no signature can be valid. There are several, because
/// a proxy hides the URL's scheme, and Twilio signs the URL with or without its port. `tag_bytes`, the length of the
/// received signature, tells SHA-256 from SHA-1.
fn twilio_signatures(secrets: &[String], head: &Parts, body: &[u8], tag_bytes: usize) -> Option<Vec<hmac::Tag>> {
    let address: Authority =
        head.uri.authority().cloned().or_else(|| head.headers.get(HOST)?.to_str().ok()?.parse().ok())?;
    let name = address.host();
    let target = head.uri.path_and_query()?;
    // If the body is not a form, Twilio puts its digest into the URL, and signs only that.
    let form = match target.query().unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("bodySHA256=")) {
        Some(given) => {
            if from_hex(given.as_bytes())? != digest::digest(&digest::SHA256, body).as_ref() {
                return None;
            }
            String::new()
        }
        None => {
            let mut fields: Vec<_> = form_urlencoded::parse(body).take(FIELDS_MAX + 1).collect();
            if fields.len() > FIELDS_MAX {
                return None;
            }
            fields.sort_unstable();
            fields.dedup();
            fields.into_iter().flat_map(|(name, value)| [name, value]).collect()
        }
    };
    let algorithm =
        if tag_bytes == digest::SHA256_OUTPUT_LEN { hmac::HMAC_SHA256 } else { hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY };
    let mut tags = Vec::new();
    for (scheme, usual_port) in [("https", 443), ("http", 80)] {
        for port in [String::new(), format!(":{}", address.port_u16().unwrap_or(usual_port))] {
            let signed = format!("{scheme}://{name}{port}{target}{form}");
            tags.extend(
                secrets.iter().map(|key| hmac::sign(&hmac::Key::new(algorithm, key.as_bytes()), signed.as_bytes())),
            );
        }
    }
    Some(tags)
}

/// The signature of Standard Webhooks, for requests in both directions.
#[must_use]
pub fn standard_signature(secret: &[u8], id: &str, timestamp: &str, body: &[u8]) -> hmac::Tag {
    sign(serialized_key(secret).as_deref().unwrap_or(secret), &format!("{id}.{timestamp}."), body)
}

/// Decodes a secret of the standard's form, `whsec_` and base64. `None` for any other secret, which is used as it is.
fn serialized_key(secret: &[u8]) -> Option<Vec<u8>> {
    let text = str::from_utf8(secret).ok()?.strip_prefix("whsec_")?;
    // Tools wrap long base64 into lines.
    let text: String = text.split_whitespace().collect();
    STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok().filter(|key| !key.is_empty())
}

/// The signatures were made by the Python packages svix 2.9.1, slack_sdk 3.53.0 and twilio 9.14.1.
#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    const SECRET: &str = "whsec_b25seSBmb3IgdGhlc2UgdGVzdHMh";
    const JSON: &str = r#"{"text": "café"}"#;
    const NOW: u64 = 1_700_000_000;

    fn check(scheme: &Signature, target: &str, headers: &[(&str, &str)], body: &str) {
        let request =
            headers.iter().fold(Request::post(target), |request, (name, value)| request.header(*name, *value));
        let (head, ()) = request.header("host", "a.test").body(()).unwrap().into_parts();
        let secrets = ["another-secret", SECRET].map(str::to_owned);
        assert_eq!(scheme.verify(&secrets, &head, body.as_bytes(), NOW), Ok(()), "{headers:?}");
        for (known, body) in [(0, body), (1, body), (2, &*format!("{body} "))] {
            assert_eq!(scheme.verify(&secrets[..known], &head, body.as_bytes(), NOW), Err(MISMATCH_MESSAGE.to_owned()));
        }
        assert_eq!(scheme.verify(&secrets, &head, body.as_bytes(), NOW + 301).is_ok(), *scheme == Signature::Twilio);
    }

    #[test]
    fn what_svix_and_slack_sign_passes_only_unchanged_and_in_time() {
        let tag = ("svix-signature", "v1,AAAA v1,QP0LlHBzQFOTMShFnGQbkxbhSZwlQwLk1RvHXxakqTw=");
        check(&Signature::Svix, "/", &[("svix-id", "msg_1"), ("svix-timestamp", "1700000000"), tag], JSON);
        let tag = ("x-slack-signature", "v0=15e86e25b58d09d2ac1ae894426756bd69a912a2b3a8d323b725d760e8febcb8");
        check(&Signature::Slack, "/", &[("x-slack-request-timestamp", "1700000000"), tag], JSON);
    }

    #[test]
    fn twilio_signs_the_raw_url_with_or_without_its_port() {
        for tag in [
            "xYDxR+F9ntqAH+/UUYd0crT0tow=",
            "lKkWy1eqkWvyWNSeTcGHvZ19jdQ=",
            "mI3OGbuHGeo1xV//JwwWNo/RWxfBYgC0d4wgagWz6YE=",
        ] {
            check(
                &Signature::Twilio,
                "/in?z=it's+1&a=2",
                &[("x-twilio-signature", tag)],
                "To=%2B1&M=2&Body=a+%C3%A9&M=1",
            );
        }
        let target = "/in?bodySHA256=aa042c01b8cb3fbbcf19f1a32b86d24a2bbc2599086a947b0788e6fed3cdf7d0";
        check(&Signature::Twilio, target, &[("x-twilio-signature", "C9N8ZxetceHZbUKxVObqgpbGyUs=")], JSON);
    }
}
