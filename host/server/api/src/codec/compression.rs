//! gzip and zstd where the transport does not apply them: for Connect, and for the replies of modules over gRPC.

use std::{
    io::{self, Read, Write as _},
    sync::Arc,
};

use bytes::Bytes;
use futures::stream;
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use telegraft_server_base::{
    admission::memory::Account,
    refusal::{Cause, Refusal},
};
use tonic::{Status, body::Body};

use super::{
    frames::{COMPRESSED, FrameReader, PLAIN, framed, too_long},
    offload,
};

/// Minimum size of a reply that is compressed, in bytes. A smaller one fits into one packet anyway.
const REPLY_BYTES_MIN: usize = 1 << 10;
/// Base 2 logarithm of the largest zstd window that a request may need: 8 MiB, as in RFC 9659.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// zstd's fastest regular level.
const ZSTD_LEVEL: i32 = 1;

pub const GRPC_ENCODING: &str = "grpc-encoding";
const GRPC_ACCEPT_ENCODING: &str = "grpc-accept-encoding";

/// A compression of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// RFC 8878.
    Zstd,
    /// RFC 1952.
    Gzip,
}

impl Compression {
    /// All compressions, the preferred one first.
    const ALL: [Self; 2] = [Self::Zstd, Self::Gzip];

    /// The name in headers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Zstd => "zstd",
            Self::Gzip => "gzip",
        }
    }

    /// The compression that a request names; `None` for none.
    ///
    /// # Errors
    ///
    /// Fails if this host does not have it.
    pub fn from_name(name: &str) -> Result<Option<Self>, Refusal> {
        let compression = Self::ALL.into_iter().find(|one| name.eq_ignore_ascii_case(one.name()));
        if compression.is_none() && !name.is_empty() && !name.eq_ignore_ascii_case("identity") {
            let message = format!("this host does not have the compression `{name}`: use gzip, zstd or identity");
            return Err(Refusal::new(Cause::NotServed, message));
        }
        Ok(compression)
    }

    /// The preferred one of the compressions that a client accepts.
    pub fn preferred(accepted: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.is_accepted_by(accepted))
    }

    /// Whether a list such as `gzip, br;q=0.5` accepts this compression. A weight of 0 refuses it.
    fn is_accepted_by(self, accepted: &str) -> bool {
        accepted.split(',').any(|item| {
            let (name, weight) = item.split_once(';').unwrap_or((item, ""));
            let weight = weight.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
            name.trim().eq_ignore_ascii_case(self.name()) && weight.is_none_or(|weight| weight > 0.0)
        })
    }

    /// The compression for the reply to a gRPC call: that of the request, if the client accepts it too. Most clients
    /// announce by default that they accept gzip, so that alone does not show that compressing is worth the time.
    pub fn for_grpc_reply(request: &HeaderMap) -> Option<Self> {
        let used = Self::from_name(request.get(GRPC_ENCODING)?.to_str().ok()?).ok()??;
        used.is_accepted_by(request.get(GRPC_ACCEPT_ENCODING)?.to_str().ok()?).then_some(used)
    }

    /// Decompresses a request's message.
    ///
    /// # Errors
    ///
    /// Fails if it is not compressed in this way, or as soon as it exceeds `bytes_max`.
    pub fn decompress(self, message: Bytes, bytes_max: usize) -> Result<Bytes, Refusal> {
        if message.is_empty() {
            return Ok(message);
        }
        let mut plain = Vec::new();
        let read = self.reader(&message).and_then(|all| all.take(bytes_max as u64 + 1).read_to_end(&mut plain));
        read.map_err(|e| Refusal::bad_call(format!("the message is not valid {}", self.name())).caused_by(e))?;
        if plain.len() > bytes_max { Err(too_long(bytes_max)) } else { Ok(plain.into()) }
    }

    /// A reader that decompresses `message`. It limits Zstandard's window, but not the size of the output: the caller
    /// must do that.
    fn reader(self, message: &[u8]) -> io::Result<Box<dyn Read + '_>> {
        Ok(match self {
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(message)),
            Self::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(message)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        })
    }

    /// Compresses a reply, if that pays. Returns the flags of its frame too.
    pub fn compress_if_smaller(self, reply: Bytes) -> (u8, Bytes) {
        match (reply.len() >= REPLY_BYTES_MIN).then(|| self.compress(&reply)) {
            Some(Ok(compressed)) if compressed.len() < reply.len() => (COMPRESSED, compressed.into()),
            _ => (PLAIN, reply),
        }
    }

    /// Compresses one whole message, with gzip at its fastest level or Zstandard at `ZSTD_LEVEL`.
    fn compress(self, plain: &[u8]) -> io::Result<Vec<u8>> {
        match self {
            Self::Zstd => zstd::bulk::compress(plain, ZSTD_LEVEL),
            Self::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
                encoder.write_all(plain)?;
                encoder.finish()
            }
        }
    }
}

/// Compresses the replies in a gRPC response. The transport would do it on an I/O thread, whatever their size.
pub fn compress_replies(
    mut response: Response<Body>,
    compression: Compression,
    account: Arc<Account>,
) -> Response<Body> {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    response.headers_mut().insert(GRPC_ENCODING, HeaderValue::from_static(compression.name()));
    let next = move |unsent: Option<(FrameReader, Arc<Account>)>| async move {
        let Some((mut frames, account)) = unsent else { return Ok::<_, Status>(None) };
        let Some((_, reply)) = frames.next().await? else { return Ok(Some((Frame::trailers(frames.trailers), None))) };
        let plain = reply.clone();
        let compressed =
            offload::run_for_reply(&account, reply.len(), move || Ok(compression.compress_if_smaller(plain))).await;
        let (flags, reply) = compressed.unwrap_or((PLAIN, reply));
        Ok(Some((Frame::data(framed(flags, &reply)), Some((frames, account)))))
    };
    let replies = |body| stream::try_unfold(Some((FrameReader::new(body, usize::MAX), account)), next);
    response.map(|body| Body::new(StreamBody::new(replies(body))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compression_with_the_weight_zero_is_not_accepted() {
        for (accepted, expected) in [
            ("gzip, deflate, br, zstd", Some(Compression::Zstd)),
            ("zstd;q=0, GZIP ; q=0.5", Some(Compression::Gzip)),
            ("gzip;q=0.0", None),
            ("br,identity", None),
            ("", None),
        ] {
            assert_eq!(Compression::preferred(accepted), expected, "{accepted}");
        }
    }
}
