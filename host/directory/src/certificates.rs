//! The names of the members' peer certificates. A member keeps its name as long as it is one, and no two members have the
//! same, so that a certificate proves which member its holder is.

use telegraft_ports::{Code, Rejection};
use telegraft_raft::NodeId;

use crate::state::State;

impl State {
    /// The member whose certificate has this name. The names of removed hosts are free.
    #[must_use]
    pub fn holder_of_certificate(&self, name: &str) -> Option<NodeId> {
        self.present().find(|host| !name.is_empty() && host.certificate_name == name).map(|host| host.id)
    }
}

/// The name to record for host `id`, which has presented `name`. A host without TLS presents an empty one.
pub(crate) fn name_to_record(state: &State, id: NodeId, name: &str) -> Result<String, Rejection> {
    let recorded = state.hosts.get(&id).map_or("", |known| known.certificate_name.as_str());
    let message = match state.holder_of_certificate(name) {
        _ if name.is_empty() || name == recorded => return Ok(recorded.to_owned()),
        _ if !recorded.is_empty() => {
            format!("the certificate of host {id} must have the name `{recorded}`, not `{name}`")
        }
        Some(holder) => format!(
            "the certificate with the name `{name}` is that of host {holder}: give this host one with another name. If it \
             was host {holder} and its data is lost, run `telegraft cluster replace {holder}`"
        ),
        None => return Ok(name.to_owned()),
    };
    Err(Rejection::module(Code::FailedPrecondition, message))
}
