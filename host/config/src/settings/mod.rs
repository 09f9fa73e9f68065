//! The settings of one host: the keys, their meaning, and the defaults. `keys` lists every key once
//! (file key, flag and variable are generated from that list), `load` merges the sources, `check`
//! has the rules for a whole configuration, `units` parses and prints durations and sizes.
//!
//! The sources, in order of precedence: a flag of `telegraft serve`, a `TELEGRAFT_…` variable, the
//! TOML file, the value that the cluster has `stored`, the default. `fixed` has the settings without the storable keys,
//! `setup` what follows from managed certificates, and `exposure` when a host may let strangers in.

mod access;
mod check;
mod events;
mod exposure;
mod fixed;
mod issuers;
mod keys;
mod load;
mod memory;
mod outside;
mod overload;
mod setup;
mod shutdown;
mod stored;
mod telemetry;
mod tls;
mod units;
mod web;

use std::{fmt, net::SocketAddr, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};
use telegraft_ports::Limits;

pub use access::{AccessSettings, DEV_LOCK_FILE, TEST_USER_PREFIX, TEST_USERS_FILE};
pub use events::EventSettings;
pub use exposure::Exposed;
pub use fixed::{FixedRequestSettings, FixedSettings, FixedTlsSettings, UseLiveSettings};
pub use issuers::{ISSUERS_MAX, IssuerSettings, UrlProtection};
pub use keys::{KEYS, Key};
pub use load::{LoadedSettings, Mistake, Mistakes, Origin, Sources, load};
pub use outside::{DestinationSettings, SecretSettings};
pub use overload::OverloadSettings;
pub use setup::JoinTokenText;
pub use shutdown::ShutdownSettings;
pub use stored::{EffectiveSettings, storable_keys};
pub use telemetry::{LogFormat, TelemetrySettings};
pub use tls::{AcmeSettings, Plaintext, PortTlsSettings, PublicCertificateSettings, TlsSettings, host_files};
pub use units::{format_duration, format_roughly, format_size, parse_duration, parse_size};
pub use web::{REFUSED_ORIGIN, WebSettings};

/// All settings of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Settings {
    /// Name of the cluster, if one is created with this host.
    pub cluster: String,
    /// The id of this host in `hosts`. 0 if `hosts` is empty; then the cluster assigns an id.
    pub host_id: u64,
    /// Zone of this host. Hosts in one zone may fail together, such as those in one rack or data center. May be empty.
    pub zone: String,
    /// Peer addresses of members of the cluster that this host joins.
    pub join: Vec<String>,
    /// The join token that was among the items of the key `join`.
    #[serde(skip)]
    pub join_token: JoinTokenText,
    /// Whether `join` is empty because its flag or its variable is, which may be a script's mistake.
    #[serde(skip)]
    pub is_join_given_empty: bool,
    /// File with a join token. Empty: none.
    pub join_token_file: PathBuf,
    /// Folder for the operator's files of the cluster that this host creates. Empty: it creates none by itself.
    pub create: PathBuf,
    /// The recovery file from which a host without a cluster takes its credentials. Empty: none.
    pub recovery_file: PathBuf,
    /// Folder with the host's managed credentials. Empty: see [`Self::credentials_folder`].
    pub credentials_dir: PathBuf,
    /// Folder of the log, the machines' databases and the module cache. Relative to the working directory.
    pub data_dir: PathBuf,
    /// The storage of the log.
    pub log: LogKind,
    /// The memory that this host may use, in bytes. 0: the limit of its container, or else the memory of its computer.
    #[serde(serialize_with = "units::serialize_size")]
    pub memory_max: u64,
    /// Address on which the client API listens.
    pub client_listen: SocketAddr,
    /// Address on which the host listens for its peers' streams.
    pub peer_listen: SocketAddr,
    /// Address on which metrics and health are served over HTTP.
    pub http_listen: SocketAddr,
    /// `name:port` under which clients reach this host; empty: `client_listen`.
    pub client_address: String,
    /// `name:port` under which the other hosts reach this host; empty: `peer_listen`.
    pub peer_address: String,
    /// Whether this host may run without TLS or access control where strangers could reach it. Only an operator sets it.
    pub insecure: bool,
    /// TLS on the three ports.
    pub tls: TlsSettings,
    /// Who may call this host.
    pub access: AccessSettings,
    /// Times and limits of consensus.
    pub raft: RaftSettings,
    /// Limits of client requests.
    pub requests: RequestSettings,
    /// Bounds of what clients can make this host hold.
    pub overload: OverloadSettings,
    /// Bounds of the subscribers of events.
    pub events: EventSettings,
    /// What modules may call besides their destinations.
    pub destinations: DestinationSettings,
    /// How secrets are encrypted.
    pub secrets: SecretSettings,
    /// Initial limits of a new machine, and this host's own limits.
    pub machine: MachineSettings,
    /// Snapshots of the machines.
    pub snapshots: SnapshotSettings,
    /// Backups at intervals.
    pub backups: BackupSettings,
    /// Free disk space.
    pub disk: DiskSettings,
    /// This host's clock.
    pub clock: ClockSettings,
    /// How the cluster restores its redundancy.
    pub heal: HealSettings,
    /// How this host stops.
    pub shutdown: ShutdownSettings,
    /// Which web pages may call this host.
    pub web: WebSettings,
    /// The host's log output, metrics and traces.
    pub telemetry: TelemetrySettings,
    /// The first hosts of the cluster, including this one; the same list on all of them. Read only when the cluster is
    /// created: afterwards the cluster itself keeps the list of its hosts.
    pub hosts: Vec<HostAddress>,
}

/// One host of the cluster, with the addresses that others use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAddress {
    /// The host's id, greater than 0.
    pub id: u64,
    /// `name:port` under which clients reach the host.
    pub client: String,
    /// `name:port` under which other hosts reach the host.
    pub peer: String,
}

/// The storage of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogKind {
    /// RocksDB, on disk.
    Rocksdb,
    /// Memory. The log is lost when the process ends, so this is for tests.
    Memory,
}

impl fmt::Display for LogKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rocksdb => "rocksdb",
            Self::Memory => "memory",
        })
    }
}

/// How a leader confirms that it still leads before a linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadKind {
    /// The leader asks a majority before each read. Correct for any behavior of the clocks.
    ReadIndex,
    /// The leader relies on a majority's reply for the time of [`RaftSettings::lease`]. Correct as long as the rates of
    /// any two hosts' clocks differ by at most [`CLOCK_DRIFT_PERCENT_MAX`], and no clock stops while others run.
    Lease,
}

/// Largest difference between the rates of two hosts' clocks, in percent, for which leases are
/// correct. Quartz drifts by 0.01%, and NTP slews by 0.05%: this margin is wide, because a
/// shorter lease costs little (one round of messages when it expires).
pub const CLOCK_DRIFT_PERCENT_MAX: u32 = 10;

/// Ticks by which a voter's real waiting time may be shorter than its election timeout: after a
/// pause, two ticks come at once, and the third half a tick later (see `server/replica/src/tasks/turn.rs`).
const EARLY_TIMEOUT_TICKS: u32 = 3;

/// Settings of consensus: times (multiples of `tick`) and limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RaftSettings {
    /// Length of one tick of the consensus core.
    #[serde(serialize_with = "units::serialize_duration")]
    pub tick: Duration,
    /// Interval of a leader's heartbeats to its followers.
    #[serde(serialize_with = "units::serialize_duration")]
    pub heartbeat: Duration,
    /// Shortest time without a leader's message before a follower campaigns.
    #[serde(serialize_with = "units::serialize_duration")]
    pub election_min: Duration,
    /// Longest time without a leader's message before a follower campaigns. Always twice `election_min`, since the core
    /// draws from `[min, 2 min)`.
    #[serde(serialize_with = "units::serialize_duration")]
    pub election_max: Duration,
    /// Whether a candidate asks for votes before it raises the term (Ongaro, section 9.6).
    pub pre_vote: bool,
    /// Whether a leader that has not heard from a majority for an election timeout steps down (Ongaro, section 6.2).
    pub check_quorum: bool,
    /// How a leader confirms a linearizable read. Must be the same on all hosts.
    pub read: ReadKind,
    /// Maximum size of the entries in one message to a peer, in bytes. A single larger entry is sent alone.
    #[serde(serialize_with = "units::serialize_size")]
    pub message_bytes_max: u64,
    /// Maximum number of append messages in flight to one follower.
    pub inflight_messages_max: usize,
    /// Maximum size of the append messages in flight to one follower, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub inflight_bytes_max: u64,
    /// Maximum size of the leader's uncommitted proposals, in bytes. Further ones are refused.
    #[serde(serialize_with = "units::serialize_size")]
    pub uncommitted_bytes_max: u64,
    /// Maximum size of the committed entries that are passed to the machine at once, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub apply_bytes_max: u64,
}

impl RaftSettings {
    /// `heartbeat` in ticks. The settings' check ensures that it is a whole number.
    pub fn heartbeat_ticks(&self) -> u32 {
        whole_ticks(self.heartbeat, self.tick)
    }

    /// `election_min` in ticks. The settings' check ensures that it is a whole number.
    pub fn election_ticks(&self) -> u32 {
        whole_ticks(self.election_min, self.tick)
    }

    /// Interval at which a host tells each other host that it is up, even if its groups are quiescent.
    ///
    /// A host counts as silent after `election_min`, so the interval is at most two thirds of that, but at least one
    /// `heartbeat`. It never exceeds two heartbeats, because another host may be set to a shorter `election_min`.
    /// Between idle hosts, the interval is longer, and is announced.
    pub fn host_heartbeat(&self) -> Duration {
        self.heartbeat.max((self.heartbeat * 2).min(self.election_min * 2 / 3))
    }

    /// How long a leader may rely on a majority's reply, counted from its request. `None` if it asks before each read.
    ///
    /// Each voter in that majority has received the leader's request, and refuses to vote for others for at least
    /// `election_min` minus three ticks of its own clock. The lease expires before that, whichever clock is faster.
    pub fn lease(&self) -> Option<Duration> {
        let wait = self.tick * self.election_ticks().saturating_sub(EARLY_TIMEOUT_TICKS);
        (self.read == ReadKind::Lease).then(|| wait * (100 - CLOCK_DRIFT_PERCENT_MAX) / 100)
    }
}

/// The number of whole ticks in `time`.
fn whole_ticks(time: Duration, tick: Duration) -> u32 {
    u32::try_from(time.as_nanos() / tick.as_nanos().max(1)).unwrap_or(u32::MAX)
}

/// Limits of client requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RequestSettings {
    /// Deadline of a call if the client sets none.
    #[serde(serialize_with = "units::serialize_duration")]
    pub timeout: Duration,
    /// Maximum deadline of a call. Longer ones are reduced to it.
    #[serde(serialize_with = "units::serialize_duration")]
    pub timeout_max: Duration,
    /// Maximum size of a request's payload, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub payload_bytes_max: u64,
    /// Maximum number of clients' connections. 0: as many as the limit of open files allows, which also caps a higher
    /// number.
    pub connections_max: u64,
    /// Maximum number of writes that wait on this host, and of linearizable reads. Further ones are refused with
    /// RESOURCE_EXHAUSTED.
    pub pending_max: usize,
}

/// Settings of machines. Some are the initial limits of a new machine: its first activation carries those of the host
/// that proposes it, and later they change only through the log (`telegraft machine limits --set`), because they affect
/// results. The cluster's default limits take precedence over them. The other settings always apply to their own host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MachineSettings {
    /// Initial limit: Wasm fuel of one call.
    pub fuel: u64,
    /// Initial limit: linear memory of one instance, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub memory_bytes: u64,
    /// Initial limit: steps of SQLite's virtual machine in one call.
    pub sql_steps: u64,
    /// Initial limit: rows of one query result.
    pub rows: u64,
    /// Initial limit: size of one query result, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub result_bytes: u64,
    /// Initial limit: size of one reply, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub reply_bytes: u64,
    /// Initial limit: size of one value in a statement, a parameter or a row, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub value_bytes: u64,
    /// Initial limit: size of all rows in all of the module's tables, in bytes, without SQLite's overhead.
    #[serde(serialize_with = "units::serialize_size")]
    pub database_bytes: u64,
    /// Maximum size of a module that this host accepts for upload, in bytes. Checked before the machine's own limit.
    #[serde(serialize_with = "units::serialize_size")]
    pub module_bytes_max: u64,
    /// Memory that compiling one module may use, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub compile_memory_max: u64,
    /// CPU time that compiling one module may use, of all threads together, in whole seconds.
    #[serde(serialize_with = "units::serialize_duration")]
    pub compile_time_max: Duration,
    /// Interval at which a leader makes the replicas compare their effects while there are writes. Zero: never.
    #[serde(serialize_with = "units::serialize_duration")]
    pub digest_interval: Duration,
    /// Number of threads that run reads.
    pub query_threads: usize,
    /// Maximum number of machines whose databases are open at a time. Others are opened when they are used. The limit
    /// of open files may allow fewer.
    pub open_max: usize,
    /// Bytes a second that this host sends for replicas that move to other hosts, in all. Does not apply to a machine
    /// that lacks a replica, or has one on a host that is down.
    #[serde(serialize_with = "units::serialize_size")]
    pub move_rate_max: u64,
    /// Maximum duration of one read, even with a longer deadline. Zero: only the deadline applies.
    #[serde(serialize_with = "units::serialize_duration")]
    pub query_time_max: Duration,
}

impl MachineSettings {
    /// The limits that an activation carries, and that a machine's first activation sets. The limit of a module's size
    /// has its default value: at first only this host's own limit applies.
    pub fn limits(&self) -> telegraft_proto::internal::Limits {
        telegraft_proto::internal::Limits {
            fuel: self.fuel,
            memory_bytes: self.memory_bytes,
            sql_steps: self.sql_steps,
            rows: self.rows,
            result_bytes: self.result_bytes,
            reply_bytes: self.reply_bytes,
            value_bytes: self.value_bytes,
            database_bytes: self.database_bytes,
            module_bytes: 0,
        }
    }
}

/// When a machine is due for a snapshot, after which its log is compacted, and how fast snapshots are sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SnapshotSettings {
    /// Number of entries since the newest snapshot. It grows up to five times with changes of more than 32 MiB.
    pub entries: u64,
    /// Size of the entries since the newest snapshot, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub log_bytes: u64,
    /// Maximum bytes per second that are sent of one snapshot.
    #[serde(serialize_with = "units::serialize_size")]
    pub send_rate_max: u64,
}

/// The backups that this host writes at intervals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackupSettings {
    /// Folder for the backups, or the URL of a bucket, `s3://BUCKET/PREFIX`. Empty: the host writes none.
    pub folder: PathBuf,
    /// Time after which a machine that has changed gets its next backup.
    #[serde(serialize_with = "units::serialize_duration")]
    pub interval: Duration,
    /// Number of regular backups that are kept of each machine, and of the early ones that its archive needs.
    pub kept: usize,
    /// Time after which new entries of a machine's log are archived beside its backups. Zero: never.
    #[serde(serialize_with = "units::serialize_duration")]
    pub log_interval: Duration,
    /// Whether each backup and segment is complete by itself, as below feature level 12. `None`: the location decides.
    #[serde(serialize_with = "units::serialize_or_auto")]
    pub whole_files: Option<bool>,
    /// Time after which all data of a machine's backups is read again. `None`: see [`Self::time_between_checks`].
    #[serde(serialize_with = "units::serialize_duration_or_auto")]
    pub check_interval: Option<Duration>,
    /// Maximum bytes per second that this host reads for those checks.
    #[serde(serialize_with = "units::serialize_size")]
    pub check_rate_max: u64,
    /// Time after which a backup is removed, once it no longer has its machine's present state. Zero: never.
    #[serde(serialize_with = "units::serialize_duration")]
    pub expire_after: Duration,
}

impl BackupSettings {
    /// Whether the host archives logs.
    pub fn archives_logs(&self) -> bool {
        !self.folder.as_os_str().is_empty() && !self.log_interval.is_zero()
    }

    /// The time after which a machine's backups are checked again. By default that is seven intervals: a week, with
    /// daily backups. If fewer backups are kept, it is shorter, so that one of them has always been checked.
    pub fn time_between_checks(&self) -> Duration {
        self.check_interval.unwrap_or(self.interval.saturating_mul(self.kept.clamp(1, 7) as u32))
    }
}

/// The free disk space that a host needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DiskSettings {
    /// Free space below which the host raises a warning, in bytes.
    #[serde(serialize_with = "units::serialize_size")]
    pub free_alarm: u64,
    /// Free space below which the host does not count for clients' writes, in bytes. They are refused unless a majority
    /// of a machine's voters has more.
    #[serde(serialize_with = "units::serialize_size")]
    pub free_min: u64,
}

/// What this host's clock must be like.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClockSettings {
    /// Largest difference between this host's clock and the median of the hosts' clocks at which this host gives
    /// entries their time.
    #[serde(serialize_with = "units::serialize_duration")]
    pub max_offset: Duration,
}

/// How the cluster restores its redundancy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HealSettings {
    /// Time without a host after which its replicas move to others, and for which it must be back before it gets some
    /// again.
    #[serde(serialize_with = "units::serialize_duration")]
    pub after: Duration,
}

const MIB: u64 = 1024 * 1024;

impl Default for Settings {
    fn default() -> Self {
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            cluster: "telegraft".into(),
            host_id: 0,
            zone: String::new(),
            join: Vec::new(),
            join_token: JoinTokenText::default(),
            is_join_given_empty: false,
            join_token_file: PathBuf::new(),
            create: PathBuf::new(),
            recovery_file: PathBuf::new(),
            credentials_dir: PathBuf::new(),
            data_dir: "data".into(),
            log: LogKind::Rocksdb,
            memory_max: 0,
            client_listen: loopback(7400),
            peer_listen: loopback(7401),
            http_listen: loopback(7402),
            client_address: String::new(),
            peer_address: String::new(),
            insecure: false,
            tls: TlsSettings::default(),
            access: AccessSettings::default(),
            raft: RaftSettings {
                tick: Duration::from_millis(10),
                heartbeat: Duration::from_millis(50),
                election_min: Duration::from_millis(150),
                election_max: Duration::from_millis(300),
                pre_vote: true,
                check_quorum: true,
                read: ReadKind::ReadIndex,
                message_bytes_max: MIB,
                inflight_messages_max: 256,
                inflight_bytes_max: 16 * MIB,
                uncommitted_bytes_max: 64 * MIB,
                apply_bytes_max: 4 * MIB,
            },
            requests: RequestSettings {
                timeout: Duration::from_secs(5),
                timeout_max: Duration::from_secs(60),
                payload_bytes_max: MIB,
                connections_max: 0,
                pending_max: 16_384,
            },
            overload: OverloadSettings::default(),
            events: EventSettings::default(),
            destinations: DestinationSettings::default(),
            secrets: SecretSettings::default(),
            machine: MachineSettings::default(),
            snapshots: SnapshotSettings { entries: 100_000, log_bytes: 256 * MIB, send_rate_max: 100 * MIB },
            backups: BackupSettings {
                folder: PathBuf::new(),
                interval: Duration::from_secs(24 * 3600),
                kept: 7,
                whole_files: None,
                log_interval: Duration::from_secs(60),
                check_interval: None,
                check_rate_max: 16 * MIB,
                expire_after: Duration::ZERO,
            },
            disk: DiskSettings { free_alarm: 1024 * MIB, free_min: 512 * MIB },
            clock: ClockSettings { max_offset: Duration::from_secs(10) },
            heal: HealSettings { after: Duration::from_secs(300) },
            shutdown: ShutdownSettings::default(),
            web: WebSettings::default(),
            telemetry: TelemetrySettings::default(),
            hosts: Vec::new(),
        }
    }
}

impl Default for MachineSettings {
    fn default() -> Self {
        Self {
            fuel: Limits::DEFAULT.fuel,
            memory_bytes: Limits::DEFAULT.memory_bytes,
            sql_steps: Limits::DEFAULT.sql_steps,
            rows: Limits::DEFAULT.rows,
            result_bytes: Limits::DEFAULT.result_bytes,
            reply_bytes: Limits::DEFAULT.reply_bytes,
            value_bytes: Limits::DEFAULT.value_bytes,
            database_bytes: Limits::DEFAULT.database_bytes,
            module_bytes_max: 32 * MIB,
            // A Python module of 20 MB takes a minute on a slow core.
            compile_memory_max: 4096 * MIB,
            compile_time_max: Duration::from_secs(300),
            digest_interval: Duration::from_secs(10),
            open_max: 1_000,
            move_rate_max: 8 * MIB,
            query_threads: 2,
            query_time_max: Duration::from_secs(60),
        }
    }
}
