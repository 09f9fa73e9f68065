//! Files in PEM format (RFC 7468) with certificates, private keys and revocation lists, and what a certificate says.

use std::{
    io::Read as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, anyhow, ensure};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject as _};
use telegraft_ports::input;
use x509_parser::{extensions::GeneralName, time::ASN1Time};

/// Maximum size of a file, in bytes: several times a system's list of public CAs.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Maximum length of a common name, in bytes. RFC 5280 allows 64 characters.
const NAME_BYTES_MAX: usize = 256;

/// The content of a file. It has no `Debug`, because it may have a private key.
#[derive(Clone, PartialEq, Eq)]
pub struct Pem {
    /// Where the content was read.
    pub path: PathBuf,
    bytes: Vec<u8>,
}

impl Pem {
    /// Reads a file.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be read or is too large.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let mut bytes = Vec::new();
        let read = input::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
        let length = read.with_context(|| format!("{} cannot be read", path.display()))?;
        ensure!(length as u64 <= FILE_BYTES_MAX, "{} has more than {} MiB", path.display(), FILE_BYTES_MAX >> 20);
        // Comments between the blocks may be in any encoding.
        Ok(Self { path: path.to_owned(), bytes: input::decode(&bytes).map_or(bytes, String::into_bytes) })
    }

    /// Content that is in no file. Messages call it `name`.
    pub fn from_text(name: &str, text: &str) -> Self {
        Self { path: name.into(), bytes: text.into() }
    }

    /// The file's bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The content with each block's first line at the start of a line, because the parser silently skips any other
    /// block. Such blocks come from joining files that lack their last line break, and from pasting indented text from
    /// YAML.
    fn normalized_bytes(&self) -> Vec<u8> {
        let text = String::from_utf8_lossy(&self.bytes).replace("----------BEGIN ", "-----\n-----BEGIN ");
        text.lines().map(str::trim).collect::<Vec<_>>().join("\n").into_bytes()
    }

    /// The first certificate, with what it says.
    ///
    /// # Errors
    ///
    /// Fails if there is none, or if the file is damaged.
    pub fn first_certificate(&self) -> anyhow::Result<(CertificateDer<'static>, CertificateInfo)> {
        let first = self.certificates()?.into_iter().next().context("there is no certificate")?;
        let facts = CertificateInfo::parse(&first).with_context(|| self.damaged_message())?;
        Ok((first, facts))
    }

    /// All certificates, at least one.
    ///
    /// # Errors
    ///
    /// Fails if there is none, or if the file is damaged.
    pub fn certificates(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.normalized_bytes()).collect();
        // The parser's errors quote the file, which may also have a key.
        let all = all.map_err(|_| anyhow!(self.damaged_message()))?;
        ensure!(!all.is_empty(), "{} has no certificate in PEM format", self.path.display());
        Ok(all)
    }

    /// All revocation lists.
    ///
    /// # Errors
    ///
    /// Fails if the file is damaged.
    pub fn revocation_lists(&self) -> anyhow::Result<Vec<CertificateRevocationListDer<'static>>> {
        let all: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&self.normalized_bytes()).collect();
        all.map_err(|_| anyhow!(self.damaged_message()))
    }

    /// The first private key.
    ///
    /// # Errors
    ///
    /// Fails if there is none that is not encrypted.
    pub fn key(&self) -> anyhow::Result<PrivateKeyDer<'static>> {
        PrivateKeyDer::from_pem_slice(&self.normalized_bytes())
            .map_err(|_| anyhow!("{} has no private key in PEM format without a password", self.path.display()))
    }

    /// The message about a file that cannot be parsed.
    pub fn damaged_message(&self) -> String {
        format!("{} is damaged or incomplete", self.path.display())
    }
}

/// What a certificate says. It proves nothing unless the certificate was verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The subject's common name. `None` unless there is exactly one, of printable text.
    pub name: Option<Arc<str>>,
    /// The subject's DNS names, in lowercase.
    pub domains: Vec<String>,
    /// When the certificate becomes valid.
    pub valid_from: SystemTime,
    /// When the certificate expires.
    pub expires: SystemTime,
    /// The subject's public key.
    pub public_key: Vec<u8>,
    /// Whether a server may present it (RFC 5280, section 4.2.1.12).
    may_serve: bool,
}

impl CertificateInfo {
    /// Parses a certificate. Returns `None` if it is malformed.
    pub fn parse(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let mut names = parsed.subject().iter_common_name();
        let name = match (names.next(), names.next()) {
            (Some(only), None) => only.as_str().ok(),
            _ => None,
        };
        let is_usable = |name: &&str| (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
        let time = |time: ASN1Time| UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0));
        let others = parsed.subject_alternative_name().ok().flatten();
        let domains = others.iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let domains = domains.collect();
        Some(Self {
            domains,
            name: name.filter(is_usable).map(Arc::from),
            valid_from: time(parsed.validity().not_before),
            expires: time(parsed.validity().not_after),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
            may_serve: parsed.extended_key_usage().ok()?.is_none_or(|usage| usage.value.server_auth),
        })
    }

    /// Whether the certificate has exactly this DNS name.
    pub fn has_domain(&self, domain: &str) -> bool {
        self.domains.iter().any(|own| own == domain)
    }

    /// Whether the certificate has this DNS name, or a wildcard for the name's first label.
    pub fn covers(&self, domain: &str) -> bool {
        self.has_domain(domain)
            || domain.split_once('.').is_some_and(|(_, parent)| self.has_domain(&format!("*.{parent}")))
    }

    /// The name under which a host with this certificate is known to the others.
    ///
    /// # Errors
    ///
    /// Says why this is not a host's certificate. A client's certificate never passes, whichever CA has signed it.
    pub fn host_name(&self) -> Result<Arc<str>, HostCertificateError> {
        if !self.may_serve {
            return Err(HostCertificateError::OnlyForClients);
        }
        self.name.clone().ok_or(HostCertificateError::Nameless)
    }
}

/// Why a certificate cannot be that of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostCertificateError {
    /// It has no common name.
    #[error("a host's certificate must have one common name (CN) in its subject")]
    Nameless,
    /// Its usage is limited to clients.
    #[error("a host's certificate must allow the usages serverAuth and clientAuth")]
    OnlyForClients,
}

/// Formats a time for people, in UTC.
pub fn format_date(time: SystemTime) -> String {
    /// The end of the year 9999. Later times have no such form.
    const SECONDS_MAX: u64 = 253_402_300_799;
    let time = time.clamp(UNIX_EPOCH, UNIX_EPOCH + Duration::from_secs(SECONDS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}
