//! A scenario that was read from a file and checked: steps with calls, expectations and events.

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use telegraft_ports::{Cause, Code, Rejection};
use telegraft_proto::v1::CallError;

use crate::{
    event::{Chaos, Event, Host},
    failure::code_name,
    invariants::Invariant,
    machine::MachineSpec,
    matching::{difference, difference_at},
    outgoing::Environment,
    servers::Filter,
    service::{Method, Module},
};

/// A test of a module. The crate documentation describes the file format.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The file's name, for messages.
    pub(crate) name: String,
    pub(crate) hosts: u64,
    pub(crate) reuse: bool,
    pub(crate) chaos: Chaos,
    /// The machine of the module under test, and the further ones.
    pub(crate) machines: Vec<MachineSpec>,
    pub(crate) outside: Environment,
    /// The modules for upgrades, by their names in the file.
    pub(crate) modules: BTreeMap<String, Module>,
    pub(crate) steps: Vec<Step>,
    pub(crate) invariants: Vec<Invariant>,
    /// A failure that no step sees is expected if its description contains one of these texts.
    pub(crate) expected_failures: Vec<String>,
}

/// One step: its branches run concurrently. The next step begins when all of them have ended.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    pub branches: Vec<Branch>,
}

/// A list of actions that one or more clients run independently, in order.
#[derive(Clone, Debug)]
pub(crate) struct Branch {
    /// Number of clients that run the actions.
    pub clients: u64,
    /// How often each client repeats the actions.
    pub times: u64,
    /// Delay between the beginning of the step and that of the branch.
    pub after: Option<Duration>,
    pub actions: Vec<Action>,
}

impl Branch {
    /// Whether later steps can use the variables that this branch saves: only if one client runs it once.
    pub fn is_single(&self) -> bool {
        self.clients == 1 && self.times == 1
    }
}

/// One action, with its line in the file.
#[derive(Clone, Debug)]
pub(crate) struct Action {
    pub line: usize,
    /// The number of its machine.
    pub machine: usize,
    pub kind: ActionKind,
}

/// What an action does.
#[derive(Clone, Debug)]
pub(crate) enum ActionKind {
    Call(Box<CallAction>),
    Open(Box<OpenAction>),
    Send(Box<SendAction>),
    Event(Event),
    Upgrade { module: String, expect: Expectation },
    Wait(Duration),
    AdvanceTime(Duration),
    HoldAlarms,
    ReleaseAlarms,
    Receive(Box<ReceiveAction>),
    Settle,
    Requests(Box<CallSelection>),
    Answer(Box<CallSelection>, Box<ManualAnswer>),
}

/// A wait for calls of the modules.
#[derive(Clone, Debug)]
pub(crate) struct CallSelection {
    /// Selects the calls; it may have variables.
    pub filter: Filter,
    /// What is expected of the list of requests, or of the call that is answered.
    pub expect: Option<Value>,
    /// Variables to save, with their paths in the same value.
    pub save: BTreeMap<String, String>,
}

/// A step's answer to a pending call.
#[derive(Clone, Debug)]
pub(crate) struct ManualAnswer {
    pub result: ManualResult,
    /// The messages of the called method, if the step names them.
    pub types: Option<Method>,
    /// What is expected of the handler.
    pub handler: Expectation,
}

/// The result that a step gives to a call, as in the file.
#[derive(Clone, Debug)]
pub(crate) enum ManualResult {
    Response(Value),
    Reply(Value),
    Error(CallError),
}

/// The beginning of a call that stays open.
#[derive(Clone, Debug)]
pub(crate) struct OpenAction {
    /// The call's name, which may have variables.
    pub name: String,
    pub method: String,
    /// The request, or the first message of a stream, if the file has one.
    pub request: Option<Value>,
    /// Who asks, as in the file; `None` if the caller is anonymous.
    pub caller: Option<Value>,
}

/// A client's message in a stream, the end of its messages, or both.
#[derive(Clone, Debug)]
pub(crate) struct SendAction {
    /// The stream's name, which may have variables.
    pub stream: String,
    pub request: Option<Value>,
    pub ends: bool,
}

/// A wait for the messages of a stream, or for the answer to an open call.
#[derive(Clone, Debug)]
pub(crate) struct ReceiveAction {
    /// The stream's name, which may have variables.
    pub stream: String,
    /// What is expected of the list of messages.
    pub expect: Expectation,
    /// Whether the stream must have ended, or must still be open. `None` allows both.
    pub ends: Option<bool>,
    /// Variables to save, with their paths in that list.
    pub save: BTreeMap<String, String>,
}

/// A call, a read, or the request of a subscription.
#[derive(Clone, Debug)]
pub(crate) struct CallAction {
    pub method: String,
    pub request: Value,
    /// Who asks, as in the file; `None` if the caller is anonymous.
    pub caller: Option<Value>,
    /// For a local read: the host whose state is read. The read is retried until the reply is as expected.
    pub local: Option<Host>,
    /// Whether the read is also checked as a live one.
    pub is_live: bool,
    /// For a subscription: the stream's name, which may have variables.
    pub stream: Option<String>,
    pub expect: Expectation,
    /// Variables to save, with their paths in the reply.
    pub save: BTreeMap<String, String>,
}

/// The expected result of a call.
#[derive(Clone, Debug)]
pub(crate) enum Expectation {
    /// A reply. If there is a value, the reply must match it.
    Reply(Option<Value>),
    /// A rejection, with this code, this text in its message and these details, if they are set.
    Rejection { code: Option<Code>, message: Option<String>, details: Option<ExpectedDetails> },
    /// A reply, or a rejection with one of these codes.
    ReplyOr(Vec<Code>, Option<Value>),
}

/// The details that a rejection must have.
#[derive(Clone, Debug)]
pub(crate) struct ExpectedDetails {
    /// The list of the details, each as protobuf JSON with its `@type`.
    pub list: Value,
    /// The modules whose messages the details may be.
    pub modules: Vec<Module>,
}

impl ExpectedDetails {
    fn check(&self, rejection: &Rejection) -> Result<(), Mismatch> {
        let actual: Value = match &rejection.cause {
            Cause::ModuleStatus { details, .. } => {
                details.iter().map(|detail| self.decode(&detail.type_url, &detail.value)).collect()
            }
            _ => json!([]),
        };
        match difference_at("details", &self.list, &actual) {
            Some(what) => Err(Mismatch { what, expected: self.list.to_string(), actual: actual.to_string() }),
            None => Ok(()),
        }
    }

    /// Converts a detail to JSON. If no module has its message, its bytes are the field `value`.
    fn decode(&self, type_url: &str, value: &[u8]) -> Value {
        let decoded = self.modules.iter().find_map(|module| module.decode_detail(type_url, value));
        let mut detail = match decoded {
            Some(fields) if fields.is_object() => fields,
            Some(other) => json!({ "value": other }),
            None => json!({ "value": STANDARD.encode(value) }),
        };
        detail["@type"] = Value::from(type_url);
        detail
    }
}

/// How a result differs from the expected one.
#[derive(Debug)]
pub(crate) struct Mismatch {
    /// What is wrong.
    pub what: String,
    pub expected: String,
    pub actual: String,
}

impl Expectation {
    /// Compares an answer with the expectation.
    pub fn check(&self, answer: &Result<Value, Rejection>) -> Result<(), Mismatch> {
        let actual = match answer {
            Ok(reply) => reply.to_string(),
            Err(rejection) => format!("{}: {}", code_name(rejection.code()), rejection.message()),
        };
        match (self, answer) {
            (Expectation::Reply(None) | Expectation::ReplyOr(_, None), Ok(_)) => Ok(()),
            (Expectation::Reply(Some(expected)) | Expectation::ReplyOr(_, Some(expected)), Ok(reply)) => {
                match difference(expected, reply) {
                    None => Ok(()),
                    Some(what) => Err(Mismatch { what, expected: expected.to_string(), actual }),
                }
            }
            (Expectation::ReplyOr(codes, _), Err(rejection)) if codes.contains(&rejection.code()) => Ok(()),
            (Expectation::Reply(expected) | Expectation::ReplyOr(_, expected), Err(_)) => {
                let expected = expected.as_ref().map_or_else(|| "a reply".to_owned(), Value::to_string);
                Err(Mismatch { what: "it was refused".to_owned(), expected, actual })
            }
            (Expectation::Rejection { code, message, details }, answer) => {
                let message = message.as_deref().unwrap_or_default();
                let has_code =
                    |rejection: &Rejection| code.is_none_or(|code| code_name(code) == code_name(rejection.code()));
                let what = match answer {
                    Ok(_) => "it was not refused",
                    Err(rejection) if has_code(rejection) && rejection.message().contains(message) => {
                        return details.as_ref().map_or(Ok(()), |details| details.check(rejection));
                    }
                    Err(_) => "it was refused with a different error",
                };
                let code = code.map_or("any code", code_name);
                let expected = if message.is_empty() { code.to_owned() } else { format!("{code}: …{message}…") };
                Err(Mismatch { what: what.to_owned(), expected, actual })
            }
        }
    }
}

/// A mistake in a scenario's file. Its own message is only the place: show it with its sources.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{file}{}", .line.map_or_else(String::new, |line| format!(":{line}")))]
pub struct Mistake {
    /// The file's name.
    pub file: String,
    /// The line of the mistake, if it has one. The first line is 1.
    pub line: Option<usize>,
    /// What is wrong, and what to do.
    pub source: Arc<dyn Error + Send + Sync>,
}

impl Mistake {
    /// `why`: what is wrong, and what to do; an error or a text.
    pub fn new(file: &str, line: Option<usize>, why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Mistake { file: file.to_owned(), line, source: Arc::from(why.into()) }
    }
}

impl Scenario {
    /// The name of the scenario's file.
    pub fn name(&self) -> &str {
        &self.name
    }
}
