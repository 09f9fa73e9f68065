//! Decodes the refusals that other hosts send, which have the codes, messages and details that clients get too. The
//! other modules only see [`Refusal`]s.

use std::collections::BTreeMap;

use prost::Message as _;
use telegraft_proto::internal::ForwardFailure;
use telegraft_server_base::refusal::{APPLIED_KEY, AppliedStatus, Cause, DOMAIN, LEADER_KEY, Refusal};
use tonic::{Code, Status};
use tonic_types::{RpcStatusExt as _, pb};

/// Decodes the leader's refusal of a forwarded write.
pub fn from_forward_failure(failure: ForwardFailure) -> Refusal {
    decode(Code::from_i32(failure.code), failure.message, &failure.details)
}

/// Decodes the status that ended a call or a stream between hosts. The status is not the refusal's source, because
/// both say the same.
pub fn from_status(status: &Status) -> Refusal {
    decode(status.code(), status.message().to_owned(), status.details())
}

/// Decodes a status if the other host itself sent it. Returns `None` if the connection failed instead.
pub fn from_status_if_sent_by_host(status: &Status) -> Option<Refusal> {
    let refusal = from_status(status);
    refusal.cause.reason().is_some().then_some(refusal)
}

/// Translates another host's refusal of this host, as when one of the two was just removed or replaced, into a refusal
/// for the client. The original code, `PERMISSION_DENIED`, would blame the client, which only needs to ask another
/// host. Returns `None` for all other statuses.
pub fn from_status_if_shut_out(status: &Status) -> Option<Refusal> {
    if status.code() != Code::PermissionDenied {
        return None;
    }
    let refusal = from_status(status);
    if !matches!(refusal.cause, Cause::NoMember | Cause::WrongCluster) {
        return None;
    }
    let message = format!("the host that has this machine refuses this one; ask another host. {}", refusal.message);
    Some(Refusal::new(Cause::ShutOut, message))
}

/// Decodes the status of a call that this host has made for a client.
pub fn for_client(status: &Status) -> Refusal {
    from_status_if_shut_out(status).unwrap_or_else(|| from_status(status))
}

/// Rebuilds a refusal from the parts of a status. Without Telegraft's `ErrorInfo` the status comes from the transport,
/// so it is unknown whether the call was applied.
fn decode(code: Code, message: String, details: &[u8]) -> Refusal {
    let status = pb::Status::decode(details).unwrap_or_default();
    let Some(info) = status.get_details_error_info().filter(|info| info.domain == DOMAIN) else {
        let cause = Cause::Foreign { code, reason: None };
        return Refusal::new(cause, message).with_applied(AppliedStatus::Unknown);
    };
    let mut metadata: BTreeMap<_, _> = info.metadata.into_iter().collect();
    let applied = AppliedStatus::from_name(metadata.remove(APPLIED_KEY).as_deref());
    let leader = metadata.remove(LEADER_KEY).unwrap_or_default();
    let refusal = Refusal { applied, leader, metadata, ..Refusal::new(Cause::from_wire(code, &info.reason), message) };
    if matches!(refusal.cause, Cause::Rejected(_) | Cause::CheckFailed(_)) {
        // The host's `ErrorInfo` is the first detail, and all others are the machine's.
        return refusal.with_details(status.details.into_iter().skip(1).collect());
    }
    refusal.with_retry_after(status.get_details_retry_info().and_then(|retry| retry.retry_delay).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tonic::Code;

    use super::*;

    #[test]
    fn another_hosts_refusal_is_read_as_it_was_meant() {
        let further = BTreeMap::from([("limit".to_owned(), "fuel".to_owned())]);
        let foreign = Cause::Foreign { code: Code::NotFound, reason: Some("OF_A_LATER_VERSION".into()) };
        for cause in [Cause::Halted, Cause::Rejected(Code::Aborted), Cause::NotCaughtUp, foreign] {
            for applied in [AppliedStatus::Yes, AppliedStatus::No, AppliedStatus::Unknown] {
                let refusal = Refusal::new(cause.clone(), "why").with_applied(applied).with_leader("a:1");
                let refusal = Refusal { metadata: further.clone(), ..refusal };
                assert_eq!(from_status_if_sent_by_host(&Status::from(refusal.clone())), Some(refusal));
            }
        }
    }

    #[test]
    fn a_refusal_of_this_host_is_one_that_its_client_retries() {
        for cause in [Cause::NoMember, Cause::WrongCluster] {
            let refusal = for_client(&Status::from(Refusal::new(cause, "who?")));
            assert_eq!((refusal.cause.code(), refusal.applied), (Code::Unavailable, AppliedStatus::No));
        }
        for cause in [Cause::Denied, Cause::Rejected(Code::PermissionDenied)] {
            assert_eq!(for_client(&Status::from(Refusal::new(cause.clone(), "no"))).cause, cause);
        }
    }

    #[test]
    fn what_the_transport_says_is_no_hosts_word() {
        let broken = Status::unavailable("connection reset");
        assert_eq!(from_status_if_sent_by_host(&broken), None);
        let refusal = from_status(&broken);
        assert_eq!((refusal.cause.code(), refusal.applied), (Code::Unavailable, AppliedStatus::Unknown));
        let status = Status::from(refusal);
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "connection reset"));
    }
}
