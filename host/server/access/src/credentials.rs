//! Authentication: from a caller's token or certificate to its identity. Also defines the form of tokens, and reads the
//! file with the admin token.

use std::{
    sync::{Arc, OnceLock},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::ensure;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use sha2::{Digest as _, Sha256};
use telegraft_conditions::Condition;
use telegraft_config::{
    managed::{FoundingToken, TOKEN_PREFIX, TokenSecret},
    settings::TEST_USER_PREFIX,
};
use telegraft_directory::{ADMIN_ROLE, State, is_invitation};
use telegraft_proto::internal::{AccessKind, AccessRecord, Actor, Identity};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_controllers::Controllers;
use telegraft_server_member::host::{
    confirmations::{ConfirmedDirectory, unconfirmed},
    live_settings::LiveSettings,
    state::HostState,
};
use telegraft_server_outside::keys::KeyFile;

use crate::{
    credential_files::WatchedFile,
    credential_reload::{CredentialFile, CredentialReload},
    issuer_refresh::{IssuerCopies, IssuerRefresh},
    issuers::Issuers,
    jwt,
    test_users::{self, TestUsers},
};

// An identity's *proof* names the kind of credentials that it comes from.

/// The proof of an identity that comes from a client certificate.
pub const CERTIFICATE_PROOF: &str = "certificate";
/// The proof of an identity that comes from a token in the directory.
pub const TOKEN_PROOF: &str = "token";
/// The proof of an identity that comes from the token of the active recovery file, which needs no confirmation.
const RECOVERY_PROOF: &str = "recovery-file";
/// The proof of the identity of a user who has signed in to a project.
pub const LOGIN_PROOF: &str = "login";
/// Minimum length of the admin token, in bytes. Nothing but its length keeps it from being guessed.
const ADMIN_TOKEN_BYTES_MIN: usize = 24;
/// The schemes of authentication that a browser uses by itself when a proxy asks for them. Any other scheme is a
/// client's mistake, which gets a clear refusal.
const PROXY_SCHEMES: [&str; 4] = ["basic", "digest", "negotiate", "ntlm"];

/// Creates the text of a token, with 256 random bits.
pub fn new_token() -> String {
    TokenSecret::random().expose().to_owned()
}

/// What is kept of a token. Only hashes are compared, so the time of a comparison says nothing about a token.
pub fn hash_token(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// The current time, in microseconds since the Unix epoch.
pub fn now_us() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

/// The header `authorization` of a request, unless it is meant for a proxy. A browser adds a proxy's password to each
/// request, so that password must neither get a visitor refused nor hide a login.
pub fn own_authorization(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get_all(AUTHORIZATION).iter().find(|value| !is_for_proxy(value))
}

fn is_for_proxy(authorization: &HeaderValue) -> bool {
    let scheme = authorization.as_bytes().split(|byte| *byte == b' ').next().unwrap_or_default();
    PROXY_SCHEMES.iter().any(|known| scheme.eq_ignore_ascii_case(known.as_bytes()))
}

/// What a caller presents. A token takes precedence, so that a gateway with a certificate can pass its users' tokens.
#[derive(Clone, Default)]
pub struct Credentials {
    authorization: Option<HeaderValue>,
    /// The common name of the connection's verified certificate.
    certificate: Option<Arc<str>>,
}

impl Credentials {
    /// The credentials of a call.
    pub fn from_request(headers: &HeaderMap, certificate: Option<&Arc<str>>) -> Self {
        Self { authorization: own_authorization(headers).cloned(), certificate: certificate.cloned() }
    }

    /// Whether the caller presents nothing.
    pub fn is_empty(&self) -> bool {
        self.authorization.is_none() && self.certificate.is_none()
    }

    /// The bearer token (RFC 6750, section 2.1).
    pub(crate) fn token(&self) -> Option<&str> {
        let (scheme, token) = self.authorization.as_ref()?.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    }

    /// Whether there is a token that looks like one that a cluster has created.
    pub fn has_cluster_token(&self) -> bool {
        self.token().is_some_and(|token| token.starts_with(TOKEN_PREFIX))
    }
}

fn admin_token_hash(text: &str) -> anyhow::Result<[u8; 32]> {
    let token = text.trim();
    ensure!(
        token.len() >= ADMIN_TOKEN_BYTES_MIN && token.bytes().all(|byte| byte.is_ascii_graphic()),
        "it must have one word of at least {ADMIN_TOKEN_BYTES_MIN} ASCII characters, such as `openssl rand -hex 32` prints"
    );
    Ok(hash_token(token))
}

/// The directory's tokens and grants, for one caller.
pub enum DirectoryRecords {
    /// The records of this state, which a majority has recently confirmed to be current.
    Confirmed(ConfirmedDirectory),
    /// The records may be needed, but no majority confirms this host's copy.
    Unconfirmed,
    /// The caller's credentials do not [depend on the records](Authenticator::may_need_records).
    Unneeded,
}

/// What a caller wants to do, as far as that decides whether its token needs a confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It reads the state of hosts and replicas, and no data or log.
    Diagnosis,
    /// Anything else.
    Other,
}

/// Finds out who callers are.
pub struct Authenticator {
    /// The host's settings.
    pub(crate) live: Arc<LiveSettings>,
    admin_token: Option<Arc<WatchedFile<[u8; 32]>>>,
    /// The admin tokens of the cluster that this host may create.
    founding_tokens: OnceLock<Vec<FoundingToken>>,
    /// The issuers of JWTs.
    pub issuers: Arc<Issuers>,
    /// The users of `telegraft dev`.
    pub test_users: TestUsers,
    /// The keys of logins.
    pub(crate) keys: Arc<KeyFile>,
    reload: Arc<CredentialReload>,
}

impl Authenticator {
    /// Reads the files that the settings name, and follows their changes and the issuers' keys. Must be called within
    /// the runtime.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or has the wrong content.
    pub fn start(live: Arc<LiveSettings>, keys: Arc<KeyFile>, controllers: &Controllers) -> anyhow::Result<Arc<Self>> {
        let settings = live.current();
        let admin_token =
            WatchedFile::read(&settings.access.admin_token_file, "access.admin_token_file", admin_token_hash)?;
        let issuers = Arc::new(Issuers::read(live.clone())?);
        controllers.start(IssuerRefresh { issuers: issuers.clone() });
        let test_users = TestUsers::read(&settings)?;
        let mut files: Vec<CredentialFile> = issuers.key_files().map(CredentialFile::IssuerKeys).collect();
        files.extend(admin_token.clone().map(CredentialFile::AdminToken));
        files.extend(test_users.file().map(CredentialFile::TestUsers));
        if keys.is_configured() {
            files.push(CredentialFile::SecretKeys(keys.clone()));
        }
        let reload = CredentialReload::new(files);
        controllers.start_shared(reload.clone());
        Ok(Arc::new(Self { live, admin_token, founding_tokens: OnceLock::new(), issuers, test_users, keys, reload }))
    }

    /// Sets the admin tokens of the cluster that this host may create. They count only while it has no directory.
    pub fn set_founding_tokens(&self, tokens: Vec<FoundingToken>) {
        self.founding_tokens.get_or_init(|| tokens);
    }

    /// Whether a caller has one of the [founding tokens](Self::set_founding_tokens).
    pub(crate) fn is_founder(&self, credentials: &Credentials) -> bool {
        let Some(hash) = credentials.token().map(hash_token) else { return false };
        self.founding_tokens.get().into_iter().flatten().any(|token| token.sha256.0 == hash)
    }

    /// Starts what needs a member with its own data folder: the copies of the issuers' keys, and the fingerprints that
    /// other hosts get.
    pub fn start_as_member(&self, host: &Arc<HostState>, controllers: &Controllers) {
        controllers.start(IssuerCopies { issuers: self.issuers.clone() });
        self.reload.share_fingerprints(host);
    }

    /// The issuers whose keys this host cannot fetch, and the secrets whose keys it lacks.
    pub fn conditions(&self, directory: &State) -> Vec<Condition> {
        let of_issuers = self.issuers.fetch_failures().into_iter().filter_map(|(_, failure)| failure);
        of_issuers.chain(self.keys.current().missing_keys_condition(directory)).collect()
    }

    /// Whether [`Self::identify`] may need the directory's records, so that the caller must get a confirmed state
    /// first. This host's `copy` may be outdated. That is safe: a wrong `false` only withholds grants, and never adds
    /// any.
    pub fn may_need_records(&self, credentials: &Credentials, copy: &State) -> bool {
        // On an open host, a certificate matters only if the directory gives it grants. Where access is required, it
        // counts only without a token, and an admin's certificate needs no records unless they add grants.
        let is_granted = |name: &str| copy.needs_confirmation(AccessKind::Certificate, name);
        let by_certificate = |name: &str| {
            if self.is_required() {
                credentials.authorization.is_none() && (!self.is_admin_certificate(name) || is_granted(name))
            } else {
                is_granted(name)
            }
        };
        credentials.has_cluster_token() || credentials.certificate.as_deref().is_some_and(by_certificate)
    }

    /// Whether calls need a permission now.
    pub fn is_required(&self) -> bool {
        self.live.current().access.required
    }

    fn is_admin_certificate(&self, name: &str) -> bool {
        self.live.current().access.admin_certificates.iter().any(|admin| admin == name)
    }

    /// The identity that credentials prove, according to the directory's `records`. `None` for an anonymous caller.
    ///
    /// # Errors
    ///
    /// Refuses a token that is unknown, revoked or expired. Its holder is never taken for an anonymous caller.
    pub fn identify(
        &self,
        credentials: &Credentials,
        records: &DirectoryRecords,
    ) -> Result<Option<Arc<Identity>>, Refusal> {
        let refuse = |message: &str| Refusal::new(Cause::Unauthenticated, message);
        if let Some(token) = credentials.token()
            && let Some(identity) = self.identify_token(token, records)?
        {
            return if has_expired(&identity) {
                Err(refuse("the token has expired: get a new one"))
            } else {
                Ok(Some(identity))
            };
        }
        // An open host ignores the tokens of others, such as a proxy.
        if credentials.authorization.is_some() && self.is_required() {
            let is_bearer = credentials.token().is_some();
            return Err(refuse(if is_bearer {
                "this host does not know the token"
            } else {
                "the metadata `authorization` must be `Bearer TOKEN`"
            }));
        }
        let Some(name) = credentials.certificate.as_deref() else { return Ok(None) };
        let is_admin = self.is_admin_certificate(name);
        let granted = match records {
            DirectoryRecords::Confirmed(directory) => directory.access.get(AccessKind::Certificate, name),
            // An admin from the settings stays one without a majority, so that it can repair the cluster.
            DirectoryRecords::Unconfirmed if !is_admin => return Err(unconfirmed()),
            DirectoryRecords::Unconfirmed | DirectoryRecords::Unneeded => None,
        };
        let granted = granted.into_iter().flat_map(|record| record.grants.clone());
        let grants = granted.chain(is_admin.then(|| ADMIN_ROLE.to_owned())).collect();
        Ok(Some(new_identity(name, CERTIFICATE_PROOF, grants, 0)))
    }

    /// Refuses a JWT whose principal is the name of a token, because a module could not tell its user from that token's
    /// holder. This host's `copy` of the directory may lack a token that was created a moment ago.
    pub(crate) fn check_jwt_principal(&self, actor: &Actor, copy: &State) -> Result<(), Refusal> {
        if actor.proof != jwt::PROOF {
            return Ok(());
        }
        let is_admin_token = self.admin_token.is_some() && actor.principal == ADMIN_ROLE;
        let is_stored_token = copy.needs_confirmation(AccessKind::Token, &actor.principal);
        if is_admin_token || is_stored_token {
            let message = "the JWT is not accepted: its principal is the name of one of the cluster's tokens";
            return Err(Refusal::new(Cause::Unauthenticated, message));
        }
        Ok(())
    }

    /// The JWT whose signature [`Self::identify`] would have to verify, which takes up to a millisecond.
    pub fn unverified_jwt<'a>(&self, credentials: &'a Credentials) -> Option<&'a str> {
        credentials
            .token()
            .filter(|token| self.may_be_jwt(token) && self.issuers.cached_identity(&hash_token(token)).is_none())
    }

    fn may_be_jwt(&self, token: &str) -> bool {
        !self.issuers.is_empty() && token.contains('.') && !token.starts_with(TEST_USER_PREFIX)
    }

    /// Tries a token as the admin token, a test user's, one that the cluster has created, and a JWT, in this order.
    /// `None` if the token is of no kind that this host accepts.
    fn identify_token(&self, token: &str, records: &DirectoryRecords) -> Result<Option<Arc<Identity>>, Refusal> {
        let hash = hash_token(token);
        let refuse = |message: &str| Refusal::new(Cause::Unauthenticated, message);
        if self.admin_token.as_ref().is_some_and(|admin| admin.with(|admin| *admin == hash)) {
            return Ok(Some(new_identity(ADMIN_ROLE, "admin-token", vec![ADMIN_ROLE.to_owned()], 0)));
        }
        if let Some((name, grants)) = self.test_users.identify(token, !self.is_required())? {
            return Ok(Some(new_identity(name, test_users::PROOF, grants, 0)));
        }
        if token.starts_with(TOKEN_PREFIX) {
            let unknown = || refuse("the token was revoked or rotated, or belongs to another cluster");
            let DirectoryRecords::Confirmed(directory) = records else { return Err(unconfirmed()) };
            let record = directory.access.token(&hash).ok_or_else(unknown)?;
            return stored_token_identity(record, &hash, directory).map(Some);
        }
        self.may_be_jwt(token).then(|| self.issuers.identify(token, hash)).transpose()
    }
}

/// Who has the secret with this `hash`, by which the `directory` has found the `record`. It may have expired.
fn stored_token_identity(record: &AccessRecord, hash: &[u8], directory: &State) -> Result<Arc<Identity>, Refusal> {
    let refuse = |message: &str| Refusal::new(Cause::Unauthenticated, message);
    if is_invitation(record) {
        return Err(refuse("this is the secret of an invitation, with which hosts can only join"));
    }
    // After a rotation, the record is also found by the hash of its former secret, for a grace period.
    let is_former = record.key != *hash;
    if is_former && record.old_expires_us <= now_us() {
        return Err(refuse("the token was rotated, and its former secret has expired: use the new one"));
    }
    let expires_us = if is_former { record.old_expires_us } else { record.expires_us };
    let proof = if directory.is_recovery_secret(hash) { RECOVERY_PROOF } else { TOKEN_PROOF };
    Ok(new_identity(&record.name, proof, record.grants.clone(), expires_us))
}

/// Identifies a caller by this host's `copy` of the directory, however old that is. `None` unless the cluster has
/// managed certificates, and the caller has a valid token that needs no confirmation for this `purpose`.
pub(crate) fn identify_for_repair(credentials: &Credentials, copy: &State, purpose: Purpose) -> Option<Arc<Identity>> {
    if copy.managed.is_none() || !credentials.has_cluster_token() {
        return None;
    }
    let hash = hash_token(credentials.token()?);
    if purpose != Purpose::Diagnosis && !copy.is_recovery_secret(&hash) {
        return None;
    }
    let identity = stored_token_identity(copy.token_for_repair(&hash)?, &hash, copy).ok()?;
    (!has_expired(&identity)).then_some(identity)
}

fn has_expired(identity: &Identity) -> bool {
    identity.expires_us != 0 && identity.expires_us <= now_us()
}

fn new_identity(principal: &str, proof: &str, grants: Vec<String>, expires_us: u64) -> Arc<Identity> {
    let actor = Actor { principal: principal.to_owned(), proof: proof.to_owned(), address: String::new() };
    Arc::new(Identity { actor: Some(actor), grants, expires_us, ..Identity::default() })
}
