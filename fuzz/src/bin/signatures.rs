//! The signatures of webhooks. An input is read as lines: a signature's header, a time, an id, and the body. No input may pass without
//! the secret, and one that is signed with it must pass only unchanged.
#![no_main]

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderMap, HeaderValue};
use libfuzzer_sys::fuzz_target;
use telegraft_site::signature::{Signature, standard};

const SECRET: &str = "whsec_bm8gaW5wdXQgaGFzIHRoaXMgc2VjcmV0";
const NOW: u64 = 1_700_000_000;

fuzz_target!(|input: &[u8]| {
    let [given, time, id, body] = input.splitn(4, |byte| *byte == b'\n').collect::<Vec<_>>()[..] else { return };
    let [Ok(given), Ok(time), Ok(id)] = [given, time, id].map(HeaderValue::from_bytes) else { return };
    let mut headers = HeaderMap::new();
    for name in ["webhook-signature", "stripe-signature", "x-hub-signature-256"] {
        headers.insert(name, given.clone());
    }
    headers.insert("webhook-timestamp", time.clone());
    headers.insert("webhook-id", id.clone());
    for scheme in
        [Signature::Standard, Signature::Stripe, Signature::Github, Signature::Hmac("stripe-signature".to_owned())]
    {
        assert!(scheme.verify(SECRET, &headers, body, NOW).is_err(), "{scheme:?}");
    }

    let (Ok(given), Ok(time), Ok(id)) = (given.to_str(), time.to_str(), id.to_str()) else { return };
    let signed = format!("{given} v1,{}", STANDARD.encode(standard(SECRET.as_bytes(), id, time, body)));
    headers.insert("webhook-signature", HeaderValue::try_from(signed).expect("visible characters"));
    let is_recent = time.parse().is_ok_and(|time: u64| time.abs_diff(NOW) <= 300);
    assert_eq!(Signature::Standard.verify(SECRET, &headers, body, NOW).is_ok(), is_recent);
    assert!(Signature::Standard.verify(SECRET, &headers, &[body, b" "].concat(), NOW).is_err());
});
