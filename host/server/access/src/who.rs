//! Authorization: what a caller may do, and what modules, the audit log and other hosts learn of it.

use std::{net::SocketAddr, sync::Arc};

use prost::Message as _;
use telegraft_config::settings::AccessSettings;
use telegraft_directory::{ADMIN_ROLE, BUILT_IN_ROLES, Confirmation, Grant, MAIN_NAME, Permission, State};
use telegraft_ports::truncate_text;
use telegraft_proto::internal::{AccessKind, Actor, Caller, Identity, RevisionFence, VisitorPass, caller::Kind};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::host::{confirmations::ConfirmedDirectory, state::HostState};
use tonic::{
    Extensions,
    metadata::{MetadataMap, MetadataValue},
};

use crate::credentials::{CERTIFICATE_PROOF, LOGIN_PROOF, TOKEN_PROOF};

/// Metadata of a call that a host forwards for a client: the client's [`Identity`].
const IDENTITY_KEY: &str = "telegraft-identity-bin";
/// Maximum length, in bytes, of a machine's name that a refusal repeats.
const NAME_BYTES_SHOWN_MAX: usize = 128;

/// The proof of a request that has passed a public route.
const ROUTE_PROOF: &str = "route";
/// What the principal of such a request begins with.
pub(crate) const ROUTE_PRINCIPAL_PREFIX: &str = "route:";
/// What the principal of a calling machine begins with.
pub const MACHINE_PRINCIPAL_PREFIX: &str = "machine:";

/// Who has made a call.
#[derive(Clone, Debug)]
pub enum Who {
    /// A client. Without an identity it is anonymous.
    Client {
        /// What its credentials prove.
        identity: Option<Arc<Identity>>,
        /// Where it is connected from, if it is connected to this host.
        address: Option<SocketAddr>,
        /// The confirmation of the directory with which this call was admitted. Without one, the roles that the
        /// directory defines give no permissions.
        confirmation: Option<Confirmation>,
    },
    /// Another host, for a part of an operation that it has authorized.
    Host,
}

/// What a permission is needed for.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'a> {
    /// One machine, by name. An empty name stands for `main`.
    Machine(&'a str),
    /// At least one machine, whichever it is.
    Any,
    /// The whole cluster.
    Cluster,
}

impl Scope<'_> {
    fn is_within(self, grant: Grant<'_>) -> bool {
        match self {
            Self::Machine(name) => grant.covers(full_name(name)),
            Self::Any => true,
            Self::Cluster => grant.machines.is_none(),
        }
    }
}

/// The name of a machine, for which an empty one stands for `main`.
pub(crate) fn full_name(machine: &str) -> &str {
    if machine.is_empty() { MAIN_NAME } else { machine }
}

impl Who {
    /// A client without credentials.
    pub const ANONYMOUS: Self = Self::Client { identity: None, address: None, confirmation: None };

    /// The caller of a project's public route. It may read, write and create, because the route has chosen the machine
    /// and the method. The unused parameter proves that the route was found in a confirmed directory.
    pub fn of_route(_: &ConfirmedDirectory, project: &str, address: Option<SocketAddr>) -> Self {
        let principal = format!("{ROUTE_PRINCIPAL_PREFIX}{project}");
        let actor = Actor { principal, proof: ROUTE_PROOF.to_owned(), address: String::new() };
        Self::Client {
            identity: Some(Arc::new(Identity { actor: Some(actor), ..Identity::default() })),
            address,
            confirmation: None,
        }
    }

    /// The author of a revision, in the steps that the cluster makes for it. Its permissions were checked when it was
    /// submitted.
    pub fn of_revision(actor: Option<Actor>, fence: RevisionFence) -> Self {
        let identity = Identity { actor, fence: Some(fence), ..Identity::default() };
        Self::Client { identity: Some(Arc::new(identity)), address: None, confirmation: None }
    }

    /// The revision of which the call is a step. The step counts only while that is being deployed.
    pub fn fence(&self) -> Option<RevisionFence> {
        let Self::Client { identity, .. } = self else { return None };
        identity.as_ref()?.fence.clone()
    }

    /// Marks this client's call as one through a route. `request_digest` gets the caller's principal, and returns the
    /// digest of the request's id.
    pub fn through_route(self, request_digest: impl FnOnce(&str) -> Vec<u8>) -> Self {
        let Self::Client { identity, address, confirmation } = self else { return self };
        let identity = identity.as_deref().cloned().unwrap_or_default();
        let route = Some(request_digest(principal(&identity)).into());
        Self::Client { identity: Some(Arc::new(Identity { route, ..identity })), address, confirmation }
    }

    /// This client, with a pass for one call.
    pub(crate) fn with_visitor_pass(self, pass: VisitorPass) -> Self {
        self.with_changed_identity(|identity| identity.visitor_pass = Some(pass))
    }

    /// This client, which from now on needs permissions on an open host too.
    pub(crate) fn with_need_of_permission(self) -> Self {
        self.with_changed_identity(|identity| identity.needs_permission = true)
    }

    fn with_changed_identity(self, change: impl FnOnce(&mut Identity)) -> Self {
        let Self::Client { identity, address, confirmation } = self else { return self };
        let mut identity = identity.as_deref().cloned().unwrap_or_default();
        change(&mut identity);
        Self::Client { identity: Some(Arc::new(identity)), address, confirmation }
    }

    /// What the call may reach because a project has opened it to visitors.
    pub(crate) fn visitor_pass(&self) -> Option<&VisitorPass> {
        let Self::Client { identity, .. } = self else { return None };
        identity.as_ref()?.visitor_pass.as_ref()
    }

    /// Whether the caller's calls need a permission on a host with these settings.
    fn needs_permission(&self, settings: &AccessSettings) -> bool {
        settings.required || matches!(self, Self::Client { identity: Some(identity), .. } if identity.needs_permission)
    }

    /// Whether the caller has signed in to another project than this one.
    pub(crate) fn is_user_of_other_project(&self, project: &str) -> bool {
        self.proven_by(LOGIN_PROOF).is_some_and(|login| login.project != project)
    }

    /// Whether a visitor's pass gets a call as far as [`Self::authorize_methods`]. A pass gives no permission to read
    /// or write a machine, so whatever does not check the method refuses a visitor.
    fn passes_as_visitor(&self, permission: Permission, scope: Scope<'_>) -> bool {
        self.visitor_pass().is_some_and(|pass| match scope {
            Scope::Any => matches!(permission, Permission::Describe | Permission::Read | Permission::Write),
            Scope::Machine(name) => permission == Permission::Describe && pass.machine == full_name(name),
            Scope::Cluster => false,
        })
    }

    /// The caller of a request. It is anonymous unless it was authenticated.
    pub fn from_extensions(extensions: &Extensions) -> Self {
        extensions.get().cloned().unwrap_or(Self::ANONYMOUS)
    }

    /// The caller of a request that has arrived on the peer port.
    pub fn forwarded(metadata: &MetadataMap) -> Self {
        let Some(value) = metadata.get_bin(IDENTITY_KEY) else { return Self::Host };
        let identity = value.to_bytes().ok().and_then(|bytes| Identity::decode(bytes).ok());
        Self::Client { identity: identity.map(Arc::new), address: None, confirmation: None }
    }

    /// Replaces the credentials in a request to another host by what they have proven.
    pub fn forward(&self, metadata: &mut MetadataMap) {
        metadata.remove("authorization");
        metadata.remove_bin(IDENTITY_KEY);
        if let Self::Client { identity, .. } = self {
            let identity = Identity { actor: self.actor(), ..identity.as_deref().cloned().unwrap_or_default() };
            metadata.insert_bin(IDENTITY_KEY, MetadataValue::from_bytes(&identity.encode_to_vec()));
        }
    }

    /// What the caller's credentials prove. `None` if it has none.
    pub fn identity(&self) -> Option<&Identity> {
        match self {
            Self::Client { identity, .. } => identity.as_deref().filter(|identity| !proof(identity).is_empty()),
            Self::Host => None,
        }
    }

    fn proven_by(&self, kind: &str) -> Option<&Identity> {
        self.identity().filter(|identity| proof(identity) == kind)
    }

    /// The caller, for the audit log. `None` for a host.
    pub fn actor(&self) -> Option<Actor> {
        let Self::Client { identity, address, .. } = self else { return None };
        let actor = identity.as_ref().and_then(|identity| identity.actor.clone()).unwrap_or_default();
        Some(Actor { address: address.map_or(actor.address, |address| address.to_string()), ..actor })
    }

    /// The caller's own grants, and those of everyone.
    pub fn grants<'a>(&'a self, settings: &'a AccessSettings) -> impl Iterator<Item = &'a String> {
        self.identity().into_iter().flat_map(|identity| &identity.grants).chain(&settings.anonymous)
    }

    /// Whether the caller has a permission, according to a host's `settings` and its `directory`.
    pub fn has_permission(
        &self,
        settings: &AccessSettings,
        directory: &State,
        permission: Permission,
        scope: Scope<'_>,
    ) -> bool {
        if self.passes_as_visitor(permission, scope) {
            return true;
        }
        let is_call =
            matches!(permission, Permission::Describe | Permission::Read | Permission::Write | Permission::Create);
        // A login may only call the machines that its project grants, even on an open host. Only that project vouches
        // for the login's claims, so no other project may see them.
        if let Some(login) = self.proven_by(LOGIN_PROOF)
            && !(is_call && login.grants.iter().any(|text| scope.is_within(Grant::split(text))))
        {
            return false;
        }
        // This permission leads to the keys of managed certificates: directly, or through a new token. So neither an open
        // host nor `access.anonymous` gives it. Such a cluster has had an admin's token from its start.
        let needs_own_grant = permission == Permission::Access && directory.managed.is_some();
        if !needs_own_grant && !self.needs_permission(settings) {
            return true;
        }
        let Self::Client { confirmation, .. } = self else {
            // The other host has authorized the operation.
            return true;
        };
        let is_revision_step = self.fence().is_some();
        let is_route_call = is_call && self.proven_by(ROUTE_PROOF).is_some();
        if is_revision_step || is_route_call {
            return true;
        }
        let anonymous_grants: &[String] = if needs_own_grant { &[] } else { &settings.anonymous };
        let own_grants = self.identity().into_iter().flat_map(|identity| &identity.grants);
        let mut grants = own_grants.chain(anonymous_grants).map(|text| Grant::split(text));
        grants.any(|grant| scope.is_within(grant) && directory.gives_permission(grant, permission, *confirmation))
    }

    /// Whether a change of the directory can revoke the caller's identity or its grants. Admins that the settings name,
    /// and the recovery file's token, do not count, so that they can repair a cluster without a majority.
    pub fn has_stored_credentials(&self, settings: &AccessSettings) -> bool {
        self.identity().is_some_and(|identity| match proof(identity) {
            TOKEN_PROOF | LOGIN_PROOF => true,
            CERTIFICATE_PROOF => {
                (settings.required || !identity.grants.is_empty())
                    && !settings.admin_certificates.iter().any(|admin| admin == principal(identity))
            }
            _ => false,
        })
    }

    /// Whether the caller's permissions depend on a role that the directory defines.
    pub fn has_stored_role(&self, settings: &AccessSettings, directory: &State) -> bool {
        let is_stored = |grant: &String| {
            let role = Grant::split(grant).role;
            // A host that is joining has no directory yet.
            !BUILT_IN_ROLES.iter().any(|(name, _)| *name == role)
                && (directory.index == 0 || directory.needs_confirmation(AccessKind::Role, role))
        };
        self.needs_permission(settings)
            && matches!(self, Self::Client { .. })
            && self.grants(settings).any(is_stored)
            && !self.grants(settings).any(|grant| grant == ADMIN_ROLE)
    }

    /// Whether the caller has a permission for a machine.
    pub fn may(&self, host: &HostState, permission: Permission, machine: &str) -> bool {
        let settings = host.live_settings();
        (!self.needs_permission(&settings.access) && self.proven_by(LOGIN_PROOF).is_none())
            || self.has_permission(&settings.access, &host.directory.current(), permission, Scope::Machine(machine))
    }

    /// Whether the caller has a permission for the whole cluster.
    pub fn may_everywhere(&self, host: &HostState, permission: Permission) -> bool {
        self.has_permission(&host.live_settings().access, &host.directory.current(), permission, Scope::Cluster)
    }

    /// Refuses a caller that lacks a permission for a machine. Call this before the machine is looked up, so that the
    /// refusal does not tell whether it exists.
    pub fn permit(&self, host: &HostState, permission: Permission, machine: &str) -> Result<(), Refusal> {
        if self.may(host, permission, machine) {
            Ok(())
        } else {
            Err(self.refusal(permission, Scope::Machine(machine)))
        }
    }

    /// Like [`Self::permit`], for a write or a read. Returns the caller as the module sees it. `None` if the caller is
    /// anonymous, has no role for the machine, and has not come through a route.
    pub fn authorize_call(
        &self,
        host: &HostState,
        permission: Permission,
        machine: &str,
    ) -> Result<Option<Caller>, Refusal> {
        self.permit(host, permission, machine).map(|()| self.as_caller_of(host, machine))
    }

    /// Like [`Self::authorize_call`], and also admits a caller without the permission if all `methods` are open to
    /// visitors.
    pub fn authorize_methods<'m>(
        &self,
        host: &HostState,
        permission: Permission,
        machine: &str,
        methods: impl IntoIterator<Item = &'m str>,
    ) -> Result<Option<Caller>, Refusal> {
        let Some(pass) = self.visitor_pass().filter(|pass| pass.machine == full_name(machine)) else {
            return self.authorize_call(host, permission, machine);
        };
        if methods.into_iter().all(|method| pass.methods.iter().any(|open| open == method)) {
            return Ok(self.as_caller_of(host, machine));
        }
        self.authorize_call(host, permission, machine)
    }

    /// The caller as the module of a machine sees it.
    fn as_caller_of(&self, host: &HostState, machine: &str) -> Option<Caller> {
        let settings = host.live_settings();
        let grants = self.grants(&settings.access).map(|text| Grant::split(text));
        let machine_grants = grants.filter(|grant| Scope::Machine(machine).is_within(*grant));
        let mut roles: Vec<String> = machine_grants.map(|grant| grant.role.to_owned()).collect();
        let identity = self.identity();
        let route =
            if let Self::Client { identity: Some(identity), .. } = self { identity.route.clone() } else { None };
        if identity.is_none() && roles.is_empty() && route.is_none() {
            return None;
        }
        roles.sort_unstable();
        roles.dedup();
        let Some(identity) = identity else { return Some(Caller { roles, route, ..Caller::default() }) };
        let kind = if proof(identity) == CERTIFICATE_PROOF { Kind::Certificate } else { Kind::Token };
        let principal = principal(identity).to_owned();
        let claims = identity.claims.clone();
        Some(Caller { principal, kind: kind.into(), roles, claims, route })
    }

    /// The refusal of a caller that lacks a permission.
    pub fn refusal(&self, permission: Permission, scope: Scope<'_>) -> Refusal {
        let place = match scope {
            Scope::Machine("") => format!(" for the machine {MAIN_NAME}"),
            Scope::Machine(name) => format!(" for the machine {:?}", truncate_text(name, NAME_BYTES_SHOWN_MAX)),
            Scope::Any => String::new(),
            Scope::Cluster => " for the whole cluster".to_owned(),
        };
        let needed = if permission == Permission::Describe {
            format!("a role{place}")
        } else {
            let roles = BUILT_IN_ROLES.iter().filter(|(_, permissions)| permissions.contains(&permission));
            let roles: Vec<&str> = roles.map(|(name, _)| *name).collect();
            format!("the permission `{permission}`{place} (roles with it: {})", roles.join(", "))
        };
        let is_call = matches!(permission, Permission::Describe | Permission::Read | Permission::Write);
        let hint = if is_call { ". A project can open methods to everyone under [visitors]" } else { "" };
        match self.identity() {
            Some(identity) => {
                let message = format!("this call needs {needed}, which {:?} does not have", principal(identity));
                Refusal::new(Cause::Denied, message)
            }
            None => Refusal::new(
                Cause::Unauthenticated,
                format!(
                    "this call needs {needed}: send a token (`authorization: Bearer TOKEN`) or a client \
                     certificate{hint}"
                ),
            ),
        }
    }
}

fn proof(identity: &Identity) -> &str {
    identity.actor.as_ref().map_or("", |actor| &actor.proof)
}

fn principal(identity: &Identity) -> &str {
    identity.actor.as_ref().map_or("", |actor| &actor.principal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_only_calls_the_machines_of_its_grants_even_on_an_open_host() {
        let actor = Some(Actor { proof: LOGIN_PROOF.to_owned(), ..Actor::default() });
        let identity = Identity { actor, grants: vec!["admin@team/*".to_owned()], ..Identity::default() };
        let who = Who::Client { identity: Some(Arc::new(identity)), address: None, confirmation: None };
        for required in [true, false] {
            let settings =
                AccessSettings { required, anonymous: vec!["write".to_owned()], ..AccessSettings::default() };
            let has =
                |permission, name| who.has_permission(&settings, &State::default(), permission, Scope::Machine(name));
            assert!(has(Permission::Write, "team/a"));
            assert!(!has(Permission::Sql, "team/a") && !has(Permission::Read, "other"));
        }
    }
}
