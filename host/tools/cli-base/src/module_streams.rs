//! Calls a module's method that streams, but is not a subscription. Only the module's own path serves such a method,
//! so the call has no generated client, and passes its messages as bytes.

use bytes::{Buf as _, BufMut as _, Bytes};
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
};

use crate::connect::{ANSWER_BYTES_MAX, Connection};

/// Sends one message to `method`, and returns the stream of its replies.
///
/// # Errors
///
/// Returns the status of a call that has failed before its stream began.
pub async fn open(connection: &Connection, method: &str, request: Request<Bytes>) -> Result<Streaming<Bytes>, Status> {
    let path = PathAndQuery::try_from(format!("/{method}"))
        .map_err(|error| Status::invalid_argument(format!("{method:?} is not the name of a method: {error}")))?;
    let mut client = Grpc::new(connection.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
    client.ready().await.map_err(|error| Status::from_error(Box::new(error)))?;
    Ok(client.server_streaming(request, path, BytesCodec).await?.into_inner())
}

/// A codec that passes messages as bytes.
struct BytesCodec;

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

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
