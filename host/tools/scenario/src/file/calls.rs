//! Reads what a scenario's file says about the modules' calls: its servers, its mishaps, and the steps `requests` and
//! `answer`.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use telegraft_proto::{Selector, v1::CallError};
use toml::Spanned;

use super::{
    ScenarioReader, StepError,
    machines::check_name,
    parse_duration,
    raw::{RawCallError, RawFile, RawServer, RawStep, json, toml_to_json},
};
use crate::{
    failure::call_error_code,
    outgoing::{CallFaultRates, Environment},
    scenario::{ActionKind, CallSelection, Expectation, ManualAnswer, ManualResult, Mistake},
    servers::{Filter, PartedResponse, Server, ServerBehavior, parse_response},
    service::Module,
    template::variables_in,
};

/// The fields that steps see of an HTTP call, and of a call of a machine.
const REQUEST_FIELDS: &[&str] = &["from", "method", "url", "key", "headers", "body", "json"];
const WRITE_FIELDS: &[&str] = &["from", "to", "method", "request"];

fn has_variables(text: &str) -> bool {
    !variables_in(&Value::from(text)).is_empty()
}

fn check_url(url: &str) -> Result<(), String> {
    let rest = url.strip_suffix('*').unwrap_or(url);
    if url != "*" && !["http://", "https://"].iter().any(|scheme| rest.starts_with(scheme)) {
        return Err(format!(
            "{url:?} is not a URL: write \"https://pay.example/charges\", or end it with * for any rest"
        ));
    }
    if rest.contains('*') { Err(format!("{url:?} can have a * only at its end")) } else { Ok(()) }
}

/// Refuses a value that is not a table of these fields. `key` names it.
fn check_fields(key: &str, value: &Value, fields: &[&str]) -> Result<(), String> {
    let wrong = match value {
        Value::Object(given) => {
            given.keys().find(|name| !fields.contains(&name.as_str())).map(|name| format!("{name:?}"))
        }
        other => Some(other.to_string()),
    };
    wrong.map_or(Ok(()), |wrong| Err(format!("{key} has {wrong}, but a call is a table of {}", fields.join(", "))))
}

/// Reads one of a server's answers.
fn parse_server_answer(raw: &toml::Value) -> Result<ServerBehavior, StepError> {
    let mut value = toml_to_json(raw);
    match value.as_str() {
        Some("no-answer") => return Ok(ServerBehavior::NoAnswer),
        Some("broken") => return Ok(ServerBehavior::Broken),
        Some("down") => return Ok(ServerBehavior::Down),
        _ => {}
    }
    let Some(fields) = value.as_object_mut() else {
        let forms = "write a response such as { status = 200 }, or \"no-answer\", \"broken\" or \"down\"";
        return Err(format!("{value} is not an answer: {forms}").into());
    };
    let after = match fields.remove("after") {
        None => Duration::ZERO,
        Some(Value::String(text)) => parse_duration(&text)?,
        Some(other) => return Err(format!("{other} is not a time: write after = \"2s\"").into()),
    };
    let Some(parts) = fields.remove("parts") else {
        return Ok(ServerBehavior::Response(parse_response(&value)?, after));
    };
    let is_broken = match fields.remove("broken") {
        None => false,
        Some(Value::Bool(is_broken)) => is_broken,
        Some(other) => return Err(format!("broken is {other}: write broken = true").into()),
    };
    let parts = parse_parts(&parts)?;
    Ok(ServerBehavior::Parts(PartedResponse { parts, pause: after, end: parse_response(&value)?, is_broken }))
}

/// Reads the parts of a response. Each must end with a line, because a host cuts nowhere else.
fn parse_parts(parts: &Value) -> Result<Vec<Bytes>, String> {
    let mistake = |wrong: &Value| {
        format!(r#"parts has {wrong}, but is a list of whole events or lines: write parts = ["data: Hello\n\n"]"#)
    };
    let parse_part = |part: &Value| match part.as_str() {
        Some(text) if text.ends_with(['\n', '\r']) => Ok(Bytes::from(text.to_owned())),
        _ => Err(mistake(part)),
    };
    parts.as_array().ok_or_else(|| mistake(parts))?.iter().map(parse_part).collect()
}

impl ScenarioReader<'_> {
    /// Reads the servers and the mishaps, after the modules and the machines.
    pub(super) fn outside(&self, raw: &RawFile) -> Result<Environment, Mistake> {
        let mut mishaps = CallFaultRates::default();
        if let Some(raw) = &raw.calls {
            let given = raw.get_ref();
            let span = raw.span();
            mishaps = CallFaultRates {
                lose: self.rate(&span, "calls.lose", given.lose, mishaps.lose)?,
                repeat: self.rate(&span, "calls.repeat", given.repeat, mishaps.repeat)?,
                delay: self.rate(&span, "calls.delay", given.delay, mishaps.delay)?,
            };
        }
        let declared = raw.server.iter().map(|server| self.server(server));
        let servers = declared.chain([Ok(Server::for_logins())]).collect::<Result<_, _>>()?;
        let modules = self.active.iter().chain(self.modules.values()).cloned().collect();
        Ok(Environment { servers, mishaps, modules })
    }

    /// Reads one table `server`: which of the modules' HTTP requests a simulated server takes, and its answers to them.
    fn server(&self, raw: &Spanned<RawServer>) -> Result<Server, Mistake> {
        let RawServer { url, method, when, answers } = raw.get_ref();
        let span = raw.span();
        let when = json(when.as_ref()).or_else(|why| self.mistake_at(&span, why))?;
        let checked = when.iter().try_for_each(|when| check_fields("when", when, REQUEST_FIELDS));
        check_url(url).and(checked).or_else(|why| self.mistake_at(&span, why))?;
        if answers.is_empty() {
            return self.mistake_at(&span, "answers is empty: write answers = [{ status = 200 }]");
        }
        let answer = |raw: &Spanned<toml::Value>| {
            parse_server_answer(raw.get_ref()).or_else(|why| self.mistake_at(&raw.span(), why))
        };
        let filter = Filter { to: url.clone(), method: method.clone(), from: None, when };
        Ok(Server { filter, answers: answers.iter().map(answer).collect::<Result<_, _>>()? })
    }

    /// Reads a step `requests`, which checks what has arrived at the servers for `url`.
    pub(super) fn requests(&mut self, step: &RawStep, url: &str, more: &[&str]) -> Result<ActionKind, StepError> {
        step.check_keys("requests", &[&["requests", "method", "when", "expect", "save"], more].concat())?;
        let selection = self.call_selection(step, url, REQUEST_FIELDS)?;
        let overlaps = |server: &Server| server.filter.covers(url) || selection.filter.covers(&server.filter.to);
        if !has_variables(url) {
            check_url(url)?;
            if !self.outside.servers.iter().any(overlaps) {
                return Err(format!("no request of {url} can arrive: add a [[server]] with this url").into());
            }
        }
        match &selection.expect {
            Some(Value::Array(all)) => all.iter().try_for_each(|one| check_fields("expect", one, REQUEST_FIELDS))?,
            Some(_) => return Err("requests expects a list: write expect = [{ ... }], or [] for none".into()),
            None => {}
        }
        Ok(ActionKind::Requests(Box::new(selection)))
    }

    /// Reads a step `answer`, which gives a pending call its result. The form of `to` decides which keys the step and
    /// the call may have: it is a URL, the name of a machine that the scenario does not run, or a pattern for both.
    pub(super) fn answer(&mut self, step: &RawStep, to: &str, more: &[&str]) -> Result<ActionKind, StepError> {
        let (what, result_keys, fields) = match to {
            _ if to == "*" || has_variables(to) => {
                ("answer", &["response", "reply", "types"][..], [REQUEST_FIELDS, &["to", "request"]].concat())
            }
            _ if to.contains("://") => {
                check_url(to)?;
                ("the answer to an HTTP request", &["response"][..], REQUEST_FIELDS.to_vec())
            }
            _ if self.machines.iter().any(|machine| machine.name == to) => {
                return Err(format!("{to} answers its calls itself: remove this step, or that machine").into());
            }
            _ => {
                check_name(Selector(to).prefix().unwrap_or(to)).map_err(|why| format!("{why}; a URL has https://"))?;
                ("the answer of a machine", &["reply", "types"][..], WRITE_FIELDS.to_vec())
            }
        };
        step.check_keys(
            what,
            &[&["answer", "method", "when", "expect", "save", "error", "expect_error"], result_keys, more].concat(),
        )?;
        let selection = self.call_selection(step, to, &fields)?;
        selection.expect.iter().try_for_each(|expect| check_fields("expect", expect, &fields))?;
        let types = step.types.as_ref().map(|types| {
            let find = |module: &Module| module.write_method(&types.request, &types.reply);
            let other = |why| self.outside.modules.iter().find_map(|module| find(module).ok()).ok_or(why);
            find(&self.active[self.machine]).or_else(other)
        });
        let types = types.transpose()?;
        let result = match (json(step.response.as_ref())?, json(step.reply.as_ref())?, &step.error) {
            (Some(value), None, None) => {
                self.check_known(variables_in(&value))?;
                parse_response(&value).map(|_| ManualResult::Response(value))?
            }
            (None, Some(value), None) => {
                self.check_known(variables_in(&value))?;
                // A reply with variables can be encoded only during the run.
                if let Some(method) = &types
                    && variables_in(&value).is_empty()
                {
                    method.encode_reply(&value)?;
                }
                ManualResult::Reply(value)
            }
            (None, None, Some(RawCallError { code, message, may_have_arrived })) => {
                let code = call_error_code(code)?;
                let message = message.clone();
                ManualResult::Error(CallError { code, message, may_have_arrived: *may_have_arrived })
            }
            _ => {
                let forms = "response = { status = 200 }, reply = { ... } and error = { code = \"UNAVAILABLE\" }";
                return Err(format!("an answer has exactly one of {forms}").into());
            }
        };
        Ok(ActionKind::Answer(
            Box::new(selection),
            Box::new(ManualAnswer { result, types, handler: self.expect(step, /* no reply */ None)? }),
        ))
    }

    /// Reads which calls of `to` a step selects, and what it expects and saves. Such calls have these fields.
    fn call_selection(&mut self, step: &RawStep, to: &str, fields: &[&str]) -> Result<CallSelection, StepError> {
        let when = json(step.when.as_ref())?;
        let expect = json(step.expect.as_ref())?;
        when.iter().try_for_each(|when| check_fields("when", when, fields))?;
        self.check_known(when.iter().chain(&expect).chain([&Value::from(to)]).flat_map(variables_in))?;
        let filter = Filter { to: to.to_owned(), method: step.method.clone(), from: step.machine.clone(), when };
        Ok(CallSelection { filter, expect, save: self.save(step, &Expectation::Reply(None))? })
    }
}
