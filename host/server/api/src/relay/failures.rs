//! The refusals of forwarded calls whose answers did not come.

use std::error::Error;

use telegraft_server_base::refusal::{AppliedStatus, Cause, Refusal};
use tonic::{ConnectError, TimeoutExpired};

/// The connection has failed after the call was sent.
pub fn after_sending() -> Refusal {
    let message = "the host that has this machine became unreachable during the call, so a write may have been applied";
    Refusal::new(Cause::LeaderChanged, message).with_applied(AppliedStatus::Unknown)
}

/// The deadline has passed after the call was sent.
pub fn at_deadline() -> Refusal {
    let message =
        "the deadline passed before the host that has this machine had answered, so a write may have been applied";
    Refusal::new(Cause::Deadline, message).with_applied(AppliedStatus::Unknown)
}

/// The refusal for an error of the transport.
pub fn from_transport_error(error: tonic::transport::Error) -> Refusal {
    let causes = || std::iter::successors(error.source(), |error: &&(dyn Error + 'static)| (*error).source());
    if causes().any(|cause| cause.is::<TimeoutExpired>()) {
        return at_deadline();
    }
    let refusal = if causes().any(|cause| cause.is::<ConnectError>()) {
        Refusal::new(Cause::LeaderChanged, "a host that has this machine cannot be reached")
            .with_applied(AppliedStatus::No)
    } else {
        after_sending()
    };
    refusal.caused_by(error)
}
