//! JSON Web Tokens (RFC 7519): the keys that may sign them, their checks, and how their claims become an identity.

use std::{collections::HashMap, sync::Arc};

use anyhow::{Context as _, ensure};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, Validation,
    errors::{Error, ErrorKind},
    jwk::{Jwk, PublicKeyUse},
};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use telegraft_config::settings::AccessSettings;
use telegraft_directory::{GRANTS_MAX, Grant};
use telegraft_proto::internal::{Actor, Claim, Identity};

use super::algorithms;

/// The proof of an identity that comes from a JWT.
pub const PROOF: &str = "jwt";
/// By how many seconds the issuer's clock may differ from this host's.
const LEEWAY_S: u64 = 30;
/// Maximum length of a subject, in bytes (OpenID Connect Core, section 2).
const SUBJECT_BYTES_MAX: usize = 255;
/// Maximum size of the claims that modules see, in bytes. Each of the caller's log entries carries them.
const CLAIMS_BYTES_MAX: usize = 2 << 10;
/// Maximum number of verified JWTs that are remembered. Verifying one takes longer than the rest of a read.
const VERIFIED_MAX: usize = 8_192;

/// The keys that may sign JWTs, and the JWTs that they were found to have signed.
pub struct Keys {
    keys: Vec<Key>,
    /// By the SHA-256 of the JWT.
    verified: Mutex<HashMap<[u8; 32], Arc<Identity>>>,
}

struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the set names one.
    algorithm: Option<Algorithm>,
    public: DecodingKey,
}

impl Key {
    /// Reads one key of a set. `None` if it is not a public key for signatures.
    fn of(json: Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(json).ok()?;
        let public = DecodingKey::from_jwk(&jwk).ok().filter(|key| key.family() != AlgorithmFamily::Hmac)?;
        let algorithm = jwk.common.key_algorithm.map(Algorithm::try_from).transpose().ok()?;
        let signs = jwk.common.public_key_use.is_none_or(|purpose| purpose == PublicKeyUse::Signature);
        signs.then_some(Self { id: jwk.common.key_id, algorithm, public })
    }
}

impl Keys {
    /// Reads a JWK set (RFC 7517). Keys for other purposes are left out.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a set, or if no key is left.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        algorithms::install();
        let mut set: Map<String, Value> = serde_json::from_str(text).context("it is not a JSON object")?;
        let Some(Value::Array(keys)) = set.remove("keys") else { anyhow::bail!("it has no list `keys`") };
        let keys: Vec<Key> = keys.into_iter().filter_map(Key::of).collect();
        ensure!(!keys.is_empty(), "it has no public key for signatures (RSA, P-256, P-384 or Ed25519)");
        Ok(Self { keys, verified: Mutex::default() })
    }

    /// The identity in a JWT whose SHA-256 is `hash`. It may have expired since it was first verified.
    ///
    /// # Errors
    ///
    /// Returns why the JWT is not accepted, for its holder.
    pub fn identify(&self, jwt: &str, hash: [u8; 32], settings: &AccessSettings) -> Result<Arc<Identity>, String> {
        if let Some(known) = self.verified.lock().get(&hash) {
            return Ok(known.clone());
        }
        let identity = Arc::new(identity_of(&self.verify(jwt, settings)?, settings)?);
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(hash, identity.clone());
        Ok(identity)
    }

    /// Whether the JWT whose SHA-256 is `hash` has been verified.
    pub fn knows(&self, hash: &[u8; 32]) -> bool {
        self.verified.lock().contains_key(hash)
    }

    /// Checks signature, issuer, audience and times. Returns the claims.
    fn verify(&self, jwt: &str, settings: &AccessSettings) -> Result<Map<String, Value>, String> {
        let header = jsonwebtoken::decode_header(jwt).map_err(|error| explain(&error, settings))?;
        let mut fitting = self.keys.iter().filter(|key| {
            key.public.family() == header.alg.family()
                && key.algorithm.is_none_or(|algorithm| algorithm == header.alg)
                && (header.kid.is_none() || key.id == header.kid)
        });
        // One verification for each call, whatever a stranger sends.
        let key = match (fitting.next(), fitting.next()) {
            (Some(key), None) => key,
            (None, _) => return Err("this host has no key with its `kid` and `alg` (access.jwt_keys_file)".into()),
            _ => return Err("several keys of this host fit it: each key and each JWT needs a `kid`".into()),
        };
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss", "sub"]);
        validation.set_issuer(&[&settings.jwt_issuer]);
        (validation.validate_aud, validation.validate_nbf, validation.leeway) = (false, true, LEEWAY_S);
        let verified = jsonwebtoken::decode(jwt, &key.public, &validation);
        let claims = verified.map_err(|error| explain(&error, settings))?.claims;
        check_audience(&claims, settings).map(|()| claims)
    }
}

/// Checks that a JWT is meant for this cluster. The library could look only at `aud`.
fn check_audience(claims: &Map<String, Value>, settings: &AccessSettings) -> Result<(), String> {
    let name = if settings.jwt_audience_claim.is_empty() { "aud" } else { &settings.jwt_audience_claim };
    let named = match claims.get(name) {
        Some(Value::Array(list)) if list.iter().all(Value::is_string) => list.as_slice(),
        Some(one @ Value::String(_)) => std::slice::from_ref(one),
        _ => return Err(format!("its `{name}` is missing or malformed (access.jwt_audience_claim)")),
    };
    match named.iter().any(|one| *one == settings.jwt_audience) {
        true => Ok(()),
        false => Err(format!("its `{name}` is not {:?}", settings.jwt_audience)),
    }
}

fn explain(error: &Error, settings: &AccessSettings) -> String {
    match error.kind() {
        ErrorKind::InvalidSignature => "its signature is wrong".into(),
        ErrorKind::ExpiredSignature => "it has expired".into(),
        ErrorKind::ImmatureSignature => "it is not valid yet (`nbf`)".into(),
        ErrorKind::InvalidIssuer => format!("its `iss` is not {:?}", settings.jwt_issuer),
        ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
            format!("its `{claim}` is missing or malformed")
        }
        _ => "it is malformed, or not signed with RSA, ECDSA or EdDSA".into(),
    }
}

fn identity_of(claims: &Map<String, Value>, settings: &AccessSettings) -> Result<Identity, String> {
    let subject = claims.get("sub").and_then(Value::as_str).unwrap_or_default();
    if !(1..=SUBJECT_BYTES_MAX).contains(&subject.len()) || subject.chars().any(char::is_control) {
        return Err(format!("its `sub` must have 1 to {SUBJECT_BYTES_MAX} bytes, without control characters"));
    }
    let own: Vec<&str> = match claims.get(&settings.jwt_grants_claim).filter(|_| !settings.jwt_grants_claim.is_empty())
    {
        Some(Value::Array(list)) => list.iter().filter_map(Value::as_str).collect(),
        Some(Value::String(text)) => text.split_whitespace().collect(),
        _ => Vec::new(),
    };
    // The claim may also have values for other services.
    let own: Vec<String> = own.into_iter().filter(|text| Grant::parse(text).is_ok()).map(str::to_owned).collect();
    if own.len() > GRANTS_MAX {
        return Err(format!("it has {} grants, and at most {GRANTS_MAX} are allowed", own.len()));
    }
    let passed = claims.iter().filter(|(name, _)| settings.jwt_claims.contains(name)).map(|(name, value)| Claim {
        name: name.clone(),
        value: value.as_str().map_or_else(|| value.to_string(), str::to_owned),
    });
    let mut passed: Vec<Claim> = passed.collect();
    passed.sort_by(|one, other| one.name.cmp(&other.name));
    if passed.iter().map(|claim| claim.name.len() + claim.value.len()).sum::<usize>() > CLAIMS_BYTES_MAX {
        return Err(format!("its claims for modules (access.jwt_claims) have more than {CLAIMS_BYTES_MAX} bytes"));
    }
    // The conversion saturates.
    let expires_s = claims.get("exp").and_then(Value::as_f64).unwrap_or_default() as u64;
    Ok(Identity {
        actor: Some(Actor { principal: subject.to_owned(), proof: PROOF.to_owned(), address: String::new() }),
        grants: [settings.jwt_grants.clone(), own].concat(),
        claims: passed,
        expires_us: expires_s.saturating_add(LEEWAY_S).saturating_mul(1_000_000),
    })
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    /// Verifies a JWT with these further claims, for the audience `app` in `claim`.
    fn verify(claim: &str, mut claims: Value) -> Result<(), String> {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        let set = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(pair.public_key())}]});
        (claims["iss"], claims["sub"], claims["exp"]) = ("issuer".into(), "ada".into(), u32::MAX.into());
        let signed = [json!({"alg": "EdDSA"}), claims].map(|part| BASE64.encode(part.to_string())).join(".");
        let jwt = format!("{signed}.{}", BASE64.encode(pair.sign(signed.as_bytes())));
        let settings = AccessSettings {
            jwt_issuer: "issuer".into(),
            jwt_audience: "app".into(),
            jwt_audience_claim: claim.into(),
            ..AccessSettings::default()
        };
        Keys::parse(&set.to_string()).unwrap().verify(&jwt, &settings).map(drop)
    }

    #[test]
    fn the_audience_counts_only_in_the_claim_that_is_set() {
        assert_eq!(verify("", json!({"aud": ["other", "app"]})), Ok(()));
        assert_eq!(verify("client_id", json!({"client_id": "app"})), Ok(()));
        assert_eq!(verify("client_id", json!({"client_id": "app", "aud": "an API"})), Ok(()));
        for (claim, claims, words) in [
            ("", json!({"client_id": "app"}), "`aud` is missing"),
            ("", json!({"aud": []}), "`aud` is not"),
            ("client_id", json!({"aud": "app"}), "`client_id` is missing"),
            ("client_id", json!({"client_id": "other", "aud": "app"}), "`client_id` is not"),
        ] {
            let why = verify(claim, claims).unwrap_err();
            assert!(why.contains(words), "{why}");
        }
    }
}
