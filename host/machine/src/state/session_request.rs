//! Finds the request of a session in a command, with the hash by which a retry is recognized.

use prost::Message;
use telegraft_ports::Cause;
use telegraft_proto::internal::{Activate, Command, Rollback, command::Body};

use super::sessions::{CLIENT_ID_BYTES_MAX, CallHash, SessionRequest, call_hash};

/// The session request that an entry carries, or `None` if it belongs to no session. The error is the reason to refuse
/// the entry.
pub(crate) fn session_request<'c>(command: &'c Command, body: &Body) -> Result<Option<SessionRequest<'c>>, Cause> {
    let client = command.client_id.as_str();
    if client.is_empty() {
        return Ok(None);
    }
    if client.len() > CLIENT_ID_BYTES_MAX {
        return Err(Cause::ClientIdTooLong { bytes: client.len() as u64, max: CLIENT_ID_BYTES_MAX as u64 });
    }
    Ok(Some(SessionRequest::new(client, command.caller.as_ref(), command.request_id, body_hash(body))))
}

/// Hashes a request without its time and entropy, which differ in a retry.
fn body_hash(body: &Body) -> CallHash {
    match body {
        Body::Call(call) => call_hash(&[b"call", call.method.as_bytes(), &call.payload]),
        Body::ModuleChunk(chunk) => call_hash(&[b"chunk", &chunk.encode_to_vec()]),
        // Leaves out what the proposing host stamps: a retry may come through a host of another version.
        Body::Activate(activate) => {
            let unstamped = Activate { engine: String::new(), limits_grow: false, prunes: false, ..activate.clone() };
            call_hash(&[b"activate", &unstamped.encode_to_vec()])
        }
        Body::SetLimits(set) => call_hash(&[b"limits", &set.encode_to_vec()]),
        Body::ChangeSettings(change) => call_hash(&[b"settings", &change.encode_to_vec()]),
        Body::ChangeFiles(change) => call_hash(&[b"files", &change.encode_to_vec()]),
        Body::RunSql(entry) => call_hash(&[b"sql", &entry.encode_to_vec()]),
        Body::InheritSettings(entry) => call_hash(&[b"inherit", &entry.encode_to_vec()]),
        Body::Rollback(rollback) => {
            let unstamped = Rollback {
                engine: String::new(),
                limits_grow: false,
                compares: false,
                holds_calls: false,
                ..rollback.clone()
            };
            call_hash(&[b"rollback", &unstamped.encode_to_vec()])
        }
        Body::Remove(remove) => call_hash(&[b"remove", &remove.encode_to_vec()]),
        Body::SetEngine(set) => call_hash(&[b"engine", &set.encode_to_vec()]),
        Body::RepairIndexes(_) => call_hash(&[b"repair indexes"]),
        Body::FireAlarm(_) => call_hash(&[b"fire"]),
        Body::ChangeAlarms(change) => call_hash(&[b"alarms", &change.encode_to_vec()]),
        Body::SetEvents(set) => call_hash(&[b"events", &set.encode_to_vec()]),
        Body::Delivery(delivery) => call_hash(&[b"delivery", &delivery.encode_to_vec()]),
        Body::EndCalls(end) => call_hash(&[b"end calls", &end.encode_to_vec()]),
        Body::HandleResult(_) => call_hash(&[b"result"]),
        Body::SetRoute(set) => call_hash(&[b"route", &set.encode_to_vec()]),
        Body::AmendCalls(amend) => call_hash(&[b"amend calls", &amend.encode_to_vec()]),
        Body::ResumeService(resume) => call_hash(&[b"resume", &resume.encode_to_vec()]),
        Body::Release(_) => call_hash(&[b"release"]),
        Body::Seal(seal) => call_hash(&[b"seal", &seal.encode_to_vec()]),
        Body::EndReuse(end) => call_hash(&[b"end reuse", &end.encode_to_vec()]),
        Body::Checkpoint(checkpoint) => call_hash(&[b"checkpoint", &checkpoint.encode_to_vec()]),
        Body::DigestReport(report) => call_hash(&[b"report", &report.encode_to_vec()]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_a_request_leaves_out_only_what_hosts_stamp() {
        let activation = |stamps, returns| {
            body_hash(&Body::Activate(Activate { limits_grow: stamps, prunes: stamps, returns, ..Activate::default() }))
        };
        assert_eq!(activation(true, false), activation(false, false));
        assert_ne!(activation(true, false), activation(true, true));
        let stamped = Rollback { limits_grow: true, compares: true, holds_calls: true, ..Rollback::default() };
        assert_eq!(body_hash(&Body::Rollback(stamped)), body_hash(&Body::Rollback(Rollback::default())));
    }
}
