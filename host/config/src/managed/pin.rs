//! The hash by which a new host recognizes the CA of its cluster.

use std::fmt;

use rustls::{pki_types::CertificateDer, server::ParsedCertificate};
use telegraft_ports::Digest;

/// The SHA-256 of a CA's public key, in the form of RFC 7469, section 2.4. It is no secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaPin(pub Digest);

impl CaPin {
    /// The pin of a certificate's key. `None` if the certificate is malformed.
    pub(super) fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        // This is the verifier's parser, so the key that is pinned is the key that verifies.
        let parsed = ParsedCertificate::try_from(certificate).ok()?;
        Some(Self(Digest::of(&parsed.subject_public_key_info())))
    }
}

impl fmt::Display for CaPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.0)
    }
}
