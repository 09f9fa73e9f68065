//! What a port or a client presents, and whom it trusts: from the content of files to the configurations of rustls.
//!
//! Sessions are never resumed, so every connection proves its certificate against the current CAs.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, anyhow, ensure};
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
    server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};

use super::pem::{CertificateInfo, Pem};

/// The names of HTTP's versions in ALPN (RFC 7301).
const HTTP_2: &[u8] = b"h2";
const HTTP_1: &[u8] = b"http/1.1";
/// The protocol with which a CA checks who has a domain (RFC 8737).
pub const ACME_TLS: &[u8] = b"acme-tls/1";

/// Whom a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Clients. They may present a certificate if the port has a CA.
    Clients {
        /// Whether clients must present a certificate.
        need_certificates: bool,
    },
    /// The other hosts, which must present a certificate.
    Peers,
    /// Monitoring, which must present a certificate if the port has a CA.
    Monitoring,
}

/// The content of a port's files.
#[derive(Clone, PartialEq, Eq)]
pub struct PortFiles {
    /// The port's certificate, followed by those of intermediate CAs.
    pub cert: Pem,
    /// The certificate's private key.
    pub key: Pem,
    /// The CAs of those who connect, and their revocation lists.
    pub ca: Option<Pem>,
    /// The certificates for public names, each with its key.
    pub public: Vec<(Pem, Pem)>,
}

/// A certificate that the client port presents to those who ask for one of its names.
#[derive(Clone)]
pub struct PublicCertificate {
    /// The certificate's names and validity.
    pub facts: CertificateInfo,
    resolver: Arc<SingleCertAndKey>,
}

impl PublicCertificate {
    /// Checks a certificate with its key. A certificate that has expired is accepted.
    ///
    /// # Errors
    ///
    /// Fails if either is damaged, if they do not belong together, or if no client could ask for the certificate.
    pub fn new(cert: &Pem, key: &Pem) -> anyhow::Result<Self> {
        let (_, facts) = cert.first_certificate()?;
        ensure!(
            !facts.domains.is_empty(),
            "the first certificate in {} has no DNS name among its alternative names: the domain's must precede those of CAs",
            cert.path.display()
        );
        Ok(Self { facts, resolver: certificate_resolver(cert, key)? })
    }
}

/// What a port presents, and whom it trusts.
pub struct Credentials {
    /// The files that these credentials were made from.
    pub files: PortFiles,
    /// For accepting connections.
    pub server: Arc<ServerConfig>,
    /// For connecting to other hosts; only the peer port has it.
    pub dialer: Option<Arc<ClientConfig>>,
    /// What the port's own certificate says.
    pub own: CertificateInfo,
    /// What the certificates of the CAs say.
    pub authorities: Vec<CertificateInfo>,
    /// The certificates for public names, in the order of their files.
    pub public: Vec<PublicCertificate>,
    /// Like `server`, but it asks for no optional certificate: a browser would show its user a dialog.
    public_config: ServerConfig,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
}

impl Credentials {
    /// Checks the files of a port. A certificate that has expired passes.
    ///
    /// # Errors
    ///
    /// Fails if a file is damaged, if the key is not that of the certificate, or if other hosts would refuse a peer
    /// certificate. The message names the file.
    pub fn new(files: PortFiles, audience: Audience) -> anyhow::Result<Self> {
        let (_, own) = files.cert.first_certificate()?;
        let presented = certificate_resolver(&files.cert, &files.key)?;
        let is_optional = audience == Audience::Clients { need_certificates: false };
        let (verifier, authorities) = match &files.ca {
            Some(ca) => {
                client_verifier(ca, is_optional).map(|(verifier, authorities)| (Some(verifier), authorities))?
            }
            None if is_optional || audience == Audience::Monitoring => (None, Vec::new()),
            None => return Err(anyhow!("certificates are required, but there is no CA to verify them")),
        };
        let public_verifier = if is_optional { None } else { verifier.clone() };
        let for_public = server_config(audience, public_verifier, presented.clone())?;
        let server = Arc::new(server_config(audience, verifier.clone(), presented.clone())?);
        let dialer = match &verifier {
            Some(verifier) if audience == Audience::Peers => Some(peer_dialer(verifier.clone(), presented)?),
            _ => None,
        };
        let public =
            files.public.iter().map(|(cert, key)| PublicCertificate::new(cert, key)).collect::<anyhow::Result<_>>()?;
        let credentials = Self { files, server, dialer, own, authorities, public, public_config: for_public, verifier };
        if audience == Audience::Peers {
            credentials.check_own_certificate()?;
        }
        Ok(credentials)
    }

    /// Chooses the public certificate for `name`. `None` means that the port presents its own certificate.
    ///
    /// The order of preference is: the certificate that the cluster has `ordered` by ACME, a file with exactly this
    /// name, and a file with a matching wildcard. The first that has not expired wins, or the first of all if all have
    /// expired. A wildcard is not used for a name that the port's own certificate covers.
    fn public_for<'a>(&'a self, name: &str, ordered: Option<&'a PublicCertificate>) -> Option<&'a PublicCertificate> {
        let exact = self.public.iter().filter(|one| one.facts.has_domain(name));
        let covering = self.public.iter().filter(|one| one.facts.covers(name) && !self.own.covers(name));
        let now = SystemTime::now();
        ordered.into_iter().chain(exact).chain(covering).min_by_key(|one| one.facts.expires <= now)
    }

    /// The configuration for accepting a connection to `name`. `ordered` is the certificate that the cluster has
    /// ordered for that name by ACME, if there is one.
    pub fn server_for(&self, name: &str, ordered: Option<&PublicCertificate>) -> Arc<ServerConfig> {
        let Some(public) = self.public_for(name, ordered) else { return self.server.clone() };
        let mut config = self.public_config.clone();
        config.cert_resolver = public.resolver.clone();
        Arc::new(config)
    }

    /// Verifies a chain of certificates that another side has presented, as of the time `at`.
    ///
    /// # Errors
    ///
    /// Returns why the port does not trust it.
    pub fn verify(&self, chain: &[CertificateDer<'_>], at: SystemTime) -> Result<(), Error> {
        let (Some(verifier), Some((first, others))) = (&self.verifier, chain.split_first()) else {
            return Err(Error::NoCertificatesPresented);
        };
        let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default());
        verifier.verify_client_cert(first, others, at).map(drop)
    }

    /// Checks this host's peer certificate as the other hosts will, except that its time of validity is ignored.
    fn check_own_certificate(&self) -> anyhow::Result<()> {
        let cert = self.files.cert.path.display();
        self.own.host_name().with_context(|| format!("{cert} cannot be used"))?;
        let at = SystemTime::now().min(self.own.expires).max(self.own.valid_from);
        let ca = self.files.ca.as_ref().map(|ca| ca.path.display().to_string()).unwrap_or_default();
        self.verify(&self.files.cert.certificates()?, at)
            .with_context(|| format!("the CAs in {ca} do not accept {cert}"))
    }
}

/// The configuration of a client that trusts the CAs in `ca`. `identity` is its certificate and its key.
///
/// # Errors
///
/// Fails if a file is damaged, or if the key is not that of the certificate.
pub fn client_config(ca: &Pem, identity: Option<(&Pem, &Pem)>) -> anyhow::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    // A system's list may contain certificates that cannot be parsed. They are skipped.
    roots.add_parsable_certificates(ca.certificates()?);
    let verifier = rustls::client::WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
        .with_crls(ca.revocation_lists()?)
        .allow_unknown_revocation_status()
        .build()
        .with_context(|| ca.damaged_message())?;
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_webpki_verifier(verifier);
    Ok(configure_for_grpc(match identity {
        Some((cert, key)) => builder.with_client_cert_resolver(certificate_resolver(cert, key)?),
        None => builder.with_no_client_auth(),
    }))
}

/// The configuration of a client that trusts the system's CAs, or those that `SSL_CERT_FILE` names.
///
/// # Errors
///
/// Fails if there are none.
pub fn public_client_config() -> anyhow::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    ensure!(!roots.is_empty(), "this computer has no list of public CAs");
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(configure_for_grpc(builder.with_root_certificates(roots).with_no_client_auth()))
}

/// The configuration that answers a CA's challenge (RFC 8737, section 3). It verifies no client, so its connections
/// must serve nothing.
///
/// # Errors
///
/// Fails if the domain is not ASCII, or if the system has no random numbers.
pub fn acme_challenge_config(domain: &str, digest: &[u8; 32]) -> anyhow::Result<Arc<ServerConfig>> {
    let mut params = CertificateParams::new([domain.to_owned()])?;
    let key = KeyPair::generate()?;
    params.custom_extensions.push(CustomExtension::new_acme_identifier(digest));
    let signer = provider().key_provider.load_private_key(PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    // `from_der` would refuse the critical extension.
    let certified = CertifiedKey::new(vec![params.self_signed(&key)?.der().clone()], signer);
    let no_verifier = None;
    let mut config =
        server_config(Audience::Clients { need_certificates: false }, no_verifier, Arc::new(certified.into()))?;
    config.alpn_protocols = vec![ACME_TLS.to_vec()];
    Ok(Arc::new(config))
}

/// The configuration of a peer port for callers that have no certificate yet.
pub(crate) fn anonymous_peer_config(cert: &Pem, key: &Pem) -> anyhow::Result<Arc<ServerConfig>> {
    let no_verifier = None;
    Ok(Arc::new(server_config(Audience::Peers, no_verifier, certificate_resolver(cert, key)?)?))
}

/// The TLS configuration of a port: the protocols for its `audience`, and no resumption of sessions. The port presents
/// the certificate `presented`. Without a `verifier`, it asks clients for no certificate.
fn server_config(
    audience: Audience,
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    presented: Arc<SingleCertAndKey>,
) -> anyhow::Result<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(provider());
    let builder = match audience {
        Audience::Peers => builder.with_protocol_versions(&[&TLS13])?,
        _ => builder.with_safe_default_protocol_versions()?,
    };
    let mut server = builder
        .with_client_cert_verifier(verifier.unwrap_or_else(WebPkiClientVerifier::no_client_auth))
        .with_cert_resolver(presented);
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    server.alpn_protocols = match audience {
        Audience::Clients { .. } => vec![HTTP_2.to_vec(), HTTP_1.to_vec()],
        Audience::Peers => vec![HTTP_2.to_vec()],
        Audience::Monitoring => vec![HTTP_1.to_vec()],
    };
    Ok(server)
}

#[expect(deprecated, reason = "it lacks post-quantum algorithms, but the other provider takes minutes to compile")]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

pub(crate) fn configure_for_grpc(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Pairs a chain of certificates with its private key, in the form in which rustls presents them.
fn certificate_resolver(cert: &Pem, key: &Pem) -> anyhow::Result<Arc<SingleCertAndKey>> {
    let cert_path = cert.path.display();
    let key_path = key.path.display();
    let certificates = cert.certificates()?;
    let provider = provider();
    // The key is checked first for a better message: for an unsupported curve, the library's error blames ECDSA as a
    // whole.
    ensure!(
        provider.key_provider.load_private_key(key.key()?).is_ok(),
        "the key {key_path} is damaged, or of a kind that cannot be used: use ECDSA with P-256 or P-384, Ed25519, or RSA with \
         2048 to 4096 bits"
    );
    match CertifiedKey::from_der(certificates, key.key()?, &provider) {
        Ok(certified) => Ok(Arc::new(certified.into())),
        Err(Error::InconsistentKeys(_)) => Err(anyhow!("{key_path} is not the key of the certificate {cert_path}")),
        Err(error) => Err(error).with_context(|| format!("{cert_path} with the key {key_path} cannot be used")),
    }
}

/// Builds the verifier of the certificates of those who connect, and returns it with the details of its CAs. If
/// `is_optional`, the verifier also admits a client without a certificate.
fn client_verifier(ca: &Pem, is_optional: bool) -> anyhow::Result<(Arc<dyn ClientCertVerifier>, Vec<CertificateInfo>)> {
    let mut roots = RootCertStore::empty();
    let mut authorities = Vec::new();
    for certificate in ca.certificates()? {
        authorities.push(CertificateInfo::parse(&certificate).with_context(|| ca.damaged_message())?);
        roots.add(certificate).with_context(|| ca.damaged_message())?;
    }
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider())
        .with_crls(ca.revocation_lists()?)
        // A CA need not have a list.
        .allow_unknown_revocation_status();
    let builder = if is_optional { builder.allow_unauthenticated() } else { builder };
    Ok((builder.build().with_context(|| ca.damaged_message())?, authorities))
}

/// The configuration with which this host connects to other hosts.
fn peer_dialer(
    verifier: Arc<dyn ClientCertVerifier>,
    presented: Arc<SingleCertAndKey>,
) -> anyhow::Result<Arc<ClientConfig>> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(PeerVerifier(verifier)));
    Ok(configure_for_grpc(builder.with_client_cert_resolver(presented)))
}

/// Verifies a host that this one connects to by the same rules as one that connects to this one. The address is not
/// compared with the certificate, because hosts move. Instead, the caller compares the common name with the one that
/// the directory records for the member.
#[derive(Debug)]
struct PeerVerifier(Arc<dyn ClientCertVerifier>);

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.verify_client_cert(certificate, intermediates, now).map(|_| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(name: &str, expiry_year: i32) -> (Pem, Pem) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
        (Pem::from_text(name, &params.self_signed(&key).unwrap().pem()), Pem::from_text(name, &key.serialize_pem()))
    }

    #[test]
    fn a_chain_is_complete_however_its_files_were_joined() {
        let (cert, key) = pair("a.test", 3000);
        let (ca, _) = pair("ca.test", 3000);
        let chain = [cert.first_certificate().unwrap().0, ca.first_certificate().unwrap().0];
        let parts = [&cert, &ca, &key].map(|pem| str::from_utf8(pem.bytes()).unwrap().trim());
        for text in [parts.concat(), parts.join("\n").replace('\n', "\r\n  ")] {
            let joined = Pem::from_text("joined", &text);
            assert_eq!(joined.certificates().unwrap(), chain);
            assert_eq!(PublicCertificate::new(&joined, &joined).unwrap().facts.domains, ["a.test"]);
        }
    }

    #[test]
    fn a_name_gets_its_first_valid_public_certificate_or_the_usual_handshake() {
        let (cert, key) = pair("host.a.test", 3000);
        let public = vec![pair("*.a.test", 3000)];
        let audience = Audience::Clients { need_certificates: false };
        let port = Credentials::new(PortFiles { cert, key, ca: None, public }, audience).unwrap();
        for (name, expiry_year, expected) in
            [("shop.a.test", 3000, "shop.a.test"), ("shop.a.test", 2000, "*.a.test"), ("b.test", 2000, "b.test")]
        {
            let (cert, key) = pair(name, expiry_year);
            let ordered = PublicCertificate::new(&cert, &key).unwrap();
            assert_eq!(port.public_for(name, Some(&ordered)).unwrap().facts.domains, [expected]);
        }
        for name in ["host.a.test", "b.test", ""] {
            assert!(Arc::ptr_eq(&port.server_for(name, None), &port.server), "{name}");
        }
    }
}
