//! The WIT imports `events`, `alarms`, `calls` and `cancellation`, as a thin layer over the effects of the entry.

use prost_reflect::prost::Message as _;
use telegraft_ports::{
    Cause,
    cause::{BadOutgoing, BadOutput},
};
use telegraft_proto::v1::OutgoingCall;
use telegraft_sqlite::Output;

use crate::{
    bindings::telegraft::machine::{alarms, calls, cancellation, events, log::Level},
    outgoing,
    state::GuestState,
};

/// The times from 2017 to 2286, in milliseconds since the Unix epoch. An alarm's time in this range has probably the
/// wrong unit.
const LIKELY_MILLISECONDS: std::ops::Range<u64> = 1_500_000_000_000..10_000_000_000_000;

impl GuestState {
    /// Adds an output to the entry's effects, or ends the call.
    fn output(&mut self, output: Output) -> wasmtime::Result<()> {
        wasmtime::ensure!(self.call.grace.is_none(), "the call has ended");
        self.add(output).map_err(|bad| self.end(Cause::BadOutput(bad).into()))
    }

    /// Adds a call of a server or a machine to the entry's effects. Ends the guest's call if `checked` is an error, or
    /// if it cannot be added.
    fn add_outgoing_call(&mut self, checked: Result<OutgoingCall, BadOutgoing>) -> wasmtime::Result<()> {
        wasmtime::ensure!(self.call.grace.is_none(), "the call has ended");
        let added = checked
            .and_then(|call| self.add(Output::Call { encoded: call.encode_to_vec() }).map_err(BadOutgoing::Output));
        added.map_err(|bad| self.end(Cause::BadOutgoing(bad).into()))
    }

    fn add(&self, output: Output) -> Result<(), BadOutput> {
        self.call.database.as_deref().map_or(Err(BadOutput::OutsideWrite), |database| database.add_output(output))
    }
}

impl events::Host for GuestState {
    fn emit(&mut self, topic: String, payload: Vec<u8>) -> wasmtime::Result<()> {
        self.output(Output::Emit { topic, payload })
    }

    fn follow(&mut self, topic: String, other: String) -> wasmtime::Result<()> {
        self.output(Output::Follow { topic, other })
    }

    fn unfollow(&mut self, topic: String, other: String) -> wasmtime::Result<()> {
        self.output(Output::Unfollow { topic, other })
    }
}

impl alarms::Host for GuestState {
    fn set(&mut self, name: String, at_us: u64, payload: Vec<u8>) -> wasmtime::Result<()> {
        if LIKELY_MILLISECONDS.contains(&at_us) && self.call.grace.is_none() {
            let line = format!(
                "an alarm is set for {at_us}, which is in 1970 and fires at once: its time is in microseconds, not milliseconds"
            );
            self.call.lines.write(&self.module, Level::Warn, &line);
        }
        self.output(Output::SetAlarm { name, at_us, payload })
    }

    fn cancel(&mut self, name: String) -> wasmtime::Result<()> {
        self.output(Output::CancelAlarm { name })
    }
}

impl cancellation::Host for GuestState {
    fn cancel_call(&mut self, name: String) -> wasmtime::Result<()> {
        self.output(Output::CancelCall { name })
    }
}

impl calls::Host for GuestState {
    fn http(&mut self, request: calls::HttpRequest, callback: Option<calls::Callback>) -> wasmtime::Result<()> {
        // The rejection contains no part of the URL, so the log shows the author its beginning.
        if self.call.grace.is_none()
            && let Some(beginning) = outgoing::invalid_url_prefix(&request.url)
        {
            self.call.lines.write(
                &self.module,
                Level::Error,
                &format!("the URL that is not valid begins with {beginning:?}"),
            );
        }
        self.add_outgoing_call(outgoing::request(request, callback))
    }

    fn write(
        &mut self,
        machine: String,
        method: String,
        request: Vec<u8>,
        callback: Option<calls::Callback>,
    ) -> wasmtime::Result<()> {
        self.add_outgoing_call(outgoing::write(machine, method, request, callback))
    }
}
