//! The signatures of webhooks. An input is read as lines: a signature's header, a time, an id, and the body. No input
//! may pass without the secret, and one that is signed with it must pass only unchanged.
#![no_main]

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderName, HeaderValue, Request};
use libfuzzer_sys::fuzz_target;
use telegraft_site::signature::{Signature, standard_signature};

const SECRET: &str = "whsec_bm8gaW5wdXQgaGFzIHRoaXMgc2VjcmV0";
const NOW: u64 = 1_700_000_000;

fuzz_target!(|input: &[u8]| {
    let [given, time, id, body] = input.splitn(4, |byte| *byte == b'\n').collect::<Vec<_>>()[..] else { return };
    let [Ok(given), Ok(time), Ok(id)] = [given, time, id].map(HeaderValue::from_bytes) else { return };
    let (mut head, ()) = Request::new(()).into_parts();
    for name in ["webhook-timestamp", "svix-timestamp", "x-slack-request-timestamp"] {
        head.headers.insert(name, time.clone());
    }
    for name in ["webhook-id", "svix-id", "host"] {
        head.headers.insert(name, id.clone());
    }
    let secrets = [SECRET.to_owned()];
    let plain = Signature::Hmac("x-signature".to_owned());
    let named = [Signature::Standard, Signature::Svix, Signature::Stripe, Signature::Github, Signature::Slack];
    for scheme in named.into_iter().chain([Signature::Twilio, plain]) {
        head.headers.insert(HeaderName::try_from(scheme.header()).expect("a name"), given.clone());
        assert!(scheme.verify(&secrets, &head, body, NOW).is_err(), "{scheme:?}");
    }

    let (Ok(given), Ok(time), Ok(id)) = (given.to_str(), time.to_str(), id.to_str()) else { return };
    let signed = format!("{given} v1,{}", STANDARD.encode(standard_signature(SECRET.as_bytes(), id, time, body)));
    head.headers.insert("webhook-signature", HeaderValue::try_from(signed).expect("visible characters"));
    let is_recent = time.parse().is_ok_and(|time: u64| time.abs_diff(NOW) <= 300);
    assert_eq!(Signature::Standard.verify(&secrets, &head, body, NOW).is_ok(), is_recent);
    assert!(Signature::Standard.verify(&secrets, &head, &[body, b" "].concat(), NOW).is_err());
});
