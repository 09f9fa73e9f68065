//! The failure of a command: a message for people, a JSON object for programs, and an exit code for the kind of
//! failure.

use std::{error::Error, fmt, iter::successors, process::ExitCode};

use serde_json::{Value, json};
use telegraft_config::settings::Mistakes;
use telegraft_ports::chain;
use tonic::{Code, Status, TimeoutExpired};
use tonic_types::StatusExt;

use crate::{
    advice::for_machine,
    shown::{marked_lines, one_line},
    streams::stderr_line,
};

/// The kinds of failure. Each has an exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The cluster refused a request, or a check failed.
    Refused,
    /// The command line, the input or the configuration is wrong.
    Usage,
    /// No host could be reached.
    Unreachable,
}

impl Kind {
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
    pub kind: Kind,
    /// Describes what happened and what to do, for people. Empty if the command's output has already said it.
    pub message: String,
    /// The same information for programs, as JSON.
    pub details: Value,
}

impl Failure {
    /// Creates a failure with a message.
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        let message = message.into();
        let details = json!({ "message": message });
        Self { kind, message, details }
    }

    /// Creates a failure because of wrong input.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Kind::Usage, message)
    }

    /// Creates a failure because a request was refused or a check failed.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(Kind::Refused, message)
    }

    /// Creates a failure that the command's output has already reported. It only sets the exit code.
    pub fn silent(kind: Kind) -> Self {
        Self { kind, message: String::new(), details: Value::Null }
    }

    /// Creates a failure from a failed call: its status, the reason, and advice. `doing` says what was attempted, and must
    /// not state an outcome. Commands use an `Operation`, which has better advice.
    pub fn of_status(doing: &str, status: &Status) -> Self {
        Self::of_change(doing, status, "check whether it has happened before you repeat it")
    }

    /// Like [`Self::of_status`], with the advice for an unknown outcome.
    pub fn of_change(doing: &str, status: &Status, if_unknown: &str) -> Self {
        Self::of_call(doing, status, Some(if_unknown))
    }

    /// Like [`Self::of_status`], for a call that cannot write. It does not say whether something was written.
    pub fn of_read(doing: &str, status: &Status) -> Self {
        Self::of_call(doing, status, None)
    }

    /// Adds what earlier calls of the same command have done, and what to do about that.
    pub fn after(mut self, done: &str) -> Self {
        self.message = format!("{}\n  note: {done}", self.message.replace(NOTHING_WRITTEN, ""));
        self.details["note"] = done.into();
        self
    }

    /// Whether the machine lacks a table that the request names.
    pub fn lacks_table(&self) -> bool {
        let said = self.details["message"].as_str().unwrap_or_default();
        said.starts_with("no such table: ") || said.starts_with("the machine has no table ")
    }

    /// If a table is missing and the command has named no machine, says which one it has asked.
    pub fn with_default_machine(mut self, machine: &str) -> Self {
        if machine.is_empty() && self.lacks_table() {
            self.message.push_str("\n  note: without --machine NAME, the machine is main");
        }
        self
    }

    /// Names the machine in the commands that the message advises.
    pub fn for_machine(self, machine: &str) -> Self {
        Self { message: for_machine(&self.message, machine), ..self }
    }

    /// Names the machine in the advice. If it has rejected an entry, adds its index, and the command that explains it.
    pub fn with_entry(mut self, machine: &str) -> Self {
        self = self.for_machine(machine);
        if let Some(index) = self.details["index"].as_u64() {
            let command = explain_command(index, machine);
            self.message.push_str(&format!("\n  index: {index}; `{command}` shows what the module did"));
        }
        self
    }

    /// Says that the failed call was a step of a change that the cluster may have begun.
    pub fn of_begun_change(self) -> Self {
        let mut failure = self.after(
            "the change may have begun, and is not undone: `telegraft cluster hosts` shows its state. To complete it, run the \
             command again, if necessary with another --host",
        );
        failure.details["applied"] = "unknown".into();
        failure
    }

    /// `if_unknown` is `None` for a call that cannot write.
    fn of_call(doing: &str, status: &Status, if_unknown: Option<&str>) -> Self {
        let (code, text) = code_and_text(status);
        let may_write = if_unknown.is_some();
        let if_unknown = if_unknown.filter(|_| may_have_been_done(status));
        let code_name = code_name(code);
        let info = status.get_details_error_info();
        let reason = info.as_ref().map(|info| info.reason.clone()).unwrap_or_default();
        let of_metadata =
            |key: &str| info.as_ref().and_then(|info| info.metadata.get(key)).cloned().unwrap_or_default();
        let applied = if if_unknown.is_some() { "unknown".to_owned() } else { of_metadata("applied") };
        let leader = of_metadata("leader");
        let cause = of_metadata("cause");
        let limit = of_metadata("limit");

        let told = marked_lines(text);
        let mut message = match if_unknown {
            Some(_) => format!("the outcome of {doing} is not known yet: {code_name}: {told}"),
            None => format!("{doing}: {code_name}: {told}"),
        };
        if !reason.is_empty() {
            message.push_str(&format!("\n  reason: {reason}"));
        }
        if !leader.is_empty() {
            message.push_str(&format!("\n  leader: {leader}"));
        }
        match applied.as_str() {
            _ if !may_write => {}
            "no" => message.push_str(NOTHING_WRITTEN),
            "unknown" => message.push_str("\n  applied: unknown, it may have happened, or may still happen"),
            _ => {}
        }
        let advice = match code {
            _ if wrong_port(status).is_some() => Some(USE_CLIENT_PORT),
            _ if may_write => if_unknown.or_else(|| advice(code, &reason, &applied, &cause)),
            Code::DeadlineExceeded if applied != "no" => Some(MORE_TIME),
            _ => advice(code, &reason, "no", &cause),
        };
        let of_module = || advice_for_module(code, &limit, &cause);
        if let Some(advice) = advice.map(str::to_owned).or_else(|| (reason == "REJECTED").then(of_module)?) {
            message.push_str(&format!("\n  what to do: {advice}"));
        }
        if is_broken(status) {
            message.push_str(&format!("\n  {PORT_MAY_BE_FULL}"));
        }
        let mut details = json!({
            "message": text, "code": code_name, "reason": reason, "leader": leader, "applied": applied,
            "cause": cause, "limit": limit,
        });
        if let Some(index) = of_metadata("index").parse::<u64>().ok().filter(|_| reason == "REJECTED") {
            details["index"] = index.into();
        }
        // UNAVAILABLE without error details does not come from a host: the connection failed.
        let kind = if code == Code::Unavailable && info.is_none() { Kind::Unreachable } else { Kind::Refused };
        Self { kind, message, details }
    }

    /// Prints the failure on stderr, with `as_json` as JSON, and returns the exit code.
    pub fn report(&self, as_json: bool) -> ExitCode {
        if as_json && !self.details.is_null() {
            stderr_line(json!({ "error": self.details }));
        } else if !self.message.is_empty() {
            stderr_line(format_args!("error: {}", self.message));
        }
        ExitCode::from(self.kind.exit_code())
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
        Self {
            kind: Kind::Usage,
            message: mistakes.to_string(),
            details: json!({ "message": "bad configuration", "mistakes": list }),
        }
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

/// What the address answered as, if that is another port of a host. The HTTP port refuses HTTP/2, which tonic reports only as
/// text. Only the peer port says `WRONG_CLUSTER`: a host does not pass that on to its clients.
pub fn wrong_port(status: &Status) -> Option<&'static str> {
    match status.get_details_error_info() {
        Some(info) => (info.reason == "WRONG_CLUSTER")
            .then_some("the address answered as a host's peer port, which is for other hosts"),
        None => (status.code() == Code::Internal && status.message().ends_with("505 HTTP Version Not Supported"))
            .then_some("the address answered as a host's HTTP port, which has metrics and health checks"),
    }
}

/// The code and the message to show. The transport reports an exceeded deadline as `CANCELLED`.
fn code_and_text(status: &Status) -> (Code, &str) {
    match status.code() {
        Code::Cancelled if is_past_deadline(status) => (Code::DeadlineExceeded, "no reply before the deadline"),
        _ if is_broken(status) => (Code::Unavailable, "the connection broke before the reply"),
        code => (code, wrong_port(status).unwrap_or(status.message())),
    }
}

/// Whether the connection ended before the reply. The transport reports this as `UNKNOWN`, or as `CANCELLED` if the
/// request had not been sent yet. A status that a host sent has no source.
fn is_broken(status: &Status) -> bool {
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
    if is_broken(status) {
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

/// Whether the machine itself rejected the call, not a host on the path to it.
pub fn was_rejected(status: &Status) -> bool {
    status.get_details_error_info().is_some_and(|info| info.domain == "telegraft" && info.reason == "REJECTED")
}

/// Whether the operation may have been carried out although the call failed. Without details, only a code that is a verdict on
/// the request rules that out: the others also come from transports and proxies.
pub fn may_have_been_done(status: &Status) -> bool {
    match status.get_details_error_info() {
        Some(info) => info.metadata.get("applied").is_some_and(|applied| applied == "unknown"),
        None if wrong_port(status).is_some() => false,
        None => matches!(
            status.code(),
            Code::DeadlineExceeded | Code::Unavailable | Code::Cancelled | Code::Unknown | Code::Internal
        ),
    }
}

/// The name of a code as the gRPC documentation spells it.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// What the user can do; `None` if the message already makes it clear.
fn advice(code: Code, reason: &str, applied: &str, cause: &str) -> Option<&'static str> {
    match (reason, code) {
        ("NO_MODULE", _) if !["ROLLBACK_NOTHING_BEFORE", "REMOVE_UNKNOWN"].contains(&cause) => Some(
            "name another machine with --machine (the default is `main`), or upload and activate a module: `telegraft module \
             activate FILE`",
        ),
        ("NO_LEADER", _) if applied == "no" => Some(
            "try again; `telegraft status` shows whether a majority of the hosts is up. Without one, `telegraft backup --survivor` \
             saves what a host has",
        ),
        ("LEADER_CHANGED" | "NOT_TRANSFERRED", _) if applied == "no" => {
            Some("try again; `telegraft status` shows whether a majority of the hosts is up")
        }
        _ if cause == "STATEMENT_INVALID" => Some("`telegraft sql --schema` lists the tables and their columns"),
        _ if cause == "STATEMENT_DENIED" => Some(
            "use a statement that reads the machine's own tables (docs/modules/sql.md; `telegraft sql --schema` lists them). To change \
             data, call a method of the module: `telegraft call METHOD`. To repair it, use --write",
        ),
        // The message says what to do.
        ("DISK_FULL" | "CLOCK_OFF", _) if applied == "no" => None,
        ("UNAUTHENTICATED", _) => {
            Some("put a valid token into the variable TELEGRAFT_TOKEN, or name its file with --token-file")
        }
        ("DENIED", _) => Some("`telegraft whoami` shows your roles; an admin can give you others"),
        ("OTHER_ORIGIN", _) => Some(
            "check that you mean the machine that has this name now; a `watch` without --after begins with its new events",
        ),
        ("POSITION_TOO_OLD" | "POSITION_AHEAD", _) => Some(
            "`telegraft machine events` shows which events are kept; a `watch` without --after begins with the new ones",
        ),
        ("OVERLOADED", _) => Some("try again in a moment, or with fewer clients at once"),
        ("HALTED", _) => Some("name another host with --host ADDR; `telegraft status` shows which hosts are ok"),
        (_, Code::Unavailable) => Some("`telegraft status` shows the hosts; name others with --host ADDR"),
        _ => None,
    }
}

/// How to find out why a module's call failed; `None` if the module has refused it on purpose.
fn advice_for_module(code: Code, limit: &str, cause: &str) -> Option<String> {
    const LIMITS: &str = "`telegraft machine limits` shows and sets the machine's limits";
    let find = SEE_LOGS.to_owned();
    match (limit, cause) {
        ("fuel", _) => Some(format!(
            "the call computes too much, such as in a hash, a large input or an endless loop: {find}. If it needs more fuel, {LIMITS}"
        )),
        ("module_bytes", _) => Some(LIMITS.to_owned()),
        ("", "TRAPPED" | "HANDED_OVER" | "BAD_OUTPUT" | "BAD_OUTGOING_CALL" | "BAD_FILE_USE") => Some(find),
        ("", "MODULE" | "MIGRATION_FAILED") if code == Code::Internal => Some(find),
        ("", "MIGRATION_FAILED") if code == Code::Aborted => Some(find),
        ("", _) => None,
        _ => Some(format!("{find}. If the call needs more, {LIMITS}")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    fn refusal(code: Code, reason: &str, applied: &str) -> Status {
        refusal_with(code, reason, applied, &[])
    }

    fn refusal_with(code: Code, reason: &str, applied: &str, further: &[(&str, &str)]) -> Status {
        let known = [("applied", applied), ("leader", "b:7410")];
        let metadata: HashMap<_, _> =
            known.iter().chain(further).map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Status::with_error_details(code, "it failed", ErrorDetails::with_error_info(reason, "telegraft", metadata))
    }

    #[test]
    fn each_kind_has_its_exit_code() {
        assert_eq!([Kind::Refused, Kind::Usage, Kind::Unreachable].map(Kind::exit_code), [1, 2, 3]);
    }

    #[test]
    fn a_refusal_states_the_reason_the_leader_and_whether_it_was_applied() {
        let failure = Failure::of_status("sending", &refusal(Code::Unavailable, "LEADER_CHANGED", "unknown"));
        assert_eq!(failure.kind, Kind::Refused);
        for part in [
            "the outcome of sending is not known yet: UNAVAILABLE: it failed",
            "reason: LEADER_CHANGED",
            "leader: b:7410",
            "applied: unknown",
        ] {
            assert!(failure.message.contains(part), "{part} is not in {}", failure.message);
        }
        assert_eq!(failure.details["reason"], "LEADER_CHANGED");
        assert_eq!(failure.details["code"], "UNAVAILABLE");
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
            let Failure { message, details, .. } = Failure::of_change("dropping", &status, "look");
            assert!(message.starts_with("the outcome of dropping is not known yet: "), "{message}");
            assert!(message.contains("what to do: look") && !message.contains("--"), "{message}");
            assert_eq!(details["applied"], "unknown");
            assert!(!Failure::of_read("listing", &status).message.contains("outcome"));
        }
        for status in [refusal(Code::DeadlineExceeded, "DEADLINE", "no"), Status::invalid_argument("too large")] {
            let message = Failure::of_change("dropping", &status, "look").message;
            assert!(message.starts_with("dropping: ") && !message.contains("look"), "{message}");
        }
    }

    #[test]
    fn a_missing_module_comes_with_the_command_to_type() {
        let failure = Failure::of_status("asking", &refusal(Code::FailedPrecondition, "NO_MODULE", "no"));
        assert!(failure.message.contains("telegraft module activate FILE"), "{}", failure.message);
        assert!(failure.message.contains("the default is `main`"), "{}", failure.message);
        let nothing_before = [("cause", "ROLLBACK_NOTHING_BEFORE")];
        let rollback = refusal_with(Code::FailedPrecondition, "NO_MODULE", "no", &nothing_before);
        let failure = Failure::of_status("rolling back", &rollback);
        assert!(!failure.message.contains("what to do"), "{}", failure.message);
    }

    #[test]
    fn machine_limits_is_suggested_only_for_limits_that_can_be_set() {
        let suggests = |code, further: &[(&str, &str)]| {
            let status = refusal_with(code, "REJECTED", "no", further);
            Failure::of_status("sending", &status).message.contains("telegraft machine limits")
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
    fn a_mistake_of_a_module_points_to_its_log_and_its_entry() {
        let message = |code, further: &[(&str, &str)]| {
            Failure::of_status("sending", &refusal_with(code, "REJECTED", "no", further)).with_entry("shop").message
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
    fn unavailable_without_details_is_unreachable() {
        assert_eq!(Failure::of_status("asking", &Status::unavailable("connection reset")).kind, Kind::Unreachable);
        assert_eq!(Failure::of_status("asking", &Status::not_found("no user")).kind, Kind::Refused);
    }

    #[test]
    fn a_deadline_exceeded_by_the_client_is_reported_as_such() {
        let by_client = Status::from_error(Box::new(TimeoutExpired(())));
        let by_transport_of_host = Status::cancelled("in whatever words");
        for status in [by_client, by_transport_of_host] {
            let failure = Failure::of_status("asking", &status);
            assert_eq!((failure.kind, &failure.details["code"]), (Kind::Refused, &json!("DEADLINE_EXCEEDED")));
            assert!(Failure::of_read("asking", &status).message.contains("--timeout"));
        }
        let by_host = refusal(Code::Cancelled, "TRIAL_FAILED", "no");
        assert_eq!(Failure::of_status("asking", &by_host).details["code"], "CANCELLED");
    }

    #[test]
    fn a_broken_connection_is_reported_as_unavailable() {
        let broken = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::ConnectionReset)));
        let failure = Failure::of_status("asking", &broken);
        assert_eq!((failure.kind, &failure.details["code"]), (Kind::Unreachable, &json!("UNAVAILABLE")), "{broken:?}");
        let sent = Failure::of_status("asking", &Status::unknown("sent by a host"));
        assert_eq!((sent.kind, &sent.details["code"]), (Kind::Refused, &json!("UNKNOWN")));
    }

    #[test]
    fn configuration_mistakes_are_usage_errors_with_their_keys() {
        let mistakes =
            Mistakes(vec![telegraft_config::settings::Mistake { key: "raft.tick".into(), message: "is odd".into() }]);
        let failure = Failure::from(mistakes);
        assert_eq!(failure.kind, Kind::Usage);
        assert_eq!(failure.details["mistakes"][0]["key"], "raft.tick");
    }
}
