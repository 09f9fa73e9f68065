//! This host's condition, and what it knows of the others': whether their disks answer and have space, and whether
//! their clocks agree. Hosts tell it to each other with their Raft messages. Owns whether a group may take clients'
//! writes, whether an entry may get this host's time, and whether this host should lead.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use telegraft_config::settings::{format_duration, format_roughly};
use telegraft_ports::{
    free_bytes,
    overdue::{self, WaitKind},
};
use telegraft_proto::internal::HostCondition;
use telegraft_raft::{ConfState, NodeId};
use telegraft_server_base::{
    disk::{LOG_FOLDER, MACHINES_FOLDER, diagnosis, space::Level},
    process::simulated::SimulatedConditions,
};
use telegraft_server_controllers::{Cancellation, Controller, Next, Progress, Scope, Spec};

use super::state::HostState;
use crate::{
    clock::ClockOrigin,
    peers::{liveness::Verdict, peer::PeerState},
};

/// Interval at which the condition is examined.
const INTERVAL: Duration = Duration::from_millis(500);

/// Change of another host's clock after which the clocks are compared at once, in microseconds. Delays of messages look
/// like changes.
const CLOCK_CHANGE_US: u64 = 1_000_000;

/// The controller that measures the disk.
pub(crate) struct DiskProbe(pub(crate) Arc<HostState>);

impl Controller for DiskProbe {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("disk_probe", Scope::Host).scan_every(INTERVAL).cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let host = self.0.clone();
        tokio::task::spawn_blocking(move || probe_disk(&host)).await?;
        Ok(Next::AtNextScan)
    }
}

/// Measures the free space, and the time of a sync whenever the host's own writes have not shown it lately.
fn probe_disk(host: &HostState) {
    let data_dir = &host.settings.data_dir;
    if host.delays.databases_need_probe() {
        host.delays.record_database_sync(measure_database_sync(data_dir).unwrap_or_default());
    }
    let _wait = overdue::begin(WaitKind::DataFolder);
    update_disk_space(host, SimulatedConditions::now().free_bytes);
    if host.delays.needs_probe() {
        // A failed probe counts as a sync without delay. The next write of the log will report the error.
        host.delays.record_sync(diagnosis::measure_sync_time(&data_dir.join(LOG_FOLDER)).unwrap_or_default());
    }
    update_fitness_to_lead(host);
}

/// Measures a sync in the folder of the machines. `None` if that folder is on the log's disk, or cannot be written.
fn measure_database_sync(data_dir: &Path) -> Option<Duration> {
    let _wait = overdue::begin(WaitKind::DataFolder);
    let folder = data_dir.join(MACHINES_FOLDER);
    let machines = fs::symlink_metadata(&folder).ok()?;
    let log = fs::metadata(data_dir.join(LOG_FOLDER)).ok()?;
    let may_be_other_disk = machines.is_symlink() || machines.dev() != log.dev();
    if may_be_other_disk { diagnosis::measure_sync_time(&folder).ok() } else { None }
}

/// The controller that compares this host's delays with those of its peers, and logs each problem when it begins and
/// when it ends. It uses neither the disk nor a thread for blocking work, so that it notices when those hang.
pub(crate) struct DelayMonitor {
    host: Arc<HostState>,
    /// The labels of the problems at the last step.
    logged_problems: Mutex<BTreeSet<&'static str>>,
}

impl DelayMonitor {
    pub(crate) fn new(host: Arc<HostState>) -> Self {
        Self { host, logged_problems: Mutex::default() }
    }
}

impl Controller for DelayMonitor {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("delays", Scope::Host).scan_every(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        let host = &self.host;
        let peers = host.peers.all();
        let others = peers.values().filter(|peer| peer.connected()).filter_map(|peer| peer.condition().disk_ms);
        let others = others.map(|ms| Duration::from_millis(ms.into())).collect();
        let problems = host.delays.advance(INTERVAL, overdue::advance(INTERVAL), others);
        update_fitness_to_lead(host);
        let logged = std::mem::replace(&mut *self.logged_problems.lock(), problems.keys().copied().collect());
        for (_, text) in problems.iter().filter(|(what, _)| !logged.contains(*what)) {
            tracing::warn!("{text}");
        }
        for what in logged.into_iter().filter(|what| !problems.contains_key(what)) {
            tracing::info!(what, "a delay has ended");
        }
        Ok(Next::AtNextScan)
    }
}

/// Decides whether other hosts should lead instead of this one: because its disk is full, its clock is off, or it is
/// held up.
fn update_fitness_to_lead(host: &HostState) {
    compare_clocks(host);
    let clock_off = clock_problem(host, host.clock.now_us());
    if host.clock.set_off(clock_off.is_some()) {
        match &clock_off {
            Some(why) => tracing::error!("{why}"),
            None => tracing::info!("this host's clock agrees with those of the other hosts again"),
        }
    }
    host.leading.set_unfit(host.space.is_full() || clock_off.is_some() || host.delays.is_held_up());
}

/// Measures the free disk space, and logs a change of its level. `simulated` replaces the measurement, for tests.
fn update_disk_space(host: &HostState, simulated: Option<u64>) {
    let settings = &host.settings.disk;
    let data_dir = &host.settings.data_dir;
    // If the disk does not tell, the next write will.
    if let Some(free) = simulated.or_else(|| least_free_bytes(data_dir))
        && let Some(level) = host.space.record_measurement(free, settings)
    {
        match host.space.describe(settings) {
            None => tracing::info!(free_bytes = free, "there is enough disk space again"),
            Some(text) if level == Level::Low => tracing::warn!("{text}"),
            Some(text) => tracing::error!("{text}"),
        }
    }
    let others_full = host.peers.all().values().any(|peer| peer.is_full());
    host.space.set_any_is_full(others_full || host.space.is_full());
}

/// Compares this host's clock with those of the hosts that are not down. Each of these hosts compares the same set of
/// clocks, so all of them find the same median.
fn compare_clocks(host: &HostState) {
    let peers = host.peers.all();
    let up = peers.values().filter(|peer| host.steady_verdict(peer.address.id) != Verdict::Down);
    host.clock.update_median(|| up.filter_map(|peer| peer.clock()).collect());
}

/// The least free space of the data folder and the folders in it, which may be on other disks.
fn least_free_bytes(data_dir: &Path) -> Option<u64> {
    let folders = fs::read_dir(data_dir).into_iter().flatten().flatten().map(|item| item.path());
    let all = folders.filter(|path| path.is_dir()).chain([data_dir.to_owned()]);
    all.filter_map(|folder| free_bytes(&folder).ok()).min()
}

/// This host's condition, as it is sent to another host. `pause` announces by how much the next heartbeat to that host
/// will be later than usual.
pub fn own_condition(host: &HostState, pause: Duration) -> HostCondition {
    let leading = host.leading.condition();
    HostCondition {
        disk_full: host.space.is_full(),
        disk_low: host.space.level() >= Level::Low,
        disk_ms: Some(u32::try_from(host.delays.disk_time().as_millis()).unwrap_or(u32::MAX)),
        disk_stalled: host.delays.is_stalled(),
        held_up: host.delays.is_held_up(),
        has_unstarted: host.findings.need_healing(),
        // Without this count, no other host hands a leadership to this one for the sake of balance.
        leads: if host.delays.is_cooling_down() { None } else { leading.leads },
        clock_us: host.clock.now_us(),
        stretch: host.peers.own_stretch(),
        pause_ms: Some(u32::try_from(pause.as_millis()).unwrap_or(u32::MAX)),
        backups_token: host.backups.token.load(Relaxed),
        backups_branch: host.backups.branch.load(Relaxed),
        client_ca_generation: host.authorities.client_generation.load(Relaxed),
        peer_ca_generation: host.authorities.peer_generation.load(Relaxed),
        ..leading
    }
}

/// Takes in what another host says of its condition.
pub fn record_peer_condition(host: &HostState, peer: &PeerState, condition: &HostCondition) {
    let clock = host.clock.origin(condition.clock_us);
    let previous_clock = peer.record_frame(condition, clock);
    // A new or changed clock is compared at once, and not only at the next interval: a host that has just been elected
    // must know the clocks of its voters before its first entry.
    if previous_clock.is_none_or(|previous| clock.abs_diff(previous) > CLOCK_CHANGE_US) {
        compare_clocks(host);
    }
}

/// Whether another host may get this one's leadership.
pub fn is_fit_to_lead(host: &HostState, peer: &PeerState) -> bool {
    let HostCondition { disk_full, disk_stalled, held_up, stopping, .. } = peer.condition();
    !(disk_full || disk_stalled || held_up || stopping) && peer.clock().is_none_or(|clock| !is_clock_off(host, clock))
}

/// Whether a clock differs from the median of all hosts' clocks by more than `clock.max_offset`.
fn is_clock_off(host: &HostState, clock: ClockOrigin) -> bool {
    Duration::from_micros(host.clock.offset_us(clock).unsigned_abs()) > host.settings.clock.max_offset
}

/// If this host's clock, which shows `now_us`, is too far from the median to give entries their time: a message that
/// says so, and what to do. Otherwise `None`.
pub fn clock_problem(host: &HostState, now_us: u64) -> Option<String> {
    let clock = host.clock.origin(now_us);
    is_clock_off(host, clock).then(|| {
        let offset_us = host.clock.offset_us(clock);
        let offset = format_roughly(Duration::from_secs(offset_us.unsigned_abs() / 1_000_000));
        let direction = if offset_us > 0 { "ahead of" } else { "behind" };
        let max = format_duration(host.settings.clock.max_offset);
        format!(
            "the clock of host {} is {offset} {direction} the median of the hosts' clocks, more than clock.max_offset ({max}): \
             other hosts lead instead, if they can. Synchronize the hosts' clocks; see docs/operating/resources.md",
            host.id()
        )
    })
}

/// Why a group takes no clients' writes, and what to do; `None` if it takes them. They are refused when too few of the
/// voters have enough disk space, so that no majority of them is ever stopped by a full disk.
pub fn disk_space_problem(host: &HostState, members: impl FnOnce() -> ConfState) -> Option<String> {
    if !host.space.any_is_full() {
        return None;
    }
    let me = host.id();
    let is_full = |id| if id == me { host.space.is_full() } else { host.peer(id).is_some_and(|peer| peer.is_full()) };
    let mut full = full_voters(&members(), is_full, |id| host.steady_verdict(id) == Verdict::Down);
    if full.is_empty() && host.space.level() == Level::Reserve {
        // The others may continue without this host, but not with it as their leader.
        full.push(me);
    }
    if full.is_empty() {
        return None;
    }
    let names: Vec<String> = full.iter().map(|id| format!("host {id}")).collect();
    Some(format!(
        "there is too little free disk space for more writes, on {}. Free some there, for example by removing machines and \
         modules that are not needed, or lower disk.free_min; `telegraft status` shows how much is missing",
        names.join(" and ")
    ))
}

/// The voters with full disks, if the voters that have room and are not down are no majority. Otherwise empty. In a
/// joint configuration, both the old and the new voters need such a majority.
fn full_voters(members: &ConfState, is_full: impl Fn(NodeId) -> bool, is_down: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let lacks_majority = |voters: &&Vec<NodeId>| {
        let with_room = voters.iter().filter(|id| !is_full(**id) && !is_down(**id)).count();
        !voters.is_empty() && with_room <= voters.len() / 2
    };
    let lacking = [&members.voters, &members.voters_outgoing].into_iter().filter(lacks_majority);
    let mut full: Vec<NodeId> = lacking.flatten().copied().filter(|id| is_full(*id)).collect();
    full.sort_unstable();
    full.dedup();
    full
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::{DiskSettings, Settings};
    use tonic::transport::Endpoint;

    use super::*;

    fn full(voters: &[NodeId], outgoing: &[NodeId], full: &[NodeId], down: &[NodeId]) -> Vec<NodeId> {
        let members = ConfState { voters: voters.to_vec(), voters_outgoing: outgoing.to_vec(), ..ConfState::default() };
        full_voters(&members, |id| full.contains(&id), |id| down.contains(&id))
    }

    #[test]
    fn writes_need_a_majority_of_the_voters_with_space() {
        let none: [NodeId; 0] = [];
        assert_eq!(full(&[1, 2, 3], &[], &[], &[]), none);
        assert_eq!(full(&[1, 2, 3], &[], &[3], &[]), none, "the others continue without host 3");
        assert_eq!(full(&[1, 2, 3], &[], &[1, 3], &[]), [1, 3]);
        assert_eq!(full(&[1, 2, 3], &[], &[3], &[2]), [3], "host 3 would be needed");
        assert_eq!(full(&[1, 2, 3], &[], &[], &[2, 3]), none, "no disk is to blame");
        assert_eq!(full(&[1, 2, 3], &[], &[4, 5], &[]), none, "they do not vote");
        assert_eq!(full(&[1], &[], &[1], &[]), [1]);
        assert_eq!(full(&[1, 2], &[], &[2], &[]), [2]);
        assert_eq!(full(&[1, 2, 3], &[1, 4, 5], &[4, 5], &[]), [4, 5], "both majorities count");
    }

    #[tokio::test]
    async fn a_host_that_is_full_refuses_writes_and_should_not_lead() {
        let folder = tempfile::tempdir().unwrap();
        let disk = DiskSettings { free_alarm: 2 << 30, free_min: 1 << 30 };
        let settings = Settings { data_dir: folder.path().to_owned(), disk, ..Settings::default() };
        let host = HostState::standalone_for_tests(settings);
        for (mib, refused) in [(5000_u64, false), (1500, false), (1000, true), (1100, true), (1200, false)] {
            update_disk_space(&host, Some(mib << 20));
            update_fitness_to_lead(&host);
            let why = disk_space_problem(&host, || ConfState { voters: vec![1], ..ConfState::default() });
            assert_eq!((why.is_some(), *host.leading.watch_unfit().borrow()), (refused, refused), "{mib} MiB: {why:?}");
            assert!(why.is_none_or(|why| why.contains("on host 1.")));
        }
    }

    #[tokio::test]
    async fn a_host_whose_clock_is_off_stamps_nothing_and_should_not_lead() {
        let host = HostState::standalone_for_tests(Settings::default());
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let [second, third] = [2, 3].map(|id| host.peers.add_for_tests(id, channel.clone()));
        assert!(second.record_stream_opened() && third.record_stream_opened());
        let set = |peer: &PeerState, ahead_s: i64| {
            let clock_us = host.clock.now_us().saturating_add_signed(ahead_s * 1_000_000);
            record_peer_condition(&host, peer, &HostCondition { clock_us, ..HostCondition::default() });
        };
        let off = || clock_problem(&host, host.clock.now_us());
        assert!(off().is_none() && is_fit_to_lead(&host, &second), "nothing is known of the others");
        set(&second, 3600);
        assert!(off().is_none() && !is_fit_to_lead(&host, &second), "of two clocks, the earlier one counts");
        set(&second, -3600);
        assert!(off().is_some_and(|why| why.contains("host 1 is 1h ahead of the median") || why.contains("59m")));
        set(&third, 5);
        assert!(off().is_none() && !is_fit_to_lead(&host, &second), "two of three agree");
        // This host's clock is set to 2099 while it runs: not even one entry gets this time.
        host.clock.simulate(73 * 365 * 86_400 * 1_000_000);
        assert!(off().is_some());
        update_fitness_to_lead(&host);
        assert!(*host.leading.watch_unfit().borrow());
        host.clock.simulate(0);
        update_fitness_to_lead(&host);
        assert!(off().is_none() && !*host.leading.watch_unfit().borrow());
    }

    #[test]
    fn the_free_space_is_that_of_the_fullest_disk() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("log")).unwrap();
        assert!(least_free_bytes(folder.path()).is_some_and(|free| free > 0));
        assert_eq!(least_free_bytes(&folder.path().join("nowhere")), None);
    }
}
