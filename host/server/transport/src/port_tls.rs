//! The TLS of one port: its current certificates, their replacement when the files or the managed certificates
//! change, and their conditions.

use std::{
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, ensure};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use telegraft_conditions::{
    Condition, Kind, Subject,
    kinds::security::{PLAINTEXT_ACCEPTED, TLS_EXPIRED, TLS_EXPIRY_IMMINENT, TLS_RENEWAL_DUE},
};
use telegraft_config::{
    managed::HostCertificates,
    settings::{Plaintext, PortTlsSettings, PublicCertificateSettings, TlsSettings, format_roughly},
    tls::{
        credentials::{Audience, Credentials},
        pem::{CertificateInfo, format_date},
    },
};
use telegraft_ports::chain;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::{
    names::AcmeDomains,
    peer_chains::PeerChains,
    port_sources::{OwnFiles, PortSources},
};

/// How long the files must have been the same before they are used.
pub(crate) const FILES_SETTLING_TIME: Duration = Duration::from_millis(500);

/// Interval at which the log repeats that a certificate expires.
const WARNING_INTERVAL: Duration = Duration::from_secs(86_400);

/// Maximum time before its expiry from which a certificate fails `telegraft status`.
const IMMINENT_MAX: Duration = Duration::from_hours(7 * 24);

/// Maximum number of threads for handshakes.
const THREADS_MAX: usize = 4;

/// The TLS of one port.
pub struct PortTls {
    /// The port's name in metrics.
    pub port: &'static str,
    /// Whom the port serves.
    pub audience: Audience,
    /// The port's files, and what it does about plaintext.
    pub settings: PortTlsSettings,
    /// The certificates that the cluster has ordered. Only the client port has these, and `public` ones.
    pub names: AcmeDomains,
    public: PublicCertificateSettings,
    failed_handshakes: AtomicU64,
    plaintext_connections: AtomicU64,
    /// The threads on which handshakes run.
    pub threads: Handle,
    expiry_alarm: Duration,
    current: ArcSwap<Credentials>,
    /// What `current` was made from.
    sources: ArcSwap<PortSources>,
    /// Held while `current` and `sources` are replaced, so that a reload and a renewal do not undo each other.
    replacement_lock: Mutex<()>,
    reloads: AtomicU64,
    trust_changes: AtomicU64,
    /// Only a peer port with managed certificates records any.
    pub(crate) peer_chains: PeerChains,
    /// The result of the last reading of the files, and since when each reading has had that result.
    last_read: Mutex<Option<(Result<OwnFiles, String>, Instant)>>,
    is_broken: AtomicBool,
    /// What the log has last said about expiry, and when.
    last_expiry_warning: Mutex<Option<(Vec<Expiry>, Instant)>>,
}

/// How a reading of a port's files has ended, if it has not failed.
pub(crate) enum Reload {
    /// The port uses the files as they are.
    Done,
    /// The files have only just changed, and are not used yet.
    Unsettled,
}

/// When a certificate expires, and whether it has expired already.
type Expiry = (SystemTime, bool);

/// The TLS of the client port, the peer port and the HTTP port.
pub type AllPorts = [Option<Arc<PortTls>>; 3];

/// Loads the files of the ports that have TLS. With `managed` certificates, all ports have it.
///
/// # Errors
///
/// Fails if a file cannot be used. The message names it.
pub(crate) fn load_all(settings: &TlsSettings, managed: Option<&Arc<HostCertificates>>) -> anyhow::Result<AllPorts> {
    let load = |port, audience, of_port: PortTlsSettings| {
        let has_tls = of_port.has_certificate_file() || managed.is_some();
        let loaded = has_tls.then(|| PortTls::load(port, audience, of_port, settings, managed.cloned()));
        loaded.transpose().with_context(|| format!("the {port} port cannot use TLS"))
    };
    let [client, peer, http] = settings.ports();
    let clients = Audience::Clients { need_certificates: settings.require_client_cert };
    let all = [
        load("client", clients, client)?,
        load("peer", Audience::Peers, peer)?,
        load("http", Audience::Monitoring, http)?,
    ];
    for tls in all.iter().flatten() {
        tls.check_separate_authorities(&tls.current(), &all)?;
        if tls.presents_managed_certificate() {
            tracing::info!(port = tls.port, "this port uses TLS, with a managed certificate");
        } else {
            tracing::info!(port = tls.port, expires = format_date(tls.current().own.expires), "this port uses TLS");
        }
        tls.warn_of_expiry();
        tls.plaintext_warning().iter().for_each(|alarm| tracing::warn!("{alarm}"));
    }
    Ok(all)
}

/// The threads for the handshakes of all ports: one for every four cores. Any stranger can make a host compute a
/// handshake, and on the I/O threads a burst of them would delay Raft's heartbeats.
fn handshake_threads() -> anyhow::Result<Handle> {
    static THREADS: OnceLock<std::io::Result<Runtime>> = OnceLock::new();
    let count = (std::thread::available_parallelism().map_or(1, usize::from) / 4).clamp(1, THREADS_MAX);
    let start = || Builder::new_multi_thread().worker_threads(count).thread_name("tg-tls").enable_time().build();
    Ok(THREADS.get_or_init(start).as_ref().context("cannot start the threads for handshakes")?.handle().clone())
}

/// The certificates that a port presents, with their paths, except those that the cluster orders by ACME.
fn presented_certificates(credentials: &Credentials) -> impl Iterator<Item = (&Path, &CertificateInfo)> {
    let public = credentials.files.public.iter().zip(&credentials.public);
    let public = public.map(|((cert, _), public)| (cert.path.as_path(), &public.facts));
    [(credentials.files.cert.path.as_path(), &credentials.own)].into_iter().chain(public)
}

impl PortTls {
    /// Reads the files of a port, and creates its TLS. `all` are the TLS settings of the whole host.
    fn load(
        port: &'static str,
        audience: Audience,
        settings: PortTlsSettings,
        all: &TlsSettings,
        managed: Option<Arc<HostCertificates>>,
    ) -> anyhow::Result<Arc<Self>> {
        let (public, names) = match audience {
            Audience::Clients { .. } => (all.public.clone(), AcmeDomains::new(&all.acme.domains)),
            Audience::Peers | Audience::Monitoring => (PublicCertificateSettings::default(), AcmeDomains::new(&[])),
        };
        let sources = PortSources { files: OwnFiles::read(&settings, &public)?, managed };
        Ok(Arc::new(Self {
            current: ArcSwap::from_pointee(Credentials::new(sources.combine(audience)?, audience)?),
            sources: ArcSwap::from_pointee(sources),
            replacement_lock: Mutex::default(),
            trust_changes: AtomicU64::new(0),
            peer_chains: PeerChains::default(),
            port,
            audience,
            settings,
            names,
            public,
            failed_handshakes: AtomicU64::new(0),
            plaintext_connections: AtomicU64::new(0),
            threads: handshake_threads()?,
            expiry_alarm: all.expiry_alarm,
            reloads: AtomicU64::new(0),
            last_read: Mutex::default(),
            is_broken: AtomicBool::new(false),
            last_expiry_warning: Mutex::default(),
        }))
    }

    /// What the port presents now, and whom it trusts.
    pub fn current(&self) -> Arc<Credentials> {
        self.current.load_full()
    }

    /// When the first of the certificates expires that the port presents, except those from ACME.
    pub fn expires(&self) -> Option<SystemTime> {
        presented_certificates(&self.current()).map(|(_, facts)| facts.expires).min()
    }

    /// Number of reloads since the start. A later call of [`current`](Self::current) includes at least these reloads.
    pub fn reloads(&self) -> u64 {
        self.reloads.load(Acquire)
    }

    /// How often the port's CAs or revocation lists have changed. A later call of [`current`](Self::current) includes
    /// at least these changes.
    pub(crate) fn trust_changes(&self) -> u64 {
        self.trust_changes.load(Acquire)
    }

    /// The host's managed certificates, if it has any. The port may present a file instead.
    pub fn managed(&self) -> Option<Arc<HostCertificates>> {
        self.sources.load().managed.clone()
    }

    /// Whether the port presents a managed certificate, and not one from a file.
    pub fn presents_managed_certificate(&self) -> bool {
        !self.settings.has_certificate_file()
    }

    /// Counts a connection that ended or was refused in its handshake.
    pub(super) fn count_failed_handshake(&self) {
        self.failed_handshakes.fetch_add(1, Relaxed);
    }

    /// Number of connections that ended or were refused in their handshakes.
    pub fn failed_handshakes(&self) -> u64 {
        self.failed_handshakes.load(Relaxed)
    }

    /// Whether a connection without TLS is accepted. Counts it if so.
    pub(super) fn accept_plaintext(&self) -> bool {
        let is_accepted = self.settings.plaintext != Plaintext::Refuse;
        self.plaintext_connections.fetch_add(is_accepted.into(), Relaxed);
        is_accepted
    }

    /// Number of connections without TLS that were accepted.
    pub fn plaintext_connections(&self) -> u64 {
        self.plaintext_connections.load(Relaxed)
    }

    /// Whether the files have changed and cannot be used.
    pub fn is_broken(&self) -> bool {
        self.is_broken.load(Relaxed)
    }

    /// Reloads the files if they have changed, and have stayed the same for a moment: they are not written all at once.
    pub(crate) fn reload_if_settled(&self, all: &AllPorts) -> anyhow::Result<Reload> {
        let files = OwnFiles::read(&self.settings, &self.public).map_err(|error| chain(&*error));
        let mut last_read = self.last_read.lock();
        last_read.take_if(|(before, _)| *before != files);
        let (_, unchanged_since) = last_read.get_or_insert_with(|| (files.clone(), Instant::now()));
        if unchanged_since.elapsed() < FILES_SETTLING_TIME {
            return Ok(Reload::Unsettled);
        }
        let reloaded = files.map_err(anyhow::Error::msg).and_then(|files| self.reload(files, all));
        self.is_broken.store(reloaded.is_err(), Relaxed);
        reloaded.map(|()| Reload::Done).with_context(|| {
            format!("the {} port keeps its old certificates, because its files cannot be used now", self.port)
        })
    }

    /// Replaces the port's credentials by those in `files`, unless they are unchanged. Fails, and keeps the old ones,
    /// if a new certificate is not valid now, if the peer certificate has another name, or if hosts and clients would
    /// share a CA.
    fn reload(&self, files: OwnFiles, all: &AllPorts) -> anyhow::Result<()> {
        let _replacing = self.replacement_lock.lock();
        if files == self.sources.load().files {
            return Ok(());
        }
        let old = self.current();
        let sources = PortSources { files, managed: self.managed() };
        let new = Credentials::new(sources.combine(self.audience)?, self.audience)?;
        let cert = self.settings.cert.display();
        let now = SystemTime::now();
        // Only changed certificates are checked. A change of the CAs alone must take effect even if the port's own
        // certificate has expired.
        for ((path, facts), _) in
            presented_certificates(&new).zip(presented_certificates(&old)).filter(|(new, old)| new != old)
        {
            ensure!(
                facts.valid_from <= now,
                "{} is not valid before {}",
                path.display(),
                format_date(facts.valid_from)
            );
            ensure!(facts.expires > now, "{} expired at {}", path.display(), format_date(facts.expires));
        }
        let name = new.own.name.as_deref().unwrap_or_default();
        let previous_name = old.own.name.as_deref().unwrap_or_default();
        ensure!(
            self.audience != Audience::Peers || name == previous_name,
            "{cert} has the name `{name}`, but the other hosts know this one as `{previous_name}`"
        );
        self.check_separate_authorities(&new, all)?;
        let expires = format_date(new.own.expires);
        self.store(new, sources);
        self.reloads.fetch_add(1, Release);
        tracing::info!(port = self.port, expires, "the TLS files were reloaded");
        Ok(())
    }

    /// Replaces the port's managed certificates, and keeps the files that it has last accepted.
    pub(crate) fn replace_managed(&self, certificates: &Arc<HostCertificates>, all: &AllPorts) -> anyhow::Result<()> {
        let _replacing = self.replacement_lock.lock();
        ensure!(self.managed().is_some(), "this host was started without managed certificates");
        let sources = PortSources { files: self.sources.load().files.clone(), managed: Some(certificates.clone()) };
        let failure = || format!("the {} port keeps its old certificates", self.port);
        let files = sources.combine(self.audience).with_context(failure)?;
        let new = Credentials::new(files, self.audience).with_context(failure)?;
        self.check_separate_authorities(&new, all).with_context(failure)?;
        self.store(new, sources);
        Ok(())
    }

    /// Makes new connections use `new`. The caller holds `replacement_lock`.
    fn store(&self, new: Credentials, sources: PortSources) {
        let has_other_cas = new.files.ca != self.current().files.ca;
        self.current.store(Arc::new(new));
        self.sources.store(Arc::new(sources));
        if has_other_cas {
            self.trust_changes.fetch_add(1, Release);
        }
    }

    /// Refuses a CA that is trusted both for hosts and for others.
    fn check_separate_authorities(&self, new: &Credentials, all: &AllPorts) -> anyhow::Result<()> {
        let is_peer = |tls: &Self| tls.audience == Audience::Peers;
        let ca_source = |credentials: &Credentials| {
            credentials.files.ca.as_ref().map(|ca| ca.path.display().to_string()).unwrap_or_default()
        };
        for other in all.iter().flatten().filter(|other| is_peer(other) != is_peer(self)) {
            let theirs = other.current();
            let is_shared =
                |ours: &CertificateInfo| theirs.authorities.iter().any(|ca| ca.public_key == ours.public_key);
            ensure!(
                !new.authorities.iter().any(is_shared),
                "{} and {} have the same CA, so a client could join the cluster: give the hosts a CA of their own",
                ca_source(new),
                ca_source(&theirs)
            );
        }
        Ok(())
    }

    /// What an operator should know about this port. Files that cannot be used are a failure of their controller.
    pub fn conditions(&self) -> Vec<Condition> {
        let subject = self.setting("plaintext");
        let plaintext = self.plaintext_warning().map(|message| Condition::new(&PLAINTEXT_ACCEPTED, subject, message));
        self.expiry_warnings().into_iter().chain(plaintext).collect()
    }

    /// One of this port's configuration keys, as the subject of a condition.
    fn setting(&self, name: &str) -> Subject {
        Subject::Setting(format!("tls.{}.{name}", self.port))
    }

    /// Logs the certificates that expire soon or have expired: when that begins, and then once a day.
    pub(crate) fn warn_of_expiry(&self) {
        let current = self.current();
        let now = SystemTime::now();
        let all = presented_certificates(&current).map(|(_, facts)| facts).chain(&current.authorities);
        let due = all.filter(|facts| self.describe_expiry(facts).is_some());
        let due: Vec<Expiry> = due.map(|facts| (facts.expires, facts.expires <= now)).collect();
        let mut warned = self.last_expiry_warning.lock();
        if warned.as_ref().is_none_or(|(before, at)| *before != due || at.elapsed() >= WARNING_INTERVAL) {
            *warned = Some((due, Instant::now()));
            drop(warned);
            self.expiry_warnings().iter().for_each(|condition| tracing::warn!("{}", condition.message));
        }
    }

    /// Describes each certificate and CA that has expired, or is due for a warning by `tls.expiry_alarm` and by its
    /// life.
    pub fn expiry_warnings(&self) -> Vec<Condition> {
        let current = self.current();
        let port = self.port;
        let own = self.describe_expiry(&current.own).map(|(kind, when)| {
            let message = if self.presents_managed_certificate() {
                format!(
                    "the managed certificate of the {port} port {when}, although the host should have renewed it: check \
                     its clock and its log, and that it is still a member (docs/operating/tls.md)"
                )
            } else {
                format!(
                    "the certificate of the {port} port {when}: replace {}, for example with `telegraft certs renew` \
                     (docs/operating/tls.md)",
                    self.settings.cert.display()
                )
            };
            Condition::new(kind, self.setting("cert"), message)
        });
        let authorities = current.authorities.iter().enumerate().filter_map(|(index, ca)| {
            let (kind, when) = self.describe_expiry(ca)?;
            let name = ca.name.as_deref().unwrap_or_default();
            // An old CA may only be left over from its replacement.
            let has_successor = current.authorities.iter().any(|other| self.describe_expiry(other).is_none());
            if index >= self.sources.load().file_ca_count() {
                let message = format!(
                    "the cluster's peer CA `{name}` {when}: check the hosts' clocks, and then run \
                     `telegraft cluster rotate-ca --peers` (docs/operating/tls.md)"
                );
                // The cluster retires its earlier CAs by itself.
                return (!has_successor).then(|| Condition::new(kind, self.setting("ca"), message));
            }
            let path = self.settings.ca.display();
            let message = format!("the CA `{name}` in {path} {when}: replace it (docs/operating/tls.md)");
            Some(Condition::new(if has_successor { &TLS_RENEWAL_DUE } else { kind }, self.setting("ca"), message))
        });
        let public = presented_certificates(&current).skip(1).filter_map(|(path, facts)| {
            let (kind, when) = self.describe_expiry(facts)?;
            let message =
                format!("the public certificate {} {when}: replace it (docs/operating/tls.md)", path.display());
            Some(Condition::new(kind, Subject::Setting("tls.public.certs".to_owned()), message))
        });
        own.into_iter().chain(public).chain(authorities).collect()
    }

    /// The warning that the port also accepts plaintext. `None` if it does not, or if it is the HTTP port.
    fn plaintext_warning(&self) -> Option<String> {
        let port = self.port;
        // The HTTP port may stay open for probes: it changes nothing.
        let is_open = self.settings.plaintext != Plaintext::Refuse && self.audience != Audience::Monitoring;
        is_open.then(|| {
            format!("the {port} port also accepts connections without TLS, until tls.{port}.plaintext is refuse")
        })
    }

    /// If a certificate expires soon or has expired: the kind of that condition, and words for the time.
    fn describe_expiry(&self, facts: &CertificateInfo) -> Option<(&'static Kind, String)> {
        let Ok(remaining) = facts.expires.duration_since(SystemTime::now()) else {
            return Some((&TLS_EXPIRED, format!("expired at {}", format_date(facts.expires))));
        };
        let lifetime = facts.expires.duration_since(facts.valid_from).unwrap_or_default();
        let kind = expiry_kind(remaining, lifetime, self.expiry_alarm)?;
        let remaining = format_roughly(Duration::from_secs(remaining.as_secs()));
        Some((kind, format!("expires in {remaining}, at {}", format_date(facts.expires))))
    }
}

/// The condition of a certificate that is valid for the `remaining` time, if it has one. `alarm` is `tls.expiry_alarm`.
fn expiry_kind(remaining: Duration, lifetime: Duration, alarm: Duration) -> Option<&'static Kind> {
    // Programs renew short-lived certificates when about a third of their life is left.
    let warning_time = alarm.min(lifetime / 4);
    if remaining < IMMINENT_MAX.min(warning_time / 4) {
        Some(&TLS_EXPIRY_IMMINENT)
    } else if remaining < warning_time {
        Some(&TLS_RENEWAL_DUE)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_fails_status_only_after_most_of_its_warning_time() {
        let days = |count: u64| Duration::from_hours(count * 24);
        let kind = |remaining, lifetime| expiry_kind(days(remaining), days(lifetime), days(30));
        assert_eq!(kind(31, 365), None);
        assert_eq!(kind(8, 365), Some(&TLS_RENEWAL_DUE));
        assert_eq!(kind(6, 365), Some(&TLS_EXPIRY_IMMINENT));
        assert_eq!(kind(2, 6), None, "a short-lived certificate is renewed only now");
        assert_eq!(kind(1, 6), Some(&TLS_RENEWAL_DUE));
    }
}
