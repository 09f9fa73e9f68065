//! Subscriptions to a machine's events: their position, and how they resume at another host.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use prost::{DecodeError, Message};
use telegraft_proto::v1::{Event, WatchEvents};
use tonic::{Code, Streaming};

use crate::{
    client::Client,
    error::{Applied, Error},
    host::next_message,
    route::Route,
    token::Token,
};

/// Selects the events with one of `topics`, or with a topic that begins with one of `prefixes`. Without both, it
/// selects all.
#[derive(Clone, Debug, Default)]
pub struct Topics {
    /// Whole topics.
    pub topics: Vec<String>,
    /// Beginnings of topics.
    pub prefixes: Vec<String>,
}

impl Client {
    /// Subscribes to topics, after a position; if that is empty, after the newest committed entry. Returns when a host
    /// has accepted the subscription.
    ///
    /// # Errors
    ///
    /// Like [`Subscription::next`].
    pub async fn watch(&self, Topics { topics, prefixes }: Topics, after: &str) -> Result<Subscription<Event>, Error> {
        self.events(WatchEvents { topics, prefixes, after: after.to_owned(), ..WatchEvents::default() }).await
    }

    /// Like [`Client::watch`], for any request of `Events/Watch`, such as one for a method whose messages have no Rust
    /// type. The machine is the client's.
    ///
    /// # Errors
    ///
    /// Like [`Subscription::next`].
    pub async fn events(&self, asked: WatchEvents) -> Result<Subscription<Event>, Error> {
        Subscription::begin(self, asked, Box::new(Ok)).await
    }

    /// Like [`Client::watch`], for a streaming method of the module. `method` is a full name, such as
    /// `chat.v1.Chat/Subscribe`. `position` returns the field of that name, which gets each message's position.
    ///
    /// # Errors
    ///
    /// Like [`Subscription::next`].
    pub async fn subscribe<M: Message + Default + 'static>(
        &self,
        method: &str,
        request: &impl Message,
        after: &str,
        position: fn(&mut M) -> &mut String,
    ) -> Result<Subscription<M>, Error> {
        let method = method.to_owned();
        let request = request.encode_to_vec().into();
        let watch = WatchEvents { method, request, after: after.to_owned(), ..WatchEvents::default() };
        let decode = move |event: Event| {
            let mut message = M::decode(event.payload)?;
            *position(&mut message) = event.position;
            Ok(message)
        };
        Subscription::begin(self, watch, Box::new(decode)).await
    }
}

type Decode<M> = Box<dyn Fn(Event) -> Result<M, DecodeError> + Send + Sync>;

/// The events of a subscription, in their order, each once. It ends when it is dropped.
pub struct Subscription<M> {
    route: Route,
    /// The request that opens the stream. Its `after` is kept at the current position, with the origin.
    request: WatchEvents,
    /// Names the machine's log, as a host has last said.
    origin: String,
    decode: Decode<M>,

    /// With the token that has opened it.
    stream: Option<(Streaming<Event>, Arc<Token>)>,
}

/// What [`Subscription::step`] returns.
#[derive(Debug)]
pub enum Step<M> {
    /// The next event.
    Event(M),
    /// The stream from the host with this address has ended. The next step resumes it.
    Ended(String, Error),
    /// A host has accepted the subscription again.
    Resumed,
}

impl<M> Subscription<M> {
    async fn begin(client: &Client, request: WatchEvents, decode: Decode<M>) -> Result<Self, Error> {
        let request = WatchEvents { machine: client.machine.name.clone(), ..request };
        let mut subscription = Self { route: Route::new(client), request, origin: String::new(), decode, stream: None };
        subscription.open().await?;
        Ok(subscription)
    }

    /// The position up to which all events have been returned. Another subscription can continue after it. It names its
    /// log, so it is refused with the reason `OTHER_ORIGIN` after a restore or a recovery.
    pub fn position(&self) -> &str {
        &self.request.after
    }

    /// The address of the host that has the stream, or is asked next.
    pub fn host(&self) -> &str {
        self.route.address()
    }

    /// Waits for the next event. If the future is dropped, no event is lost. After an error, a further call tries
    /// again.
    ///
    /// # Errors
    ///
    /// The reason `POSITION_TOO_OLD` if events have left the machine's window (see [`Subscription::with_state`]), the
    /// module's rejection, a refusal that no retry can change, or the last failure if no host has accepted it within
    /// the time limit.
    pub async fn next(&mut self) -> Result<M, Error> {
        loop {
            if let Step::Event(message) = self.step().await? {
                return Ok(message);
            }
        }
    }

    /// Like [`Self::next`], but also returns when the stream ends and when it resumes, for programs that show or count
    /// that.
    ///
    /// # Errors
    ///
    /// Those of [`Self::next`].
    pub async fn step(&mut self) -> Result<Step<M>, Error> {
        loop {
            let Some((stream, token)) = &mut self.stream else {
                return self.open().await.map(|()| Step::Resumed);
            };
            match next_message(stream).await {
                Ok(event) => {
                    let position = event.position.clone();
                    // An event without a topic only advances the position.
                    let message = if event.topic.is_empty() { Ok(None) } else { (self.decode)(event).map(Some) };
                    let undecodable = |e| Error::new(Code::Internal, format!("the event {position}: {e}"), Applied::No);
                    let message = message.map_err(undecodable);
                    // Advance before reporting an undecodable event, so that the next call continues after it.
                    self.advance_to(&position);
                    if let Some(message) = message? {
                        return Ok(Step::Event(message));
                    }
                }
                Err(error) => {
                    let host = self.route.address().to_owned();
                    let token = token.clone();
                    self.stream = None;
                    return Ok(Step::Ended(host, self.route.handle_stream_end(&token, error)?));
                }
            }
        }
    }

    /// Begins with the machine's state instead, and continues with the events after it. Whenever events have left the
    /// machine's window, it reads the state again. `read` must read with the client that it gets. If it reads several
    /// times, events continue after the oldest reply.
    pub fn with_state<S, F, R>(self, read: F) -> WithState<M, F>
    where
        F: FnMut(Client) -> R,
        R: Future<Output = Result<S, Error>>,
    {
        self.resume("", read)
    }

    /// Like [`Subscription::with_state`], but continues after a stored [position](WithState::position). It reads the
    /// state only if `after` is empty, too old, or not in the machine's log. Subscribe without a position before this
    /// call.
    pub fn resume<S, F, R>(mut self, after: &str, read: F) -> WithState<M, F>
    where
        F: FnMut(Client) -> R,
        R: Future<Output = Result<S, Error>>,
    {
        self.stream = None;
        // The client must not observe the position before a host has accepted it: it could not read if that is ahead.
        after.clone_into(&mut self.request.after);
        WithState { events: self, read, needs_state: after.is_empty() }
    }

    async fn open(&mut self) -> Result<(), Error> {
        let (first, stream, token) = self.route.open(&self.request).await?;
        self.origin = first.origin;
        self.advance_to(&first.position);
        self.stream = Some((stream, token));
        Ok(())
    }

    /// Moves the subscription to a position, and makes the client's later reads reflect that position's entry.
    fn advance_to(&mut self, position: &str) {
        self.route.client.observe_in(&self.origin, index_of(position));
        self.request.after = format!("{position}@{}", self.origin);
    }
}

/// The index of the entry that a position is in.
fn index_of(position: &str) -> u64 {
    position.split('.').next().and_then(|index| index.parse().ok()).unwrap_or(0)
}

impl<M> fmt::Debug for Subscription<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("position", &self.position()).finish_non_exhaustive()
    }
}

/// What [`WithState`] returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update<S, M> {
    /// The state, which replaces everything before it.
    State(S),
    /// The next event after the state.
    Event(M),
}

/// A subscription that begins with the machine's state; see [`Subscription::with_state`].
pub struct WithState<M, F> {
    events: Subscription<M>,
    read: F,
    needs_state: bool,
}

impl<M, S, F, R> WithState<M, F>
where
    F: FnMut(Client) -> R,
    R: Future<Output = Result<S, Error>>,
{
    /// The position up to which all updates have been returned, for [`Subscription::resume`]. It is empty until the
    /// first state, unless one was given.
    pub fn position(&self) -> &str {
        self.events.position()
    }

    /// Waits for the next update. If the future is dropped, no update is lost.
    ///
    /// # Errors
    ///
    /// Those of `read`, and those of [`Subscription::next`] other than `POSITION_TOO_OLD`, `POSITION_AHEAD` and
    /// `OTHER_ORIGIN`.
    pub async fn next(&mut self) -> Result<Update<S, M>, Error> {
        if !self.needs_state {
            match self.events.next().await {
                Err(error) if matches!(error.reason.as_str(), "POSITION_TOO_OLD" | "POSITION_AHEAD") => {
                    // Otherwise a host that is behind could answer with a state that is too old as well.
                    let oldest = error.metadata.get("oldest").map_or(0, |oldest| index_of(oldest));
                    self.events.route.client.observe_in(&self.events.origin, oldest);
                    self.needs_state = true;
                }
                Err(error) if error.reason == "OTHER_ORIGIN" => {
                    self.events.route.client.observe_refusal(&self.events.origin, &error);
                    self.needs_state = true;
                }
                other => return other.map(Update::Event),
            }
        }
        let (state, index, origin) = loop {
            // The client's own index is not that of the reply if it has other calls.
            let oldest = Arc::new(AtomicU64::new(u64::MAX));
            let origin = self.events.route.client.seen().origin;
            let state =
                (self.read)(Client { oldest_read: Some(oldest.clone()), ..self.events.route.client.clone() }).await?;
            // If the origin has changed meanwhile, the replies may come from two machines, so the state is read again.
            if self.events.route.client.seen().origin == origin {
                break (state, oldest.load(Relaxed), origin);
            }
        };
        if index == u64::MAX {
            let message = "the function of `with_state` must get a reply to a read, with the client that it is given";
            return Err(Error::new(Code::FailedPrecondition, message, Applied::No));
        }
        self.events.origin = origin;
        self.events.advance_to(&index.to_string());
        self.needs_state = false;
        Ok(Update::State(state))
    }
}
