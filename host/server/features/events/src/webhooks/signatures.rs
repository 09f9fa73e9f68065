//! The headers that identify and sign a request: those of Standard Webhooks, with its symmetric scheme `v1`, and
//! `telegraft-signature`, which covers only the body.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::hmac;
use sha2::{Digest as _, Sha256};
use telegraft_directory::old_secret;
use telegraft_proto::internal::WebhookRecord;

/// The headers of one attempt to send `body`.
pub fn headers(webhook: &WebhookRecord, body: &[u8], now_us: u64) -> Vec<(&'static str, String)> {
    // Endpoints drop a request whose id they know, so only equal bodies may share one, whichever host sends them.
    let id = format!("msg_{}", hex(&Sha256::digest(body)[..16]));
    let timestamp = (now_us / 1_000_000).to_string();
    let mut headers = Vec::new();
    if !webhook.secret.is_empty() {
        let secret = &webhook.secret[..];
        let old = old_secret(webhook, now_us);
        let signatures: Vec<_> =
            [secret].into_iter().chain(old).map(|one| standard_signature(one, &id, &timestamp, body)).collect();
        headers.push(("webhook-signature", signatures.join(" ")));
        // This header has room for one signature. Until the overlap ends, the endpoint may have only the old secret.
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, old.unwrap_or(secret)), body);
        headers.push(("telegraft-signature", format!("sha256={}", hex(tag.as_ref()))));
    }
    headers.extend([("webhook-id", id), ("webhook-timestamp", timestamp)]);
    headers
}

fn standard_signature(secret: &[u8], id: &str, timestamp: &str, body: &[u8]) -> String {
    format!("v1,{}", STANDARD.encode(telegraft_site::signature::standard_signature(secret, id, timestamp, body)))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected signature is that of the standard's library for Python.
    #[test]
    fn a_secret_signs_alike_in_each_of_its_forms() {
        for secret in [
            "whsec_YSBrZXkgb2YgdHdlbnR5LWZpdmUgYnl0ZQ==",
            "whsec_YSBrZXkgb2YgdHdlbnR5LWZpdmUgYnl0ZQ",
            "whsec_YSBrZXkgb2YgdHdl\nbnR5LWZpdmUgYnl0ZQ== ",
            "a key of twenty-five byte",
        ] {
            assert_eq!(
                standard_signature(secret.as_bytes(), "msg_1", "1769868300", b"{}"),
                "v1,HnNdDLQsROIaNRqC/TYVnSmABjs5oyCnRIiVYGpyuNU="
            );
        }
    }
}
