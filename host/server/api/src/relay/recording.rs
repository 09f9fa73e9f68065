//! The body of a forwarded request, recorded while it passes, so that another replica can get it too. Owns the bound of
//! that copy. The body is read ahead only for a moment, because the client of a stream may wait for a reply before it sends more.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{BoxError, body::Body};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use telegraft_server_base::{
    admission::memory::Charge,
    refusal::{Cause, Refusal},
};
use tonic::Status;

use crate::{checks::admission::request::MessageSizes, codec::frames::HEAD_BYTES};

/// A request's body that can be read several times. Dropping this value frees the copy, and the newest reader can
/// continue.
pub struct Recording(Arc<Mutex<Source>>);

struct Source {
    body: Body,
    has_ended: bool,
    /// All that was read of the body. `None` if that was too much, or if the body has failed.
    recorded: Option<BodyCopy>,
    /// The number of the newest reader. Only that one may continue to read the body.
    newest_reader: u32,
}

struct BodyCopy {
    bytes: Vec<u8>,
    bytes_max: usize,
    messages: MessageSizes,
    /// Counts all but the largest message, which the call's own charge covers.
    charge: Charge,
}

impl BodyCopy {
    /// Returns whether there was room.
    fn add(&mut self, data: &[u8]) -> bool {
        let total_bytes = self.bytes.len() + data.len();
        let covered_bytes = self.messages.announced_with(data) + HEAD_BYTES as u64 + self.charge.bytes();
        let missing_bytes = (total_bytes as u64).saturating_sub(covered_bytes);
        if total_bytes > self.bytes_max || (missing_bytes > 0 && self.charge.grow(missing_bytes).is_err()) {
            return false;
        }
        self.bytes.extend_from_slice(data);
        true
    }
}

impl Source {
    /// Reads the next part of the body for the reader with this number, and adds it to the copy while there is room. An
    /// older reader gets an error, because each part can be read only once.
    fn poll_data(&mut self, reader: u32, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, BoxError>>> {
        if reader != self.newest_reader {
            return Poll::Ready(Some(Err("another replica gets the rest of the request".into())));
        }
        while !self.has_ended {
            match ready!(std::pin::Pin::new(&mut self.body).poll_frame(context)) {
                None => self.has_ended = true,
                Some(Err(error)) => {
                    self.recorded = None;
                    return Poll::Ready(Some(Err(error.into_inner())));
                }
                Some(Ok(frame)) => {
                    // A gRPC request has no trailers.
                    let Ok(data) = frame.into_data() else { continue };
                    if self.recorded.as_mut().is_some_and(|recorded| !recorded.add(&data)) {
                        self.recorded = None;
                    }
                    self.has_ended = self.body.is_end_stream();
                    return Poll::Ready(Some(Ok(data)));
                }
            }
        }
        Poll::Ready(None)
    }
}

impl Recording {
    /// Records up to `bytes_max` of a body, as far as the `charge` can grow.
    pub fn new(body: Body, bytes_max: usize, charge: Charge) -> Self {
        let recorded = BodyCopy { bytes: Vec::new(), bytes_max, messages: MessageSizes::default(), charge };
        Self(Arc::new(Mutex::new(Source { body, has_ended: false, recorded: Some(recorded), newest_reader: 0 })))
    }

    /// Whether [`Self::replay`] would give the whole body.
    pub fn is_complete(&self) -> bool {
        self.0.lock().recorded.is_some()
    }

    /// Whether the body consists of one message of at most `bytes_max` bytes, and ends within `time`. Reads no more of
    /// it than is needed to tell.
    ///
    /// # Errors
    ///
    /// Fails if the body has failed, or could not be recorded.
    pub async fn is_one_message(&self, bytes_max: usize, time: Duration) -> Result<bool, Status> {
        let read_ahead = async {
            let mut body = self.replay();
            while let Some(frame) = body.frame().await {
                frame.map_err(|error| Status::from_error(error.into_inner()))?;
                let source = self.0.lock();
                let no_room =
                    || Refusal::new(Cause::Overloaded, "this host has no room for the request: try again later");
                let bytes = &source.recorded.as_ref().ok_or_else(no_room)?.bytes;
                let Some([_, length @ ..]) = bytes.first_chunk::<HEAD_BYTES>() else { continue };
                let length = u32::from_be_bytes(*length) as usize;
                if length > bytes_max || bytes.len() > HEAD_BYTES + length {
                    return Ok(false);
                }
            }
            Ok(self.0.lock().recorded.as_ref().is_some_and(|recorded| !recorded.bytes.is_empty()))
        };
        tokio::time::timeout(time, read_ahead).await.unwrap_or(Ok(false))
    }

    /// The body from its beginning. It fails if the recording is not whole, so no replica takes a part for the whole
    /// request.
    pub fn replay(&self) -> Body {
        let mut source = self.0.lock();
        let Some(beginning) = source.recorded.as_ref().map(|recorded| Bytes::copy_from_slice(&recorded.bytes)) else {
            let lost: Result<Bytes, BoxError> = Err("the request is too large to be sent again".into());
            return Body::from_stream(stream::iter([lost]));
        };
        if source.has_ended {
            return Body::from(beginning);
        }
        source.newest_reader += 1;
        let reader = source.newest_reader;
        let shared = self.0.clone();
        let rest = stream::poll_fn(move |context| shared.lock().poll_data(reader, context));
        let beginning = (!beginning.is_empty()).then_some(Ok(beginning));
        Body::from_stream(stream::iter(beginning).chain(rest))
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        self.0.lock().recorded = None;
    }
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::Settings;
    use telegraft_server_base::admission::memory::Account;
    use telegraft_server_member::host::state::HostState;

    use super::*;

    fn recording(parts: &[&'static str], bytes_max: usize) -> Recording {
        let parts: Vec<Result<&str, BoxError>> = parts.iter().copied().map(Ok).collect();
        let account = Account::new(HostState::standalone_for_tests(Settings::default()).ports.bounds.clone(), false);
        Recording::new(Body::from_stream(stream::iter(parts)), bytes_max, account.empty_charge())
    }

    #[tokio::test]
    async fn a_second_reader_gets_the_whole_body_and_the_first_one_no_shortened_one() {
        let recording = recording(&["one ", "two ", "three"], 100);
        let mut first = recording.replay();
        assert_eq!(first.frame().await.unwrap().unwrap().into_data().unwrap(), "one ");
        assert_eq!(recording.replay().collect().await.unwrap().to_bytes(), "one two three");
        assert!(first.collect().await.is_err());
        assert_eq!(recording.replay().collect().await.unwrap().to_bytes(), "one two three");
    }

    #[tokio::test]
    async fn a_body_beyond_the_bound_passes_once() {
        let recording = recording(&["one ", "two ", "three"], 8);
        assert_eq!(recording.replay().collect().await.unwrap().to_bytes(), "one two three");
        assert!(!recording.is_complete());
        assert!(recording.replay().collect().await.is_err());
    }
}
