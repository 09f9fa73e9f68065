//! Responses that arrive in parts, and the server-sent events in them.

use prost::Message;

use crate::{
    Command, Handler, HttpRequest, HttpResponse,
    calls::{Answer, Outcome},
};

/// The header by which a request asks the host for parts. It is not sent.
pub(crate) const PARTS_HEADER: &str = "telegraft-parts";

impl Command<'_> {
    /// Like [`Command::http_then`], but `handler` gets the body while it arrives, each part in a write of its own. It
    /// runs for the last time with an error, or with a part that has the response.
    pub fn http_in_parts<V: Message>(&self, request: &HttpRequest, handler: &Handler<V, HttpPart>, value: &V) {
        self.send_http(&request.clone().with_header(PARTS_HEADER, "true"), handler, value);
    }
}

/// The next piece of a response; see [`Command::http_in_parts`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpPart {
    /// Whether all earlier parts are void, because their attempt has ended. Discard what they have brought.
    pub is_first: bool,
    /// Whole server-sent events, or whole lines of any other format. Empty unless the response is a success.
    pub body: Vec<u8>,
    /// Set in the last part, with any status. Its body is only what no earlier part has had.
    pub response: Option<HttpResponse>,
}

/// A server-sent event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerEvent {
    /// Its field `event`, or else "message".
    pub name: String,
    /// Its fields `data`, joined by line feeds.
    pub data: String,
}

impl HttpPart {
    /// The server-sent events in the body. Comments are left out, and so is an event that the server has not finished.
    #[must_use]
    pub fn events(&self) -> Vec<ServerEvent> {
        let text = String::from_utf8_lossy(&self.body).replace("\r\n", "\n");
        let mut events = Vec::new();
        let mut name = "";
        let mut data_lines = Vec::new();
        for line in text.trim_start_matches('\u{feff}').split_inclusive(['\n', '\r']) {
            let Some(line) = line.strip_suffix(['\n', '\r']) else { break };
            if line.is_empty() {
                if !data_lines.is_empty() {
                    let name = if name.is_empty() { "message" } else { name };
                    events.push(ServerEvent { name: name.to_owned(), data: data_lines.join("\n") });
                }
                name = "";
                data_lines.clear();
                continue;
            }
            let (field, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "event" => name = value,
                "data" => data_lines.push(value),
                _ => {}
            }
        }
        events
    }
}

impl Answer for HttpPart {
    fn of(outcome: Outcome) -> Option<Self> {
        if let Outcome::Part(body) = outcome {
            return Some(Self { is_first: true, body, response: None });
        }
        let response = HttpResponse::of(outcome)?;
        let body = if response.is_success() { response.body.clone() } else { Vec::new() };
        Some(Self { is_first: true, body, response: Some(response) })
    }

    fn at_offset(self, offset: u64) -> Self {
        Self { is_first: offset == 0, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_read_with_any_line_end_and_without_comments_or_an_unfinished_one() {
        let body =
            "\u{feff}event: delta\ndata: é\ndata:  b\n\n: ping\n\nevent: empty\n\nid: 7\ndata:[DONE]\n\ndata: cut\n";
        for line_end in ["\n", "\r\n", "\r"] {
            let part = HttpPart { is_first: true, body: body.replace('\n', line_end).into(), response: None };
            let events = part.events();
            let fields: Vec<_> = events.iter().map(|event| (event.name.as_str(), event.data.as_str())).collect();
            assert_eq!(fields, [("delta", "é\n b"), ("message", "[DONE]")]);
        }
    }
}
