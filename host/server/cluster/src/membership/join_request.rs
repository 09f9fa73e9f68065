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
    /// What the answer says of this host's certificate.
    pub certificate: CertificateVerdict,
}

/// What another host makes of this host's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateVerdict {
    /// It has not said.
    Unknown,
    /// It is a member, and has no objection.
    Accepted,
    /// The two hosts have different CAs.
    OtherCa,
    /// Its cluster admits only names that have enrolled, and this is none.
    NotEnrolled,
}

impl JoinFailure {
    fn new(why: impl Into<String>, is_member: Option<bool>) -> Self {
        Self { why: why.into(), is_member, certificate: CertificateVerdict::Unknown }
    }
}

/// A host that may admit this one.
pub struct Candidate {
    /// The host's peer address.
    pub address: String,
    port: Arc<Port>,
    channel: Channel,
}

impl Candidate {
    /// Creates the candidate without connecting to it. `port` is this host's peer port.
    ///
    /// # Errors
    ///
    /// Fails if the address is malformed.
    pub fn new(address: &str, port: &Arc<Port>) -> anyhow::Result<Self> {
        Ok(Self { address: address.to_owned(), port: port.clone(), channel: channel(address, Callee::any_host(port))? })
    }

    /// The same host, with a connection of its own.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::new`].
    pub fn reconnected(&self) -> anyhow::Result<Self> {
        Self::new(&self.address, &self.port)
    }

    /// Asks the host once to admit this one.
    pub async fn ask(&self, request: &JoinRequest) -> Result<JoinReply, JoinFailure> {
        Call::anonymous(self.channel.clone()).join(request.clone()).await.map_err(|failure| match failure {
            Failure::Status(status) => join_failure_from_status(&status),
            Failure::Unknown | Failure::TimedOut => JoinFailure::new("it does not answer", Some(true)),
        })
    }
}

/// Explains the status with which a request to join has failed, and judges whether the other host may be a member of a
/// cluster.
fn join_failure_from_status(status: &Status) -> JoinFailure {
    if let Some(error) = status.source().and_then(HandshakeError::find_in) {
        let certificate = if error.is_unknown_ca() { CertificateVerdict::OtherCa } else { CertificateVerdict::Unknown };
        return JoinFailure { why: error.to_string(), is_member: Some(true), certificate };
    }
    match refusals::from_status_if_sent_by_host(status) {
        // A host without a cluster cannot judge, and may be this host itself.
        Some(refusal) if refusal.cause == Cause::NoCluster => JoinFailure::new(refusal.message, Some(false)),
        Some(refusal) => {
            let is_enrolled = status.code() != Code::Unauthenticated;
            let certificate = if is_enrolled { CertificateVerdict::Accepted } else { CertificateVerdict::NotEnrolled };
            JoinFailure { why: refusal.message, is_member: Some(true), certificate }
        }
        None if status.code() == Code::Unimplemented => {
            let why = "this is not the port for other hosts: give the peer address (`peer_listen`)";
            JoinFailure::new(why, Some(true))
        }
        // A status without a source comes from the other side: its port accepts only TLS.
        None if status.code() == Code::Unavailable && status.source().is_none() => {
            JoinFailure::new(status.message(), Some(true))
        }
        None => JoinFailure::new(format!("it cannot be reached ({})", status.message()), None),
    }
}
