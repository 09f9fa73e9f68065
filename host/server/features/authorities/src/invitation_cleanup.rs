//! The duty of removing invitations that have long expired. Until then, a host with one is told that it has expired.

use std::time::Duration;

use anyhow::Context as _;
use telegraft_directory::{command, is_invitation};
use telegraft_proto::internal::{AccessKind, change_certificates::Change};
use telegraft_server_access::credentials::now_us;
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};

use crate::store::body;

/// How long an expired invitation is kept, in microseconds: a week.
const KEPT_US: u64 = 7 * 24 * 3_600 * 1_000_000;
/// Interval at which the invitations are looked at.
const INTERVAL: Duration = Duration::from_mins(10);

/// Removes all old invitations in one step.
pub(crate) struct InvitationCleanup(pub(crate) DirectoryHandle);

fn cutoff_us() -> u64 {
    now_us().saturating_sub(KEPT_US)
}

impl Controller for InvitationCleanup {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("invitation_cleanup", Scope::Cluster).scan_every(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        let state = self.0.host.directory.current();
        let old_expiries = 1..cutoff_us();
        let mut tokens = state.access_for_operators(AccessKind::Token);
        if tokens.any(|token| is_invitation(token) && old_expiries.contains(&token.expires_us)) {
            vec![()]
        } else {
            Vec::new()
        }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let writes = &self.0.replica.writes;
        let removal = command(body(Change::RemoveInvitations(cutoff_us())));
        writes.submit(removal, writes.deadline(None)).await.context("expired invitations cannot be removed")?;
        Ok(Next::AtNextScan)
    }
}
