//! What proves who a caller is, or who made a module: JWK sets, JWTs, grants, and the signatures of modules. An input
//! is read as each of them, and as the claims of a JWT whose signature is right.
#![no_main]

use std::sync::LazyLock;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use libfuzzer_sys::fuzz_target;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use telegraft_config::settings::IssuerSettings;
use telegraft_directory::Grant;
use telegraft_fuzz::JWTS;
use telegraft_ports::Digest;
use telegraft_server::{
    ClaimedByJwt, JwtKeys,
    signature::{SignedModule, sign},
};

static KEY: LazyLock<Ed25519KeyPair> = LazyLock::new(|| Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key"));

static SETTINGS: LazyLock<IssuerSettings> = LazyLock::new(|| IssuerSettings {
    issuer: "https://issuer.example".to_owned(),
    audience: "telegraft".to_owned(),
    grants_claim: "grants".to_owned(),
    claims: vec!["team".to_owned(), "exp".to_owned()],
    ..IssuerSettings::default()
});

/// JWTs with each algorithm, which the keys of [`JWTS`] have signed.
static ACCEPTED: LazyLock<Vec<String>> = LazyLock::new(|| {
    let all: serde_json::Value = serde_json::from_str(JWTS).expect("JSON");
    let accepted = all["accepted"].as_object().expect("JWTs by algorithm").values();
    accepted.filter_map(|jwt| jwt.as_str().map(str::to_owned)).collect()
});

fn identify(keys: &str, jwts: &[String]) {
    let Ok(keys) = JwtKeys::parse(keys) else { return };
    for jwt in jwts {
        let _ = ClaimedByJwt::parse(jwt).map(|claimed| claimed.is_for(&SETTINGS) && keys.lack_key_for(&claimed));
        if let Ok(identity) = keys.identify(jwt, Digest::of(jwt.as_bytes()).0, &SETTINGS) {
            assert!(identity.grants.iter().all(|grant| Grant::parse(grant).is_ok()), "{identity:?}");
            assert!(identity.actor.as_ref().is_some_and(|actor| !actor.principal.is_empty()), "{identity:?}");
        }
    }
}

fuzz_target!(|input: &[u8]| {
    let _ = SignedModule::parse(input).map(|signed| signed.is_valid());
    assert!(SignedModule::parse(&sign(input, &KEY)).is_some_and(|signed| signed.is_valid()));

    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let content = format!("{}.{}", encode(br#"{"alg":"EdDSA"}"#), encode(input));
    let signed = format!("{content}.{}", encode(KEY.sign(content.as_bytes()).as_ref()));
    let own =
        format!(r#"{{"keys": [{{"kty": "OKP", "crv": "Ed25519", "x": "{}"}}]}}"#, encode(KEY.public_key().as_ref()));
    identify(&own, &[signed]);

    let Ok(text) = str::from_utf8(input) else { return };
    let _ = Grant::parse(text);
    identify(text, &ACCEPTED);
    identify(JWTS, &[text.to_owned()]);
});
