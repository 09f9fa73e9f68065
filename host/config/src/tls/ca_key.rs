//! Signs certificates with a key that rustls has loaded. rcgen itself reads only PKCS #8, but Helm writes RSA keys in
//! PKCS #1, and OpenSSL writes ECDSA keys in SEC 1.

use anyhow::Context as _;
use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::{SignatureScheme, pki_types::PrivateKeyDer, sign::Signer};
use x509_parser::{prelude::FromDer as _, x509::SubjectPublicKeyInfo};

use super::credentials::provider;

/// The private key of a CA.
pub(super) struct CaKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
}

impl CaKey {
    pub(super) fn load(encoded: PrivateKeyDer<'static>) -> anyhow::Result<Self> {
        // TLS and X.509 encode the signatures of these schemes in the same way.
        let algorithms = [
            (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
            (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
        ];
        let key = provider().key_provider.load_private_key(encoded)?;
        let (signer, algorithm) = algorithms
            .into_iter()
            .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)))
            .context("its algorithm cannot sign certificates")?;
        let encoded_public_key = key.public_key().context("it has no public key")?;
        let (_, key_info) = SubjectPublicKeyInfo::from_der(&encoded_public_key)?;
        let public_key = key_info.subject_public_key.data.to_vec();
        Ok(Self { signer, algorithm, public_key })
    }
}

impl PublicKeyData for CaKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for CaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RemoteKeyError)
    }
}
