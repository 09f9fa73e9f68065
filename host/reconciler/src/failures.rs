//! What the failure of a call means for a deployment.

use telegraft_proto::v1::{RevisionProgress, revision_progress::State};
use tonic::{Code, Status};
use tonic_types::{ErrorDetail, StatusExt as _};

/// Maximum size of the details that a failed revision keeps, in bytes.
const DETAILS_BYTES_MAX: usize = 2 << 10;

/// The reason that a host has given (docs/clients/errors.md); empty if the transport has failed.
pub(crate) fn reason(status: &Status) -> String {
    status.get_details_error_info().map(|info| info.reason).unwrap_or_default()
}

/// Whether a machine has halted on the host that was asked.
pub(crate) fn is_halted(status: &Status) -> bool {
    reason(status) == "HALTED"
}

/// Whether a failure is transient, so that the same call may succeed later. The reason counts more than the code,
/// because a module may give its rejection any code.
pub(crate) fn is_transient(status: &Status) -> bool {
    let has_transient_code = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled);
    match &*reason(status) {
        "REJECTED" => false,
        "OVERLOADED" | "READ_FAILED" | "STOPPING" | "WRITE_EXPIRED" => true,
        "" => has_transient_code || matches!(status.code(), Code::Unknown | Code::Internal),
        _ => has_transient_code,
    }
}

/// Whether the failure of a call of one machine means that none of its replicas can answer now.
pub(crate) fn is_out_of_reach(status: &Status) -> bool {
    is_transient(status) && reason(status) != "OVERLOADED"
}

/// Whether the cluster has changed since the plan was made, perhaps by an earlier attempt of the same step.
pub(crate) fn is_outdated(status: &Status) -> bool {
    let cause = status.get_details_error_info().and_then(|mut info| info.metadata.remove("cause"));
    match cause.as_deref() {
        Some("ACTIVATED_MEANWHILE" | "LATE_STEP") => true,
        Some("MIGRATION_FAILED") => false,
        _ => matches!(status.code(), Code::AlreadyExists | Code::NotFound),
    }
}

/// The same failure, with the name of its machine.
pub(crate) fn with_machine_name(machine: &str, status: &Status) -> Status {
    Status::with_details(status.code(), format!("{machine}: {}", status.message()), status.details().to_vec().into())
}

/// The final progress of a deployment that has failed with a `status`.
pub(crate) fn failed_progress(progress: RevisionProgress, status: &Status) -> RevisionProgress {
    // The original details repeat the message, which may be long.
    let short = status
        .get_details_error_info()
        .map(|info| Status::with_error_details_vec(status.code(), "", [ErrorDetail::from(info)]));
    let details = short.map(|short| short.details().to_vec()).filter(|details| details.len() <= DETAILS_BYTES_MAX);
    RevisionProgress {
        state: State::Failed.into(),
        why: status.message().to_owned(),
        code: status.code().into(),
        details: details.unwrap_or_default().into(),
        ..progress
    }
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn a_failed_deployment_keeps_the_code_and_details_of_a_bounded_size() {
        let long = "x".repeat(DETAILS_BYTES_MAX);
        for (limit, kept) in [("fuel", "REJECTED"), (long.as_str(), "")] {
            let details =
                ErrorDetails::with_error_info("REJECTED", "telegraft", [("limit".to_owned(), limit.to_owned())]);
            let end = failed_progress(
                RevisionProgress::default(),
                &Status::with_error_details(Code::Aborted, &long, details),
            );
            let status = Status::with_details(end.code.into(), end.why, end.details);
            assert_eq!((status.code(), reason(&status).as_str()), (Code::Aborted, kept));
        }
    }

    #[test]
    fn a_failed_migration_is_final_whichever_code_its_module_has_chosen() {
        let verdict = |code, reason: &str, cause: &str| {
            let details = ErrorDetails::with_error_info(reason, "telegraft", [("cause".to_owned(), cause.to_owned())]);
            let status = with_machine_name("m", &Status::with_error_details(code, "why", details));
            (is_transient(&status), is_outdated(&status))
        };
        for code in [Code::Unavailable, Code::NotFound, Code::Aborted] {
            assert_eq!(verdict(code, "REJECTED", "MIGRATION_FAILED"), (false, false));
        }
        assert_eq!(verdict(Code::Aborted, "REJECTED", "ACTIVATED_MEANWHILE"), (false, true));
        assert_eq!(verdict(Code::ResourceExhausted, "OVERLOADED", ""), (true, false));
        assert_eq!(verdict(Code::Aborted, "WRITE_EXPIRED", ""), (true, false));
    }
}
