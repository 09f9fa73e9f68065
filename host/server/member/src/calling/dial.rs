//! Connects to other hosts with TLS, and checks that the one that answers is the member that was called.

use std::{io, sync::Arc, time::Duration};

use telegraft_config::{
    settings::Plaintext,
    tls::{
        dial::{self, DialError, HandshakeError},
        pem::HostCertificateError,
        stream::Stream,
    },
};
use telegraft_ports::overdue::{self, WaitKind};
use telegraft_raft::NodeId;
use telegraft_server_transport::{connections::Port, port_tls::PortTls, slowness::Slowness};
use tokio::net::{TcpStream, lookup_host};
use tonic::transport::{Channel, Endpoint};

use super::certificate_names::CertificateNames;
use crate::host::state::HostState;

/// Time limit for the TLS handshake with a peer on a fast link. It takes two round trips.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Who must answer at an address.
#[derive(Clone)]
pub struct Callee {
    /// This host's peer port.
    port: Arc<Port>,
    member: Option<(NodeId, CertificateNames)>,
    /// Number of this host's peers, if the callee is one.
    pub(super) peers: usize,
    /// The factor for all time limits of the connection.
    pub(super) slowness: Slowness,
}

impl Callee {
    /// Any host with a certificate of the peers' CA. `port` is this host's peer port.
    pub fn any_host(port: &Arc<Port>) -> Self {
        Self { port: port.clone(), member: None, peers: 0, slowness: Slowness::NONE }
    }

    /// The member `id` of the cluster of `host`.
    pub fn member(host: &HostState, id: NodeId) -> Self {
        // The number of peers comes from the lists of members, because a host that is starting has not added all peers
        // yet.
        let member_count = host.member.hosts.len().max(host.directory.current().present_hosts().count());
        Self {
            port: host.ports.peer.clone(),
            member: Some((id, CertificateNames::new(host))),
            peers: member_count.saturating_sub(1),
            slowness: Slowness::NONE,
        }
    }

    /// The same host, on a link of this slowness.
    pub fn with_slowness(self, slowness: Slowness) -> Self {
        Self { slowness, ..self }
    }

    /// Creates the channel, with TLS if this host sends it. `timeout` limits connecting on a fast link, without the
    /// handshake.
    pub fn channel(self, endpoint: Endpoint, timeout: Duration) -> Channel {
        let timeout = self.slowness.scale(timeout);
        let Some(tls) = self.port.tls().filter(|tls| tls.settings.plaintext != Plaintext::Send).cloned() else {
            return endpoint.connect_timeout(timeout).connect_lazy();
        };
        let connector = dial::connector(move |address| self.clone().connect(tls.clone(), address, timeout));
        dial::as_https(endpoint).connect_with_connector_lazy(connector)
    }

    /// Opens a TLS connection, and checks that its certificate is a host's, and that of the expected member if there is
    /// one.
    async fn connect(self, tls: Arc<PortTls>, address: String, timeout: Duration) -> Result<Stream, DialError> {
        let config = tls.current().dialer.clone().ok_or("the peer port has no CA")?;
        let socket = connect_socket(&address, timeout).await?;
        let answered = dial::handshake(socket, &address, config, self.slowness.scale(HANDSHAKE_TIMEOUT)).await;
        let checked = answered.and_then(|(stream, facts)| {
            let name = facts.map_or(Err(HostCertificateError::Nameless), |facts| facts.host_name());
            let name = name.map_err(HandshakeError::NotAHost)?;
            if let Some((id, names)) = &self.member {
                names.check(*id, &name, |_| false).map_err(HandshakeError::OtherHost)?;
            }
            Ok(stream)
        });
        if let Err(error) = &checked
            && self.port.may_log()
        {
            tracing::warn!(address, "no TLS connection to another host: {error}; see docs/operating/tls.md");
        }
        Ok(checked?)
    }
}

/// Opens a TCP connection to the first of the name's addresses that answers within `timeout`.
///
/// The lookup of the name has no time limit. A lookup that hangs keeps its thread even after a timeout, so each further
/// attempt would only take another thread.
async fn connect_socket(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let wait = overdue::begin(WaitKind::Names);
    let resolved_addresses: Vec<_> = lookup_host(address).await?.collect();
    drop(wait);
    let mut failure = io::Error::other("its name has no address");
    for resolved in resolved_addresses {
        match dial::connect_tcp(&resolved.to_string(), timeout).await {
            Ok(socket) => return Ok(socket),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}
