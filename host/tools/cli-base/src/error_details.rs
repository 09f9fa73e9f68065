//! The details of a failure, as typed values. Commands branch on these, and `--json` prints them.
//!
//! A host attaches a `google.rpc.ErrorInfo` to each refusal (docs/clients/errors.md). This file is the only one of the
//! command line that knows how its reasons and its metadata are spelled.

use bytes::Bytes;
use prost::Message as _;
use serde_json::{Map, Value};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// Defines an enum for a name in an `ErrorInfo`. Hosts of other releases may send other names, so the enum lists only
/// the names that a command acts on, and keeps any other name for printing.
macro_rules! open_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
            /// The status has no such value, for example because it comes from the transport and not from a host.
            Unstated,
            /// A value that no command acts on.
            Other(String),
        }

        impl $name {
            fn from_name(name: &str) -> Self {
                match name {
                    $($text => Self::$variant,)*
                    "" => Self::Unstated,
                    other => Self::Other(other.to_owned()),
                }
            }

            /// The value as a host spells it. Empty for [`Self::Unstated`].
            pub fn name(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)*
                    Self::Unstated => "",
                    Self::Other(other) => other,
                }
            }
        }
    };
}

open_enum! {
    /// Why a host has refused a call.
    Reason {
        /// The host cannot use the module that was sent or named.
        BadModule = "BAD_MODULE",
        /// The module's check has refused a write before it reached the log.
        CheckFailed = "CHECK_FAILED",
        /// The leader's clock differs too much from those of the other hosts.
        ClockOff = "CLOCK_OFF",
        /// The call's deadline has passed, or the host has not caught up in time.
        Deadline = "DEADLINE",
        /// The caller lacks a permission.
        Denied = "DENIED",
        /// A disk has no room for the write.
        DiskFull = "DISK_FULL",
        /// The machine has halted on the host that was called.
        Halted = "HALTED",
        /// The leader changed during the call.
        LeaderChanged = "LEADER_CHANGED",
        /// The host belongs to no cluster yet.
        NoCluster = "NO_CLUSTER",
        /// The machine has no leader.
        NoLeader = "NO_LEADER",
        /// The machine has no active module, or lacks the module that was named.
        NoModule = "NO_MODULE",
        /// A transfer of the leadership has not succeeded.
        NotTransferred = "NOT_TRANSFERRED",
        /// A position belongs to the log of another machine, which had the same name.
        OtherOrigin = "OTHER_ORIGIN",
        /// The host has too much work, so the same call may succeed later.
        Overloaded = "OVERLOADED",
        /// A position is beyond the end of the machine's log.
        PositionAhead = "POSITION_AHEAD",
        /// The machine no longer keeps the events after a position.
        PositionTooOld = "POSITION_TOO_OLD",
        /// The machine itself has rejected the call. The [`Cause`] says why.
        Rejected = "REJECTED",
        /// The caller has no valid credentials.
        Unauthenticated = "UNAUTHENTICATED",
        /// The call has reached a host's peer port.
        WrongCluster = "WRONG_CLUSTER",
    }
}

open_enum! {
    /// A finer distinction within a [`Reason`].
    Cause {
        /// The module has used an uploaded file wrongly.
        BadFileUse = "BAD_FILE_USE",
        /// The module has made an invalid outgoing call.
        BadOutgoingCall = "BAD_OUTGOING_CALL",
        /// The module has produced an invalid event or alarm.
        BadOutput = "BAD_OUTPUT",
        /// The module has handed the host too much data.
        HandedOver = "HANDED_OVER",
        /// The migration of an activation or a rollback has failed.
        MigrationFailed = "MIGRATION_FAILED",
        /// The module has returned an error.
        Module = "MODULE",
        /// The module that was to be removed does not exist.
        RemoveUnknown = "REMOVE_UNKNOWN",
        /// There is no earlier module to roll back to.
        RollbackNothingBefore = "ROLLBACK_NOTHING_BEFORE",
        /// A SQL statement writes, or is not allowed for another reason.
        StatementDenied = "STATEMENT_DENIED",
        /// A SQL statement is invalid, for example because it names a missing table.
        StatementInvalid = "STATEMENT_INVALID",
        /// The module has trapped.
        Trapped = "TRAPPED",
    }
}

open_enum! {
    /// Whether a failed write has taken effect.
    WriteEffect {
        /// The write has taken effect.
        Applied = "yes",
        /// The write has not taken effect, and never will.
        NotApplied = "no",
        /// The write may have taken effect, or may still do so.
        Unknown = "unknown",
    }
}

/// What a host has attached to a refusal. Values that it has left out are `Unstated`, empty or `None`.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// Why the host has refused the call.
    pub reason: Reason,
    /// A finer distinction within the reason.
    pub cause: Cause,
    /// Whether a write has taken effect.
    pub applied: WriteEffect,
    /// The leader's client address.
    pub leader: String,
    /// The name of the machine's limit that the call has reached.
    pub limit: String,
    /// The log index of the entry, if the machine has rejected one.
    pub rejected_index: Option<u64>,
    /// Whether a statement or an import has failed because it names a table that does not exist.
    pub is_table_missing: Option<bool>,
}

impl Refusal {
    /// A refusal that has only a reason.
    pub fn new(reason: Reason) -> Self {
        Self {
            reason,
            cause: Cause::Unstated,
            applied: WriteEffect::Unstated,
            leader: String::new(),
            limit: String::new(),
            rejected_index: None,
            is_table_missing: None,
        }
    }

    /// Reads the refusal in a status. `None` if the status has none, as when it comes from a transport or a proxy.
    pub fn from_status(status: &Status) -> Option<Self> {
        let info = status.get_details_error_info()?;
        let metadata = |key: &str| info.metadata.get(key).map_or("", String::as_str);
        let reason = Reason::from_name(&info.reason);
        let rejected_index = if reason == Reason::Rejected { metadata("index").parse().ok() } else { None };
        Some(Self {
            reason,
            cause: Cause::from_name(metadata("cause")),
            applied: WriteEffect::from_name(metadata("applied")),
            leader: metadata("leader").to_owned(),
            limit: metadata("limit").to_owned(),
            rejected_index,
            is_table_missing: metadata("table_missing").parse().ok(),
        })
    }

    /// Whether the module itself has refused the call. Its code is then the module's choice, and says nothing about the
    /// host.
    pub fn is_of_module(&self) -> bool {
        matches!(self.reason, Reason::Rejected | Reason::CheckFailed) && self.cause == Cause::Module
    }
}

/// A detail that a module has added to its failure.
#[derive(Clone, Debug)]
pub struct ModuleDetail {
    /// The full name of the message, such as `queue.v1.QueueFull`.
    pub type_name: String,
    /// The encoded message.
    pub value: Bytes,
}

/// The details that a module has added to a status. They follow the host's `ErrorInfo`.
pub fn module_details(status: &Status) -> Vec<ModuleDetail> {
    if !Refusal::from_status(status).is_some_and(|refusal| refusal.is_of_module()) {
        return Vec::new();
    }
    let all_details = tonic_types::pb::Status::decode(status.details()).unwrap_or_default().details;
    let details = all_details.into_iter().skip(1).map(|detail| ModuleDetail {
        type_name: detail.type_url.rsplit('/').next().unwrap_or_default().to_owned(),
        value: detail.value.into(),
    });
    details.collect()
}

/// Whether the machine itself rejected the call, not a host on the path to it.
pub fn was_rejected(status: &Status) -> bool {
    status
        .get_details_error_info()
        .is_some_and(|info| info.domain == "telegraft" && info.reason == Reason::Rejected.name())
}

/// What programs learn about a failure. A field that is `None` has no key in the JSON.
#[derive(Debug, Default)]
pub struct ErrorDetails {
    /// What has happened, without the advice and the notes that people get. For a failed call, this is the host's text.
    pub message: String,
    /// The gRPC code of a failed call.
    pub code: Option<Code>,
    /// Why the call was refused.
    pub reason: Option<Reason>,
    /// A finer distinction within the reason.
    pub cause: Option<Cause>,
    /// Whether a write has taken effect.
    pub applied: Option<WriteEffect>,
    /// The leader's client address; empty if the host has named none.
    pub leader: Option<String>,
    /// The name of the machine's limit that the call has reached; empty if it has reached none.
    pub limit: Option<String>,
    /// The log index of the entry that the machine has rejected.
    pub index: Option<u64>,
    /// What earlier calls of the same command have done.
    pub note: Option<String>,
    /// What keeps a deployment from beginning.
    pub obstacles: Option<Vec<String>>,
    /// The machines in which a migration was edited after it had run.
    pub edited: Option<Vec<String>>,
    /// Whether the machine lacks a table that the request names. The JSON has no key for this.
    pub is_table_missing: bool,
    /// Whether the command's output has already reported the failure, so that nothing more is printed.
    pub(crate) is_reported: bool,
    /// Further keys of the JSON. They are private, so that no command can branch on them.
    extra: Map<String, Value>,
}

impl ErrorDetails {
    /// Details that have only a message.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), ..Self::default() }
    }

    /// Sets the code and all values of a refusal. The JSON of a failed call has all of these keys, even if they are
    /// empty.
    pub fn set_refusal(&mut self, code: Code, refusal: Refusal) {
        self.code = Some(code);
        self.reason = Some(refusal.reason);
        self.cause = Some(refusal.cause);
        self.applied = Some(refusal.applied);
        self.leader = Some(refusal.leader);
        self.limit = Some(refusal.limit);
        self.index = refusal.rejected_index;
    }

    /// Adds a key that is only printed. A value that a command must read again needs a field instead.
    pub fn add(&mut self, key: &str, value: impl Into<Value>) {
        self.extra.insert(key.to_owned(), value.into());
    }

    /// The object that `--json` prints.
    pub fn to_json(&self) -> Value {
        let fields: [(&str, Option<Value>); 11] = [
            ("message", Some(self.message.as_str().into())),
            ("code", self.code.map(|code| code_name(code).into())),
            ("reason", self.reason.as_ref().map(|reason| reason.name().into())),
            ("cause", self.cause.as_ref().map(|cause| cause.name().into())),
            ("applied", self.applied.as_ref().map(|applied| applied.name().into())),
            ("leader", self.leader.as_deref().map(Value::from)),
            ("limit", self.limit.as_deref().map(Value::from)),
            ("index", self.index.map(Value::from)),
            ("note", self.note.as_deref().map(Value::from)),
            ("obstacles", self.obstacles.clone().map(Value::from)),
            ("edited", self.edited.clone().map(Value::from)),
        ];
        let mut object = self.extra.clone();
        for (key, value) in fields {
            if let Some(value) = value {
                object.insert(key.to_owned(), value);
            }
        }
        Value::Object(object)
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_failed_call_has_the_keys_of_a_refusal() {
        let mut details = ErrorDetails::new("it failed");
        assert_eq!(details.to_json(), json!({ "message": "it failed" }));
        details.set_refusal(Code::Unavailable, Refusal::new(Reason::Unstated));
        details.add("rollout", 7);
        let expected = json!({
            "message": "it failed", "code": "UNAVAILABLE", "reason": "", "cause": "", "applied": "", "leader": "",
            "limit": "", "rollout": 7,
        });
        assert_eq!(details.to_json(), expected);
    }

    #[test]
    fn a_name_that_no_command_knows_is_printed_unchanged() {
        assert_eq!(Reason::from_name("DENIED"), Reason::Denied);
        for name in ["DENIED", "", "OF_A_LATER_RELEASE"] {
            assert_eq!(Reason::from_name(name).name(), name);
        }
    }
}
