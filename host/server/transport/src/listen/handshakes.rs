//! The TLS handshakes of one port. Each is a task with a time limit, on threads of their own, so that none delays
//! another connection.
//!
//! Handshakes occupy at most half of the port's connection slots, and beyond that a new handshake aborts the oldest
//! one. So unknown clients that connect and stay silent cannot keep others out.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use axum::response::IntoResponse as _;
use http::{StatusCode, header::CONTENT_TYPE};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use rustls::{ServerConfig, pki_types::CertificateDer, server::Acceptor};
use telegraft_config::{
    managed::enrollment,
    tls::{credentials::ACME_TLS, pem::CertificateInfo, stream::Stream},
};
use telegraft_ports::chain;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::{AbortHandle, JoinSet},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use super::remote::Remote;
use crate::{
    connections::{ConnectionSlot, Port},
    peer_chains::{Chain, RecentChains},
    port_tls::PortTls,
    slowness::Slowness,
};

/// Time limit for a handshake, from when the connection is accepted.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a handshake on the peer port, where the link may be of any slowness. After the connection is
/// accepted, the handshake needs one more round trip.
const PEER_TIMEOUT: Duration = Slowness::MAX.scale(Duration::from_secs(1));
/// Maximum number of handshakes of one port. Each may buffer 64 KiB.
const HANDSHAKES_MAX: u64 = 2_048;
/// The first byte of TLS: a record of the handshake (RFC 8446, section 5.1). No request of HTTP begins with it.
const HANDSHAKE_RECORD: u8 = 22;
/// Maximum number of bytes that are read and discarded after a refusal.
const DISCARDED_BYTES_MAX: u64 = 64 << 10;
/// Limits of a connection that only gets [`NEEDS_TLS`]: its calls at a time, and the bytes of its buffers.
const REFUSED_CALLS_MAX: u32 = 8;
const REFUSED_BUFFER_BYTES: u32 = 65_535;
/// The answer to every request without TLS.
const NEEDS_TLS: &str = "this port accepts only TLS: connect with https, or give the command line the cluster's CA with \
                         --ca FILE; a host needs tls.folder or tls.peer (docs/operating/tls.md)";

/// A connection that is ready for HTTP.
pub struct AcceptedConnection {
    pub stream: Stream,
    pub slot: ConnectionSlot,
    pub remote: Remote,
    /// The certificate that the other side has presented.
    pub certificate: Option<Box<PeerCertificate>>,
}

impl AcceptedConnection {
    /// A connection without TLS.
    pub fn plain(socket: TcpStream, address: SocketAddr, place: ConnectionSlot, port: &Port) -> Self {
        let remote = Remote::new(address, port, None);
        Self { stream: Stream::Plain(socket), slot: place, remote, certificate: None }
    }
}

/// A certificate that was verified in a handshake.
pub struct PeerCertificate {
    tls: Arc<PortTls>,
    chain: Chain,
    /// What the same host has presented on other connections, if this is a peer port with managed certificates.
    recent_chains: Option<Arc<RecentChains>>,
    /// A time at which the certificate was valid, so that its expiry closes no connection.
    verified_at: SystemTime,
    /// The port's number of trust changes when the certificate was last verified.
    trust_changes: u64,
}

impl PeerCertificate {
    /// Verifies the certificate again if the port's CAs have changed: it may be revoked, or its CA gone.
    ///
    /// # Errors
    ///
    /// Fails if the connection must end.
    pub fn reverify_after_trust_change(&mut self) -> io::Result<()> {
        let trust_changes = self.tls.trust_changes();
        if trust_changes != self.trust_changes {
            let credentials = self.tls.current();
            let is_trusted = |chain: &Chain| credentials.verify(chain, time_within_validity(chain)).is_ok();
            if !self.recent_chains.as_ref().is_some_and(|recent| recent.any(is_trusted)) {
                credentials.verify(&self.chain, self.verified_at).map_err(io::Error::other)?;
            }
            self.trust_changes = trust_changes;
        }
        Ok(())
    }
}

/// The present time, or the nearest one at which the first certificate of `chain` is valid. That certificate may have
/// expired in the moment since its handshake.
fn time_within_validity(chain: &[CertificateDer<'_>]) -> SystemTime {
    let now = SystemTime::now();
    chain.first().and_then(CertificateInfo::parse).map_or(now, |facts| now.min(facts.expires).max(facts.valid_from))
}

/// A connection whose handshake has succeeded.
struct TlsConnection {
    stream: TlsStream<TcpStream>,
    is_enrollment: bool,
}

/// The handshakes that are under way. Dropping them ends them.
#[derive(Default)]
pub struct Handshakes {
    /// Each task returns its number, and the connection if its handshake has succeeded.
    tasks: JoinSet<(u64, Option<AcceptedConnection>)>,
    /// The tasks by their numbers, the oldest first.
    under_way: BTreeMap<u64, AbortHandle>,
    /// Number of handshakes that have begun, which is also the number of the newest one.
    started_count: u64,
}

impl Handshakes {
    /// Begins the handshake of a new connection. If too many are under way, aborts the oldest one.
    pub fn begin(
        &mut self,
        socket: TcpStream,
        address: SocketAddr,
        place: ConnectionSlot,
        port: &Arc<Port>,
        tls: &Arc<PortTls>,
    ) {
        self.started_count += 1;
        let number = self.started_count;
        let handshake = Handshake { port: port.clone(), tls: tls.clone(), address };
        let task = self.tasks.spawn_on(async move { (number, handshake.run(socket, place).await) }, &tls.threads);
        self.under_way.insert(number, task);
        if self.under_way.len() as u64 > handshakes_max(port)
            && let Some((_, oldest)) = self.under_way.pop_first()
        {
            oldest.abort();
            tls.count_failed_handshake();
        }
    }

    /// Whether another handshake may begin. An aborted handshake keeps its connection slot until its task has ended, so
    /// no further one may begin before that.
    pub fn have_room(&self, port: &Port) -> bool {
        self.tasks.len() as u64 <= handshakes_max(port)
    }

    /// Whether any is under way.
    pub fn are_under_way(&self) -> bool {
        !self.tasks.is_empty()
    }

    /// Waits until a handshake ends. Returns its connection if it has succeeded.
    pub async fn next(&mut self) -> Option<AcceptedConnection> {
        let (number, accepted) = self.tasks.join_next().await?.ok()?;
        self.under_way.remove(&number);
        accepted
    }
}

/// Maximum number of a port's handshakes.
fn handshakes_max(port: &Port) -> u64 {
    (port.max / 2).clamp(1, HANDSHAKES_MAX)
}

/// The handshake of one connection.
struct Handshake {
    port: Arc<Port>,
    tls: Arc<PortTls>,
    address: SocketAddr,
}

impl Handshake {
    /// Runs the handshake within its time limit. Returns `None` if the connection is not to be served. A failure is
    /// counted and logged only once, although a refused connection may time out afterwards.
    async fn run(self, socket: TcpStream, place: ConnectionSlot) -> Option<AcceptedConnection> {
        let mut is_reported = false;
        let mut report = |why: &str| {
            if !std::mem::replace(&mut is_reported, true) {
                self.tls.count_failed_handshake();
                if self.port.may_log() {
                    tracing::warn!(port = self.port.name, from = %self.address, why, "a TLS handshake failed");
                }
            }
        };
        let timeout = if self.port.is_for_peers() { PEER_TIMEOUT } else { TIMEOUT };
        let ended = tokio::time::timeout(timeout, self.negotiate(socket, place, &mut report)).await;
        ended.inspect_err(|_| report("it took too long")).ok().flatten()
    }

    /// Tells TLS from plaintext by the first byte, and completes or refuses the connection. Passes the reason for a
    /// failure to `report`. Returns `None` if the connection is not to be served.
    async fn negotiate(
        &self,
        socket: TcpStream,
        place: ConnectionSlot,
        report: &mut impl FnMut(&str),
    ) -> Option<AcceptedConnection> {
        let mut first = [0];
        // A probe of the port closes the connection without a byte. That is no failure.
        socket.peek(&mut first).await.ok().filter(|length| *length > 0)?;
        if first != [HANDSHAKE_RECORD] {
            if self.tls.accept_plaintext() {
                return Some(AcceptedConnection::plain(socket, self.address, place, &self.port));
            }
            report("the other side does not use TLS");
            refuse_plaintext(socket).await;
            return None;
        }
        let trust_changes = self.tls.trust_changes();
        let TlsConnection { stream, is_enrollment } = match self.accept(socket).await {
            Ok(connection) => connection?,
            Err((error, socket)) => {
                report(&error.to_string());
                drain_and_close(socket?).await;
                return None;
            }
        };
        if is_enrollment {
            return Some(AcceptedConnection {
                stream: Stream::Tls { stream: Box::new(stream.into()), sent: 0 },
                slot: place,
                remote: Remote::for_enrollment(self.address, &self.port),
                certificate: None,
            });
        }
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let name = self.certificate_name(certificates.first()).inspect_err(|error| report(&chain(&**error))).ok()?;
        let verified_at = time_within_validity(&certificates);
        let is_managed_peer_port = self.port.is_for_peers() && self.tls.managed().is_some();
        let recent_chains = if is_managed_peer_port { self.tls.peer_chains.record(&certificates) } else { None };
        let presented =
            PeerCertificate { tls: self.tls.clone(), chain: certificates, recent_chains, verified_at, trust_changes };
        Some(AcceptedConnection {
            stream: Stream::Tls { stream: Box::new(stream.into()), sent: 0 },
            slot: place,
            remote: Remote::new(self.address, &self.port, name),
            certificate: (!presented.chain.is_empty()).then(|| Box::new(presented)),
        })
    }

    /// Completes TLS with the certificate for the requested name. Returns `None` if the client was a certificate
    /// authority that has only checked its ACME challenge. An error includes the socket, if it can still be closed in
    /// an orderly way.
    async fn accept(&self, socket: TcpStream) -> Result<Option<TlsConnection>, (io::Error, Option<TcpStream>)> {
        let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), socket);
        let start = (&mut acceptor).await;
        let start = start.map_err(|error| (error, acceptor.take_io()))?;
        let name = start.client_hello().server_name().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
        let is_ca = start.client_hello().alpn().is_some_and(|offered| offered.eq([ACME_TLS]));
        let challenge = if is_ca { self.tls.names.challenge_config(&name).await } else { None };
        let for_enrollment = self.enrollment_config(&name).map_err(|error| (error, None))?;
        let is_enrollment = for_enrollment.is_some();
        let config =
            for_enrollment.or(challenge).unwrap_or_else(|| self.tls.names.server_config(&self.tls.current(), &name));
        let stream = start.into_stream(config).into_fallible().await;
        let mut stream = stream.map_err(|(error, socket)| (error, Some(socket)))?;
        if is_ca {
            let _ = stream.shutdown().await;
            return Ok(None);
        }
        Ok(Some(TlsConnection { stream, is_enrollment }))
    }

    /// The configuration for a new host that wants to enroll. `None` unless `name` is the reserved one, and this is a
    /// peer port with managed certificates. Fails if those are only provisional.
    fn enrollment_config(&self, name: &str) -> io::Result<Option<Arc<ServerConfig>>> {
        if !self.port.is_for_peers() || name != enrollment::SERVER_NAME {
            return Ok(None);
        }
        let Some(managed) = self.tls.managed() else { return Ok(None) };
        let refusal = || io::Error::other("another host wants to enroll, but this one has not enrolled yet");
        managed.enrollment.clone().map(Some).ok_or_else(refusal)
    }

    /// The common name in a verified certificate. On the peer port, a certificate without a host's name is an error.
    fn certificate_name(&self, certificate: Option<&CertificateDer<'_>>) -> anyhow::Result<Option<Arc<str>>> {
        let facts = certificate.and_then(CertificateInfo::parse);
        if self.port.is_for_peers() {
            return Ok(Some(facts.context("the certificate cannot be read")?.host_name()?));
        }
        Ok(facts.and_then(|facts| facts.name))
    }
}

/// Waits until the other side closes. Closing a socket with unread bytes resets it, and the alert that says why the
/// handshake failed could be lost.
async fn drain_and_close(mut socket: TcpStream) {
    if socket.shutdown().await.is_ok() {
        let _ = tokio::io::copy(&mut socket.take(DISCARDED_BYTES_MAX), &mut tokio::io::sink()).await;
    }
}

/// Answers every request with [`NEEDS_TLS`], in its own protocol. A closed connection would tell its user nothing.
async fn refuse_plaintext(socket: TcpStream) {
    let answer = hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| {
        let kind = request.headers().get(CONTENT_TYPE);
        let answer = if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
            let unavailable =
                [("content-type", "application/grpc"), ("grpc-status", "14"), ("grpc-message", NEEDS_TLS)];
            (unavailable, ()).into_response()
        } else {
            (StatusCode::BAD_REQUEST, format!("{NEEDS_TLS}\n")).into_response()
        };
        std::future::ready(Ok::<_, Infallible>(answer))
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().keep_alive(false).max_buf_size(REFUSED_BUFFER_BYTES as usize);
    server.http2().max_concurrent_streams(REFUSED_CALLS_MAX).initial_connection_window_size(REFUSED_BUFFER_BYTES);
    let _ = server.serve_connection(TokioIo::new(socket), answer).await;
}
