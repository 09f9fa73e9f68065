//! Receives modules from clients in chunks. Owns the rule that no module above this host's size limit is kept in
//! memory.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use telegraft_directory::MAIN_NAME;
use telegraft_machine::trial::Candidate;
use telegraft_proto::v1::{TryModule, UploadModule};
use tonic::{Status, Streaming};

use crate::{
    api::front::naming,
    machines::named::Named,
    refusal::{Cause, Refusal},
};

/// One message of a stream that uploads a module. The first one also has the parameters of the call.
pub trait UploadMessage: Default {
    /// Takes the module's bytes out of this message.
    fn take(&mut self) -> Bytes;

    /// The machine that this message names; empty if none.
    fn machine(&self) -> &str;
}

impl UploadMessage for UploadModule {
    fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.data)
    }

    fn machine(&self) -> &str {
        &self.machine
    }
}

impl UploadMessage for TryModule {
    fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.data)
    }

    fn machine(&self) -> &str {
        &self.machine
    }
}

/// The first message, which names the machine. A stream without messages stands for an empty module.
///
/// # Errors
///
/// Returns the status with which the stream failed.
pub async fn first<P: UploadMessage>(stream: &mut Streaming<P>) -> Result<P, Status> {
    Ok(stream.message().await?.unwrap_or_default())
}

/// Receives a module to upload.
///
/// # Errors
///
/// Returns the refusal to send to the client, or the status with which its stream failed.
pub async fn module(calls: &Named, mut first: UploadModule, stream: Streaming<UploadModule>) -> Result<Bytes, Status> {
    receive(calls, &mut first, stream).await
}

/// Receives a module to rehearse, and the number of writes to replay.
///
/// # Errors
///
/// Returns the refusal to send to the client, or the status with which its stream failed.
pub async fn candidate(
    calls: &Named,
    mut head: TryModule,
    stream: Streaming<TryModule>,
) -> Result<(Candidate, u64), Status> {
    let bytes = receive(calls, &mut head, stream).await?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let candidate = Candidate {
        bytes,
        reuse: head.reuse,
        limits: Some(calls.host.initial_limits().into()),
        time_us: u64::try_from(now.as_micros()).unwrap_or(u64::MAX),
        entropy: (rand::random(), rand::random()),
    };
    Ok((candidate, head.last))
}

/// Concatenates the bytes of all messages.
async fn receive<P: UploadMessage>(calls: &Named, first: &mut P, mut stream: Streaming<P>) -> Result<Bytes, Status> {
    let limit = calls.host.settings.machine.module_bytes_max;
    let mut bytes = BytesMut::from(first.take());
    let machine = if first.machine().is_empty() { MAIN_NAME } else { first.machine() }.to_owned();
    loop {
        if bytes.len() as u64 > limit {
            let message = format!("the module is larger than {limit} bytes (machine.module_bytes_max)");
            return Err(Refusal::new(Cause::ModuleTooLarge, message).into());
        }
        let Some(mut part) = stream.message().await? else { return Ok(bytes.freeze()) };
        naming::agreed(&machine, part.machine())?;
        bytes.extend_from_slice(&part.take());
    }
}
