//! A cluster's CA with its private key, and its rotation.
//!
//! A rotation creates a new CA and a *cross certificate*: the new CA's name and key, signed by the previous CA. Hosts
//! present the cross certificates after their own, so whoever trusts only an earlier CA still verifies them. The
//! previous CA's key is dropped.
//!
//! A wrong clock does no lasting harm:
//!
//! - A CA is valid from 1970, so one that was created in the future works at once. It only lasts longer.
//! - A CA that has expired still signs, and is due for rotation. Hosts and the command line keep working, because webpki
//!   ignores the validity of a trust anchor. OpenSSL and Go check it, so their users need the new CA's certificate.
//! - A new CA never expires before the previous one, and a rotation drops nothing because of the time.

use std::{
    fmt,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use x509_parser::parse_x509_certificate;

use super::{pin::CaPin, secret_toml};
use crate::tls::{
    authority::{Authority, BACKDATING, CA_LIFETIME, Validity, encode_pem_block, public_blocks},
    pem::{CertificateInfo, Pem},
};

/// Maximum number of cross certificates in a chain. webpki accepts six intermediate certificates.
pub const CROSS_CERTIFICATES_MAX: usize = 5;

/// What a CA is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthorityRole {
    /// It signs what hosts present to clients, to monitoring, and to hosts that enroll.
    Client,
    /// It signs what members present to each other.
    Peer,
}

impl AuthorityRole {
    fn ca_name(self) -> &'static str {
        match self {
            Self::Client => "Telegraft client CA",
            Self::Peer => "Telegraft peer CA",
        }
    }
}

/// A CA that a rotation has replaced. Both certificates are in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EarlierCa {
    ca: String,
    /// What this CA has signed for its successor.
    cross_certificate: String,
}

/// The stored form of a [`ManagedAuthority`], not yet checked. Certificates and the key are in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AuthorityRecord {
    pub(super) role: AuthorityRole,
    pub(super) generation: u64,
    pub(super) ca: String,
    pub(super) ca_key: String,
    /// The CAs from the time before the cluster had managed certificates, with their revocation lists.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) foreign_cas: String,
    /// The newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) earlier: Vec<EarlierCa>,
}

impl AuthorityRecord {
    fn signer(&self) -> anyhow::Result<Authority> {
        open_signer(&self.ca, &self.ca_key)
    }
}

fn open_signer(ca: &str, ca_key: &str) -> anyhow::Result<Authority> {
    Authority::open_at_any_time(Pem::from_text("`ca`", ca), &Pem::from_text("`ca_key`", ca_key))
}

/// A CA with its private key, and the CAs before it. Every value has been checked, also one that serde has read.
///
/// The serialized form has the private key, so it must be sealed or kept in a private file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "AuthorityRecord", into = "AuthorityRecord")]
pub struct ManagedAuthority {
    record: AuthorityRecord,
    facts: CertificateInfo,
    pin: CaPin,
}

impl TryFrom<AuthorityRecord> for ManagedAuthority {
    type Error = anyhow::Error;

    fn try_from(mut record: AuthorityRecord) -> anyhow::Result<Self> {
        let file = Pem::from_text("`ca`", &record.ca);
        let (certificate, facts) = file.first_certificate()?;
        check_root_ca(&certificate)?;
        let pin = CaPin::from_certificate(&certificate).with_context(|| file.damaged_message())?;
        record.signer()?;
        // These texts are published and joined, so they must have nothing but their certificates.
        record.ca = encode_pem_block("CERTIFICATE", &certificate);
        ensure!(record.earlier.len() <= CROSS_CERTIFICATES_MAX, "there are too many earlier CAs");
        for earlier in &mut record.earlier {
            earlier.ca = checked_public_blocks(&Pem::from_text("an earlier CA", &earlier.ca))?;
            earlier.cross_certificate =
                checked_public_blocks(&Pem::from_text("a cross certificate", &earlier.cross_certificate))?;
        }
        if !record.foreign_cas.is_empty() {
            record.foreign_cas = checked_public_blocks(&Pem::from_text("`foreign_cas`", &record.foreign_cas))?;
        }
        Ok(Self { record, facts, pin })
    }
}

impl From<ManagedAuthority> for AuthorityRecord {
    fn from(authority: ManagedAuthority) -> Self {
        authority.record
    }
}

/// Refuses a certificate that some verifiers would not accept as the start of a chain of cross certificates.
fn check_root_ca(certificate: &[u8]) -> anyhow::Result<()> {
    let (_, parsed) = parse_x509_certificate(certificate)?;
    ensure!(parsed.is_ca(), "`ca` is not the certificate of a CA");
    ensure!(parsed.verify_signature(None).is_ok(), "`ca` is damaged, or is not self-signed");
    let path_length = parsed.basic_constraints()?.and_then(|constraints| constraints.value.path_len_constraint);
    ensure!(path_length.is_none(), "`ca` limits the path length, so it could not be rotated");
    Ok(())
}

/// The [`public_blocks`] of a file in which every certificate can be parsed.
fn checked_public_blocks(file: &Pem) -> anyhow::Result<String> {
    let are_readable = file.certificates()?.iter().all(|certificate| CertificateInfo::parse(certificate).is_some());
    ensure!(are_readable, file.damaged_message());
    public_blocks(file)
}

impl ManagedAuthority {
    /// Creates a CA of generation 1, which lasts for ten years from `now`.
    ///
    /// # Errors
    ///
    /// Fails if the system has no random numbers.
    pub fn create(role: AuthorityRole, now: SystemTime) -> anyhow::Result<Self> {
        let validity = Validity { from: UNIX_EPOCH, until: now + CA_LIFETIME };
        let created = Authority::create_for_rotation(role.ca_name(), validity)?;
        Self::try_from(AuthorityRecord {
            role,
            generation: 1,
            ca: created.cert,
            ca_key: created.key,
            foreign_cas: String::new(),
            earlier: Vec::new(),
        })
    }

    /// Parses what [`to_toml`](Self::to_toml) has returned.
    ///
    /// # Errors
    ///
    /// Fails if the text is damaged.
    pub fn from_toml(text: &str) -> anyhow::Result<Self> {
        Self::try_from(secret_toml::parse::<AuthorityRecord>(text)?)
    }

    /// The whole authority as a text, with the private key.
    ///
    /// # Errors
    ///
    /// Fails if the generation is too large for TOML.
    pub fn to_toml(&self) -> anyhow::Result<String> {
        Ok(toml::to_string(&self.record)?)
    }

    /// What the CA is for.
    pub fn role(&self) -> AuthorityRole {
        self.record.role
    }

    /// The number of the current CA. Only a rotation raises it.
    pub fn generation(&self) -> u64 {
        self.record.generation
    }

    /// The current CA's certificate in PEM format, which is all that a client needs.
    pub fn ca(&self) -> &str {
        &self.record.ca
    }

    /// The pin of the current CA.
    pub fn pin(&self) -> CaPin {
        self.pin
    }

    /// Whether `pin` is that of the current CA, or of an earlier one.
    pub fn has_ca_with_pin(&self, pin: CaPin) -> bool {
        let cas = Pem::from_text("the CAs", &self.own_cas()).certificates().unwrap_or_default();
        cas.iter().any(|ca| CaPin::from_certificate(ca) == Some(pin))
    }

    /// When the current CA expires.
    pub fn expires(&self) -> SystemTime {
        self.facts.expires
    }

    /// Whether at most a fifth of the CA's life is left, or whether another program has dated it in the future.
    pub fn is_rotation_due(&self, now: SystemTime) -> bool {
        let lifetime = self.facts.expires.duration_since(self.facts.valid_from).unwrap_or_default().min(CA_LIFETIME);
        let remaining = self.facts.expires.duration_since(now).unwrap_or_default();
        remaining <= lifetime / 5 || self.facts.valid_from > now + BACKDATING
    }

    /// Whether [`rotate`](Self::rotate) is allowed. A peer CA with a full chain must first retire its earlier CAs,
    /// because a member that is off may know only the oldest. A client CA drops its oldest CA instead.
    pub fn can_rotate(&self) -> bool {
        self.record.role == AuthorityRole::Client || self.record.earlier.len() < CROSS_CERTIFICATES_MAX
    }

    /// Returns the authority with a new CA, and with the current one as an earlier CA.
    ///
    /// # Errors
    ///
    /// Fails unless it [can rotate](Self::can_rotate), or if the system has no random numbers.
    pub fn rotate(&self, now: SystemTime) -> anyhow::Result<Self> {
        ensure!(
            self.can_rotate(),
            "the peer CA was rotated {CROSS_CERTIFICATES_MAX} times since all members last had the same one, and another \
             rotation would lock out those that are behind: start or remove them first"
        );
        let validity = Validity { from: UNIX_EPOCH, until: (now + CA_LIFETIME).max(self.expires()) };
        let created = Authority::create_for_rotation(self.record.role.ca_name(), validity)?;
        let cross_certificate = self.signer()?.cross_sign(&open_signer(&created.cert, &created.key)?)?;
        let mut earlier = self.record.earlier.clone();
        earlier.insert(0, EarlierCa { ca: self.record.ca.clone(), cross_certificate });
        earlier.truncate(CROSS_CERTIFICATES_MAX);
        Self::try_from(AuthorityRecord {
            role: self.record.role,
            generation: self.record.generation.saturating_add(1),
            ca: created.cert,
            ca_key: created.key,
            foreign_cas: self.record.foreign_cas.clone(),
            earlier,
        })
    }

    /// Whether any CA besides the current one is trusted.
    pub fn has_earlier_cas(&self) -> bool {
        !self.record.earlier.is_empty() || self.has_foreign_cas()
    }

    /// Whether CAs were [adopted](Self::with_foreign_cas) and are not retired yet.
    pub fn has_foreign_cas(&self) -> bool {
        !self.record.foreign_cas.is_empty()
    }

    /// Returns the authority with only its current CA. This retires the earlier and the foreign ones.
    #[must_use]
    pub fn without_earlier_cas(&self) -> Self {
        let mut authority = self.clone();
        authority.record.earlier.clear();
        authority.record.foreign_cas.clear();
        authority
    }

    /// Returns the authority with the CAs and revocation lists of `file` as its foreign CAs, in place of any others.
    /// They get no cross certificate, so a host that trusts only them does not accept managed certificates.
    ///
    /// # Errors
    ///
    /// Fails if the file has no certificate, or is damaged.
    pub fn with_foreign_cas(&self, file: &Pem) -> anyhow::Result<Self> {
        let mut authority = self.clone();
        authority.record.foreign_cas = checked_public_blocks(file)?;
        Ok(authority)
    }

    /// All CAs in PEM format: the current one, the earlier ones, and the foreign ones with their revocation lists.
    pub fn trusted_cas(&self) -> String {
        self.own_cas() + &self.record.foreign_cas
    }

    /// The current and the earlier CAs in PEM format.
    pub(super) fn own_cas(&self) -> String {
        let mut text = self.record.ca.clone();
        text.extend(self.record.earlier.iter().map(|earlier| earlier.ca.as_str()));
        text
    }

    /// What a host presents after its own certificate, in PEM format. The chain ends before the first cross certificate
    /// that has expired.
    pub(super) fn cross_certificates(&self, now: SystemTime) -> String {
        let is_valid = |certificate: &&str| {
            let parsed = Pem::from_text("a cross certificate", certificate).first_certificate();
            parsed.is_ok_and(|(_, facts)| facts.expires > now)
        };
        self.record.earlier.iter().map(|earlier| earlier.cross_certificate.as_str()).take_while(is_valid).collect()
    }

    pub(super) fn signer(&self) -> anyhow::Result<Authority> {
        self.record.signer()
    }

    pub(super) fn record(&self) -> &AuthorityRecord {
        &self.record
    }
}

impl fmt::Debug for ManagedAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagedAuthority")
            .field("role", &self.record.role)
            .field("generation", &self.record.generation)
            .field("pin", &format_args!("{}", self.pin))
            .finish_non_exhaustive()
    }
}
