//! Accepts the connections of one port, up to its limit. Connections beyond the limit are closed at once, so that the
//! client notices instead of waiting, unless they can replace an older one (`replacement`).

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::Stream;
use telegraft_config::tls::stream::Stream as Socket;
use telegraft_retry::Backoff;
use telegraft_server_base::admission::bounds::Bound;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    time::{Instant, Sleep},
};
use tonic::transport::server::Connected;

use super::{
    enrollment::{self, EnrollmentLimits},
    handshakes::{AcceptedConnection, Handshakes, PeerCertificate},
    probes::ProbeTimer,
    remote::Remote,
    replacement::ReplacementQueue,
};
use crate::connections::{ConnectionSlot, Port};

/// Pauses after the system failed to accept a connection, for example for lack of file descriptors. The next attempt
/// would fail too.
const ACCEPT_PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(200));
/// Maximum time for which a new connection waits until another one has made room for it.
const ROOM_WAIT_MAX: Duration = Duration::from_millis(100);
/// Length of the preface of HTTP/2 (RFC 9113, section 3.4). The transport waits for it without a time limit.
const PREFACE_BYTES: usize = 24;

/// How long a connection may be silent before it is closed and its slot is free again.
#[derive(Clone, Copy, Debug)]
pub enum SilenceLimit {
    /// Limits the time until the first `PREFACE_BYTES`. After that, HTTP's own probes and time limits detect a client
    /// that is gone.
    AtFirst(Duration),
    /// Limits every silence.
    Ever(Duration),
}

/// Accepts the connections of one port.
pub struct ConnectionAcceptor {
    listener: TcpListener,
    pub(super) port: Arc<Port>,
    silence: SilenceLimit,
    handshakes: Handshakes,
    /// `None` unless a new connection may replace an older one.
    replaceable: Option<ReplacementQueue>,
    /// The connections for enrollment, which are not among the `replaceable` ones.
    enrollments: ReplacementQueue,
}

impl ConnectionAcceptor {
    /// Creates the stream of connections. Nothing is accepted until it is polled.
    pub fn new(listener: TcpListener, port: Arc<Port>, silence: SilenceLimit) -> Self {
        let replaceable = port.is_for_peers().then(ReplacementQueue::default);
        Self {
            listener,
            port,
            silence,
            handshakes: Handshakes::default(),
            replaceable,
            enrollments: ReplacementQueue::default(),
        }
    }

    /// Lets a connection beyond the limit replace the oldest one. For a port whose requests are short, and must be
    /// answered even if somebody holds all of its connections.
    pub fn replacing_oldest(self) -> Self {
        Self { replaceable: Some(ReplacementQueue::default()), ..self }
    }

    /// If the port is full and has connections that can be replaced, closes the oldest of them, and waits a moment
    /// for the slot to become free. Connections for enrollment are closed first.
    async fn make_room(&mut self) {
        let is_full = || self.port.open_connections() >= self.port.max;
        let Some(open) = self.replaceable.as_mut() else { return };
        if !is_full() || !(self.enrollments.close_oldest() || open.close_oldest()) {
            return;
        }
        let (bound, why) = if self.port.is_for_peers() {
            (Bound::Handshake, "the oldest connection that has made no call was closed: the peer port is full")
        } else {
            (Bound::Monitoring, "the oldest connection for monitoring was closed: all of them are in use")
        };
        self.port.bounds.count_refusal(bound, why);
        let end = Instant::now() + ROOM_WAIT_MAX;
        while is_full() && Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Waits for the next connection that is ready for HTTP, and returns it with its client's address.
    async fn next(&mut self) -> (Connection, SocketAddr) {
        let accepted = self.admit().await;
        let address = accepted.remote.address();
        if accepted.remote.is_enrollment() {
            self.enrollments.push(&accepted.remote.replacement);
            if self.enrollments.count() > enrollment::connections_max(&self.port) && self.enrollments.close_oldest() {
                let why = "the oldest connection for an enrollment was closed: too many are open";
                self.port.bounds.count_refusal(Bound::Handshake, why);
            }
        } else if let Some(open) = &mut self.replaceable {
            open.push(&accepted.remote.replacement);
        }
        (Connection::new(accepted, self.silence), address)
    }

    /// Accepts sockets and drives their handshakes until one connection is ready for HTTP.
    async fn admit(&mut self) -> AcceptedConnection {
        let mut pauses = ACCEPT_PAUSES;
        loop {
            let socket = tokio::select! {
                biased;
                ended = self.handshakes.next(), if self.handshakes.are_under_way() => match ended {
                    Some(accepted) => return accepted,
                    None => continue,
                },
                // Without room a handshake is under way, so one of the two branches is always enabled.
                socket = self.listener.accept(), if self.handshakes.have_room(&self.port) => socket,
            };
            match socket {
                Ok((stream, mut address)) => {
                    // A listener on `[::]` reports a client of IPv4 as `::ffff:10.0.0.1`.
                    address.set_ip(address.ip().to_canonical());
                    self.make_room().await;
                    if let Some(place) = self.port.admit() {
                        // Replies are small and must not wait for each other. If the socket has already failed, reading
                        // from it reports that.
                        let _ = stream.set_nodelay(true);
                        match self.port.tls() {
                            Some(tls) => self.handshakes.begin(stream, address, place, &self.port, tls),
                            None => return AcceptedConnection::plain(stream, address, place, &self.port),
                        }
                    }
                }
                // The client is gone already.
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {}
                Err(error) => {
                    if self.port.may_log() {
                        tracing::error!(port = self.port.name, %error, "connections cannot be accepted");
                    }
                    tokio::time::sleep(pauses.next_pause()).await;
                }
            }
        }
    }

    /// A stream of all connections, in the form that tonic takes.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> {
        futures::stream::unfold(self, async |mut incoming| {
            let (connection, _) = incoming.next().await;
            Some((Ok(connection), incoming))
        })
    }
}

impl axum::serve::Listener for ConnectionAcceptor {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// An open connection. It occupies a slot of its port until it is closed.
pub struct Connection {
    stream: Socket,
    remote: Remote,
    presented: Option<Box<PeerCertificate>>,
    silence: SilenceLimit,
    /// When the connection is closed if it stays silent.
    silence_timer: Option<Pin<Box<Sleep>>>,
    /// Number of bytes that have arrived, as long as `end` is set.
    received_bytes: usize,
    /// When the connection is closed if nothing more can be written to it.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// Only a peer's connection has one.
    probe_timer: Option<ProbeTimer>,
    /// Only a connection for an enrollment has these.
    enrollment_limits: Option<EnrollmentLimits>,
    _place: ConnectionSlot,
}

impl Connection {
    fn new(
        AcceptedConnection { stream, slot: place, remote, certificate: presented }: AcceptedConnection,
        silence: SilenceLimit,
    ) -> Self {
        let (SilenceLimit::AtFirst(limit) | SilenceLimit::Ever(limit)) = silence;
        let probe_timer = remote.is_on_peer_port().then(ProbeTimer::new);
        let enrollment_limits = remote.is_enrollment().then(EnrollmentLimits::start);
        Self {
            stream,
            remote,
            presented,
            silence,
            silence_timer: Some(Box::pin(tokio::time::sleep(limit))),
            received_bytes: 0,
            stall_timer: None,
            probe_timer,
            enrollment_limits,
            _place: place,
        }
    }

    /// Restarts or ends the limit on silence, after some bytes have arrived.
    fn record_received(&mut self, bytes: usize) {
        if let Some(timer) = &mut self.probe_timer {
            timer.restart();
        }
        if let Some(limits) = &mut self.enrollment_limits {
            limits.record_received(bytes);
        }
        match (self.silence, &mut self.silence_timer) {
            (SilenceLimit::Ever(limit), Some(end)) => end.as_mut().reset(Instant::now() + limit),
            _ if self.received_bytes + bytes < PREFACE_BYTES => self.received_bytes += bytes,
            _ => self.silence_timer = None,
        }
    }

    /// Whether the other end is a peer that has not answered a probe in time.
    fn poll_peer_gone(&mut self, cx: &mut Context<'_>) -> bool {
        self.probe_timer.as_mut().is_some_and(|timer| timer.poll_overdue(cx, self.remote.slowness()))
    }

    /// Passes on the result of an operation, but fails a pending one if the host has closed the connection for
    /// overload, or has replaced it.
    fn fail_if_closed<T>(&self, cx: &Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_pending() && (self.remote.account().poll_closed(cx) || self.remote.replacement.poll_replaced(cx)) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        poll
    }

    /// Like [`Self::fail_if_closed`], for writing. Also closes the connection if its client has read nothing for too
    /// long. Over HTTP/1.1, no probe would notice a client that lets small replies pile up.
    fn fail_if_stalled<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_pending()
            && let Some(limits) = &mut self.enrollment_limits
        {
            limits.check(cx)?;
        }
        if poll.is_pending() && !self.remote.is_on_peer_port() {
            let account = self.remote.account();
            let end = || Box::pin(tokio::time::sleep(account.bounds().transfer_time(0)));
            if self.stall_timer.get_or_insert_with(end).as_mut().poll(cx).is_ready() {
                let why = "a connection was closed: its client has stopped reading (overload.transfer_time)";
                account.close(Bound::UnreadReply, why);
            }
        }
        self.fail_if_closed(cx, poll)
    }

    /// Handles the result of a write.
    fn after_write(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if poll.is_ready() {
            self.stall_timer = None;
        }
        self.fail_if_stalled(cx, poll)
    }
}

impl Connected for Connection {
    type ConnectInfo = Remote;

    fn connect_info(&self) -> Remote {
        self.remote.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(presented) = &mut self.presented {
            presented.reverify_after_trust_change()?;
        }
        if let Some(limits) = &mut self.enrollment_limits {
            limits.check(cx)?;
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if read.is_ready() {
            self.record_received(buffer.filled().len() - before);
        } else if self.silence_timer.as_mut().is_some_and(|end| end.as_mut().poll(cx).is_ready()) {
            if matches!(self.silence, SilenceLimit::AtFirst(_)) {
                self.remote
                    .account()
                    .bounds()
                    .count_refusal(Bound::Handshake, "a connection was closed: it has not begun HTTP in time");
            }
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        } else if self.poll_peer_gone(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.fail_if_closed(cx, read)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.after_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.after_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.fail_if_stalled(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;

    #[tokio::test]
    async fn a_silent_connection_is_closed_and_one_that_has_spoken_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let port = Port::new("client", 2);
        let mut incoming =
            ConnectionAcceptor::new(listener, port.clone(), SilenceLimit::AtFirst(Duration::from_millis(50)));
        let _silent = TcpStream::connect(address).await.unwrap();
        let mut speaks = TcpStream::connect(address).await.unwrap();
        let (mut first, _) = incoming.next().await;
        let (mut second, _) = incoming.next().await;
        assert_eq!(first.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(first);
        assert_eq!(port.open_connections(), 1);

        speaks.write_all(&[b'b'; PREFACE_BYTES + 1]).await.unwrap();
        second.read_exact(&mut [0; PREFACE_BYTES - 1]).await.unwrap();
        assert!(second.silence_timer.is_some(), "it has not said enough");
        assert_eq!(second.read_u8().await.unwrap(), b'b');
        assert!(second.silence_timer.is_none(), "from here on it may be silent");
        assert_eq!(second.read_u8().await.unwrap(), b'b');
    }
}
