//! A small CA: creates, renews, cross-signs and revokes certificates with ECDSA keys (P-384).

use std::{
    net::IpAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData, RevokedCertParams,
    SerialNumber, SubjectPublicKeyInfo, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use x509_parser::{extensions::GeneralName, parse_x509_certificate, parse_x509_crl};

use super::{
    ca_key::CaKey,
    pem::{CertificateInfo, Pem, format_date},
};

/// How long a CA is valid: ten years. No certificate in a file outlasts its CA.
pub const CA_LIFETIME: Duration = Duration::from_secs(3_653 * 86_400);
/// How long before its creation a certificate is valid, for computers whose clocks are behind.
pub(crate) const BACKDATING: Duration = Duration::from_secs(3_600);

/// What a certificate may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// A host presents it to clients.
    Server,
    /// A client presents it to hosts.
    Client,
    /// A host presents it to other hosts, whichever of them connects.
    Peer,
}

/// A new certificate and its private key, in PEM format.
pub struct IssuedCertificate {
    /// The certificate.
    pub cert: String,
    /// The private key.
    pub key: String,
    /// When the certificate expires.
    pub expires: SystemTime,
}

/// A CA with its private key.
pub struct Authority {
    /// The file with the CA's certificate, and with its revocation list if it has one.
    pub file: Pem,
    certificate: CertificateDer<'static>,
    facts: CertificateInfo,
    issuer: Issuer<'static, CaKey>,
}

/// When a certificate is valid. Certificates drop the fractions of a second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Validity {
    pub(crate) from: SystemTime,
    pub(crate) until: SystemTime,
}

impl Validity {
    /// From shortly before now.
    fn backdated(until: SystemTime) -> Self {
        Self { from: UNIX_EPOCH + since_epoch(SystemTime::now()).saturating_sub(BACKDATING), until }
    }
}

/// The whole seconds since 1970.
pub(crate) fn since_epoch(time: SystemTime) -> Duration {
    Duration::from_secs(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}

fn certificate_params(name: &str, addresses: &[String], validity: Validity) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(addresses)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(1970, 1, 1) + since_epoch(validity.from);
    params.not_after = date_time_ymd(1970, 1, 1) + since_epoch(validity.until);
    Ok(params)
}

fn ca_params(name: &str, validity: Validity, path_length: BasicConstraints) -> anyhow::Result<CertificateParams> {
    let mut params = certificate_params(name, &[], validity)?;
    params.is_ca = IsCa::Ca(path_length);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Creates a key and its self-signed certificate. The name gets a random suffix.
fn create_ca(name: &str, validity: Validity, path_length: BasicConstraints) -> anyhow::Result<IssuedCertificate> {
    let params = ca_params(&format!("{name} {:08x}", rand::random::<u32>()), validity, path_length)?;
    let key = KeyPair::generate()?;
    Ok(IssuedCertificate { cert: params.self_signed(&key)?.pem(), key: key.serialize_pem(), expires: validity.until })
}

/// The default serial number follows from the key, but each certificate of a key needs its own (RFC 5280, section
/// 4.1.2.2).
fn random_serial_number() -> SerialNumber {
    SerialNumber::from_slice(&rand::random::<[u8; 16]>())
}

impl Authority {
    /// Creates a CA. Its name gets a random suffix, so that it differs from the name of a CA that later replaces it.
    ///
    /// # Errors
    ///
    /// Fails if the system has no random numbers.
    pub fn create(name: &str) -> anyhow::Result<IssuedCertificate> {
        create_ca(name, Validity::backdated(SystemTime::now() + CA_LIFETIME), BasicConstraints::Constrained(0))
    }

    /// Creates a CA that can [cross-sign](Self::cross_sign) its successor. It has no limit on the path length, because
    /// OpenSSL and Go apply that of a trust anchor to the cross certificates below it.
    pub(crate) fn create_for_rotation(name: &str, validity: Validity) -> anyhow::Result<IssuedCertificate> {
        create_ca(name, validity, BasicConstraints::Unconstrained)
    }

    /// Opens the CA whose certificate is the first in `file`.
    ///
    /// # Errors
    ///
    /// Fails if a file is damaged, if the key is not that of the certificate, or if the CA has expired.
    pub fn open(file: Pem, key: &Pem) -> anyhow::Result<Self> {
        let authority = Self::open_at_any_time(file, key)?;
        let path = authority.file.path.display();
        let expires = authority.expires();
        ensure!(expires > SystemTime::now(), "the CA {path} expired at {}", format_date(expires));
        Ok(authority)
    }

    /// Like [`open`](Self::open), but accepts a CA that has expired.
    pub(crate) fn open_at_any_time(file: Pem, key: &Pem) -> anyhow::Result<Self> {
        let (certificate, facts) = file.first_certificate()?;
        let path = file.path.display();
        let key_path = key.path.display();
        let ca_key = CaKey::load(key.key()?).with_context(|| format!("the key {key_path} cannot be used"))?;
        ensure!(ca_key.der_bytes() == facts.public_key, "{key_path} is not the key of the CA {path}");
        let issuer = Issuer::from_ca_cert_der(&certificate, ca_key).with_context(|| file.damaged_message())?;
        Ok(Self { file, certificate, facts, issuer })
    }

    /// Creates a key, and its certificate with the common name `name`. `addresses` are DNS names and IP addresses.
    ///
    /// # Errors
    ///
    /// Fails if an address is malformed.
    pub fn issue(
        &self,
        name: &str,
        addresses: &[String],
        usage: Usage,
        life: Duration,
    ) -> anyhow::Result<IssuedCertificate> {
        self.issue_with_validity(name, addresses, usage, self.validity_for(life))
    }

    /// Like [`issue`](Self::issue), but the certificate may outlast this CA.
    pub(crate) fn issue_with_validity(
        &self,
        name: &str,
        addresses: &[String],
        usage: Usage,
        validity: Validity,
    ) -> anyhow::Result<IssuedCertificate> {
        let key = KeyPair::generate()?;
        let cert = self.sign(&key, name, addresses, usage, validity)?;
        Ok(IssuedCertificate { cert, key: key.serialize_pem(), expires: validity.until })
    }

    /// Like [`issue_with_validity`](Self::issue_with_validity), for a host's existing peer key.
    pub(crate) fn certify_peer_key(
        &self,
        name: &str,
        key_file: &Pem,
        validity: Validity,
    ) -> anyhow::Result<IssuedCertificate> {
        let key_text = str::from_utf8(key_file.bytes())?;
        let cert = self.sign(&KeyPair::from_pem(key_text)?, name, &[], Usage::Peer, validity)?;
        Ok(IssuedCertificate { cert, key: key_text.to_owned(), expires: validity.until })
    }

    /// Signs the name and the key of a CA from [`create_for_rotation`](Self::create_for_rotation). With the result,
    /// whoever trusts this CA can verify what the successor signs.
    pub(crate) fn cross_sign(&self, successor: &Self) -> anyhow::Result<String> {
        let facts = &successor.facts;
        let name = facts.name.as_deref().context("the new CA has no common name")?;
        let validity = Validity { from: facts.valid_from, until: facts.expires };
        // These parameters give the same subject and key identifier as the successor's own certificate has. Verifiers
        // find an issuer by both.
        let mut params = ca_params(name, validity, BasicConstraints::Unconstrained)?;
        params.serial_number = Some(random_serial_number());
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(successor.issuer.key(), &self.issuer)?.pem())
    }

    /// The validity of a certificate that is to last for `life` from now, but not longer than this CA.
    fn validity_for(&self, life: Duration) -> Validity {
        Validity::backdated((SystemTime::now() + life.min(CA_LIFETIME)).min(self.facts.expires))
    }

    /// Creates a certificate with the key, the name and the addresses of `old`, which may have expired. Returns it in
    /// PEM format, and when it expires.
    ///
    /// # Errors
    ///
    /// Fails if `old` has names that [`issue`](Self::issue) cannot give.
    pub fn renew(
        &self,
        old: &CertificateDer<'_>,
        usage: Usage,
        life: Duration,
    ) -> anyhow::Result<(String, SystemTime)> {
        let name = CertificateInfo::parse(old).and_then(|facts| facts.name).context("it has no common name")?;
        let (_, old) = parse_x509_certificate(old)?;
        let names = old.subject_alternative_name()?.into_iter().flat_map(|names| &names.value.general_names);
        let addresses: Option<Vec<String>> = names.map(address_text).collect();
        let addresses = addresses.context("it has a name that is neither a DNS name nor an IP address")?;
        let key = SubjectPublicKeyInfo::from_der(old.public_key().raw)?;
        let validity = self.validity_for(life);
        Ok((self.sign(&key, &name, &addresses, usage, validity)?, validity.until))
    }

    /// Signs a certificate for `key`. Returns it in PEM format.
    fn sign(
        &self,
        key: &impl PublicKeyData,
        name: &str,
        addresses: &[String],
        usage: Usage,
        validity: Validity,
    ) -> anyhow::Result<String> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let mut params = certificate_params(name, addresses, validity)?;
        params.serial_number = Some(random_serial_number());
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match usage {
            Usage::Server => vec![ServerAuth],
            Usage::Client => vec![ClientAuth],
            Usage::Peer => vec![ServerAuth, ClientAuth],
        };
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }

    /// When this CA expires.
    pub fn expires(&self) -> SystemTime {
        self.facts.expires
    }

    /// Whether a revocation list in this CA's file lists `certificate`.
    ///
    /// # Errors
    ///
    /// Fails if the file or the certificate is damaged.
    pub fn has_revoked(&self, certificate: &CertificateDer<'_>) -> anyhow::Result<bool> {
        let (_, parsed) = parse_x509_certificate(certificate)?;
        for encoded in self.file.revocation_lists()? {
            let (_, list) = parse_x509_crl(&encoded).with_context(|| self.file.damaged_message())?;
            if list.issuer() == parsed.issuer()
                && list.iter_revoked_certificates().any(|one| one.raw_serial() == parsed.raw_serial())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether this CA has signed a certificate.
    pub fn has_signed(&self, certificate: &CertificateDer<'_>) -> bool {
        match (parse_x509_certificate(certificate), parse_x509_certificate(&self.certificate)) {
            (Ok((_, signed)), Ok((_, own))) => {
                !signed.is_ca() && signed.verify_signature(Some(own.public_key())).is_ok()
            }
            _ => false,
        }
    }

    /// Returns new content for the CA's file, in which this CA's revocation list also lists `certificate`. The file's
    /// other CAs and their lists are kept.
    ///
    /// # Errors
    ///
    /// Fails if the file or the certificate is damaged.
    pub fn file_with_revocation(&self, certificate: &CertificateDer<'_>) -> anyhow::Result<String> {
        let (_, own) = parse_x509_certificate(&self.certificate)?;
        let (_, revoked) = parse_x509_certificate(certificate)?;
        let now = date_time_ymd(1970, 1, 1) + since_epoch(SystemTime::now());
        let mut serials = vec![(revoked.raw_serial().to_vec(), now)];
        let mut text: String =
            self.file.certificates()?.iter().map(|one| encode_pem_block("CERTIFICATE", one)).collect();
        for encoded in self.file.revocation_lists()? {
            let (_, list) = parse_x509_crl(&encoded).with_context(|| self.file.damaged_message())?;
            if list.issuer() != own.subject() {
                text.push_str(&encode_pem_block("X509 CRL", &encoded));
                continue;
            }
            let others = list.iter_revoked_certificates().filter(|one| one.raw_serial() != revoked.raw_serial());
            serials.extend(others.map(|one| (one.raw_serial().to_vec(), one.revocation_date.to_datetime())));
        }
        let entry = |(serial, revocation_time): (Vec<u8>, _)| RevokedCertParams {
            serial_number: SerialNumber::from_slice(&serial),
            revocation_time,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: now - BACKDATING,
            next_update: own.validity().not_after.to_datetime(),
            // Each new list needs a higher number. The count of its entries serves, because none is ever removed.
            crl_number: (serials.len() as u64).into(),
            issuing_distribution_point: None,
            revoked_certs: serials.into_iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(text + &encode_pem_block("X509 CRL", list.signed_by(&self.issuer)?.der()))
    }
}

/// The text of a DNS name or an IP address.
fn address_text(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let short = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            short.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}

/// The certificates and the revocation lists of a file, without its keys and comments. Such texts can be joined.
///
/// # Errors
///
/// Fails if the file has no certificate, or is damaged.
pub fn public_blocks(file: &Pem) -> anyhow::Result<String> {
    let mut text: String = file.certificates()?.iter().map(|one| encode_pem_block("CERTIFICATE", one)).collect();
    text.extend(file.revocation_lists()?.iter().map(|list| encode_pem_block("X509 CRL", list)));
    Ok(text)
}

/// Encodes bytes as a block of a PEM file (RFC 7468, section 2).
pub fn encode_pem_block(label: &str, bytes: &[u8]) -> String {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    /// Bytes that give a line of 64 characters.
    const LINE_BYTES: usize = 48;
    let lines: String = bytes.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
