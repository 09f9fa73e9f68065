//! Connects to the first host that answers.

use std::{error::Error, io, time::Duration};

use nix::errno::Errno;
use telegraft_config::tls::dial::HandshakeError;
use telegraft_proto::{
    MACHINE_METADATA,
    v1::{
        GetStatus, HostStatus, StopCheck, access_client::AccessClient, cluster_client::ClusterClient,
        data_client::DataClient, destinations_client::DestinationsClient, events_client::EventsClient,
        machines_client::MachinesClient, modules_client::ModulesClient, projects_client::ProjectsClient,
        rollouts_client::RolloutsClient, secrets_client::SecretsClient, settings_client::SettingsClient,
        templates_client::TemplatesClient, webhooks_client::WebhooksClient,
    },
};
use tonic::{
    Code, Request, Status,
    transport::{Channel, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};

use crate::{
    failure::{Failure, FailureKind, PORT_MAY_BE_FULL, wrong_port},
    profile, secure, token,
};

/// How long to wait for one address before the next one is tried.
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// Interval at which the host of a subscription is probed, and time limit for its answer.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The variable that stands in for `--host`.
pub const HOST_VARIABLE: &str = "TELEGRAFT_HOST";

/// The host to call if neither `--host` nor its variable names one.
const DEFAULT_HOST: &str = "127.0.0.1:7400";

/// The beginning of an address that demands TLS.
const HTTPS: &str = "https://";

/// Deadline of most calls, unless `--timeout` sets another.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// Default deadline of a status with digests, for which a host reads all data.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Default deadline of the check whether a host may stop, for which the host may ask all others several times.
const STOP_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of a reply, in bytes. The description of a module includes its descriptors, so it may be large.
pub(crate) const ANSWER_BYTES_MAX: usize = 64 << 20;

/// Deadline of each call: `--timeout`, otherwise a default that depends on the call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timeout(pub Option<Duration>);

impl Timeout {
    /// The deadline of most calls.
    pub fn for_ordinary_call(self) -> Duration {
        self.or(TIMEOUT)
    }

    /// The deadline of a call that has its own default.
    pub fn or(self, default: Duration) -> Duration {
        self.0.unwrap_or(default)
    }
}

/// The target of a command: a machine, and the hosts to try in order.
#[derive(Clone, Debug)]
pub struct Target {
    /// Client addresses of the hosts, in the order in which they are tried.
    pub hosts: Vec<String>,
    /// Deadline of each call.
    pub timeout: Timeout,
    /// Name of the machine; empty for `main`.
    pub machine: String,
}

impl Target {
    /// Connects to the first host that accepts the connection.
    ///
    /// # Errors
    ///
    /// Fails if no host does. The message lists each address with the reason.
    pub async fn connect(&self) -> Result<Connection, Failure> {
        let connection = Connection::to_any(&self.hosts, self.timeout).await?;
        Ok(Connection { machine: self.machine.clone(), ..connection })
    }

    /// Finds a replacement for the host at `address` if that host is not ready, as with a stalled disk. `None` if the
    /// host is ready, or if none of the target's other hosts is.
    pub async fn replacement_if_not_ready(&self, address: &str) -> Option<Connection> {
        if self.hosts.iter().all(|one| one == address) || self.connect_if_ready(address).await.is_some() {
            return None;
        }
        for other in &self.hosts {
            if other != address
                && let Some(connection) = self.connect_if_ready(other).await
            {
                return Some(connection);
            }
        }
        None
    }

    /// Connects to a host if its health check says that it serves. The check uses a new connection, because an upload
    /// may keep an existing one busy.
    async fn connect_if_ready(&self, address: &str) -> Option<Connection> {
        let connection = Connection::to(address, self.timeout).await.ok()?;
        let mut health = HealthClient::new(connection.channel.clone());
        let answer = tokio::time::timeout(TIMEOUT, health.check(HealthCheckRequest::default())).await.ok()?.ok()?;
        (answer.get_ref().status() == ServingStatus::Serving).then(|| connection.to_machine(&self.machine))
    }
}

/// Why a connection could not be opened.
struct ConnectError {
    /// The reason, without the address.
    message: String,
    /// Whether the message already has advice about TLS, so that the general advice would mislead.
    has_tls_advice: bool,
}

/// A connection to one host, and the deadline of its calls.
pub struct Connection {
    /// The host's address, as it was given.
    pub address: String,
    /// The HTTP/2 connection; clones share it.
    pub channel: Channel,
    /// Deadline of each call.
    pub timeout: Timeout,
    /// Name of the machine that calls are about; empty for `main`.
    pub machine: String,
}

impl Connection {
    /// Connects to one address.
    ///
    /// # Errors
    ///
    /// Returns the reason as text, without the address.
    pub async fn to(address: &str, timeout: Timeout) -> Result<Self, String> {
        Self::open(address, timeout).await.map_err(|error| error.message)
    }

    /// A connection for a subscription or for retries. It is opened on first use, and again after it has broken. It
    /// sends keep-alive probes, so that it notices a host that has vanished.
    ///
    /// # Errors
    ///
    /// Fails if the address is malformed.
    pub fn reconnecting(address: &str, target: &Target) -> Result<Self, String> {
        let endpoint = endpoint(address)?.http2_keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE);
        let channel = secure::lazy_channel(endpoint, target.timeout.for_ordinary_call().min(CONNECT_TIMEOUT_MAX));
        Ok(Self { address: address.to_owned(), channel, timeout: target.timeout, machine: target.machine.clone() })
    }

    /// Connects to the host at `address`, in a single attempt. The connection names no machine yet. The error of a
    /// failed TLS handshake includes advice, if there is any.
    async fn open(address: &str, timeout: Timeout) -> Result<Self, ConnectError> {
        // The endpoint of a well-formed address fails only for reasons of TLS.
        let endpoint =
            endpoint(address).map_err(|message| ConnectError { message, has_tls_advice: port_of(address).is_ok() })?;
        let channel = secure::open_channel(endpoint, timeout.for_ordinary_call().min(CONNECT_TIMEOUT_MAX)).await;
        let channel = channel.map_err(|error| match HandshakeError::find_in(&error).and_then(secure::advice) {
            Some(advice) => ConnectError { message: format!("{}; {advice}", root_cause(&error)), has_tls_advice: true },
            None => ConnectError { message: root_cause(&error), has_tls_advice: false },
        })?;
        Ok(Self { address: address.to_owned(), channel, timeout, machine: String::new() })
    }

    /// Whether a host's client port answers, and the host is not starting or waiting for a cluster. An open connection
    /// does not show that, because the kernel of a frozen host still accepts connections.
    async fn is_answering(&self) -> bool {
        let mut health = HealthClient::new(self.channel.clone());
        let limit = self.timeout.for_ordinary_call().min(CONNECT_TIMEOUT_MAX);
        let answer = tokio::time::timeout(limit, health.check(HealthCheckRequest::default())).await;
        let is_ready = |status: Status| wrong_port(&status).is_none() && status.code() != Code::Unavailable;
        answer.is_ok_and(|answer| answer.err().is_none_or(is_ready))
    }

    /// Connects to the first of the addresses that answers, or else to the first that accepts the connection.
    ///
    /// # Errors
    ///
    /// Fails if none accepts it. The message lists each address with the reason.
    pub async fn to_any(addresses: &[String], timeout: Timeout) -> Result<Self, Failure> {
        let mut failures = Vec::new();
        let mut has_tls_advice = false;
        let mut first_silent = None;
        for address in addresses {
            match Self::open(address, timeout).await {
                Ok(connection) if addresses.len() == 1 || connection.is_answering().await => return Ok(connection),
                Ok(connection) => first_silent = first_silent.or(Some(connection)),
                Err(error) => {
                    failures.push(format!("{address}: {}", error.message));
                    has_tls_advice |= error.has_tls_advice;
                }
            }
        }
        if let Some(connection) = first_silent {
            return Ok(connection);
        }
        let mut message = format!("cannot reach any host: {}", failures.join("; "));
        if !has_tls_advice && let Some(file) = profile::current() {
            message.push_str(&format!(
                "\n  what to do: start a host that is down, or name another one with --host ADDR. The profile in use is {}",
                file.path.display()
            ));
        } else if !has_tls_advice {
            message.push_str(match addresses {
                [only] if only == DEFAULT_HOST => {
                    "\n  what to do: start a cluster with `telegraft dev`, or name a host with --host ADDR or TELEGRAFT_HOST"
                }
                _ => "\n  what to do: start a host that is down, or name another one with --host ADDR or TELEGRAFT_HOST",
            });
        }
        Err(Failure::new(FailureKind::Unreachable, message))
    }

    /// The same connection, for calls about this machine.
    pub fn to_machine(&self, machine: &str) -> Self {
        let Self { address, channel, timeout, .. } = self;
        Self { address: address.clone(), channel: channel.clone(), timeout: *timeout, machine: machine.to_owned() }
    }

    /// Creates a request with the deadline of most calls.
    pub fn request<T>(&self, message: T) -> Request<T> {
        self.request_within(message, TIMEOUT)
    }

    /// Creates a request whose deadline is `default` unless `--timeout` sets another.
    pub fn request_within<T>(&self, message: T, default: Duration) -> Request<T> {
        let mut request = self.request_without_deadline(message);
        request.set_timeout(self.timeout.or(default));
        request
    }

    /// Creates a request that may last without limit.
    pub fn request_without_deadline<T>(&self, message: T) -> Request<T> {
        let mut request = token::request(message);
        if let Ok(machine) = self.machine.parse()
            && !self.machine.is_empty()
        {
            request.metadata_mut().insert(MACHINE_METADATA, machine);
        }
        request
    }

    /// A client for operations on modules.
    pub fn modules(&self) -> ModulesClient<Channel> {
        ModulesClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for rollouts.
    pub fn rollouts(&self) -> RolloutsClient<Channel> {
        RolloutsClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for operations on machines.
    pub fn machines(&self) -> MachinesClient<Channel> {
        MachinesClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for subscriptions and their settings.
    pub fn events(&self) -> EventsClient<Channel> {
        EventsClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for tokens, roles, signers and the audit log.
    pub fn access(&self) -> AccessClient<Channel> {
        AccessClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for the settings of machines.
    pub fn settings(&self) -> SettingsClient<Channel> {
        SettingsClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for statements that write, and for imports of rows.
    pub fn data(&self) -> DataClient<Channel> {
        DataClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for templates.
    pub fn templates(&self) -> TemplatesClient<Channel> {
        TemplatesClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for projects.
    pub fn projects(&self) -> ProjectsClient<Channel> {
        ProjectsClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for destinations.
    pub fn destinations(&self) -> DestinationsClient<Channel> {
        DestinationsClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for secrets.
    pub fn secrets(&self) -> SecretsClient<Channel> {
        SecretsClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// A client for webhooks.
    pub fn webhooks(&self) -> WebhooksClient<Channel> {
        WebhooksClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// Fetches the host's status; `digest` also requests the digest of the connection's machine, or of all if it names
    /// none.
    ///
    /// # Errors
    ///
    /// Returns the gRPC status of a failed call.
    pub async fn status(&self, digest: bool) -> Result<HostStatus, Status> {
        let mut client = ClusterClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let request = GetStatus { digest, digest_of: self.machine.clone(), may_stop: None };
        Ok(client
            .status(self.request_within(request, if digest { DIGEST_TIMEOUT } else { TIMEOUT }))
            .await?
            .into_inner())
    }

    /// Asks whether the host with the id `leaving` may stop now; 0 asks about any one host. `None` if the host's
    /// release has no such check.
    ///
    /// # Errors
    ///
    /// Returns the gRPC status of a failed call.
    pub async fn stop_check(&self, leaving: u64) -> Result<Option<StopCheck>, Status> {
        let mut client = ClusterClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let request = GetStatus { may_stop: Some(leaving), ..GetStatus::default() };
        let status = client.status(self.request_within(request, STOP_CHECK_TIMEOUT)).await?.into_inner();
        if status.waiting.is_empty() {
            return Ok(status.stop_check);
        }
        // The host is not a member yet, and so cannot check anything. What it waits for is the obstacle.
        Ok(Some(StopCheck { may_stop: false, obstacles: vec![status.waiting], notes: Vec::new() }))
    }
}

/// The addresses to try: those of the `--host` flags, otherwise those of the variable. Both may have commas between
/// them. An empty variable counts as unset. An empty flag does not, because a script that runs `--host "$HOST"` with an
/// unset variable must fail instead of reaching the default host.
pub fn hosts_to_try(flags: Vec<String>, variable: &str) -> Vec<String> {
    if !flags.is_empty() {
        return flags.iter().flat_map(|flag| flag.split(',')).map(|address| address.trim().to_owned()).collect();
    }
    let listed = variable.split(',').map(str::trim).filter(|address| !address.is_empty());
    let listed: Vec<String> = listed.map(str::to_owned).collect();
    if listed.is_empty() { vec![DEFAULT_HOST.to_owned()] } else { listed }
}

/// Parses an address, `name:port`, with or without `http://` or `https://`. The latter turns on TLS for this process,
/// and needs no port.
///
/// # Errors
///
/// Returns a message that says what an address must look like, or that this process's token may not be sent there.
pub fn endpoint(address: &str) -> Result<Endpoint, String> {
    let endpoint = parse_address(address)?;
    if address.starts_with(HTTPS) {
        secure::require_tls()?;
    }
    if token::current().is_some() {
        token::check_route(address)?;
    }
    Ok(endpoint)
}

/// The port of an address. Unlike [`endpoint`], this never turns on TLS.
///
/// # Errors
///
/// As for [`endpoint`].
pub fn port_of(address: &str) -> Result<u16, String> {
    Ok(parse_address(address)?.uri().port_u16().unwrap_or_default())
}

/// Parses `HOST:PORT`, which may follow `http://` or `https://`. After `https://` the port defaults to 443. The
/// endpoint's URI has the scheme `http` in either case. The error is a message for the user.
fn parse_address(address: &str) -> Result<Endpoint, String> {
    let malformed = || format!("{address:?} is not an address: write HOST:PORT, for example 127.0.0.1:7400");
    let bare = address.strip_prefix("http://").or(address.strip_prefix(HTTPS)).unwrap_or(address).trim_end_matches('/');
    let is_https = address.starts_with(HTTPS);
    let with_https_port = (is_https && !bare.contains('/')).then_some((bare, "443"));
    let (name, port) = bare.rsplit_once(':').or(with_https_port).ok_or_else(malformed)?;
    if name.is_empty() || port.parse::<u16>().map_or(true, |port| port == 0) {
        return Err(malformed());
    }
    Ok(Endpoint::from_shared(format!("http://{name}:{port}")).map_err(|_| malformed())?.tcp_nodelay(true))
}

/// The text of the innermost cause: "Connection refused" is more helpful than "transport error". If the connection was
/// accepted and then closed, also says what that may mean.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    match cause.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error) {
        Some(number) => {
            let errno = Errno::from_raw(number);
            let closed = matches!(errno, Errno::ECONNRESET | Errno::EPIPE);
            let what = errno.desc().to_lowercase();
            if closed { format!("{what}; {PORT_MAY_BE_FULL}") } else { what }
        }
        None => cause.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_come_before_the_variable_and_that_before_the_default() {
        assert_eq!(hosts_to_try(vec!["a:1".to_owned()], "b:2"), ["a:1"]);
        assert_eq!(hosts_to_try(vec!["a:1, c:3".to_owned()], "b:2"), ["a:1", "c:3"]);
        assert_eq!(hosts_to_try(vec![String::new()], "b:2"), [""]);
        assert_eq!(hosts_to_try(Vec::new(), "b:2, c:3,\r"), ["b:2", "c:3"]);
        assert_eq!(hosts_to_try(Vec::new(), ""), ["127.0.0.1:7400"]);
    }

    #[test]
    fn an_address_needs_a_name_and_a_port() {
        for address in ["", "localhost", ":7400", "a:0", "a:port", "a b:1"] {
            assert!(endpoint(address).unwrap_err().contains("127.0.0.1:7400"), "{address:?}");
        }
        for address in ["localhost:7400", "http://10.0.0.1:7400/", "[::1]:7400"] {
            assert!(endpoint(address).is_ok(), "{address:?}");
        }
        assert_eq!(["https://a.test/", "https://a.test:8443"].map(port_of), [Ok(443), Ok(8443)]);
    }

    #[tokio::test]
    async fn a_refused_connection_is_reported_with_the_address() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let Err(failure) = Connection::to_any(std::slice::from_ref(&free), Timeout::default()).await else {
            panic!("another process listens on {free}");
        };
        assert_eq!(failure.kind, FailureKind::Unreachable);
        assert!(failure.message.contains(&format!("{free}: connection refused")), "{}", failure.message);
    }
}
