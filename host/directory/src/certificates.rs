//! The common names in the members' peer certificates. A host keeps its name as long as it is a member, and no two
//! members have the same name, so a certificate proves which member its holder is.

use telegraft_ports::{Code, Rejection};
use telegraft_raft::NodeId;

use crate::state::State;

impl State {
    /// The member whose certificate has this name. The names of removed hosts are free.
    #[must_use]
    pub fn holder_of_certificate(&self, name: &str) -> Option<NodeId> {
        self.present_hosts().find(|host| !name.is_empty() && host.certificate_name == name).map(|host| host.id)
    }
}

/// The certificate name to record for host `id`, which has presented `name`. A host without TLS presents an empty name,
/// and keeps the recorded one. Refuses a name that differs from the recorded one, or that another member has.
pub(crate) fn name_to_record(state: &State, id: NodeId, name: &str) -> Result<String, Rejection> {
    let recorded = state.hosts.get(&id).map_or("", |known| known.certificate_name.as_str());
    if name.is_empty() || name == recorded {
        return Ok(recorded.to_owned());
    }
    let message = if !recorded.is_empty() {
        format!("the certificate of host {id} must have the name `{recorded}`, not `{name}`")
    } else if let Some(holder) = state.holder_of_certificate(name) {
        format!(
            "the certificate with the name `{name}` is that of host {holder}: give this host one with another name. If it \
             was host {holder} and its data is lost, run `telegraft cluster replace {holder}`"
        )
    } else {
        return Ok(name.to_owned());
    };
    Err(Rejection::module(Code::FailedPrecondition, message))
}
