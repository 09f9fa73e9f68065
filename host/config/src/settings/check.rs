//! Rules for a whole configuration. Single values are checked when they are parsed.

use std::{net::SocketAddr, time::Duration};

use telegraft_object_store::Location;
use telegraft_ports::limits::{Limits, MODULE_BYTES_MAX};

use super::{DiskSettings, ReadKind, Settings, format_duration, format_size};

/// A broken rule, and the keys that it involves. The first key is the one to change.
#[derive(PartialEq, Eq)]
pub(super) struct Finding {
    pub keys: Vec<&'static str>,
    pub message: String,
}

/// Maximum length of a cluster's name, which is sent in the metadata of every stream.
const CLUSTER_NAME_MAX: usize = 63;
/// Maximum number of hosts in the settings. More hosts may join later.
const HOSTS_MAX: usize = 15;
/// Bytes of an entry that are reserved for fields other than the payload.
const ENTRY_OVERHEAD: u64 = 4096;
/// Minimum election timeout with leases, in ticks. With fewer, leases would be too short to be useful.
const LEASE_ELECTION_TICKS_MIN: u32 = 6;

/// Minimum interval between two comparisons of the replicas. Each one costs one entry, and one more per host.
const DIGEST_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Minimum time limit for compiling. The system limits a process's CPU time in whole seconds.
const COMPILE_TIME_MIN: Duration = Duration::from_secs(1);

/// Minimum time limit for a read. Reading one page from a slow disk may take this long.
const QUERY_TIME_MIN: Duration = Duration::from_millis(10);

/// Minimum of `clock.max_offset`. Hosts learn each other's time from messages, which may be delayed on a busy network.
const CLOCK_OFFSET_MIN: Duration = Duration::from_secs(1);

/// Minimum of `disk.free_min`. A quarter of it must suffice for the files that the log writes next.
const DISK_FREE_MIN: u64 = 256 << 20;

/// Maximum of `backups.kept`.
pub(super) const BACKUPS_KEPT_MAX: usize = 100_000;

/// Returns every rule that the settings break.
pub(super) fn check(settings: &Settings) -> Vec<Finding> {
    let mut findings = Findings(Vec::new());
    check_identity(settings, &mut findings);
    check_listeners(settings, &mut findings);
    check_hosts(settings, &mut findings);
    settings.tls.mistakes().into_iter().for_each(|(key, message)| findings.push(&[key], message));
    settings.setup_mistakes().into_iter().for_each(|(key, message)| findings.push(&[key], message));
    if settings.tls.acme.is_on() && settings.secrets.key_file.as_os_str().is_empty() {
        let other = if settings.tls.acme.domains.is_empty() { "tls.acme.url" } else { "tls.acme.domains" };
        let message = format!("must be set together with {other}: it encrypts the certificates' keys");
        findings.push(&["secrets.key_file"], message);
    }
    check_times(settings, &mut findings);
    check_ranges(settings, &mut findings);
    settings.access.broken_rules().into_iter().for_each(|(key, why)| findings.push(&[key], why));
    for (keys, message) in settings.overload.mistakes(settings.requests.payload_bytes_max) {
        findings.push(&keys, message);
    }
    settings.events.mistakes().into_iter().for_each(|(key, message)| findings.push(&[key], message));
    check_disk(&settings.disk, &mut findings);
    check_clock(settings.clock.max_offset, &mut findings);
    if settings.heal.after < Duration::from_secs(1) {
        findings.push(
            &["heal.after"],
            "must be at least 1s; `telegraft cluster healing pause` switches healing off".to_owned(),
        );
    }
    settings.web.mistakes().into_iter().for_each(|(key, message)| findings.push(&[key], message));
    check_log_level(&settings.telemetry.log_level, &mut findings);
    if let Some(why) = settings.telemetry.endpoint_mistake() {
        findings.push(&["telemetry.trace_endpoint"], why);
    }
    if let Err(why) = Location::check(&settings.backups.folder) {
        findings.push(&["backups.folder"], why.to_string());
    }
    findings.0
}

struct Findings(Vec<Finding>);

impl Findings {
    fn push(&mut self, keys: &[&'static str], message: String) {
        self.0.push(Finding { keys: keys.to_vec(), message });
    }
}

/// Checks the cluster's name, this host's id, the addresses that it advertises or joins, and its data folder.
fn check_identity(settings: &Settings, findings: &mut Findings) {
    let name = &settings.cluster;
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.len() > CLUSTER_NAME_MAX || !name.chars().all(allowed) {
        findings.push(
            &["cluster"],
            format!("must be 1 to {CLUSTER_NAME_MAX} letters (a-z, A-Z), digits, '-', '_' or '.', but is {name:?}"),
        );
    }
    let id = settings.host_id;
    let hosts = &settings.hosts;
    if !hosts.is_empty() && !hosts.iter().any(|host| host.id == id) {
        let known: Vec<String> = hosts.iter().map(|host| host.id.to_string()).collect();
        let known = known.join(", ");
        let message = if id == 0 {
            format!("is not set; `hosts` lists the ids {known}: set the one of this host")
        } else {
            format!("{id} is not in `hosts`, which lists the ids {known}")
        };
        findings.push(&["host_id", "hosts"], message);
    }
    let own = [("client_address", &settings.client_address), ("peer_address", &settings.peer_address)];
    let own = own.into_iter().filter(|(_, address)| !address.is_empty());
    for (key, address) in own.chain(settings.join.iter().map(|address| ("join", address))) {
        if let Err(why) = check_reachable(address) {
            findings.push(&[key], format!("{address:?} {why}"));
        }
    }
    if settings.data_dir.as_os_str().is_empty() {
        findings.push(&["data_dir"], "must name a folder".into());
    }
}

/// Reports each pair of the host's three listeners that would need the same port on the same address.
fn check_listeners(settings: &Settings, findings: &mut Findings) {
    // Each listener is compared with those before it, so that a conflict is reported once.
    let addresses: [(&'static str, SocketAddr); 3] = [
        ("client_listen", settings.client_listen),
        ("peer_listen", settings.peer_listen),
        ("http_listen", settings.http_listen),
    ];
    for (position, (key, address)) in addresses.iter().enumerate() {
        for (earlier_key, earlier) in addresses.iter().take(position) {
            // A wildcard occupies the port on every address. Port 0 lets the system choose, so it
            // never conflicts.
            let shares_ip =
                address.ip() == earlier.ip() || address.ip().is_unspecified() || earlier.ip().is_unspecified();
            if shares_ip && address.port() == earlier.port() && address.port() != 0 {
                findings
                    .push(&[key, earlier_key], format!("{address} uses the same port as {earlier_key} ({earlier})"));
            }
        }
    }
}

/// Reports the mistakes in the list `hosts`: too many hosts, an id that is 0 or repeated, and an address that is
/// repeated or at which others could not reach a host.
fn check_hosts(settings: &Settings, findings: &mut Findings) {
    let hosts = &settings.hosts;
    if hosts.len() > HOSTS_MAX {
        findings.push(&["hosts"], format!("has {} hosts; at most {HOSTS_MAX} are allowed", hosts.len()));
    }
    let mut ids: Vec<u64> = Vec::new();
    let mut addresses: Vec<&str> = Vec::new();
    for host in hosts {
        if host.id == 0 {
            findings.push(&["hosts"], "an id must be greater than 0".into());
        } else if ids.contains(&host.id) {
            findings.push(&["hosts"], format!("id {} is listed twice", host.id));
        }
        ids.push(host.id);
        for (name, address) in [("client", &host.client), ("peer", &host.peer)] {
            if let Err(why) = check_reachable(address) {
                findings.push(&["hosts"], format!("{name} of host {}: {address:?} {why}", host.id));
            } else if addresses.contains(&address.as_str()) {
                findings.push(&["hosts"], format!("{name} of host {}: {address} is used twice", host.id));
            }
            addresses.push(address);
        }
    }
}

/// Checks that other hosts can connect to an address: it must have the form `name:port`, with neither a wildcard nor
/// port 0.
fn check_reachable(address: &str) -> Result<(), &'static str> {
    const SHAPE: &str = "is not an address: write, for example, 10.0.0.1:7400 or name:7400";
    let (name, port) = address.rsplit_once(':').ok_or(SHAPE)?;
    match port.parse::<u16>() {
        Err(_) => return Err(SHAPE),
        Ok(0) => return Err("has port 0, which is not a port to connect to"),
        Ok(_) => {}
    }
    let name = match name.strip_prefix('[') {
        Some(inner) => {
            let inner = inner.strip_suffix(']').ok_or(SHAPE)?;
            inner.parse::<std::net::Ipv6Addr>().map_err(|_| SHAPE)?;
            inner
        }
        None if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) => {
            return Err(SHAPE);
        }
        None => name,
    };
    match name.parse::<std::net::IpAddr>() {
        Ok(ip) if ip.is_unspecified() => Err("is a wildcard: give the address that the other hosts use"),
        _ => Ok(()),
    }
}

/// Checks the durations of consensus, machines and requests, and how they relate to each other.
fn check_times(settings: &Settings, findings: &mut Findings) {
    let raft = &settings.raft;
    if raft.tick < Duration::from_millis(1) || raft.tick > Duration::from_secs(1) {
        findings.push(&["raft.tick"], format!("must be 1ms to 1s, but is {}", format_duration(raft.tick)));
    } else {
        for (key, time) in [("raft.heartbeat", raft.heartbeat), ("raft.election_min", raft.election_min)] {
            if time.is_zero() || time.as_nanos() % raft.tick.as_nanos() != 0 {
                let time = format_duration(time);
                let tick = format_duration(raft.tick);
                findings.push(&[key, "raft.tick"], format!("must be a multiple of raft.tick ({tick}), but is {time}"));
            } else if time.as_nanos() / raft.tick.as_nanos() > 1_000_000 {
                findings.push(&[key, "raft.tick"], "is more than a million ticks".into());
            }
        }
    }
    if raft.election_min <= raft.heartbeat {
        let election = format_duration(raft.election_min);
        let heartbeat = format_duration(raft.heartbeat);
        findings.push(
            &["raft.election_min", "raft.heartbeat"],
            format!("must be longer than raft.heartbeat ({heartbeat}), ideally three times as long, but is {election}"),
        );
    }
    if raft.election_min.checked_mul(2) != Some(raft.election_max) {
        let twice = format_duration(raft.election_min.saturating_mul(2));
        findings.push(
            &["raft.election_max", "raft.election_min"],
            format!("must be twice raft.election_min ({twice}), but is {}", format_duration(raft.election_max)),
        );
    }
    if raft.read == ReadKind::Lease {
        check_lease(settings, findings);
    }
    let interval = settings.machine.digest_interval;
    if !interval.is_zero() && interval < DIGEST_INTERVAL_MIN {
        let least = format_duration(DIGEST_INTERVAL_MIN);
        let interval = format_duration(interval);
        findings
            .push(&["machine.digest_interval"], format!("must be 0s (never) or at least {least}, but is {interval}"));
    }
    let query = settings.machine.query_time_max;
    if !query.is_zero() && query < QUERY_TIME_MIN {
        let least = format_duration(QUERY_TIME_MIN);
        let query = format_duration(query);
        findings.push(
            &["machine.query_time_max"],
            format!("must be 0s (only the client's deadline applies) or at least {least}, but is {query}"),
        );
    }
    let compile = settings.machine.compile_time_max;
    if compile < COMPILE_TIME_MIN {
        let least = format_duration(COMPILE_TIME_MIN);
        let compile = format_duration(compile);
        findings.push(&["machine.compile_time_max"], format!("must be at least {least}, but is {compile}"));
    }
    let requests = &settings.requests;
    for (key, time) in [("requests.timeout", requests.timeout), ("requests.timeout_max", requests.timeout_max)] {
        if time.is_zero() {
            findings.push(&[key], "must be longer than 0".into());
        }
    }
    if requests.timeout > requests.timeout_max {
        let max = format_duration(requests.timeout_max);
        findings.push(
            &["requests.timeout", "requests.timeout_max"],
            format!(
                "must not be longer than requests.timeout_max ({max}), but is {}",
                format_duration(requests.timeout)
            ),
        );
    }
}

/// Reports the settings under which reads by lease would be unsafe. Called only if `raft.read` is `lease`.
fn check_lease(settings: &Settings, findings: &mut Findings) {
    let raft = &settings.raft;
    if !raft.check_quorum {
        findings.push(
            &["raft.read", "raft.check_quorum"],
            "lease needs raft.check_quorum = true: without it, voters do not wait for a leader's lease to expire"
                .into(),
        );
    }
    if !raft.tick.is_zero() && raft.election_ticks() < LEASE_ELECTION_TICKS_MIN {
        findings.push(
            &["raft.read", "raft.election_min", "raft.tick"],
            format!(
                "lease needs a raft.election_min of at least {LEASE_ELECTION_TICKS_MIN} ticks, but it is {}",
                raft.election_ticks()
            ),
        );
    }
}

/// Checks that each number is in its range, and that the limits of consensus leave room for the largest message.
fn check_ranges(settings: &Settings, findings: &mut Findings) {
    let raft = &settings.raft;
    let requests = &settings.requests;
    let machine = &settings.machine;
    let snapshots = &settings.snapshots;
    // The key, its value, its minimum and its maximum.
    let numbers: [(&'static str, u64, u64, u64); 27] = [
        ("raft.message_bytes_max", raft.message_bytes_max, 1024, 64 << 20),
        ("raft.inflight_messages_max", raft.inflight_messages_max as u64, 1, 65_536),
        ("raft.inflight_bytes_max", raft.inflight_bytes_max, 1024, 4 << 30),
        ("raft.uncommitted_bytes_max", raft.uncommitted_bytes_max, 1024, 16 << 30),
        ("raft.apply_bytes_max", raft.apply_bytes_max, 1024, 1 << 30),
        ("requests.payload_bytes_max", requests.payload_bytes_max, 1, 64 << 20),
        ("requests.pending_max", requests.pending_max as u64, 1, 1 << 24),
        ("machine.fuel", machine.fuel, 1, Limits::MAX.fuel),
        ("machine.memory_bytes", machine.memory_bytes, 65_536, Limits::MAX.memory_bytes),
        ("machine.sql_steps", machine.sql_steps, 1, Limits::MAX.sql_steps),
        ("machine.rows", machine.rows, 1, Limits::MAX.rows),
        ("machine.result_bytes", machine.result_bytes, 1, Limits::MAX.result_bytes),
        ("machine.reply_bytes", machine.reply_bytes, 1, Limits::MAX.reply_bytes),
        ("machine.value_bytes", machine.value_bytes, Limits::MIN.value_bytes, Limits::MAX.value_bytes),
        ("machine.database_bytes", machine.database_bytes, 1, Limits::MAX.database_bytes),
        ("machine.module_bytes_max", machine.module_bytes_max, 1, MODULE_BYTES_MAX),
        ("machine.compile_memory_max", machine.compile_memory_max, 1 << 20, 1 << 40),
        ("machine.open_max", machine.open_max as u64, 1, 100_000),
        ("machine.query_threads", machine.query_threads as u64, 1, 256),
        ("snapshots.entries", snapshots.entries, 10, u64::MAX),
        ("snapshots.log_bytes", snapshots.log_bytes, 64 << 10, u64::MAX),
        ("machine.move_rate_max", machine.move_rate_max, 256 << 10, 1 << 40),
        ("snapshots.send_rate_max", snapshots.send_rate_max, 64 << 10, u64::MAX),
        ("backups.interval", settings.backups.interval.as_secs(), 1, u64::MAX),
        ("backups.check_interval", settings.backups.time_between_checks().as_secs(), 1, u64::MAX),
        ("backups.check_rate_max", settings.backups.check_rate_max, 1, u64::MAX),
        ("backups.kept", settings.backups.kept as u64, 1, BACKUPS_KEPT_MAX as u64),
    ];
    for (key, value, min, max) in numbers {
        if value < min || value > max {
            findings.push(&[key], format!("must be {min} to {max}, but is {value}"));
        }
    }
    if requests.payload_bytes_max.saturating_add(ENTRY_OVERHEAD) > raft.uncommitted_bytes_max {
        findings.push(
            &["raft.uncommitted_bytes_max", "requests.payload_bytes_max"],
            format!("must be at least requests.payload_bytes_max plus {ENTRY_OVERHEAD} bytes"),
        );
    }
    if raft.inflight_bytes_max < raft.message_bytes_max {
        findings.push(
            &["raft.inflight_bytes_max", "raft.message_bytes_max"],
            "must be at least raft.message_bytes_max".into(),
        );
    }
}

/// Reports a `disk.free_min` that leaves the log too little room, or else a `disk.free_alarm` that is below it.
fn check_disk(disk: &DiskSettings, findings: &mut Findings) {
    let alarm = format_size(disk.free_alarm);
    let min = format_size(disk.free_min);
    if disk.free_min < DISK_FREE_MIN {
        let least = format_size(DISK_FREE_MIN);
        findings.push(
            &["disk.free_min"],
            format!("must be at least {least}, which the log and its compaction may need, but is {min}"),
        );
    } else if disk.free_alarm < disk.free_min {
        findings.push(
            &["disk.free_alarm", "disk.free_min"],
            format!("must not be less than disk.free_min ({min}), so that the warning comes first, but is {alarm}"),
        );
    }
}

fn check_clock(max_offset: Duration, findings: &mut Findings) {
    if max_offset < CLOCK_OFFSET_MIN {
        let least = format_duration(CLOCK_OFFSET_MIN);
        let offset = format_duration(max_offset);
        findings.push(&["clock.max_offset"], format!("must be at least {least}, but is {offset}"));
    }
}

/// Reports a `telemetry.log_level` that is not a list of levels and `target=level` pairs, such as `info,h2=warn`.
fn check_log_level(text: &str, findings: &mut Findings) {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    let valid = |part: &str| match part.split_once('=') {
        Some((target, level)) => !target.trim().is_empty() && LEVELS.contains(&level.trim()),
        None => LEVELS.contains(&part.trim()),
    };
    if !text.split(',').all(valid) {
        findings.push(
            &["telemetry.log_level"],
            format!(
                "must be one of {}, or a comma-separated list of these and target=level, but is {text:?}",
                LEVELS.join(", ")
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::HostAddress;

    fn host(id: u64, client: &str, peer: &str) -> HostAddress {
        HostAddress { id, client: client.into(), peer: peer.into() }
    }

    /// The keys that are reported after a change to the default settings.
    fn keys(change: impl FnOnce(&mut Settings)) -> Vec<&'static str> {
        let mut settings = Settings::default();
        change(&mut settings);
        check(&settings).iter().map(|finding| finding.keys[0]).collect()
    }

    #[test]
    fn the_defaults_break_no_rule() {
        assert_eq!(keys(|_| {}), [""; 0]);
    }

    #[test]
    fn the_host_must_be_one_of_the_hosts_if_they_are_listed() {
        assert_eq!(keys(|s| s.host_id = 2), [""; 0]);
        assert_eq!(keys(|s| s.hosts.push(host(2, "a:1", "a:2"))), ["host_id"]);
        assert_eq!(keys(|s| (s.host_id, s.hosts) = (2, vec![host(2, "a:1", "a:2")])), [""; 0]);
    }

    #[test]
    fn hosts_must_differ() {
        let with = |other| keys(|s| (s.host_id, s.hosts) = (1, vec![host(1, "one:1", "one:2"), other]));
        assert_eq!(with(host(1, "a:1", "a:2")), ["hosts"]);
        assert_eq!(with(host(2, "one:2", "a:2")), ["hosts"]);
        assert_eq!(with(host(2, "a:1", "a:2")), [""; 0]);
    }

    #[test]
    fn a_host_must_have_an_address_that_others_can_connect_to() {
        for address in
            ["", "a", "a:", "a:0", "a:99999", ":7", "a b:7", "0.0.0.0:7", "[::]:7", "[::1:7", "::1:7", "http://a:7"]
        {
            assert_eq!(keys(|s| s.join.push(address.into())), ["join"], "{address:?}");
            let listed = keys(|s| (s.host_id, s.hosts) = (2, vec![host(2, address, "a:2")]));
            assert_eq!(listed, ["hosts"], "{address:?}");
        }
        for address in ["a:1", "10.0.0.1:7400", "[::1]:7400", "chat-1.example.org:80"] {
            assert_eq!(keys(|s| s.peer_address = address.into()), [""; 0], "{address:?}");
        }
    }

    #[test]
    fn listeners_must_not_conflict() {
        assert_eq!(keys(|s| s.peer_listen = s.client_listen), ["peer_listen"]);
        assert_eq!(keys(|s| s.http_listen = SocketAddr::from(([0, 0, 0, 0], 7400))), ["http_listen"]);
        assert_eq!(keys(|s| s.http_listen = SocketAddr::from(([127, 0, 0, 2], 7400))), [""; 0]);
        assert_eq!(
            keys(|s| {
                s.http_listen.set_port(0);
                s.peer_listen.set_port(0);
            }),
            [""; 0]
        );
    }

    #[test]
    fn times_must_be_whole_ticks_in_the_right_order() {
        let ms = Duration::from_millis;
        assert_eq!(keys(|s| s.raft.heartbeat = ms(55)), ["raft.heartbeat"]);
        assert_eq!(keys(|s| s.raft.tick = ms(0)), ["raft.tick"]);
        assert_eq!(keys(|s| s.raft.heartbeat = ms(150)), ["raft.election_min"]);
        assert_eq!(keys(|s| s.raft.election_max = ms(310)), ["raft.election_max"]);
        assert_eq!(keys(|s| s.raft.election_min = ms(155)), ["raft.election_min", "raft.election_max"]);
        assert_eq!(keys(|s| s.requests.timeout = ms(60_001)), ["requests.timeout"]);
        let settings = Settings::default();
        assert_eq!((settings.raft.heartbeat_ticks(), settings.raft.election_ticks()), (5, 15));
    }

    #[test]
    fn the_digest_interval_is_zero_or_at_least_the_minimum() {
        assert_eq!(keys(|s| s.machine.digest_interval = Duration::ZERO), [""; 0]);
        assert_eq!(keys(|s| s.machine.digest_interval = Duration::from_millis(99)), ["machine.digest_interval"]);
        assert_eq!(keys(|s| s.machine.digest_interval = Duration::from_millis(100)), [""; 0]);
    }

    #[test]
    fn a_module_may_take_at_least_a_second_and_a_mebibyte_to_compile() {
        assert_eq!(keys(|s| s.machine.compile_time_max = Duration::from_millis(999)), ["machine.compile_time_max"]);
        assert_eq!(keys(|s| s.machine.compile_time_max = Duration::from_secs(1)), [""; 0]);
        assert_eq!(keys(|s| s.machine.compile_memory_max = (1 << 20) - 1), ["machine.compile_memory_max"]);
        assert_eq!(keys(|s| s.machine.compile_memory_max = 1 << 20), [""; 0]);
    }

    #[test]
    fn the_query_time_is_zero_or_at_least_the_minimum() {
        assert_eq!(keys(|s| s.machine.query_time_max = Duration::ZERO), [""; 0]);
        assert_eq!(keys(|s| s.machine.query_time_max = Duration::from_millis(9)), ["machine.query_time_max"]);
        assert_eq!(keys(|s| s.machine.query_time_max = Duration::from_millis(10)), [""; 0]);
        assert_eq!(keys(|s| s.machine.query_time_max = Duration::MAX), [""; 0]);
    }

    #[test]
    fn a_lease_needs_check_quorum_and_a_long_election_timeout() {
        let lease = |change: fn(&mut Settings)| {
            keys(|s| {
                s.raft.read = ReadKind::Lease;
                change(s);
            })
        };
        assert_eq!(lease(|_| {}), [""; 0]);
        assert_eq!(lease(|s| s.raft.check_quorum = false), ["raft.read"]);
        assert_eq!(keys(|s| s.raft.check_quorum = false), [""; 0], "without leases it may be off");
        let short = |s: &mut Settings| {
            (s.raft.heartbeat, s.raft.election_min) = (s.raft.tick, s.raft.tick * 5);
            s.raft.election_max = s.raft.tick * 10;
        };
        assert_eq!((keys(short), lease(short)), (vec![], vec!["raft.read"]));
    }

    #[test]
    fn a_lease_ends_before_the_election_timeout_of_the_fastest_clock() {
        let mut settings = Settings::default();
        assert_eq!(settings.raft.lease(), None);
        settings.raft.read = ReadKind::Lease;
        assert_eq!(settings.raft.lease(), Some(Duration::from_millis(108)), "nine tenths of 15 - 3 ticks of 10 ms");
        settings.raft.tick = Duration::from_millis(100);
        assert_eq!(settings.raft.lease(), Some(Duration::ZERO), "no lease rather than an unsafe one");
    }

    #[test]
    fn numbers_must_be_in_range() {
        assert_eq!(keys(|s| s.machine.fuel = 0), ["machine.fuel"]);
        assert_eq!(keys(|s| s.machine.query_threads = 0), ["machine.query_threads"]);
        assert_eq!(keys(|s| s.machine.open_max = 0), ["machine.open_max"]);
        assert_eq!(keys(|s| s.raft.uncommitted_bytes_max = 1 << 20), ["raft.uncommitted_bytes_max"]);
        assert_eq!(keys(|s| s.raft.inflight_bytes_max = 1 << 19), ["raft.inflight_bytes_max"]);
    }

    #[test]
    fn the_disk_needs_a_reserve_and_the_alarm_comes_first() {
        let disk =
            |alarm: u64, min: u64| keys(|s| s.disk = DiskSettings { free_alarm: alarm << 20, free_min: min << 20 });
        assert_eq!(disk(256, 256), [""; 0]);
        assert_eq!(disk(500, 255), ["disk.free_min"]);
        assert_eq!(disk(499, 500), ["disk.free_alarm"]);
    }

    #[test]
    fn clocks_may_differ_by_a_second() {
        assert_eq!(keys(|s| s.clock.max_offset = Duration::from_millis(999)), ["clock.max_offset"]);
        assert_eq!(keys(|s| s.clock.max_offset = Duration::from_secs(1)), [""; 0]);
    }

    #[test]
    fn log_levels_must_be_known() {
        for level in ["info", "off", "warn,telegraft=debug", "h2=error, info"] {
            assert_eq!(keys(|s| s.telemetry.log_level = level.into()), [""; 0], "{level}");
        }
        for level in ["", "inof", "info,", "=debug", "a=loud"] {
            assert_eq!(keys(|s| s.telemetry.log_level = level.into()), ["telemetry.log_level"], "{level}");
        }
    }

    #[test]
    fn backups_go_to_a_folder_or_a_bucket() {
        for place in ["", "backups", "/mnt/backups", "s3://backups", "s3://backups/eu/telegraft"] {
            assert_eq!(keys(|s| s.backups.folder = place.into()), [""; 0], "{place}");
        }
        for place in ["s3://", "s3://key:secret@backups", "https://backups"] {
            assert_eq!(keys(|s| s.backups.folder = place.into()), ["backups.folder"], "{place}");
        }
    }

    #[test]
    fn cluster_names_must_be_plain() {
        for name in ["", "two words", "ä", &"x".repeat(64)] {
            assert_eq!(keys(|s| s.cluster = name.into()), ["cluster"], "{name:?}");
        }
    }
}
