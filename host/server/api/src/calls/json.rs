//! The field `json` of `ClientRequest` and `ClientQuery`, which has a module's message as a `google.protobuf.Value`.
//!
//! The host that the client has called converts both the request and the reply. So the log, the module and the hosts to
//! which the call is forwarded see only payloads.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use prost::Message as _;
use prost_reflect::{
    MessageDescriptor, MethodDescriptor,
    prost_types::{self, value::Kind},
};
use serde_json::{Number, Value};
use telegraft_directory::ClusterFeature;
use telegraft_proto::v1::CallReply;
use telegraft_server_access::who::Who;
use telegraft_server_base::{
    admission::memory::Account,
    refusal::{AppliedStatus, Cause, Refusal},
};
use telegraft_server_cluster::{
    levels::require_level,
    machines::{Machines, calls::check_form},
    modules::{descriptors, json},
};
use telegraft_server_member::peers::peer::PeerState;
use tonic::Status;

use super::{forward, unary::FinalAnswer};
use crate::{codec::offload, descriptors::ModuleDescriptors};

/// From this magnitude on, a double may be a rounded integer: 2^53.
const ROUNDED_MIN: f64 = 9_007_199_254_740_992.0;
/// Above this magnitude, a double fits no integer field: 2^64.
const INTEGER_MAX: f64 = 18_446_744_073_709_551_616.0;

/// A call with JSON, whose caller is permitted to make it.
pub struct JsonCall<'a> {
    /// The machines that run on this host.
    pub machines: &'a Machines,
    /// Finds the descriptor of the method.
    pub descriptors: &'a ModuleDescriptors,
    /// The caller.
    pub who: &'a Who,
    /// The name of the machine.
    pub machine: &'a str,
    /// The full name of the method.
    pub method: &'a str,
    /// The host to which the call will be forwarded; `None` if this host answers it.
    pub target: Option<Arc<PeerState>>,
}

impl JsonCall<'_> {
    /// Converts the request `json`, stores it in `payload`, and returns the type of the reply. Subtracts the time that
    /// this has taken from the call's `timeout`.
    ///
    /// # Errors
    ///
    /// Fails if the call has a payload already, if the module lacks the method, or if the JSON does not match it. Also
    /// fails during an upgrade: the client's next call might reach an older host, which would drop the JSON unnoticed.
    pub async fn convert_request(
        self,
        json: Bytes,
        payload: &mut Bytes,
        timeout: &mut Option<Duration>,
    ) -> Result<MessageDescriptor, Refusal> {
        if !payload.is_empty() {
            return Err(Refusal::bad_call("the call has both `payload` and `json`: set only one of them"));
        }
        check_form(&self.machines.host, self.method, payload.len())?;
        let started_at = Instant::now();
        require_level(&self.machines.host, ClusterFeature::JsonCalls.level(), "calls with `json`").await?;
        let (method, request) = match self.encode(json.clone(), false, *timeout).await {
            // The call may fit a newer module, which the replica has not activated yet.
            Err(Refusal { cause: Cause::NotServed | Cause::BadCall, .. }) => self.encode(json, true, *timeout).await?,
            encoded => encoded?,
        };
        *payload = request;
        *timeout = timeout.map(|whole| whole.saturating_sub(started_at.elapsed()));
        Ok(method.output())
    }

    /// Finds the method, and encodes its request. If it `catches_up`, the replica first applies all committed entries.
    async fn encode(
        &self,
        json: Bytes,
        catches_up: bool,
        timeout: Option<Duration>,
    ) -> Result<(MethodDescriptor, Bytes), Refusal> {
        let method = match self.target.clone() {
            None => self.descriptors.find_locally(self.machines, self.machine, self.method, catches_up).await?,
            Some(peer) => {
                let described = forward::describe(self.machines, peer, self.who, self.machine, catches_up, timeout);
                self.descriptors.find_in(described.await?, self.method).await?
            }
        };
        let request_type = method.input();
        let request = offload::run(json.len(), move || json::to_binary(request_type, to_text(json)?)).await?;
        Ok((method, request))
    }
}

/// Replaces the payload of a reply by JSON. A failure stays as it is.
pub async fn convert_reply(answer: FinalAnswer, reply_type: MessageDescriptor, account: &Arc<Account>) -> FinalAnswer {
    let Ok(reply) = answer.result else { return answer };
    let payload = reply.payload;
    let converted = offload::run_for_reply(account, payload.len(), move || {
        to_value(reply_type, payload).map_err(|refusal| refusal.with_applied(AppliedStatus::Yes))
    });
    let result = match converted.await {
        Ok(json) => Ok(CallReply { payload: Bytes::new(), json: Some(json), index: reply.index, origin: reply.origin }),
        Err(refusal) => Err(Status::from(refusal)),
    };
    FinalAnswer { result, has_waited: answer.has_waited }
}

/// Converts a reply to an encoded `google.protobuf.Value`.
fn to_value(reply_type: MessageDescriptor, reply: Bytes) -> Result<Bytes, Refusal> {
    let missing =
        || Refusal::defect("this host lacks the type of `json`: this is a bug in Telegraft; please report it");
    let value_type = descriptors::POOL.get_message_by_name("google.protobuf.Value").ok_or_else(missing)?;
    json::to_binary(value_type, json::to_json(reply_type, reply)?).map_err(|refusal| {
        Refusal::new(Cause::BadModule, "the call succeeded, but its reply does not fit into `json`; use `payload`")
            .caused_by(refusal)
    })
}

/// Converts an encoded `google.protobuf.Value` to the text of its JSON. A value of no kind stands for `{}`.
fn to_text(encoded: Bytes) -> Result<Bytes, Refusal> {
    if encoded.is_empty() {
        return Ok(encoded);
    }
    let refuse = |e| Refusal::bad_call("`json` is not a google.protobuf.Value").caused_by(e);
    let value = prost_types::Value::decode(encoded).map_err(refuse)?;
    Ok(to_tree(value)?.to_string().into())
}

/// The JSON of a value. The decoder has limited its depth.
fn to_tree(value: prost_types::Value) -> Result<Value, Refusal> {
    Ok(match value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(truth)) => Value::Bool(truth),
        Some(Kind::NumberValue(number)) => Value::Number(exact_number(number)?),
        Some(Kind::StringValue(text)) => Value::String(text),
        Some(Kind::ListValue(list)) => Value::Array(list.values.into_iter().map(to_tree).collect::<Result<_, _>>()?),
        Some(Kind::StructValue(object)) => {
            let members = object.fields.into_iter().map(|(name, value)| Ok((name, to_tree(value)?)));
            Value::Object(members.collect::<Result<_, Refusal>>()?)
        }
    })
}

/// Refuses a number that the client's library may have rounded, because the module would get another integer than the
/// one that the user has written.
fn exact_number(number: f64) -> Result<Number, Refusal> {
    let refuse =
        || Refusal::bad_call(format!("`json` cannot hold a number such as {number} exactly: put it in quotes"));
    if (ROUNDED_MIN..=INTEGER_MAX).contains(&number.abs()) {
        return Err(refuse());
    }
    Number::from_f64(number).ok_or_else(refuse)
}
