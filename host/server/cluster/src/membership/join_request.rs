//! Asks another host to admit this one to its cluster.

use std::{error::Error as _, sync::Arc};

use telegraft_config::tls::dial::HandshakeError;
use telegraft_proto::internal::{JoinReply, JoinRequest};
use telegraft_server_base::refusal::Cause;
use telegraft_server_member::calling::{
    client::{Call, Failure},
    dial::Callee,
    identity::channel,
    refusals,
};
use telegraft_server_transport::connections::Port;
use tonic::{Code, Status, transport::Channel};

/// Why a host did not admit this one.
pub struct JoinFailure {
    /// The reason, as text.
    pub why: String,
    /// Whether the other host may be a member of a cluster: it answered as one, or did not answer. `None` if it cannot
    /// be reached.
    pub is_member: Option<bool>,
}

/// A host that may admit this one.
pub struct Candidate {
    /// The host's peer address.
    pub address: String,
    channel: Channel,
}

impl Candidate {
    /// Creates the candidate without connecting to it. `port` is this host's peer port.
    ///
    /// # Errors
    ///
    /// Fails if the address is malformed.
    pub fn new(address: &str, port: &Arc<Port>) -> anyhow::Result<Self> {
        Ok(Self { address: address.to_owned(), channel: channel(address, Callee::any_host(port))? })
    }

    /// Asks the host once to admit this one.
    pub async fn ask(&self, request: &JoinRequest) -> Result<JoinReply, JoinFailure> {
        Call::anonymous(self.channel.clone()).join(request.clone()).await.map_err(|failure| match failure {
            Failure::Status(status) => join_failure_from_status(&status),
            Failure::Unknown | Failure::TimedOut => {
                JoinFailure { why: "it does not answer".to_owned(), is_member: Some(true) }
            }
        })
    }
}

/// Explains the status with which a request to join has failed, and judges whether the other host may be a member of a
/// cluster.
fn join_failure_from_status(status: &Status) -> JoinFailure {
    if let Some(error) = status.source().and_then(HandshakeError::find_in) {
        return JoinFailure { why: error.to_string(), is_member: Some(true) };
    }
    match refusals::from_status_if_sent_by_host(status) {
        Some(refusal) => JoinFailure { is_member: Some(refusal.cause != Cause::NoCluster), why: refusal.message },
        None if status.code() == Code::Unimplemented => {
            let why = "this is not the port for other hosts: give the peer address (`peer_listen`)";
            JoinFailure { why: why.to_owned(), is_member: Some(true) }
        }
        // A status without a source comes from the other side: its port accepts only TLS.
        None if status.code() == Code::Unavailable && status.source().is_none() => {
            JoinFailure { why: status.message().to_owned(), is_member: Some(true) }
        }
        None => JoinFailure { why: format!("it cannot be reached ({})", status.message()), is_member: None },
    }
}
