//! Which peer certificate belongs to which member. The directory records the common name of each member's certificate,
//! and never changes it. A certificate of the peers' CA proves its name; this file decides whether that is the
//! member's.

use std::{collections::BTreeMap, sync::Arc};

use telegraft_directory::State;
use telegraft_raft::NodeId;
use tokio::sync::watch;

use crate::host::state::HostState;

/// The names of the members' certificates, as this host knows them.
#[derive(Clone)]
pub struct CertificateNames {
    directory: watch::Receiver<Arc<State>>,
    /// The names when this host joined. They count until it has its copy of the directory.
    names_at_joining: BTreeMap<NodeId, String>,
}

impl CertificateNames {
    /// The names that `host` knows, now and later.
    pub fn new(host: &HostState) -> Self {
        Self { directory: host.directory.subscribe(), names_at_joining: host.member.certificate_names.clone() }
    }

    /// Checks that the holder of a certificate with `name` may be host `id`: the name must be the recorded one of that
    /// host, or, if the host has none yet, a name that no other member has. `is_up` says whether a member is connected.
    ///
    /// # Errors
    ///
    /// Returns the reason, as text.
    pub fn check(&self, id: NodeId, name: &str, is_up: impl Fn(NodeId) -> bool) -> Result<(), String> {
        let state = self.directory.borrow().clone();
        let (recorded, holder) = if state.hosts.is_empty() {
            let holder = self.names_at_joining.iter().find(|(_, known)| *known == name);
            (self.names_at_joining.get(&id), holder.map(|(id, _)| *id))
        } else {
            (state.hosts.get(&id).map(|host| &host.certificate_name), state.holder_of_certificate(name))
        };
        match (recorded, holder) {
            (Some(recorded), _) if recorded == name => Ok(()),
            (Some(recorded), _) if !recorded.is_empty() => {
                Err(format!("the certificate of host {id} must have the name `{recorded}`, not `{name}`"))
            }
            // A host that this one does not know yet may have replaced the name's former holder, and may be the leader.
            // If this host refused it, it could never learn of the replacement. So it is accepted while the former
            // holder is down.
            (None, Some(holder)) if !is_up(holder) => Ok(()),
            (_, Some(holder)) => Err(format!(
                "the certificate with the name `{name}` is that of host {holder}: host {id} needs one with another name"
            )),
            (_, None) => Ok(()),
        }
    }

    /// Whether the directory has a name for host `id`. Then the result of [`check`](Self::check) cannot change any
    /// more.
    pub fn is_settled(&self, id: NodeId) -> bool {
        self.directory.borrow().hosts.get(&id).is_some_and(|host| !host.certificate_name.is_empty())
    }

    /// Waits until this host's copy of the directory changes.
    pub async fn changed(&mut self) {
        if self.directory.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// The name of this host's peer certificate; `None` without TLS.
pub fn own_name(host: &HostState) -> Option<Arc<str>> {
    host.ports.peer.tls()?.current().own.name.clone()
}

/// The certificate name that this host's record in the directory should have. That is the name of its own certificate
/// if the record has none yet and no other member has that name. Otherwise it is the recorded name, since the directory
/// would refuse a change.
pub fn name_to_record(host: &HostState, state: &State) -> String {
    let recorded = state.hosts.get(&host.id()).map(|known| known.certificate_name.clone()).unwrap_or_default();
    let can_be_set = |name: &Arc<str>| {
        recorded.is_empty() && !state.cluster_id.is_empty() && state.holder_of_certificate(name).is_none()
    };
    own_name(host).filter(can_be_set).map_or(recorded, |name| name.to_string())
}

/// Why other hosts do not accept this host's certificate as that of this member; `None` if they do.
pub fn trouble(host: &HostState) -> Option<String> {
    let name = own_name(host)?;
    CertificateNames::new(host).check(host.id(), &name, |_| true).err()
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::{DirectoryState, HostRecord, HostState as Standing};

    use super::*;

    #[test]
    fn a_certificate_speaks_only_as_its_member() {
        let directory = watch::Sender::<Arc<State>>::default();
        let names =
            CertificateNames { directory: directory.subscribe(), names_at_joining: [(1, "a".to_owned())].into() };
        let may = |id, name, is_up| names.check(id, name, |_| is_up).is_ok();
        assert!(may(1, "a", true) && !may(1, "b", true) && !may(2, "a", true), "before it has the directory");

        let host = |(id, name, state): (NodeId, &str, Standing)| HostRecord {
            id,
            certificate_name: name.to_owned(),
            state: state.into(),
            ..HostRecord::default()
        };
        let hosts = [(1, "a", Standing::Active), (2, "b", Standing::Removed), (3, "", Standing::Invited)];
        directory.send_replace(Arc::new(DirectoryState { hosts: hosts.map(host).into(), ..Default::default() }.into()));
        assert!(may(1, "a", true) && !may(1, "c", false));
        assert!(may(3, "c", true) && !may(3, "a", false), "a member without a name");
        assert!(may(4, "b", true), "the name of a removed host is free");
        assert!(may(4, "a", false) && !may(4, "a", true), "host 4 may have replaced host 1, unless that is up");
    }
}
