//! Controls how other crates read the records that grant access: tokens, grants, roles, signers, destinations and
//! secrets.
//!
//! A host's copy of the directory may be outdated, and still contain a token that was revoked. So reading
//! [`AccessRecords`] and [`Rules`] requires a [`Confirmation`]. Without one, a host can only find out whether it needs
//! one, notice changes, and list records for operators. The exception is what the operator of a cluster with managed
//! certificates needs for a repair, because its hosts have no admin in their own configuration.

use telegraft_proto::internal::{AccessKind, AccessRecord, Login, Rule, RuleKind};
use telegraft_raft::Index;

use crate::{
    access::AccessRecords,
    roles::{Grant, Permission, built_in_permissions},
    rules::Rules,
    state::State,
};

/// The proof that a majority has confirmed a host's copy of the directory. It covers the states that are read after it.
#[derive(Clone, Copy, Debug)]
pub struct Confirmation(u64);

impl Confirmation {
    /// Creates the proof for a confirmation that began at this time. Only the host's `Confirmations` may call this,
    /// which a test checks.
    #[must_use]
    pub fn vouch(began_us: u64) -> Self {
        Self(began_us)
    }

    /// When the confirmation began, in microseconds of the host's boot clock.
    #[must_use]
    pub fn began_us(self) -> u64 {
        self.0
    }
}

/// Remembers the access records and rules of one state, to notice cheaply whether a later state has changed them. It
/// does not let anyone read them.
#[derive(Default)]
pub struct RecordsVersion(AccessRecords, Rules);

impl RecordsVersion {
    /// Whether a state certainly has the same tokens, grants, roles and signers.
    #[must_use]
    pub fn has_access_of(&self, state: &State) -> bool {
        self.0.is_clone_of(&state.access)
    }

    /// Whether a state certainly has the same rules.
    #[must_use]
    pub fn has_rules_of(&self, state: &State) -> bool {
        self.1.is_clone_of(&state.rules)
    }
}

/// Which of a caller's grants give the permissions that subscriptions need. It can only be compared.
#[derive(PartialEq, Eq)]
pub struct SubscriptionPermissions(Vec<[bool; 2]>);

impl State {
    /// The records that grant access.
    #[must_use]
    pub fn confirmed_records(&self, _: Confirmation) -> (AccessRecords, Rules) {
        (self.access.clone(), self.rules.clone())
    }

    /// Whether a grant gives a permission. Without a confirmation, only built-in roles do.
    #[must_use]
    pub fn gives_permission(
        &self,
        grant: Grant<'_>,
        permission: Permission,
        confirmation: Option<Confirmation>,
    ) -> bool {
        (confirmation.is_some() || built_in_permissions(grant.role).is_some())
            && self.access.gives_permission(grant, permission)
    }

    /// The token with this SHA-256, which may have been revoked since. Only for a diagnosis, and for the token of the
    /// recovery file. `None` in a cluster without managed certificates.
    #[must_use]
    pub fn token_for_repair(&self, hash: &[u8]) -> Option<&AccessRecord> {
        self.managed.as_ref().and_then(|_| self.access.token(hash))
    }

    /// Whether a login was ended, by its principal or by its address.
    #[must_use]
    pub fn has_login_ended(&self, login: &Login, _: Confirmation) -> bool {
        let id = login.id.unwrap_or_default();
        [&login.principal, &login.email].into_iter().any(|user| self.logins.has_ended(&login.project, user, id))
    }

    /// Whether there is a record for a name, so that a decision about it needs a confirmation.
    #[must_use]
    pub fn needs_confirmation(&self, kind: AccessKind, name: &str) -> bool {
        match kind {
            AccessKind::Machine => !self.access.grants_of_machine(name).is_empty(),
            _ => self.access.get(kind, name).is_some(),
        }
    }

    /// This state's records, to notice their next change.
    #[must_use]
    pub fn records_version(&self) -> RecordsVersion {
        RecordsVersion(self.access.clone(), self.rules.clone())
    }

    /// What these grants give a subscription, to notice when that changes.
    pub fn subscription_permissions<'g>(&self, grants: impl Iterator<Item = &'g String>) -> SubscriptionPermissions {
        let needed = [Permission::Read, Permission::Sql];
        SubscriptionPermissions(
            grants.map(|grant| needed.map(|one| self.access.gives_permission(Grant::split(grant), one))).collect(),
        )
    }

    /// The records of one kind, for lists and warnings.
    pub fn access_for_operators(&self, kind: AccessKind) -> impl Iterator<Item = &AccessRecord> {
        self.access.list(kind)
    }

    /// The rules of one kind, for lists, warnings and changes: all, or those that apply to some `machines`.
    #[must_use]
    pub fn rules_for_operators(&self, kind: RuleKind, machines: Option<&str>) -> Vec<&Rule> {
        match machines {
            Some(machines) => self.rules.covering(kind, machines).collect(),
            None => self.rules.list(kind).collect(),
        }
    }

    /// See [`Rules::settings`]. Settings grant nothing.
    #[must_use]
    pub fn settings(&self, machines: &str) -> Vec<&Rule> {
        self.rules.settings(machines)
    }

    /// See [`Rules::settings_version`].
    #[must_use]
    pub fn settings_version(&self) -> Index {
        self.rules.settings_version
    }
}
