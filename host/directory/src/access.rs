//! The records of access control: tokens, the grants of client certificates and of machines, custom roles, and the keys
//! that may sign modules. This file validates changes of these records, and decides whether a grant gives a permission.

use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use telegraft_ports::{Code, Rejection, truncate_text};
use telegraft_proto::internal::{AccessKind, AccessRecord, RotateToken};

use crate::{
    roles::{
        ADMIN_ROLE, BUILT_IN_ROLES, Grant, Permission, built_in_permissions, check_machines, covering_patterns,
        is_role_name,
    },
    rotation,
};

/// Maximum number of grants of one caller. Each call examines them, and its log entry carries their roles.
pub const GRANTS_MAX: usize = 32;
/// Maximum number of records of all kinds. Each host has them in memory.
const RECORDS_MAX: usize = 10_000;
/// Maximum length of a record's name, in bytes.
const NAME_BYTES_MAX: usize = 128;
/// Length of a token's hash and of a signer's key, in bytes.
const KEY_BYTES: usize = 32;

/// The records of access control. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AccessRecords {
    /// All records, by [`record_key`].
    pub(crate) records: OrdMap<String, Arc<AccessRecord>>,
    /// The tokens, by the hashes of their current secrets and of their former secrets.
    tokens: OrdMap<Bytes, Arc<AccessRecord>>,
}

/// The word for a kind of record.
#[must_use]
pub fn kind_name(kind: AccessKind) -> &'static str {
    match kind {
        AccessKind::Unspecified => "entry",
        AccessKind::Token => "token",
        AccessKind::Certificate => "certificate",
        AccessKind::Role => "role",
        AccessKind::Signer => "signer",
        AccessKind::Machine => "machine-grant",
    }
}

/// The key of a record, also in the directory's file.
fn record_key(kind: AccessKind, name: &str) -> String {
    format!("{}/{name}", kind as i32)
}

/// The only grant of an invitation. No role can have this name, so it gives no permission.
pub const INVITATION_GRANT: &str = "host:join";

/// Whether a token is an invitation: one with which hosts can enroll, and which can do nothing else.
#[must_use]
pub fn is_invitation(token: &AccessRecord) -> bool {
    token.grants == [INVITATION_GRANT]
}

fn invalid<T>(message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::module(Code::InvalidArgument, message))
}

impl AccessRecords {
    /// Whether one is an unchanged clone of the other. Unlike `==`, this compares only pointers, so `false` does not
    /// prove that the records differ.
    #[must_use]
    pub fn is_clone_of(&self, other: &Self) -> bool {
        self.records.ptr_eq(&other.records)
    }

    /// Finds a record by its kind and name.
    #[must_use]
    pub fn get(&self, kind: AccessKind, name: &str) -> Option<&AccessRecord> {
        self.records.get(&record_key(kind, name)).map(Arc::as_ref)
    }

    /// Finds the token whose secret, or former secret, has this SHA-256, even if it has expired.
    #[must_use]
    pub fn token(&self, hash: &[u8]) -> Option<&AccessRecord> {
        self.tokens.get(hash).map(Arc::as_ref)
    }

    /// The records of one kind, by name.
    pub fn list(&self, kind: AccessKind) -> impl Iterator<Item = &AccessRecord> {
        let from = self.records.range(record_key(kind, "")..).map(|(_, record)| &**record);
        from.take_while(move |record| record.kind() == kind)
    }

    /// The grants of a machine: those of its name, and of all its prefixes.
    #[must_use]
    pub fn grants_of_machine(&self, name: &str) -> Vec<String> {
        let records = covering_patterns(name).filter_map(|machines| self.get(AccessKind::Machine, &machines));
        records.flat_map(|record| record.grants.clone()).collect()
    }

    /// Whether a grant gives a permission on the machines that it covers. A role that does not exist gives none.
    #[must_use]
    pub fn gives_permission(&self, grant: Grant<'_>, permission: Permission) -> bool {
        if permission.is_cluster_wide() && grant.machines.is_some() {
            return false;
        }
        let describes = permission == Permission::Describe;
        match built_in_permissions(grant.role) {
            Some(permissions) => describes || permissions.contains(&permission),
            None => self
                .get(AccessKind::Role, grant.role)
                .is_some_and(|role| describes || role.permissions.iter().any(|name| name == permission.name())),
        }
    }

    /// Adds a record, or replaces the record with the same kind and name. An existing token is never replaced, because
    /// its holder would be locked out.
    pub(crate) fn put(&mut self, record: AccessRecord) -> Result<(), Rejection> {
        self.check_record(&record)?;
        self.add(record)
    }

    /// Like [`Self::put`], for an invitation, whose grant names no role.
    pub(crate) fn put_invitation(&mut self, record: AccessRecord) -> Result<(), Rejection> {
        if record.kind() != AccessKind::Token || !is_invitation(&record) {
            return invalid("an invitation is a token that can only enroll hosts");
        }
        self.check_record(&AccessRecord { grants: vec![ADMIN_ROLE.to_owned()], ..record.clone() })?;
        self.add(record)
    }

    /// Stores a valid record, unless it would replace a token or there are too many.
    fn add(&mut self, record: AccessRecord) -> Result<(), Rejection> {
        let exists = self.get(record.kind(), &record.name).is_some();
        if record.kind() == AccessKind::Token && (exists || self.token(&record.key).is_some()) {
            let message = format!(
                "the token {0} already exists: choose another name, or give it a new secret with `telegraft token rotate {0}`",
                record.name
            );
            return Err(Rejection::module(Code::AlreadyExists, message));
        }
        if !exists && self.records.len() >= RECORDS_MAX {
            let message = format!(
                "a cluster has at most {RECORDS_MAX} tokens, certificates, roles and signers: remove expired ones, or use \
                 JWTs for many users"
            );
            return Err(Rejection::module(Code::ResourceExhausted, message));
        }
        self.insert(record);
        Ok(())
    }

    /// Like [`Self::put`], for a record from a backup: a token is replaced, and may have a former secret.
    pub(crate) fn restore(&mut self, record: AccessRecord) -> Result<(), Rejection> {
        if record.kind() != AccessKind::Token {
            return self.put(record);
        }
        let is_taken = |key: &Bytes| self.token(key).is_some_and(|other| other.name != record.name);
        if is_taken(&record.key) || is_taken(&record.old_key) || ![0, KEY_BYTES].contains(&record.old_key.len()) {
            return invalid("a token needs a secret that no token has");
        }
        // Work on a copy, so that a refusal changes nothing.
        let mut next = self.clone();
        if next.get(AccessKind::Token, &record.name).is_some() {
            next.remove(AccessKind::Token, &record.name)?;
        }
        // `put` validates the record, but refuses a former secret. So the complete record is inserted afterwards.
        next.put(AccessRecord { old_key: Bytes::new(), ..record.clone() })?;
        next.insert(record);
        *self = next;
        Ok(())
    }

    /// Removes a record. Refuses to remove a role that is built in, or that any record still grants.
    pub(crate) fn remove(&mut self, kind: AccessKind, name: &str) -> Result<(), Rejection> {
        if kind == AccessKind::Role && built_in_permissions(name).is_some() {
            return invalid(format!("the role {name} is built in, and cannot be removed"));
        }
        let has_role = |record: &&Arc<AccessRecord>| record.grants.iter().any(|grant| Grant::split(grant).role == name);
        if kind == AccessKind::Role
            && let Some(holder) = self.records.values().find(has_role)
        {
            let kind = kind_name(holder.kind());
            let holder = &holder.name;
            let message = format!("the {kind} {holder} has the role {name}, so the role cannot be removed");
            return Err(Rejection::module(Code::FailedPrecondition, message));
        }
        let Some(record) = self.records.remove(&record_key(kind, name)) else {
            let message = format!("there is no {} {:?}", kind_name(kind), truncate_text(name, NAME_BYTES_MAX));
            return Err(Rejection::module(Code::NotFound, message));
        };
        if kind == AccessKind::Token {
            self.tokens.remove(&record.key);
            self.tokens.remove(&record.old_key);
        }
        Ok(())
    }

    /// Gives a token a new secret. Returns its record.
    pub(crate) fn rotate(&mut self, rotation: &RotateToken) -> Result<AccessRecord, Rejection> {
        let Some(token) = self.get(AccessKind::Token, &rotation.name) else {
            let message = format!("there is no token {:?}", truncate_text(&rotation.name, NAME_BYTES_MAX));
            return Err(Rejection::module(Code::NotFound, message));
        };
        if rotation.key.len() != KEY_BYTES || self.token(&rotation.key).is_some() {
            return invalid("a token needs a secret that no token has");
        }
        let rotated = rotation::rotated_token(token, rotation)?;
        self.remove(AccessKind::Token, &rotation.name)?;
        self.insert(rotated.clone());
        Ok(rotated)
    }

    /// Stores a record without checking it. A token is also indexed by its current key and by its former one, if it has
    /// one, so that both secrets find the record.
    fn insert(&mut self, record: AccessRecord) {
        // Copy the keys: decoded bytes share their memory with the whole batch of entries, and would keep it alive.
        let [key, old_key] = [&record.key, &record.old_key].map(|key| Bytes::copy_from_slice(key));
        let record = Arc::new(AccessRecord { key, old_key, ..record });
        if record.kind() == AccessKind::Token {
            let keys = [&record.key, &record.old_key].into_iter().filter(|key| !key.is_empty());
            self.tokens.extend(keys.map(|key| (key.clone(), record.clone())));
        }
        self.records.insert(record_key(record.kind(), &record.name), record);
    }

    /// Refuses a record that must not be stored: one with an invalid name, with fields that its kind does not have, or
    /// with roles or permissions that do not exist.
    fn check_record(&self, record: &AccessRecord) -> Result<(), Rejection> {
        let kind = record.kind();
        let name = &record.name;
        if kind == AccessKind::Unspecified {
            return invalid("`kind` is missing or unknown");
        }
        let takes_grants = matches!(kind, AccessKind::Token | AccessKind::Certificate | AccessKind::Machine);
        let takes_permissions = kind == AccessKind::Role;
        let key_bytes = if matches!(kind, AccessKind::Token | AccessKind::Signer) { KEY_BYTES } else { 0 };
        check_name(kind, name)?;
        if (!takes_grants && !record.grants.is_empty()) || (!takes_permissions && !record.permissions.is_empty()) {
            return invalid("only tokens, certificates and machines have grants, and only roles have permissions");
        }
        if record.key.len() != key_bytes {
            return invalid(format!("only a signer has a public key, of {KEY_BYTES} bytes"));
        }
        if !record.old_key.is_empty() {
            return invalid("a token gets a former secret only by its rotation");
        }
        if takes_grants {
            self.check_grants(&record.grants)?;
        }
        let listed = Permission::LISTED.map(Permission::name);
        if let Some(unknown) = record.permissions.iter().find(|name| !listed.contains(&name.as_str())) {
            let unknown = truncate_text(unknown, NAME_BYTES_MAX);
            return invalid(format!("there is no permission {unknown:?} (there are {})", listed.join(", ")));
        }
        if record.permissions.len() > listed.len() {
            return invalid("a role lists each permission once");
        }
        Ok(())
    }

    /// Refuses a list of grants that is empty or too long, or has a grant that is malformed or names a role that is
    /// neither built in nor defined in these records.
    fn check_grants(&self, grants: &[String]) -> Result<(), Rejection> {
        if !(1..=GRANTS_MAX).contains(&grants.len()) {
            return invalid(format!(
                "a token, a certificate or a machine has 1 to {GRANTS_MAX} grants, not {}",
                grants.len()
            ));
        }
        for text in grants {
            let Grant { role, .. } = Grant::parse(text).or_else(invalid)?;
            if built_in_permissions(role).is_none() && self.get(AccessKind::Role, role).is_none() {
                let known = BUILT_IN_ROLES.map(|(name, _)| name).join(", ");
                let message =
                    format!("there is no role {role}: use one of {known}, or define it with `telegraft role set`");
                return Err(Rejection::module(Code::NotFound, message));
            }
        }
        Ok(())
    }
}

/// Refuses a name that a record of this kind cannot have. That includes the names of the built-in roles.
fn check_name(kind: AccessKind, name: &str) -> Result<(), Rejection> {
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len());
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.@/".contains(letter);
    match kind {
        AccessKind::Role if built_in_permissions(name).is_some() => {
            invalid(format!("the role {name} is built in, and cannot be changed"))
        }
        AccessKind::Role if !is_role_name(name) => {
            invalid("a role's name has 1 to 64 lowercase letters, digits, '-', '_' or '.'")
        }
        AccessKind::Machine => check_machines(name).or_else(invalid),
        // A CA outside the cluster chooses the names in certificates, so nearly any text is allowed.
        AccessKind::Certificate if !fits || name.chars().any(char::is_control) => {
            invalid(format!("a certificate's common name has 1 to {NAME_BYTES_MAX} bytes, without control characters"))
        }
        AccessKind::Token | AccessKind::Signer if !fits || !name.chars().all(plain) => invalid(format!(
            "a {}'s name has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_', '.', '@' or '/'",
            kind_name(kind)
        )),
        _ => Ok(()),
    }
}

impl FromIterator<AccessRecord> for AccessRecords {
    fn from_iter<I: IntoIterator<Item = AccessRecord>>(records: I) -> Self {
        let mut access = Self::default();
        records.into_iter().for_each(|record| access.insert(record));
        access
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(name: &str, grant: &str, key: u8) -> AccessRecord {
        let name = name.into();
        let grants = vec![grant.into()];
        let key = vec![key; KEY_BYTES].into();
        AccessRecord { kind: AccessKind::Token.into(), name, grants, key, ..AccessRecord::default() }
    }

    fn role(name: &str, permission: &str) -> AccessRecord {
        let name = name.into();
        let permissions = vec![permission.into()];
        AccessRecord { kind: AccessKind::Role.into(), name, permissions, ..AccessRecord::default() }
    }

    #[test]
    fn a_token_is_found_by_its_hash_until_it_is_revoked() {
        let mut access = AccessRecords::default();
        access.put(token("ada", "read", 1)).unwrap();
        assert_eq!(access.put(token("ada", "admin", 2)).unwrap_err().code(), Code::AlreadyExists);
        assert_eq!(access.token(&[1; KEY_BYTES]).unwrap().grants, ["read"]);
        assert!(access.token(&[2; KEY_BYTES]).is_none());
        access.remove(AccessKind::Token, "ada").unwrap();
        assert_eq!(access, AccessRecords::default());
    }

    #[test]
    fn a_rotated_token_is_found_by_two_hashes_also_after_a_restart() {
        let mut access = AccessRecords::default();
        access.put(token("ada", "read", 1)).unwrap();
        for key in [2, 3] {
            let name = "ada".into();
            let key = vec![key; KEY_BYTES].into();
            let rotation = RotateToken { name, key, overlap_s: 60, keeps_older: Some(false), ..RotateToken::default() };
            access.rotate(&rotation).unwrap();
        }
        assert_eq!([1, 2, 3].map(|key| access.token(&[key; KEY_BYTES]).is_some()), [false, true, true]);
        assert_eq!(access.list(AccessKind::Token).cloned().collect::<AccessRecords>(), access);
        access.remove(AccessKind::Token, "ada").unwrap();
        assert_eq!(access, AccessRecords::default());
    }

    #[test]
    fn a_role_exists_before_it_is_granted_and_as_long_as_it_is() {
        let mut access = AccessRecords::default();
        assert_eq!(access.put(token("ada", "analyst@a", 1)).unwrap_err().code(), Code::NotFound);
        assert!(access.put(role("analyst", "everything")).is_err() && access.put(role("read", "access")).is_err());
        access.put(role("analyst", "sql")).unwrap();
        access.put(token("ada", "analyst@a", 1)).unwrap();
        assert_eq!(access.remove(AccessKind::Role, "analyst").unwrap_err().code(), Code::FailedPrecondition);
        assert_eq!(access.list(AccessKind::Role).count(), 1);
        let gives = |grant, permission| access.gives_permission(Grant::split(grant), permission);
        assert!(gives("analyst@a", Permission::Sql) && gives("analyst@a", Permission::Describe));
        assert!(!gives("analyst@a", Permission::Read) && !gives("unknown", Permission::Describe));
    }

    #[test]
    fn an_admin_of_some_machines_has_no_permissions_of_the_cluster() {
        let gives = |grant, permission| AccessRecords::default().gives_permission(Grant::split(grant), permission);
        assert!(!gives("admin", Permission::Drop));
        for permission in Permission::LISTED.into_iter().filter(|one| *one != Permission::Drop) {
            assert!(gives("admin", permission));
            assert_eq!(gives("admin@*", permission), !["hosts", "audit", "access"].contains(&permission.name()));
        }
    }
}
