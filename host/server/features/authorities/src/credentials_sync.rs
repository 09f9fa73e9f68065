//! The controller that makes this host sign with the directory's CAs, and stores them in its credentials folder.
//!
//! The host switches even if its disk refuses the write, so that it stops trusting a retired CA. It then does not
//! announce the new CA, and the others keep trusting the one with which it would start again.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use telegraft_conditions::kinds::security::CREDENTIALS_NOT_STORED;
use telegraft_config::managed::{AuthorityRole, HostCredentials, ManagedAuthority};
use telegraft_directory::State;
use telegraft_proto::internal::SealedAuthority;
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};
use tokio::task::spawn_blocking;

use crate::{
    credentials::OwnCredentials,
    store::{AuthorityStore, ROLES, is_copy_of, own_authority, sealed_authority},
};

/// The longest pause before the next attempt.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Follows the directory's CAs.
pub(crate) struct CredentialsSync {
    pub(crate) directory: DirectoryHandle,
    pub(crate) store: AuthorityStore,
    pub(crate) own: Arc<OwnCredentials>,
}

impl Controller for CredentialsSync {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("credentials_sync", Scope::Host)
            .scan_on_change(self.directory.host.directory.subscribe())
            .retry_pause_max(RETRY_PAUSE_MAX)
            .cancellation(Cancellation::Never)
            .fails_as(&CREDENTIALS_NOT_STORED)
    }

    fn keys(&self) -> Vec<()> {
        let state = self.directory.host.directory.current();
        let is_outdated = |credentials: Option<Arc<HostCredentials>>| {
            credentials.is_none_or(|credentials| {
                credentials.founding.is_some() || !holds_for_both(&credentials, &state, is_copy_of)
            })
        };
        let has_work = state.managed.is_some() && (is_outdated(self.own.current()) || is_outdated(self.own.stored()));
        if has_work && !self.own.is_removed() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let current = self.own.current().context("this host has no credentials")?;
        let mut state = self.directory.host.directory.current();
        // A host that has just enrolled may be ahead of its own copy of the directory. Only a majority can say that its
        // credentials are the wrong ones.
        if !holds_for_both(&current, &state, is_at_most) {
            let confirmed = self.directory.current_state(self.directory.replica.writes.deadline(None)).await;
            let Ok(confirmed) = confirmed else { return Ok(Next::Postponed(RETRY_PAUSE_MAX)) };
            state = confirmed;
        }
        let wanted = HostCredentials {
            name: current.name.clone(),
            client_authority: self.store.open(&state, AuthorityRole::Client)?,
            peer_authority: self.store.open(&state, AuthorityRole::Peer)?,
            founding: None,
        };
        let own = self.own.clone();
        spawn_blocking(move || own.switch_to(wanted).and_then(|()| own.store_current())).await??;
        Ok(Next::AtNextScan)
    }
}

/// Whether a relation holds between each CA of `credentials` and the same CA of the directory.
fn holds_for_both(
    credentials: &HostCredentials,
    state: &State,
    relation: fn(&ManagedAuthority, &SealedAuthority) -> bool,
) -> bool {
    let holds =
        |role| sealed_authority(state, role).is_ok_and(|sealed| relation(own_authority(credentials, role), sealed));
    ROLES.into_iter().all(holds)
}

/// Whether `sealed` is the same as `own`, or follows it by a rotation or a retirement.
fn is_at_most(own: &ManagedAuthority, sealed: &SealedAuthority) -> bool {
    sealed.generation > own.generation() || is_copy_of(own, sealed) || is_copy_of(&own.without_earlier_cas(), sealed)
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use telegraft_config::managed::SecretKeys;
    use telegraft_server_outside::keys::Keys;

    use super::*;
    use crate::store::seal;

    #[test]
    fn an_outdated_directory_takes_no_rotation_or_retirement_back() {
        let now = SystemTime::now();
        let keys = Keys::parse(&SecretKeys::random().to_key_file()).unwrap();
        let first = ManagedAuthority::create(AuthorityRole::Peer, now).unwrap();
        let rotated = first.rotate(now).unwrap();
        let history = [first.clone(), rotated.clone(), rotated.without_earlier_cas()];
        for (own_position, own) in history.iter().enumerate() {
            for (position, stored) in history.iter().enumerate() {
                assert_eq!(is_at_most(own, &seal(&keys, stored).unwrap()), own_position <= position);
            }
        }
        assert!(!is_at_most(&rotated, &seal(&keys, &first.rotate(now).unwrap()).unwrap()));
    }
}
