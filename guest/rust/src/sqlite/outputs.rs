//! The events, alarms and calls of a native test.

use std::collections::BTreeMap;

use crate::{
    Alarm, Header, HttpRequest, Param,
    output::{Callback, Output},
};

/// An event, or a change of what subscribers follow. Both have a position.
#[derive(Clone, Debug)]
pub(crate) enum EventRecord {
    Message { topic: String, payload: Vec<u8> },
    Link { topic: String, other: String, is_followed: bool },
}

/// What a call goes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Callee {
    /// An HTTP server.
    Http(HttpRequest),
    /// Another machine.
    Machine {
        /// Its name.
        name: String,
        /// The full name of the method.
        method: String,
        /// The encoded request.
        request: Vec<u8>,
    },
}

/// A call that a write has made.
#[derive(Debug)]
pub(crate) struct OutgoingCall {
    pub callee: Callee,
    pub handler: Option<String>,
    pub value: Vec<u8>,
}

/// The outputs of one call.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub emitted: Vec<EventRecord>,
    /// The last change of each alarm; `None` if it is canceled.
    pub alarms: BTreeMap<String, Option<Alarm>>,
    pub calls: Vec<CallOutput>,
}

/// What a write does with the module's calls.
#[derive(Debug)]
pub(crate) enum CallOutput {
    Make(Box<OutgoingCall>),
    /// Cancels the earlier calls with this name.
    Cancel(String),
}

impl Outputs {
    pub(super) fn push(&mut self, output: Output<'_>) {
        match output {
            Output::Emit { topic, payload } => {
                self.emitted.push(EventRecord::Message { topic: topic.into(), payload: payload.into() });
            }
            Output::Follow { topic, other } | Output::Unfollow { topic, other } => {
                let is_followed = matches!(output, Output::Follow { .. });
                self.emitted.push(EventRecord::Link { topic: topic.into(), other: other.into(), is_followed });
            }
            Output::SetAlarm { name, at_us, payload } => {
                let alarm = Alarm { name: name.into(), payload: payload.into(), at_us, failures: 0 };
                self.alarms.insert(name.into(), Some(alarm));
            }
            Output::CancelAlarm { name } => {
                self.alarms.insert(name.into(), None);
            }
            Output::CancelCall { name } => self.calls.push(CallOutput::Cancel(name.into())),
            Output::Http { request, callback } => self.add_call(Callee::Http(request.clone()), callback),
            Output::Write { machine, method, request, callback } => {
                let callee = Callee::Machine { name: machine.into(), method: method.into(), request: request.into() };
                self.add_call(callee, callback);
            }
        }
    }

    fn add_call(&mut self, callee: Callee, callback: Option<Callback<'_>>) {
        let (handler, value) = callback.map(|Callback(handler, value)| (handler.to_owned(), value.to_vec())).unzip();
        self.calls.push(CallOutput::Make(Box::new(OutgoingCall { callee, handler, value: value.unwrap_or_default() })));
    }
}

/// The name and the arguments of the request with which the store validates an output. `unfollow` is validated like
/// `follow`, and canceling an alarm or a call like setting an alarm, because they have the same rules.
pub(super) fn validation_request<'a>(output: Output<'a>) -> (&'static str, Vec<Param<'a>>) {
    let callback_arguments = |callback: Option<Callback<'a>>| match callback {
        Some(Callback(handler, value)) => vec![Param::Text(handler), Param::Blob(value)],
        None => vec![Param::Null, Param::Blob(&[])],
    };
    match output {
        Output::Emit { topic, payload } => ("emit", vec![Param::Text(topic), Param::Blob(payload)]),
        Output::Follow { topic, other } | Output::Unfollow { topic, other } => {
            ("follow", vec![Param::Text(topic), Param::Text(other)])
        }
        Output::SetAlarm { name, payload, .. } => ("set-alarm", vec![Param::Text(name), Param::Blob(payload)]),
        Output::CancelAlarm { name } | Output::CancelCall { name } => {
            ("set-alarm", vec![Param::Text(name), Param::Blob(&[])])
        }
        Output::Http { request: HttpRequest { method, url, headers, body, timeout, .. }, callback } => {
            let timeout_ms = i64::try_from(timeout.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
            let mut arguments = callback_arguments(callback);
            arguments.extend([Param::Text(method), Param::Text(url), Param::Blob(body), Param::Integer(timeout_ms)]);
            for Header { name, value, secret } in headers {
                arguments.extend([
                    Param::Text(name),
                    Param::Text(value),
                    secret.as_deref().map_or(Param::Null, Param::Text),
                ]);
            }
            ("http", arguments)
        }
        Output::Write { machine, method, request, callback } => {
            let mut arguments = callback_arguments(callback);
            arguments.extend([Param::Text(machine), Param::Text(method), Param::Blob(request)]);
            ("write", arguments)
        }
    }
}
