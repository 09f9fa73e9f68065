//! The connection on which a new host asks a member for its credentials. The new host has no certificate, and knows its
//! cluster only by a [`CaPin`].

use std::{
    future::ready,
    io,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
    version::TLS13,
};
use tonic::transport::{Channel, Endpoint};

use super::pin::CaPin;
use crate::tls::{
    credentials::{configure_for_grpc, provider},
    dial::{self, DialError, HandshakeError},
    pem::format_date,
    stream::Stream,
};

/// The server name (SNI) for which a peer port asks for no certificate. No host can have it (RFC 6761, section 6.4).
pub const SERVER_NAME: &str = "enrollment.telegraft.invalid";

/// Why there is no connection for an enrollment. "It" is the host that was called. Whoever answers at its address can
/// cause any of these, so each says something only about that address.
#[derive(Debug, thiserror::Error)]
pub enum EnrollmentError {
    /// No connection was accepted.
    #[error("it cannot be reached")]
    Unreachable(#[source] io::Error),
    /// The host has managed certificates, but not from the pinned CA.
    #[error("it belongs to another cluster: its certificate is not signed by the expected CA")]
    OtherCluster,
    /// The host's certificate is not valid at this computer's time.
    #[error("its clock or this computer's is wrong: {}", describe_times(*.now, *.limit))]
    WrongClock {
        /// This computer's time.
        now: SystemTime,
        /// The end of the certificate's validity that `now` is beyond.
        limit: SystemTime,
    },
    /// The host does not know [`SERVER_NAME`] on this port.
    #[error("it has no managed certificates, runs an older version of Telegraft, or this is not its peer port")]
    NotManaged,
    /// Any other failure. A host that has not enrolled yet closes the connection.
    #[error(transparent)]
    Handshake(HandshakeError),
}

fn describe_times(now: SystemTime, limit: SystemTime) -> String {
    let relation = if now < limit { "is not valid before" } else { "expired at" };
    format!("it is {} here, but its certificate {relation} {}", format_date(now), format_date(limit))
}

impl From<HandshakeError> for EnrollmentError {
    fn from(error: HandshakeError) -> Self {
        use CertificateError::{
            BadSignature, ExpiredContext, NotValidForName, NotValidForNameContext, NotValidYetContext, UnknownIssuer,
        };
        let system_time = |time: UnixTime| UNIX_EPOCH + Duration::from_secs(time.as_secs());
        match error {
            HandshakeError::Plaintext | HandshakeError::Untrusted(NotValidForName | NotValidForNameContext { .. }) => {
                Self::NotManaged
            }
            HandshakeError::Untrusted(UnknownIssuer | BadSignature) => Self::OtherCluster,
            HandshakeError::Untrusted(
                ExpiredContext { time, not_after: limit } | NotValidYetContext { time, not_before: limit },
            ) => Self::WrongClock { now: system_time(time), limit: system_time(limit) },
            other => Self::Handshake(other),
        }
    }
}

/// Connects to the peer port at `name:port`, and verifies that the host has a certificate from the pinned CA or from one
/// of its successors. Only then is there a channel, so a secret can be sent on it. `timeout` limits connecting, and
/// then the handshake.
///
/// The channel never connects again, and the host closes it after a minute.
///
/// # Errors
///
/// Says why the host cannot be trusted or reached.
pub async fn connect(address: &str, pin: CaPin, timeout: Duration) -> Result<Channel, EnrollmentError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| EnrollmentError::Unreachable(io::Error::new(io::ErrorKind::InvalidInput, error)))?;
    let unused_stream = Mutex::new(Some(open_stream(address, pin, timeout).await?));
    let connector = dial::connector(move |_| {
        let stream = unused_stream.lock().ok().and_then(|mut stream| stream.take());
        ready(stream.ok_or_else(|| DialError::from("the connection for the enrollment has ended")))
    });
    Ok(dial::as_https(endpoint).connect_with_connector_lazy(connector))
}

/// Like [`connect`], but returns the connection itself, on which HTTP/2 must follow.
///
/// # Errors
///
/// Says why the host cannot be trusted or reached.
pub async fn open_stream(address: &str, pin: CaPin, timeout: Duration) -> Result<Stream, EnrollmentError> {
    let config = client_config(pin).map_err(|error| HandshakeError::Other(error.into()))?;
    let socket = dial::connect_tcp(address, timeout).await.map_err(EnrollmentError::Unreachable)?;
    let (stream, _) = dial::handshake(socket, SERVER_NAME, config, timeout).await?;
    Ok(stream)
}

fn client_config(pin: CaPin) -> Result<Arc<ClientConfig>, Error> {
    let verifier = PinVerifier { pin, algorithms: provider().signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    Ok(configure_for_grpc(builder.with_no_client_auth()))
}

/// Verifies a chain as usual, except that the trust anchor is the presented certificate with the pinned key.
#[derive(Debug)]
struct PinVerifier {
    pin: CaPin,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // The order of the checks decides which error is reported: first the name, then the cluster, then the time.
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_name(&certificate, name)?;
        let anchor = intermediates.iter().find(|candidate| CaPin::from_certificate(candidate) == Some(self.pin));
        let mut roots = RootCertStore::empty();
        roots.add(anchor.ok_or(CertificateError::UnknownIssuer)?.clone())?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &roots, intermediates, now, self.algorithms.all)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
