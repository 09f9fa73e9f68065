//! The call that a task works for: its request id and its place in a trace. Owns their forms in metadata and between
//! hosts. Neither allocates.

use std::{fmt, str::from_utf8};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::trace::{SpanId, TraceId};
use telegraft_ports::truncate_text;
use tokio::task::futures::TaskLocalFuture;

/// Metadata with a call's request id.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Metadata with the client's span (W3C Trace Context, section 3.2).
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// Maximum length of a request id, in bytes. A UUID has 36.
const ID_BYTES_MAX: usize = 64;

tokio::task_local! {
    static CURRENT: Context;
}

/// The first `N` bytes of a text, without an allocation. `N` is less than 256.
#[derive(Clone, Copy, Debug)]
pub struct InlineStr<const N: usize>([u8; N], u8);

impl<const N: usize> InlineStr<N> {
    /// Copies the beginning of `text`.
    pub fn truncated(text: &str) -> Self {
        let text = truncate_text(text, N);
        let mut bytes = [0; N];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Self(bytes, u8::try_from(text.len()).unwrap_or_default())
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        from_utf8(&self.0[..usize::from(self.1)]).unwrap_or_default()
    }
}

/// Names a call in the logs of all hosts that it passes.
#[derive(Clone, Copy, Debug)]
pub enum RequestId {
    /// The client's own id.
    Given(InlineStr<ID_BYTES_MAX>),
    /// A random id.
    Drawn(u64),
}

impl RequestId {
    /// The id in a call's metadata. If there is none that is safe to log, a new one.
    pub fn from_headers_or_random(headers: &HeaderMap) -> Self {
        Self::from_headers(headers).unwrap_or_else(|| Self::Drawn(rand::random()))
    }

    /// The id in a call's metadata, if there is one that is safe to log.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/+=".contains(&byte);
        let given = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok());
        let safe = given.filter(|id| (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(is_plain));
        safe.map(|id| Self::Given(InlineStr::truncated(id)))
    }

    /// Adds the id to metadata.
    pub fn add_to(&self, headers: &mut HeaderMap) {
        if let Ok(id) = HeaderValue::try_from(self.to_string()) {
            headers.insert(REQUEST_ID, id);
        }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Given(id) => f.write_str(id.as_str()),
            Self::Drawn(id) => write!(f, "{id:016x}"),
        }
    }
}

/// A span, as the parent of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParentSpan {
    /// The id of the span's trace.
    pub trace: [u8; 16],
    /// The id of the span.
    pub span: [u8; 8],
}

impl ParentSpan {
    /// The form between hosts: the trace's id, then the span's.
    pub fn to_bytes(self) -> Bytes {
        [&self.trace[..], &self.span[..]].concat().into()
    }

    /// Reads the form between hosts.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (trace, span) = bytes.split_first_chunk()?;
        Some(Self { trace: *trace, span: span.try_into().ok()? })
    }
}

/// Whether a call is traced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trace {
    /// The call is not traced.
    #[default]
    Off,
    /// Neither the client nor a host has decided yet. The first span decides by sampling.
    Undecided,
    /// The call is traced, and new spans are children of this span.
    Below(ParentSpan),
}

impl Trace {
    /// Reads the client's decision from the header `traceparent`. A missing or malformed header is [`Self::Undecided`].
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let read = || {
            let mut parts = headers.get(TRACEPARENT)?.to_str().ok()?.split('-');
            let mut next = |digits: usize| {
                parts.next().filter(|part| part.len() == digits && part.bytes().all(|byte| byte.is_ascii_hexdigit()))
            };
            next(2).filter(|version| *version != "ff")?;
            let trace = TraceId::from_hex(next(32)?).ok().filter(|id| *id != TraceId::INVALID)?.to_bytes();
            let span = SpanId::from_hex(next(16)?).ok().filter(|id| *id != SpanId::INVALID)?.to_bytes();
            let is_sampled = u8::from_str_radix(next(2)?, 16).ok()? & 1 == 1;
            Some(if is_sampled { Self::Below(ParentSpan { trace, span }) } else { Self::Off })
        };
        read().unwrap_or(Self::Undecided)
    }
}

/// What a task knows of the call that it works for. The host's own work has the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Context {
    /// The call's request id.
    pub id: Option<RequestId>,
    /// Whether the call is traced.
    pub trace: Trace,
}

impl Context {
    /// The context of the running task.
    pub fn current() -> Self {
        CURRENT.try_get().unwrap_or_default()
    }

    /// Makes this the context of a future.
    pub fn scope<F: Future>(self, future: F) -> TaskLocalFuture<Self, F> {
        CURRENT.scope(self, future)
    }

    /// Makes this the context while `work` runs.
    pub fn sync_scope<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self, work)
    }

    /// The id of the call's trace, if it is traced.
    pub fn trace_id(&self) -> Option<TraceId> {
        let Trace::Below(parent) = self.trace else { return None };
        Some(TraceId::from_bytes(parent.trace))
    }

    /// Adds the context to the metadata of a call that is forwarded.
    pub fn add_to(&self, headers: &mut HeaderMap) {
        self.id.iter().for_each(|id| id.add_to(headers));
        if let Trace::Below(ParentSpan { trace, span }) = self.trace
            && let Ok(value) = format!("00-{}-{}-01", TraceId::from_bytes(trace), SpanId::from_bytes(span)).try_into()
        {
            headers.insert(TRACEPARENT, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().unwrap())])
    }

    #[test]
    fn only_an_id_that_is_safe_to_log_is_taken() {
        assert_eq!(RequestId::from_headers_or_random(&headers(REQUEST_ID, "order-7")).to_string(), "order-7");
        for id in ["", "a b", "a\"b", &"a".repeat(ID_BYTES_MAX + 1)] {
            assert!(matches!(RequestId::from_headers_or_random(&headers(REQUEST_ID, id)), RequestId::Drawn(_)), "{id}");
        }
        assert_eq!(InlineStr::<3>::truncated("éé").as_str(), "é");
    }

    #[test]
    fn a_parent_survives_forwarding_and_a_malformed_one_is_ignored() {
        let parent = ParentSpan { trace: [1; 16], span: [2; 8] };
        let mut forwarded = HeaderMap::new();
        Context { id: None, trace: Trace::Below(parent) }.add_to(&mut forwarded);
        assert_eq!(Trace::from_headers(&forwarded), Trace::Below(parent));
        assert_eq!(
            (ParentSpan::from_bytes(&parent.to_bytes()), ParentSpan::from_bytes(&[1; 25])),
            (Some(parent), None)
        );
        let trace = "01".repeat(16);
        let span = "02".repeat(8);
        assert_eq!(Trace::from_headers(&headers(TRACEPARENT, &format!("00-{trace}-{span}-00"))), Trace::Off);
        for text in ["", "00-1-2-01", &format!("ff-{trace}-{span}-01"), &format!("00-{:032}-{span}-01", 0)] {
            assert_eq!(Trace::from_headers(&headers(TRACEPARENT, text)), Trace::Undecided, "{text}");
        }
    }
}
