//! Starts a host, connects its features, and stops it when a signal or a fault says so.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, bail};
use futures::FutureExt as _;
use telegraft_config::{
    managed::HostCertificates,
    settings::{EffectiveSettings, Exposed, LoadedSettings, LogKind, Settings},
};
use telegraft_ports::{chain, memory::HOST};
use telegraft_proto::internal::{FoundCluster, HostRecord, SnapshotInfo, directory_command::Body};
use telegraft_server_access::{credentials::Authenticator, guard::Guard};
use telegraft_server_api::{RelayedCalls, Services, waiting::WaitingServers, web::Web};
use telegraft_server_authorities::{
    AuthorityStore,
    setup::{Setup, SetupContext},
};
use telegraft_server_backups::archive::rest::Archiver;
use telegraft_server_base::{
    disk::diagnosis,
    process::{
        faults::{Fault, Faults, spawn_task},
        panics, priority,
        signals::{StopSignal, exit_at_once},
        simulated::SimulatedConditions,
        systemd,
    },
    telemetry::{slow, stderr},
};
use telegraft_server_cluster::{
    activations::module_collector,
    balance,
    machines::{Machines, background},
    membership::{
        displaced_folder::DisplacementWatch,
        duplicates,
        enrollment::Enrollment,
        hosts::Hosts,
        joining::{
            JoinContext, Restart, become_member, check_folder, own_address, own_record, save_identity,
            until_folder_replaced,
        },
        migration,
        newcomer::Newcomer,
        own_record::OwnRecord,
        recovery_end::RecoveryEnd,
        successor::{self, ReplacementDue},
    },
    modules::instances,
    snapshots,
    stop_check::startup,
};
use telegraft_server_controllers::Controllers;
use telegraft_server_member::{
    calling::certificate_names,
    folder::{
        folder_lock::FolderLock,
        identity::{Identity, Recovery},
    },
    host::{live_settings::LiveSettings, state::HostState},
};
use telegraft_server_monitoring::http;
use telegraft_server_outside::keys::KeyFile;
use telegraft_server_replica::{
    ReplicaServices,
    group::{damage::DamageTracker, groups::Groups, moves::MoveLimiter},
    integrity::log_checks::LogChecks,
    members,
    messages::roster::Roster,
    process::{
        blame,
        crashes::{self, Crashes},
        large,
    },
    records::guests,
    routing::forward::Forwarder,
    snapshots::{fetch::SnapshotFetcher, fetch_modules::MissingModules},
    start,
    tasks::{Pools, log::LogThread},
};
use telegraft_server_transport::{
    connections::{self, Ports},
    listen::{self, ConnectionAcceptor, bind},
};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};

use crate::{
    data_folder::{change_identity, open_log, open_subfolders},
    features,
    port_server::PortServer,
    shutdown,
};

/// How long calls under way may take to end after a fault, and how long the last steps of any stop may take.
const STOP_GRACE: Duration = Duration::from_secs(1);
/// How long the machines may take to apply their queued entries when the host stops. The log keeps the rest.
const APPLY_GRACE: Duration = Duration::from_secs(5);
/// Maximum number of I/O threads.
const IO_THREADS_MAX: usize = 8;
/// Interval at which a host that starts or stops checks its progress.
const INTERVAL: Duration = Duration::from_millis(5);

/// Runs a host until it is told to stop (SIGTERM, SIGINT). The keys that have an origin in `own` override those that the
/// cluster stores.
///
/// # Errors
///
/// Fails if the host cannot start, or if a fault (of the disk, of the machine) stops it. After [`Restart`], the caller
/// must run the program again. After [`Exposed`], that would not help.
pub fn serve(own: LoadedSettings) -> anyhow::Result<()> {
    let settings = &own.settings;
    if cfg!(target_os = "macos") {
        // RocksDB and SQLite do not use F_FULLFSYNC, so the disk's cache keeps what they have synced.
        tracing::warn!("on macOS, a power failure can lose acknowledged writes: run hosts here only for development");
    }
    panics::start_recording();
    HOST.set_total(settings.memory_budget());
    telegraft_machine::keep_less_memory();
    telegraft_machine::follow_anchors();
    if settings.overload.urgent_threads {
        priority::enable();
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(io_threads())
        .thread_name("tg-io")
        // The threads for blocking work start like the I/O threads, but never park.
        .on_thread_start(priority::reset_to_process_priority)
        .on_thread_park(priority::become_urgent)
        .enable_all()
        .build()
        .context("cannot start the I/O threads")?;
    let result = runtime.block_on(run(own));
    runtime.shutdown_timeout(STOP_GRACE);
    result
}

/// Number of threads for connections and for the turns of nodes: one for every two cores, since the machines need the
/// others. Threads without enough work only wake each other.
fn io_threads() -> usize {
    (std::thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, IO_THREADS_MAX)
}

/// The listening sockets of a host's three ports.
struct Listeners {
    client: TcpListener,
    peer: TcpListener,
    http: TcpListener,
}

/// Binds the ports for clients, for other hosts and for monitoring.
///
/// Returns two handles of each socket: one for the running host, and one for the servers that answer while the host
/// waits to become a member. A connection that those servers do not accept waits in the socket's queue for the running
/// host, and is not refused.
async fn bind_ports(settings: &Settings) -> anyhow::Result<(Listeners, [TcpListener; 3])> {
    let duplicate = |socket: TcpListener| {
        let socket = socket.into_std()?;
        anyhow::Ok((TcpListener::from_std(socket.try_clone()?)?, TcpListener::from_std(socket)?))
    };
    let (client, waiting_client) = duplicate(bind(settings.client_listen, "client_listen").await?)?;
    let (peer, waiting_peer) = duplicate(bind(settings.peer_listen, "peer_listen").await?)?;
    let (http, waiting_http) = duplicate(bind(settings.http_listen, "http_listen").await?)?;
    Ok((Listeners { client, peer, http }, [waiting_client, waiting_peer, waiting_http]))
}

/// The life of a host within the runtime: it locks its data folder, becomes a member if it is none, starts its
/// replicas, and serves from when the machine `main` runs until it stops.
async fn run(own: LoadedSettings) -> anyhow::Result<()> {
    let mut settings = own.settings.clone();
    let live = LiveSettings::new(own);
    check_exposures(&live, live.applied().effective.is_held_closed && is_alone(&settings))?;
    raise_open_files();
    let (faults, mut fault_inbox) = mpsc::unbounded_channel();
    let mut stop = StopSignal::listen(faults.clone()).context("cannot listen for signals")?;
    SimulatedConditions::follow(faults.clone());
    let controllers = Controllers::new(faults.clone());
    let (authenticator, keys) = read_credentials(&live, &controllers).await?;
    // Bind the sockets first: a host that cannot be reached should not touch its data.
    let (Listeners { client, peer, http }, listeners) = bind_ports(&settings).await?;
    let ports = Arc::new(create_ports(&settings, &controllers)?);
    let mut lock = FolderLock::acquire(&settings.data_dir)?;
    // From here on, no disk that is mounted at the configured path can take the locked folder's place.
    settings.data_dir = lock.path().to_owned();
    if settings.log == LogKind::Memory {
        start::remove_volatile_data(&settings.data_dir)?;
    }
    migration::migrate(&settings)?;
    let stored_identity = Identity::read(&settings.data_dir)?;
    let is_new = stored_identity.as_ref().is_none_or(|identity| identity.member.is_none());
    if is_new {
        start::refuse_unidentified_data(&settings.data_dir)?;
    }
    if let Some(member) = stored_identity.as_ref().and_then(|identity| identity.member.as_ref()) {
        // No credentials may be written to another host's folder.
        check_folder(&settings, member)?;
    }
    let context = SetupContext {
        live: &live,
        ports: &ports,
        keys: &keys,
        lock: &mut lock,
        identity: stored_identity.as_ref(),
        controllers: &controllers,
    };
    let setup = Setup::prepare(context).await?;
    authenticator.set_founding_tokens(setup.as_ref().map(Setup::founding_tokens).unwrap_or_default());
    // While the host waits to become a member, these servers say why.
    let address = own_address(&settings, settings.host_id)?.client;
    let (newcomer, mut newcomer_requests) =
        Newcomer::new(&settings, stored_identity.as_ref().and_then(|stored_identity| stored_identity.member.as_ref()));
    let mut waiting = WaitingServers::start(newcomer.clone(), listeners, &ports, address, &live, authenticator.clone());
    let identity = match stored_identity {
        Some(identity) if identity.member.is_some() => Some(identity),
        stored_identity => {
            let context = JoinContext {
                settings: &settings,
                newcomer: &newcomer,
                requests: &mut newcomer_requests,
                peer_port: &ports.peer,
                lock: &mut lock,
                enrollment: setup.as_ref().map(|setup| setup as &dyn Enrollment),
                stop: stop.clone(),
            };
            become_member(context, stored_identity).await?
        }
    };
    let Some((member, mut identity)) =
        identity.and_then(|stored_identity| Some((stored_identity.member.clone()?, stored_identity)))
    else {
        // The host was told to stop before it became a member.
        return Ok(());
    };
    // The folder may have been created only now.
    settings.data_dir = lock.path().to_owned();
    if identity.recovery.as_ref().is_some_and(|recovery| !recovery.is_prepared) {
        bail!("`telegraft cluster recover` was interrupted on this host: run it again");
    }
    if let Some(setup) = &setup {
        tokio::select! {
            biased;
            completed = setup.complete(&newcomer) => completed?,
            () = stop.wait() => return Ok(()),
            () = newcomer.report_waiting(systemd::SERVING_WAIT_MAX) => return Ok(()),
        }
        if !identity.has_credentials {
            identity.has_credentials = true;
            save_identity(&settings, &identity)?;
        }
    }
    newcomer.mark_as_member(&member, newcomer_requests);

    let address = own_address(&settings, member.host_id)?;
    live.change_own(|own| own.settings.data_dir = settings.data_dir);
    let host = HostState::new(live.clone(), identity.folder_id, member, address, ports);
    // The file of the keys must not be inside the data folder. That is checked again, because only now is it certain
    // that the folder exists.
    keys.reload().await?;
    tokio::select! {
        () = stop.wait() => return Ok(()),
        checked = stay_out_if_unfit(&host, &identity, &newcomer) => checked?,
        () = until_folder_replaced() => return Err(Restart.into()),
    }
    waiting.leave_peer_port().await;
    let authorities = setup.map_or_else(|| AuthorityStore::without_credentials(keys.clone()), |setup| setup.store());
    let host = RunningHost::start(host.clone(), authenticator, keys, authorities, &identity, faults, controllers)
        .map_err(|error| successor::after_failed_start(&host, &identity, error))?;
    if let Some(recovery) = identity.recovery {
        host.finish_recovery(recovery);
    }
    let peers = ConnectionAcceptor::new(peer, host.services.host.ports.peer.clone(), listen::FIRST_BYTE_LIMIT);
    let peer_server = PortServer::start("peer", &host.faults, listen::serve_peers(peers, host.services.for_peers()));
    tokio::select! {
        () = host.until_main(&newcomer) => {}
        () = host.replacement_due.wait() => return host.stop(true).await.and(Err(Restart.into())),
        () = newcomer.report_waiting(systemd::SERVING_WAIT_MAX) => {}
        fault = fault_inbox.recv() => {
            return fault.map_or(Ok(()), |fault| Err(fault.into()));
        }
        () = stop.wait() => {
            waiting.stop().await;
            return host.stop(false).await;
        }
    }
    waiting.stop().await;
    // Only now does a member know the settings that its cluster stores. One that has just joined stays closed instead of
    // ending, because the cluster may count on its vote.
    if !is_new && let Err(exposed) = check_exposures(&live, true) {
        peer_server.abort();
        return host.stop(true).await.and(Err(exposed.into()));
    }
    host.serve(client, http, fault_inbox, stop, peer_server).await
}

/// Creates the ports with their TLS. Those of a managed host begin with certificates that nobody trusts, because its
/// credentials may be in the data folder, which is not locked yet.
fn create_ports(settings: &Settings, controllers: &Controllers) -> anyhow::Result<Ports> {
    let ports = Ports::new(settings);
    if !settings.tls.is_managed {
        return ports.with_tls(settings, controllers);
    }
    ports.with_managed_tls(settings, controllers, &Arc::new(HostCertificates::provisional(SystemTime::now())?))
}

/// Returns at once if this host may start. A duplicate of another host never returns. A host that has found its log
/// damaged waits to be replaced, and then fails with [`Restart`].
async fn stay_out_if_unfit(host: &HostState, identity: &Identity, newcomer: &Newcomer) -> anyhow::Result<()> {
    if let Some(original) = duplicates::find_original(host, identity).await? {
        duplicates::stay_out(host, &original, newcomer).await;
    } else if let Some(damage) = identity.damage.clone() {
        tokio::select! {
            () = newcomer.report_waiting(Duration::ZERO) => {}
            ended = successor::await_removal_and_set_aside(host, damage, newcomer) => ended?,
        }
    } else {
        return Ok(());
    }
    Err(Restart.into())
}

/// Logs that the host is up, with its id, its cluster and the addresses that it listens on.
fn log_start(host: &HostState) {
    tracing::info!(
        host = host.id(),
        cluster = host.member.cluster,
        client = %host.settings.client_listen,
        peer = %host.settings.peer_listen,
        http = %host.settings.http_listen,
        "this host is up"
    );
}

/// Whether a host has no cluster and knows of none, so that no stored value will close it.
fn is_alone(settings: &Settings) -> bool {
    let knows_other_hosts = !settings.join.is_empty() || settings.hosts.len() > 1;
    let is_new = |identity: Identity| identity.member.is_none() && identity.join.is_empty();
    !knows_other_hosts && Identity::read(&settings.data_dir).is_ok_and(|identity| identity.is_none_or(is_new))
}

/// Refuses settings that would let strangers in. Until the host `knows_stored_settings`, which may close it, it passes
/// if only access control is missing.
fn check_exposures(live: &LiveSettings, knows_stored_settings: bool) -> Result<(), Exposed> {
    let applied = live.applied();
    let EffectiveSettings { settings, is_held_closed, .. } = &applied.effective;
    let result = settings.check_exposures(*is_held_closed);
    if knows_stored_settings || settings.check_exposures(false).is_err() { result } else { Ok(()) }
}

fn raise_open_files() {
    match connections::raise_open_files_limit() {
        Ok(limit) => tracing::debug!(limit, "files that this process may open"),
        Err(error) => tracing::warn!(%error, "the limit of open files cannot be raised"),
    }
}

/// Reads the files with tokens and keys. A host that cannot use them must end before it joins or founds a cluster.
async fn read_credentials(
    live: &Arc<LiveSettings>,
    controllers: &Controllers,
) -> anyhow::Result<(Arc<Authenticator>, Arc<KeyFile>)> {
    let keys = KeyFile::from_settings(&live.current());
    keys.reload().await?;
    Ok((Authenticator::start(live.clone(), keys.clone(), controllers)?, keys))
}

/// A host whose threads and tasks run.
struct RunningHost {
    services: Services,
    log_thread: JoinHandle<()>,
    replacement_due: ReplacementDue,
    faults: Faults,
}

impl RunningHost {
    /// Starts everything but the servers. Must be called within the runtime.
    fn start(
        host: Arc<HostState>,
        authenticator: Arc<Authenticator>,
        keys: Arc<KeyFile>,
        authorities: AuthorityStore,
        identity: &Identity,
        faults: Faults,
        controllers: Controllers,
    ) -> anyhow::Result<Self> {
        let settings = &host.settings;
        telegraft_machine::keep_temporary_files_in(&settings.data_dir);
        open_subfolders(&host)?;
        let crashes = watch_crashes(&settings.data_dir)?;
        authenticator.start_as_member(&host, &controllers);
        let compiler = instances::start(settings, &controllers)?;
        start_telemetry(&host);
        let damage = Arc::<DamageTracker>::default();
        let (logs, writer) = open_log(&host, damage.clone(), identity.has_log)?;
        let timed = host.clone();
        let (log, log_thread) = LogThread::start(writer, faults.clone(), move |time| timed.delays.record_sync(time))?;
        let groups = Groups::default();
        let pools = Pools::start(&host, &faults)?;
        spawn_task("records", faults.clone(), members::watch_directory(host.clone(), groups.clone()));
        telegraft_server_member::start_controllers(&host, &controllers)?;
        controllers.start(DisplacementWatch::new(host.clone(), faults.clone()));
        spawn_task("duplicate", faults.clone(), duplicates::stop_when_refused(host.clone(), faults.clone()));
        let lost = identity.recovery.as_ref().map_or(&[][..], |recovery| &recovery.lost_hosts);
        let roster = Roster::start(host.clone(), groups.clone(), faults.clone(), lost);
        let forward = Forwarder::new(host.clone(), faults.clone());
        let moves = Arc::new(MoveLimiter::new(settings.machine.move_rate_max));
        let shared = ReplicaServices {
            host: host.clone(),
            groups,
            log,
            pools,
            forward,
            faults: faults.clone(),
            crashes,
            damage,
            moves,
            log_checks: LogChecks::new(host.clone()),
        };
        shared.start_controllers(&controllers);
        let (all_features, features) = features::create(&host, authenticator.clone(), keys, authorities)?;
        let machines = Machines::start(shared, logs, compiler.clone(), controllers, all_features)?;
        let directory = machines.directory.replica.writes.clone();
        let hosts = Hosts::new(machines.clone());
        telegraft_server_monitoring::start_controllers(&machines);
        balance::start_controller(&machines);
        snapshots::start_controllers(&machines);
        module_collector::start_controllers(&machines);
        let replacement_due = successor::start_controller(&machines);
        let accepting = machines.clone();
        let accept =
            move |group, info: &SnapshotInfo, files: &[PathBuf]| accepting.running.accept_snapshot(group, info, files);
        let fetches = SnapshotFetcher::new(host.clone(), machines.shared.groups.clone(), Arc::new(accept));
        machines.controllers.start(MissingModules(fetches.clone()));
        background::start(&machines, fetches.clone());
        let own = own_record(settings, &host.address, host.folder_id);
        let creation = (host.id() == host.member.founder && identity.recovery.is_none())
            .then(|| create_cluster(&host, own.clone()));
        machines.controllers.start(OwnRecord { directory: machines.directory.clone(), record: own, creation });
        let for_others = RelayedCalls::default();
        let guard = Guard::new(authenticator, &host);
        let services = Services {
            host,
            guard,
            roster,
            machines,
            hosts,
            directory,
            features,
            compiler,
            relayed_calls: for_others,
            fetches,
        };
        Ok(Self { services, log_thread, replacement_due, faults })
    }

    /// Removes the hosts from the directory that were given up by `telegraft cluster recover`.
    fn finish_recovery(&self, recovery: Recovery) {
        let Services { host, machines, .. } = &self.services;
        let host = host.clone();
        machines.controllers.start(RecoveryEnd {
            directory: machines.directory.clone(),
            lost_hosts: recovery.lost_hosts,
            record_end: Arc::new(move || change_identity(&host.settings, |known| known.recovery = None)),
        });
    }

    /// Waits until the machine `main` runs on this host, which takes time only on a new host. If it cannot be started,
    /// the host's other machines do not wait for it. The founder of a cluster with managed certificates also waits for the
    /// first tokens, or it would tell the admin that they were revoked.
    async fn until_main(&self, newcomer: &Newcomer) {
        while self.services.features.authorities.is_founding(&self.services.host.directory.current()) {
            tokio::time::sleep(INTERVAL).await;
        }
        while self.services.machines.running.main().is_none() {
            if let Some(failed) = self.services.machines.running.main_start_failure() {
                if self.services.machines.running.has_others_than_main() {
                    return;
                }
                newcomer.set_wait_reason(format!("this host cannot start yet, and tries again: {failed}"));
            } else if let Some(rebuilds) = self.services.machines.directory.rebuild_message() {
                newcomer.set_wait_reason(rebuilds);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Serves until a signal or a fault stops the host, or until the host must restart to be replaced. Then stops it,
    /// in the steps that `shutdown` lists. After a fault, the steps that only serve a smooth handover are left out.
    async fn serve(
        self,
        client: TcpListener,
        http: TcpListener,
        mut faults: mpsc::UnboundedReceiver<Fault>,
        mut stop_signal: StopSignal,
        peer_server: PortServer,
    ) -> anyhow::Result<()> {
        let (stop_servers, stopped) = watch::channel(());
        let Services { host, machines, features, .. } = &self.services;
        let front = self.services.for_clients(&self.faults, stopped.clone());
        let routes = Web::new(front, &host.live, Some(&self.services));
        let router = http::router(machines.clone());
        let clients = ConnectionAcceptor::new(client, host.ports.client.clone(), listen::FIRST_BYTE_LIMIT);
        let monitoring = ConnectionAcceptor::new(http, host.ports.http.clone(), listen::MONITORING_IDLE_LIMIT);
        let servers = [
            PortServer::start("client", &self.faults, listen::serve_clients(clients, routes, stopped.clone())),
            PortServer::start("http", &self.faults, listen::serve_http(monitoring, router, stopped)),
        ];
        log_start(host);
        spawn_task("startup", self.faults.clone(), startup::advance(machines.clone()));

        let (mut fault, must_restart) = tokio::select! {
            () = stop_signal.wait() => (None, false),
            fault = faults.recv() => (fault, false),
            () = self.replacement_due.wait() => (None, true),
            () = systemd::report_serving(host.id(), &host.member.cluster, || machines.checks.not_ready_reason()) => (None, false),
        };
        if fault.is_none() {
            let report = async {
                if !must_restart {
                    systemd::report_stopping().await;
                }
            };
            let delay = async {
                tokio::select! {
                    () = shutdown::delay(host, &stop_signal) => None,
                    fault = faults.recv() => fault,
                }
            };
            (fault, ()) = tokio::join!(delay, report);
        }
        // After a failure of the log, nothing more can be made durable, so the nodes stop at once.
        if matches!(fault, Some(Fault::Log(_))) {
            machines.running.replicas().iter().for_each(|replica| replica.end_turns());
        }
        let fault = match fault {
            Some(fault) => Some(diagnose_fault(fault, &host.settings.data_dir).await),
            None => None,
        };
        match &fault {
            None => tracing::info!("stopping"),
            Some(fault) => tracing::error!(
                fault = chain(&**fault),
                "a fault stops this host; see docs/operating/repair/host-stops.md"
            ),
        }
        host.leading.begin_closing();
        if fault.is_some() {
            systemd::report_stopping().await;
        }
        // The host serves as usual until other hosts lead its groups.
        let has_led = fault.is_none() && shutdown::hand_over(machines).await;
        // Calls under way may end. They need the connections to the peers, whose streams never end by themselves.
        drop(stop_servers);
        features.subscriptions.close();
        let ended = async {
            futures::future::join_all(servers.map(PortServer::until_end)).await;
            shutdown::answer_forwarded(&self.services, has_led).await;
        };
        let grace = if fault.is_none() { host.settings.shutdown.grace } else { STOP_GRACE };
        let _ = tokio::time::timeout(grace, ended).await;
        machines.controllers.stop();
        if fault.is_none() {
            Archiver::new(&features.backups.get(), machines).before_stop().await;
        }
        peer_server.abort();
        self.stop(must_restart || fault.is_some() || !faults.is_empty()).await?;
        // A fault may have occurred while the host was stopping.
        fault.or_else(|| faults.try_recv().ok().map(anyhow::Error::from)).map_or(Ok(()), Err)?;
        // A host that was told to stop meanwhile does not restart.
        if must_restart && stop_signal.wait().now_or_never().is_none() { Err(Restart.into()) } else { Ok(()) }
    }

    /// Ends all threads, and waits for them. If that takes too long, ends the process; its status says whether it
    /// `has_failed`.
    async fn stop(self, has_failed: bool) -> anyhow::Result<()> {
        let Self { services, log_thread, .. } = self;
        let stopped = tokio::task::spawn_blocking(move || {
            let replicas = services.machines.running.replicas();
            replicas.iter().for_each(|replica| replica.end_turns());
            replicas.iter().for_each(|replica| replica.stop());
            services.machines.shared.log.stop();
            // A panic has been reported as a fault already.
            let _ = log_thread.join();
        });
        let Ok(stopped) = tokio::time::timeout(APPLY_GRACE, stopped).await else {
            tracing::warn!(
                "this host ends before its machines have applied all entries: they continue at the next start"
            );
            // The disk may have stalled.
            let _ = tokio::time::timeout(STOP_GRACE, tokio::task::spawn_blocking(large::forget)).await;
            stderr::wait_until_written();
            exit_at_once(i32::from(has_failed));
        };
        Ok(stopped?)
    }
}

/// Reads the crashes of earlier processes, and has one of this process recorded. Must precede the start of the Wasm
/// engine.
fn watch_crashes(data_dir: &Path) -> anyhow::Result<Arc<Crashes>> {
    let opened = Crashes::open(data_dir);
    let (crashes, file) = opened.with_context(|| format!("cannot open {}", data_dir.join(crashes::FILE).display()))?;
    let crashes = Arc::new(crashes);
    blame::record_crashes_in(file).context("cannot handle fatal signals")?;
    large::watch(data_dir, crashes.clone()).context("cannot record large entries")?;
    Ok(crashes)
}

/// Starts what the host records about its own work.
fn start_telemetry(host: &HostState) {
    slow::set_threshold(host.settings.telemetry.slow_time);
    guests::set_directory(host.directory.subscribe());
}

/// The first command of the directory, which creates the cluster.
fn create_cluster(host: &HostState, own: HostRecord) -> Body {
    let member = &host.member;
    let settings = &host.settings;
    let own =
        HostRecord { certificate_name: certificate_names::own_name(host).as_deref().unwrap_or_default().into(), ..own };
    let others = settings.hosts.iter().filter(|host| host.id != member.host_id).map(|host| HostRecord {
        id: host.id,
        client_address: host.client.clone(),
        peer_address: host.peer.clone(),
        ..HostRecord::default()
    });
    Body::FoundCluster(FoundCluster {
        cluster_id: member.cluster_id.to_string(),
        name: member.cluster.clone(),
        hosts: others.chain([own]).collect(),
        founder: member.founder,
    })
}

/// Converts a fault to an error, with a diagnosis of the disk if the disk may be the cause.
async fn diagnose_fault(fault: Fault, data_dir: &Path) -> anyhow::Error {
    let may_be_disk = matches!(fault, Fault::Log(_) | Fault::Machine(_) | Fault::Node(_));
    let diagnosis_text = if may_be_disk { diagnosis::diagnose(data_dir).await } else { None };
    let fault = anyhow::Error::from(fault);
    match diagnosis_text {
        Some(diagnosis_text) => fault.context(diagnosis_text),
        None => fault,
    }
}
