//! The events and alarms of a native test, with the host's bounds (`host/sqlite/src/outputs.rs`).

use std::collections::BTreeMap;

use crate::{Alarm, Failure, output::Output};

const NAME_BYTES_MAX: usize = 256;
const EVENT_BYTES_MAX: usize = 1 << 20;
const ALARM_BYTES_MAX: usize = 64 << 10;
/// Maximum number and size of the outputs of one entry.
const COUNT_MAX: usize = 10_000;
const BYTES_MAX: usize = 4 << 20;

/// An event, or a change of what subscribers follow. Both have a position.
#[derive(Clone, Debug)]
pub(crate) enum Emitted {
    Message { topic: String, payload: Vec<u8> },
    Link { topic: String, other: String, is_followed: bool },
}

/// The outputs of one call.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    pub emitted: Vec<Emitted>,
    /// The last change of each alarm; `None` if it is canceled.
    pub alarms: BTreeMap<String, Option<Alarm>>,
    count: usize,
    bytes: usize,
    /// Why the host would have ended the call.
    refusal: Option<Failure>,
}

impl Outputs {
    pub(super) fn push(&mut self, output: Output<'_>) {
        if self.refusal.is_none() {
            self.refusal = self.add(output).err();
        }
    }

    /// Fails if a write has broken a rule.
    pub(super) fn check_write(&mut self) -> Result<(), Failure> {
        self.refusal.take().map_or(Ok(()), Err)
    }

    /// Fails if a read has had an output.
    pub(super) fn check_read(&self) -> Result<(), Failure> {
        if self.count == 0 { Ok(()) } else { Err(Failure::aborted(refusal("only writes and migrations can do that"))) }
    }

    fn add(&mut self, output: Output<'_>) -> Result<(), Failure> {
        self.count += 1;
        match output {
            Output::Emit { topic, payload } => {
                self.bytes += topic_bytes(topic)? + payload_bytes(payload, EVENT_BYTES_MAX)?;
                self.emitted.push(Emitted::Message { topic: topic.into(), payload: payload.into() });
            }
            Output::Follow { topic, other } | Output::Unfollow { topic, other } => {
                self.bytes += topic_bytes(topic)? + topic_bytes(other)?;
                let is_followed = matches!(output, Output::Follow { .. });
                self.emitted.push(Emitted::Link { topic: topic.into(), other: other.into(), is_followed });
            }
            Output::SetAlarm { name, at_us, payload } => {
                self.bytes += name_bytes(name)? + payload_bytes(payload, ALARM_BYTES_MAX)?;
                let alarm = Alarm { name: name.into(), payload: payload.into(), at_us, failures: 0 };
                self.alarms.insert(name.into(), Some(alarm));
            }
            Output::CancelAlarm { name } => {
                self.bytes += name_bytes(name)?;
                self.alarms.insert(name.into(), None);
            }
        }
        if self.count > COUNT_MAX || self.bytes > BYTES_MAX {
            let why = format!("one call can have at most {COUNT_MAX} of them, with {BYTES_MAX} bytes in all");
            return Err(Failure::resource_exhausted(refusal(&why)));
        }
        Ok(())
    }
}

fn name_bytes(name: &str) -> Result<usize, Failure> {
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(name.len());
    }
    let why = format!("a topic or a name must have 1 to {NAME_BYTES_MAX} bytes, and no control characters");
    Err(Failure::aborted(refusal(&why)))
}

fn topic_bytes(topic: &str) -> Result<usize, Failure> {
    if topic.starts_with("changes/") {
        return Err(Failure::aborted(refusal("topics that begin with \"changes/\" are the host's")));
    }
    name_bytes(topic)
}

fn payload_bytes(payload: &[u8], max: usize) -> Result<usize, Failure> {
    if payload.len() <= max {
        return Ok(payload.len());
    }
    let why = format!("the payload has {} bytes, over the limit of {max}", payload.len());
    Err(Failure::resource_exhausted(refusal(&why)))
}

/// A refusal in the host's words.
fn refusal(why: &str) -> String {
    format!("the module cannot emit this event, or change this alarm: {why}")
}
