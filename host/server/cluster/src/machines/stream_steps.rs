//! The steps of a module's streams (proto/telegraft/v1/streams.proto). Each is a write or a read of the module's method
//! `on-stream`, which clients cannot call themselves.

use bytes::Bytes;
use prost::Message as _;
use telegraft_proto::{
    ON_STREAM,
    internal::{Call, Caller, Command, command::Body},
    v1::{Consistency, StreamStep},
};
use telegraft_raft::Index;
use telegraft_server_base::{admission::memory::ConnectionClass, refusal::Refusal};
use telegraft_server_replica::routing::reads::ModuleRead;

use super::{calls::check_form, resolved::ResolvedMachine};

/// One step, and who asks for it.
pub struct StepCall {
    /// The step.
    pub step: StreamStep,
    /// The stream's caller.
    pub caller: Option<Caller>,
    /// The class of the caller's connection.
    pub connection_class: ConnectionClass,
}

/// The session of a stream's writes. With it, this host can repeat a step whose leader has failed.
pub struct StepSession {
    client_id: String,
    last_request_id: u64,
}

impl Default for StepSession {
    fn default() -> Self {
        Self { client_id: format!("stream-{:032x}", rand::random::<u128>()), last_request_id: 0 }
    }
}

impl ResolvedMachine {
    /// Has a step of a stream that writes applied. Returns its index and the module's encoded result.
    pub async fn write_step(&self, call: StepCall, session: &mut StepSession) -> Result<(Index, Bytes), Refusal> {
        let payload = self.encode_step(&call.step)?;
        session.last_request_id += 1;
        let command = Command {
            client_id: session.client_id.clone(),
            request_id: session.last_request_id,
            caller: call.caller,
            body: Some(Body::Call(Call { method: ON_STREAM.to_owned(), payload })),
            ..Command::default()
        };
        self.admit_and_submit(command, &call.step.method, self.writes.deadline(None), call.connection_class).await
    }

    /// Runs a step of a stream that reads, in a state that has at least the entry `min_index`.
    pub async fn read_step(&self, call: StepCall, min_index: Index) -> Result<(Index, Bytes), Refusal> {
        let StepCall { step, caller, connection_class } = call;
        let read = ModuleRead {
            method: ON_STREAM.to_owned(),
            payload: self.encode_step(&step)?,
            caller,
            epoch: self.epoch,
            consistency: self.consistency_of(&step.method, Consistency::Unspecified),
            min_index,
        };
        let deadline = self.writes.deadline(None);
        let admitted = self.group.read_queue.admit(&self.host.ports.bounds, connection_class, deadline)?;
        let answer = self.reads.read(read, deadline).await;
        let answer = self.check_name().and(answer);
        admitted.end(&answer);
        answer
    }

    /// Encodes a step. Its message and its cursor together must fit the limit of a payload.
    fn encode_step(&self, step: &StreamStep) -> Result<Bytes, Refusal> {
        check_form(&self.host, &step.method, step.encoded_len()).map(|()| step.encode_to_vec().into())
    }
}
