//! The signatures of webhooks. Each scheme is an HMAC-SHA256.
//!
//! | scheme | header | signed |
//! |---|---|---|
//! | `standard` | `webhook-signature: v1,BASE64 …` | `ID.TIME.BODY`, with `webhook-id` and `webhook-timestamp` |
//! | `stripe` | `stripe-signature: t=TIME,v1=HEX,…` | `TIME.BODY` |
//! | `github` | `x-hub-signature-256: sha256=HEX` | the body |
//! | `hmac` | any: hexadecimal or base64, perhaps after `sha256=` | the body |

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, STANDARD_NO_PAD},
};
use http::HeaderMap;
use ring::{digest, hmac};
use telegraft_proto::v1::RouteSignature;

use crate::{from_hex, is_header};

/// How far a signed time may be from the host's, in seconds. The providers' own libraries have the same default.
const TOLERANCE_SECONDS: u64 = 300;

/// How requests are signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Signature {
    /// Standard Webhooks.
    Standard,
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
            ("stripe", "") => Ok(Self::Stripe),
            ("github", "") => Ok(Self::Github),
            ("standard" | "stripe" | "github", _) => Err("only the scheme hmac takes a header"),
            ("hmac", name) if is_header(name) => Ok(Self::Hmac(name.to_owned())),
            ("hmac", _) => Err("the scheme hmac needs the name of its header, in lowercase"),
            _ => Err("a signature's scheme is standard, stripe, github or hmac"),
        }
        .map_err(str::to_owned)
    }

    /// The header with the signature.
    #[must_use]
    pub fn header(&self) -> &str {
        match self {
            Self::Standard => "webhook-signature",
            Self::Stripe => "stripe-signature",
            Self::Github => "x-hub-signature-256",
            Self::Hmac(name) => name,
        }
    }

    /// Where such senders put a request's id: the header, and the key in the body. Either may be empty.
    #[must_use]
    pub fn usual_id(&self) -> (&'static str, &'static str) {
        match self {
            Self::Standard => ("webhook-id", ""),
            Self::Stripe => ("", "id"),
            Self::Github => ("x-github-delivery", ""),
            Self::Hmac(_) => ("", ""),
        }
    }

    /// Checks a request at this time, in seconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Says why it is refused, and nothing about the secret.
    pub fn verify(&self, secret: &str, headers: &HeaderMap, body: &[u8], now: u64) -> Result<(), String> {
        let text = |name: &str| {
            headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .ok_or_else(|| format!("the request lacks the header {name}"))
        };
        let given = text(self.header())?;
        let hex = |digits: &str| from_hex(digits.as_bytes());
        let (expected, tags, time): (_, Vec<Vec<u8>>, _) = match self {
            Self::Standard => {
                let time = text("webhook-timestamp")?;
                let tags = given.split(' ').filter_map(|one| STANDARD.decode(one.strip_prefix("v1,")?).ok());
                (standard(secret.as_bytes(), text("webhook-id")?, time, body), tags.collect(), Some(time))
            }
            Self::Stripe => {
                let values = |key| given.split(',').filter_map(move |pair| pair.trim().strip_prefix(key));
                let time = values("t=").next().unwrap_or_default();
                (
                    sign(secret.as_bytes(), &format!("{time}."), body),
                    values("v1=").filter_map(hex).collect(),
                    Some(time),
                )
            }
            Self::Github => {
                (sign(secret.as_bytes(), "", body), Vec::from_iter(given.strip_prefix("sha256=").and_then(hex)), None)
            }
            Self::Hmac(_) => {
                let tag = given.strip_prefix("sha256=").unwrap_or(given);
                (sign(secret.as_bytes(), "", body), hex(tag).into_iter().chain(STANDARD.decode(tag)).collect(), None)
            }
        };
        // Only hashes are compared, so the time of a comparison says nothing about the signature.
        let hash = |tag: &[u8]| digest::digest(&digest::SHA256, tag).as_ref().to_vec();
        if !tags.iter().any(|tag| hash(tag) == hash(expected.as_ref())) {
            return Err(WRONG.to_owned());
        }
        if time.is_some_and(|time| !time.parse().is_ok_and(|time: u64| time.abs_diff(now) <= TOLERANCE_SECONDS)) {
            return Err(format!("the signed time is more than {TOLERANCE_SECONDS} s from the host's"));
        }
        Ok(())
    }
}

/// The refusal of a signature that does not fit.
pub const WRONG: &str = "the signature does not fit the body and the route's secret";

fn sign(key: &[u8], before: &str, body: &[u8]) -> hmac::Tag {
    let mut signing = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    signing.update(before.as_bytes());
    signing.update(body);
    signing.sign()
}

/// The signature of Standard Webhooks, for requests in both directions.
#[must_use]
pub fn standard(secret: &[u8], id: &str, timestamp: &str, body: &[u8]) -> hmac::Tag {
    sign(serialized_key(secret).as_deref().unwrap_or(secret), &format!("{id}.{timestamp}."), body)
}

/// The key of a secret that has the standard's form, `whsec_` and base64. Any other secret is its own key.
fn serialized_key(secret: &[u8]) -> Option<Vec<u8>> {
    let text = str::from_utf8(secret).ok()?.strip_prefix("whsec_")?;
    // Tools wrap long base64 into lines.
    let text: String = text.split_whitespace().collect();
    STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok().filter(|key| !key.is_empty())
}
