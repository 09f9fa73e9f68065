//! The list of all keys, with each key's path in the file, its help text, and how its value is parsed. The flags of
//! `telegraft serve` and the `TELEGRAFT_…` variables are generated from this list, so all keys have them.

use std::{net::SocketAddr, time::Duration};

use super::{
    HostAddress, IssuerSettings, LogFormat, LogKind, Plaintext, ReadKind, Settings, parse_duration, parse_size,
};

/// A value in the form in which its source has it.
pub(super) enum Input<'a> {
    /// A value from the settings file.
    Toml(&'a toml::Value),
    /// A value from a flag or an environment variable.
    Text(&'a str),
}

/// The key of one setting.
pub struct Key {
    /// Path in the file, for example `raft.tick`.
    pub path: &'static str,
    /// The description of the setting, in one line.
    pub help: &'static str,
    /// The placeholder for the value in the help text.
    pub shape: &'static str,
    pub(super) set: fn(&mut Settings, &Input<'_>) -> Result<(), String>,
}

impl Key {
    /// The name of the flag without the dashes, for example `raft-tick`.
    pub fn flag(&self) -> String {
        self.path.replace(['.', '_'], "-")
    }

    /// The name of the environment variable, for example `TELEGRAFT_RAFT_TICK`.
    pub fn variable(&self) -> String {
        format!("TELEGRAFT_{}", self.path.replace('.', "_").to_uppercase())
    }
}

macro_rules! keys {
    ($($path:literal, $($field:ident).+, $read:ident, $shape:literal, $help:literal;)+) => {
        /// All keys, in the order of the settings file.
        pub const KEYS: &[Key] = &[$(Key {
            path: $path,
            help: $help,
            shape: $shape,
            set: |settings, input| {
                settings.$($field).+ = $read(input)?;
                Ok(())
            },
        }),+];
    };
}

keys! {
    "cluster", cluster, text, "NAME", "Name of the cluster that is created with this host";
    "host_id", host_id, count, "ID", "Id of this host in `hosts`, 1 if it is not set; 0 if `hosts` is empty";
    "zone", zone, text, "NAME", "Zone of this host: hosts in one zone may fail together, so replicas are placed in different ones";
    "create", create, path, "DIR", "Create a cluster with TLS and access control, and write the admin's profile and the recovery file to this folder";
    "join", join, texts, "TOKEN|ADDR,…", "Join token from `telegraft cluster invite`, or peer addresses of members of the cluster that this host joins";
    "join_token_file", join_token_file, path, "FILE", "File with a join token; a member needs it no longer";
    "recovery_file", recovery_file, path, "FILE", "Recovery file from which a host without a cluster takes its credentials, for `telegraft cluster init` or `join`";
    "credentials_dir", credentials_dir, path, "DIR", "Folder for the cluster's CAs and the key of secrets; empty: `credentials` in data_dir";
    "data_dir", data_dir, path, "DIR", "Folder for the log, the databases and the module cache";
    "log", log, log_kind, "KIND", "Where log entries are kept: rocksdb, or memory (for tests; lost at exit)";
    "memory_max", memory_max, size, "SIZE", "Memory that this host may use; 0: the limit of its container, or else the memory of its computer";
    "client_listen", client_listen, socket, "ADDR", "Address on which the client API listens";
    "peer_listen", peer_listen, socket, "ADDR", "Address on which the host listens for other hosts";
    "http_listen", http_listen, socket, "ADDR", "Address on which metrics and health are served over HTTP";
    "client_address", client_address, text, "ADDR", "Address under which clients reach this host, if it is not client_listen";
    "peer_address", peer_address, text, "ADDR", "Address under which other hosts reach this host, if it is not peer_listen";
    "insecure", insecure, boolean, "BOOL", "Start even if strangers on the network could read and change all data, for lack of TLS or access control";
    "hosts", hosts, hosts, "ID=CLIENT/PEER,…", "The first hosts of the cluster, read when it is created";
    "tls.folder", tls.folder, path, "DIR", "This host's folder from `telegraft certs create`: TLS on all ports, with its files for those that are not set";
    "tls.require_client_cert", tls.require_client_cert, boolean, "BOOL", "Refuse clients without a certificate of a CA in tls.client.ca";
    "tls.expiry_alarm", tls.expiry_alarm, duration, "TIME", "Time before a certificate's expiry at which the host raises a warning; at most a quarter of its life";
    "tls.certificate_lifetime", tls.certificate_lifetime, duration, "TIME", "Time for which a managed certificate is valid; the host renews it after half to two thirds of that";
    "tls.names", tls.names, texts, "NAME,…", "Further DNS names and IP addresses in the managed certificates for clients, such as a load balancer's";
    "tls.client.cert", tls.client.cert, path, "FILE", "Certificate that the client port presents";
    "tls.client.key", tls.client.key, path, "FILE", "Private key of tls.client.cert";
    "tls.client.ca", tls.client.ca, path, "FILE", "CAs of clients' certificates, and their revocation lists";
    "tls.client.plaintext", tls.client.plaintext, plaintext, "MODE", "Connections without TLS to a client port that has it: refuse or accept";
    "tls.peer.cert", tls.peer.cert, path, "FILE", "Certificate that this host presents to other hosts; its common name identifies the member";
    "tls.peer.key", tls.peer.key, path, "FILE", "Private key of tls.peer.cert";
    "tls.peer.ca", tls.peer.ca, path, "FILE", "CAs of hosts' certificates, and their revocation lists; whoever has such a certificate may join";
    "tls.peer.plaintext", tls.peer.plaintext, plaintext, "MODE", "Connections without TLS between hosts: refuse; or, while a cluster moves to TLS, accept, or also send";
    "tls.http.cert", tls.http.cert, path, "FILE", "Certificate that the HTTP port presents";
    "tls.http.key", tls.http.key, path, "FILE", "Private key of tls.http.cert";
    "tls.http.ca", tls.http.ca, path, "FILE", "If set, the HTTP port requires a certificate of one of these CAs";
    "tls.http.plaintext", tls.http.plaintext, plaintext, "MODE", "Connections without TLS to an HTTP port that has it: refuse or accept; with a managed certificate and without tls.http.ca, the default is accept";
    "tls.public.certs", tls.public.certs, texts, "FILE,…", "Certificates that the client port presents to those who ask for one of their names";
    "tls.public.keys", tls.public.keys, texts, "FILE,…", "Private keys of tls.public.certs, in the same order";
    "tls.acme.url", tls.acme.url, text, "URL", "ACME directory of the CA that signs tls.acme.domains; naming it accepts its terms of service";
    "tls.acme.domains", tls.acme.domains, texts, "NAME,…", "Public names whose certificates the cluster orders and renews; the same on all hosts";
    "tls.acme.retry_time", tls.acme.retry_time, duration, "TIME", "Time from a first attempt to order a certificate to the second; it doubles six times";
    "access.required", access.required, boolean, "BOOL", "Calls need a permission; false: everyone may do everything";
    "access.anonymous", access.anonymous, texts, "GRANT,…", "Grants of every caller, even one without credentials: ROLE, ROLE@MACHINE or ROLE@PREFIX*";
    "access.admin_token_file", access.admin_token_file, path, "FILE", "File with a token that has the role admin";
    "access.admin_certificates", access.admin_certificates, texts, "NAME,…", "Common names of client certificates that have the role admin";
    "access.jwt_keys_file", access.jwt_keys_file, path, "FILE", "File with the public keys that may sign JWTs (JWKS); empty: they are fetched";
    "access.jwt_keys_url", access.jwt_keys_url, text, "URL", "Where these keys are fetched; empty: the issuer's OpenID configuration says so";
    "access.jwt_keys_interval", access.jwt_keys_interval, duration, "TIME", "Interval at which the keys of all issuers are fetched, and so withdrawn ones end";
    "access.jwt_issuer", access.jwt_issuer, text, "TEXT", "The claim iss that a JWT must have; empty: only those of access.issuers are accepted";
    "access.jwt_audience", access.jwt_audience, text, "TEXT", "The audience that a JWT must have";
    "access.jwt_audience_claim", access.jwt_audience_claim, text, "NAME", "The claim of a JWT that has the audience, such as client_id; empty: aud";
    "access.jwt_token_type", access.jwt_token_type, text, "TYPE", "The type that a JWT must have, such as at+jwt; empty: any access token or ID token";
    "access.jwt_grants", access.jwt_grants, texts, "GRANT,…", "Grants of every valid JWT";
    "access.jwt_grants_claim", access.jwt_grants_claim, text, "NAME", "The claim of a JWT that has further grants; empty: none";
    "access.jwt_claims", access.jwt_claims, texts, "NAME,…", "The claims of a JWT that modules see";
    "access.revocation_time", access.revocation_time, duration, "TIME", "Time within which a revocation takes effect; a host that reaches no majority for so long refuses stored credentials; 0s: no limit";
    "access.expiry_alarm", access.expiry_alarm, duration, "TIME", "Time before a token's expiry at which the cluster raises a warning; at most a quarter of its life; 0s: never";
    "access.issuers", access.issuers, issuers, "LIST", "Further issuers of JWTs, as a TOML list of tables with a name and the keys of access.jwt_… without jwt_";
    "raft.tick", raft.tick, duration, "TIME", "One tick of consensus; the other raft times are multiples of it";
    "raft.heartbeat", raft.heartbeat, duration, "TIME", "Interval of a leader's heartbeats to its followers";
    "raft.election_min", raft.election_min, duration, "TIME", "Shortest time without a leader's message before a follower campaigns";
    "raft.election_max", raft.election_max, duration, "TIME", "Longest time without a leader's message before a follower campaigns; must be twice raft.election_min";
    "raft.pre_vote", raft.pre_vote, boolean, "BOOL", "Ask for votes before raising the term";
    "raft.check_quorum", raft.check_quorum, boolean, "BOOL", "A leader that does not hear from a majority steps down";
    "raft.read", raft.read, read_kind, "KIND", "How linearizable reads are confirmed: read-index asks a majority; lease relies on clocks (rates within 10%)";
    "raft.message_bytes_max", raft.message_bytes_max, size, "SIZE", "Bytes of entries in one message to a peer";
    "raft.inflight_messages_max", raft.inflight_messages_max, small, "N", "Append messages in flight to one follower";
    "raft.inflight_bytes_max", raft.inflight_bytes_max, size, "SIZE", "Bytes of append messages in flight to one follower";
    "raft.uncommitted_bytes_max", raft.uncommitted_bytes_max, size, "SIZE", "Bytes of uncommitted proposals that a leader holds";
    "raft.apply_bytes_max", raft.apply_bytes_max, size, "SIZE", "Bytes of committed entries passed to the machine at once";
    "requests.timeout", requests.timeout, duration, "TIME", "Deadline of a call if the client sets none";
    "requests.timeout_max", requests.timeout_max, duration, "TIME", "Longest deadline; longer ones are reduced to it";
    "requests.payload_bytes_max", requests.payload_bytes_max, size, "SIZE", "Bytes of one request's payload";
    "requests.connections_max", requests.connections_max, count, "N", "Clients that may be connected; 0: as many as the limit of open files allows";
    "requests.pending_max", requests.pending_max, small, "N", "Writes that may wait on this host, and as many linearizable reads";
    "overload.memory_max", overload.memory_max, size, "SIZE", "Bytes of all requests and replies that may wait on this host; by default less if memory_max is below 4GiB";
    "overload.connection_memory_max", overload.connection_memory_max, size, "SIZE", "Bytes of requests and replies that may wait for one client's connection; by default less if memory_max is below 4GiB";
    "overload.streams_max", overload.streams_max, count, "N", "Calls that one client's connection may have under way (HTTP/2 streams)";
    "overload.metadata_bytes_max", overload.metadata_bytes_max, size, "SIZE", "Bytes of one call's metadata";
    "overload.uploads_max", overload.uploads_max, small, "N", "Modules and backups that this host receives at a time";
    "overload.transfer_time", overload.transfer_time, duration, "TIME", "Time for a client to send a request or to read a reply, plus 1s for each 64KiB";
    "overload.idle_time", overload.idle_time, duration, "TIME", "Time after which an idle HTTP/1.1 connection is closed; keep it above that of a load balancer";
    "overload.queue_time_max", overload.queue_time_max, duration, "TIME", "Expected time in a machine's queue above which calls of busy connections are refused";
    "overload.short_errors", overload.short_errors, boolean, "BOOL", "Cut the messages of gRPC errors to about 1,000 characters, so that they pass through nginx with its defaults";
    "overload.urgent_threads", overload.urgent_threads, boolean, "BOOL", "The threads of consensus ask for normal priority if the host's is lower; those of reads interrupt no others";
    "events.subscribers_max", events.subscribers_max, count, "N", "Subscribers of all machines on this host";
    "events.topics_max", events.topics_max, count, "N", "Topics and prefixes of one subscription";
    "events.subscriber_bytes_max", events.subscriber_bytes_max, size, "SIZE", "Bytes of events in one subscriber's queue, beyond which it reads them from the database";
    "events.memory_max", events.memory_max, size, "SIZE", "Bytes of the queues and topics of all subscribers; by default less if memory_max is below 4GiB";
    "events.slow_time", events.slow_time, duration, "TIME", "Time for which a subscriber may take no events while some wait; then it is disconnected";
    "destinations.loopback", destinations.loopback, boolean, "BOOL", "Every module may call every port on this computer's loopback addresses; for development";
    "secrets.key_file", secrets.key_file, path, "FILE", "File with the keys that encrypt secrets, outside the data folder and the same on all hosts; empty: the key in the folder of managed certificates, or else no secrets";
    "machine.fuel", machine.fuel, count, "N", "Initial limit of a new machine (change it with telegraft machine limits): Wasm fuel of one call";
    "machine.memory_bytes", machine.memory_bytes, size, "SIZE", "Initial limit of a new machine: linear memory of one instance";
    "machine.sql_steps", machine.sql_steps, count, "N", "Initial limit of a new machine: SQLite virtual machine steps of one call";
    "machine.rows", machine.rows, count, "N", "Initial limit of a new machine: rows of one query result";
    "machine.result_bytes", machine.result_bytes, size, "SIZE", "Initial limit of a new machine: bytes of one query result";
    "machine.reply_bytes", machine.reply_bytes, size, "SIZE", "Initial limit of a new machine: bytes of one reply";
    "machine.value_bytes", machine.value_bytes, size, "SIZE", "Initial limit of a new machine: bytes of one value in a statement, a parameter or a row";
    "machine.database_bytes", machine.database_bytes, size, "SIZE", "Initial limit of a new machine: bytes of all the module's rows";
    "machine.module_bytes_max", machine.module_bytes_max, size, "SIZE", "Largest module that this host accepts for upload";
    "machine.compile_memory_max", machine.compile_memory_max, size, "SIZE", "Memory that compiling one module may use";
    "machine.compile_time_max", machine.compile_time_max, duration, "TIME", "CPU time that compiling one module may use, in whole seconds";
    "machine.digest_interval", machine.digest_interval, duration, "TIME", "Interval at which busy replicas compare their effects; 0s: never";
    "machine.open_max", machine.open_max, small, "N", "Machines whose databases are open at a time; by default fewer if memory_max is below 2GiB";
    "machine.move_rate_max", machine.move_rate_max, size, "SIZE", "Bytes per second that a host sends for replicas that move to other hosts";
    "machine.query_threads", machine.query_threads, small, "N", "Threads that run reads";
    "machine.query_time_max", machine.query_time_max, duration, "TIME", "How long a read may run, even with a longer deadline; 0s: until the deadline";
    "snapshots.entries", snapshots.entries, count, "N", "Entries after which a machine's next snapshot is taken, and its log compacted; up to five times as many if they change much data";
    "snapshots.log_bytes", snapshots.log_bytes, size, "SIZE", "Bytes of entries after which this happens";
    "snapshots.send_rate_max", snapshots.send_rate_max, size, "SIZE", "Bytes per second with which a snapshot is sent to another host";
    "backups.folder", backups.folder, path, "DIR", "Folder, or s3://BUCKET/PREFIX, for backups of all machines, written at intervals; empty: none";
    "backups.interval", backups.interval, duration, "TIME", "Time after which a changed machine gets its next backup";
    "backups.kept", backups.kept, small, "N", "Backups that are kept of each machine";
    "backups.log_interval", backups.log_interval, duration, "TIME", "Time after which new log entries are archived beside the backups, for `restore --at`; 0s: never";
    "backups.whole_files", backups.whole_files, boolean_or_auto, "MODE", "Write each backup and segment as a complete file, which shares no data with others: true, false, or auto (only where an earlier release has written backups)";
    "backups.check_interval", backups.check_interval, duration_or_auto, "TIME", "Time after which all data of a machine's backups is read again, to find damage; auto: backups.interval times backups.kept, at most seven intervals";
    "backups.check_rate_max", backups.check_rate_max, size, "SIZE", "Bytes per second that a host reads to check backups";
    "backups.expire_after", backups.expire_after, duration, "TIME", "Age at which backups are removed, also those of idle and dropped machines; a machine that exists keeps its newest one; 0s: never";
    "disk.free_alarm", disk.free_alarm, size, "SIZE", "Free disk space below which the host raises a warning, and its replicas move to hosts with more; by default twice disk.free_min if that is above 1GiB";
    "disk.free_min", disk.free_min, size, "SIZE", "Free disk space below which clients' writes are refused, unless a majority of the hosts has more";
    "clock.max_offset", clock.max_offset, duration, "TIME", "Largest difference between this host's clock and the median of the hosts' clocks while it leads";
    "heal.after", heal.after, duration, "TIME", "Time without a host after which its replicas move to other hosts, and for which it must be back to get its share again";
    "shutdown.delay", shutdown.delay, duration, "TIME", "Time for which a host that is told to stop fails /readyz and keeps serving, so that load balancers notice; by default 5s unless client_listen and peer_listen are on loopback";
    "shutdown.grace", shutdown.grace, duration, "TIME", "Time in which calls under way may end after shutdown.delay; by default 10s unless client_listen and peer_listen are on loopback";
    "web.allowed_origins", web.allowed_origins, texts, "ORIGIN,…", "Origins of the web pages that may call this host, such as https://app.example.com; *: all";
    "web.allowed_names", web.allowed_names, texts, "NAME,…", "Further DNS names under which GET requests may reach the client port; *: all";
    "web.trusted_proxies", web.trusted_proxies, texts, "NETWORK,…", "Proxies whose x-forwarded-for names the client of a route or a visitor, such as 10.0.0.0/8";
    "telemetry.log_level", telemetry.log_level, text, "LEVEL", "error, warn, info, debug, trace or off; or target=level,…";
    "telemetry.log_format", telemetry.log_format, log_format, "FORMAT", "text or json";
    "telemetry.slow_time", telemetry.slow_time, duration, "TIME", "Calls and commands that take this long are logged; 0s: none";
    "telemetry.metrics_machines_max", telemetry.metrics_machines_max, small, "N", "Machines that may have metrics of their own; all are counted in the host's";
    "telemetry.trace_endpoint", telemetry.trace_endpoint, text, "URL", "Collector of OpenTelemetry traces (OTLP over gRPC), such as http://127.0.0.1:4317; empty: no traces";
    "telemetry.trace_one_in", telemetry.trace_one_in, count, "N", "Trace one in this many of the calls that have no traceparent; 0: none of them";
}

/// The name of a TOML value's type, for error messages.
fn toml_type_name(value: &toml::Value) -> &'static str {
    match value {
        toml::Value::String(_) => "a string",
        toml::Value::Integer(_) => "a whole number",
        toml::Value::Float(_) => "a fraction",
        toml::Value::Boolean(_) => "true or false",
        toml::Value::Datetime(_) => "a date",
        toml::Value::Array(_) => "a list",
        toml::Value::Table(_) => "a table",
    }
}

/// The input as a string. `expected` describes the right kind of value, for the message about a TOML value of another
/// type.
fn expect_string<'a>(input: &Input<'a>, expected: &str) -> Result<&'a str, String> {
    match input {
        Input::Text(text) => Ok(text),
        Input::Toml(toml::Value::String(text)) => Ok(text),
        Input::Toml(other) => Err(format!("must be {expected}, not {}", toml_type_name(other))),
    }
}

fn text(input: &Input<'_>) -> Result<String, String> {
    expect_string(input, "a string").map(str::to_owned)
}

/// Parses a list of texts: `a,b`, or a TOML list.
fn texts(input: &Input<'_>) -> Result<Vec<String>, String> {
    match input {
        Input::Toml(toml::Value::Array(list)) => list.iter().map(|one| text(&Input::Toml(one))).collect(),
        _ => {
            let all = expect_string(input, "a list such as [\"10.0.0.1:7401\"]")?;
            Ok(all.split(',').map(str::trim).filter(|one| !one.is_empty()).map(str::to_owned).collect())
        }
    }
}

fn path(input: &Input<'_>) -> Result<std::path::PathBuf, String> {
    expect_string(input, "a path in quotes").map(Into::into)
}

/// Parses a whole number that is not negative. In a flag or a variable, underscores are ignored, as in `10_000`.
fn count(input: &Input<'_>) -> Result<u64, String> {
    match input {
        Input::Toml(toml::Value::Integer(number)) => {
            u64::try_from(*number).map_err(|_| format!("must not be negative, but is {number}"))
        }
        Input::Toml(other) => Err(format!("must be a whole number, not {}", toml_type_name(other))),
        Input::Text(text) => {
            text.trim().replace('_', "").parse().map_err(|_| format!("{text:?} is not a whole number"))
        }
    }
}

fn small(input: &Input<'_>) -> Result<usize, String> {
    let number = count(input)?;
    usize::try_from(number).map_err(|_| format!("{number} is too large"))
}

fn size(input: &Input<'_>) -> Result<u64, String> {
    match input {
        Input::Toml(toml::Value::Integer(_)) => count(input),
        _ => parse_size(expect_string(input, "a size such as 4096 or \"16MiB\"")?),
    }
}

fn duration(input: &Input<'_>) -> Result<Duration, String> {
    match input {
        Input::Toml(toml::Value::Integer(number)) => {
            Err(format!("needs a unit: write \"{number}ms\" or \"{number}s\", in quotes"))
        }
        _ => parse_duration(expect_string(input, "a duration such as \"150ms\"")?),
    }
}

fn duration_or_auto(input: &Input<'_>) -> Result<Option<Duration>, String> {
    if text(input).is_ok_and(|text| text.trim() == "auto") {
        return Ok(None);
    }
    duration(input).map(Some)
}

fn boolean_or_auto(input: &Input<'_>) -> Result<Option<bool>, String> {
    if text(input).is_ok_and(|text| text.trim() == "auto") {
        return Ok(None);
    }
    boolean(input).map(Some).map_err(|why| why.replacen("must be", "must be \"auto\",", 1))
}

/// Parses `true` or `false`. The file must have a TOML boolean: a string there is refused.
fn boolean(input: &Input<'_>) -> Result<bool, String> {
    match input {
        Input::Toml(toml::Value::Boolean(value)) => Ok(*value),
        Input::Toml(other) => Err(format!("must be true or false (without quotes), not {}", toml_type_name(other))),
        Input::Text(text) => match text.trim() {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(format!("must be true or false, not {text:?}")),
        },
    }
}

fn socket(input: &Input<'_>) -> Result<SocketAddr, String> {
    let text = expect_string(input, "an address such as \"127.0.0.1:7400\"")?;
    text.trim().parse().map_err(|_| {
        format!("{text:?} is not an address to listen on: write an IP address and a port, for example 127.0.0.1:7400")
    })
}

fn log_kind(input: &Input<'_>) -> Result<LogKind, String> {
    match expect_string(input, "\"rocksdb\" or \"memory\"")? {
        "rocksdb" => Ok(LogKind::Rocksdb),
        "memory" => Ok(LogKind::Memory),
        other => Err(format!("must be rocksdb or memory, not {other:?}")),
    }
}

fn read_kind(input: &Input<'_>) -> Result<ReadKind, String> {
    match expect_string(input, "\"read-index\" or \"lease\"")? {
        "read-index" => Ok(ReadKind::ReadIndex),
        "lease" => Ok(ReadKind::Lease),
        other => Err(format!("must be read-index or lease, not {other:?}")),
    }
}

fn plaintext(input: &Input<'_>) -> Result<Plaintext, String> {
    match expect_string(input, "\"refuse\", \"accept\" or \"send\"")? {
        "refuse" => Ok(Plaintext::Refuse),
        "accept" => Ok(Plaintext::Accept),
        "send" => Ok(Plaintext::Send),
        other => Err(format!("must be refuse, accept or send, not {other:?}")),
    }
}

fn log_format(input: &Input<'_>) -> Result<LogFormat, String> {
    match expect_string(input, "\"text\" or \"json\"")? {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        other => Err(format!("must be text or json, not {other:?}")),
    }
}

/// Parses a list of issuers: `[{ name = "staff", … }]`, or the file's `[[access.issuers]]`.
fn issuers(input: &Input<'_>) -> Result<Vec<IssuerSettings>, String> {
    let list = match input {
        Input::Text("") => return Ok(Vec::new()),
        Input::Text(text) => text.trim().parse().ok(),
        Input::Toml(value) => Some((*value).clone()),
    };
    let list = list.filter(toml::Value::is_array).ok_or(
        "must be a list: one [[access.issuers]] section for each issuer, or [{ name = \"…\", issuer = \"…\", audience = \"…\" }]",
    )?;
    list.try_into().map_err(|error: toml::de::Error| error.to_string().trim_end().replace('\n', " "))
}

/// Parses a list of hosts: `1=127.0.0.1:7400/127.0.0.1:7401,2=…`, or the file's `[[hosts]]`.
fn hosts(input: &Input<'_>) -> Result<Vec<HostAddress>, String> {
    match input {
        Input::Text(text) => {
            text.split(',').map(str::trim).filter(|one| !one.is_empty()).map(parse_host_from_text).collect()
        }
        Input::Toml(toml::Value::Array(list)) => {
            let mut hosts = Vec::with_capacity(list.len());
            let mut wrong = Vec::new();
            for (position, value) in list.iter().enumerate() {
                match parse_host_from_toml(value) {
                    Ok(host) => hosts.push(host),
                    Err(mistakes) => wrong.push(format!("host {} of the list: {}", position + 1, mistakes.join("; "))),
                }
            }
            if wrong.is_empty() { Ok(hosts) } else { Err(wrong.join("; ")) }
        }
        Input::Toml(other) => Err(format!(
            "must be a list, with one [[hosts]] section per host that has id, client and peer; it is {}",
            toml_type_name(other)
        )),
    }
}

fn parse_host_from_text(text: &str) -> Result<HostAddress, String> {
    let wrong = || format!("{text:?} is not a host: write ID=CLIENT/PEER, for example 1=127.0.0.1:7400/127.0.0.1:7401");
    let (id, addresses) = text.split_once('=').ok_or_else(wrong)?;
    let (client, peer) = addresses.split_once('/').ok_or_else(wrong)?;
    let id = id.trim().parse().map_err(|_| wrong())?;
    Ok(HostAddress { id, client: client.trim().to_owned(), peer: peer.trim().to_owned() })
}

/// Parses one `[[hosts]]` section. The error lists all of the section's mistakes.
fn parse_host_from_toml(value: &toml::Value) -> Result<HostAddress, Vec<String>> {
    let toml::Value::Table(table) = value else {
        return Err(vec![format!("must be a table with id, client and peer, not {}", toml_type_name(value))]);
    };
    let mut mistakes: Vec<String> = table
        .keys()
        .filter(|key| !["id", "client", "peer"].contains(&key.as_str()))
        .map(|key| format!("unknown key {key:?} (the keys are id, client and peer)"))
        .collect();
    let mut field = |name: &str| match table.get(name) {
        Some(value) => Some(value),
        None => {
            mistakes.push(format!("{name} is missing"));
            None
        }
    };
    let id = field("id");
    let client = field("client");
    let peer = field("peer");
    let mut read = |name: &str, result: Result<String, String>| match result {
        Ok(text) => text,
        Err(message) => {
            mistakes.push(format!("{name} {message}"));
            String::new()
        }
    };
    let client = client.map(|value| read("client", text(&Input::Toml(value)))).unwrap_or_default();
    let peer = peer.map(|value| read("peer", text(&Input::Toml(value)))).unwrap_or_default();
    let id = match id.map(|value| count(&Input::Toml(value))) {
        Some(Ok(id)) => id,
        Some(Err(message)) => {
            mistakes.push(format!("id {message}"));
            0
        }
        None => 0,
    };
    if mistakes.is_empty() { Ok(HostAddress { id, client, peer }) } else { Err(mistakes) }
}
