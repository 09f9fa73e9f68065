//! The requests of operators: who has made one, its time limit, and its record in the audit log.
//!
//! The directory has the audit log, and records its own changes. An action on a machine changes another group, so its
//! record is written first and its outcome afterwards: no action takes effect without a record.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{
    AUDIT_OUTCOME_DONE, ClusterFeature, MAIN_NAME, Permission, command, command_for_tenant, machines_charged_by,
};
use telegraft_ports::{chain, truncate_text};
use telegraft_proto::{
    Selector,
    internal::{
        AccessKind, AccessRecord, Actor, AuditRecord, BeginAction, ChangeRules, EndAction, RevisionFence, RotateToken,
        directory_command::Body,
    },
    v1::{NewToken, TokenRotation},
};
use telegraft_raft::Index;
use telegraft_server_access::{
    credentials::{hash_token, new_token, now_us},
    who::Who,
};
use telegraft_server_base::{
    process::tasks::spawn_request_task,
    refusal::{AppliedStatus, Cause, Refusal},
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::writes::WriteRouter;

use crate::levels::require_level;

/// Maximum length of a record's details, in bytes.
const DETAIL_BYTES_MAX: usize = 256;
/// Number of permissions below feature level 10.
const RELEASED_PERMISSIONS: usize = 11;

/// The caller of one request, and what acts for it.
pub struct Requester<'a> {
    /// The caller.
    pub who: Who,
    /// The caller's time limit, which each step gets anew.
    pub timeout: Option<Duration>,
    /// This host.
    pub host: &'a HostState,
    /// Submits writes to the directory.
    pub directory: &'a WriteRouter,
}

impl Requester<'_> {
    /// The deadline of a step that begins now.
    pub fn deadline(&self) -> Instant {
        self.directory.deadline(self.timeout)
    }

    /// See [`Who::permit`].
    pub fn permit(&self, permission: Permission, machine: &str) -> Result<(), Refusal> {
        self.who.permit(self.host, permission, machine)
    }

    /// Has the directory make a change, and waits until this host has applied it: the caller's next call may ask for
    /// it. Returns the log index and the directory's answer.
    pub async fn change_directory(&self, body: Body) -> Result<(Index, Bytes), Refusal> {
        let deadline = self.deadline();
        let (index, reply) = self
            .directory
            .submit(command_for_tenant(self.who.actor(), self.tenant(&body), self.who.fence(), body), deadline)
            .await?;
        self.host.directory.wait_until(deadline, |state| state.index >= index).await;
        Ok((index, reply))
    }

    /// The *tenant* whose share of the directory a command uses: the shortest prefix of the command's machines that the
    /// caller administers. Empty if the caller administers the whole cluster, or if older hosts would not know the
    /// field.
    fn tenant(&self, body: &Body) -> String {
        let machines = match machines_charged_by(body) {
            Some(machines) if self.host.directory.current().supports(ClusterFeature::PrefixQuotas) => Some(machines),
            _ => None,
        };
        let name = Selector(machines.unwrap_or_default()).stem();
        let administers = |prefix: &&str| {
            let may = |permission| self.who.may(self.host, permission, &format!("{prefix}*"));
            may(Permission::Machines) || may(Permission::Modules) || may(Permission::Access)
        };
        (0..=name.len()).filter_map(|end| name.get(..end)).find(administers).unwrap_or_default().to_owned()
    }

    /// Changes destinations, secrets, or the settings of a prefix. Returns the directory's log index.
    pub async fn change_rules(&self, change: ChangeRules) -> Result<Index, Refusal> {
        self.require_rules().await?;
        Ok(self.change_directory(Body::ChangeRules(change)).await?.0)
    }

    /// Refuses settings, destinations, secrets and grants of machines while some hosts of the cluster do not know them.
    pub async fn require_rules(&self) -> Result<(), Refusal> {
        self.require_feature(ClusterFeature::Rules, "settings, destinations, secrets and grants of machines").await
    }

    /// Refuses a request if the cluster lacks a feature; see [`require_level`].
    pub async fn require_feature(&self, feature: ClusterFeature, things: &str) -> Result<(), Refusal> {
        require_level(self.host, feature.level(), things).await
    }

    /// Refuses templates, and webhooks of prefixes, while some hosts of the cluster do not know them.
    pub async fn require_templates(&self) -> Result<(), Refusal> {
        self.require_feature(ClusterFeature::Templates, "templates and webhooks of prefixes").await
    }

    /// Creates a token. Returns its text, and its record, which has only the hash.
    pub async fn create_token(&self, request: NewToken) -> Result<(String, AccessRecord), Refusal> {
        let NewToken { name, grants, valid_s } = request;
        let now_us = now_us();
        let expires_us = if valid_s == 0 { 0 } else { now_us.saturating_add(valid_s.saturating_mul(1_000_000)) };
        let issued_us = if self.host.directory.current().supports(ClusterFeature::TokenRotation) { now_us } else { 0 };
        let token = new_token();
        let kind = AccessKind::Token.into();
        let key = Bytes::copy_from_slice(&hash_token(&token));
        let record = AccessRecord { kind, name, grants, key, expires_us, issued_us, ..AccessRecord::default() };
        self.change_directory(Body::PutAccess(record.clone())).await?;
        Ok((token, record))
    }

    /// Gives a token a new secret, in a cluster with this feature level. Returns like [`Self::create_token`].
    pub async fn rotate_token(&self, request: TokenRotation, level: u32) -> Result<(String, AccessRecord), Refusal> {
        if !ClusterFeature::TokenRotation.is_enabled_at(level) {
            let message = "a token can be rotated when all hosts of the cluster run this version. Until then, create one with \
                           another name, or revoke it and create it again";
            return Err(Refusal::new(Cause::PreconditionFailed, message));
        }
        let TokenRotation { name, valid_s, overlap_s, keeps_older } = request;
        let token = new_token();
        let key = Bytes::copy_from_slice(&hash_token(&token));
        let rotation = RotateToken { name, key, issued_us: now_us(), valid_s, overlap_s, keeps_older };
        let (_, reply) = self.change_directory(Body::RotateToken(rotation)).await?;
        Ok((token, AccessRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?))
    }

    /// Adds or replaces the grants of a certificate, a role or a signer.
    pub async fn set_access(&self, record: AccessRecord) -> Result<(), Refusal> {
        if record.kind() == AccessKind::Token {
            return Err(Refusal::bad_call("a token's grants cannot be changed: revoke it, and create another one"));
        }
        if record.kind() == AccessKind::Machine {
            self.require_rules().await?;
        }
        for permission in Permission::LISTED.into_iter().filter(|one| one.level() > 0) {
            if record.permissions.iter().any(|name| name == permission.name()) {
                require_level(self.host, permission.level(), &format!("roles with the permission `{permission}`"))
                    .await?;
            }
        }
        // Hosts of an earlier release allow a shorter list, and would decide differently.
        let distinct: BTreeSet<&String> = record.permissions.iter().collect();
        if distinct.len() < record.permissions.len() && record.permissions.len() > RELEASED_PERMISSIONS {
            return Err(Refusal::bad_call("a role lists each permission once"));
        }
        self.change_directory(Body::PutAccess(record)).await.map(drop)
    }

    /// Records an `action` on a machine, such as `module.activate`, with a `detail` for people, and then runs `work`.
    /// An anonymous caller of an open host is not recorded: there is no name to add to what the machine's history says.
    ///
    /// # Errors
    ///
    /// Returns the refusal of `work`. If the record cannot be written, `work` does not run.
    pub async fn audited<T>(
        &self,
        action: &'static str,
        machine: &str,
        detail: &str,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let is_named = self.who.identity().is_some() || self.host.live_settings().access.required;
        let actor = if is_named { self.who.actor() } else { None };
        if actor.is_none() {
            // The directory checks a revision's fence when it records an action. Without a record, that is done here.
            check_fence(self.host, &self.who).await?;
            return work.await;
        }
        // The audit log is bounded, and this line outlasts a caller that floods it.
        let Actor { principal, address, .. } = actor.clone().unwrap_or_default();
        tracing::info!(principal, address, action, machine, detail, "audit");
        self.run_with_audit_record(actor, action, machine, detail, work).await
    }

    /// Like [`Self::audited`], for an action whose `detail` may have a machine's data. The machine's history and the
    /// host's own log do not get that, so anonymous callers are recorded too.
    pub async fn always_audited<T>(
        &self,
        action: &'static str,
        machine: &str,
        detail: &str,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let Actor { principal, address, .. } = self.who.actor().unwrap_or_default();
        tracing::info!(principal, address, action, machine, "audit");
        self.run_with_audit_record(self.who.actor(), action, machine, detail, work).await
    }

    /// Writes the record of an action to the audit log, runs `work`, and then adds the outcome in the background. If it
    /// is unknown whether `work` took effect, the record gets no outcome.
    async fn run_with_audit_record<T>(
        &self,
        actor: Option<Actor>,
        action: &str,
        machine: &str,
        detail: &str,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let target = if machine.is_empty() { MAIN_NAME } else { machine }.to_owned();
        let detail = truncate_text(detail, DETAIL_BYTES_MAX).to_owned();
        let begin = Body::BeginAction(BeginAction { action: action.to_owned(), target, detail });
        let begin = command_for_tenant(actor, String::new(), self.who.fence(), begin);
        let (_, reply) = self.directory.submit(begin, self.deadline()).await.map_err(|refusal| {
            Refusal::new(refusal.cause.clone(), "nothing was done, because the audit log cannot be written")
                .caused_by(refusal)
        })?;
        let number = AuditRecord::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?.number;
        let result = work.await;
        let outcome = match &result {
            Ok(_) => AUDIT_OUTCOME_DONE,
            Err(refusal) if refusal.applied == AppliedStatus::No => "failed",
            Err(_) => return result,
        };
        // The caller does not wait for this: its action is over, whatever happens to the record.
        let directory = self.directory.clone();
        spawn_request_task(async move {
            let end = command(Body::EndAction(EndAction { number, outcome: outcome.to_owned() }));
            if let Err(refusal) = directory.submit(end, directory.deadline(None)).await {
                tracing::warn!(number, outcome, refusal = %chain(&refusal), "the audit log may lack an action's outcome");
            }
        });
        result
    }
}

/// Refuses a step of a revision that may have ended. Returns an index of the directory at which it is being deployed,
/// or `None` if the call is no step.
pub(crate) async fn check_fence(host: &HostState, who: &Who) -> Result<Option<Index>, Refusal> {
    let Some(RevisionFence { project, number }) = who.fence() else { return Ok(None) };
    if let Some(state) = host.confirmations.confirm().await.filter(|state| state.accepts_steps_of(&project, number)) {
        return Ok(Some(state.index));
    }
    Err(Refusal::new(Cause::NotCaughtUp, format!("no majority confirms that revision {number} is being deployed")))
}
