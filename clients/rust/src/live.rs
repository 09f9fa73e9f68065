//! Live reads: a set of reads whose results stay current, and advance together.

use std::{collections::BTreeMap, fmt, marker::PhantomData, sync::Arc};

use prost::{Message, bytes::Bytes};
use telegraft_proto::v1::{self, LiveRead, LiveResult, LiveResults, live_result::Outcome};
use tonic::{Code, Streaming};

use crate::{
    client::Client,
    error::{Applied, Error},
    host::next_message,
    log_position::LogPosition,
    route::Route,
    token::Token,
};

impl Client {
    /// Creates an empty set of live reads.
    pub fn live(&self) -> LiveReads {
        LiveReads {
            route: Route::new(self),
            reads: BTreeMap::new(),
            last_key: 0,
            seen: LogPosition::default(),
            stream: None,
        }
    }
}

/// Reads whose results stay current, also when a host fails. All results hold at one [index](Self::index), and change
/// only in [`Self::next`] and [`Self::catch_up`].
///
/// ```ignore
/// let mut page = client.live();
/// let poll = page.add::<Poll>("poll.v1.Polls/GetPoll", &request);
/// loop {
///     page.next().await?;
///     println!("{:?}", page.get(&poll));
/// }
/// ```
pub struct LiveReads {
    route: Route,
    /// Each read with its newest result, in the order of the stream.
    reads: BTreeMap<u64, (LiveRead, Option<Result<Bytes, Error>>)>,
    last_key: u64,
    seen: LogPosition,
    /// With the token that has opened it.
    stream: Option<(Streaming<LiveResults>, Arc<Token>)>,
}

/// One read of a set of [`LiveReads`], whose reply is an `R`.
#[derive(Debug)]
pub struct Live<R>(u64, PhantomData<fn() -> R>);

impl LiveReads {
    /// Adds a read, whose first result comes with the next ones. `method` is a full name, such as `kv.v1.Kv/Get`.
    pub fn add<R: Message + Default>(&mut self, method: &str, request: &impl Message) -> Live<R> {
        Live(self.add_bytes(method, request.encode_to_vec().into()).0, PhantomData)
    }

    /// Like [`Self::add`], with encoded messages.
    pub fn add_bytes(&mut self, method: &str, payload: Bytes) -> Live<()> {
        self.last_key += 1;
        // A stream has a fixed set of reads, so the next step opens a new one.
        self.stream = None;
        self.reads.insert(self.last_key, (LiveRead { method: method.to_owned(), payload, digest: Bytes::new() }, None));
        Live(self.last_key, PhantomData)
    }

    /// Removes a read.
    pub fn remove<R>(&mut self, read: Live<R>) {
        self.reads.remove(&read.0);
        self.stream = None;
    }

    /// The reply of a read, or the module's rejection; `None` before its first result.
    pub fn get<R: Message + Default>(&self, read: &Live<R>) -> Option<Result<R, Error>> {
        let undecodable =
            |e| Error::new(Code::Internal, "the reply is not the expected message", Applied::No).caused_by(e);
        Some(self.get_bytes(read)?.and_then(|reply| R::decode(reply).map_err(undecodable)))
    }

    /// Like [`Self::get`], with the encoded reply.
    pub fn get_bytes<R>(&self, read: &Live<R>) -> Option<Result<Bytes, Error>> {
        self.reads.get(&read.0)?.1.clone()
    }

    /// The index at which the results hold. It starts over only when the name gets another machine, as after a restore.
    pub fn index(&self) -> u64 {
        self.seen.index
    }

    /// The address of the host that has the stream, or is asked next.
    pub fn host(&self) -> &str {
        self.route.address()
    }

    /// Waits until a result has changed, and returns the new index. If the future is dropped, nothing is lost. After an
    /// error, a further call tries again.
    ///
    /// # Errors
    ///
    /// A refusal that no retry can change, such as that of an empty set, or the last failure if no host has accepted
    /// the reads within the time limit. A module's rejection is a result.
    pub async fn next(&mut self) -> Result<u64, Error> {
        while !self.step().await? {}
        Ok(self.index())
    }

    /// Waits until every read has a result that includes the client's writes, and all else that it has seen. Returns
    /// the index.
    ///
    /// # Errors
    ///
    /// Those of [`Self::next`].
    pub async fn catch_up(&mut self) -> Result<u64, Error> {
        let LogPosition { index, origin } = self.route.client.seen();
        if self.stream.is_none() || self.seen.index < index || self.seen.origin != origin {
            // The first message of a new stream reflects at least the client's index.
            self.stream = None;
            while self.stream.is_none() {
                self.step().await?;
            }
        }
        Ok(self.index())
    }

    /// Applies the next message to the results, opening the stream if necessary. Returns whether a result has changed,
    /// and `false` if the stream has ended and can be resumed.
    async fn step(&mut self) -> Result<bool, Error> {
        let message = match &mut self.stream {
            None => match self.open().await? {
                Some(first) => first,
                None => return Ok(false),
            },
            Some((stream, token)) => match next_message(stream).await {
                Ok(message) => message,
                Err(error) => {
                    let token = token.clone();
                    self.stream = None;
                    return self.route.handle_stream_end(&token, error).map(|_| false);
                }
            },
        };
        self.seen.index = message.index;
        self.route.client.observe_in(&self.seen.origin, message.index);
        let has_changed = !message.results.is_empty();
        let mut reads = self.reads.values_mut().collect::<Vec<_>>();
        for LiveResult { read, digest, outcome } in message.results {
            let Some((read, result)) = reads.get_mut(read as usize) else { continue };
            read.digest = digest;
            *result = outcome.map(|outcome| match outcome {
                Outcome::Payload(reply) => Ok(reply),
                Outcome::Failure(failure) => Err(Error::from_call_failure(failure)),
            });
        }
        Ok(has_changed)
    }

    /// Opens the stream, and returns its first message; `None` if the client has started over with another machine.
    async fn open(&mut self) -> Result<Option<LiveResults>, Error> {
        let LogPosition { index, origin } = self.route.client.seen();
        let machine = self.route.client.machine.name.clone();
        let min_index = if origin == self.seen.origin { index.max(self.seen.index) } else { index };
        let reads = self.reads.values().map(|(read, _)| read.clone()).collect();
        match self.route.open(&v1::LiveReads { machine, reads, min_index, origin: origin.clone() }).await {
            Ok((first, stream, token)) => {
                self.seen.origin.clone_from(&first.origin);
                self.stream = Some((stream, token));
                Ok(Some(first))
            }
            Err(error) if error.reason == "OTHER_ORIGIN" => {
                self.route.client.observe_refusal(&origin, &error);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

impl fmt::Debug for LiveReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveReads")
            .field("reads", &self.reads.len())
            .field("index", &self.index())
            .finish_non_exhaustive()
    }
}
