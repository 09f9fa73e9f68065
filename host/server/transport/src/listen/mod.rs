//! Binds the host's sockets, before anything else is touched, and serves them until the host stops. Owns the settings
//! of the transport.

mod enrollment;
mod handshakes;
mod incoming;
mod probes;
mod remote;
mod replacement;
#[cfg(test)]
mod tests;

use std::{convert::Infallible, net::SocketAddr, os::fd::AsFd as _, pin::pin, sync::Arc, time::Duration};

use anyhow::Context as _;
use axum::{
    Router,
    middleware::{Next, from_fn},
    response::IntoResponse as _,
};
use futures::{StreamExt as _, TryFutureExt as _};
use http::{HeaderValue, Request, Response, StatusCode, Version, header::CONNECTION};
use hyper::service::service_fn;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
};
use telegraft_server_base::process::tasks::spawn_request_task;
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::watch,
};
use tonic::{
    body::Body,
    service::Routes,
    transport::{Server, server::Connected as _},
};
use tower::{Service, ServiceExt as _, util::MapRequestLayer};

use self::{
    incoming::Connection,
    probes::{PEER_KEEP_ALIVE_INTERVAL, PEER_KEEP_ALIVE_TIMEOUT},
};
pub use self::{
    incoming::{ConnectionAcceptor, SilenceLimit},
    remote::Remote,
};
use crate::{connections::Port, slowness::Slowness};

/// Interval at which a silent client's connection is probed, and time limit for the client's answer.
const CLIENT_KEEP_ALIVE: Duration = Duration::from_secs(20);
/// How long a client or a peer may be connected before it has begun HTTP.
pub const FIRST_BYTE_LIMIT: SilenceLimit = SilenceLimit::AtFirst(Duration::from_secs(10));
/// How long a monitoring connection may be silent.
pub const MONITORING_IDLE_LIMIT: SilenceLimit = SilenceLimit::Ever(Duration::from_secs(60));
/// Maximum number of calls that the client of one connection may cancel before the host has begun them. Above it, the
/// connection is closed together with its other calls. The limit is high because a client whose calls share a deadline
/// cancels them all at once, which a busy host may see late. It is necessary because HTTP/2 does not count these calls
/// as concurrent streams, so they could fill the host's memory.
const CANCELED_CALLS_MAX: usize = 1024;
/// Maximum number of concurrent streams of a peer's connection, which may carry the calls of all of its clients. More
/// than the default memory has room for, so that one client cannot take all of them.
const PEER_STREAMS_MAX: u32 = 131_072;
/// Room for the metadata that a host adds to a call that it forwards, in bytes.
const PEER_METADATA_BYTES: u32 = 32 << 10;
/// Flow-control window of a stream between hosts, in bytes.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of a connection, in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Resolves when the sender is dropped. From then on a server accepts no new calls.
pub type ShutdownReceiver = watch::Receiver<()>;

/// Binds an address. `key` is the setting that it comes from, for the error message.
///
/// # Errors
///
/// Fails if the address is in use or does not belong to this computer.
pub async fn bind(address: SocketAddr, key: &str) -> anyhow::Result<TcpListener> {
    let listener = match TcpListener::bind(address).await {
        // `[::]` stands for all addresses, also on a system without IPv6.
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) && address.ip().is_unspecified() => {
            TcpListener::bind((std::net::Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        bound => bound,
    };
    let listener =
        listener.with_context(|| format!("cannot listen on {address} ({key}): is another process using it?"))?;
    // Accepted connections inherit TCP keep-alive from this socket. Over HTTP/1.1, only those probes notice that the
    // client of an idle stream has vanished.
    let socket = listener.as_fd().try_clone_to_owned().map(|copy| TcpSocket::from_std_stream(copy.into()));
    socket.and_then(|socket| socket.set_keepalive(true)).with_context(|| format!("cannot set up {address} ({key})"))?;
    Ok(listener)
}

/// Serves clients until the host stops, and then until their calls have ended. Uses hyper directly: tonic's server has
/// a fixed idle time for HTTP/1.1, which is shorter than that of load balancers.
pub async fn serve_clients<S>(incoming: ConnectionAcceptor, routes: S, stopped: ShutdownReceiver) -> anyhow::Result<()>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send + 'static,
{
    let builder = client_connection_builder(&incoming);
    let closing = watch::Sender::new(());
    let port = incoming.port.clone();
    // The port is closed at the end of this block.
    {
        let mut connections = pin!(incoming.into_stream().take_until(until_shutdown(stopped)));
        while let Some(connection) = connections.next().await {
            let connection = connection.context("the client API failed")?;
            spawn_request_task(serve_client(
                builder.clone(),
                port.clone(),
                connection,
                routes.clone(),
                closing.subscribe(),
            ));
        }
    }
    closing.send_replace(());
    closing.closed().await;
    Ok(())
}

/// The settings of HTTP/1.1 and HTTP/2 for the connections of clients.
fn client_connection_builder(incoming: &ConnectionAcceptor) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    let settings = &incoming.port.bounds.settings;
    // This time begins when the previous response has been sent.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(settings.idle_time);
    builder
        .http2()
        .timer(TokioTimer::new())
        // Far more than the window of one stream. A stream that is not read for a while must neither block the other
        // calls of its connection, nor exceed the transport's limit of small unread frames, which grows with this
        // window.
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(u32::try_from(settings.streams_max).unwrap_or(u32::MAX))
        .max_header_list_size(header_bytes_max(incoming))
        // A client that vanished without closing its connection must not hold it forever.
        .keep_alive_interval(CLIENT_KEEP_ALIVE)
        .keep_alive_timeout(CLIENT_KEEP_ALIVE)
        .max_pending_accept_reset_streams(CANCELED_CALLS_MAX)
        // A connection may last for months, so the streams that the host resets on it are not counted.
        .max_local_error_reset_streams(None);
    if incoming.port.is_for_peers() { builder.http2_only() } else { builder }
}

/// Serves one connection. After a change of `closing`, it takes no new calls.
async fn serve_client<S>(
    builder: Builder<TokioExecutor>,
    port: Arc<Port>,
    connection: Connection,
    routes: S,
    mut closing: ShutdownReceiver,
) where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send + 'static,
{
    let remote = connection.connect_info();
    let for_upgrades = closing.clone();
    let answer = service_fn(move |mut request: Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(remote.clone());
        // A WebSocket outlasts this function. Through this receiver it learns of the host's stop, and the host waits
        // until the receiver is dropped.
        if request.headers().contains_key(http::header::UPGRADE) {
            request.extensions_mut().insert(for_upgrades.clone());
        }
        let port = port.clone();
        let version = request.version();
        routes.clone().oneshot(request.map(Body::new)).map_ok(move |mut response| {
            // HTTP/1.1 cannot close an idle connection without the risk that a request is on its way. HTTP/2 has GOAWAY
            // for that.
            let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            if version < Version::HTTP_2 && !is_upgrade && !port.keeps_alive() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    });
    let mut served = pin!(builder.serve_connection_with_upgrades(TokioIo::new(connection), answer));
    let ended = tokio::select! {
        ended = &mut served => ended,
        _ = closing.changed() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a client's connection has failed");
    }
}

/// Serves the other hosts. Runs until the future is dropped.
pub async fn serve_peers(incoming: ConnectionAcceptor, routes: Routes) -> anyhow::Result<()> {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(PEER_STREAMS_MAX)
        .http2_max_header_list_size(header_bytes_max(&incoming).saturating_add(PEER_METADATA_BYTES))
        .http2_keepalive_interval(Some(PEER_KEEP_ALIVE_INTERVAL))
        // Each connection has a shorter limit of its own (`probes`).
        .http2_keepalive_timeout(Some(Slowness::MAX.scale(PEER_KEEP_ALIVE_TIMEOUT)))
        .http2_max_pending_accept_reset_streams(Some(CANCELED_CALLS_MAX))
        .layer(MapRequestLayer::new(note_call))
        .add_routes(routes)
        .serve_with_incoming(incoming.into_stream())
        .await
        .context("the peers' server failed")
}

/// Tells a peer's connection that it has a call, and how slow that peer has found the link.
fn note_call(request: Request<Body>) -> Request<Body> {
    if let Some(remote) = request.extensions().get::<Remote>() {
        remote.note_call(request.headers());
    }
    request
}

/// Serves metrics and health until the host stops.
pub async fn serve_http(incoming: ConnectionAcceptor, router: Router, stopped: ShutdownReceiver) -> anyhow::Result<()> {
    // With HTTP/2, each of the port's few connections could have hundreds of requests under way. The plain health check
    // is answered at once, and Caddy makes it with HTTP/2 if it passes gRPC to the host.
    let router = router.layer(from_fn(async |request: axum::extract::Request, next: Next| {
        let is_plain_check = request.uri().path() == "/readyz" && request.uri().query().is_none();
        if request.version() == Version::HTTP_2 && !is_plain_check {
            return (StatusCode::HTTP_VERSION_NOT_SUPPORTED, "this port serves HTTP/1.1\n").into_response();
        }
        next.run(request).await
    }));
    axum::serve(incoming.replacing_oldest(), router)
        .with_graceful_shutdown(until_shutdown(stopped))
        .await
        .context("the HTTP server failed")
}

/// Maximum size of a request's headers for the transport, in bytes. It is larger than the limit of metadata, which is
/// checked later and has a message that explains it.
fn header_bytes_max(incoming: &ConnectionAcceptor) -> u32 {
    u32::try_from(incoming.port.bounds.settings.metadata_bytes_max * 2).unwrap_or(u32::MAX)
}

/// Waits until the host stops.
async fn until_shutdown(mut stopped: ShutdownReceiver) {
    // `changed` fails when the sender is dropped.
    while stopped.changed().await.is_ok() {}
}
