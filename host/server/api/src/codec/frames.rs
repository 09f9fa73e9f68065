//! Messages in the body of a request or a response. gRPC and Connect's streams frame them alike:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | flags: 1 if the message is compressed; 2 if it ends a Connect stream |
//! | 4 | length of the message, big-endian |
//! | length | the message |

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use telegraft_server_base::refusal::{Cause, Refusal};
use tonic::{Status, body::Body};

/// Flags of a message as it is.
pub const PLAIN: u8 = 0;
/// Flags of a compressed message.
pub const COMPRESSED: u8 = 1;
/// Flags of the last message of a Connect stream, which has the call's status.
pub const END_OF_STREAM: u8 = 2;

/// Length of flags and length together.
pub const HEAD_BYTES: usize = 5;

/// Frames a message.
pub fn framed(flags: u8, message: &[u8]) -> Bytes {
    let mut frame = BytesMut::new();
    put_frame(&mut frame, flags, &[message]);
    frame.freeze()
}

/// Appends the frame of a message that consists of `parts`. The limits of requests and replies keep its length far
/// below 4 GiB.
pub fn put_frame(buffer: &mut BytesMut, flags: u8, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    buffer.reserve(HEAD_BYTES + length);
    buffer.put_u8(flags);
    buffer.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    parts.iter().for_each(|part| buffer.put_slice(part));
}

/// The message in `data`, if that consists of exactly one frame, and the frame is [`PLAIN`].
pub fn only_message(data: &[u8]) -> Option<&[u8]> {
    let (&[flags, length @ ..], message) = data.split_first_chunk::<HEAD_BYTES>()?;
    (flags == PLAIN && u32::from_be_bytes(length) as usize == message.len()).then_some(message)
}

/// The refusal of a message that is longer than `bytes_max`, as it was sent or after decompression.
pub fn too_long(bytes_max: usize) -> Refusal {
    let message = format!(
        "the message has more than {bytes_max} bytes, far more than this host accepts (requests.payload_bytes_max), and \
         was not read"
    );
    Refusal::new(Cause::MessageTooLarge, message)
}

/// Reads the messages of a body.
pub struct FrameReader {
    body: Body,
    /// What has arrived of the next messages.
    buffer: BytesMut,
    bytes_max: usize,
    /// The body's trailers, once it has ended.
    pub trailers: HeaderMap,
}

impl FrameReader {
    /// Creates a reader of messages of at most `bytes_max` bytes.
    pub fn new(body: Body, bytes_max: usize) -> Self {
        Self { body, buffer: BytesMut::new(), bytes_max, trailers: HeaderMap::new() }
    }

    /// The next message with its flags; `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if the body fails or ends inside a message, or if the message is too long.
    pub async fn next(&mut self) -> Result<Option<(u8, Bytes)>, Status> {
        loop {
            if let Some(&[flags, length @ ..]) = self.buffer.first_chunk::<HEAD_BYTES>() {
                let length = u32::from_be_bytes(length) as usize;
                if length > self.bytes_max {
                    return Err(too_long(self.bytes_max).into());
                }
                if self.buffer.len() - HEAD_BYTES >= length {
                    self.buffer.advance(HEAD_BYTES);
                    let message = self.buffer.split_to(length).freeze();
                    if self.buffer.len() < length {
                        // An idle stream must not keep the memory of its last message.
                        self.buffer = BytesMut::from(&self.buffer[..]);
                    }
                    return Ok(Some((flags, message)));
                }
            }
            match self.body.frame().await.transpose()?.map(http_body::Frame::into_data) {
                Some(Ok(data)) => self.buffer.extend_from_slice(&data),
                Some(Err(other)) => self.trailers.extend(other.into_trailers().unwrap_or_default()),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Refusal::bad_call("the body ends inside a message").into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn read_all(bytes: &[u8], part_bytes: usize, bytes_max: usize) -> Result<Vec<(u8, Vec<u8>)>, Status> {
        let parts = bytes.chunks(part_bytes).map(|part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part))));
        let mut frames =
            FrameReader::new(Body::new(StreamBody::new(stream::iter(parts.collect::<Vec<_>>()))), bytes_max);
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            let mut all = Vec::new();
            while let Some((flags, message)) = frames.next().await? {
                all.push((flags, message.to_vec()));
            }
            Ok(all)
        })
    }

    proptest! {
        #[test]
        fn messages_are_read_however_the_body_is_divided(
            messages in vec((any::<u8>(), vec(any::<u8>(), 0..40)), 1..5),
            part_bytes in 1..60_usize,
        ) {
            let body: Vec<u8> = messages.iter().flat_map(|(flags, message)| framed(*flags, message)).collect();
            let longest = messages.iter().map(|(_, message)| message.len()).max().unwrap();
            prop_assert_eq!(read_all(&body, part_bytes, longest).unwrap(), messages);
            prop_assert!(read_all(&body[..body.len() - 1], part_bytes, longest).is_err());
            prop_assert!(longest == 0 || read_all(&body, part_bytes, longest - 1).is_err());
        }
    }
}
