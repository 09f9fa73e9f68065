//! A sign-in that has begun. Each has a cookie of its own, named after its `state`, so that tabs do not disturb each
//! other.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{Response, request::Parts};
use serde::{Deserialize, Serialize};
use telegraft_ports::Digest;
use telegraft_proto::{internal::LoginId, v1::SignInProvider};
use telegraft_server_access::{credentials::now_us, logins::NO_KEY};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_outside::keys::Keys;
use telegraft_site::RESERVED_PATH;

use crate::browser::{cookie, cookies, parameter, set_cookie};

/// What the name of a flow's cookie begins with.
const COOKIE_PREFIX: &str = "flow-";
/// The time that a user has at the provider, in seconds.
const LIFETIME_S: u64 = 30 * 60;
/// Maximum size of the cookies of earlier flows, in bytes. Abandoned ones would pile up until proxies refuse all
/// requests.
const EARLIER_BYTES_MAX: usize = 2 << 10;
/// Maximum number of cookies that are decrypted to find a browser's oldest flow.
const EXAMINED_FLOWS_MAX: usize = 8;

/// What the callback must know of a sign-in. It travels in an encrypted cookie.
#[derive(Serialize, Deserialize)]
pub struct Flow {
    pub provider: String,
    pub issuer: String,
    pub return_to: String,
    pub state: String,
    pub nonce: String,
    pub verifier: String,
    origin: String,
    expires_us: u64,
    /// The index and the random number of an id for the login. Hosts of 0.5.0 write none.
    #[serde(default)]
    login_id: Option<[u64; 2]>,
}

fn purpose(project: &str, state: &str) -> String {
    format!("flow {project} {state}")
}

impl Flow {
    pub fn new(provider: &SignInProvider, origin: String, return_to: String) -> Self {
        Self {
            provider: provider.name.clone(),
            issuer: provider.issuer.clone(),
            return_to,
            state: URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>()),
            nonce: URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>()),
            verifier: URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()),
            origin,
            expires_us: now_us().saturating_add(LIFETIME_S * 1_000_000),
            login_id: None,
        }
    }

    /// Gives the flow an id for its login. `index` is one that the directory has reached.
    pub fn with_login_id(self, index: u64) -> Self {
        Self { login_id: Some([index, rand::random()]), ..self }
    }

    /// The id of the oldest flow that a browser has. It is the same for the callbacks of all tabs, even if they are
    /// under way at once, and so cannot see each other's logins.
    pub fn oldest_login_id(head: &Parts, keys: &Keys, project: &str) -> Option<LoginId> {
        let states = cookies(head).filter_map(|(name, _)| name.strip_prefix(COOKIE_PREFIX));
        let mut flows =
            states.take(EXAMINED_FLOWS_MAX).filter_map(|state| Self::from_cookie(head, keys, project, state));
        let [index, random] = flows.find_map(|flow| flow.login_id)?;
        Some(LoginId { index, random })
    }

    /// The flow with this `state`, unless it has expired.
    fn from_cookie(head: &Parts, keys: &Keys, project: &str, state: &str) -> Option<Self> {
        let bytes = keys.reveal(&purpose(project, state), cookie(head, &format!("{COOKIE_PREFIX}{state}"))?)?;
        serde_json::from_slice::<Self>(&bytes).ok().filter(|flow| now_us() < flow.expires_us)
    }

    /// The flow that a callback belongs to, if this browser has begun it with that provider (RFC 9700, 4.4.2.2 and
    /// 4.7.1).
    pub fn from_callback(head: &Parts, keys: &Keys, project: &str) -> Option<Self> {
        Self::from_cookie(head, keys, project, &parameter(head, "state")?).filter(|flow| head.uri.path() == flow.path())
    }

    fn path(&self) -> String {
        format!("{RESERVED_PATH}callback/{}", self.provider)
    }

    pub fn redirect_uri(&self) -> String {
        format!("{}{}", self.origin, self.path())
    }

    /// The challenge of PKCE, by the method S256.
    pub fn challenge(&self) -> String {
        URL_SAFE_NO_PAD.encode(Digest::of(self.verifier.as_bytes()).0)
    }

    /// Sets its cookie, and removes the oldest ones.
    pub fn store_in_cookie(
        &self,
        response: &mut Response<Bytes>,
        head: &Parts,
        keys: &Keys,
        project: &str,
    ) -> Result<(), Refusal> {
        let text = serde_json::to_vec(self).ok().and_then(|bytes| keys.protect(&purpose(project, &self.state), &bytes));
        let text = text.ok_or_else(|| Refusal::new(Cause::PreconditionFailed, NO_KEY))?;
        let mut bytes = 0;
        for (name, value) in cookies(head).rev().filter(|(name, _)| name.starts_with(COOKIE_PREFIX)) {
            bytes += name.len() + value.len();
            if bytes > EARLIER_BYTES_MAX {
                set_cookie(response, head, name, "", 0);
            }
        }
        set_cookie(response, head, &format!("{COOKIE_PREFIX}{}", self.state), &text, LIFETIME_S);
        Ok(())
    }

    /// Removes its cookie.
    pub fn remove_cookie(&self, response: &mut Response<Bytes>, head: &Parts) {
        set_cookie(response, head, &format!("{COOKIE_PREFIX}{}", self.state), "", 0);
    }
}
