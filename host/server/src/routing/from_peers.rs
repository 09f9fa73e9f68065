//! Which commands a leader takes from other hosts.

use prost::Message as _;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_proto::{
    ON_ALARM,
    internal::{Command, DirectoryCommand, ForwardRequest, command::Body},
};
use telegraft_raft::NodeId;

use crate::{
    admission::bounds::Bound,
    host::state::HostState,
    refusal::{Cause, Refusal},
};

/// Maximum size of a command, in bytes, in addition to the payload of a client's write. The largest ones have a chunk of a
/// module.
const COMMAND_BYTES_MAX: u64 = 1 << 20;

/// The command of a request, if a correct host can have forwarded it.
pub fn command_of(host: &HostState, from: NodeId, request: ForwardRequest) -> Result<Command, Refusal> {
    let refuse = |what: &str| {
        let message = format!("host {} refuses a command that host {from} has forwarded: {what}", host.id());
        host.ports.bounds.refuse(Bound::PeerCommand, Cause::BadCall, message)
    };
    let bytes = request.command.len() as u64;
    let command = Command::decode(request.command).map_err(|e| refuse("it cannot be decoded").caused_by(e))?;
    let is_of_directory = request.group == DIRECTORY_GROUP;
    let is_forwarded = match &command.body {
        // The directory would halt at a command that it does not know completely.
        Some(Body::Call(call)) if is_of_directory => DirectoryCommand::decode(call.payload.clone())
            .is_ok_and(|inner| inner.body.is_some() && inner.encoded_len() == call.payload.len()),
        _ if is_of_directory => false,
        Some(Body::Call(call)) if call.method == ON_ALARM => return Err(refuse("only an alarm calls its method")),
        Some(Body::DigestReport(report)) => report.host_id == from,
        Some(
            Body::Call(_)
            | Body::ModuleChunk(_)
            | Body::Activate(_)
            | Body::SetLimits(_)
            | Body::Rollback(_)
            | Body::EndReuse(_)
            | Body::Remove(_)
            | Body::ChangeAlarms(_)
            | Body::Seal(_)
            | Body::SetEvents(_),
        ) => true,
        // Only a leader proposes these.
        Some(Body::Checkpoint(_) | Body::SetEngine(_) | Body::FireAlarm(_)) | None => false,
    };
    if !is_forwarded {
        return Err(refuse("hosts of this version do not forward this kind"));
    }
    let payload = match &command.body {
        Some(Body::Call(call)) if !is_of_directory => call.payload.len() as u64,
        _ => 0,
    };
    let payload_max = host.settings.requests.payload_bytes_max;
    if payload > payload_max {
        let what = format!(
            "its payload has {payload} bytes, and the leader allows {payload_max} (requests.payload_bytes_max)"
        );
        return Err(refuse(&what));
    }
    if bytes - payload > COMMAND_BYTES_MAX {
        return Err(refuse(&format!("it has {bytes} bytes, and no command of its kind is so large")));
    }
    Ok(command)
}
