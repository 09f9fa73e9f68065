//! TLS from the command line to hosts: its flags, and advice when it fails. A process calls one cluster, so all of its
//! connections share one configuration.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use clap::Args;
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

/// The files with which the command line uses TLS.
#[derive(Args, Clone, Debug, Default)]
pub struct TlsFlags {
    /// Connect with TLS, and trust the CAs in this file [default for an https:// address: the system's CAs]
    #[arg(long = "ca", global = true, value_name = "FILE", env = "TELEGRAFT_CA")]
    tls_ca: Option<String>,
    /// Client certificate to present to hosts; needs --key and --ca
    #[arg(long = "cert", global = true, value_name = "FILE", env = "TELEGRAFT_CERT")]
    tls_cert: Option<String>,
    /// Private key of the client certificate
    #[arg(long = "key", global = true, value_name = "FILE", env = "TELEGRAFT_KEY")]
    tls_key: Option<String>,
}

impl TlsFlags {
    /// Makes all connections of this process use TLS, if the flags ask for it. An empty value counts as none.
    ///
    /// # Errors
    ///
    /// Fails if a flag is missing, or if a file cannot be used.
    pub fn apply(&self) -> Result<(), Failure> {
        let path = |flag: &Option<String>| flag.as_ref().filter(|path| !path.is_empty()).map(PathBuf::from);
        match (path(&self.tls_ca), path(&self.tls_cert), path(&self.tls_key)) {
            (None, None, None) => Ok(()),
            (Some(ca), None, None) => trust(&ca, None),
            (Some(ca), Some(cert), Some(key)) => trust(&ca, Some((&cert, &key))),
            (None, ..) => {
                Err(Failure::usage("--cert and --key need --ca FILE, with the CA of the hosts' certificates"))
            }
            _ => Err(Failure::usage("--cert and --key must be given together")),
        }
    }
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
        trust(&self.ca, Some((&self.cert, &self.key)))
    }

    /// The commands of a shell after which the command line uses these files.
    pub fn exports(&self) -> [String; 3] {
        [("CA", &self.ca), ("CERT", &self.cert), ("KEY", &self.key)]
            .map(|(name, path)| format!("export TELEGRAFT_{name}={}", quoted(path)))
    }
}

/// Turns on TLS with the CAs in the file `ca`. `identity` has the files of the client's certificate and of its key.
fn trust(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<(), Failure> {
    let load = || {
        let identity = identity.map(|(cert, key)| anyhow::Ok((Pem::read(cert)?, Pem::read(key)?))).transpose()?;
        credentials::client_config(&Pem::read(ca)?, identity.as_ref().map(|(cert, key)| (cert, key)))
    };
    let config = load().map_err(|error| Failure::usage(format!("cannot use TLS: {}", chain(&*error))))?;
    CONFIG.get_or_init(|| config);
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
    Some(match error {
        HandshakeError::Plaintext | HandshakeError::Closed if is_public() => {
            "if this cluster is meant to run without TLS, leave out https://"
        }
        HandshakeError::Untrusted(UnknownIssuer | BadSignature) if is_public() => {
            "use a name that has a public certificate, or give the cluster's client-ca.pem with --ca FILE"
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
        HandshakeError::Refused(NoApplicationProtocol) => USE_CLIENT_PORT,
        HandshakeError::Refused(_) => "give a valid client certificate of this cluster with --cert and --key",
        _ => return None,
    })
}
