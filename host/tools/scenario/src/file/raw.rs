//! A scenario's file as TOML has it, before it is checked.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use serde::Deserialize;
use serde_json::Value;
use toml::Spanned;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawFile {
    pub hosts: Option<Spanned<u64>>,
    #[serde(default)]
    pub reuse: bool,
    #[serde(default)]
    pub modules: BTreeMap<String, Spanned<String>>,
    pub chaos: Option<Spanned<RawChaos>>,
    pub machine: Option<Spanned<String>>,
    #[serde(default)]
    pub settings: RawSettings,
    #[serde(default)]
    pub roles: BTreeSet<String>,
    #[serde(default)]
    pub files: RawUploads,
    #[serde(default)]
    pub machines: BTreeMap<Spanned<String>, RawMachine>,
    #[serde(default)]
    pub server: Vec<Spanned<RawServer>>,
    pub calls: Option<Spanned<RawMishaps>>,
    #[serde(default)]
    pub step: Vec<Spanned<RawStep>>,
    #[serde(default)]
    pub invariant: Vec<Spanned<RawInvariant>>,
    pub checks: Option<Spanned<String>>,
    #[serde(default)]
    pub expected_failures: Vec<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawInvariant {
    pub sql: String,
    pub machine: Option<String>,
}

pub(super) type RawUploads = BTreeMap<Spanned<String>, RawUpload>;
pub(super) type RawSettings = BTreeMap<Spanned<String>, toml::Value>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawMachine {
    pub module: Option<Spanned<String>>,
    #[serde(default)]
    pub settings: RawSettings,
    #[serde(default)]
    pub roles: BTreeSet<String>,
    #[serde(default)]
    pub files: RawUploads,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RawUpload {
    pub name: Option<String>,
    pub r#type: Option<String>,
    pub content: String,
    pub size: Option<u32>,
    pub uploader: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawServer {
    pub url: String,
    pub method: Option<String>,
    pub when: Option<toml::Value>,
    pub answers: Vec<Spanned<toml::Value>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawMishaps {
    pub lose: Option<f64>,
    pub repeat: Option<f64>,
    pub delay: Option<f64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawCallError {
    pub code: String,
    #[serde(default)]
    pub message: String,
    #[serde(default)]
    pub may_have_arrived: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawTypes {
    pub request: String,
    pub reply: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct RawChaos {
    pub kill: Option<f64>,
    pub lose_power: Option<f64>,
    pub pause: Option<f64>,
    pub partition: Option<f64>,
    pub bad_network: Option<f64>,
    pub snapshot: Option<f64>,
    pub transfer_leader: Option<f64>,
    pub lose_replies: Option<f64>,
    pub duplicate_replies: Option<f64>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawStep {
    pub call: Option<String>,
    pub read: Option<String>,
    pub subscribe: Option<String>,
    pub r#as: Option<String>,
    pub send: Option<String>,
    pub receive: Option<String>,
    pub end: Option<bool>,
    pub by: Option<String>,
    pub request: Option<toml::Value>,
    pub caller: Option<toml::Value>,
    pub expect: Option<toml::Value>,
    pub expect_error: Option<RawRejection>,
    pub may_fail: Option<OneOrMore<String>>,
    pub save: Option<BTreeMap<String, String>>,
    pub consistency: Option<String>,
    pub live: Option<bool>,
    pub host: Option<OneOrMore<RawHost>>,
    pub event: Option<String>,
    pub lasting: Option<String>,
    pub percent: Option<u8>,
    pub to: Option<RawHost>,
    pub module: Option<String>,
    pub parallel: Option<Vec<Spanned<RawStep>>>,
    pub steps: Option<Vec<Spanned<RawStep>>>,
    pub clients: Option<u64>,
    pub times: Option<u64>,
    pub after: Option<String>,
    pub machine: Option<String>,
    pub requests: Option<String>,
    pub answer: Option<String>,
    pub method: Option<String>,
    pub when: Option<toml::Value>,
    pub response: Option<toml::Value>,
    pub reply: Option<toml::Value>,
    pub error: Option<RawCallError>,
    pub types: Option<RawTypes>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawRejection {
    pub code: Option<String>,
    pub message: Option<String>,
    pub details: Option<Vec<toml::Value>>,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum OneOrMore<T> {
    One(T),
    More(Vec<T>),
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum RawHost {
    Number(u64),
    Name(String),
}

impl RawStep {
    /// The names of the keys that are set.
    pub fn keys(&self) -> Vec<&'static str> {
        let given = [
            ("call", self.call.is_some()),
            ("read", self.read.is_some()),
            ("subscribe", self.subscribe.is_some()),
            ("as", self.r#as.is_some()),
            ("send", self.send.is_some()),
            ("receive", self.receive.is_some()),
            ("end", self.end.is_some()),
            ("by", self.by.is_some()),
            ("request", self.request.is_some()),
            ("caller", self.caller.is_some()),
            ("expect", self.expect.is_some()),
            ("expect_error", self.expect_error.is_some()),
            ("may_fail", self.may_fail.is_some()),
            ("save", self.save.is_some()),
            ("consistency", self.consistency.is_some()),
            ("live", self.live.is_some()),
            ("host", self.host.is_some()),
            ("event", self.event.is_some()),
            ("lasting", self.lasting.is_some()),
            ("percent", self.percent.is_some()),
            ("to", self.to.is_some()),
            ("module", self.module.is_some()),
            ("parallel", self.parallel.is_some()),
            ("steps", self.steps.is_some()),
            ("clients", self.clients.is_some()),
            ("times", self.times.is_some()),
            ("after", self.after.is_some()),
            ("machine", self.machine.is_some()),
            ("requests", self.requests.is_some()),
            ("answer", self.answer.is_some()),
            ("method", self.method.is_some()),
            ("when", self.when.is_some()),
            ("response", self.response.is_some()),
            ("reply", self.reply.is_some()),
            ("error", self.error.is_some()),
            ("types", self.types.is_some()),
        ];
        given.into_iter().filter(|(_, given)| *given).map(|(key, _)| key).collect()
    }

    /// Refuses keys that have no meaning for `what`.
    pub fn check_keys(&self, what: &str, allowed: &[&str]) -> Result<(), String> {
        match self.keys().into_iter().find(|key| !allowed.contains(key)) {
            Some(key) => Err(format!("{key} has no meaning for {what}, which takes {}", allowed.join(", "))),
            None => Ok(()),
        }
    }
}

/// Converts a request or an expectation to JSON. It is a table, or text with JSON.
pub(super) fn json(value: Option<&toml::Value>) -> anyhow::Result<Option<Value>> {
    match value {
        None => Ok(None),
        Some(toml::Value::String(text)) => {
            telegraft_json::to_value(text).map(Some).with_context(|| format!("{text:?} is not JSON"))
        }
        Some(value) => Ok(Some(toml_to_json(value))),
    }
}

/// Converts a TOML value to protobuf's JSON.
pub(super) fn toml_to_json(value: &toml::Value) -> Value {
    match value {
        toml::Value::String(text) => Value::String(text.clone()),
        toml::Value::Integer(number) => Value::from(*number),
        // JSON has no such numbers, so protobuf has them as texts.
        toml::Value::Float(number) if number.is_nan() => "NaN".into(),
        toml::Value::Float(f64::INFINITY) => "Infinity".into(),
        toml::Value::Float(f64::NEG_INFINITY) => "-Infinity".into(),
        toml::Value::Float(number) => Value::from(*number),
        toml::Value::Boolean(truth) => Value::Bool(*truth),
        toml::Value::Datetime(time) => Value::String(time.to_string()),
        toml::Value::Array(elements) => Value::Array(elements.iter().map(toml_to_json).collect()),
        toml::Value::Table(fields) => {
            Value::Object(fields.iter().map(|(name, value)| (name.clone(), toml_to_json(value))).collect())
        }
    }
}
