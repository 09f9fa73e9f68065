//! What a port's credentials are made from: the files that the settings name, and the host's managed certificates. Owns
//! which of them wins.

use std::{path::Path, sync::Arc};

use anyhow::Context as _;
use telegraft_config::{
    managed::{ChainAndKey, HostCertificates},
    settings::{PortTlsSettings, PublicCertificateSettings},
    tls::{
        authority::public_blocks,
        credentials::{Audience, PortFiles},
        pem::Pem,
    },
};

/// The content of the files that the settings name for a port.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct OwnFiles {
    presented: Option<ChainAndKey>,
    ca: Option<Pem>,
    public: Vec<(Pem, Pem)>,
}

impl OwnFiles {
    pub(crate) fn read(settings: &PortTlsSettings, public: &PublicCertificateSettings) -> anyhow::Result<Self> {
        let ca = settings.ca().map(Pem::read).transpose()?;
        let pair =
            |(cert, key): (&String, &String)| anyhow::Ok((Pem::read(Path::new(cert))?, Pem::read(Path::new(key))?));
        let public = public.certs.iter().zip(&public.keys).map(pair).collect::<anyhow::Result<_>>()?;
        let presented = if settings.has_certificate_file() {
            Some(ChainAndKey { chain: Pem::read(&settings.cert)?, key: Pem::read(&settings.key)? })
        } else {
            None
        };
        Ok(Self { presented, ca, public })
    }
}

/// The sources of one port.
pub(crate) struct PortSources {
    pub(crate) files: OwnFiles,
    /// `None` unless the host has managed certificates.
    pub(crate) managed: Option<Arc<HostCertificates>>,
}

impl PortSources {
    /// What the port presents, and whom it trusts. A certificate from a file wins over the managed one. The peer port
    /// trusts the CAs of both sources, and the other ports trust only those of their file.
    pub(crate) fn combine(&self, audience: Audience) -> anyhow::Result<PortFiles> {
        let is_peer_port = audience == Audience::Peers;
        let managed = self.managed.as_deref();
        let managed_chain = managed.map(|managed| if is_peer_port { &managed.peer } else { &managed.server });
        let presented = self.files.presented.as_ref().or(managed_chain).context("the port has no certificate")?;
        let managed_cas = if is_peer_port { managed.map(|managed| &managed.peer_cas) } else { None };
        let ca = match (self.files.ca.as_ref(), managed_cas) {
            (Some(file), Some(managed_cas)) => Some(join_cas(file, managed_cas)?),
            (file, managed_cas) => file.or(managed_cas).cloned(),
        };
        let public = self.files.public.clone();
        Ok(PortFiles { cert: presented.chain.clone(), key: presented.key.clone(), ca, public })
    }

    /// Number of the CAs that come from the port's file. They precede the managed ones.
    pub(crate) fn file_ca_count(&self) -> usize {
        self.files.ca.as_ref().and_then(|file| file.certificates().ok()).map_or(0, |all| all.len())
    }
}

/// The file comes first: a verifier uses only the first revocation list of a CA, and the cluster's copy may be older.
fn join_cas(file: &Pem, managed_cas: &Pem) -> anyhow::Result<Pem> {
    let text = public_blocks(file)? + &public_blocks(managed_cas)?;
    Ok(Pem::from_text(&file.path.to_string_lossy(), &text))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use telegraft_config::tls::credentials::Credentials;

    use super::*;

    #[test]
    fn files_win_for_presenting_and_only_the_peer_port_trusts_both() {
        let managed = Arc::new(HostCertificates::provisional(SystemTime::now()).unwrap());
        let other = HostCertificates::provisional(SystemTime::now()).unwrap();
        let ca = Some(other.peer_cas.clone());
        let files = OwnFiles { presented: Some(other.peer.clone()), ca: ca.clone(), public: Vec::new() };
        let sources = PortSources { files, managed: Some(managed.clone()) };
        let peer_port = Credentials::new(sources.combine(Audience::Peers).unwrap(), Audience::Peers).unwrap();
        assert!(peer_port.files.cert == other.peer.chain);
        for caller in [&managed.peer, &other.peer] {
            peer_port.verify(&caller.chain.certificates().unwrap(), SystemTime::now()).unwrap();
        }

        let files = OwnFiles { ca: ca.clone(), ..OwnFiles::default() };
        let http_port = PortSources { files, managed: Some(managed.clone()) }.combine(Audience::Monitoring).unwrap();
        assert!(http_port.cert == managed.server.chain && http_port.ca == ca);

        let files = OwnFiles { ca: Some(Pem::from_text("empty", "")), ..OwnFiles::default() };
        let with_empty_file = PortSources { files, managed: Some(managed) };
        assert!(with_empty_file.combine(Audience::Peers).is_err(), "the managed CAs must not hide a broken file");
    }
}
