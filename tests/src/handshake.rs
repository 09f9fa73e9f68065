//! Finds out what a port presents for a name, whoever has signed it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use anyhow::{Context as _, Result};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
        client::{
            ResolvesClientCert,
            danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        },
        crypto::ring,
        pki_types::{CertificateDer, ServerName, UnixTime},
        sign::CertifiedKey,
    },
};

/// What a port has done in a handshake.
#[derive(Debug, PartialEq, Eq)]
pub struct Handshake {
    /// Its certificate, in DER.
    pub certificate: Vec<u8>,
    /// Whether it has asked for the client's.
    pub asks: bool,
}

impl Handshake {
    /// Asks for a name, and offers one protocol.
    ///
    /// # Errors
    ///
    /// If the port refuses.
    pub async fn with(address: impl ToSocketAddrs, name: &str, protocol: &str) -> Result<Self> {
        #[expect(deprecated, reason = "the hosts use this provider too")]
        let provider = Arc::new(ring::default_provider());
        let observer = Arc::new(Observer::default());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(observer.clone())
            .with_client_cert_resolver(observer.clone());
        config.alpn_protocols = vec![protocol.into()];
        let name = ServerName::try_from(name.to_owned())?;
        let socket = TcpStream::connect(address).await?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).context("no certificate")?;
        Ok(Self { certificate: certificate.to_vec(), asks: observer.is_asked.load(Relaxed) })
    }

    /// Whether the certificate has these bytes.
    pub fn has(&self, bytes: &[u8]) -> bool {
        self.certificate.windows(bytes.len()).any(|some| some == bytes)
    }
}

#[derive(Debug, Default)]
struct Observer {
    is_asked: AtomicBool,
}

impl ResolvesClientCert for Observer {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.is_asked.store(true, Relaxed);
        None
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ServerCertVerifier for Observer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::ECDSA_NISTP384_SHA384]
    }
}
