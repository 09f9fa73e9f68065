//! A host whose replica of the directory is quarantined. Its tokens and names no longer change, so it would accept
//! revoked tokens, and send writes to machines that have been renamed. Owns that it is not ready, and the refusal of
//! its clients.

use telegraft_server_access::guard::Guard;
use telegraft_server_base::refusal::{Cause, Refusal};

use super::directory_handle::DirectoryHandle;
use crate::modules::descriptors;

/// What an operator does about such a host.
const ADVICE: &str = "While it still runs, save the machines that have no other replica with `telegraft backup FILE --machine \
                      NAME`. Then replace it; docs/operating/repair/quarantined-directory.md has the steps";

/// The methods that a host with a quarantined directory still answers, besides those for health: its operator needs
/// them.
const RESCUE_METHODS: [&str; 5] = [
    "/telegraft.v1.Cluster/Status",
    "/telegraft.v1.Cluster/Hosts",
    "/telegraft.v1.Machines/Backup",
    "/telegraft.v1.Monitor/Activity",
    "/telegraft.v1.Monitor/Diagnose",
];

/// The refusal of a client's call. It has no details, because the caller is not authenticated: its token may be newer
/// than this host's directory.
fn quarantine_refusal() -> Refusal {
    let message = format!(
        "this host's copy of the cluster's directory is quarantined, so it serves no clients: ask another host. {ADVICE}"
    );
    Refusal::new(Cause::Halted, message)
}

impl DirectoryHandle {
    /// Why this host serves no clients, and what to do; `None` unless its directory is quarantined.
    pub fn quarantine_message(&self) -> Option<String> {
        let status = &self.replica.group.status;
        let why = status.has_forked().then(|| status.halted().unwrap_or_default())?;
        Some(format!(
            "the cluster's directory is quarantined here, so this host serves no clients. {ADVICE}. The cause: {why}"
        ))
    }

    /// Refuses a client's call if the directory is quarantined.
    pub fn check_not_quarantined(&self) -> Result<(), Refusal> {
        if self.replica.group.status.has_forked() { Err(quarantine_refusal()) } else { Ok(()) }
    }

    /// Like [`Self::check_not_quarantined`], but lets the methods for health and rescue pass. Returns the guard that then
    /// replaces `guard`: a quarantined directory is never confirmed.
    pub fn guard_for_rescue(&self, guard: &Guard, path: &str) -> Result<Option<Guard>, Refusal> {
        match self.check_not_quarantined() {
            Err(_) if RESCUE_METHODS.contains(&path) || descriptors::is_health(path) => {
                Ok(Some(guard.without_confirmations()))
            }
            checked => checked.map(|()| None),
        }
    }

    /// Waits until the directory is quarantined, and returns the refusal that ends a subscription.
    pub fn until_quarantined(&self) -> impl Future<Output = Refusal> + use<> {
        let group = self.replica.group.clone();
        async move {
            group.status.until_forked().await;
            quarantine_refusal()
        }
    }
}
