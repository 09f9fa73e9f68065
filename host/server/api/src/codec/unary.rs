//! Reads and writes gRPC messages as bytes, without decoding them: the request and the reply of a module's method, and
//! the messages of a call that is forwarded.

use std::{convert::Infallible, future::ready};

use axum::body::Body;
use bytes::{Buf, BufMut, Bytes};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderValue, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use tonic::{
    Request, Response, Status, Streaming,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::GRPC_CONTENT_TYPE,
    server::Grpc,
};

use super::{
    compression::GRPC_ENCODING,
    frames::{PLAIN, framed, only_message},
    single_message::single_message,
};
use crate::request::taking_compressed;

/// Reads a request whose message has at most `bytes_max` bytes.
///
/// # Errors
///
/// Returns the response to a request that cannot be read.
pub async fn read(request: http::Request<Body>, bytes_max: usize) -> Result<Request<Bytes>, http::Response<Body>> {
    let (head, mut body) = request.into_parts();
    if !head.headers.contains_key(GRPC_ENCODING) {
        match take_whole_message(body, bytes_max).await {
            FirstLook::Message(message) => return Ok(Request::from_http(http::Request::from_parts(head, message))),
            FirstLook::Unread(unread) => body = unread,
        }
    }
    // In a box, so that a call does not hold the decoder's memory while it waits.
    Box::pin(decode(http::Request::from_parts(head, single_message(body)), bytes_max)).await
}

/// The result of [`take_whole_message`].
enum FirstLook {
    Message(Bytes),
    /// The body, which can be read again from its beginning.
    Unread(Body),
}

/// Takes the message of a body that has arrived in one part, as nearly all do. This spares them the buffers of
/// [`decode`].
async fn take_whole_message(mut body: Body, bytes_max: usize) -> FirstLook {
    let Some(first) = body.frame().await else { return FirstLook::Unread(Body::empty()) };
    let data = first.as_ref().ok().and_then(Frame::data_ref);
    let Some(message) = data.and_then(|data| only_message(data)).filter(|message| message.len() <= bytes_max) else {
        return FirstLook::Unread(with_frames_before([first], body));
    };
    // The frame is a slice of the connection's buffer, all of which it would keep alive while the call waits.
    let message = Bytes::copy_from_slice(message);
    drop(first);
    loop {
        match body.frame().await {
            None => return FirstLook::Message(message),
            // Some clients end a request with an empty part.
            Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
            Some(second) => {
                let first = Ok(Frame::data(framed(PLAIN, &message)));
                return FirstLook::Unread(with_frames_before([first, second], body));
            }
        }
    }
}

/// A body with the frames that were already taken from it.
fn with_frames_before<const N: usize>(taken: [Result<Frame<Bytes>, axum::Error>; N], rest: Body) -> Body {
    let frames = stream::iter(taken).chain(BodyStream::new(rest));
    // tonic looks for a status in the error itself.
    Body::new(StreamBody::new(frames.map_err(axum::Error::into_inner)))
}

/// Like [`read`], however the request is divided or compressed.
async fn decode(request: http::Request<Body>, bytes_max: usize) -> Result<Request<Bytes>, http::Response<Body>> {
    // tonic decodes a request only as part of serving it. So this serves it with a service that just keeps the request.
    let mut decoded = None;
    let take = tower::service_fn(|request| {
        decoded = Some(request);
        ready(Ok(Response::new(Bytes::new())))
    });
    let mut server = taking_compressed!(Grpc::new(BytesCodec)).max_decoding_message_size(bytes_max);
    let response = server.unary(take, request).await;
    decoded.ok_or_else(|| response.map(Body::new))
}

/// The messages in a request's body, decompressed. `encoding` is the request's `grpc-encoding`.
///
/// # Errors
///
/// Returns the response to a request whose compression this host does not have.
pub async fn messages(
    encoding: Option<HeaderValue>,
    body: Body,
    bytes_max: usize,
) -> Result<Streaming<Bytes>, http::Response<Body>> {
    let mut request = http::Request::new(body);
    let mut messages = None;
    if let Some(encoding) = encoding {
        request.headers_mut().insert(GRPC_ENCODING, encoding);
    }
    let take = tower::service_fn(|request: Request<Streaming<Bytes>>| {
        messages = Some(request.into_inner());
        ready(Ok(Response::new(Bytes::new())))
    });
    let mut server = taking_compressed!(Grpc::new(BytesCodec)).max_decoding_message_size(bytes_max);
    let response = server.client_streaming(take, request).await;
    messages.ok_or_else(|| response.map(Body::new))
}

/// The response to a call that has succeeded.
pub fn response(reply: Response<Bytes>) -> http::Response<tonic::body::Body> {
    let (metadata, message, extensions) = reply.into_parts();
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let frames = [Frame::data(framed(PLAIN, &message)), Frame::trailers(trailers)].map(Ok::<_, Infallible>);
    let mut response = http::Response::new(tonic::body::Body::new(StreamBody::new(stream::iter(frames))));
    *response.headers_mut() = metadata.into_headers();
    *response.extensions_mut() = extensions;
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// A codec that passes messages as bytes.
struct BytesCodec;

/// Buffers for one small message. They grow for a larger one.
fn small_buffers() -> BufferSettings {
    BufferSettings::new(512, 32 << 10)
}

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    /// Reads a request with these parts and a limit of five bytes. Its body must not be polled after its end.
    fn read_parts(parts: &[&[u8]]) -> Result<Bytes, Option<Code>> {
        let parts: Vec<_> = parts.iter().map(|part| Ok::<_, Infallible>(Bytes::copy_from_slice(part))).collect();
        let parts = stream::unfold(parts.into_iter(), |mut rest| ready(rest.next().map(|part| (part, rest))));
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let read = runtime.block_on(read(http::Request::new(Body::from_stream(parts)), 5));
        read.map(Request::into_inner)
            .map_err(|failed| Status::from_header_map(failed.headers()).map(|status| status.code()))
    }

    #[test]
    fn a_message_is_the_same_however_it_is_divided() {
        let whole = framed(PLAIN, b"hello");
        assert_eq!(read_parts(&[&whole]).unwrap(), "hello");
        for at in 0..=whole.len() {
            assert_eq!(read_parts(&[&whole[..at], &whole[at..]]).unwrap(), "hello", "divided at {at}");
        }
    }

    #[test]
    fn a_body_that_fails_gives_its_status_also_after_a_whole_message() {
        let whole = framed(PLAIN, b"hello");
        for arrived in [0, 7, whole.len()] {
            let parts = [Ok(whole.slice(..arrived)), Err(Status::deadline_exceeded("too slow"))];
            let body = Body::from_stream(stream::iter(parts).skip(usize::from(arrived == 0)));
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let failed = runtime.block_on(read(http::Request::new(body), 5)).unwrap_err();
            let code = Status::from_header_map(failed.headers()).map(|status| status.code());
            assert_eq!(code, Some(Code::DeadlineExceeded), "after {arrived} bytes");
        }
    }

    #[test]
    fn a_request_without_a_readable_message_is_refused() {
        let whole = framed(PLAIN, b"hello");
        assert_eq!(read_parts(&[]), Err(Some(Code::Unimplemented)));
        assert_eq!(read_parts(&[&whole[..7]]), Err(Some(Code::Internal)));
        assert_eq!(read_parts(&[&framed(1, b"hello")]), Err(Some(Code::Internal)));
        assert_eq!(read_parts(&[&framed(PLAIN, b"hello!")]), Err(Some(Code::OutOfRange)));
        let two = [&whole[..], &framed(PLAIN, b"")].concat();
        for at in 0..=two.len() {
            assert_eq!(read_parts(&[&two[..at], &two[at..]]), Err(Some(Code::Unimplemented)), "divided at {at}");
        }
    }
}
