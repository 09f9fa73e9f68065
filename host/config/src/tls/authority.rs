//! A small CA: creates, renews and revokes certificates with ECDSA keys (P-384).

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

use super::pem::{CertificateInfo, Pem, format_date};

/// How long a CA is valid: ten years. No certificate outlasts its CA.
pub const CA_LIFETIME: Duration = Duration::from_secs(3_653 * 86_400);
/// How long before its creation a certificate is valid, for computers whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(3_600);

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
    issuer: Issuer<'static, KeyPair>,
}

fn since_epoch(time: SystemTime) -> Duration {
    Duration::from_secs(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}

fn certificate_params(name: &str, addresses: &[String], expires: SystemTime) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(addresses)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(1970, 1, 1) + since_epoch(SystemTime::now()).saturating_sub(BACKDATING);
    params.not_after = date_time_ymd(1970, 1, 1) + since_epoch(expires);
    Ok(params)
}

impl Authority {
    /// Creates a CA. Its name gets a random suffix, so that it differs from the name of a CA that later replaces it.
    ///
    /// # Errors
    ///
    /// Fails if the system has no random numbers.
    pub fn create(name: &str) -> anyhow::Result<IssuedCertificate> {
        let expires = SystemTime::now() + CA_LIFETIME;
        let mut params = certificate_params(&format!("{name} {:08x}", rand::random::<u32>()), &[], expires)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        Ok(IssuedCertificate { cert: params.self_signed(&key)?.pem(), key: key.serialize_pem(), expires })
    }

    /// Opens the CA whose certificate is the first in `file`.
    ///
    /// # Errors
    ///
    /// Fails if a file is damaged, if the key is not that of the certificate, or if the CA has expired.
    pub fn open(file: Pem, key: &Pem) -> anyhow::Result<Self> {
        let (certificate, facts) = file.first_certificate()?;
        let path = file.path.display();
        let key_path = key.path.display();
        let pair = KeyPair::try_from(&key.key()?).with_context(|| format!("the key {key_path} cannot be used"))?;
        ensure!(pair.public_key_raw() == facts.public_key, "{key_path} is not the key of the CA {path}");
        ensure!(facts.expires > SystemTime::now(), "the CA {path} expired at {}", format_date(facts.expires));
        let issuer = Issuer::from_ca_cert_der(&certificate, pair).with_context(|| file.damaged_message())?;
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
        let key = KeyPair::generate()?;
        let (cert, expires) = self.sign(&key, name, addresses, usage, life)?;
        Ok(IssuedCertificate { cert, key: key.serialize_pem(), expires })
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
        self.sign(&SubjectPublicKeyInfo::from_der(old.public_key().raw)?, &name, &addresses, usage, life)
    }

    /// Signs a certificate for `key`. Returns it in PEM format, and when it expires, which is never after this CA does.
    fn sign(
        &self,
        key: &impl PublicKeyData,
        name: &str,
        addresses: &[String],
        usage: Usage,
        life: Duration,
    ) -> anyhow::Result<(String, SystemTime)> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let expires = (SystemTime::now() + life.min(CA_LIFETIME)).min(self.facts.expires);
        let mut params = certificate_params(name, addresses, expires)?;
        // The default follows from the key, but a renewed certificate needs its own (RFC 5280, section 4.1.2.2).
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match usage {
            Usage::Server => vec![ServerAuth],
            Usage::Client => vec![ClientAuth],
            Usage::Peer => vec![ServerAuth, ClientAuth],
        };
        Ok((params.signed_by(key, &self.issuer)?.pem(), expires))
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

/// Encodes bytes as a block of a PEM file (RFC 7468, section 2).
pub fn encode_pem_block(label: &str, bytes: &[u8]) -> String {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    /// Bytes that give a line of 64 characters.
    const LINE_BYTES: usize = 48;
    let lines: String = bytes.chunks(LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
