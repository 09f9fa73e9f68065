//! The client of one machine: its session, the choice of a host, and the retries.

use std::{
    fmt,
    num::NonZeroU64,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prost::{Message, bytes::Bytes};
use telegraft_proto::v1::{CallReply, Consistency, ReadCall, WriteCall, stream_call::Call};
use tokio::time::Instant;
use tonic::{
    Code,
    transport::{Channel, ClientTlsConfig},
};

use crate::{
    error::{Applied, Error, OptionsError},
    host::{AttemptLimits, Host, channel},
    host_choice::HostChoice,
    leaders::LeaderCache,
    lock::locked,
    log_position::LogPosition,
    reachability::OBSERVATION_TTL,
    token::{Token, TokenSource},
    uplink::Uplink,
};

/// Number of log entries after which a write expires: half of those for which a machine remembers sessions.
const EXPIRY_ENTRIES: u64 = 32_768;
/// How long the answer to `Locate` is used.
const LOCATION_AGE_MAX: Duration = Duration::from_secs(5);
/// The pause after the first failed attempt. Each further pause is twice as long, up to [`BACKOFF_MAX`].
pub(crate) const BACKOFF_FIRST: Duration = Duration::from_millis(20);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A retry begins only if this much time is left, or a tenth of the call's time limit if that is less. A retry that the
/// deadline cuts short would hide the host's last answer, and leave a write in doubt.
const RETRY_TIME_MIN: Duration = Duration::from_millis(500);
/// Longer time limits count as this one, so that a deadline cannot overflow.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

/// The settings of a [`Client`].
#[derive(Clone)]
pub struct Options {
    /// A bearer token or JWT. It needs `tls`, unless all hosts are on this computer. For tokens that expire, see
    /// [`Client::with_tokens`].
    pub token: Option<String>,
    /// Sends tokens without `tls` to other computers too, although anyone on the network can read them.
    pub allow_plaintext_token: bool,
    /// Connects with TLS: the CA of the hosts, and the client's own certificate if it has one.
    pub tls: Option<ClientTlsConfig>,
    /// Time limit of a call with all its retries; 30 s by default.
    pub timeout: Duration,
    /// Time limit of a call's first attempt; 2 s by default. It doubles after each slow attempt. Large calls get time
    /// to be sent in addition, and a reply that has begun may take until `timeout`.
    pub attempt_timeout: Duration,
    /// Sends calls in one stream for each host, which is cheaper if there are many at a time.
    pub stream: bool,
}

impl Default for Options {
    fn default() -> Self {
        let timeout = Duration::from_secs(30);
        let attempt_timeout = Duration::from_secs(2);
        Self { token: None, allow_plaintext_token: false, tls: None, timeout, attempt_timeout, stream: false }
    }
}

impl Options {
    /// The address of the first host that must get no token, because others could read it on its way.
    fn plaintext_host(&self, hosts: &[Host]) -> Option<String> {
        if self.tls.is_some() || self.allow_plaintext_token {
            return None;
        }
        hosts.iter().find(|host| !host.is_loopback()).map(|host| host.address.clone())
    }
}

/// The ids of a write, for a caller that repeats it from another client or process. Within a day, the repetition gets
/// the original reply, or fails with the reason `WRITE_EXPIRED` if the machine has forgotten that reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteId {
    /// Name of the session: 1 to 64 bytes.
    pub client_id: String,
    /// Number of the write, higher than those of the session's earlier writes.
    pub request_id: NonZeroU64,
}

/// A client of one machine. Clones are cheap, and share the connections and [`Client::index`].
#[derive(Clone)]
pub struct Client {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) machine: Arc<Machine>,
    pub(crate) consistency: Consistency,
    pub(crate) timeout: Duration,
    pub(crate) expiry_entries: u64,
    pub(crate) retries: bool,
    /// Whether the module may keep this clone's calls waiting.
    pub(crate) waits: bool,
    /// If set, each read of this clone lowers the number to its reply's index. `WithState` learns from it where the
    /// events after a state begin.
    pub(crate) oldest_read: Option<Arc<AtomicU64>>,
}

/// What the clients of all machines share.
pub(crate) struct Cluster {
    pub hosts: Vec<Host>,
    pub options: Options,
    pub tokens: TokenSource,
    leaders: Arc<LeaderCache>,
    uplink: Uplink,
    client_id: String,
    last_request_id: AtomicU64,
}

impl Cluster {
    fn new(hosts: Vec<Host>, options: Options, tokens: TokenSource, leaders: Arc<LeaderCache>) -> Arc<Self> {
        let client_id = format!("{:032x}", rand::random::<u128>());
        Arc::new(Self {
            hosts,
            options,
            tokens,
            leaders,
            uplink: Uplink::default(),
            client_id,
            last_request_id: AtomicU64::new(0),
        })
    }

    /// The limits of one attempt. A reply that has begun is given up for its host's silence only if there is another
    /// host.
    pub fn attempt_limits(&self, attempt: Instant, call: Instant, silence: Duration) -> AttemptLimits {
        AttemptLimits {
            first_byte_deadline: attempt,
            call_deadline: call,
            probe_timeout: (self.hosts.len() > 1).then_some(silence),
        }
    }
}

/// A call, and what its attempts so far mean for the next one.
struct CallState {
    call: Call,
    /// Whether an attempt may have been applied.
    in_doubt: bool,
    /// The token of the newest attempt before the write was in doubt. A repetition must have the same principal.
    sent_with: Option<Arc<Token>>,
}

/// When one attempt has started, and how long it may take.
#[derive(Clone, Copy)]
struct AttemptTiming {
    started_at: Instant,
    timeout: Duration,
    /// The deadline of the whole call, with all its attempts.
    deadline: Instant,
    /// Whether the request may last until `deadline`, as long as its host answers probes within `timeout`.
    waits: bool,
}

/// What the clients of one machine share.
#[derive(Default)]
pub(crate) struct Machine {
    pub name: String,
    pub seen: Mutex<LogPosition>,
    place: Mutex<HostChoice>,
    /// When a host has last answered `Locate`; `None` if the next write must ask again.
    located_at: Mutex<Option<Instant>>,
}

impl Client {
    /// Creates a client of the machine `main`. `hosts` are client addresses, such as `127.0.0.1:7400`. It connects at
    /// the first call.
    ///
    /// # Errors
    ///
    /// If there is no host, or an address, the token or the TLS settings are malformed. Also if the token would cross
    /// a network without TLS.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn new(hosts: impl IntoIterator<Item = impl AsRef<str>>, options: Options) -> Result<Self, OptionsError> {
        let tls = options.tls.as_ref();
        let open = |address: &str| -> Result<Host, OptionsError> {
            Ok(Host::new(address.to_owned(), channel(address, tls)?, channel(address, tls)?))
        };
        let hosts: Vec<_> = hosts.into_iter().map(|address| open(address.as_ref())).collect::<Result<_, _>>()?;
        if options.token.is_some()
            && let Some(address) = options.plaintext_host(&hosts)
        {
            return Err(OptionsError::PlaintextToken(address));
        }
        Self::from_hosts(hosts, options)
    }

    /// Like [`Client::new`], over the caller's own channels, for example with another connector. [`Options::tls`] has
    /// no effect, so the channels themselves must protect the token. Each channel has a name. Calls go straight to the
    /// leader only if its client address is one of the names.
    ///
    /// # Errors
    ///
    /// If there is no host, or the token is malformed.
    pub fn with_channels(
        hosts: impl IntoIterator<Item = (String, Channel)>,
        options: Options,
    ) -> Result<Self, OptionsError> {
        let hosts = hosts.into_iter().map(|(name, channel)| Host::new(name, channel.clone(), channel));
        Self::from_hosts(hosts.collect(), Options { allow_plaintext_token: true, ..options })
    }

    fn from_hosts(hosts: Vec<Host>, options: Options) -> Result<Self, OptionsError> {
        let tokens = TokenSource::fixed(options.token.as_deref())?;
        if hosts.is_empty() {
            return Err(OptionsError::NoHosts);
        }
        let timeout = options.timeout;
        let cluster = Cluster::new(hosts, options, tokens, Arc::default());
        let machine = Arc::default();
        let consistency = Consistency::AtLeast;
        let expiry_entries = EXPIRY_ENTRIES;
        Ok(Self {
            cluster,
            machine,
            consistency,
            timeout,
            expiry_entries,
            retries: true,
            waits: false,
            oldest_read: None,
        })
    }

    /// Creates a client on the same connections that gets its tokens from a function, instead of [`Options::token`]. It
    /// calls the function before its first call, and whenever a host refuses the token; calls and subscriptions then
    /// continue with the new one. They fail if the function does, if the new token is refused too, or if it would cross
    /// a network without TLS. Keep the client: it has the token.
    pub fn with_tokens<R, E>(&self, fresh_token: impl Fn() -> R + Send + Sync + 'static) -> Self
    where
        R: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let plaintext_host = self.cluster.options.plaintext_host(&self.cluster.hosts);
        let tokens = TokenSource::fresh(Box::new(move || {
            if let Some(address) = plaintext_host.clone() {
                return Box::pin(std::future::ready(Err(OptionsError::PlaintextToken(address).into())));
            }
            let token = fresh_token();
            Box::pin(async move { token.await.map_err(Into::into) })
        }));
        let hosts = self.cluster.hosts.iter().map(Host::for_other_tokens).collect();
        Self {
            cluster: Cluster::new(hosts, self.cluster.options.clone(), tokens, self.cluster.leaders.clone()),
            ..self.clone()
        }
    }

    /// Creates a client of another machine, on the same connections. Keep it: it has an index of its own.
    pub fn machine(&self, name: &str) -> Self {
        let place = Mutex::new(
            HostChoice::at(self.current_host().0).prefer_leader(self.cluster.leaders.get(name), &self.cluster.hosts),
        );
        let machine = Arc::new(Machine { name: name.to_owned(), place, ..Machine::default() });
        Self { machine, oldest_read: None, ..self.clone() }
    }

    /// A clone whose reads have this consistency. The default is `AtLeast`, with [`Client::index`].
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// A clone whose calls have this time limit.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// A clone for calls that the module keeps waiting, such as for a lock, with this time limit. Such a call stays at
    /// its host as long as that answers probes, and does not use the stream of calls.
    pub fn with_waiting(&self, timeout: Duration) -> Self {
        Self { timeout, waits: true, ..self.clone() }
    }

    /// A clone whose writes and reads make one attempt, and return its failure.
    pub fn without_retries(&self) -> Self {
        Self { retries: false, ..self.clone() }
    }

    /// A clone whose writes expire sooner, for the simulator's hosts, which remember fewer sessions.
    #[doc(hidden)]
    pub fn with_expiry(&self, entries: u64) -> Self {
        Self { expiry_entries: entries.min(EXPIRY_ENTRIES), ..self.clone() }
    }

    /// The newest index of the machine's log that this client has seen. Its reads reflect at least this index. It
    /// starts over when the name gets another machine, as after a restore.
    pub fn index(&self) -> u64 {
        locked(&self.machine.seen).index
    }

    /// Makes later reads reflect at least `index`, which another client of the same machine has seen.
    pub fn observe(&self, index: u64) {
        self.observe_in("", index);
    }

    /// Like [`Self::observe`], unless the index belongs to another log than the client's.
    pub(crate) fn observe_in(&self, origin: &str, index: u64) {
        locked(&self.machine.seen).observe(index, origin);
    }

    pub(crate) fn seen(&self) -> LogPosition {
        locked(&self.machine.seen).clone()
    }

    /// Updates the client's index from the refusal of a call that was made with `origin`. If the refusal says that the
    /// machine now has another log, as after a restore, the client starts over in that log.
    pub(crate) fn observe_refusal(&self, origin: &str, error: &Error) {
        let index = error.metadata.get("index").and_then(|index| index.parse().ok()).unwrap_or(0);
        if error.reason == "OTHER_ORIGIN"
            && let Some(current) = error.metadata.get("origin")
        {
            locked(&self.machine.seen).start_over(origin, LogPosition { index, origin: current.clone() });
        } else {
            self.observe_in(origin, index);
        }
    }

    /// The address of the host that gets the next call, unless it has failed.
    pub fn host(&self) -> &str {
        &self.current_host().1.address
    }

    /// Sends calls to this one of the client's hosts, such as the nearest, until it fails or a write finds the leader.
    /// Any other address has no effect.
    pub fn prefer(&self, address: &str) {
        if let Some(position) = self.cluster.hosts.iter().position(|host| host.address == address) {
            self.cluster.hosts[position].reach.forget_silence();
            *locked(&self.machine.place) = HostChoice::at(position);
        }
    }

    /// Has a write applied once. `method` is a full name, such as `kv.v1.Kv/Put`. If the future is dropped, the write
    /// may still be applied.
    ///
    /// # Errors
    ///
    /// The module's rejection, a refusal that no retry can change, or the last failure before the time limit.
    /// [`Error::applied`] says whether the write has taken effect.
    pub async fn write<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Error> {
        decode_reply(self.write_bytes(method, request.encode_to_vec().into(), None).await?, Applied::Yes)
    }

    /// Like [`Client::write`], with encoded messages. The reply has the write's index. Without `id`, the write is a new
    /// one in the client's own session.
    ///
    /// # Errors
    ///
    /// As for [`Client::write`].
    pub async fn write_bytes(&self, method: &str, payload: Bytes, id: Option<WriteId>) -> Result<CallReply, Error> {
        let (client_id, request_id) = match id {
            Some(id) => (id.client_id, id.request_id.get()),
            None => (self.cluster.client_id.clone(), self.cluster.last_request_id.fetch_add(1, Relaxed) + 1),
        };
        let machine = self.machine.name.clone();
        let method = method.to_owned();
        self.call(Call::Write(WriteCall { machine, method, payload, client_id, request_id, ..WriteCall::default() }))
            .await
    }

    /// Has a read answered. `method` is a full name, such as `kv.v1.Kv/Get`.
    ///
    /// # Errors
    ///
    /// The module's rejection, a refusal that no retry can change, or the last failure before the time limit.
    pub async fn read<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, Error> {
        decode_reply(self.read_bytes(method, request.encode_to_vec().into()).await?, Applied::No)
    }

    /// Like [`Client::read`], with encoded messages. The reply has the index that it reflects.
    ///
    /// # Errors
    ///
    /// As for [`Client::read`].
    pub async fn read_bytes(&self, method: &str, payload: Bytes) -> Result<CallReply, Error> {
        let call =
            ReadCall { machine: self.machine.name.clone(), method: method.to_owned(), payload, ..ReadCall::default() };
        let reply = self.call(Call::Read(call)).await?;
        if let Some(oldest) = &self.oldest_read {
            oldest.fetch_min(reply.index, Relaxed);
        }
        Ok(reply)
    }

    pub(crate) fn time_limit(&self) -> Duration {
        self.timeout.min(TIMEOUT_MAX)
    }

    /// The time that must be left before the deadline for a retry to begin.
    pub(crate) fn retry_time_min(&self) -> Duration {
        (self.time_limit() / 10).min(RETRY_TIME_MIN)
    }

    /// Makes attempts of a call until one succeeds, one fails in a way that no retry can change, or the time is up.
    async fn call(&self, call: Call) -> Result<CallReply, Error> {
        let deadline = Instant::now() + self.time_limit();
        let mut attempt_timeout = self.cluster.options.attempt_timeout.min(TIMEOUT_MAX);
        let mut backoff = BACKOFF_FIRST;
        let retry_time = self.retry_time_min();
        let mut state = CallState { call, in_doubt: false, sent_with: None };
        let mut previous_error = None;
        let mut was_token_refused = false;
        let latest_start = deadline - retry_time;
        loop {
            let choose_until =
                if self.retries { latest_start } else { latest_start.min(Instant::now() + attempt_timeout) };
            self.choose_host(choose_until).await;
            let applied = if state.in_doubt { Applied::Unknown } else { Applied::No };
            let token = self.cluster.tokens.get(deadline).await.map_err(|error| Error { applied, ..error })?;
            let started_at = Instant::now();
            let timing = AttemptTiming { started_at, timeout: attempt_timeout, deadline, waits: self.waits };
            let (host, mut error) = match self.attempt(&mut state, &token, timing).await {
                Ok(reply) => {
                    self.observe_in(&reply.origin, reply.index);
                    return Ok(reply);
                }
                Err(failed) => failed,
            };

            // A host's "not applied" is about this attempt only, so it does not remove the doubt about an earlier one.
            // A rejection does: it comes from the machine, whose session covers all attempts.
            if matches!(state.call, Call::Read(_)) {
                error.applied = Applied::No;
            } else if state.in_doubt && error.applied == Applied::No && error.reason != "REJECTED" {
                error.applied = Applied::Unknown;
            }
            state.in_doubt = error.applied != Applied::No;
            let (Call::Write(WriteCall { origin, .. }) | Call::Read(ReadCall { origin, .. })) = &state.call;
            self.observe_refusal(origin, &error);

            // If the token was refused, retry at once with a new one, but not twice in a row.
            let is_token_refused = self.cluster.tokens.invalidate_if_refused(&token, &error);
            let tries_new_token = is_token_refused && !was_token_refused && self.retries;
            was_token_refused = is_token_refused;
            if tries_new_token {
                continue;
            }

            // If the name has another machine now, the call is repeated there. A write that is in doubt is not, because
            // the new machine may not know its session, and would apply it a second time.
            let starts_over = error.reason == "OTHER_ORIGIN" && !state.in_doubt;
            if !starts_over && !error.is_transient() {
                return Err(error);
            }
            // A wait that lasts until its deadline is not the host's fault, so other calls stay there.
            let is_late = error.code == Code::DeadlineExceeded;
            if self.waits && is_late && Instant::now() >= latest_start {
                self.cluster.hosts[host].reach.forget_silence();
                return Err(error);
            }
            self.record_failure(host, &error);
            if !self.retries {
                return Err(error);
            }

            let wait =
                backoff.mul_f64(rand::random_range(0.5..1.0)).saturating_add(error.retry_delay.unwrap_or_default());
            // A failed connection tells the caller less than the error of an earlier attempt, so that one is reported.
            if error.is_connect_error()
                && let Some(previous) = previous_error
            {
                error = Error { applied: error.applied, ..previous };
            }
            if deadline.saturating_duration_since(Instant::now()) <= wait.saturating_add(retry_time) {
                return Err(error);
            }
            previous_error = Some(error);
            // After a slow attempt, the next one gets more time. A wait that was interrupted does not count as slow.
            if started_at.elapsed() >= attempt_timeout / 2 && (is_late || !self.waits) {
                attempt_timeout = (attempt_timeout * 2).min(TIMEOUT_MAX);
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
            tokio::time::sleep(wait).await;
        }
    }

    /// Completes a call with the client's index and origin, and sends it once to the current host. An error comes with
    /// that host's position in the client's list.
    async fn attempt(
        &self,
        state: &mut CallState,
        token: &Arc<Token>,
        timing: AttemptTiming,
    ) -> Result<CallReply, (usize, Error)> {
        let CallState { call, in_doubt, sent_with } = state;
        match call {
            // Once an attempt may have been applied, the write keeps its expiry index and its origin. With a later
            // expiry, a repetition could arrive after the machine has forgotten the session.
            Call::Write(_) if *in_doubt => {
                if token.principal.get().is_none() {
                    self.locate(token, timing).await?;
                }
                // Another principal has other sessions, so the machine would take the write for a new one.
                if sent_with.as_ref().is_some_and(|before| before.principal != token.principal) {
                    let message = "the new token is that of another principal, which cannot repeat the write";
                    return Err((self.current_host().0, Error::new(Code::Unauthenticated, message, Applied::Unknown)));
                }
            }
            Call::Write(write) => {
                self.locate(token, timing).await?;
                *sent_with = Some(token.clone());
                let LogPosition { index, origin } = self.seen();
                // The caller may repeat a write with ids of its own at any time, so no expiry could guard it. Without
                // one, the machine tracks the request ids.
                if write.client_id == self.cluster.client_id {
                    write.expires_index = index.saturating_add(self.expiry_entries);
                }
                write.origin = origin;
            }
            Call::Read(read) => {
                let LogPosition { index, origin } = self.seen();
                // Hosts refuse `AtLeast` without an index.
                let has_no_index = self.consistency == Consistency::AtLeast && index == 0;
                read.set_consistency(if has_no_index { Consistency::Local } else { self.consistency });
                read.min_index = index;
                read.origin = origin;
            }
        }
        let (position, host) = self.current_host();
        let (Call::Write(WriteCall { payload, .. }) | Call::Read(ReadCall { payload, .. })) = &*call;
        let _sending = self.cluster.uplink.track_upload(payload.len());
        let (deadline, host_gone) = self.deadline_and_watchdog(host, timing);
        let limit = self.cluster.attempt_limits(deadline, timing.deadline, timing.timeout);
        // A host runs only so many calls of a stream at a time, so those that wait would block the others.
        let is_streamed = self.cluster.options.stream && !timing.waits;
        tokio::select! {
            biased;
            reply = host.send(call.clone(), is_streamed, token, limit) => {
                reply.map_err(|error| (position, error))
            }
            error = host_gone => Err((position, error)),
        }
    }

    /// Returns the deadline of a request, and a future that fails the request early if its host is gone.
    ///
    /// While large calls are being sent, the deadline is extended by the time that they may need. A request that waits
    /// gets all the time of its call. In both cases the host is probed, so that a dead host does not use up that time.
    /// Otherwise, or without another host to try, the future never completes.
    fn deadline_and_watchdog<'a>(
        &self,
        host: &'a Host,
        time: AttemptTiming,
    ) -> (Instant, impl Future<Output = Error> + use<'a>) {
        let allowance = if time.waits { self.time_limit() } else { self.cluster.uplink.allowance() };
        let is_watched = !allowance.is_zero() && self.cluster.hosts.len() > 1;
        let gone = async move {
            if is_watched {
                Box::pin(host.wait_until_unresponsive(time.timeout)).await
            } else {
                std::future::pending().await
            }
        };
        (time.deadline.min(time.started_at + time.timeout + allowance), gone)
    }

    /// Asks for the leader, a recent index and the token's principal, unless it has done so lately.
    async fn locate(&self, token: &Token, time: AttemptTiming) -> Result<(), (usize, Error)> {
        let is_recent = locked(&self.machine.located_at).is_some_and(|at| at.elapsed() < LOCATION_AGE_MAX);
        if is_recent && token.principal.get().is_some() {
            return Ok(());
        }
        let (position, host) = self.current_host();
        let (deadline, gone) = self.deadline_and_watchdog(host, AttemptTiming { waits: false, ..time });
        let location = tokio::select! {
            biased;
            location = host.locate(&self.machine.name, token, deadline) => location,
            error = gone => Err(error),
        };
        let location = location.map_err(|error| (position, Error { applied: Applied::No, ..error }))?;
        self.observe_in(&location.origin, location.index);
        self.follow_leader(&location.leader);
        token.principal.get_or_init(|| location.principal);
        *locked(&self.machine.located_at) = Some(Instant::now());
        Ok(())
    }

    /// Chooses the host of the next attempt. If the current host has failed, waits at most `until` then for one that
    /// answers.
    async fn choose_host(&self, until: Instant) {
        let before = *locked(&self.machine.place);
        let chosen = before.for_next_attempt(&self.cluster.hosts, until).await;
        let mut place = locked(&self.machine.place);
        // If a concurrent call has changed the host meanwhile, its choice stays.
        if chosen != before && place.host == before.host {
            *place = chosen;
        }
    }

    /// Records a failed attempt at the host with the position `failed`, so that the next attempt prefers another host,
    /// or the leader that the error names.
    fn record_failure(&self, failed: usize, error: &Error) {
        // These are not the host's fault, and another host would only forward the write to the same leader.
        if !matches!(error.reason.as_str(), "OVERLOADED" | "WRITE_EXPIRED" | "OTHER_ORIGIN") {
            let hosts = &self.cluster.hosts;
            hosts[failed].reach.record_failure();
            *locked(&self.machine.located_at) = None;
            let mut place = locked(&self.machine.place);
            if place.host == failed {
                place.mark_failed(hosts);
            }
        }
        if let Some(leader) = error.metadata.get("leader") {
            self.follow_leader(leader);
        }
    }

    /// Directs calls to the leader, as soon as it has answered a probe. An address that is not among the client's hosts
    /// is ignored, because the token must not be sent anywhere else.
    fn follow_leader(&self, leader: &str) {
        let is_usable = |host: &Host| host.address == leader && !host.reach.has_failed_lately();
        if let Some(position) = self.cluster.hosts.iter().position(is_usable) {
            self.cluster.leaders.insert(&self.machine.name, position);
            self.cluster.hosts[position].reach.probe(OBSERVATION_TTL);
            let mut place = locked(&self.machine.place);
            *place = place.prefer_leader(Some(position), &self.cluster.hosts);
        }
    }

    /// The host that gets the next call, with its position in the client's list.
    pub(crate) fn current_host(&self) -> (usize, &Host) {
        let position = locked(&self.machine.place).host;
        (position, &self.cluster.hosts[position])
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Client");
        shown.field("machine", &self.machine.name).field("host", &self.host()).field("index", &self.index());
        shown.finish_non_exhaustive()
    }
}

fn decode_reply<R: Message + Default>(reply: CallReply, applied: Applied) -> Result<R, Error> {
    R::decode(reply.payload)
        .map_err(|error| Error::new(Code::Internal, "the reply is not the expected message", applied).caused_by(error))
}
