//! A client without the library, whose write has only a session. It repeats the write after the machine has forgotten
//! that session, and the machine must not apply it again.

use std::time::Duration;

use anyhow::{Result, ensure};
use prost::Message as _;
use telegraft_linearizability::names::NAMES;
use telegraft_proto::{
    kv::PutRequest,
    v1::{CallReply, WriteCall, telegraft_client::TelegraftClient},
};
use tonic::{Request, Status, metadata::MetadataValue, transport::Channel};

use crate::world::{
    clients::{Clients, PUT},
    hosts::ADMIN_TOKEN,
    stage::Stage,
};

const TIMEOUT: Duration = Duration::from_secs(1);

/// The writes that were acknowledged, each with its index.
pub struct LateRetries {
    host: u8,
    writes: Vec<(WriteCall, u64)>,
}

impl LateRetries {
    /// Writes to each machine through this host.
    pub async fn make_first_attempts(clients: &Clients, host: u8) -> Self {
        let mut writes = Vec::new();
        let Some(mut connection) = clients.connect_plainly(host).await else { return Self { host, writes } };
        for machine in NAMES {
            let write = WriteCall {
                machine: machine.to_owned(),
                method: PUT.to_owned(),
                payload: PutRequest { key: "late".to_owned(), ..PutRequest::default() }.encode_to_vec().into(),
                client_id: "late".to_owned(),
                request_id: clients.next_value(),
                ..WriteCall::default()
            };
            if let Ok(reply) = send(&mut connection, write.clone()).await {
                // With the origin, another machine that gets the name refuses the retry.
                writes.push((WriteCall { origin: reply.origin, ..write }, reply.index));
            }
        }
        Self { host, writes }
    }

    /// Sends each write again. A retry may fail, or get the first reply.
    pub async fn check(self, stage: &Stage, clients: &Clients) -> Result<()> {
        let Some(mut connection) = clients.connect_plainly(self.host).await else { return Ok(()) };
        for (write, first_index) in self.writes {
            let machine = write.machine.clone();
            let retry = send(&mut connection, write).await;
            stage.note(format_args!("the late retry of the write at {first_index} of {machine}: {retry:?}"));
            if let Ok(CallReply { index, .. }) = retry {
                ensure!(
                    index == first_index,
                    "a late retry is applied again: at {first_index} and {index} of {machine}"
                );
            }
        }
        Ok(())
    }
}

async fn send(connection: &mut TelegraftClient<Channel>, write: WriteCall) -> Result<CallReply, Status> {
    let token = MetadataValue::try_from(format!("Bearer {ADMIN_TOKEN}"));
    let mut request = Request::new(write);
    request.metadata_mut().insert("authorization", token.map_err(|error| Status::from_error(error.into()))?);
    request.set_timeout(TIMEOUT);
    connection.client_request(request).await.map(tonic::Response::into_inner)
}
