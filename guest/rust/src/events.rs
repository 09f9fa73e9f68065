//! Events: what a write emits, and what a subscription selects. [`Stream`] is their typed form.

use std::marker::PhantomData;

use prost::Message;

use crate::{Command, output::Output};

/// The topic whose `unfollow` has hosts check subscriptions again (wit/machine.wit).
pub(crate) const RECHECK: &str = "telegraft/recheck";

/// Events are effects of the write, like rows: subscribers get them only if it succeeds.
///
/// A topic has 1 to 256 bytes, has no control characters, and does not begin with `changes/`. A payload has at most
/// 1 MiB. One write can have 10,000 events and changes of alarms, with 4 MiB in all. The host rejects a write that
/// breaks one of these rules.
impl Command<'_> {
    /// Emits an event for those who watch `topic`. For a streaming method of the module, use [`Stream::emit`].
    pub fn emit(&self, topic: &str, payload: &[u8]) {
        self.output(Output::Emit { topic, payload });
    }

    /// Like [`Stream::follow`], with full topics.
    pub fn follow(&self, topic: &str, other: &str) {
        self.output(Output::Follow { topic, other });
    }

    /// Like [`Stream::unfollow`], with full topics.
    pub fn unfollow(&self, topic: &str, other: &str) {
        self.output(Output::Unfollow { topic, other });
    }
}

/// What the function of a streaming method returns: the keys whose messages the subscriber gets. It is encoded as
/// `telegraft.v1.TopicSelection`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Selection {
    /// Selects the messages that are emitted with one of these keys.
    #[prost(string, repeated, tag = "1")]
    pub keys: Vec<String>,
    /// Selects the messages whose keys begin with one of these texts.
    #[prost(string, repeated, tag = "2")]
    pub prefixes: Vec<String>,
}

impl Selection {
    /// Selects these keys: `Selection::keys([request.poll_id])`.
    pub fn keys(keys: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { keys: keys.into_iter().map(Into::into).collect(), prefixes: Vec::new() }
    }

    /// Selects the keys that begin with `prefix`; all keys if it is empty.
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self { keys: Vec::new(), prefixes: vec![prefix.into()] }
    }
}

/// A streaming method of the module, with the types of its request and of its stream's messages.
/// `telegraft-guest-build` generates a constant for each: `rpc Watch` of `service Polls` is `PollsService::WATCH`.
///
/// A message is emitted with a key. Its topic is the method's full name, a slash, and that key.
pub struct Stream<Request, Item> {
    method: &'static str,
    /// The number of the field `after` in `Request`.
    #[cfg_attr(not(feature = "sqlite"), expect(dead_code, reason = "only the test machine reads it"))]
    pub(crate) after_field: u32,
    /// The number of the field `position` in `Item`.
    #[cfg_attr(not(feature = "sqlite"), expect(dead_code, reason = "only the test machine reads it"))]
    pub(crate) position_field: u32,
    types: PhantomData<fn(Request) -> Item>,
}

impl<Request, Item: Message> Stream<Request, Item> {
    #[doc(hidden)]
    #[must_use]
    pub const fn new(method: &'static str, after_field: u32, position_field: u32) -> Self {
        Self { method, after_field, position_field, types: PhantomData }
    }

    /// The method's full name: "poll.v1.Polls/Watch".
    #[must_use]
    pub const fn method(&self) -> &'static str {
        self.method
    }

    /// Emits a message for the subscribers that have selected `key`. Leave its `position` empty: the host fills it in.
    pub fn emit(&self, command: &Command<'_>, key: &str, message: &Item) {
        command.emit(&self.topic(key), &message.encode_to_vec());
    }

    /// From here on, the subscribers that have selected `key` also get the messages of `other`.
    ///
    /// Call it exactly when the [`Selection`] that the method returns for them gains `other`: the host uses these
    /// calls to find the selection at the position where a subscriber resumes. `key` must always be selected.
    pub fn follow(&self, command: &Command<'_>, key: &str, other: &str) {
        command.follow(&self.topic(key), &self.topic(other));
    }

    /// The opposite of [`Stream::follow`]: call it exactly when the selection loses `other`.
    pub fn unfollow(&self, command: &Command<'_>, key: &str, other: &str) {
        command.unfollow(&self.topic(key), &self.topic(other));
    }

    /// Has hosts call the method again for all subscribers that have selected `key`, before these get any later
    /// message. If it fails, their subscriptions end with that failure. Call it when somebody loses the right to a
    /// stream.
    pub fn recheck(&self, command: &Command<'_>, key: &str) {
        command.unfollow(&self.topic(key), RECHECK);
    }

    pub(crate) fn topic(&self, key: &str) -> String {
        [self.method, "/", key].concat()
    }
}
