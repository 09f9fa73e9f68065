//! Checks callers against this host's copy of the directory, and enforces two rules. A decision that depends on the
//! directory needs a recent confirmation that the copy is current (`host::confirmations`), so that an isolated host
//! does not accept a revoked token. And no stream outlasts its caller's credentials.
//!
//! With managed certificates, a diagnosis and the token of the recovery file need no confirmation, so that an operator
//! can repair a cluster that has no majority.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use http::Extensions;
use telegraft_config::settings::Settings;
use telegraft_directory::{Confirmation, Permission, State, SubscriptionPermissions};
use telegraft_proto::internal::{Identity, VisitorPass};
use telegraft_server_base::refusal::{Cause, Refusal, subscription_ended};
use telegraft_server_member::host::{
    confirmations::{Confirmations, unconfirmed},
    state::HostState,
};
use telegraft_site::sign_in::is_user_id;
use tokio::{
    sync::{Semaphore, watch},
    task::spawn_blocking,
    time::Instant,
};

use crate::{
    credentials::{Authenticator, Credentials, DirectoryRecords, Purpose, identify_for_repair, now_us},
    logins::{self, Logins},
    visitor_limits::{LimitedCall, OpenCall, VisitorLimits},
    visitors::{ProjectRequest, VisitorRulesCache},
    who::{MACHINE_PRINCIPAL_PREFIX, ROUTE_PRINCIPAL_PREFIX, Scope, Who, full_name},
};

/// Interval at which the credentials of a subscription are examined, for changes of the files with tokens and keys.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Refuses a principal with which a token, a certificate or a JWT would impersonate a user, a machine or a route.
fn check_not_reserved(principal: &str) -> Result<(), Refusal> {
    let owner = if is_user_id(principal) {
        "a user who has signed in"
    } else if principal.starts_with(MACHINE_PRINCIPAL_PREFIX) {
        "a machine"
    } else if principal.starts_with(ROUTE_PRINCIPAL_PREFIX) {
        "a project's route"
    } else {
        return Ok(());
    };
    Err(Refusal::new(Cause::Unauthenticated, format!("only {owner} can have this principal")))
}

/// The credentials of a call that may be a subscription, and who they have proven its caller to be.
#[derive(Clone)]
pub struct AuthenticatedCaller {
    credentials: Credentials,
    who: Who,
    /// The directory when the call was admitted.
    directory: Arc<State>,
    /// The settings at that time.
    settings: Arc<Settings>,
    /// Counts a visitor's call for its address, also while it is a stream.
    _open_call: Option<Arc<OpenCall>>,
}

/// A call that may be open to visitors.
pub struct VisitorCall<'a> {
    /// Its credentials, which may be empty.
    pub credentials: Credentials,
    /// What they have proven.
    pub who: Who,
    /// The machine that it names.
    pub machine: &'a str,
    /// Its method; `None` if that is in its message.
    pub method: Option<&'a str>,
    /// The permissions with all of which it would need no pass.
    pub permissions: &'static [Permission],
    /// The client's address, behind any trusted proxies.
    pub address: Option<IpAddr>,
    /// Whether the host makes the call to prepare the client's own.
    pub is_lookup: bool,
}

impl AuthenticatedCaller {
    /// The caller.
    pub fn who(&self) -> &Who {
        &self.who
    }

    /// What the caller was allowed when the call was admitted.
    fn allowance(&self) -> Allowance {
        Allowance::new(&self.who, &self.directory, &self.settings)
    }
}

/// What a caller may do in a subscription. It can only be compared.
#[derive(PartialEq, Eq)]
struct Allowance {
    permissions: SubscriptionPermissions,
    is_required: bool,
    anonymous_grants: Vec<String>,
}

impl Allowance {
    fn new(who: &Who, directory: &State, settings: &Settings) -> Self {
        Self {
            permissions: directory.subscription_permissions(who.grants(&settings.access)),
            is_required: settings.access.required,
            anonymous_grants: settings.access.anonymous.clone(),
        }
    }
}

/// The permit of a subscription that rests on the directory. It is checked before each message. That includes the
/// reports of its position, so even a quiet subscription asks for a confirmation at each of them.
pub struct Permit {
    guard: Guard,
    caller: AuthenticatedCaller,
    /// The confirmation of the state in which the caller was last checked. `None` before the first delivery.
    confirmed: Option<Confirmation>,
}

impl Permit {
    /// Checks that the subscription may get more events.
    ///
    /// # Errors
    ///
    /// Returns the refusal that ends the subscription.
    pub async fn check(&mut self) -> Result<(), Refusal> {
        let confirmations = &self.guard.confirmations;
        if self.confirmed.is_some_and(|confirmed| confirmations.is_valid(confirmed)) {
            return Ok(());
        }
        let current = confirmations.recent().await?;
        self.confirmed = Some(current.confirmation);
        let AuthenticatedCaller { credentials, who, .. } = &self.caller;
        let allowed = self.caller.allowance();
        Box::pin(self.guard.check_unchanged(credentials, who, &allowed, &current)).await.map(drop)
    }
}

/// Checks calls. Cheap to clone.
#[derive(Clone)]
pub struct Guard {
    authenticator: Arc<Authenticator>,
    directory: watch::Receiver<Arc<State>>,
    confirmations: Arc<Confirmations>,
    logins: Option<Arc<Logins>>,
    visitor_rules: Arc<VisitorRulesCache>,
    visitor_limits: Arc<VisitorLimits>,
}

impl Guard {
    /// Creates the guard of a host.
    pub fn new(authenticator: Arc<Authenticator>, host: &HostState) -> Self {
        let logins = Some(Arc::new(Logins::new(authenticator.clone(), host)));
        Self {
            authenticator,
            directory: host.directory.subscribe(),
            confirmations: host.confirmations.clone(),
            logins,
            visitor_rules: Arc::default(),
            visitor_limits: Arc::default(),
        }
    }

    /// Creates the guard of a host that has no directory yet, so that only its settings give permissions.
    pub fn without_cluster(authenticator: Arc<Authenticator>) -> Self {
        let directory = watch::channel(Arc::<State>::default()).1;
        Self {
            authenticator,
            confirmations: Arc::new(Confirmations::waived(directory.clone())),
            directory,
            logins: None,
            visitor_rules: Arc::default(),
            visitor_limits: Arc::default(),
        }
    }

    /// A guard that trusts this host's copy of the directory, however old it is.
    pub fn without_confirmations(&self) -> Self {
        Self { confirmations: Arc::new(Confirmations::waived(self.directory.clone())), ..self.clone() }
    }

    fn settings(&self) -> Arc<Settings> {
        self.authenticator.live.current()
    }

    /// Whether calls need a permission now.
    pub fn is_required(&self) -> bool {
        self.authenticator.is_required()
    }

    /// Waits until access control is turned on. That ends a subscription which an open host has not checked.
    pub fn until_required(&self) -> impl Future<Output = Refusal> + use<> {
        let mut versions = self.authenticator.live.subscribe();
        async move {
            if versions.wait_for(|applied| applied.effective.settings.access.required).await.is_err() {
                return subscription_ended(Cause::StartingOrStopping, "this host is stopping");
            }
            subscription_ended(Cause::Resume, "access control was turned on")
        }
    }

    /// Whether a caller has an admin token of the cluster that this host may create. Only a host without a directory may
    /// rely on that, because the token may have been revoked since.
    pub fn is_founder(&self, credentials: &Credentials) -> bool {
        self.authenticator.is_founder(credentials)
    }

    /// Whether this host belongs to `telegraft dev`.
    pub fn has_test_users(&self) -> bool {
        self.authenticator.test_users.exist()
    }

    /// The logins of projects' users; `None` on a host without a cluster.
    pub fn logins(&self) -> Option<&Logins> {
        self.logins.as_deref()
    }

    /// Gives `who` a recent confirmation if it has a role that the directory defines. Without one, such a role gives no
    /// permissions. Forwarded calls need this too, because each host looks up roles in its own copy of the directory.
    pub async fn confirm_roles(&self, who: &mut Who) -> Result<(), Refusal> {
        let has_stored_role = who.has_stored_role(&self.settings().access, &self.directory.borrow());
        if has_stored_role && let Who::Client { confirmation, .. } = who {
            *confirmation = Some(self.confirmations.recent().await?.confirmation);
        }
        Ok(())
    }

    /// Returns the caller of a request with these `extensions`. Under a project's access rules, it needs permissions.
    pub async fn apply_project_rules(&self, who: Who, extensions: &Extensions) -> Result<Who, Refusal> {
        if ProjectRequest::is_under_access_rules(extensions) { self.require_permissions(who).await } else { Ok(who) }
    }

    /// Returns a caller that needs permissions even on an open host.
    pub async fn require_permissions(&self, who: Who) -> Result<Who, Refusal> {
        let mut who = who.with_need_of_permission();
        Box::pin(self.confirm_roles(&mut who)).await.map(|()| who)
    }

    /// Whether any project has opened a method to visitors. This host's copy of the directory may be outdated, which
    /// is safe, because a pass needs a confirmation.
    pub fn has_open_methods(&self) -> bool {
        let directory = self.directory.borrow().clone();
        self.visitor_rules.has_open_methods(&directory)
    }

    /// Gives a call a pass for the methods that are open on its machine. Returns `None` if it needs none, or gets none.
    ///
    /// # Errors
    ///
    /// Fails if an anonymous caller's address has reached its limit, or if no majority confirms the rules.
    pub async fn admit_visitor(&self, call: VisitorCall<'_>) -> Result<Option<AuthenticatedCaller>, Refusal> {
        let VisitorCall { credentials, who, machine, method, permissions, address, is_lookup } = call;
        let machine = full_name(machine);
        let copy = self.directory.borrow().clone();
        let scope = Scope::Machine(machine);
        let is_permitted =
            permissions.iter().all(|permission| who.has_permission(&self.settings().access, &copy, *permission, scope));
        if is_permitted || self.visitor_rules.open_machine(&copy, machine).is_none() {
            return Ok(None);
        }
        let directory = self.confirmations.recent().await?;
        let Some(mut open) = self.visitor_rules.open_machine(&directory, machine) else { return Ok(None) };
        open.methods.retain(|name| method.is_none_or(|called| called == name));
        // Only its own project vouches for the claims of a login, so no other project may see them.
        if open.methods.is_empty() || who.is_user_of_other_project(&open.project) {
            return Ok(None);
        }
        let mut open_call = None;
        if who.identity().is_none() {
            let calls_per_minute = open.calls_per_minute;
            let limited = LimitedCall { project: &open.project, address, calls_per_minute, is_counted: !is_lookup };
            open_call = Some(Arc::new(self.visitor_limits.admit(limited, Instant::now())?));
        }
        let who = who.with_visitor_pass(VisitorPass { machine: machine.to_owned(), methods: open.methods });
        Ok(Some(AuthenticatedCaller { _open_call: open_call, ..self.remember_caller(credentials, who) }))
    }

    /// Whether a `directory` still opens all that a pass has.
    fn is_still_open(&self, pass: &VisitorPass, directory: &State) -> bool {
        let open = self.visitor_rules.open_machine(directory, &pass.machine);
        open.is_some_and(|open| pass.methods.iter().all(|method| open.methods.contains(method)))
    }

    /// Refuses a caller that lacks a permission.
    pub fn check(&self, who: &Who, permission: Permission, scope: Scope<'_>) -> Result<(), Refusal> {
        let is_permitted = who.has_permission(&self.settings().access, &self.directory.borrow(), permission, scope);
        if is_permitted { Ok(()) } else { Err(who.refusal(permission, scope)) }
    }

    /// Keeps the credentials of a stream of calls, whose request has these `extensions`.
    pub fn stream_credentials(&self, credentials: Credentials, extensions: &Extensions) -> StreamCredentials {
        let is_under_access_rules = ProjectRequest::is_under_access_rules(extensions);
        StreamCredentials { guard: self.clone(), credentials, is_under_access_rules }
    }

    /// Keeps the credentials of a call that may be a subscription.
    pub fn remember_caller(&self, credentials: Credentials, who: Who) -> AuthenticatedCaller {
        let directory = self.directory.borrow().clone();
        AuthenticatedCaller { credentials, who, directory, settings: self.settings(), _open_call: None }
    }

    /// Waits until the credentials of a subscription are no longer valid, or its caller's roles have changed.
    pub fn until_changed(&self, proven: AuthenticatedCaller) -> impl Future<Output = Refusal> + use<> {
        let mut guard = self.clone();
        let allowed = proven.allowance();
        let AuthenticatedCaller { credentials, who, .. } = proven;
        async move {
            loop {
                let state = guard.directory.borrow_and_update().clone();
                let current_caller = match guard.check_unchanged(&credentials, &who, &allowed, &state).await {
                    Ok(current_caller) => current_caller,
                    // No majority confirms the directory now. Waiting is safe: the stream's `Permit` blocks its
                    // messages.
                    Err(refusal) if refusal.cause == Cause::NotCaughtUp => {
                        tokio::time::sleep(RENEWAL_INTERVAL / 10).await;
                        continue;
                    }
                    Err(refusal) => return refusal,
                };
                let expires_us = current_caller.identity().map(|identity| identity.expires_us).filter(|at| *at > 0);
                let time_left = expires_us.map(|at| Duration::from_micros(at.saturating_sub(now_us())));
                let pause = time_left.unwrap_or(RENEWAL_INTERVAL).min(RENEWAL_INTERVAL);
                let seen_edition = state.records_version();
                let seen_configuration = state.configuration.version();
                drop(state);
                // Most entries of the directory are about something else.
                let has_changed = |state: &Arc<State>| {
                    !seen_edition.has_access_of(state)
                        || !seen_edition.has_rules_of(state)
                        || state.configuration.version() != seen_configuration
                };
                let changed = async { guard.directory.wait_for(has_changed).await.map(drop) };
                if let Ok(Err(_)) = tokio::time::timeout(pause, changed).await {
                    return subscription_ended(Cause::StartingOrStopping, "this host is stopping");
                }
            }
        }
    }

    /// Checks that the caller of a call that has waited may still get its reply.
    ///
    /// # Errors
    ///
    /// Fails if its credentials are no longer valid, or its roles have changed.
    pub async fn check_again(&self, proven: &AuthenticatedCaller) -> Result<(), Refusal> {
        if let Some(mut permit) = self.permit(proven) {
            return permit.check().await;
        }
        let AuthenticatedCaller { credentials, who, .. } = proven;
        let current = self.directory.borrow().clone();
        self.check_unchanged(credentials, who, &proven.allowance(), &current).await.map(drop)
    }

    /// The permit of a subscription; `None` if it does not rest on the directory.
    pub fn permit(&self, proven: &AuthenticatedCaller) -> Option<Permit> {
        self.depends_on_directory(&proven.who).then(|| Permit {
            guard: self.clone(),
            caller: proven.clone(),
            confirmed: None,
        })
    }

    /// Fails unless the credentials still prove `who`, and the `directory` still gives it exactly what was `allowed`.
    /// Returns the caller with its current expiry, which a token's rotation changes.
    async fn check_unchanged(
        &self,
        credentials: &Credentials,
        who: &Who,
        allowed: &Allowance,
        directory: &State,
    ) -> Result<Who, Refusal> {
        if who.visitor_pass().is_some_and(|pass| !self.is_still_open(pass, directory)) {
            return Err(subscription_ended(Cause::Resume, "the methods that visitors may call have changed"));
        }
        let current = self.authenticate(credentials, None).await?;
        let [after, before] = [&current, who]
            .map(|who| who.identity().map(|identity| (&identity.actor, &identity.grants, &identity.claims)));
        let is_same = after == before && Allowance::new(&current, directory, &self.settings()) == *allowed;
        if is_same { Ok(current) } else { Err(subscription_ended(Cause::Resume, "its caller's roles have changed")) }
    }

    /// Finds out who a caller is, by a directory that is recent enough if that matters.
    pub async fn authenticate(&self, credentials: &Credentials, address: Option<SocketAddr>) -> Result<Who, Refusal> {
        self.authenticate_for(Purpose::Other, credentials, address).await
    }

    /// Like [`Self::authenticate`], for a call whose purpose is known.
    pub async fn authenticate_for(
        &self,
        purpose: Purpose,
        credentials: &Credentials,
        address: Option<SocketAddr>,
    ) -> Result<Who, Refusal> {
        // These callers would pass after a failed confirmation too, so waiting for one would only delay each call.
        let identity = identify_for_repair(credentials, &self.directory.borrow(), purpose);
        if identity.is_some() {
            let mut who = Who::Client { identity, address, confirmation: None };
            return self.confirm_roles(&mut who).await.map(|()| who);
        }
        let login_token = credentials.token().filter(|token| token.starts_with(logins::PREFIX));
        if let Some((token, logins)) = login_token.zip(self.logins()) {
            let (identity, confirmation) = Box::pin(logins.verify(&logins.decrypt_token(token)?)).await?;
            return Ok(Who::Client { identity: Some(identity), address, confirmation: Some(confirmation) });
        }
        // The refusal for a missing confirmation is left to `identify`, which lets some callers pass without one.
        let needs_records = self.authenticator.may_need_records(credentials, &self.directory.borrow());
        let records = if needs_records {
            self.confirmations.recent().await.map_or(DirectoryRecords::Unconfirmed, DirectoryRecords::Confirmed)
        } else {
            DirectoryRecords::Unneeded
        };
        let has_records = matches!(records, DirectoryRecords::Confirmed(_));
        let identity = match self.verify(credentials, records).await {
            // Another host may have just created a token that this one does not know.
            Err(_) if has_records && credentials.has_cluster_token() => {
                let newest = Box::pin(self.confirmations.confirm()).await.ok_or_else(unconfirmed)?;
                self.verify(credentials, DirectoryRecords::Confirmed(newest)).await?
            }
            verified => verified?,
        };
        if let Some(actor) = identity.as_ref().and_then(|identity| identity.actor.as_ref()) {
            // Logins have returned above.
            check_not_reserved(&actor.principal)?;
            self.authenticator.check_jwt_principal(actor, &self.directory.borrow())?;
        }
        let mut who = Who::Client { identity, address, confirmation: None };
        self.confirm_roles(&mut who).await.map(|()| who)
    }

    fn depends_on_directory(&self, who: &Who) -> bool {
        let settings = self.settings();
        who.visitor_pass().is_some()
            || who.has_stored_credentials(&settings.access)
            || who.has_stored_role(&settings.access, &self.directory.borrow())
    }

    /// Has the authenticator identify a caller, on another thread if that takes long.
    async fn verify(
        &self,
        credentials: &Credentials,
        records: DirectoryRecords,
    ) -> Result<Option<Arc<Identity>>, Refusal> {
        let Some(jwt) = self.authenticator.unverified_jwt(credentials) else {
            return self.authenticator.identify(credentials, &records);
        };
        Box::pin(self.authenticator.issuers.fetch_key_of(jwt)).await;
        Box::pin(self.identify_on_blocking_thread(credentials.clone(), records)).await
    }

    /// Verifies a JWT on another thread, one at a time: anybody can send one, and the I/O threads also carry Raft.
    async fn identify_on_blocking_thread(
        &self,
        credentials: Credentials,
        records: DirectoryRecords,
    ) -> Result<Option<Arc<Identity>>, Refusal> {
        static VERIFICATION_SLOT: Semaphore = Semaphore::const_new(1);
        let permit = VERIFICATION_SLOT.acquire().await;
        let authenticator = self.authenticator.clone();
        let identify = move || {
            let _permit = permit;
            authenticator.identify(&credentials, &records)
        };
        // The caller is not authenticated, so it does not get the panic's text.
        let panicked = |_| Refusal::defect("the check of a JWT panicked: this is a bug in Telegraft; please report it");
        spawn_blocking(identify).await.map_err(panicked)?
    }
}

/// The credentials of a stream. They are examined again for each of its calls, so that a stream does not outlast them.
#[derive(Clone)]
pub struct StreamCredentials {
    guard: Guard,
    credentials: Credentials,
    /// Whether the stream began as a [`ProjectRequest`] with access rules.
    is_under_access_rules: bool,
}

impl StreamCredentials {
    /// Who the credentials prove the caller to be now.
    ///
    /// # Errors
    ///
    /// Refuses a token that has expired or was revoked, or of which this host cannot tell.
    pub async fn who(&self) -> Result<Who, Refusal> {
        let who = self.guard.authenticate(&self.credentials, None).await?;
        if self.is_under_access_rules { self.guard.require_permissions(who).await } else { Ok(who) }
    }
}
