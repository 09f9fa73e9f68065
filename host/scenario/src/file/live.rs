//! Reads the steps for events and alarms: `subscribe`, `receive`, and the event `advance-time`.

use serde_json::Value;
use telegraft_ports::Advised;

use super::{RawStep, Reader, Why, json};
use crate::{
    scenario::{Receive, What},
    template::uses,
    time::ADVANCE_MAX,
};

/// The name of the event that lets time pass.
pub(super) const ADVANCE_TIME: &str = "advance-time";

impl Reader<'_> {
    pub(super) fn subscribe(&mut self, step: &RawStep, method: &str, more: &[&str]) -> Result<What, Why> {
        step.only("subscribe", &[&["subscribe", "as", "request", "caller", "expect_error"], more].concat())?;
        let mut asking = self.request(step, method)?;
        let name = step.r#as.clone().unwrap_or_else(|| method.to_owned());
        self.check_known(uses(&Value::from(&*name)))?;
        if step.expect_error.is_none() {
            self.streams.insert(name.clone());
        }
        asking.stream = Some(name);
        Ok(What::Call(Box::new(asking)))
    }

    pub(super) fn receive(&mut self, step: &RawStep, stream: &str, more: &[&str]) -> Result<What, Why> {
        step.only("receive", &[&["receive", "expect", "expect_error", "save"], more].concat())?;
        let has_variables = |name: &str| !uses(&Value::from(name)).is_empty();
        if !has_variables(stream) && !self.streams.iter().any(|known| known == stream || has_variables(known)) {
            let known: Vec<&str> = self.streams.iter().map(String::as_str).collect();
            let there =
                if known.is_empty() { "subscribe first".to_owned() } else { format!("there are {}", known.join(", ")) };
            return Err(format!("there is no stream {stream:?} at that point; {there}").into());
        }
        let messages = json(step.expect.as_ref())?;
        if messages.as_ref().is_some_and(|messages| !messages.is_array()) {
            return Err("receive expects a list of messages: write expect = [{ ... }], or [] for none".into());
        }
        self.check_known(messages.iter().chain([&Value::from(stream)]).flat_map(uses))?;
        let expect = self.expect(step, messages)?;
        let save = self.save(step, &expect)?;
        Ok(What::Receive(Box::new(Receive { stream: stream.to_owned(), expect, save })))
    }
}

pub(super) fn advance_time(step: &RawStep, more: &[&str]) -> Result<What, Why> {
    step.only(ADVANCE_TIME, &[&["event", "by"], more].concat())?;
    let text = step.by.as_deref().ok_or("advance-time needs by, for example by = \"2h\"")?;
    match humantime::parse_duration(text) {
        Ok(by) if by <= ADVANCE_MAX => Ok(What::AdvanceTime(by)),
        Ok(_) => Err(format!("the time advances by at most 100 years, not by {text}").into()),
        Err(error) => {
            let error = anyhow::Error::new(Advised::new(error, "Write \"90s\", \"2h\" or \"30d\""));
            Err(error.context(format!("{text:?} is not a time")).into())
        }
    }
}
