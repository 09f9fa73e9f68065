//! The controller that gives the directory its first CAs and tokens, on the host that has created them.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use telegraft_directory::{ADMIN_ROLE, command};
use telegraft_proto::internal::{AccessKind, AccessRecord, FoundAuthorities, change_certificates::Change};
use telegraft_server_access::credentials::now_us;
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};

use crate::{
    credentials::OwnCredentials,
    store::{AuthorityStore, body},
};

/// The longest pause before the next attempt. An operator waits for the cluster meanwhile.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Stores what this host's credentials have for the founding, unless the directory has CAs.
pub(crate) struct Founder {
    pub(crate) directory: DirectoryHandle,
    pub(crate) store: AuthorityStore,
    pub(crate) own: Arc<OwnCredentials>,
}

impl Controller for Founder {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("ca_founding", Scope::Host)
            .scan_on_change(self.directory.host.directory.subscribe())
            .retry_pause_max(RETRY_PAUSE_MAX)
    }

    fn keys(&self) -> Vec<()> {
        let state = self.directory.host.directory.current();
        let has_founding = self.own.current().is_some_and(|credentials| credentials.founding.is_some());
        if has_founding && !state.cluster_id.is_empty() && state.managed.is_none() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let Some(credentials) = self.own.current() else { return Ok(Next::AtNextScan) };
        let Some(founding) = &credentials.founding else { return Ok(Next::AtNextScan) };
        let host = &self.directory.host;
        let found = FoundAuthorities {
            client: Some(self.store.seal(&credentials.client_authority).await?),
            peer: Some(self.store.seal(&credentials.peer_authority).await?),
            tokens: founding.tokens.iter().map(|token| admin_token(&token.name, &token.sha256.0)).collect(),
            access_required: founding.is_move.then(|| host.live_settings().access.required),
            recovery_key_ids: founding.recovery_key_ids.clone(),
        };
        let writes = &self.directory.replica.writes;
        let deadline = writes.deadline(None);
        let submitted = writes.submit(command(body(Change::Found(found))), deadline).await;
        let (index, _) = submitted.context("the cluster does not have its CAs and its first tokens yet")?;
        host.directory.wait_until(deadline, |state| state.index >= index).await;
        tracing::info!("the cluster has managed certificates now");
        Ok(Next::AtNextScan)
    }
}

/// The record of an admin's token that never expires.
pub(crate) fn admin_token(name: &str, sha256: &[u8]) -> AccessRecord {
    AccessRecord {
        kind: AccessKind::Token.into(),
        name: name.to_owned(),
        grants: vec![ADMIN_ROLE.to_owned()],
        key: sha256.to_vec().into(),
        issued_us: now_us(),
        ..AccessRecord::default()
    }
}
