//! The connection to one host, and single attempts of calls.

use std::{
    future::pending,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use prost::Message as _;
use telegraft_proto::v1::{
    CallReply, Event, LiveReads, LiveResults, LocateMachine, MachineLocation, WatchEvents, events_client::EventsClient,
    stream_call::Call, telegraft_client::TelegraftClient,
};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::{
    Code, Request, Response, Status, Streaming,
    transport::{Channel, ClientTlsConfig, Endpoint},
};

use crate::{
    arrival::ResponseTracker,
    error::{Applied, Error, OptionsError},
    lock::locked,
    reachability::{Reachability, answers_within},
    stream::{Stream, stream_ended_error},
    token::Token,
};

/// Maximum size of a reply, in bytes: the highest `reply_bytes` of a machine, and room for the fields around it.
const REPLY_BYTES_MAX: usize = 65 << 20;
/// Larger calls are sent separately: one that is too large for the host would end the stream for all others.
const STREAMED_BYTES_MAX: usize = 32 << 10;
/// Interval of pings, and their time limit. They find connections that have broken silently.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// The time limits of one attempt.
#[derive(Clone, Copy)]
pub(crate) struct AttemptLimits {
    /// By when the reply must have begun.
    pub first_byte_deadline: Instant,
    /// By when it must be complete.
    pub call_deadline: Instant,
    /// If set, an attempt whose reply has begun ends when the host leaves a probe unanswered for this long.
    pub probe_timeout: Option<Duration>,
}

/// One host. Connects on first use, and again after the connection has broken.
pub(crate) struct Host {
    pub address: String,
    service: TelegraftClient<Channel>,
    channel: Channel,
    /// The stream of calls, with the token that has opened it.
    stream: Mutex<Option<(Arc<Stream>, Arc<Token>)>>,
    pub reach: Reachability,
    /// A second connection, on which a probe does not wait behind large calls.
    probe_channel: Channel,
}

/// A channel to an address, which connects on first use.
pub(crate) fn channel(address: &str, tls: Option<&ClientTlsConfig>) -> Result<Channel, OptionsError> {
    let invalid_address = || OptionsError::Address(address.to_owned());
    let scheme = if tls.is_some() { "https" } else { "http" };
    let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(|_| invalid_address())?;
    if address.contains('/') || endpoint.uri().port().is_none() {
        return Err(invalid_address());
    }
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls.clone().timeout(KEEPALIVE)).map_err(OptionsError::Tls)?;
    }
    let endpoint =
        endpoint.connect_timeout(KEEPALIVE).http2_keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
    Ok(endpoint.connect_lazy())
}

impl Host {
    pub fn new(address: String, channel: Channel, aside: Channel) -> Self {
        Self {
            address,
            service: TelegraftClient::new(channel.clone()).max_decoding_message_size(REPLY_BYTES_MAX),
            channel: channel.clone(),
            stream: Mutex::default(),
            reach: Reachability::new(channel),
            probe_channel: aside,
        }
    }

    /// Whether the host is on this computer. The names under `localhost` are reserved for that (RFC 6761).
    pub fn is_loopback(&self) -> bool {
        let (name, _port) = self.address.rsplit_once(':').unwrap_or_default();
        let ip = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
        let last_label = name.rsplit('.').next().unwrap_or_default();
        ip.is_ok_and(|ip| ip.is_loopback()) || last_label.eq_ignore_ascii_case("localhost")
    }

    /// The same connection, for a client with other tokens, which needs its own stream.
    pub fn for_other_tokens(&self) -> Self {
        let address = self.address.clone();
        let service = self.service.clone();
        let channel = self.channel.clone();
        Self {
            address,
            service,
            channel,
            stream: Mutex::default(),
            reach: self.reach.clone(),
            probe_channel: self.probe_channel.clone(),
        }
    }

    pub async fn locate(&self, machine: &str, token: &Token, deadline: Instant) -> Result<MachineLocation, Error> {
        let request = authorized_request(LocateMachine { machine: machine.to_owned() }, token, Some(deadline));
        let location = async { into_message(self.service.clone().locate(request).await) };
        self.record_outcome(
            timeout_at(deadline, location).await.unwrap_or_else(|_| Err(self.timeout_error())),
            deadline,
        )
    }

    /// Makes one attempt of a call: in the host's stream if `streamed` and the call is small, otherwise as a request of
    /// its own.
    pub async fn send(
        &self,
        call: Call,
        streamed: bool,
        token: &Arc<Token>,
        limit: AttemptLimits,
    ) -> Result<CallReply, Error> {
        let bytes = match &call {
            Call::Write(write) => write.encoded_len(),
            Call::Read(read) => read.encoded_len(),
        };
        let arrival = ResponseTracker::new(&self.channel);
        let deadline = limit.first_byte_deadline;
        let mut service = TelegraftClient::new(arrival.clone()).max_decoding_message_size(REPLY_BYTES_MAX);
        let reply = async {
            match call {
                call if streamed && bytes <= STREAMED_BYTES_MAX => self.stream(token).send(call, deadline).await,
                Call::Write(write) => {
                    into_message(service.client_request(authorized_request(write, token, Some(deadline))).await)
                }
                Call::Read(read) => {
                    into_message(service.client_query(authorized_request(read, token, Some(deadline))).await)
                }
            }
        };
        self.run_with_limits(limit, &arrival, reply).await
    }

    /// Opens a stream, and waits for its first message.
    pub async fn open<A: StreamRequest>(
        &self,
        opening_request: A,
        token: &Token,
        limit: AttemptLimits,
    ) -> Result<(A::Message, Streaming<A::Message>), Error> {
        let request = authorized_request(opening_request, token, None);
        let arrival = ResponseTracker::new(&self.channel);
        let events = EventsClient::new(arrival.clone()).max_decoding_message_size(REPLY_BYTES_MAX);
        let open = async {
            let mut stream = into_message(A::call(events, request).await)?;
            Ok((next_message(&mut stream).await?, stream))
        };
        self.run_with_limits(limit, &arrival, open).await
    }

    /// Returns when the host has left a probe unanswered for `limit`. That tells a host that is gone from a slow link.
    pub async fn wait_until_unresponsive(&self, limit: Duration) -> Error {
        let interval = limit / 4;
        loop {
            sleep(interval).await;
            // Thousands of calls may wait at one host, so one answer counts for all of them.
            if self.reach.has_answered_within(interval) {
                continue;
            }
            let is_answered = answers_within(self.probe_channel.clone(), limit).await;
            self.reach.record_attempt(is_answered);
            if !is_answered {
                return self.timeout_error();
            }
        }
    }

    fn timeout_error(&self) -> Error {
        Error::new(Code::DeadlineExceeded, format!("{}: no answer in time", self.address), Applied::Unknown)
    }

    /// The stream of calls to this host. Opens a new one if there is none, if it has ended, or if another token has
    /// opened it. A replaced stream stays open until its last call has ended.
    fn stream(&self, token: &Arc<Token>) -> Arc<Stream> {
        let mut stream = locked(&self.stream);
        stream.take_if(|(stream, its_token)| stream.has_ended() || !Arc::ptr_eq(its_token, token));
        let open = || Arc::new(Stream::open(self.service.clone(), |calls| authorized_request(calls, token, None)));
        stream.get_or_insert_with(|| (open(), token.clone())).0.clone()
    }

    /// Runs an attempt within its limits. They are enforced here, because a paused host neither answers nor closes the
    /// connection.
    async fn run_with_limits<T>(
        &self,
        limit: AttemptLimits,
        arrival: &ResponseTracker,
        attempt: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let gone = async {
            sleep_until(limit.first_byte_deadline).await;
            match limit.probe_timeout {
                _ if !arrival.has_begun() => self.timeout_error(),
                Some(silence) => Box::pin(self.wait_until_unresponsive(silence)).await,
                None => pending().await,
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = timeout_at(limit.call_deadline, attempt) => outcome.unwrap_or_else(|_| Err(self.timeout_error())),
            error = gone => Err(error),
        };
        self.record_outcome(outcome, if arrival.has_begun() { limit.call_deadline } else { limit.first_byte_deadline })
    }

    /// Records whether the host has answered an attempt. An error that is not the host's answer gets the host's
    /// address.
    fn record_outcome<T>(&self, outcome: Result<T, Error>, deadline: Instant) -> Result<T, Error> {
        self.reach.record_attempt(outcome.as_ref().err().is_none_or(Error::is_answer));
        outcome.map_err(|error| match &*error.reason {
            // This is how the transport reports the same deadline.
            "" if deadline <= Instant::now() => self.timeout_error(),
            "" => Error { message: format!("{}: {}", self.address, error.message), ..error },
            _ => error,
        })
    }
}

/// The request that opens a stream.
pub(crate) trait StreamRequest: Clone + Send + Sync {
    type Message: Send;

    fn call(
        events: EventsClient<ResponseTracker>,
        request: Request<Self>,
    ) -> impl Future<Output = StreamResponse<Self::Message>> + Send;
}

type StreamResponse<M> = Result<Response<Streaming<M>>, Status>;

impl StreamRequest for WatchEvents {
    type Message = Event;

    async fn call(mut events: EventsClient<ResponseTracker>, request: Request<Self>) -> StreamResponse<Event> {
        events.watch(request).await
    }
}

impl StreamRequest for LiveReads {
    type Message = LiveResults;

    async fn call(mut events: EventsClient<ResponseTracker>, request: Request<Self>) -> StreamResponse<LiveResults> {
        events.live(request).await
    }
}

/// Waits for the next message of a stream. Pings end the wait if the host is gone.
pub(crate) async fn next_message<M>(stream: &mut Streaming<M>) -> Result<M, Error> {
    stream.message().await.map_err(|status| Error::from_status(&status))?.ok_or_else(stream_ended_error)
}

fn authorized_request<T>(message: T, token: &Token, deadline: Option<Instant>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(deadline) = deadline {
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    }
    if let Some(bearer) = token.authorization.clone() {
        request.metadata_mut().insert("authorization", bearer);
    }
    request
}

fn into_message<T>(answer: Result<Response<T>, Status>) -> Result<T, Error> {
    answer.map(Response::into_inner).map_err(|status| Error::from_status(&status))
}
