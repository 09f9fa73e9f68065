//! What the directory has of *managed certificates*: the cluster's two CAs, and the names of the hosts that may join.
//!
//! The directory cannot read a CA, which is encrypted like a secret. It is no rule, so no command for secrets reaches
//! it. The hosts create and rotate the CAs, and the directory decides which change counts (`managed_changes`).

use std::sync::Arc;

use telegraft_ports::{Code, Rejection};
use telegraft_proto::internal::{EnrolledName, HostRecord, HostState, RecoveryFileRecord, SealedAuthority};
use telegraft_raft::NodeId;

use crate::state::State;

/// The name of the admin token in a cluster's recovery file.
pub const RECOVERY_TOKEN: &str = "recovery";

impl State {
    /// The client CA; `None` unless the cluster has managed certificates.
    #[must_use]
    pub fn client_authority(&self) -> Option<&SealedAuthority> {
        self.managed.as_ref()?.client.as_ref()
    }

    /// The peer CA; `None` unless the cluster has managed certificates.
    #[must_use]
    pub fn peer_authority(&self) -> Option<&SealedAuthority> {
        self.managed.as_ref()?.peer.as_ref()
    }

    /// The active recovery file; `None` unless the cluster has managed certificates.
    #[must_use]
    pub fn recovery_file(&self) -> Option<&RecoveryFileRecord> {
        self.managed.as_ref()?.recovery_file.as_ref()
    }

    /// Whether this is the SHA-256 of the secret in the active recovery file. Its token may still have been revoked.
    #[must_use]
    pub fn is_recovery_secret(&self, hash: &[u8]) -> bool {
        self.recovery_file().is_some_and(|file| file.token_sha256 == *hash)
    }

    /// The ids of the hosts that have joined, and were not removed.
    #[must_use]
    pub fn member_ids(&self) -> Vec<NodeId> {
        self.present_hosts().filter(|host| host.state() != HostState::Invited).map(|host| host.id).collect()
    }

    /// The hosts that the cluster has removed by itself, and that are yet to join again with their credentials.
    #[must_use]
    pub fn returning_hosts(&self) -> Vec<NodeId> {
        let names = self.managed.iter().flat_map(|managed| &managed.enrolled_names);
        names.map(|enrolled| enrolled.former_host_id).filter(|id| *id != 0).collect()
    }
}

/// Refuses a new host whose certificate has a name that nobody has enrolled. A removed host can still sign certificates,
/// so a certificate alone proves too little.
pub(crate) fn check_enrolled(state: &State, new_host: &HostRecord) -> Result<(), Rejection> {
    let Some(managed) = &state.managed else { return Ok(()) };
    let name = &new_host.certificate_name;
    // A caller has no name only while the peer port accepts plaintext.
    if name.is_empty() || managed.enrolled_names.iter().any(|enrolled| enrolled.name == *name) {
        return Ok(());
    }
    let message = "this cluster admits a new host only with a join token: start the host with `--join` and one from \
                   `telegraft cluster invite`";
    Err(Rejection::module(Code::Unauthenticated, message))
}

/// Ends the enrollment of a name that a member has now.
pub(crate) fn note_admission(state: &mut State, name: &str) {
    if let Some(managed) = &mut state.managed {
        Arc::make_mut(managed).enrolled_names.retain(|enrolled| enrolled.name != name);
    }
}

/// Draws the consequences of a removal. `host` is the record from before. A host that `has_asked` for its own
/// replacement keeps its name. After any other removal, the peer CA must be rotated.
pub(crate) fn note_removal(state: &mut State, host: &HostRecord, has_asked: bool) {
    let Some(managed) = state.managed.as_mut().map(Arc::make_mut) else { return };
    let was_member = matches!(host.state(), HostState::Active | HostState::Draining);
    if has_asked {
        if was_member && !host.certificate_name.is_empty() {
            managed.enrolled_names.push(EnrolledName {
                name: host.certificate_name.clone(),
                peer_address: host.peer_address.clone(),
                former_host_id: host.id,
                peer_generation: 0,
            });
        }
        return;
    }
    let was_returning = managed.enrolled_names.iter().any(|enrolled| enrolled.former_host_id == host.id);
    managed.enrolled_names.retain(|enrolled| enrolled.former_host_id != host.id);
    if was_member || was_returning {
        managed.removal_index = state.index;
    }
}
