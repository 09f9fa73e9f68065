//! The failure of a command: a message for people, a JSON object for programs, and an exit code for the kind of
//! failure.

use std::{error::Error, fmt, iter::successors, process::ExitCode};

use serde_json::{Value, json};
use telegraft_config::settings::Mistakes;
use telegraft_ports::chain;
use tonic::{Code, Status, TimeoutExpired};

pub use crate::error_details::{code_name, was_rejected};
use crate::{
    advice::for_machine,
    error_details::{Cause, ErrorDetails, Reason, Refusal, WriteEffect},
    older_hosts, profile,
    safe_text::{marked_lines, one_line},
    streams::stderr_line,
};

/// The kinds of failure. Each has an exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The cluster refused a request, or a check failed.
    Refused,
    /// The command line, the input or the configuration is wrong.
    Usage,
    /// No host could be reached.
    Unreachable,
}

impl FailureKind {
    /// The exit code of the process.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Refused => 1,
            Self::Usage => 2,
            Self::Unreachable => 3,
        }
    }
}

/// A failed command.
#[derive(Debug)]
pub struct Failure {
    /// The kind of failure, which determines the exit code.
    pub kind: FailureKind,
    /// Describes what happened and what to do, for people. Empty if the command's output has already said it. No
    /// command branches on this text.
    pub message: String,
    /// The same information as typed values, on which commands branch, and which `--json` prints.
    pub details: Box<ErrorDetails>,
}

/// The advice that a command has for particular failures of its call.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallAdvice<'a> {
    /// What to do if the outcome is unknown. `None` means that the call cannot write, so that it has no such outcome.
    pub if_outcome_unknown: Option<&'a str>,
    /// Replaces the usual advice if the call has reached a limit of the machine. The usual one is meant for a module's
    /// call.
    pub if_limit_reached: Option<&'a str>,
}

impl Failure {
    /// Creates a failure with a message.
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        let message = message.into();
        let details = Box::new(ErrorDetails::new(message.clone()));
        Self { kind, message, details }
    }

    /// Creates a failure because of wrong input.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Usage, message)
    }

    /// Creates a failure because a request was refused or a check failed.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(FailureKind::Refused, message)
    }

    /// Creates a failure that the command's output has already reported. It only sets the exit code.
    pub fn silent(kind: FailureKind) -> Self {
        let mut failure = Self::new(kind, "");
        failure.details.is_reported = true;
        failure
    }

    /// Creates a failure from a failed call: its status, the reason, and advice. `doing` says what was attempted, and
    /// must not state an outcome. Commands use an `Operation`, which has better advice.
    pub fn from_status(doing: &str, status: &Status) -> Self {
        Self::from_write_status(doing, status, "check whether it has happened before you repeat it")
    }

    /// Like [`Self::from_status`], with the advice for an unknown outcome.
    pub fn from_write_status(doing: &str, status: &Status, if_unknown: &str) -> Self {
        Self::from_call(doing, status, CallAdvice { if_outcome_unknown: Some(if_unknown), if_limit_reached: None })
    }

    /// Like [`Self::from_status`], for a call that cannot write. It does not say whether something was written.
    pub fn from_read_status(doing: &str, status: &Status) -> Self {
        Self::from_call(doing, status, CallAdvice::default())
    }

    /// Adds a note that says what earlier calls of the same command have done, and what to do about that.
    pub fn with_note(mut self, done: &str) -> Self {
        // "Nothing was written" is true of the last call only, and would contradict the note. The line is removed from
        // the text, because commands may have added to the message since. Only `from_call` writes it, never a host.
        self.message = format!("{}\n  note: {done}", self.message.replace(NOTHING_WRITTEN, ""));
        self.details.note = Some(done.to_owned());
        self
    }

    /// Whether a call has failed with this gRPC code.
    pub fn has_code(&self, code: Code) -> bool {
        self.details.code == Some(code)
    }

    /// Whether a host has refused a call for this reason.
    pub fn has_reason(&self, reason: Reason) -> bool {
        self.details.reason == Some(reason)
    }

    /// If a table is missing and `--machine` was not given, adds the note that the command has asked `main`.
    pub fn with_default_machine_note(mut self, machine: &str) -> Self {
        if machine.is_empty() && self.details.is_table_missing {
            self.message.push_str("\n  note: without --machine NAME, the machine is main");
        }
        self
    }

    /// Names the machine in the commands that the message advises.
    pub fn for_machine(self, machine: &str) -> Self {
        Self { message: for_machine(&self.message, machine), ..self }
    }

    /// Names the machine in the advice. If the machine has rejected an entry, adds the entry's index and the command
    /// that explains it.
    pub fn with_entry(mut self, machine: &str) -> Self {
        self = self.for_machine(machine);
        if let Some(index) = self.details.index {
            let command = explain_command(index, machine);
            self.message.push_str(&format!("\n  index: {index}; `{command}` shows what the module did"));
        }
        self
    }

    /// Says that the failed call was a step of a change that the cluster may have begun.
    pub fn with_partial_change_note(self) -> Self {
        let mut failure = self.with_note(
            "the change may have begun, and is not undone: `telegraft cluster hosts` shows its state. To complete it, run the \
             command again, if necessary with another --host",
        );
        failure.details.applied = Some(WriteEffect::Unknown);
        failure
    }

    /// Creates a failure from a failed call, with the command's own advice for some cases.
    pub fn from_call(doing: &str, status: &Status, own_advice: CallAdvice<'_>) -> Self {
        let (code, text) = code_and_text(status);
        let refusal = Refusal::from_status(status);
        // UNAVAILABLE without error details does not come from a host: the connection failed.
        let kind = if code == Code::Unavailable && refusal.is_none() {
            FailureKind::Unreachable
        } else {
            FailureKind::Refused
        };
        let mut refusal = refusal.unwrap_or_else(|| Refusal::new(Reason::Unstated));
        let may_write = own_advice.if_outcome_unknown.is_some();
        let is_outcome_unknown = may_write && may_have_been_done(status);
        if is_outcome_unknown {
            // A failure of the transport does not state this by itself.
            refusal.applied = WriteEffect::Unknown;
        }

        let description = format!("{}: {}", code_name(code), marked_lines(text));
        let mut message = if is_outcome_unknown {
            format!("the outcome of {doing} is not known yet: {description}")
        } else {
            format!("{doing}: {description}")
        };
        if refusal.reason != Reason::Unstated {
            message.push_str(&format!("\n  reason: {}", refusal.reason.name()));
        }
        if !refusal.leader.is_empty() {
            message.push_str(&format!("\n  leader: {}", refusal.leader));
        }
        if is_outcome_unknown {
            message.push_str("\n  applied: unknown, it may have happened, or may still happen");
        } else if may_write && refusal.applied == WriteEffect::NotApplied {
            message.push_str(NOTHING_WRITTEN);
        } else if may_write && refusal.is_of_module() && refusal.applied == WriteEffect::Applied {
            message.push_str("\n  applied: yes, only the read with which the write answers has failed");
        }
        if let Some(advice) = choose_advice(status, code, &refusal, own_advice) {
            message.push_str(&format!("\n  what to do: {advice}"));
        }
        if is_connection_broken(status) {
            message.push_str(&format!("\n  {PORT_MAY_BE_FULL}"));
        }

        let mut details = Box::new(ErrorDetails::new(text));
        details.is_table_missing = older_hosts::is_table_missing(&refusal, text);
        details.set_refusal(code, refusal);
        Self { kind, message, details }
    }

    /// Prints the failure, and returns the exit code.
    pub fn report(&self, as_json: bool) -> ExitCode {
        self.print(as_json);
        ExitCode::from(self.kind.exit_code())
    }

    /// Prints the failure on stderr, with `as_json` as JSON.
    pub fn print(&self, as_json: bool) {
        if as_json && !self.details.is_reported {
            stderr_line(json!({ "error": self.details.to_json() }));
        } else if !self.message.is_empty() {
            stderr_line(format_args!("error: {}", self.message));
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<Mistakes> for Failure {
    fn from(mistakes: Mistakes) -> Self {
        let list: Vec<Value> =
            mistakes.0.iter().map(|mistake| json!({ "key": mistake.key, "message": mistake.message })).collect();
        let mut details = Box::new(ErrorDetails::new("bad configuration"));
        details.add("mistakes", list);
        Self { kind: FailureKind::Usage, message: mistakes.to_string(), details }
    }
}

/// Converts a local error, such as an I/O error. The message includes all causes; the exit code is that of a failed
/// check.
impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::refused(chain(&*error))
    }
}

/// The command that explains an entry of a machine. An empty name means `main`.
pub fn explain_command(index: u64, machine: &str) -> String {
    match machine {
        "" | "main" => format!("telegraft machine explain {index}"),
        _ => format!("telegraft machine explain {index} --machine {machine}"),
    }
}

/// The advice for a mistake of a module.
const SEE_LOGS: &str = "`telegraft logs` shows the module's stack";

/// The line of a write that was certainly not applied.
const NOTHING_WRITTEN: &str = "\n  applied: no, nothing was written";

/// The advice for a read that took too long.
const MORE_TIME: &str = "allow more time with --timeout; hosts wait at most as long as their requests.timeout_max";

/// Why a host may close a connection that it has just accepted, and what to do.
pub const PORT_MAY_BE_FULL: &str = "if the host closes connections at once, its client port may be full: have clients \
                                    close idle ones, or raise requests.connections_max and the limit of open files there";

/// What to do about an address that is not a client port.
pub const USE_CLIENT_PORT: &str = "--host takes a host's client address, by default port 7400";

/// Describes the port that has answered, if that is a host's peer port or HTTP port instead of its client port.
pub fn wrong_port(status: &Status) -> Option<&'static str> {
    match Refusal::from_status(status) {
        // Only the peer port gives this reason: a host does not pass it on to its clients.
        Some(refusal) if refusal.reason == Reason::WrongCluster => {
            Some("the address answered as a host's peer port, which is for other hosts")
        }
        None if text_says_http2_is_refused(status) => {
            Some("the address answered as a host's HTTP port, which has metrics and health checks")
        }
        _ => None,
    }
}

/// Whether the server has refused HTTP/2, as a host's HTTP port does. This reads the message, because tonic reports the
/// HTTP status only as text.
fn text_says_http2_is_refused(status: &Status) -> bool {
    status.code() == Code::Internal && status.message().ends_with("505 HTTP Version Not Supported")
}

/// The code and the message to show. The transport reports an exceeded deadline as `CANCELLED`.
fn code_and_text(status: &Status) -> (Code, &str) {
    match status.code() {
        Code::Cancelled if is_past_deadline(status) => (Code::DeadlineExceeded, "no reply before the deadline"),
        _ if is_connection_broken(status) => (Code::Unavailable, "the connection broke before the reply"),
        code => (code, wrong_port(status).unwrap_or(status.message())),
    }
}

/// Whether the connection ended before the reply. The transport reports this as `UNKNOWN`, or as `CANCELLED` if the
/// request had not been sent yet. A status that a host sent has no source.
fn is_connection_broken(status: &Status) -> bool {
    status.source().is_some() && matches!(status.code(), Code::Unknown | Code::Cancelled) && !is_past_deadline(status)
}

/// Whether a canceled call had exceeded its deadline. If the client's transport canceled it, the type of the status'
/// source says so. If the host's transport did, the status has no details, unlike a host's refusals. Nothing else
/// cancels a call whose reply is awaited.
fn is_past_deadline(status: &Status) -> bool {
    match status.source() {
        Some(source) => successors(Some(source), |&error| error.source()).any(|error| error.is::<TimeoutExpired>()),
        None => status.details().is_empty(),
    }
}

/// Describes in one line why a call without effects failed.
pub fn in_one_line(status: &Status) -> String {
    if is_connection_broken(status) {
        return format!("the connection broke before the reply; {PORT_MAY_BE_FULL}");
    }
    if let Some(port) = wrong_port(status) {
        return format!("{port}; {USE_CLIENT_PORT}");
    }
    let (code, text) = code_and_text(status);
    format!("{}: {}", code_name(code), one_line(text))
}

/// The name of a status' code. A deadline that the client's transport enforced counts as `DEADLINE_EXCEEDED`.
pub fn status_name(status: &Status) -> &'static str {
    code_name(code_and_text(status).0)
}

/// Whether the operation may have been carried out although the call failed. A host's refusal states that. A status
/// without one counts as uncertain if its code may come from a transport or a proxy, which may have delivered the
/// request.
pub fn may_have_been_done(status: &Status) -> bool {
    match Refusal::from_status(status) {
        Some(refusal) => refusal.applied == WriteEffect::Unknown,
        None if wrong_port(status).is_some() => false,
        None => matches!(
            status.code(),
            Code::DeadlineExceeded | Code::Unavailable | Code::Cancelled | Code::Unknown | Code::Internal
        ),
    }
}

/// Chooses the line "what to do" of a failed call. `None` if the message already makes it clear.
fn choose_advice(status: &Status, code: Code, refusal: &Refusal, own_advice: CallAdvice<'_>) -> Option<String> {
    let is_read = own_advice.if_outcome_unknown.is_none();
    let was_not_applied = refusal.applied == WriteEffect::NotApplied;
    let advice = if wrong_port(status).is_some() {
        Some(USE_CLIENT_PORT)
    } else if !is_read && refusal.applied == WriteEffect::Unknown {
        own_advice.if_outcome_unknown
    } else if refusal.is_of_module() {
        None
    } else if is_read && code == Code::DeadlineExceeded && !was_not_applied {
        Some(MORE_TIME)
    } else {
        advice_for_refusal(code, refusal, is_read || was_not_applied)
    };
    let advice = match advice {
        Some(advice) => advice.to_owned(),
        None if refusal.reason == Reason::Rejected => advice_for_module(code, &refusal.limit, &refusal.cause)?,
        None => return None,
    };
    match own_advice.if_limit_reached {
        Some(own_advice) if !refusal.limit.is_empty() => Some(own_advice.to_owned()),
        _ => Some(advice),
    }
}

/// What the user can do about a host's refusal; `None` if the message already makes it clear. `is_safe_to_repeat` says
/// that the call has certainly changed nothing.
fn advice_for_refusal(code: Code, refusal: &Refusal, is_safe_to_repeat: bool) -> Option<&'static str> {
    let cause = &refusal.cause;
    match refusal.reason {
        // With these causes the machine may well have an active module. Only another one is missing.
        Reason::NoModule if !matches!(cause, Cause::RollbackNothingBefore | Cause::RemoveUnknown) => Some(
            "name another machine with --machine (the default is `main`), or upload and activate a module: `telegraft module \
             activate FILE`",
        ),
        Reason::NoLeader if is_safe_to_repeat => Some(
            "try again; `telegraft status` shows whether a majority of the hosts is up. Without one, `telegraft backup --survivor` \
             saves what a host has",
        ),
        Reason::LeaderChanged | Reason::NotTransferred if is_safe_to_repeat => {
            Some("try again; `telegraft status` shows whether a majority of the hosts is up")
        }
        _ if *cause == Cause::StatementInvalid => Some("`telegraft sql --schema` lists the tables and their columns"),
        _ if *cause == Cause::StatementDenied => Some(
            "use a statement that reads the machine's own tables (docs/modules/sql.md; `telegraft sql --schema` lists them). To change \
             data, call a method of the module: `telegraft call METHOD`. To repair it, use --write",
        ),
        // The message says what to do.
        Reason::DiskFull | Reason::ClockOff if is_safe_to_repeat => None,
        Reason::Unauthenticated if profile::current().is_some() => {
            Some("put a valid token into `token` of the profile, or name its file with --token-file")
        }
        Reason::Unauthenticated => {
            Some("put a valid token into the variable TELEGRAFT_TOKEN, or name its file with --token-file")
        }
        Reason::Denied => Some("`telegraft whoami` shows your roles; an admin can give you others"),
        Reason::OtherOrigin => Some(
            "check that you mean the machine that has this name now; a `watch` without --after begins with its new events",
        ),
        Reason::PositionTooOld | Reason::PositionAhead => Some(
            "`telegraft machine events` shows which events are kept; a `watch` without --after begins with the new ones",
        ),
        Reason::Overloaded => Some("try again in a moment, or with fewer clients at once"),
        Reason::Halted => Some("name another host with --host ADDR; `telegraft status` shows which hosts are ok"),
        _ if code == Code::Unavailable => Some("`telegraft status` shows the hosts; name others with --host ADDR"),
        _ => None,
    }
}

/// How to find out why a module's call failed; `None` if the module has refused it on purpose. `limit` names the limit
/// that the call has reached, and is empty if it has reached none.
fn advice_for_module(code: Code, limit: &str, cause: &Cause) -> Option<String> {
    const LIMITS: &str = "`telegraft machine limits` shows and sets the machine's limits";
    match limit {
        "fuel" => Some(format!(
            "the call computes too much, such as in a hash, a large input or an endless loop: {SEE_LOGS}. If it needs more fuel, {LIMITS}"
        )),
        "sql_steps" => Some(format!(
            "a statement probably lacks an index, or runs in a loop: {SEE_LOGS}, and `telegraft sql` with EXPLAIN QUERY PLAN a statement's plan. If the call needs more steps, {LIMITS}"
        )),
        "module_bytes" => Some(LIMITS.to_owned()),
        "" => is_bug_of_module(code, cause).then(|| SEE_LOGS.to_owned()),
        _ => Some(format!("{SEE_LOGS}. If the call needs more, {LIMITS}")),
    }
}

/// Whether a rejection points to a mistake in the module's code, rather than to a request that the module refuses on
/// purpose.
fn is_bug_of_module(code: Code, cause: &Cause) -> bool {
    match cause {
        Cause::Trapped | Cause::HandedOver | Cause::BadOutput | Cause::BadOutgoingCall | Cause::BadFileUse => true,
        Cause::Module => code == Code::Internal,
        Cause::MigrationFailed => matches!(code, Code::Internal | Code::Aborted),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::StatusExt as _;

    use super::*;

    fn refusal(code: Code, reason: &str, applied: &str) -> Status {
        refusal_with(code, reason, applied, &[])
    }

    fn refusal_with(code: Code, reason: &str, applied: &str, further: &[(&str, &str)]) -> Status {
        let known = [("applied", applied), ("leader", "b:7410")];
        let metadata: HashMap<_, _> =
            known.iter().chain(further).map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let details = tonic_types::ErrorDetails::with_error_info(reason, "telegraft", metadata);
        Status::with_error_details(code, "it failed", details)
    }

    #[test]
    fn each_kind_has_its_exit_code() {
        assert_eq!(
            [FailureKind::Refused, FailureKind::Usage, FailureKind::Unreachable].map(FailureKind::exit_code),
            [1, 2, 3]
        );
    }

    #[test]
    fn a_refusal_states_the_reason_the_leader_and_whether_it_was_applied() {
        let failure = Failure::from_status("sending", &refusal(Code::Unavailable, "LEADER_CHANGED", "unknown"));
        assert_eq!(failure.kind, FailureKind::Refused);
        for part in [
            "the outcome of sending is not known yet: UNAVAILABLE: it failed",
            "reason: LEADER_CHANGED",
            "leader: b:7410",
            "applied: unknown",
        ] {
            assert!(failure.message.contains(part), "{part} is not in {}", failure.message);
        }
        assert_eq!(failure.details.to_json()["reason"], "LEADER_CHANGED");
        assert_eq!(failure.details.to_json()["code"], "UNAVAILABLE");
    }

    #[test]
    fn an_unknown_outcome_is_told_first_and_has_only_the_advice_of_its_change() {
        let reset = || Box::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset));
        for status in [
            refusal(Code::DeadlineExceeded, "DEADLINE", "unknown"),
            refusal(Code::Unavailable, "HALTED", "unknown"),
            Status::from_error(Box::new(TimeoutExpired(()))),
            Status::from_error(reset()),
            Status::internal("a proxy has reset the stream"),
        ] {
            let Failure { message, details, .. } = Failure::from_write_status("dropping", &status, "look");
            assert!(message.starts_with("the outcome of dropping is not known yet: "), "{message}");
            assert!(message.contains("what to do: look") && !message.contains("--"), "{message}");
            assert_eq!(details.to_json()["applied"], "unknown");
            assert!(!Failure::from_read_status("listing", &status).message.contains("outcome"));
        }
        for status in [refusal(Code::DeadlineExceeded, "DEADLINE", "no"), Status::invalid_argument("too large")] {
            let message = Failure::from_write_status("dropping", &status, "look").message;
            assert!(message.starts_with("dropping: ") && !message.contains("look"), "{message}");
        }
    }

    #[test]
    fn a_missing_module_comes_with_the_command_to_type() {
        let failure = Failure::from_status("asking", &refusal(Code::FailedPrecondition, "NO_MODULE", "no"));
        assert!(failure.message.contains("telegraft module activate FILE"), "{}", failure.message);
        assert!(failure.message.contains("the default is `main`"), "{}", failure.message);
        let nothing_before = [("cause", "ROLLBACK_NOTHING_BEFORE")];
        let rollback = refusal_with(Code::FailedPrecondition, "NO_MODULE", "no", &nothing_before);
        let failure = Failure::from_status("rolling back", &rollback);
        assert!(!failure.message.contains("what to do"), "{}", failure.message);
    }

    #[test]
    fn a_call_without_sql_steps_is_told_of_indexes_before_limits() {
        let advice = advice_for_module(Code::ResourceExhausted, "sql_steps", &Cause::Module).unwrap();
        assert!(advice.split("machine limits").next().unwrap().contains("lacks an index"), "{advice}");
    }

    #[test]
    fn machine_limits_is_suggested_only_for_limits_that_can_be_set() {
        let suggests = |code, further: &[(&str, &str)]| {
            let status = refusal_with(code, "REJECTED", "no", further);
            Failure::from_status("sending", &status).message.contains("telegraft machine limits")
        };
        let exhausted = Code::ResourceExhausted;
        assert!(suggests(exhausted, &[("cause", "LIMIT_REACHED"), ("limit", "sql_steps")]));
        assert!(suggests(exhausted, &[("cause", "MIGRATION_FAILED"), ("limit", "rows")]));
        assert!(suggests(Code::Aborted, &[("cause", "LIMIT_REACHED"), ("limit", "fuel")]));
        assert!(!suggests(Code::Aborted, &[("cause", "TRAPPED")]));
        assert!(!suggests(exhausted, &[("cause", "HANDED_OVER")]));
        assert!(!suggests(exhausted, &[("cause", "MODULE")]), "a module's own message");
        assert!(!suggests(exhausted, &[]), "an older host's");
    }

    #[test]
    fn a_command_can_replace_the_advice_for_a_limit() {
        let advice = CallAdvice { if_outcome_unknown: None, if_limit_reached: Some("change fewer rows") };
        let message = |further: &[(&str, &str)]| {
            Failure::from_call("trying", &refusal_with(Code::Aborted, "REJECTED", "no", further), advice).message
        };
        assert!(message(&[("limit", "rows")]).ends_with("\n  what to do: change fewer rows"));
        assert!(message(&[("cause", "TRAPPED")]).ends_with(SEE_LOGS));
    }

    #[test]
    fn a_mistake_of_a_module_points_to_its_log_and_its_entry() {
        let message = |code, further: &[(&str, &str)]| {
            Failure::from_status("sending", &refusal_with(code, "REJECTED", "no", further)).with_entry("shop").message
        };
        let endless = message(Code::Aborted, &[("cause", "LIMIT_REACHED"), ("limit", "fuel"), ("index", "17")]);
        for part in ["endless loop", "`telegraft logs --machine shop`", "`telegraft machine explain 17 --machine shop`"]
        {
            assert!(endless.contains(part), "{endless}");
        }
        for (code, cause) in [(Code::Aborted, "TRAPPED"), (Code::Internal, "MODULE")] {
            let read = message(code, &[("cause", cause)]);
            assert!(read.contains("`telegraft logs --machine shop`") && !read.contains("explain"), "{read}");
        }
        assert!(!message(Code::NotFound, &[("cause", "MODULE"), ("index", "17")]).contains("what to do"));
    }

    #[test]
    fn a_code_that_a_module_has_chosen_gets_no_advice_about_hosts() {
        for reason in ["REJECTED", "CHECK_FAILED"] {
            for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown, Code::DataLoss] {
                let status = refusal_with(code, reason, "no", &[("cause", "MODULE")]);
                for failure in [Failure::from_status("sending", &status), Failure::from_read_status("asking", &status)]
                {
                    assert_eq!((failure.kind, failure.details.code), (FailureKind::Refused, Some(code)));
                    assert!(!failure.message.contains("what to do"), "{failure}");
                }
            }
        }
    }

    #[test]
    fn unavailable_without_details_is_unreachable() {
        assert_eq!(
            Failure::from_status("asking", &Status::unavailable("connection reset")).kind,
            FailureKind::Unreachable
        );
        assert_eq!(Failure::from_status("asking", &Status::not_found("no user")).kind, FailureKind::Refused);
    }

    #[test]
    fn a_deadline_exceeded_by_the_client_is_reported_as_such() {
        let by_client = Status::from_error(Box::new(TimeoutExpired(())));
        let by_transport_of_host = Status::cancelled("in whatever words");
        for status in [by_client, by_transport_of_host] {
            let failure = Failure::from_status("asking", &status);
            assert_eq!((failure.kind, failure.details.code), (FailureKind::Refused, Some(Code::DeadlineExceeded)));
            assert!(Failure::from_read_status("asking", &status).message.contains("--timeout"));
        }
        let by_host = refusal(Code::Cancelled, "TRIAL_FAILED", "no");
        assert!(Failure::from_status("asking", &by_host).has_code(Code::Cancelled));
    }

    #[test]
    fn a_broken_connection_is_reported_as_unavailable() {
        let broken = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset)));
        let failure = Failure::from_status("asking", &broken);
        assert_eq!(
            (failure.kind, failure.details.code),
            (FailureKind::Unreachable, Some(Code::Unavailable)),
            "{broken:?}"
        );
        let sent = Failure::from_status("asking", &Status::unknown("sent by a host"));
        assert_eq!((sent.kind, sent.details.code), (FailureKind::Refused, Some(Code::Unknown)));
    }

    #[test]
    fn configuration_mistakes_are_usage_errors_with_their_keys() {
        let mistakes =
            Mistakes(vec![telegraft_config::settings::Mistake { key: "raft.tick".into(), message: "is odd".into() }]);
        let failure = Failure::from(mistakes);
        assert_eq!(failure.kind, FailureKind::Usage);
        assert_eq!(failure.details.to_json()["mistakes"][0]["key"], "raft.tick");
    }
}
