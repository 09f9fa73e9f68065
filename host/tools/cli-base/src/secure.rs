//! TLS from the command line to hosts: its configuration, and advice when it fails. A process calls one cluster, so
//! all of its connections share one configuration.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use rustls::{AlertDescription, CertificateError, ClientConfig};
use telegraft_config::tls::{
    credentials,
    dial::{self, DialError, HandshakeError},
    pem::Pem,
    stream::Stream,
};
use telegraft_ports::chain;
use tonic::transport::{Channel, Endpoint};

use crate::{
    failure::{Failure, USE_CLIENT_PORT},
    output::quoted,
    profile,
};

/// Time limit for connecting if the caller has none.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The TLS configuration of all connections. Unset if this process does not use TLS.
static CONFIG: OnceLock<Arc<ClientConfig>> = OnceLock::new();
/// Set if that configuration trusts the system's CAs.
static IS_PUBLIC: OnceLock<()> = OnceLock::new();
/// The first address with a DNS name for which a host has presented a valid certificate.
///
/// Hosts list each other by internal addresses, for which they have no public certificates. But all hosts have the
/// certificate of the cluster's public name, so a caller without the cluster's own CA can verify any of them by this
/// name.
static VERIFIED_NAME: OnceLock<String> = OnceLock::new();
/// What the configuration was made from. Unset if it trusts the system's CAs, or if there is none.
static SOURCES: OnceLock<TlsSources> = OnceLock::new();

/// The CAs and the client certificate that this process uses.
#[derive(Clone, Debug)]
pub struct TlsSources {
    /// The text of the CAs, in PEM format.
    pub ca: String,
    /// The client's certificate.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key.
    pub key_file: Option<PathBuf>,
}

/// The CAs and the client certificate in use, whether from flags, variables or a profile. `None` without TLS, and with
/// the system's CAs.
pub fn current() -> Option<&'static TlsSources> {
    SOURCES.get()
}

/// Makes all connections of this process use TLS, if there is a `ca`.
pub(crate) fn configure(ca: Option<&Pem>, cert_file: Option<&Path>, key_file: Option<&Path>) -> Result<(), Failure> {
    match (ca, cert_file, key_file) {
        (None, None, None) => Ok(()),
        (Some(ca), None, None) => trust(ca, None),
        (Some(ca), Some(cert), Some(key)) => trust(ca, Some((cert, key))),
        (None, ..) => Err(Failure::usage("--cert and --key need --ca FILE, with the CA of the hosts' certificates")),
        _ => Err(Failure::usage("--cert and --key must be given together")),
    }
}

/// Reads a file with certificates or a key.
pub(crate) fn read_pem(path: &Path) -> Result<Pem, Failure> {
    Pem::read(path).map_err(|error| tls_failure(&error))
}

fn tls_failure(error: &anyhow::Error) -> Failure {
    Failure::usage(format!("cannot use TLS: {}", chain(&**error)))
}

/// The files of a client with a certificate.
#[derive(Clone, Debug)]
pub struct ClientFiles {
    /// The CAs of the hosts' certificates.
    pub ca: PathBuf,
    /// The client's certificate.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

impl ClientFiles {
    /// Makes all connections of this process use these files.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used.
    pub fn apply(&self) -> Result<(), Failure> {
        trust(&read_pem(&self.ca)?, Some((&self.cert, &self.key)))
    }

    /// The commands of a shell after which the command line uses these files.
    pub fn exports(&self) -> [String; 3] {
        [("CA", &self.ca), ("CERT", &self.cert), ("KEY", &self.key)]
            .map(|(name, path)| format!("export TELEGRAFT_{name}={}", quoted(path)))
    }
}

/// Turns on TLS with the CAs in `ca`. `identity` has the files of the client's certificate and of its key.
fn trust(ca: &Pem, identity: Option<(&Path, &Path)>) -> Result<(), Failure> {
    let load = || {
        let identity = identity.map(|(cert, key)| anyhow::Ok((Pem::read(cert)?, Pem::read(key)?))).transpose()?;
        credentials::client_config(ca, identity.as_ref().map(|(cert, key)| (cert, key)))
    };
    let config = load().map_err(|error| tls_failure(&error))?;
    CONFIG.get_or_init(|| config);
    SOURCES.get_or_init(|| TlsSources {
        ca: String::from_utf8_lossy(ca.bytes()).into_owned(),
        cert_file: identity.map(|(cert, _)| cert.to_owned()),
        key_file: identity.map(|(_, key)| key.to_owned()),
    });
    Ok(())
}

/// Makes all connections of this process use TLS. Unless the flags have named CAs, it trusts those of the system.
pub(crate) fn require_tls() -> Result<(), String> {
    if !is_on() {
        let config =
            credentials::public_client_config().map_err(|error| format!("{error}: give one with --ca FILE"))?;
        CONFIG.get_or_init(|| config);
        IS_PUBLIC.get_or_init(|| ());
    }
    Ok(())
}

/// Whether this process calls the cluster by a public name, and so may be outside of its network.
pub fn is_public() -> bool {
    IS_PUBLIC.get().is_some()
}

/// Whether this process connects with TLS.
pub fn is_on() -> bool {
    CONFIG.get().is_some()
}

/// Opens a connection to `name:port` for HTTP/2, with TLS if that is on.
///
/// # Errors
///
/// Fails if the host cannot be reached, or if either side does not accept the other.
pub async fn open_stream(address: String) -> Result<Stream, DialError> {
    open_stream_within(address, CONNECT_TIMEOUT).await
}

/// Like [`open_stream`], with a time limit for each connection and each handshake.
async fn open_stream_within(address: String, timeout: Duration) -> Result<Stream, DialError> {
    let socket = dial::connect_tcp(&address, timeout).await?;
    let Some(config) = CONFIG.get() else { return Ok(Stream::Plain(socket)) };
    let has_dns_name = address.parse::<SocketAddr>().is_err();
    // A host's public certificate is for a DNS name, so a host at an IP address is verified by the known name at once.
    let name = if is_public() && !has_dns_name { VERIFIED_NAME.get().unwrap_or(&address) } else { &address };
    let error = match dial::handshake(socket, name, config.clone(), timeout).await {
        Ok((stream, _)) => {
            if has_dns_name {
                VERIFIED_NAME.get_or_init(|| address.clone());
            }
            return Ok(stream);
        }
        Err(error) => error,
    };
    let is_name_unverified = matches!(
        error,
        HandshakeError::Untrusted(CertificateError::UnknownIssuer | CertificateError::NotValidForNameContext { .. })
    );
    match VERIFIED_NAME.get() {
        // The host may still prove the name that another host has proven. If it does not, the first error is reported.
        Some(verified_name) if is_name_unverified && verified_name != name => {
            let socket = dial::connect_tcp(&address, timeout).await?;
            let (stream, _) =
                dial::handshake(socket, verified_name, config.clone(), timeout).await.map_err(|_| error)?;
            Ok(stream)
        }
        _ => Err(error.into()),
    }
}

/// Connects to an endpoint, with TLS if that is on. `timeout` applies to connecting, and again to the handshake.
///
/// # Errors
///
/// As for [`open_stream`].
pub async fn open_channel(endpoint: Endpoint, timeout: Duration) -> Result<Channel, tonic::transport::Error> {
    if !is_on() {
        return endpoint.connect_timeout(timeout).connect().await;
    }
    let connector = dial::connector(move |address| open_stream_within(address, timeout));
    dial::as_https(endpoint).connect_with_connector(connector).await
}

/// Like [`open_channel`], but connects on first use.
pub fn lazy_channel(endpoint: Endpoint, timeout: Duration) -> Channel {
    let endpoint = if is_on() { dial::as_https(endpoint) } else { endpoint };
    endpoint.connect_with_connector_lazy(dial::connector(move |address| open_stream_within(address, timeout)))
}

/// What the user can do about a failed handshake.
pub fn advice(error: &HandshakeError) -> Option<&'static str> {
    use AlertDescription::{CertificateRequired, NoApplicationProtocol};
    use CertificateError::{BadSignature, ExpiredContext, NotValidForNameContext, NotValidYetContext, UnknownIssuer};
    let has_profile = profile::current().is_some();
    Some(match error {
        HandshakeError::Plaintext | HandshakeError::Closed if is_public() => {
            "if this cluster is meant to run without TLS, leave out https://"
        }
        HandshakeError::Untrusted(UnknownIssuer | BadSignature) if is_public() => {
            "use a name that has a public certificate, or give the cluster's client-ca.pem with --ca FILE"
        }
        HandshakeError::Plaintext | HandshakeError::Closed if has_profile => {
            "check that this host is of the profile's cluster; for another one, leave out --profile and TELEGRAFT_PROFILE"
        }
        HandshakeError::Untrusted(UnknownIssuer | BadSignature) if has_profile => {
            "check that this is the client port (by default 7400), and that the profile and its CA are of this cluster. \
             If its CA was rotated more than five times since, replace `ca` in the profile with that of a newer profile or \
             recovery file, or write a new profile with one of those: `telegraft cluster profile FILE`"
        }
        HandshakeError::Untrusted(NotValidForNameContext { .. }) if has_profile => {
            "use one of these in `hosts` of the profile or in --host, or give the host a certificate for this address"
        }
        HandshakeError::Refused(NoApplicationProtocol) => USE_CLIENT_PORT,
        HandshakeError::Refused(_) if has_profile => {
            "name a valid client certificate of this cluster with `cert_file` and `key_file` in the profile"
        }
        HandshakeError::Plaintext | HandshakeError::Closed => {
            "if this cluster is meant to run without TLS, leave out --ca and TELEGRAFT_CA"
        }
        HandshakeError::Untrusted(UnknownIssuer | BadSignature) => {
            "check that this is the client port (by default 7400), and that --ca is this cluster's client-ca.pem"
        }
        HandshakeError::Untrusted(NotValidForNameContext { .. }) => {
            "use one of these in --host, or give the host a certificate for this address"
        }
        HandshakeError::Untrusted(ExpiredContext { .. } | NotValidYetContext { .. }) => {
            "check this computer's clock, or replace the host's certificate"
        }
        HandshakeError::Refused(CertificateRequired) => "give one with --cert FILE --key FILE",
        HandshakeError::Refused(_) => "give a valid client certificate of this cluster with --cert and --key",
        _ => return None,
    })
}
