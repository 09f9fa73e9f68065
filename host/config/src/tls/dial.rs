//! Connects to a host with TLS, for HTTP/2, and says why that fails.

use std::{
    error::Error,
    io,
    iter::successors,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::{
    AlertDescription, CertificateError, ClientConfig,
    pki_types::{ServerName, UnixTime},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tonic::transport::Endpoint;

use super::{
    pem::{CertificateInfo, HostCertificateError, format_date},
    stream::Stream,
};

/// The bytes with which a client begins HTTP/2 (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// An error of the socket, or a [`HandshakeError`].
pub type DialError = Box<dyn Error + Send + Sync>;

/// Why a host that accepted a connection did not complete TLS. "It" is that host.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The host did not answer in time.
    #[error("it did not complete the TLS handshake in time")]
    Slow,
    /// The host answered in another protocol.
    #[error("it does not use TLS on this port")]
    Plaintext,
    /// The host closed the connection without a reason.
    #[error(
        "it closed the connection in the TLS handshake: it does not use TLS on this port, is starting, or the port is full"
    )]
    Closed,
    /// This side does not accept the host's certificate.
    #[error("its certificate {}", describe_certificate_error(.0))]
    Untrusted(CertificateError),
    /// The host does not accept this side.
    #[error("it {}", describe_alert(*.0))]
    Refused(AlertDescription),
    /// The certificate is valid, but cannot be that of a host.
    #[error(transparent)]
    NotAHost(HostCertificateError),
    /// The certificate is valid, but not that of the member that was called.
    #[error("{0}")]
    OtherHost(String),
    /// Any other failure of the protocol.
    #[error("the TLS handshake failed: {0}")]
    Other(Box<dyn Error + Send + Sync>),
}

impl HandshakeError {
    /// Finds the error among the causes of another one.
    pub fn find_in<'e>(error: &'e (dyn Error + 'static)) -> Option<&'e Self> {
        successors(Some(error), |&error| error.source()).find_map(|error| error.downcast_ref())
    }

    /// Whether one side does not know the CA of the other's certificate.
    pub fn is_unknown_ca(&self) -> bool {
        matches!(
            self,
            Self::Untrusted(CertificateError::UnknownIssuer | CertificateError::BadSignature)
                | Self::Refused(AlertDescription::UnknownCA | AlertDescription::DecryptError)
        )
    }

    fn from_io_error(error: &io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => Self::Plaintext,
            Some(rustls::Error::InvalidCertificate(why)) => Self::Untrusted(why.clone()),
            Some(rustls::Error::AlertReceived(alert)) => Self::Refused(*alert),
            Some(other) => Self::Other(other.clone().into()),
            None => Self::Closed,
        }
    }
}

/// Says why a host's certificate was refused, in words that continue "its certificate ...".
fn describe_certificate_error(why: &CertificateError) -> String {
    let at = |time: &UnixTime| format_date(UNIX_EPOCH + Duration::from_secs(time.as_secs()));
    match why {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => "is signed by an unknown CA".to_owned(),
        CertificateError::ExpiredContext { not_after, .. } => format!("expired at {}", at(not_after)),
        CertificateError::NotValidYetContext { not_before, .. } => format!("is not valid before {}", at(not_before)),
        CertificateError::Revoked => "was revoked".to_owned(),
        CertificateError::NotValidForNameContext { expected, presented } => {
            let names: Vec<&str> = presented.iter().map(|name| bare_name(name)).collect();
            let names = if names.is_empty() { "no address".to_owned() } else { names.join(", ") };
            format!("is not for {}, but for {}", expected.to_str(), names.escape_debug())
        }
        other => format!("is refused: {other}"),
    }
}

/// Shortens `DnsName("a")` and `IpAddress(10.0.0.1)`, as rustls lists a certificate's names.
fn bare_name(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, inner)| inner.trim_matches([')', '"']))
}

/// Says why a host has ended the handshake with this alert, in words that continue "it ...".
fn describe_alert(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::CertificateRequired => return "requires a client certificate".to_owned(),
        AlertDescription::UnknownCA | AlertDescription::DecryptError => "it does not know the CA",
        AlertDescription::CertificateExpired => "the certificate has expired, or is not valid yet",
        AlertDescription::CertificateRevoked => "the certificate was revoked",
        AlertDescription::UnsupportedCertificate => "the certificate does not allow the usage clientAuth",
        AlertDescription::NoApplicationProtocol => return "does not speak gRPC on this port".to_owned(),
        other => return format!("refuses the TLS handshake ({other:?})"),
    };
    format!("refuses the certificate that was presented to it: {why}")
}

/// Opens a connection to `name:port`, without TLS.
///
/// # Errors
///
/// Returns the operating system's error, or one of the kind `TimedOut`.
pub async fn connect_tcp(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let socket = tokio::time::timeout(timeout, TcpStream::connect(address)).await;
    let socket = socket.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "it does not accept the connection"))??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Begins TLS on a connection to `name:port`. Returns the connection, on which HTTP/2 must follow, and what the host's
/// verified certificate says.
///
/// # Errors
///
/// Fails if either side does not accept the other, or after `timeout`.
pub async fn handshake(
    socket: TcpStream,
    address: &str,
    config: Arc<ClientConfig>,
    timeout: Duration,
) -> Result<(Stream, Option<CertificateInfo>), HandshakeError> {
    let name = address.rsplit_once(':').map_or(address, |(name, _)| name).trim_matches(['[', ']']);
    let name = ServerName::try_from(name.to_owned())
        .map_err(|_| HandshakeError::Other(format!("{name:?} is neither a DNS name nor an IP address").into()))?;
    let exchange = async {
        let mut stream = TlsConnector::from(config).connect(name, socket).await?;
        // In TLS 1.3 a client's handshake ends before the server has judged its certificate. A refusal would look like
        // a broken call, which may have been applied. So begin HTTP/2 here, and wait for the first answer.
        let sent = stream.write_all(PREFACE).await.and(stream.flush().await);
        if stream.fill_buf().await?.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        sent.map(|()| stream)
    };
    let stream = tokio::time::timeout(timeout, exchange).await.map_err(|_| HandshakeError::Slow)?;
    let stream = stream.map_err(|error: io::Error| HandshakeError::from_io_error(&error))?;
    let facts = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(CertificateInfo::parse);
    Ok((Stream::Tls { stream: Box::new(stream.into()), sent: PREFACE.len() }, facts))
}

/// Marks the calls of an endpoint as `https`. The endpoint's own address stays `http`: otherwise tonic would add its
/// TLS to that of the [`connector`].
pub fn as_https(endpoint: Endpoint) -> Endpoint {
    let mut parts = endpoint.uri().clone().into_parts();
    parts.scheme = Some(http::uri::Scheme::HTTPS);
    match Uri::from_parts(parts) {
        Ok(origin) => endpoint.origin(origin),
        Err(_) => endpoint,
    }
}

/// A connector for tonic, which calls `dial` with `name:port` for each connection.
pub fn connector<F>(
    dial: impl Fn(String) -> F + Send + 'static,
) -> impl tower::Service<Uri, Response = TokioIo<Stream>, Error = DialError, Future: Send> + Send + 'static
where
    F: Future<Output = Result<Stream, DialError>> + Send + 'static,
{
    tower::service_fn(move |uri: Uri| {
        let dialed = dial(uri.authority().map(ToString::to_string).unwrap_or_default());
        async move { dialed.await.map(TokioIo::new) }
    })
}
