//! The duty of rotating a CA that is due, of rotating the peer CA after a host's removal, and of retiring earlier peer
//! CAs.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use telegraft_config::managed::AuthorityRole;
use telegraft_directory::{DIRECTORY_GROUP, GroupMembers, State, command};
use telegraft_proto::internal::{ReplaceAuthority, change_certificates::Change};
use telegraft_server_cluster::machines::DirectoryHandle;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use tokio::task::spawn_blocking;

use crate::{
    progress::pending_hosts,
    store::{AuthorityStore, body, role_name},
};

/// Interval at which the CAs and the hosts' announcements are looked at.
const INTERVAL: Duration = Duration::from_secs(1);

/// Makes one change of a CA in each step.
pub(crate) struct Rotation {
    pub(crate) directory: DirectoryHandle,
    pub(crate) store: AuthorityStore,
}

/// A change of a CA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Rotate(AuthorityRole),
    RetireEarlierPeerCas,
}

/// What decides the next task.
#[derive(Clone, Copy, Default)]
struct Situation {
    is_client_ca_due: bool,
    /// By its age, or because of a removal.
    is_peer_ca_due: bool,
    /// Whether another rotation could lock out a member that is behind.
    is_peer_chain_full: bool,
    /// Whether a removed host still gets the directory's entries, and so would get a new peer CA.
    is_removed_host_following: bool,
    /// Whether there are earlier peer CAs, which no host needs.
    can_retire: bool,
}

impl Situation {
    fn next_task(self) -> Option<Task> {
        if self.is_peer_ca_due && !self.is_peer_chain_full && !self.is_removed_host_following {
            Some(Task::Rotate(AuthorityRole::Peer))
        } else if self.can_retire {
            Some(Task::RetireEarlierPeerCas)
        } else if self.is_client_ca_due {
            Some(Task::Rotate(AuthorityRole::Client))
        } else {
            None
        }
    }
}

fn removal_index(state: &State) -> u64 {
    state.managed.as_ref().map_or(0, |managed| managed.removal_index)
}

impl Rotation {
    /// `None` also if this host cannot read the CAs, which has a condition of its own.
    fn next_task(&self, state: &State) -> Option<Task> {
        let sealed_peer_ca = state.peer_authority()?;
        let client_ca = self.store.open(state, AuthorityRole::Client).ok()?;
        let peer_ca = self.store.open(state, AuthorityRole::Peer).ok()?;
        let followers = GroupMembers { group: DIRECTORY_GROUP, members: self.directory.replica.group.members() };
        let now = SystemTime::now();
        let situation = Situation {
            is_client_ca_due: client_ca.is_rotation_due(now),
            is_peer_ca_due: peer_ca.is_rotation_due(now) || removal_index(state) != 0,
            is_peer_chain_full: !peer_ca.can_rotate(),
            is_removed_host_following: state
                .hosts
                .keys()
                .any(|id| state.host(*id).is_none() && followers.has_replica(*id)),
            can_retire: peer_ca.has_earlier_cas()
                && pending_hosts(&self.directory.host, state, sealed_peer_ca).is_empty(),
        };
        situation.next_task()
    }
}

impl Controller for Rotation {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("ca_rotation", Scope::Cluster).scan_every(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        if self.next_task(&self.directory.host.directory.current()).is_some() { vec![()] } else { Vec::new() }
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let writes = &self.directory.replica.writes;
        let state = self.directory.current_state(writes.deadline(None)).await?;
        let Some(task) = self.next_task(&state) else { return Ok(Next::AtNextScan) };
        let new = match task {
            Task::Rotate(role) => {
                let old = self.store.open(&state, role)?;
                spawn_blocking(move || old.rotate(SystemTime::now())).await??
            }
            Task::RetireEarlierPeerCas => self.store.open(&state, AuthorityRole::Peer)?.without_earlier_cas(),
        };
        let replacement = ReplaceAuthority {
            removal_index: removal_index(&state),
            ready_hosts: state.member_ids(),
            ..self.store.replacement(&state, &new).await?
        };
        let ca = role_name(new.role());
        let submitted = writes.submit(command(body(Change::Replace(replacement))), writes.deadline(None)).await;
        submitted.with_context(|| format!("the {ca} CA cannot be changed"))?;
        match task {
            Task::Rotate(_) => tracing::info!(ca, generation = new.generation(), "the cluster has rotated a CA"),
            Task::RetireEarlierPeerCas => tracing::info!("the cluster trusts its earlier peer CAs no longer"),
        }
        Ok(Next::AtNextScan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peer_ca_is_rotated_only_when_no_removed_host_gets_it_and_no_member_is_locked_out() {
        let due = Situation { is_peer_ca_due: true, ..Situation::default() };
        assert_eq!(Situation::default().next_task(), None);
        assert_eq!(due.next_task(), Some(Task::Rotate(AuthorityRole::Peer)));
        assert_eq!(Situation { is_removed_host_following: true, ..due }.next_task(), None);

        let full = Situation { is_peer_chain_full: true, ..due };
        assert_eq!(full.next_task(), None);
        assert_eq!(Situation { can_retire: true, ..full }.next_task(), Some(Task::RetireEarlierPeerCas));
        assert_eq!(Situation { is_client_ca_due: true, ..full }.next_task(), Some(Task::Rotate(AuthorityRole::Client)));
    }
}
