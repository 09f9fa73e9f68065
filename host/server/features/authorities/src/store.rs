//! The CAs in the directory. Each is encrypted like a secret, and bound to a name that no secret can have.

use std::{sync::Arc, time::UNIX_EPOCH};

use telegraft_config::managed::{AuthorityRole, HostCredentials, ManagedAuthority, SecretKeys};
use telegraft_directory::State;
use telegraft_ports::chain;
use telegraft_proto::internal::{
    ChangeCertificates, ReplaceAuthority, Rule, SealedAuthority, change_certificates::Change, directory_command::Body,
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_outside::keys::{KeyFile, Keys};
use tokio::task::spawn_blocking;

use crate::credentials::OwnCredentials;

/// Stands for the machines to which an encrypted CA is bound.
const BINDING: &str = "the cluster";

/// Both CAs of a cluster.
pub(crate) const ROLES: [AuthorityRole; 2] = [AuthorityRole::Client, AuthorityRole::Peer];

/// Reads and encrypts the cluster's CAs. Cheap to clone.
#[derive(Clone)]
pub struct AuthorityStore {
    pub(crate) keys: Arc<KeyFile>,
    /// `None` unless this host has managed certificates.
    pub(crate) own: Option<Arc<OwnCredentials>>,
}

impl AuthorityStore {
    /// The store of a host without managed certificates.
    pub fn without_credentials(keys: Arc<KeyFile>) -> Self {
        Self { keys, own: None }
    }

    /// Whether this host has created a cluster whose directory lacks the first tokens, so that no admin could call it.
    pub fn is_founding(&self, state: &State) -> bool {
        let credentials = self.own.as_ref().and_then(|own| own.current());
        let founding = credentials.as_ref().and_then(|credentials| credentials.founding.as_ref());
        state.managed.is_none() && founding.is_some_and(|founding| !founding.is_move)
    }

    /// A CA of the directory, with its key. If this host has a copy, it needs no key of secrets. So a CA whose key of
    /// secrets was removed too early can still be encrypted again.
    pub(crate) fn open(&self, state: &State, role: AuthorityRole) -> Result<ManagedAuthority, Refusal> {
        let sealed = sealed_authority(state, role)?;
        if let Some(credentials) = self.own.as_ref().and_then(|own| own.current())
            && is_copy_of(own_authority(&credentials, role), sealed)
        {
            return Ok(own_authority(&credentials, role).clone());
        }
        unseal(&self.keys.current(), sealed)
    }

    /// Encrypts a CA with the first key that the file has now.
    pub(crate) async fn seal(&self, authority: &ManagedAuthority) -> Result<SealedAuthority, Refusal> {
        seal(&*self.keys.fresh().await?, authority)
    }

    /// The command that replaces the CA of `state` which has the role of `new`, unless that has changed since.
    pub(crate) async fn replacement(&self, state: &State, new: &ManagedAuthority) -> Result<ReplaceAuthority, Refusal> {
        let replaces = sealed_authority(state, new.role())?.encrypted.clone();
        Ok(ReplaceAuthority { authority: Some(self.seal(new).await?), replaces, ..ReplaceAuthority::default() })
    }

    /// The keys of secrets, as the file has them now.
    pub(crate) async fn secret_keys(&self) -> Result<SecretKeys, Refusal> {
        let file = self.keys.clone();
        let read = move || SecretKeys::from_key_file(&file.read_text()?);
        run_blocking("this host cannot read its keys of secrets", read).await
    }
}

/// Runs work that reads a file or signs. `failure` begins the message of a refusal.
pub(crate) async fn run_blocking<T: Send + 'static>(
    failure: &str,
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Refusal> {
    let result =
        spawn_blocking(work).await.map_err(|error| Refusal::defect("work on a CA panicked").caused_by(error))?;
    result.map_err(|error| Refusal::new(Cause::PreconditionFailed, format!("{failure}: {}", chain(&*error))))
}

/// The ids by which encrypted records name these keys.
pub(crate) fn key_ids(keys: &SecretKeys) -> anyhow::Result<Vec<String>> {
    Ok(Keys::parse(&keys.to_key_file())?.ids().map(str::to_owned).collect())
}

/// Wraps a change in a command of the directory.
pub(crate) fn body(change: Change) -> Body {
    Body::ChangeCertificates(ChangeCertificates { change: Some(change) })
}

/// The word for a CA in messages and metrics.
pub(crate) fn role_name(role: AuthorityRole) -> &'static str {
    match role {
        AuthorityRole::Client => "client",
        AuthorityRole::Peer => "peer",
    }
}

/// One CA of a host's credentials.
pub(crate) fn own_authority(credentials: &HostCredentials, role: AuthorityRole) -> &ManagedAuthority {
    match role {
        AuthorityRole::Client => &credentials.client_authority,
        AuthorityRole::Peer => &credentials.peer_authority,
    }
}

/// One CA of the directory. Fails with advice if the cluster has no managed certificates.
pub(crate) fn sealed_authority(state: &State, role: AuthorityRole) -> Result<&SealedAuthority, Refusal> {
    let sealed = match role {
        AuthorityRole::Client => state.client_authority(),
        AuthorityRole::Peer => state.peer_authority(),
    };
    let advice = "this cluster has no managed certificates, so a new host joins with `--join` and a member's peer address. \
                  To move to them, begin by restarting one member with `--create DIR`, as docs/operating/tls.md describes";
    sealed.ok_or_else(|| Refusal::new(Cause::PreconditionFailed, advice))
}

/// Whether `sealed` has the same content as `authority`.
pub(crate) fn is_copy_of(authority: &ManagedAuthority, sealed: &SealedAuthority) -> bool {
    sealed.pin == authority.pin().0.0[..]
        && sealed.generation == authority.generation()
        && sealed.has_earlier_cas == authority.has_earlier_cas()
}

/// Whether `later` is `earlier`, or has come from it by rotations that its chain still shows.
pub(crate) fn descends_from(later: &ManagedAuthority, earlier: &ManagedAuthority) -> bool {
    later.role() == earlier.role() && later.trusted_cas().contains(earlier.ca())
}

fn binding(is_for_peers: bool) -> Rule {
    let name = if is_for_peers { "peer CA" } else { "client CA" };
    Rule { machines: BINDING.to_owned(), name: name.to_owned(), ..Rule::default() }
}

pub(crate) fn seal(keys: &Keys, authority: &ManagedAuthority) -> Result<SealedAuthority, Refusal> {
    let is_for_peers = authority.role() == AuthorityRole::Peer;
    let text = authority.to_toml().map_err(|error| Refusal::defect("a CA cannot be encoded").caused_by(error))?;
    let Rule { key_id, encrypted, .. } = keys.seal(binding(is_for_peers), &text)?;
    let expires = authority.expires().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(SealedAuthority {
        is_for_peers,
        generation: authority.generation(),
        pin: authority.pin().0.0.to_vec().into(),
        expires_us: u64::try_from(expires.as_micros()).unwrap_or(u64::MAX),
        has_earlier_cas: authority.has_earlier_cas(),
        key_id,
        encrypted,
    })
}

pub(crate) fn unseal(keys: &Keys, sealed: &SealedAuthority) -> Result<ManagedAuthority, Refusal> {
    let SealedAuthority { is_for_peers, key_id, encrypted, .. } = sealed.clone();
    let secret = Rule { key_id, encrypted, ..binding(is_for_peers) };
    let refuse = |why: String| Refusal::new(Cause::PreconditionFailed, format!("the {} {why}", secret.name));
    let text = keys.decrypt(&secret);
    let text =
        text.ok_or_else(|| refuse(format!("needs the key of secrets {}, which this host lacks", secret.key_id)))?;
    ManagedAuthority::from_toml(&text).map_err(|error| refuse(format!("cannot be used: {}", chain(&*error))))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    fn random_keys() -> Keys {
        Keys::parse(&SecretKeys::random().to_key_file()).unwrap()
    }

    #[test]
    fn a_sealed_ca_opens_only_with_its_key_and_in_its_role() {
        let keys = random_keys();
        let authority = ManagedAuthority::create(AuthorityRole::Client, SystemTime::now()).unwrap();
        let sealed = seal(&keys, &authority).unwrap();
        assert!(is_copy_of(&authority, &sealed));
        assert_eq!(unseal(&keys, &sealed).unwrap(), authority);
        assert!(unseal(&random_keys(), &sealed).unwrap_err().message.contains(&sealed.key_id));
        assert!(unseal(&keys, &SealedAuthority { is_for_peers: true, ..sealed }).is_err());
    }

    #[test]
    fn a_ca_descends_from_its_predecessors_and_from_no_sibling() {
        let now = SystemTime::now();
        let first = ManagedAuthority::create(AuthorityRole::Client, now).unwrap();
        let second = first.rotate(now).unwrap();
        let third = second.rotate(now).unwrap();
        assert!(descends_from(&first, &first) && descends_from(&third, &first));
        assert!(!descends_from(&first, &second));
        assert!(!descends_from(&third, &first.rotate(now).unwrap()));
    }
}
