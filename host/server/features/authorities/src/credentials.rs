//! This host's credentials: those that it signs with, those that its folder has, and the certificates on its ports.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use parking_lot::Mutex;
use telegraft_config::{
    managed::{CredentialsFolder, HostCertificates, HostCredentials, SecretKeys},
    settings::Settings,
    tls::pem::format_date,
};
use telegraft_proto::internal::HostState as Standing;
use telegraft_server_cluster::membership::joining::own_address;
use telegraft_server_member::host::{live_settings::LiveSettings, state::HostState};
use telegraft_server_transport::connections::Ports;

/// The credentials of a host with managed certificates.
pub(crate) struct OwnCredentials {
    pub(crate) folder: CredentialsFolder,
    pub(crate) live: Arc<LiveSettings>,
    pub(crate) ports: Arc<Ports>,
    /// Unset until the host runs as a member.
    host: OnceLock<Arc<HostState>>,
    /// `None` until the host has credentials. Its ports then have provisional certificates.
    signer: Mutex<Option<Signer>>,
    /// What the folder has, as far as this host uses or has used it.
    stored: Mutex<Option<Arc<HostCredentials>>>,
    /// Held while certificates are signed, so that a renewal does not bring back earlier credentials.
    signing_lock: Mutex<()>,
    /// Held while the folder is written. A disk that hangs must not hold up a renewal.
    writing_lock: Mutex<()>,
    renewals: AtomicU64,
}

/// Credentials, and the certificates that were last signed with them.
#[derive(Clone)]
struct Signer {
    credentials: Arc<HostCredentials>,
    certificates: Arc<HostCertificates>,
}

impl OwnCredentials {
    /// Begins without credentials.
    pub(crate) fn new(live: Arc<LiveSettings>, ports: Arc<Ports>) -> Arc<Self> {
        Arc::new(Self {
            folder: live.current().credentials_folder(),
            live,
            ports,
            host: OnceLock::new(),
            signer: Mutex::default(),
            stored: Mutex::default(),
            signing_lock: Mutex::default(),
            writing_lock: Mutex::default(),
            renewals: AtomicU64::new(0),
        })
    }

    /// From now on, [`Self::is_removed`] follows this member.
    pub(crate) fn start_as_member(&self, host: &Arc<HostState>) {
        self.host.get_or_init(|| host.clone());
    }

    /// Whether this host knows that it was removed from its cluster.
    pub(crate) fn is_removed(&self) -> bool {
        let Some(host) = self.host.get() else { return false };
        let standing = host.directory.current().hosts.get(&host.id()).map(|record| record.state());
        standing == Some(Standing::Removed) || host.removal_message().is_some()
    }

    /// The credentials with which the host signs.
    pub(crate) fn current(&self) -> Option<Arc<HostCredentials>> {
        self.signer.lock().as_ref().map(|signer| signer.credentials.clone())
    }

    /// The credentials with which the host would start again.
    pub(crate) fn stored(&self) -> Option<Arc<HostCredentials>> {
        self.stored.lock().clone()
    }

    /// The name in the peer port's certificate, if that comes from a file.
    pub(crate) fn name_from_file(&self) -> Option<String> {
        let tls = self.ports.peer.tls()?;
        if tls.presents_managed_certificate() { None } else { tls.current().own.name.as_deref().map(str::to_owned) }
    }

    /// How often the host has renewed its certificates since its start.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.load(Relaxed)
    }

    /// Signs with other credentials from now on, without storing them. Blocks.
    pub(crate) fn switch_to(&self, credentials: HostCredentials) -> anyhow::Result<()> {
        let _signing = self.signing_lock.lock();
        if self.current().as_deref() == Some(&credentials) {
            return Ok(());
        }
        self.sign(Arc::new(credentials))
    }

    /// Signs with the credentials that were read from the folder. Blocks.
    pub(crate) fn resume(&self, credentials: HostCredentials) -> anyhow::Result<()> {
        self.switch_to(credentials)?;
        *self.stored.lock() = self.current();
        Ok(())
    }

    /// Writes new credentials and their keys of secrets to the folder, and signs with them. Blocks.
    pub(crate) fn install(&self, credentials: HostCredentials, keys: &SecretKeys) -> anyhow::Result<()> {
        let _writing = self.writing_lock.lock();
        self.folder.write(&credentials, keys)?;
        self.resume(credentials)
    }

    /// Writes the credentials with which the host signs to the folder. Blocks.
    pub(crate) fn store_current(&self) -> anyhow::Result<()> {
        let _writing = self.writing_lock.lock();
        let Some(credentials) = self.current() else { return Ok(()) };
        self.folder.update(&credentials)?;
        *self.stored.lock() = Some(credentials);
        Ok(())
    }

    /// The time until the certificates must be renewed. Zero if they no longer fit the settings.
    pub(crate) fn time_until_renewal(&self) -> Duration {
        let Some(Signer { credentials, certificates }) = self.signer.lock().clone() else { return Duration::MAX };
        let settings = self.live.current();
        if certificates.were_issued_for(&credentials, &server_names(&settings), settings.tls.certificate_lifetime) {
            certificates.time_until_renewal(SystemTime::now())
        } else {
            Duration::ZERO
        }
    }

    /// Signs new certificates with the same credentials. Blocks.
    pub(crate) fn renew(&self) -> anyhow::Result<()> {
        let _signing = self.signing_lock.lock();
        let Some(credentials) = self.current() else { return Ok(()) };
        self.sign(credentials)?;
        self.renewals.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Gives the ports new certificates. The caller holds `signing_lock`.
    fn sign(&self, credentials: Arc<HostCredentials>) -> anyhow::Result<()> {
        let settings = self.live.current();
        let presented = self.ports.peer.tls().and_then(|tls| tls.managed());
        let presented = presented.context("this host was started without managed certificates")?;
        let lifetime = settings.tls.certificate_lifetime;
        let certificates =
            Arc::new(presented.renew(&credentials, &server_names(&settings), lifetime, SystemTime::now())?);
        self.ports.replace_managed_certificates(&certificates)?;
        tracing::info!(expires = format_date(certificates.expires()), "this host has signed new certificates");
        *self.signer.lock() = Some(Signer { credentials, certificates });
        Ok(())
    }
}

/// The DNS names and IP addresses under which clients and monitoring reach this host.
fn server_names(settings: &Settings) -> Vec<String> {
    let advertised = own_address(settings, settings.host_id).map(|address| address.client).unwrap_or_default();
    let mut names = Vec::from_iter(advertised.rsplit_once(':').map(|(name, _)| name.to_owned()));
    let listen_ips = [settings.client_listen.ip(), settings.http_listen.ip()];
    names.extend(listen_ips.iter().filter(|ip| !ip.is_unspecified()).map(ToString::to_string));
    names.extend(settings.tls.names.iter().cloned());
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_certificate_has_the_advertised_name_the_specific_addresses_and_the_further_names() {
        let mut settings = Settings {
            client_listen: "0.0.0.0:7400".parse().unwrap(),
            http_listen: "10.0.0.1:7402".parse().unwrap(),
            client_address: "db1.example:7400".to_owned(),
            ..Settings::default()
        };
        settings.tls.names = vec!["db.example".to_owned()];
        assert_eq!(server_names(&settings), ["db1.example", "10.0.0.1", "db.example"]);
    }
}
