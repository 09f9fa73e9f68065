//! Connections to the host's ports, and their limits. Owns how the process's file descriptors are divided: the log,
//! SQLite and its temporary files must always get one, since a host that cannot open a file while it applies an entry
//! has to stop.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use telegraft_config::{
    managed::HostCertificates,
    settings::{MachineSettings, Settings},
};
use telegraft_server_base::admission::{bounds::Bounds, memory::Account};
use telegraft_server_controllers::Controllers;

use crate::{
    port_tls::{self, AllPorts, PortTls},
    tls_reload::TlsReload,
};

/// Files reserved for the host itself: about 150 of the log, temporary files, copies for trials, and the connections of
/// the other ports.
const RESERVED_FILES: u64 = 384;
/// Number of files that is enough for everything except machines' databases.
const OTHER_FILES: u64 = 10_000;
/// Files of a machine's database: the database itself, its write-ahead log, and the index of that log.
const FILES_PER_MACHINE: u64 = 3;
/// Files of an idle connection for reads: the database and its write-ahead log.
const FILES_PER_IDLE_READER: u64 = 2;
/// Files reserved for each thread that answers reads.
const FILES_PER_READER: u64 = 8;
/// Maximum number of connections from other hosts. Each host has three or four, and twice as many while it reconnects.
const PEER_CONNECTIONS_MAX: u64 = 512;
/// Maximum number of connections for monitoring.
const HTTP_CONNECTIONS_MAX: u64 = 32;
/// The name of the port for other hosts.
const PEER_PORT_NAME: &str = "peer";
/// Pause between two log lines about refused connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Raises the limit of open files to the hard limit, and returns it. Shells and service managers set a lower limit for
/// programs that use select(2).
pub fn raise_open_files_limit() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    // macOS reports no hard limit, but may refuse more than its OPEN_MAX (setrlimit(2)).
    let most = if cfg!(target_os = "macos") { hard.min(10_240) } else { hard };
    if soft < most {
        setrlimit(Resource::RLIMIT_NOFILE, most, hard)?;
    }
    Ok(soft.max(most))
}

/// The connections of the host's ports.
pub struct Ports {
    /// The port for clients.
    pub client: Arc<Port>,
    /// The port for other hosts.
    pub peer: Arc<Port>,
    /// The port for metrics and health.
    pub http: Arc<Port>,
    /// Maximum number of machines whose databases may be open.
    pub open_machines_max: usize,
    /// The bounds that all connections share.
    pub bounds: Arc<Bounds>,
}

impl Ports {
    /// Creates the ports, with limits from the settings and the limit of open files.
    pub fn new(settings: &Settings) -> Self {
        let open_files = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
        let machines = OpenMachinesBudget::new(open_files, &settings.machine);
        let reserved_files = RESERVED_FILES + machines.files + settings.machine.query_threads as u64 * FILES_PER_READER;
        let client_connections_max = clients_max(open_files, reserved_files, settings.requests.connections_max);
        let bounds = Bounds::new(settings.overload.clone());
        Self {
            client: Port::with_bounds(&bounds, "client", client_connections_max),
            peer: Port::with_bounds(&bounds, PEER_PORT_NAME, PEER_CONNECTIONS_MAX.min(open_files / 8)),
            http: Port::with_bounds(&bounds, "http", HTTP_CONNECTIONS_MAX.min(open_files / 8)),
            open_machines_max: machines.max,
            bounds,
        }
    }

    /// Gives the ports the TLS that the settings ask for, and starts the controller that reloads it. Must be
    /// called within the runtime, before the ports are served.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used.
    pub fn with_tls(self, settings: &Settings, controllers: &Controllers) -> anyhow::Result<Self> {
        Ok(self.install_tls(port_tls::load_all(&settings.tls, None)?, controllers))
    }

    /// Like [`with_tls`](Self::with_tls), for a host with managed certificates. Every port gets TLS, and presents the
    /// managed certificate unless the settings name another. The peer port also trusts the cluster's peer CAs, and
    /// accepts [enrollments](crate::listen::Remote::is_enrollment).
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used.
    pub fn with_managed_tls(
        self,
        settings: &Settings,
        controllers: &Controllers,
        certificates: &Arc<HostCertificates>,
    ) -> anyhow::Result<Self> {
        Ok(self.install_tls(port_tls::load_all(&settings.tls, Some(certificates))?, controllers))
    }

    /// Gives all ports other managed certificates at once, which may have another name and other CAs. An open
    /// connection is closed only if its caller's CA is no longer trusted. Takes some milliseconds, and reads no file.
    ///
    /// # Errors
    ///
    /// Fails if the ports were not made by [`with_managed_tls`](Self::with_managed_tls), or if a port cannot use the
    /// certificates. Such a port keeps its old ones, and the other ports get the new ones.
    pub fn replace_managed_certificates(&self, certificates: &Arc<HostCertificates>) -> anyhow::Result<()> {
        let all_tls = self.all().map(|port| port.tls().cloned());
        let results = all_tls.each_ref().map(|tls| match tls {
            Some(tls) => tls.replace_managed(certificates, &all_tls),
            None => Err(anyhow::anyhow!("this host was started without managed certificates")),
        });
        results.into_iter().collect()
    }

    fn install_tls(self, all_tls: AllPorts, controllers: &Controllers) -> Self {
        controllers.start(TlsReload(all_tls.clone()));
        for (port, tls) in self.all().into_iter().zip(all_tls) {
            if let Some(tls) = tls {
                port.tls.get_or_init(|| tls);
            }
        }
        self
    }

    /// All ports.
    pub fn all(&self) -> [&Port; 3] {
        [&self.client, &self.peer, &self.http]
    }
}

/// Bounds the files of a machine on a host with many threads for reads.
const IDLE_READERS_MAX: usize = 8;

/// Maximum number of idle connections for reads that each machine keeps open to its database. It replaces the machine's
/// default.
pub fn idle_readers(settings: &MachineSettings) -> usize {
    settings.query_threads.min(IDLE_READERS_MAX)
}

/// How many machines may be open, and the files reserved for them.
struct OpenMachinesBudget {
    max: usize,
    files: u64,
}

impl OpenMachinesBudget {
    /// Allows as many open machines as `machine.open_max` says, as far as their files fit. Machines may use a quarter
    /// of the limit `open_files`, or all but [`OTHER_FILES`] of it, whichever is more.
    fn new(open_files: u64, settings: &MachineSettings) -> Self {
        let readers = idle_readers(settings) as u64;
        let files_per_machine = FILES_PER_MACHINE + readers * FILES_PER_IDLE_READER;
        let wanted_files = settings.open_max as u64 * files_per_machine;
        let available_files = (open_files / 4).max(open_files.saturating_sub(OTHER_FILES));
        let files = wanted_files.min(available_files);
        Self { max: usize::try_from(files / files_per_machine).unwrap_or(usize::MAX), files }
    }
}

/// Maximum number of clients' connections, if the process may open `open_files` files and needs `reserved_files` of
/// them for other purposes. `configured` is the setting `requests.connections_max`; 0 stands for as many as possible.
fn clients_max(open_files: u64, reserved_files: u64, configured: u64) -> u64 {
    // If there are not enough files for everything, clients get a quarter.
    let allowed = open_files - reserved_files.min(open_files / 4 * 3);
    if configured == 0 { allowed } else { configured.min(allowed) }
}

/// One port with its connections.
pub struct Port {
    /// The port's name in metrics.
    pub name: &'static str,
    /// Maximum number of connections.
    pub max: u64,
    /// The bounds that all connections share.
    pub bounds: Arc<Bounds>,
    open: AtomicU64,
    refused: AtomicU64,
    last_logged_at: Mutex<Option<Instant>>,
    tls: OnceLock<Arc<PortTls>>,
    keeps_alive: AtomicBool,
}

impl Port {
    /// Creates a port without connections.
    fn with_bounds(bounds: &Arc<Bounds>, name: &'static str, max: u64) -> Arc<Self> {
        Arc::new(Self {
            name,
            max,
            bounds: bounds.clone(),
            open: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            last_logged_at: Mutex::new(None),
            tls: OnceLock::new(),
            keeps_alive: AtomicBool::new(true),
        })
    }

    /// Creates a port with the default bounds, for tests.
    #[doc(hidden)]
    pub fn new(name: &'static str, max: u64) -> Arc<Self> {
        Self::with_bounds(&Bounds::new(Settings::default().overload), name, max)
    }

    /// Creates the account of a new connection.
    pub fn new_account(&self) -> Arc<Account> {
        Account::new(self.bounds.clone(), self.is_for_peers())
    }

    /// Creates the account of a connection whose caller is unknown. It has a client's limits, even on the peer port.
    pub(crate) fn new_anonymous_account(&self) -> Arc<Account> {
        let is_peer = false;
        Account::new(self.bounds.clone(), is_peer)
    }

    /// The port's TLS, if it has any.
    pub fn tls(&self) -> Option<&Arc<PortTls>> {
        self.tls.get()
    }

    /// Whether this is the port for other hosts.
    pub fn is_for_peers(&self) -> bool {
        self.name == PEER_PORT_NAME
    }

    /// From now on, has each response of HTTP/1.1 close its connection, because the port is about to close.
    pub fn end_keep_alive(&self) {
        self.keeps_alive.store(false, Relaxed);
    }

    /// Whether a connection of HTTP/1.1 may carry further requests.
    pub fn keeps_alive(&self) -> bool {
        self.keeps_alive.load(Relaxed)
    }

    /// Number of open connections.
    pub fn open_connections(&self) -> u64 {
        self.open.load(Relaxed)
    }

    /// Number of connections refused since the start.
    pub fn refused_connections(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// Reserves a slot for a connection. Returns `None` if the limit is reached, and counts the connection as refused.
    pub fn admit(self: &Arc<Self>) -> Option<ConnectionSlot> {
        if self.open.fetch_add(1, Relaxed) < self.max {
            return Some(ConnectionSlot(self.clone()));
        }
        self.open.fetch_sub(1, Relaxed);
        self.refused.fetch_add(1, Relaxed);
        if self.may_log() {
            tracing::warn!(
                port = self.name,
                open = self.max,
                refused = self.refused_connections(),
                advice = self.advice(),
                "connections are refused: the limit is reached"
            );
        }
        None
    }

    /// What an operator can do about too many connections.
    pub fn advice(&self) -> &'static str {
        match self.name {
            "client" => {
                "have clients close idle ones, or raise the limit (requests.connections_max, and the limit of open files)"
            }
            _ => "check which clients open them, and restrict this port to the cluster's hosts and its monitoring",
        }
    }

    /// Whether enough time has passed for another log line about this port. If so, the caller is expected to log one,
    /// and the interval begins again.
    pub fn may_log(&self) -> bool {
        let mut logged = self.last_logged_at.lock();
        let due = logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if due {
            *logged = Some(Instant::now());
        }
        due
    }
}

/// One of a port's limited slots for connections. The slot is free again when this is dropped.
pub struct ConnectionSlot(Arc<Port>);

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_keeps_files_for_itself_whatever_is_configured() {
        assert_eq!(clients_max(1 << 20, 400, 0), (1 << 20) - 400);
        assert_eq!(clients_max(1 << 20, 400, 50), 50);
        assert_eq!(clients_max(256, 400, 0), 64, "a quarter where there are too few");
        assert_eq!(clients_max(0, 400, 0), 0);
    }

    #[test]
    fn machines_leave_files_for_connections() {
        let settings = Settings::default().machine;
        let of = |open_files| {
            let machines = OpenMachinesBudget::new(open_files, &settings);
            (machines.max, machines.files)
        };
        assert_eq!(of(1 << 20), (1_000, 7_000));
        assert_eq!(of(1024), (36, 256));
        assert_eq!(of(16_000), (857, 6_000));
    }

    #[test]
    fn a_place_is_free_again_when_its_connection_ends() {
        let port = Port::new("client", 2);
        let places = [port.admit(), port.admit()];
        assert!(places.iter().all(Option::is_some) && port.admit().is_none());
        assert_eq!((port.open_connections(), port.refused_connections()), (2, 1));
        drop(places);
        assert!(port.admit().is_some());
        assert_eq!((port.open_connections(), port.refused_connections()), (0, 1));
    }

    #[test]
    fn the_limit_of_open_files_is_raised_as_far_as_it_may_be() {
        let raised = raise_open_files_limit().unwrap();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (raised, raised));
    }
}
