//! The connection to one host, and single attempts of calls.

use std::{
    future::pending,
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
    arrival::Arrival,
    error::{Applied, Error, OptionsError},
    lock::locked,
    reach::{Reach, answers_within},
    stream::{Stream, ended},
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
pub(crate) struct Limit {
    /// By when the reply must have begun.
    pub attempt: Instant,
    /// By when it must be complete.
    pub call: Instant,
    /// If set, an attempt whose reply has begun ends when the host leaves a probe unanswered for this long.
    pub silence: Option<Duration>,
}

/// One host. Connects on first use, and again after the connection has broken.
pub(crate) struct Host {
    pub address: String,
    service: TelegraftClient<Channel>,
    channel: Channel,
    /// The stream of calls, with the token that has opened it.
    stream: Mutex<Option<(Arc<Stream>, Arc<Token>)>>,
    pub reach: Reach,
    /// A second connection, on which a probe does not wait behind large calls.
    aside: Channel,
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
            reach: Reach::new(channel),
            aside,
        }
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
            aside: self.aside.clone(),
        }
    }

    pub async fn locate(&self, machine: &str, token: &Token, deadline: Instant) -> Result<MachineLocation, Error> {
        let request = request(LocateMachine { machine: machine.to_owned() }, token, Some(deadline));
        let location = async { message(self.service.clone().locate(request).await) };
        self.noted(timeout_at(deadline, location).await.unwrap_or_else(|_| Err(self.late())), deadline)
    }

    /// Makes one attempt of a call: in the host's stream if `streamed` and the call is small, otherwise as a request of
    /// its own.
    pub async fn send(&self, call: Call, streamed: bool, token: &Arc<Token>, limit: Limit) -> Result<CallReply, Error> {
        let bytes = match &call {
            Call::Write(write) => write.encoded_len(),
            Call::Read(read) => read.encoded_len(),
        };
        let arrival = Arrival::on(&self.channel);
        let deadline = limit.attempt;
        let mut service = TelegraftClient::new(arrival.clone()).max_decoding_message_size(REPLY_BYTES_MAX);
        let reply = async {
            match call {
                call if streamed && bytes <= STREAMED_BYTES_MAX => self.stream(token).send(call, deadline).await,
                Call::Write(write) => message(service.client_request(request(write, token, Some(deadline))).await),
                Call::Read(read) => message(service.client_query(request(read, token, Some(deadline))).await),
            }
        };
        self.until(limit, &arrival, reply).await
    }

    /// Opens a stream, and waits for its first message.
    pub async fn open<A: Opening>(
        &self,
        opening_request: A,
        token: &Token,
        limit: Limit,
    ) -> Result<(A::Message, Streaming<A::Message>), Error> {
        let request = request(opening_request, token, None);
        let arrival = Arrival::on(&self.channel);
        let events = EventsClient::new(arrival.clone()).max_decoding_message_size(REPLY_BYTES_MAX);
        let open = async {
            let mut stream = message(A::call(events, request).await)?;
            Ok((next_message(&mut stream).await?, stream))
        };
        self.until(limit, &arrival, open).await
    }

    /// Returns when the host has left a probe unanswered for `limit`. That tells a host that is gone from a slow link.
    pub async fn gone(&self, limit: Duration) -> Error {
        loop {
            sleep(limit / 4).await;
            if !answers_within(self.aside.clone(), limit).await {
                self.reach.note(false);
                return self.late();
            }
        }
    }

    fn late(&self) -> Error {
        Error::new(Code::DeadlineExceeded, format!("{}: no answer in time", self.address), Applied::Unknown)
    }

    /// The stream of calls to this host. Opens a new one if there is none, if it has ended, or if another token has
    /// opened it. A replaced stream stays open until its last call has ended.
    fn stream(&self, token: &Arc<Token>) -> Arc<Stream> {
        let mut stream = locked(&self.stream);
        stream.take_if(|(stream, its_token)| stream.has_ended() || !Arc::ptr_eq(its_token, token));
        let open = || Arc::new(Stream::open(self.service.clone(), |calls| request(calls, token, None)));
        stream.get_or_insert_with(|| (open(), token.clone())).0.clone()
    }

    /// Runs an attempt within its limits. They are enforced here, because a paused host neither answers nor closes the
    /// connection.
    async fn until<T>(
        &self,
        limit: Limit,
        arrival: &Arrival,
        attempt: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let gone = async {
            sleep_until(limit.attempt).await;
            match limit.silence {
                _ if !arrival.has_begun() => self.late(),
                Some(silence) => Box::pin(self.gone(silence)).await,
                None => pending().await,
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = timeout_at(limit.call, attempt) => outcome.unwrap_or_else(|_| Err(self.late())),
            error = gone => Err(error),
        };
        self.noted(outcome, if arrival.has_begun() { limit.call } else { limit.attempt })
    }

    /// Records whether the host has answered an attempt. An error that is not the host's answer gets the host's
    /// address.
    fn noted<T>(&self, outcome: Result<T, Error>, deadline: Instant) -> Result<T, Error> {
        self.reach.note(outcome.as_ref().err().is_none_or(Error::is_answer));
        outcome.map_err(|error| match &*error.reason {
            // This is how the transport reports the same deadline.
            "" if deadline <= Instant::now() => self.late(),
            "" => Error { message: format!("{}: {}", self.address, error.message), ..error },
            _ => error,
        })
    }
}

/// The request that opens a stream.
pub(crate) trait Opening: Clone + Send + Sync {
    type Message: Send;

    fn call(
        events: EventsClient<Arrival>,
        request: Request<Self>,
    ) -> impl Future<Output = Opened<Self::Message>> + Send;
}

type Opened<M> = Result<Response<Streaming<M>>, Status>;

impl Opening for WatchEvents {
    type Message = Event;

    async fn call(mut events: EventsClient<Arrival>, request: Request<Self>) -> Opened<Event> {
        events.watch(request).await
    }
}

impl Opening for LiveReads {
    type Message = LiveResults;

    async fn call(mut events: EventsClient<Arrival>, request: Request<Self>) -> Opened<LiveResults> {
        events.live(request).await
    }
}

/// Waits for the next message of a stream. Pings end the wait if the host is gone.
pub(crate) async fn next_message<M>(stream: &mut Streaming<M>) -> Result<M, Error> {
    stream.message().await.map_err(|status| Error::of_status(&status))?.ok_or_else(ended)
}

fn request<T>(message: T, token: &Token, deadline: Option<Instant>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(deadline) = deadline {
        request.set_timeout(deadline.saturating_duration_since(Instant::now()));
    }
    if let Some(bearer) = token.authorization.clone() {
        request.metadata_mut().insert("authorization", bearer);
    }
    request
}

fn message<T>(answer: Result<Response<T>, Status>) -> Result<T, Error> {
    answer.map(Response::into_inner).map_err(|status| Error::of_status(&status))
}
