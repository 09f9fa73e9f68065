//! `telegraft.v1.Access`: tokens, the grants of certificates, roles, signers, and the audit log. `checks::guard` has
//! checked the permissions, which are those of the whole cluster.

use bytes::Bytes;
use telegraft_directory::{BUILT_IN_ROLES, ClusterFeature, USER_BYTES_MAX};
use telegraft_proto::{
    internal::{AccessKind, AccessRecord, Actor, AuditRecord, EndLogins, RemoveAccess, directory_command::Body},
    v1::{
        AccessChanged, AccessEntries, AccessEntry, AuditEntry, AuditLog, CallerIdentity, CreatedToken, GetAuditLog,
        GetIdentity, ListAccessEntries, LoginsToEnd, NewToken, RemoveAccessEntry, TokenRotation, access_entry::Kind,
        access_server::Access,
    },
};
use telegraft_server_access::{credentials::now_us, who::Who};
use telegraft_server_base::refusal::Refusal;
use telegraft_site::sign_in::{is_address, is_user_id};
use tonic::{Request, Response, Status};

use crate::{request::page_size, service::Service};

/// Default and maximum number of records in one reply of the audit log.
const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 1_000;
/// Maximum size of a request, in bytes. It would be replicated even if the directory refuses it.
pub const REQUEST_BYTES_MAX: usize = 16 << 10;

#[tonic::async_trait]
impl Access for Service {
    async fn who_am_i(&self, request: Request<GetIdentity>) -> Result<Response<CallerIdentity>, Status> {
        let who = Who::from_extensions(request.extensions());
        let settings = self.host.live_settings();
        let Actor { principal, proof, .. } = who.actor().unwrap_or_default();
        let grants = who.grants(&settings.access).cloned().collect();
        let open = !settings.access.required;
        let expires_us = who.identity().map_or(0, |identity| identity.expires_us);
        Ok(Response::new(CallerIdentity {
            principal,
            proof,
            grants,
            expires_us,
            open,
            test_users: self.has_test_users,
        }))
    }

    async fn create_token(&self, request: Request<NewToken>) -> Result<Response<CreatedToken>, Status> {
        let (requester, request) = self.split_request(request);
        let (token, record) = requester.create_token(request).await?;
        Ok(Response::new(CreatedToken { token, entry: Some(access_entry(&record)) }))
    }

    async fn rotate_token(&self, request: Request<TokenRotation>) -> Result<Response<CreatedToken>, Status> {
        let (requester, request) = self.split_request(request);
        let level = self.machines.directory.current_state(requester.deadline()).await?.level;
        let (token, record) = requester.rotate_token(request, level).await?;
        Ok(Response::new(CreatedToken { token, entry: Some(access_entry(&record)) }))
    }

    async fn set(&self, request: Request<AccessEntry>) -> Result<Response<AccessChanged>, Status> {
        let (requester, request) = self.split_request(request);
        let kind = access_kind(request.kind())?;
        let AccessEntry { name, grants, permissions, public_key: key, .. } = request;
        let record = AccessRecord { kind: kind.into(), name, grants, permissions, key, ..AccessRecord::default() };
        requester.set_access(record).await?;
        Ok(Response::new(AccessChanged {}))
    }

    async fn remove(&self, request: Request<RemoveAccessEntry>) -> Result<Response<AccessChanged>, Status> {
        let (requester, request) = self.split_request(request);
        let remove = RemoveAccess { kind: access_kind(request.kind())?.into(), name: request.name };
        if remove.kind() == AccessKind::Machine {
            requester.require_rules().await?;
        }
        requester.change_directory(Body::RemoveAccess(remove)).await?;
        Ok(Response::new(AccessChanged {}))
    }

    async fn end_logins(&self, request: Request<LoginsToEnd>) -> Result<Response<AccessChanged>, Status> {
        let (requester, LoginsToEnd { project, mut principal }) = self.split_request(request);
        let is_test_user = self.has_test_users && (1..=USER_BYTES_MAX).contains(&principal.len());
        if principal == "*" {
            principal.clear();
        } else if is_address(&principal.to_ascii_lowercase()) {
            // Older hosts would still accept the logins.
            requester.require_feature(ClusterFeature::ProjectCredentials, "revocations by address").await?;
            principal.make_ascii_lowercase();
        } else if !is_user_id(&principal) && !is_test_user {
            let rule =
                "name a user by the email address, or by the id that modules see: sign-in/ and 32 hexadecimal digits";
            return Err(Refusal::bad_call(rule).into());
        }
        requester.require_feature(ClusterFeature::Logins, "logins").await?;
        requester
            .change_directory(Body::EndLogins(EndLogins { project, principal, only: None, time_us: now_us() }))
            .await?;
        Ok(Response::new(AccessChanged {}))
    }

    async fn list(&self, request: Request<ListAccessEntries>) -> Result<Response<AccessEntries>, Status> {
        let kind = access_kind(request.get_ref().kind())?;
        let directory = self.host.directory.current();
        let mut entries = Vec::new();
        if kind == AccessKind::Role {
            entries.extend(BUILT_IN_ROLES.iter().map(|(name, permissions)| AccessEntry {
                kind: Kind::Role.into(),
                name: (*name).to_owned(),
                permissions: permissions.iter().map(ToString::to_string).collect(),
                built_in: true,
                ..AccessEntry::default()
            }));
        }
        entries.extend(directory.access_for_operators(kind).map(access_entry));
        Ok(Response::new(AccessEntries { entries }))
    }

    async fn audit(&self, request: Request<GetAuditLog>) -> Result<Response<AuditLog>, Status> {
        let GetAuditLog { after, limit } = request.into_inner();
        let limit = page_size(limit, PAGE_DEFAULT, PAGE_MAX)?;
        let directory = self.host.directory.current();
        let after = after.unwrap_or_else(|| directory.audit.last_number().saturating_sub(limit as u64));
        Ok(Response::new(AuditLog { entries: directory.audit.after(after).take(limit).map(audit_entry).collect() }))
    }
}

/// Converts the kind of an access entry from the API's form to the directory's. A request without a known kind is
/// refused.
fn access_kind(kind: Kind) -> Result<AccessKind, Refusal> {
    match kind {
        Kind::Unspecified => Err(Refusal::bad_call("`kind` is missing or unknown")),
        Kind::Token => Ok(AccessKind::Token),
        Kind::Certificate => Ok(AccessKind::Certificate),
        Kind::Role => Ok(AccessKind::Role),
        Kind::Signer => Ok(AccessKind::Signer),
        Kind::Machine => Ok(AccessKind::Machine),
    }
}

/// A record for clients, without a token's hash.
fn access_entry(record: &AccessRecord) -> AccessEntry {
    let AccessRecord { name, grants, permissions, key, expires_us, .. } = record.clone();
    let (kind, public_key) = match record.kind() {
        AccessKind::Unspecified => (Kind::Unspecified, Bytes::new()),
        AccessKind::Token => (Kind::Token, Bytes::new()),
        AccessKind::Certificate => (Kind::Certificate, Bytes::new()),
        AccessKind::Role => (Kind::Role, Bytes::new()),
        AccessKind::Signer => (Kind::Signer, key),
        AccessKind::Machine => (Kind::Machine, Bytes::new()),
    };
    let old_expires_us = if record.old_expires_us > now_us() { record.old_expires_us } else { 0 };
    AccessEntry {
        kind: kind.into(),
        name,
        grants,
        permissions,
        public_key,
        expires_us,
        built_in: false,
        old_expires_us,
    }
}

fn audit_entry(record: &AuditRecord) -> AuditEntry {
    let AuditRecord { number, time_us, actor, action, target, detail, outcome } = record.clone();
    let Actor { principal, proof, address } = actor.unwrap_or_default();
    let outcome = if outcome.is_empty() { "unknown".to_owned() } else { outcome };
    AuditEntry { number, time_us, principal, proof, address, action, target, detail, outcome }
}
