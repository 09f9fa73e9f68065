//! A client's end of a `ClientStream`.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, ensure};
use prost::Message;
use telegraft_proto::v1::{
    CallReply, StreamCall, StreamReply, WriteCall, stream_call::Call, stream_reply::Outcome,
    telegraft_client::TelegraftClient,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use crate::{client::HostClient, polling::PATIENCE};

/// The answer to one call of a stream.
pub type Answered = Result<CallReply, Status>;

/// An open stream. Its calls get the ids 1, 2, 3 and so on.
pub struct CallStream {
    calls: Option<mpsc::UnboundedSender<StreamCall>>,
    replies: Streaming<StreamReply>,
    last_id: u64,
}

/// A write with a session, so that the host retries it after an election.
pub fn write(machine: &str, method: &str, message: &impl Message, request_id: u64) -> Call {
    let payload = message.encode_to_vec().into();
    let client_id = "stream".to_owned();
    Call::Write(WriteCall {
        machine: machine.into(),
        method: method.into(),
        payload,
        client_id,
        request_id,
        ..WriteCall::default()
    })
}

impl CallStream {
    /// Opens a stream.
    ///
    /// # Errors
    ///
    /// If the host refuses it.
    pub async fn open(host: &HostClient) -> Result<Self> {
        let (calls, queued) = mpsc::unbounded_channel();
        let replies = TelegraftClient::new(host.channel()).client_stream(UnboundedReceiverStream::new(queued)).await?;
        Ok(Self { calls: Some(calls), replies: replies.into_inner(), last_id: 0 })
    }

    /// Queues a call with a time limit, and returns its id.
    pub fn send(&mut self, call: impl Into<Option<Call>>, within: Duration) -> u64 {
        self.last_id += 1;
        if let Some(calls) = &self.calls {
            // The replies show whether the stream has ended.
            let _ =
                calls.send(StreamCall { id: self.last_id, timeout_ms: within.as_millis() as u32, call: call.into() });
        }
        self.last_id
    }

    /// The next reply with its id; `None` after the last one.
    ///
    /// # Errors
    ///
    /// The [`Status`] with which the stream has failed, or that no reply came in time.
    pub async fn reply(&mut self) -> Result<Option<(u64, Answered)>> {
        let reply =
            tokio::time::timeout(PATIENCE, self.replies.message()).await.context("no reply in the stream")??;
        let Some(StreamReply { id, outcome }) = reply else { return Ok(None) };
        Ok(Some(match outcome.context("a reply without an outcome")? {
            Outcome::Reply(reply) => (id, Ok(reply)),
            Outcome::Failure(why) => (id, Err(Status::with_details(why.code.into(), why.message, why.details))),
        }))
    }

    /// Sends a call, and waits for its answer.
    ///
    /// # Errors
    ///
    /// If the stream ends, or another call is answered first.
    pub async fn call(&mut self, call: impl Into<Option<Call>>) -> Result<Answered> {
        let sent = self.send(call, PATIENCE);
        let (id, answer) = self.reply().await?.context("the stream has ended")?;
        ensure!(id == sent, "call {id} was answered before {sent}: {answer:?}");
        Ok(answer)
    }

    /// Closes the client's half, and returns the remaining replies by id.
    ///
    /// # Errors
    ///
    /// If the stream or a call fails, or a call is answered twice.
    pub async fn finish(mut self) -> Result<BTreeMap<u64, CallReply>> {
        self.calls = None;
        let mut replies = BTreeMap::new();
        while let Some((id, answer)) = self.reply().await? {
            ensure!(replies.insert(id, answer?).is_none(), "call {id} was answered twice");
        }
        Ok(replies)
    }
}
