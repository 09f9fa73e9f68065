//! Cuts the body of a response into parts while it arrives.
//!
//! A module keeps no memory between entries, so a part has only whole server-sent events, or whole lines of any other
//! format. That also keeps each character of UTF-8 and each secret in one part, wherever the server's chunks end.

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::CONTENT_TYPE;
use tokio::task::spawn_blocking;

use crate::{
    client::{ArrivingResponse, BODY_BYTES_MAX, Failure, Response, SMALL_BODY_BYTES},
    redaction::Redaction,
};

/// Maximum size of a part, in bytes, unless its first event is larger. One call of a handler must cope with it.
const PART_BYTES_MAX: usize = 64 << 10;
/// Maximum size of all parts of a response, in bytes.
const PARTS_BYTES_MAX: u64 = 64 << 20;

/// Takes the parts of one response, at its own pace.
pub trait PartSink: Sync {
    /// Waits until it takes the next part. What arrives meanwhile joins that part.
    fn ready(&self) -> BoxFuture<'_, ()>;

    /// Takes a part, which is not empty and has no secrets. Returns false if it wants no more of the response.
    fn take(&self, part: Bytes) -> bool;
}

/// What a part has only whole.
#[derive(Clone, Copy, Debug)]
enum Unit {
    /// A server-sent event, with the empty line that ends it (HTML Standard, 9.2.5).
    Event,
    Line,
}

impl Unit {
    /// The unit of a response. One without a `Content-Type` is taken for events, which are also whole lines.
    fn of_response(head: &Response) -> Self {
        match head.headers.iter().find(|(name, _)| *name == CONTENT_TYPE.as_str()) {
            Some((_, value)) if !value.to_ascii_lowercase().starts_with("text/event-stream") => Self::Line,
            _ => Self::Event,
        }
    }

    /// Whether a unit ends just before the offset `at`.
    fn ends_at(self, bytes: &[u8], at: usize) -> bool {
        let (before, after) = bytes.split_at(at);
        match self {
            Self::Line => before.ends_with(b"\n"),
            Self::Event if before.ends_with(b"\r") && after.starts_with(b"\n") => false,
            // A line ends with CRLF, LF or CR, and an event with two such ends.
            Self::Event => {
                matches!(before, [.., b'\n', b'\n'] | [.., b'\n' | b'\r', b'\r'] | [.., b'\n' | b'\r', b'\r', b'\n'])
            }
        }
    }
}

/// The bytes that have arrived, and are in no part yet.
struct PartBuffer {
    unit: Unit,
    bytes: Vec<u8>,
    /// The size of its whole units.
    whole_bytes: usize,
    /// Whether it may have a part. That is not so while all its units may belong to a secret.
    may_have_part: bool,
}

impl PartBuffer {
    fn new(unit: Unit) -> Self {
        Self { unit, bytes: Vec::new(), whole_bytes: 0, may_have_part: false }
    }

    fn push(&mut self, chunk: &[u8]) {
        let first_new_end = self.bytes.len() + 1;
        self.bytes.extend_from_slice(chunk);
        if let Some(end) = (first_new_end..=self.bytes.len()).rfind(|at| self.unit.ends_at(&self.bytes, *at)) {
            self.whole_bytes = end;
            self.may_have_part = true;
        }
    }

    /// Removes the next part, and returns it without its secrets. It is empty if there is none.
    fn cut(&mut self, redaction: &Redaction) -> Bytes {
        let whole = &self.bytes[..self.whole_bytes];
        let mut secrets = redaction.uncuttable_ranges(whole).into_iter().peekable();
        let mut secret_end = 0;
        let mut part_end = 0;
        for at in (1..=whole.len()).filter(|at| self.unit.ends_at(whole, *at)) {
            if at > PART_BYTES_MAX && part_end > 0 {
                break;
            }
            while let Some(secret) = secrets.next_if(|secret| secret.start < at) {
                secret_end = secret_end.max(secret.end);
            }
            if secret_end <= at {
                part_end = at;
            }
        }
        let part = redaction.redact_bytes(&whole[..part_end]);
        self.bytes.drain(..part_end);
        self.whole_bytes -= part_end;
        self.may_have_part = part_end > 0 && self.whole_bytes > 0;
        part.into()
    }

    /// Like [`Self::cut`]. Searching many bytes takes milliseconds, so that is done on a thread that may block.
    async fn cut_without_blocking(mut self, redaction: &Redaction) -> Result<(Self, Bytes), Failure> {
        let is_quick = self.whole_bytes as u64 <= SMALL_BODY_BYTES;
        if is_quick {
            let part = self.cut(redaction);
            return Ok((self, part));
        }
        let redaction = redaction.clone();
        let cutting = spawn_blocking(move || {
            let part = self.cut(&redaction);
            (self, part)
        });
        cutting.await.map_err(|error| Failure::Broken(error.to_string()))
    }
}

/// Gives the body to `sink` in parts. Returns the response with the rest of the body, which still has its secrets.
/// Awaits `reserve_memory` once if a unit is larger than a part.
///
/// If the response breaks off, the sink still gets the whole units that have arrived. They may complete the answer.
pub(crate) async fn read<F: Future<Output = ()>>(
    mut response: ArrivingResponse,
    redaction: &Redaction,
    sink: &dyn PartSink,
    reserve_memory: impl Fn(u64) -> F,
) -> Result<Response, Failure> {
    let mut buffer = PartBuffer::new(Unit::of_response(&response.head));
    let mut passed_bytes = 0;
    let mut has_reserved = false;
    let mut read_failure: Option<Failure> = None;
    loop {
        while !buffer.may_have_part {
            if let Some(failure) = read_failure {
                return Err(failure);
            }
            if buffer.bytes.len() > BODY_BYTES_MAX {
                return Err(Failure::TooLarge(Some(response.head.status)));
            }
            if buffer.bytes.len() > PART_BYTES_MAX && !has_reserved {
                response.wait_for_host(reserve_memory(BODY_BYTES_MAX as u64)).await;
                has_reserved = true;
            }
            let Some(chunk) = response.next_chunk().await? else {
                return Ok(Response { body: buffer.bytes.into(), ..response.head });
            };
            buffer.push(&chunk);
        }

        let mut ready = sink.ready();
        loop {
            // Without reading, TCP slows the server down.
            if buffer.bytes.len() >= PART_BYTES_MAX || read_failure.is_some() {
                response.wait_for_host(ready).await;
                break;
            }
            let chunk = tokio::select! {
                biased;
                () = &mut ready => break,
                chunk = response.next_chunk() => chunk,
            };
            match chunk {
                Ok(Some(chunk)) => buffer.push(&chunk),
                Ok(None) => return Ok(Response { body: buffer.bytes.into(), ..response.head }),
                Err(failure) => read_failure = Some(failure),
            }
        }

        let part;
        (buffer, part) = buffer.cut_without_blocking(redaction).await?;
        passed_bytes += part.len() as u64;
        if part.len() > BODY_BYTES_MAX {
            return Err(Failure::TooLarge(Some(response.head.status)));
        }
        if passed_bytes > PARTS_BYTES_MAX {
            return Err(Failure::TooManyParts(PARTS_BYTES_MAX));
        }
        if !part.is_empty() && !sink.take(part) {
            return Err(Failure::Abandoned);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "sk-live-0123456789";

    /// The parts of a body that arrives in chunks of this size, and then its rest. A part is cut whenever there is one.
    fn parts_of(unit: Unit, body: &str, chunk_bytes: usize) -> Vec<String> {
        let mut redaction = Redaction::default();
        redaction.add(SECRET);
        let mut buffer = PartBuffer::new(unit);
        let mut parts = Vec::new();
        for chunk in body.as_bytes().chunks(chunk_bytes) {
            buffer.push(chunk);
            while buffer.may_have_part {
                parts.push(buffer.cut(&redaction).to_vec());
            }
        }
        parts.retain(|part| !part.is_empty());
        parts.push(redaction.redact_bytes(&buffer.bytes));
        parts.into_iter().map(|part| String::from_utf8(part).expect("no character is split")).collect()
    }

    #[test]
    fn a_part_has_whole_events_with_any_line_end_wherever_the_chunks_end() {
        for line_end in ["\n", "\r\n", "\r"] {
            let events = [": keep-alive.\n\n", "event: delta\ndata: 你好\ndata: 🙂\n\n", "data:[DONE]\n\n"]
                .map(|event| event.replace('\n', line_end));
            let body = format!("{}data: unfinis", events.concat());
            for chunk_bytes in 1..=body.len() {
                let parts = parts_of(Unit::Event, &body, chunk_bytes);
                assert_eq!(parts.concat(), body);
                for event in &events {
                    assert!(parts.iter().any(|part| part.contains(event.trim_end())), "{parts:?}");
                }
                assert_eq!(parts.last().unwrap().trim_start(), "data: unfinis");
            }
            assert_eq!(parts_of(Unit::Event, &body, 1).len(), events.len() + 1);
        }
    }

    #[test]
    fn other_formats_are_cut_into_lines() {
        assert_eq!(parts_of(Unit::Line, "{}\r\n[]\n[", 1), ["{}\r\n", "[]\n", "["]);
    }

    #[test]
    fn a_secret_is_hidden_wherever_chunks_and_lines_break_it() {
        for unit in [Unit::Event, Unit::Line] {
            for echo in [SECRET, r"sk\u002dlive-0123456789", "sk-li\nve-0123\r\n456789", "sk%2Dlive-\n\n0123456789"] {
                let body = format!("data: 1.\n\ndata: <{echo}>\n\ndata: 2.\n\n");
                for chunk_bytes in 1..=body.len() {
                    let seen = parts_of(unit, &body, chunk_bytes).concat();
                    assert_eq!(seen, "data: 1.\n\ndata: <[secret]>\n\ndata: 2.\n\n", "{unit:?}, {chunk_bytes}");
                }
            }
        }
    }

    #[test]
    fn a_line_that_ends_like_the_beginning_of_a_secret_waits_only_for_the_next_one() {
        assert_eq!(parts_of(Unit::Line, "yes\nyes\nyes\n", 4), ["yes\n", "yes\n", "yes\n"]);
    }

    #[test]
    fn a_part_is_larger_than_the_limit_only_if_one_event_is() {
        let small = format!("data: {}\n\n", ".".repeat(1_016));
        let large = format!("data: {}\n\n", ".".repeat(100_000));
        let body = [small.repeat(100), large.clone(), small].concat();
        let sizes: Vec<usize> = parts_of(Unit::Event, &body, body.len()).iter().map(String::len).collect();
        assert_eq!(sizes, [PART_BYTES_MAX, 36 << 10, large.len(), 1 << 10, 0]);
    }
}
