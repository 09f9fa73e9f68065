//! Checks callers by this host's copy of the directory. Owns that whatever rests on the directory needs a recent confirmation
//! that the copy is current (`host::confirmations`), and that no stream outlasts its caller's credentials.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use telegraft_config::settings::AccessSettings;
use telegraft_directory::{Access, Grant, Permission, State};
use telegraft_server_base::refusal::{Cause, Refusal, ended};
use telegraft_server_member::host::{
    confirmations::{Confirmations, Confirmed},
    state::HostState,
};
use tokio::{
    sync::{Semaphore, watch},
    task::spawn_blocking,
};

use crate::{
    credentials::{Authenticator, Credentials, now_us},
    who::{Scope, Who},
};

/// Interval at which the credentials of a subscription are examined, for changes of the files with tokens and keys.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// The credentials of a call that may be a subscription, and who they have proven its caller to be.
#[derive(Clone)]
pub struct Proven {
    credentials: Credentials,
    who: Who,
    /// The directory when the call was admitted.
    directory: Arc<State>,
}

/// The permit of a subscription that rests on the directory. It is checked before each message. That includes the reports of its
/// position, so even a quiet subscription asks for a confirmation at each of them.
pub struct Permit {
    guard: Guard,
    proven: Proven,
    /// Covers the state in which the caller was last examined. `None` before the first delivery.
    confirmed: Option<Confirmed>,
}

impl Permit {
    /// Checks that the subscription may get more events.
    ///
    /// # Errors
    ///
    /// Returns the refusal that ends the subscription.
    pub async fn check(&mut self) -> Result<(), Refusal> {
        let Some(confirmations) = &self.guard.confirmations else { return Ok(()) };
        if self.confirmed.is_some_and(|confirmed| confirmations.lasts(confirmed)) {
            return Ok(());
        }
        let newest = confirmations.newest();
        self.confirmed =
            Some(if confirmations.lasts(newest) { newest } else { Box::pin(self.guard.confirm()).await? });
        let Proven { credentials, who, directory } = &self.proven;
        let (allowed, now) = (self.guard.allowed(who, &directory.access), self.guard.directory.borrow().clone());
        Box::pin(self.guard.check_unchanged(credentials, (who, &allowed), &now.access)).await.map(drop)
    }
}

/// Checks calls. Cheap to clone.
#[derive(Clone)]
pub struct Guard {
    authenticator: Arc<Authenticator>,
    directory: watch::Receiver<Arc<State>>,
    /// `None` on a host that belongs to no cluster, and for the rescue of one whose directory is quarantined.
    confirmations: Option<Arc<Confirmations>>,
}

impl Guard {
    /// Creates the guard of a host.
    pub fn new(authenticator: Arc<Authenticator>, host: &HostState) -> Self {
        Self { authenticator, directory: host.directory.subscribe(), confirmations: Some(host.confirmations.clone()) }
    }

    /// Creates the guard of a host that has no directory yet, so that only its settings give permissions.
    pub fn without_cluster(authenticator: Arc<Authenticator>) -> Self {
        Self { authenticator, directory: watch::channel(Arc::default()).1, confirmations: None }
    }

    /// A guard that trusts this host's copy of the directory, however old it is.
    pub fn without_confirmations(&self) -> Self {
        Self { confirmations: None, ..self.clone() }
    }

    /// The host's settings of access control.
    pub fn settings(&self) -> &AccessSettings {
        &self.authenticator.settings
    }

    /// Whether this host belongs to `telegraft dev`.
    pub fn has_test_users(&self) -> bool {
        self.authenticator.test_users.exist()
    }

    /// Prepares the check of a caller that another host has authenticated. That host answers for the credentials, but the
    /// permissions of roles are those that this one knows.
    pub async fn confirm_roles(&self, forwarded: &Who) -> Result<(), Refusal> {
        let has_stored_role = forwarded.has_stored_role(self.settings(), &self.directory.borrow());
        if has_stored_role && !self.confirmations.as_ref().is_none_or(|all| all.lasts(all.newest())) {
            Box::pin(self.confirm()).await?;
        }
        Ok(())
    }

    /// Refuses a caller that lacks a permission.
    pub fn check(&self, who: &Who, permission: Permission, scope: Scope<'_>) -> Result<(), Refusal> {
        let is_permitted = who.has((self.settings(), &self.directory.borrow().access), permission, scope);
        if is_permitted { Ok(()) } else { Err(who.refusal(permission, scope)) }
    }

    /// Keeps the credentials of a stream of calls.
    pub fn renewal(&self, credentials: Credentials) -> Renewal {
        Renewal { guard: self.clone(), credentials }
    }

    /// Keeps the credentials of a call that may be a subscription.
    pub fn proven(&self, credentials: Credentials, who: Who) -> Proven {
        Proven { credentials, who, directory: self.directory.borrow().clone() }
    }

    /// Waits until the credentials of a subscription are no longer valid, or its caller's roles have changed.
    pub fn until_changed(&self, proven: Proven) -> impl Future<Output = Refusal> + use<> {
        let (mut guard, Proven { credentials, who, directory }) = (self.clone(), proven);
        let allowed = guard.allowed(&who, &directory.access);
        async move {
            loop {
                let access = guard.directory.borrow_and_update().access.clone();
                let now = match guard.check_unchanged(&credentials, (&who, &allowed), &access).await {
                    Ok(now) => now,
                    Err(refusal) => return refusal,
                };
                let expires_us = now.identity().map(|identity| identity.expires_us).filter(|at| *at > 0);
                let left = expires_us.map(|at| Duration::from_micros(at.saturating_sub(now_us())));
                let pause = left.unwrap_or(RENEWAL_INTERVAL).min(RENEWAL_INTERVAL);
                // Most entries of the directory are about something else.
                let changed =
                    async { guard.directory.wait_for(|state| !state.access.is_clone_of(&access)).await.map(drop) };
                if let Ok(Err(_)) = tokio::time::timeout(pause, changed).await {
                    return ended(Cause::Stopping, "this host is stopping");
                }
            }
        }
    }

    /// The permit of a subscription; `None` if it does not rest on the directory.
    pub fn permit(&self, proven: &Proven) -> Option<Permit> {
        self.rests_on_directory(&proven.who).then(|| Permit {
            guard: self.clone(),
            proven: proven.clone(),
            confirmed: None,
        })
    }

    /// Fails unless credentials still prove `who`, and `access` gives it what was `allowed`. Returns the caller with its
    /// present expiry, which a token's rotation changes.
    async fn check_unchanged(
        &self,
        credentials: &Credentials,
        (who, allowed): (&Who, &[[bool; 2]]),
        access: &Access,
    ) -> Result<Who, Refusal> {
        let now = self.verify(credentials, None).await?;
        let [one, other] = [&now, who].map(|who| who.identity().map(|is| (&is.actor, &is.grants, &is.claims)));
        let is_same = one == other && self.allowed(&now, access) == allowed;
        if is_same { Ok(now) } else { Err(ended(Cause::Resume, "its caller's roles have changed")) }
    }

    /// Finds out who a caller is, by a directory that is recent enough if that matters.
    pub async fn authenticate(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        let Some(confirmations) = &self.confirmations else { return self.verify(credentials, address).await };
        let confirmed = confirmations.newest();
        match self.verify(credentials, address).await {
            Ok(who) if !self.rests_on_directory(&who) || confirmations.lasts(confirmed) => return Ok(who),
            // Another host may have just created a token that this one does not know.
            Err(refusal) if !credentials.has_created_token() => return Err(refusal),
            _ => {}
        }
        Box::pin(self.confirm()).await?;
        self.verify(credentials, address).await
    }

    fn rests_on_directory(&self, who: &Who) -> bool {
        let settings = self.settings();
        who.has_stored_credentials(settings) || who.has_stored_role(settings, &self.directory.borrow())
    }

    /// Waits until this host has every change of the directory that was acknowledged before.
    async fn confirm(&self) -> Result<Confirmed, Refusal> {
        let confirmed = match &self.confirmations {
            Some(confirmations) => confirmations.confirm().await,
            None => None,
        };
        confirmed.ok_or_else(|| {
            let message = "this host runs, but no majority confirms that its tokens, grants and roles are current \
                           (access.revocation_time): ask another host, or call as an admin of its configuration, such as with the \
                           token in access.admin_token_file";
            Refusal::new(Cause::NotCaughtUp, message)
        })
    }

    /// For each grant of a caller, whether it gives the permissions that subscriptions need.
    fn allowed(&self, who: &Who, access: &Access) -> Vec<[bool; 2]> {
        let gives =
            |grant: &String| [Permission::Read, Permission::Sql].map(|needed| access.gives(Grant::of(grant), needed));
        who.grants(self.settings()).map(gives).collect()
    }

    fn identify(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        // A JWT is verified without holding the directory's lock.
        let directory = self.directory.borrow().clone();
        Ok(Who::Client { identity: self.authenticator.identify(credentials, &directory.access)?, address })
    }

    /// Like [`Self::identify`], on another thread if that takes long.
    async fn verify(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        let Some(jwt) = self.authenticator.unverified(credentials) else { return self.identify(credentials, address) };
        Box::pin(self.authenticator.issuers.fetch_key_of(jwt)).await;
        Box::pin(self.identify_aside(credentials.clone(), address)).await
    }

    /// Verifies a JWT on another thread, one at a time: anybody can send one, and the I/O threads also carry Raft.
    async fn identify_aside(&self, credentials: Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        static TURN: Semaphore = Semaphore::const_new(1);
        let (turn, guard) = (TURN.acquire().await, self.clone());
        let identify = move || {
            let _turn = turn;
            guard.identify(&credentials, address)
        };
        // The caller is not authenticated, so it does not get the panic's text.
        let panicked = |_| Refusal::defect("the check of a JWT panicked: this is a bug in Telegraft; please report it");
        spawn_blocking(identify).await.map_err(panicked)?
    }
}

/// The credentials of a stream. They are examined again for each of its calls, so that a stream does not outlast them.
#[derive(Clone)]
pub struct Renewal {
    guard: Guard,
    credentials: Credentials,
}

impl Renewal {
    /// Who the credentials prove the caller to be now.
    ///
    /// # Errors
    ///
    /// Refuses a token that has expired or was revoked, or of which this host cannot tell.
    pub async fn who(&self) -> Result<Who, Refusal> {
        self.guard.authenticate(&self.credentials, None).await
    }
}
