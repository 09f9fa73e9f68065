//! The certificates that a host signs for itself, and when it renews them. Their keys exist only in memory.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use rustls::ServerConfig;

use super::{
    authority::{AuthorityRole, ManagedAuthority},
    enrollment,
    folder::HostCredentials,
};
use crate::tls::{
    authority::{CA_LIFETIME, IssuedCertificate, Usage, Validity, since_epoch},
    credentials::anonymous_peer_config,
    pem::Pem,
};

/// Minimum lifetime of a host's certificates.
pub const CERTIFICATE_LIFETIME_MIN: Duration = Duration::from_secs(10);
/// How long before its signing a certificate is valid, at most. A host signs at each start, and by its own clock, which
/// may then be wrong by a time zone.
const BACKDATING_MAX: Duration = Duration::from_hours(24);
/// The addresses that every server certificate has.
const LOCAL_ADDRESSES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// What a port presents.
#[derive(Clone, PartialEq, Eq)]
pub struct ChainAndKey {
    /// The port's certificate, followed by those that lead to a CA.
    pub chain: Pem,
    /// The certificate's private key.
    pub key: Pem,
}

impl ChainAndKey {
    /// `label` is what messages call the certificate.
    fn new(label: &str, issued: &IssuedCertificate, intermediates: &str) -> Self {
        let chain = Pem::from_text(label, &format!("{}{intermediates}", issued.cert));
        Self { chain, key: Pem::from_text(label, &issued.key) }
    }
}

/// All that the ports of a host with managed certificates need, until the next renewal.
pub struct HostCertificates {
    /// What the client port and the HTTP port present.
    pub server: ChainAndKey,
    /// What the host presents to other members.
    pub peer: ChainAndKey,
    /// The CAs of other members, with their revocation lists.
    pub peer_cas: Pem,
    /// How the peer port answers [`enrollment::SERVER_NAME`]. `None` if the certificates are provisional.
    pub enrollment: Option<Arc<ServerConfig>>,
    credentials: HostCredentials,
    addresses: Vec<String>,
    lifetime: Duration,
    validity: Validity,
    renew_at: SystemTime,
}

impl HostCertificates {
    /// Creates keys and signs their certificates. `addresses` are the DNS names and IP addresses under which clients
    /// reach the host, without ports; those of the loopback interface are added. Takes some milliseconds.
    ///
    /// The certificates last for `lifetime` even if a CA does not, so that the hosts can meet and rotate it.
    ///
    /// # Errors
    ///
    /// Fails if the lifetime is below [`CERTIFICATE_LIFETIME_MIN`], or if an address is not ASCII.
    pub fn issue(
        credentials: &HostCredentials,
        addresses: &[String],
        lifetime: Duration,
        now: SystemTime,
    ) -> anyhow::Result<Self> {
        let no_peer_key = None;
        Self::issue_with_peer_key(credentials, addresses, lifetime, now, no_peer_key)
    }

    /// Like [`issue`](Self::issue), but the peer certificate keeps its key. By that key, other hosts recognize this
    /// host's open connections after they have stopped trusting the CA with which those began.
    ///
    /// # Errors
    ///
    /// Fails like [`issue`](Self::issue).
    pub fn renew(
        &self,
        credentials: &HostCredentials,
        addresses: &[String],
        lifetime: Duration,
        now: SystemTime,
    ) -> anyhow::Result<Self> {
        Self::issue_with_peer_key(credentials, addresses, lifetime, now, Some(&self.peer.key))
    }

    fn issue_with_peer_key(
        credentials: &HostCredentials,
        addresses: &[String],
        lifetime: Duration,
        now: SystemTime,
        peer_key: Option<&Pem>,
    ) -> anyhow::Result<Self> {
        ensure!(lifetime >= CERTIFICATE_LIFETIME_MIN, "certificates must last at least {CERTIFICATE_LIFETIME_MIN:?}");
        credentials.check_roles()?;
        let HostCredentials { name, client_authority, peer_authority, .. } = credentials;
        let life = Duration::from_secs(lifetime.min(CA_LIFETIME).as_secs());
        // A port warns in the last quarter of the whole validity. A longer backdating would move that before the renewal.
        let backdating = BACKDATING_MAX.min(Duration::from_secs(life.as_secs() / 10));
        let start = since_epoch(now);
        let validity =
            Validity { from: UNIX_EPOCH + start.saturating_sub(backdating), until: UNIX_EPOCH + start + life };
        // At a random time, so that hosts that have started together do not renew together.
        let renew_at = UNIX_EPOCH + start + rand::random_range(life / 2..=life * 2 / 3);

        let client_signer = client_authority.signer()?;
        let client_chain = client_authority.cross_certificates(now);
        let server = client_signer
            .issue_with_validity(name, &with_local_addresses(addresses), Usage::Server, validity)
            .with_context(|| format!("no certificate can be issued for the addresses {addresses:?}"))?;
        let peer_signer = peer_authority.signer()?;
        let peer = match peer_key {
            Some(key) => peer_signer.certify_peer_key(name, key, validity)?,
            None => peer_signer.issue_with_validity(name, &[], Usage::Peer, validity)?,
        };

        let reserved_name = [enrollment::SERVER_NAME.to_owned()];
        let for_enrollment = client_signer.issue_with_validity(name, &reserved_name, Usage::Server, validity)?;
        // A new host has only the pin of a CA, so it must be shown the CA itself.
        let chain_with_cas = format!("{client_chain}{}", client_authority.own_cas());
        let for_enrollment = ChainAndKey::new("the managed enrollment certificate", &for_enrollment, &chain_with_cas);

        Ok(Self {
            server: ChainAndKey::new("the managed server certificate", &server, &client_chain),
            peer: ChainAndKey::new("the managed peer certificate", &peer, &peer_authority.cross_certificates(now)),
            peer_cas: Pem::from_text("the cluster's peer authority", &peer_authority.trusted_cas()),
            enrollment: Some(anonymous_peer_config(&for_enrollment.chain, &for_enrollment.key)?),
            credentials: credentials.clone(),
            addresses: addresses.to_vec(),
            lifetime,
            validity,
            renew_at,
        })
    }

    /// Certificates for the ports of a host that has no credentials yet. Nobody trusts their CAs, and they need no
    /// renewal. The host answers no enrollment with them, because the caller would take it for another cluster's.
    ///
    /// # Errors
    ///
    /// Fails if the system has no random numbers.
    pub fn provisional(now: SystemTime) -> anyhow::Result<Self> {
        let credentials = HostCredentials::create(ManagedAuthority::create(AuthorityRole::Client, now)?, now)?;
        Ok(Self { enrollment: None, ..Self::issue(&credentials, &[], CA_LIFETIME, now)? })
    }

    /// Whether these certificates were issued with the same arguments. If not, they must be renewed at once.
    pub fn were_issued_for(&self, credentials: &HostCredentials, addresses: &[String], lifetime: Duration) -> bool {
        self.credentials == *credentials && self.addresses == addresses && self.lifetime == lifetime
    }

    /// The time until the renewal, which is due between half and two thirds of the lifetime. Zero if it is due, or if
    /// the clock was set back to before the validity. The clock may be set at any time, so ask again regularly.
    pub fn time_until_renewal(&self, now: SystemTime) -> Duration {
        if now < self.validity.from { Duration::ZERO } else { self.renew_at.duration_since(now).unwrap_or_default() }
    }

    /// When the certificates expire.
    pub fn expires(&self) -> SystemTime {
        self.validity.until
    }
}

/// The addresses and the local ones, each once, in the form that a certificate has.
fn with_local_addresses(addresses: &[String]) -> Vec<String> {
    let mut all = Vec::new();
    for address in addresses.iter().map(String::as_str).chain(LOCAL_ADDRESSES) {
        let address = address.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        if !address.is_empty() && !all.contains(&address) {
            all.push(address);
        }
    }
    all
}
