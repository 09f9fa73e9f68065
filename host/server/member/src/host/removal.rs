//! What a host tells its operator if it cannot continue as the member that its data folder names.

use super::state::HostState;
use crate::folder::advice::{RUNBOOK, replace_command};

impl HostState {
    /// Says that this host was removed from its cluster, and what to do; `None` unless another host has refused it for
    /// that.
    pub fn removal_message(&self) -> Option<String> {
        let witness = self.outsiders.removal_witness()?;
        let with_token = if self.settings.tls.is_managed { ", and start it with a new join token" } else { "" };
        Some(format!(
            "host {} was removed from the cluster: stop it. If its disk is not mounted, mount that, and start it again. Otherwise, \
             to let it join again as a new host, run {}{with_token}; see {RUNBOOK}",
            self.id(),
            replace_command(&self.settings.data_dir, Some(&witness))
        ))
    }

    /// The client address of another member, for a command that a message prints. A connected member is preferred.
    pub fn other_client_address(&self) -> Option<String> {
        let peers = self.peers.all();
        let connected = peers.values().filter(|peer| peer.connected());
        let known = connected.chain(peers.values()).map(|peer| &peer.address);
        // A host that has not started yet has no peers.
        let mut all = known.chain(&self.member.hosts).chain(&self.settings.hosts);
        all.find(|address| address.peer != self.address.peer).map(|address| address.client.clone())
    }
}
