//! JSON Web Tokens (RFC 7519): the keys that may sign them, their checks, and how their claims become an identity.

use std::{collections::HashMap, sync::Arc};

use anyhow::{Context as _, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, Header, Validation,
    errors::{Error, ErrorKind},
    jwk::{Jwk, KeyOperations, PublicKeyUse},
};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use telegraft_config::settings::IssuerSettings;
use telegraft_directory::{GRANTS_MAX, Grant};
use telegraft_proto::internal::{Actor, Claim, Identity};

use crate::algorithms;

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
/// Why a text that is no JWT with a known algorithm is not accepted.
const MALFORMED: &str = "it is malformed, or not signed with RSA, ECDSA or EdDSA";
/// The event of a logout token, which need not have a type (OpenID Connect Back-Channel Logout, 2.4).
const LOGOUT_EVENT: &str = "http://schemas.openid.net/event/backchannel-logout";
/// What is wrong with a set that verifies nothing.
pub const NO_KEY: &str = "it has no public key for signatures (RSA, P-256, P-384 or Ed25519)";

/// The keys that may sign JWTs, and the JWTs that they were found to have signed.
#[derive(Default)]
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
    fn from_jwk(json: Value) -> Option<Self> {
        let jwk: Jwk = serde_json::from_value(json).ok()?;
        let public = DecodingKey::from_jwk(&jwk).ok().filter(|key| key.family() != AlgorithmFamily::Hmac)?;
        let algorithm = jwk.common.key_algorithm.map(Algorithm::try_from).transpose().ok()?;
        let signs = jwk.common.public_key_use.is_none_or(|purpose| purpose == PublicKeyUse::Signature);
        let verifies = jwk.common.key_operations.is_none_or(|all| all.contains(&KeyOperations::Verify));
        (signs && verifies).then_some(Self { id: jwk.common.key_id, algorithm, public })
    }

    fn fits(&self, header: &Header) -> bool {
        self.public.family() == header.alg.family()
            && self.algorithm.is_none_or(|algorithm| algorithm == header.alg)
            && (header.kid.is_none() || self.id == header.kid)
    }
}

/// What a JWT says of itself. It is not verified, so it only chooses the keys and the settings that check the JWT.
pub struct UnverifiedJwt {
    header: Header,
    claims: Map<String, Value>,
}

impl UnverifiedJwt {
    /// Reads a JWT.
    ///
    /// # Errors
    ///
    /// Returns why it is not accepted, for its holder.
    pub fn parse(jwt: &str) -> Result<Self, String> {
        let claims = || serde_json::from_slice(&URL_SAFE_NO_PAD.decode(jwt.split('.').nth(1)?).ok()?).ok();
        let (header, claims) = jsonwebtoken::decode_header(jwt).ok().zip(claims()).ok_or(MALFORMED)?;
        Ok(Self { header, claims })
    }

    /// Whether it names this issuer.
    pub fn is_from(&self, settings: &IssuerSettings) -> bool {
        self.claims.get("iss").is_some_and(|issuer| *issuer == settings.issuer)
    }

    /// Whether it names the audience of these settings.
    pub fn is_for(&self, settings: &IssuerSettings) -> bool {
        check_audience(&self.claims, settings).is_ok()
    }

    /// Its subject; empty if it has none.
    pub fn subject(&self) -> &str {
        self.claims.get("sub").and_then(Value::as_str).unwrap_or_default()
    }
}

impl Keys {
    /// Reads a JWK set (RFC 7517). Keys for other purposes are left out.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a set, or if no key is left.
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let keys = Self::parse_allowing_empty(text)?;
        ensure!(!keys.is_empty(), NO_KEY);
        Ok(keys)
    }

    /// Like [`Self::parse`], but the set may have no key for signatures: an issuer can withdraw its last one.
    pub(super) fn parse_allowing_empty(text: &str) -> anyhow::Result<Self> {
        algorithms::install();
        let mut set: Map<String, Value> = serde_json::from_str(text).ok().context("it is not a JSON object")?;
        let Some(Value::Array(keys)) = set.remove("keys") else { anyhow::bail!("it has no list `keys`") };
        ensure!(keys.is_empty() || keys.iter().any(|key| key["kty"].is_string()), NO_KEY);
        Ok(Self { keys: keys.into_iter().filter_map(Key::from_jwk).collect(), verified: Mutex::default() })
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether no key fits a JWT, although one of a newer set could.
    pub fn lack_key_for(&self, UnverifiedJwt { header, .. }: &UnverifiedJwt) -> bool {
        header.alg.family() != AlgorithmFamily::Hmac && !self.keys.iter().any(|key| key.fits(header))
    }

    /// The identity in a JWT whose SHA-256 is `hash`. Verifies it, and remembers that.
    ///
    /// # Errors
    ///
    /// Returns why the JWT is not accepted, for its holder.
    pub fn identify(&self, jwt: &str, hash: [u8; 32], settings: &IssuerSettings) -> Result<Arc<Identity>, String> {
        let identity = Arc::new(identity_of(&self.verify(jwt, settings)?, settings)?);
        let mut verified = self.verified.lock();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(hash, identity.clone());
        Ok(identity)
    }

    /// The identity in the JWT whose SHA-256 is `hash`, if these keys have verified it. It may have expired since.
    pub fn cached_identity(&self, hash: &[u8; 32]) -> Option<Arc<Identity>> {
        self.verified.lock().get(hash).cloned()
    }

    /// Checks signature, issuer, audience and times. Returns the claims.
    pub fn verify(&self, jwt: &str, settings: &IssuerSettings) -> Result<Map<String, Value>, String> {
        let header = jsonwebtoken::decode_header(jwt).map_err(|error| explain(&error, settings))?;
        let mut fitting = self.keys.iter().filter(|key| key.fits(&header));
        // At most one key is tried, so that an unauthenticated caller cannot cause many verifications with one call.
        let key = match (fitting.next(), fitting.next()) {
            (Some(key), None) => key,
            (None, _) => return Err("this host has no key of its issuer with its `kid` and `alg`".into()),
            _ => return Err("several keys of this host fit it: each key and each JWT needs a `kid`".into()),
        };
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss", "sub"]);
        validation.set_issuer(&[&settings.issuer]);
        // `check_audience` does that below.
        validation.validate_aud = false;
        validation.validate_nbf = true;
        validation.leeway = LEEWAY_S;
        let verified = jsonwebtoken::decode(jwt, &key.public, &validation);
        let claims = verified.map_err(|error| explain(&error, settings))?.claims;
        check_type(&header, &claims, settings)?;
        check_audience(&claims, settings).map(|()| claims)
    }
}

/// Finds a claim by its name, or else by a path into objects such as `realm_access.roles`. Names may have dots too.
pub fn claim<'c>(claims: &'c Map<String, Value>, path: &str) -> Option<&'c Value> {
    let inner = |(at, _)| claim(claims.get(&path[..at])?.as_object()?, &path[at + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(inner))
}

/// Checks that a JWT is meant as a credential. An issuer signs other kinds with the same keys (RFC 8725, 3.11).
fn check_type(header: &Header, claims: &Map<String, Value>, settings: &IssuerSettings) -> Result<(), String> {
    let normalize = |name: &str| name.to_ascii_lowercase().trim_start_matches("application/").to_owned();
    let typ = normalize(header.typ.as_deref().unwrap_or_default());
    let key = settings.key("token_type");
    // Keycloak and Cognito say it in a claim.
    let mut declared_types = ["typ", "token_use"]
        .into_iter()
        .filter_map(|name| claims.get(name)?.as_str())
        .map(normalize)
        .chain([typ.clone()]);
    if !settings.token_type.is_empty() {
        let has_type = declared_types.any(|name| name == normalize(&settings.token_type));
        return if has_type { Ok(()) } else { Err(format!("its type is not {:?} ({key})", settings.token_type)) };
    }
    // Without a configured type, only the kinds that are known not to be credentials are refused. `at+jwt` is an access
    // token (RFC 9068).
    let is_other_kind = typ.ends_with("+jwt") && !(typ == "at+jwt" || typ.ends_with("-at+jwt"));
    let is_logout = claims.get("events").is_some_and(|events| events.get(LOGOUT_EVENT).is_some());
    let is_refresh = declared_types.any(|name| name == "refresh" || name == "offline");
    if is_other_kind || is_logout || is_refresh {
        return Err(format!("its type is not that of an access token or an ID token ({key})"));
    }
    Ok(())
}

/// Checks that a JWT is meant for this cluster. The library could look only at `aud`.
fn check_audience(claims: &Map<String, Value>, settings: &IssuerSettings) -> Result<(), String> {
    let name = if settings.audience_claim.is_empty() { "aud" } else { &settings.audience_claim };
    let audiences = match claim(claims, name) {
        Some(Value::Array(list)) if list.iter().all(Value::is_string) => list.as_slice(),
        Some(audience @ Value::String(_)) => std::slice::from_ref(audience),
        _ => return Err(format!("its `{name}` is missing or malformed ({})", settings.key("audience_claim"))),
    };
    if audiences.iter().any(|audience| *audience == settings.audience) {
        Ok(())
    } else {
        Err(format!("its `{name}` is not {:?}", settings.audience))
    }
}

/// Says why a JWT was refused, as a clause about the token: "it has expired".
fn explain(error: &Error, settings: &IssuerSettings) -> String {
    match error.kind() {
        ErrorKind::InvalidSignature => "its signature is wrong".into(),
        ErrorKind::ExpiredSignature => "it has expired".into(),
        ErrorKind::ImmatureSignature => "it is not valid yet (`nbf`)".into(),
        ErrorKind::InvalidIssuer => format!("its `iss` is not {:?}", settings.issuer),
        ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
            format!("its `{claim}` is missing or malformed")
        }
        _ => MALFORMED.into(),
    }
}

/// The identity in the claims of a verified JWT. The error says why the JWT is not accepted, for its holder.
fn identity_of(claims: &Map<String, Value>, settings: &IssuerSettings) -> Result<Identity, String> {
    let subject = claims.get("sub").and_then(Value::as_str).unwrap_or_default();
    if !(1..=SUBJECT_BYTES_MAX).contains(&subject.len()) || subject.chars().any(char::is_control) {
        return Err(format!("its `sub` must have 1 to {SUBJECT_BYTES_MAX} bytes, without control characters"));
    }
    let grants_claim = if settings.grants_claim.is_empty() { None } else { claim(claims, &settings.grants_claim) };
    let jwt_grants: Vec<&str> = match grants_claim {
        Some(Value::Array(list)) => list.iter().filter_map(Value::as_str).collect(),
        Some(Value::String(text)) => text.split_whitespace().collect(),
        _ => Vec::new(),
    };
    // The claim may also have values for other services.
    let jwt_grants: Vec<String> =
        jwt_grants.into_iter().filter(|text| Grant::parse(text).is_ok()).map(str::to_owned).collect();
    if jwt_grants.len() > GRANTS_MAX {
        return Err(format!("it has {} grants, and at most {GRANTS_MAX} are allowed", jwt_grants.len()));
    }
    let module_claims =
        settings.claims.iter().filter_map(|name| Some((name, claim(claims, name)?))).map(|(name, value)| Claim {
            name: name.clone(),
            value: value.as_str().map_or_else(|| value.to_string(), str::to_owned),
        });
    let mut module_claims: Vec<Claim> = module_claims.collect();
    module_claims.sort_by(|one, other| one.name.cmp(&other.name));
    module_claims.dedup();
    if module_claims.iter().map(|claim| claim.name.len() + claim.value.len()).sum::<usize>() > CLAIMS_BYTES_MAX {
        let key = settings.key("claims");
        return Err(format!("its claims for modules ({key}) have more than {CLAIMS_BYTES_MAX} bytes"));
    }
    // The conversion saturates.
    let expires_s = claims.get("exp").and_then(Value::as_f64).unwrap_or_default() as u64;
    Ok(Identity {
        actor: Some(Actor { principal: settings.principal(subject), proof: PROOF.to_owned(), address: String::new() }),
        grants: [settings.grants.clone(), jwt_grants].concat(),
        claims: module_claims,
        expires_us: expires_s.saturating_add(LEEWAY_S).saturating_mul(1_000_000),
        ..Identity::default()
    })
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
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
        let settings = IssuerSettings {
            issuer: "issuer".into(),
            audience: "app".into(),
            audience_claim: claim.into(),
            ..IssuerSettings::default()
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

    #[test]
    fn claims_may_be_nested_and_a_name_with_dots_comes_first() {
        let claims = json!({
            "sub": "ada", "realm_access": {"roles": ["write@chat", "Not a grant"]}, "a.b": "whole", "a": {"b": "nested"},
            "resource_access": {"shop.web": {"plan": {"seats": 3}}},
        });
        let names = ["a.b", "resource_access.shop.web.plan", "a.c", "sub.x"].map(str::to_owned).into();
        let settings =
            IssuerSettings { grants_claim: "realm_access.roles".into(), claims: names, ..IssuerSettings::default() };
        let Identity { grants, claims, .. } = identity_of(claims.as_object().unwrap(), &settings).unwrap();
        let claims: Vec<_> = claims.iter().map(|claim| (&*claim.name, &*claim.value)).collect();
        assert_eq!(grants, ["write@chat"]);
        assert_eq!(claims, [("a.b", "whole"), ("resource_access.shop.web.plan", r#"{"seats":3}"#)]);
    }

    #[test]
    fn tokens_of_another_type_and_keys_for_another_use_are_refused() {
        for (token_type, typ, claims, passes) in [
            ("", None, json!({}), true),
            ("", Some("JWT"), json!({"typ": "ID"}), true),
            ("", Some("application/AT+JWT"), json!({}), true),
            ("", Some("logout+jwt"), json!({}), false),
            ("", Some("secevent+jwt"), json!({}), false),
            ("", Some("JWT"), json!({"events": {LOGOUT_EVENT: {}}}), false),
            ("", Some("JWT"), json!({"typ": "Refresh"}), false),
            ("", None, json!({"token_use": "refresh"}), false),
            ("at+jwt", Some("JWT"), json!({}), false),
            ("Bearer", Some("JWT"), json!({"typ": "ID"}), false),
            ("Bearer", Some("JWT"), json!({"typ": "Bearer"}), true),
            ("access", None, json!({"token_use": "access"}), true),
        ] {
            let header = Header { typ: typ.map(str::to_owned), ..Header::default() };
            let settings = IssuerSettings { token_type: token_type.into(), ..IssuerSettings::default() };
            assert_eq!(check_type(&header, claims.as_object().unwrap(), &settings).is_ok(), passes, "{typ:?} {claims}");
        }
        let key =
            |operation| json!({"kty": "OKP", "crv": "Ed25519", "x": BASE64.encode([7; 32]), "key_ops": [operation]});
        assert_eq!(["verify", "encrypt"].map(|operation| Key::from_jwk(key(operation)).is_some()), [true, false]);
    }
}
