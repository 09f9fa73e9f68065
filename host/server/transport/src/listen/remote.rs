//! The other end of a connection, as requests see it.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use http::{HeaderMap, HeaderValue, header::USER_AGENT};
use telegraft_server_base::admission::memory::Account;

use super::replacement::ReplacementState;
use crate::{connections::Port, slowness::Slowness};

/// The other end of a connection. Every gRPC request has it as an extension.
///
/// A call that another host relays for its client has the `Remote` of that host, and no certificate of a client.
#[derive(Clone)]
pub struct Remote {
    address: SocketAddr,
    is_on_peer_port: bool,
    is_enrollment: bool,
    /// The common name of the verified certificate.
    name: Option<Arc<str>>,
    account: Arc<Account>,
    /// What a peer has said of the link in its first call.
    slowness: Arc<OnceLock<Slowness>>,
    pub(super) replacement: Arc<ReplacementState>,
}

impl Remote {
    pub(super) fn new(address: SocketAddr, port: &Port, name: Option<Arc<str>>) -> Self {
        Self {
            address,
            is_on_peer_port: port.is_for_peers(),
            is_enrollment: false,
            name,
            account: port.new_account(),
            slowness: Arc::default(),
            replacement: Arc::default(),
        }
    }

    /// The other end of a connection on which a new host enrolls.
    pub(super) fn for_enrollment(address: SocketAddr, port: &Port) -> Self {
        Self {
            address,
            is_on_peer_port: true,
            is_enrollment: true,
            name: None,
            account: port.new_anonymous_account(),
            slowness: Arc::default(),
            replacement: Arc::default(),
        }
    }

    /// Stands for the connection of the calls that a host makes to itself, which count for `account`.
    pub fn for_internal_calls(account: Arc<Account>) -> Self {
        let address = SocketAddr::from(([0, 0, 0, 0], 0));
        Self {
            address,
            is_on_peer_port: false,
            is_enrollment: false,
            name: None,
            account,
            slowness: Arc::default(),
            replacement: Arc::default(),
        }
    }

    /// Records a peer's call. The first call says how slow the link is, and protects the connection from being
    /// replaced unless it is for an enrollment.
    pub(super) fn note_call(&self, headers: &HeaderMap) {
        self.slowness.get_or_init(|| {
            if !self.is_enrollment {
                self.replacement.exempt();
            }
            let user_agent = headers.get(USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default();
            Slowness::from_user_agent(&String::from_utf8_lossy(user_agent))
        });
    }

    /// The slowness of a peer's link. Until the first call has arrived, any is possible.
    pub(super) fn slowness(&self) -> Slowness {
        self.slowness.get().copied().unwrap_or(Slowness::MAX)
    }

    /// What the connection holds of the host's memory.
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// The address that the connection comes from.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The common name of the client's verified certificate. Always `None` on the peer port.
    pub fn certificate_name(&self) -> Option<&Arc<str>> {
        if self.is_on_peer_port { None } else { self.name.as_ref() }
    }

    /// The common name of another host's verified certificate. Always `None` on the client port.
    pub fn host_certificate_name(&self) -> Option<&Arc<str>> {
        if self.is_on_peer_port { self.name.as_ref() } else { None }
    }

    /// Whether the caller has asked the peer port for the server name of enrollments. It has presented no certificate,
    /// so it must be served nothing but the enrollment.
    pub fn is_enrollment(&self) -> bool {
        self.is_enrollment
    }

    /// Whether the connection is to the port for other hosts. Unlike metadata, a client cannot forge this.
    pub fn is_on_peer_port(&self) -> bool {
        self.is_on_peer_port
    }
}
