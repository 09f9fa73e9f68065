//! Refusals: why a call is not carried out or not answered. Owns the list of causes, with the gRPC code and the reason
//! that represent each of them on the wire.
//!
//! `status` converts refusals to gRPC statuses, and `member::calling` decodes those of other hosts. No other code reads
//! a status, and no code reads a message: callers distinguish refusals by their [`Cause`].

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use prost::{DecodeError, Message as _};
use prost_types::Any;
use telegraft_ports::{Cause as Rejected, FaultKind, MachineFault, Rejection, chain};
use telegraft_proto::internal::Call;
use tokio::task::JoinError;
use tonic::Code;

/// Domain of all `google.rpc.ErrorInfo`s that Telegraft sends.
pub const DOMAIN: &str = "telegraft";

/// Key of [`Refusal::applied`] in the metadata of an `ErrorInfo`.
pub const APPLIED_KEY: &str = "applied";

/// Key of [`Refusal::leader`] in the metadata of an `ErrorInfo`.
pub const LEADER_KEY: &str = "leader";

/// Key of the machine's limit that was exceeded ([`telegraft_ports::cause::Limit::name`]) in the metadata of an
/// `ErrorInfo`. Absent if the cause is not a limit.
pub const LIMIT_KEY: &str = "limit";

/// Key of the machine's own cause ([`telegraft_ports::Cause::name`]) in the metadata of an `ErrorInfo`.
pub const CAUSE_KEY: &str = "cause";

/// Key of an index in the metadata of an `ErrorInfo`: the entry of a write that the machine has rejected, or for
/// [`Cause::WriteExpired`] and [`Cause::OtherOrigin`] the leader's commit index.
pub const INDEX_KEY: &str = "index";

/// Key of the row for which an operator's statement has failed, counted from 0, in the metadata of an `ErrorInfo`.
pub const ROW_KEY: &str = "row";

/// Key in the metadata of an `ErrorInfo` that says whether a statement or an import has failed because it names a table
/// that does not exist. Its value is `true` or `false`.
pub const TABLE_MISSING_KEY: &str = "table_missing";

/// Key of the machine's origin in the metadata of an `ErrorInfo`, for [`Cause::OtherOrigin`].
pub const ORIGIN_KEY: &str = "origin";

/// Key in the metadata of [`Cause::NoMember`] if the caller is certainly the duplicate of a member. Its value is the
/// address of the original member.
pub const ORIGINAL_KEY: &str = "original";

/// Key in the metadata of [`Cause::NoMember`] if the calling host was removed from the cluster. Its value is that
/// host's id.
pub const REMOVED_KEY: &str = "removed";

/// Key of the oldest position after which a stream can begin, in the metadata of [`Cause::PositionTooOld`].
pub const OLDEST_KEY: &str = "oldest";

/// Key of the position up to which a stream has had all its events, in the metadata of the refusal that ends it.
pub const POSITION_KEY: &str = "position";

/// Value of [`CAUSE_KEY`] for a rollback without an earlier module.
pub const ROLLBACK_NOTHING_BEFORE: &str = "ROLLBACK_NOTHING_BEFORE";

/// Value of [`CAUSE_KEY`] for a change of a module that has a loss which its request does not accept.
pub const LOSS_NOT_ACCEPTED: &str = "LOSS_NOT_ACCEPTED";

/// Value of [`CAUSE_KEY`] for the removal of a module that does not exist.
pub const REMOVE_UNKNOWN: &str = "REMOVE_UNKNOWN";

/// Value of [`CAUSE_KEY`] for a SQL statement that is invalid.
pub const STATEMENT_INVALID: &str = "STATEMENT_INVALID";

/// Value of [`CAUSE_KEY`] for a SQL statement that writes, or that is refused for another reason.
pub const STATEMENT_DENIED: &str = "STATEMENT_DENIED";

/// The type of the detail that names the read which answers a write.
const AWAITED_READ_TYPE: &str = "type.googleapis.com/telegraft.internal.v1.Call";

/// Whether a failed write may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppliedStatus {
    /// The write took effect.
    Yes,
    /// The write did not take effect, and will not.
    No,
    /// The write may have taken effect, or may still do so.
    Unknown,
}

impl AppliedStatus {
    /// The value of [`APPLIED_KEY`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Yes => "yes",
            Self::No => "no",
            Self::Unknown => "unknown",
        }
    }

    /// Parses a value of [`APPLIED_KEY`]. A missing or unknown value is [`Self::Unknown`].
    pub fn from_name(name: Option<&str>) -> Self {
        match name {
            Some("yes") => Self::Yes,
            Some("no") => Self::No,
            _ => Self::Unknown,
        }
    }
}

/// Why a call was refused. Each cause has one gRPC code and one reason; several causes may share a
/// reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// No leader was known until the deadline.
    NoLeader,
    /// The leader changed or could not be reached while the call was under way.
    LeaderChanged,
    /// The deadline passed, or a read exceeded this host's time limit.
    Deadline,
    /// A read's deadline passed before this host had applied the necessary index, or before a majority confirmed the
    /// read; or other hosts have not copied a machine's data yet.
    NotCaughtUp,
    /// Too many calls are under way on this host or on the leader.
    Overloaded,
    /// The log has reached the index at which the client's write expires, or its first attempt may be forgotten.
    WriteExpired,
    /// Too few hosts have disk space for more writes.
    DiskFull,
    /// A first write would create more machines than its template or the cluster allows, or a machine cannot track
    /// another client.
    QuotaUsed,
    /// A write would create a machine whose name an unfinished restore awaits.
    Restoring,
    /// The leader's clock differs too much from the other hosts' clocks.
    ClockOff,
    /// The host, or the replica or service on it that the call needs, is not running: it is still starting, or it is
    /// stopping. The caller can try again, or ask another host. Clients see the reason `STOPPING` in both cases.
    StartingOrStopping,
    /// A fault stops the host.
    Fault,
    /// The read failed on this host, which keeps running.
    ReadFailed,
    /// The read failed because this host has no disk space, memory or file descriptors left for it.
    ReadExhausted,
    /// The call itself is invalid, for example because a field is malformed.
    BadCall,
    /// A message is larger than the host accepts. Unlike an overload, that does not pass.
    MessageTooLarge,
    /// The call has no message or several, although its method takes exactly one.
    MessageCount,
    /// A message's frame has flags that the call's headers do not allow.
    BadFrame,
    /// The call names a machine or a host that does not exist.
    NoSuchTarget,
    /// The host that should lead has no vote.
    NoVote,
    /// The caller's credentials are missing or invalid.
    Unauthenticated,
    /// This host lacks the key of the caller's JWT, and cannot fetch its issuer's keys now.
    IssuerDown,
    /// The caller lacks a permission.
    Denied,
    /// The module lacks a signature that the cluster accepts.
    Unsigned,
    /// The module was refused.
    BadModule,
    /// The module is larger than this host accepts.
    ModuleTooLarge,
    /// No module is active, or there is none to roll back to.
    NoModule,
    /// No module has this digest or name, or several match.
    NoSuchModule,
    /// Neither the host nor the active module has this method.
    NotServed,
    /// Leadership was not transferred as requested.
    NotTransferred,
    /// The machine or its module rejected the call, with this code.
    Rejected(Code),
    /// The module rejected the read that a write names as its check, with this code.
    CheckFailed(Code),
    /// A trial failed because of a fault that does not affect the machine itself.
    TrialFailed,
    /// The state, the log or the module does not allow the trial.
    TrialNotPossible,
    /// There is too little disk space for a trial.
    TrialNoSpace,
    /// The trial's caller is gone.
    TrialStopped,
    /// An unknown peer, or a host of another cluster.
    WrongCluster,
    /// The calling host was removed from the cluster, uses the id of another host, or has other timing settings.
    NoMember,
    /// Most other hosts refuse this one, so it answers no reads.
    ShutOut,
    /// The call is well-formed, but the present state of the cluster does not allow it. For example, the feature level
    /// is too low, a key for secrets is missing, a name is taken, or the members cannot be changed now. Only the
    /// message says which condition has failed. Clients see the reason `NOT_CHANGED`.
    PreconditionFailed,
    /// This host belongs to no cluster yet.
    NoCluster,
    /// This host's machine has halted.
    Halted,
    /// Replicas differ, and no digest has a majority.
    Unsettled,
    /// Events after a subscriber's position have left the machine's window.
    PositionTooOld,
    /// A subscriber's position is beyond the machine's log.
    PositionAhead,
    /// A client's index or a subscriber's position belongs to another log than the machine's.
    OtherOrigin,
    /// A subscriber has let its events wait for too long.
    SubscriberTooSlow,
    /// A call or a subscription must begin again, because its module, its machine's name or its caller's roles have
    /// changed.
    Resume,
    /// A bug in Telegraft.
    Defect,
    /// A refusal by another host that this version has no cause for.
    Foreign {
        /// The refusal's gRPC code.
        code: Code,
        /// The refusal's reason, if it has one.
        reason: Option<Box<str>>,
    },
}

/// The gRPC code and the reason of every cause that has fixed ones.
const WIRE_FORMS: &[(Cause, Code, &str)] = &[
    (Cause::NoLeader, Code::Unavailable, "NO_LEADER"),
    (Cause::LeaderChanged, Code::Unavailable, "LEADER_CHANGED"),
    (Cause::Deadline, Code::DeadlineExceeded, "DEADLINE"),
    (Cause::NotCaughtUp, Code::Unavailable, "DEADLINE"),
    (Cause::Overloaded, Code::ResourceExhausted, "OVERLOADED"),
    (Cause::WriteExpired, Code::Aborted, "WRITE_EXPIRED"),
    (Cause::DiskFull, Code::ResourceExhausted, "DISK_FULL"),
    (Cause::QuotaUsed, Code::ResourceExhausted, "QUOTA_USED"),
    (Cause::Restoring, Code::Unavailable, "RESTORING"),
    (Cause::ClockOff, Code::Unavailable, "CLOCK_OFF"),
    (Cause::StartingOrStopping, Code::Unavailable, "STOPPING"),
    (Cause::Fault, Code::DataLoss, "STOPPING"),
    (Cause::ReadFailed, Code::Unavailable, "READ_FAILED"),
    (Cause::ReadExhausted, Code::ResourceExhausted, "READ_FAILED"),
    (Cause::BadCall, Code::InvalidArgument, "BAD_CALL"),
    (Cause::MessageTooLarge, Code::ResourceExhausted, "BAD_CALL"),
    (Cause::MessageCount, Code::Unimplemented, "BAD_CALL"),
    (Cause::BadFrame, Code::Internal, "BAD_CALL"),
    (Cause::NoSuchTarget, Code::NotFound, "BAD_CALL"),
    (Cause::NoVote, Code::FailedPrecondition, "BAD_CALL"),
    (Cause::Unauthenticated, Code::Unauthenticated, "UNAUTHENTICATED"),
    (Cause::IssuerDown, Code::Unavailable, "ISSUER_DOWN"),
    (Cause::Denied, Code::PermissionDenied, "DENIED"),
    (Cause::Unsigned, Code::PermissionDenied, "BAD_MODULE"),
    (Cause::BadModule, Code::FailedPrecondition, "BAD_MODULE"),
    (Cause::ModuleTooLarge, Code::InvalidArgument, "BAD_MODULE"),
    (Cause::NoModule, Code::FailedPrecondition, "NO_MODULE"),
    (Cause::NoSuchModule, Code::NotFound, "NO_MODULE"),
    (Cause::NotServed, Code::Unimplemented, "NOT_SERVED"),
    (Cause::NotTransferred, Code::Unavailable, "NOT_TRANSFERRED"),
    (Cause::TrialFailed, Code::Internal, "TRIAL_FAILED"),
    (Cause::TrialNotPossible, Code::FailedPrecondition, "TRIAL_FAILED"),
    (Cause::TrialNoSpace, Code::ResourceExhausted, "TRIAL_FAILED"),
    (Cause::TrialStopped, Code::Cancelled, "TRIAL_FAILED"),
    (Cause::WrongCluster, Code::PermissionDenied, "WRONG_CLUSTER"),
    (Cause::NoMember, Code::PermissionDenied, "NO_MEMBER"),
    (Cause::ShutOut, Code::Unavailable, "NO_MEMBER"),
    (Cause::PreconditionFailed, Code::FailedPrecondition, "NOT_CHANGED"),
    (Cause::NoCluster, Code::Unavailable, "NO_CLUSTER"),
    (Cause::Halted, Code::Unavailable, "HALTED"),
    (Cause::Unsettled, Code::Unavailable, "REPLICAS_DIFFER"),
    (Cause::PositionTooOld, Code::OutOfRange, "POSITION_TOO_OLD"),
    (Cause::PositionAhead, Code::OutOfRange, "POSITION_AHEAD"),
    (Cause::OtherOrigin, Code::OutOfRange, "OTHER_ORIGIN"),
    (Cause::SubscriberTooSlow, Code::ResourceExhausted, "SUBSCRIBER_TOO_SLOW"),
    (Cause::Resume, Code::Unavailable, "RESUME"),
];

/// The reason of [`Cause::Rejected`].
const REJECTED: &str = "REJECTED";
/// The reason of [`Cause::CheckFailed`].
const CHECK_FAILED: &str = "CHECK_FAILED";

impl Cause {
    /// The gRPC code of this cause.
    pub fn code(&self) -> Code {
        match self {
            Self::Rejected(code) | Self::CheckFailed(code) | Self::Foreign { code, .. } => *code,
            known => wire_form(known).map_or(Code::Internal, |(code, _)| code),
        }
    }

    /// The reason in the status' `ErrorInfo`. `None` if the status has no such details.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Rejected(_) => Some(REJECTED),
            Self::CheckFailed(_) => Some(CHECK_FAILED),
            Self::Foreign { reason, .. } => reason.as_deref(),
            known => wire_form(known).map(|(_, reason)| reason),
        }
    }

    /// The name of this cause in the text of a [`Refusal`], which appears in logs. It is the variant's name, except
    /// that two variants keep the names under which they were released, because operators may search for those.
    fn log_name(&self) -> String {
        match self {
            Self::StartingOrStopping => "Stopping".to_owned(),
            Self::PreconditionFailed => "NotChanged".to_owned(),
            other => format!("{other:?}"),
        }
    }

    /// The cause with this gRPC code and this reason. A pair that this version does not know is [`Self::Foreign`].
    pub fn from_wire(code: Code, reason: &str) -> Self {
        let known =
            WIRE_FORMS.iter().find(|(_, known_code, known_reason)| (*known_code, *known_reason) == (code, reason));
        match known {
            Some((cause, ..)) => cause.clone(),
            None if reason == REJECTED => Self::Rejected(code),
            None if reason == CHECK_FAILED => Self::CheckFailed(code),
            None => Self::Foreign { code, reason: Some(reason.into()) },
        }
    }
}

/// The gRPC code and the reason of a cause. `None` if the cause has no fixed ones.
fn wire_form(cause: &Cause) -> Option<(Code, &'static str)> {
    WIRE_FORMS.iter().find(|(known, ..)| known == cause).map(|&(_, code, reason)| (code, reason))
}

/// A refused call: the cause, whether the write was applied, and a message for people.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message} ({}, applied: {})", cause.log_name(), applied.name())]
pub struct Refusal {
    /// The cause, by which callers distinguish refusals.
    pub cause: Cause,
    /// Whether the write may have taken effect.
    pub applied: AppliedStatus,
    /// For [`Cause::Overloaded`]: the pause before a retry, in milliseconds. 0 if nothing better than the usual is
    /// known.
    pub retry_ms: u32,
    /// The leader's client address. Empty if it is unknown or irrelevant.
    pub leader: String,
    /// What failed, for people; the source says why. No code reads it.
    pub message: String,
    /// Further metadata of the status, by key.
    pub metadata: BTreeMap<String, String>,
    /// The underlying error, if it occurred on this host.
    pub source: Option<Arc<dyn Error + Send + Sync>>,
    /// The details of the status that follow the host's own. Few refusals have any, so they are in a box.
    pub details: Option<Box<FurtherDetails>>,
}

/// The details that a module has given its failure, or the read that answers a write.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FurtherDetails(pub Vec<Any>);

/// Two refusals are equal if the caller sees the same.
impl PartialEq for Refusal {
    fn eq(&self, other: &Self) -> bool {
        (&self.cause, self.applied, &self.leader, &self.message, &self.metadata, &self.details)
            == (&other.cause, other.applied, &other.leader, &other.message, &other.metadata, &other.details)
    }
}

impl Eq for Refusal {}

impl Refusal {
    /// Creates the refusal of a call that was not applied.
    pub fn new(cause: Cause, message: impl Into<String>) -> Self {
        let applied = AppliedStatus::No;
        let leader = String::new();
        let metadata = BTreeMap::new();
        Self { cause, applied, retry_ms: 0, leader, message: message.into(), metadata, source: None, details: None }
    }

    /// Sets whether the write may have been applied.
    pub fn with_applied(self, applied: AppliedStatus) -> Self {
        Self { applied, ..self }
    }

    /// Sets the leader's client address.
    pub fn with_leader(self, leader: &str) -> Self {
        Self { leader: leader.to_owned(), ..self }
    }

    /// Sets the pause before a retry.
    pub fn with_retry_after(self, pause: Duration) -> Self {
        Self { retry_ms: u32::try_from(pause.as_millis()).unwrap_or(u32::MAX), ..self }
    }

    /// Sets the underlying error.
    pub fn caused_by(self, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self { source: Some(Arc::from(source.into())), ..self }
    }

    /// Sets [`CAUSE_KEY`] in the metadata.
    pub fn with_cause_name(self, name: &str) -> Self {
        self.with_metadata(CAUSE_KEY, name)
    }

    /// Adds a value to the metadata.
    pub fn with_metadata(mut self, key: &str, value: impl std::fmt::Display) -> Self {
        self.metadata.insert(key.to_owned(), value.to_string());
        self
    }

    /// Sets the details that follow the host's own.
    pub fn with_details(self, details: Vec<Any>) -> Self {
        Self { details: (!details.is_empty()).then(|| Box::new(FurtherDetails(details))), ..self }
    }

    /// The value of [`INDEX_KEY`].
    pub fn index(&self) -> Option<u64> {
        self.metadata.get(INDEX_KEY)?.parse().ok()
    }

    /// Whether the machine has rejected the call for a cause of this kind. Its values do not count.
    pub fn is_rejection(&self, cause: &Rejected) -> bool {
        self.metadata.get(CAUSE_KEY).is_some_and(|name| name == cause.name())
    }

    /// Whether the gate has refused a change of a module.
    pub fn is_unaccepted_loss(&self) -> bool {
        self.metadata.get(CAUSE_KEY).is_some_and(|name| name == LOSS_NOT_ACCEPTED)
    }

    /// Whether the machine has refused a write because it may have applied it before, and forgotten that.
    pub fn is_late_retry(&self) -> bool {
        self.is_rejection(&Rejected::AttemptTooOld)
            || self.is_rejection(&Rejected::RequestForgotten { request: 0, highest: 0 })
    }

    /// Whether a read has not failed, but waits.
    pub fn is_not_yet(&self) -> bool {
        self.is_rejection(&Rejected::NotYet)
    }

    /// The read that answers a write which has not failed, but was applied; `None` for all other refusals.
    pub fn awaited_read(&self) -> Option<Call> {
        if !self.is_rejection(&Rejected::AnsweredByRead { method: String::new(), request: Vec::new() }) {
            return None;
        }
        Call::decode(self.details.as_ref()?.0.first()?.value.as_slice()).ok()
    }

    /// The text for a client: the message and all causes.
    pub fn full_message(&self) -> String {
        match &self.source {
            Some(source) => format!("{}: {}", self.message, chain(&**source)),
            None => self.message.clone(),
        }
    }

    /// Creates the refusal for a call that was carried out, but whose reply does not fit into memory. `no_room` is the
    /// refusal of that memory.
    pub fn reply_dropped(no_room: Self) -> Self {
        let message = format!("the call was carried out, but its reply was dropped: {}", no_room.message);
        Self { message, ..no_room }.with_applied(AppliedStatus::Unknown)
    }

    /// Creates the refusal of an invalid call, which had no effect.
    pub fn bad_call(message: impl Into<String>) -> Self {
        Self::new(Cause::BadCall, message)
    }

    /// Creates the refusal of a call to a halted machine. `why` is the reason for the halt.
    pub fn halted(why: &str) -> Self {
        Self::new(Cause::Halted, format!("this host has halted its machine; ask another host. {why}"))
    }

    /// Creates the refusal of a call that needs an active module.
    pub fn no_module() -> Self {
        Self::new(Cause::NoModule, "no module is active: upload and activate one")
    }

    /// Creates the refusal of a call that has met its machine's fence.
    pub fn sealed() -> Self {
        let cause = Rejected::Sealed;
        Self::new(Cause::Resume, cause.to_string()).with_cause_name(cause.name())
    }

    /// Creates the refusal of a read that failed on this host.
    pub fn read_failed(fault: MachineFault) -> Self {
        let cause = match fault.kind {
            FaultKind::Damaged => Cause::Halted,
            FaultKind::Exhausted | FaultKind::NoSpace | FaultKind::Oversized => Cause::ReadExhausted,
            FaultKind::Other => Cause::ReadFailed,
        };
        Self::new(cause, "this host cannot read its machine now (ask another host)").caused_by(fault)
    }

    /// Creates the refusal of a call that the machine or its module rejected. The rejection was applied as the call's
    /// result, so its effects are undone permanently. The rejection is not a source, because the refusal says
    /// the same.
    pub fn rejected(rejection: Rejection) -> Self {
        let applied = match rejection.cause {
            Rejected::AnswerNotKept { .. } | Rejected::OutcomeNotKept | Rejected::AnsweredByRead { .. } => {
                AppliedStatus::Yes
            }
            Rejected::AttemptTooOld | Rejected::RequestForgotten { .. } => AppliedStatus::Unknown,
            _ => AppliedStatus::No,
        };
        let code = Code::from_i32(rejection.code() as i32);
        let refusal = Self::new(Cause::Rejected(code), rejection.message()).with_applied(applied);
        let mut refusal = refusal.with_cause_name(rejection.cause.name());
        if let Some(limit) = rejection.cause.limit() {
            refusal.metadata.insert(LIMIT_KEY.to_owned(), limit.name().to_owned());
        }
        match rejection.cause {
            Rejected::RowRefused { row, .. } => refusal.with_metadata(ROW_KEY, row),
            Rejected::ModuleStatus { details, .. } => refusal.with_details(
                details.into_iter().map(|detail| Any { type_url: detail.type_url, value: detail.value }).collect(),
            ),
            Rejected::AnsweredByRead { method, request } => {
                let value = Call { method, payload: request.into() }.encode_to_vec();
                refusal.with_details(vec![Any { type_url: AWAITED_READ_TYPE.to_owned(), value }])
            }
            _ => refusal,
        }
    }

    /// Creates the refusal for a bug in Telegraft. Whether the call was applied is unknown.
    pub fn defect(message: impl Into<String>) -> Self {
        Self::new(Cause::Defect, message).with_applied(AppliedStatus::Unknown)
    }

    /// Creates the refusal for a task that has panicked. `what` names its work.
    pub fn panicked(what: &str, error: JoinError) -> Self {
        Self::defect(format!("{what} panicked: this is a bug in Telegraft; please report it")).caused_by(error)
    }

    /// Creates the refusal for an answer that this host cannot decode. `whose` names the sender.
    pub fn undecodable(whose: &str, error: DecodeError) -> Self {
        Self::defect(format!("{whose} answer cannot be decoded")).caused_by(error)
    }

    /// Adjusts the refusal of a retried write: "not applied" holds only for the last attempt, so it becomes unknown. A
    /// rejection by the machine stays final, since the machine knows the session.
    pub fn with_unknown_outcome(self) -> Self {
        match self.cause {
            Cause::Rejected(_) => self,
            _ => self.with_applied(AppliedStatus::Unknown),
        }
    }
}

/// The name of a gRPC code, such as `NOT_FOUND`.
pub fn code_name(number: u32) -> String {
    let mut name = String::new();
    for letter in format!("{:?}", Code::from_i32(number.cast_signed())).chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// The refusal that ends a subscription which the client can resume.
///
/// `why` completes "the subscription ends because …".
pub fn subscription_ended(cause: Cause, why: &str) -> Refusal {
    Refusal::new(cause, format!("the subscription ends because {why}: resume it after its last position, at any host"))
}

#[cfg(test)]
mod tests {
    use telegraft_ports::{Cause as Why, Code as OutcomeCode, cause::Limit};

    use super::*;

    #[test]
    fn a_refusal_after_an_attempt_in_doubt_is_in_doubt() {
        let refused = Refusal::new(Cause::Overloaded, "too much").with_leader("a:1");
        let doubtful = refused.clone().with_unknown_outcome();
        assert_eq!(doubtful, Refusal { applied: AppliedStatus::Unknown, ..refused });
    }

    #[test]
    fn what_the_machine_said_is_final() {
        let said = Refusal::rejected(Rejection::module(OutcomeCode::NotFound, "no such user"));
        assert_eq!((said.cause.code(), said.applied), (Code::NotFound, AppliedStatus::No));
        assert_eq!(said.clone().with_unknown_outcome(), said);
    }

    #[test]
    fn a_limit_that_was_reached_is_named() {
        let reached = Why::LimitReached { limit: Limit::SqlSteps, max: 5, actual: None };
        let refusal = Refusal::rejected(reached.into());
        let metadata = [(CAUSE_KEY, "LIMIT_REACHED"), (LIMIT_KEY, "sql_steps")];
        assert_eq!(refusal.metadata, metadata.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
        let own = Refusal::rejected(Rejection::module(OutcomeCode::ResourceExhausted, "no seats (rows)"));
        assert_eq!(own.metadata.get(LIMIT_KEY), None);
    }

    #[test]
    fn an_answer_that_is_gone_was_applied() {
        let gone = Refusal::rejected(Why::AnswerNotKept { client: "c".into(), request: 1, first: 2 }.into());
        assert_eq!((gone.cause.clone(), gone.applied), (Cause::Rejected(Code::DataLoss), AppliedStatus::Yes));
    }

    #[test]
    fn a_refusal_keeps_the_error_that_it_comes_from() {
        let fault = MachineFault::new("no file is left");
        let refusal = Refusal::read_failed(fault.clone()).with_leader("a:1");
        assert_eq!(refusal.source().map(ToString::to_string), Some(fault.to_string()));
        assert_eq!(
            refusal.full_message(),
            "this host cannot read its machine now (ask another host): machine: no file is left"
        );
        assert!(Refusal::bad_call("too large").source().is_none());
    }

    #[test]
    fn code_and_reason_name_one_cause() {
        for (cause, code, reason) in WIRE_FORMS {
            assert_eq!((cause.code(), cause.reason()), (*code, Some(*reason)));
            assert_eq!(Cause::from_wire(*code, reason), *cause);
        }
        assert_eq!(Cause::from_wire(Code::Aborted, REJECTED), Cause::Rejected(Code::Aborted));
        let newer = Cause::from_wire(Code::NotFound, "NO_SUCH_TENANT");
        assert_eq!((newer.code(), newer.reason()), (Code::NotFound, Some("NO_SUCH_TENANT")));
    }

    #[test]
    fn a_defect_is_internal_and_has_no_reason() {
        assert_eq!((Cause::Defect.code(), Cause::Defect.reason()), (Code::Internal, None));
    }
}
