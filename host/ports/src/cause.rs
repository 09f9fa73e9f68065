//! [`Cause`], the reason for which a write or a read was refused. This file has the texts of all rejections, and
//! decides which of their values are results.
//!
//! A rejection enters the effect digest by its cause ([`Cause::for_digest`]), never by its text, so the text can be
//! improved without changing results. The digest contains the cause's number and its values, encoded with postcard. The
//! numbers are the order of the variants. So **new variants go to the end**, here and in every enum below and in
//! [`Code`], and a change of any other kind raises the engine's settings number (`host/machine/src/options.rs`).
//! `host/ports/tests/causes.txt` holds an example of every variant, and a test compares.
//!
//! The errors that a guest gets for its SQL statements are in `telegraft_sqlite::StoreError`. A guest may write their
//! texts into its tables or replies, so these texts are results.

use serde::{Deserialize, Serialize};

use crate::code::Code;

/// A limit of a machine that ends a call when it is exceeded. `value_bytes` is missing, because exceeding it is
/// reported to the guest instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "docs/modules/limits.md describes each")]
pub enum Limit {
    Fuel,
    MemoryBytes,
    ReplyBytes,
    SqlSteps,
    DatabaseBytes,
    Rows,
    ResultBytes,
    ModuleBytes,
}

impl Limit {
    /// The limit's name, as in `telegraft machine limits --set NAME=VALUE`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Fuel => "fuel",
            Self::MemoryBytes => "memory_bytes",
            Self::ReplyBytes => "reply_bytes",
            Self::SqlSteps => "sql_steps",
            Self::DatabaseBytes => "database_bytes",
            Self::Rows => "rows",
            Self::ResultBytes => "result_bytes",
            Self::ModuleBytes => "module_bytes",
        }
    }
}

/// How a module's code ended without a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum Trap {
    #[error("unreachable code was reached (a panic or an abort)")]
    Unreachable,
    #[error("its call stack is exhausted")]
    StackOverflow,
    #[error("it accessed memory out of bounds")]
    MemoryOutOfBounds,
    #[error("it made a misaligned access")]
    Misaligned,
    #[error("it called through an undefined table element")]
    UndefinedElement,
    #[error("an indirect call had the wrong type")]
    BadSignature,
    #[error("an integer operation overflowed")]
    IntegerOverflow,
    #[error("it divided an integer by zero")]
    DivisionByZero,
    #[error("a float could not be converted to an integer")]
    BadConversion,
    #[error("it ran out of fuel")]
    OutOfFuel,
    #[error("an allocation was too large")]
    AllocationTooLarge,
    #[error("it broke a rule of the component model")]
    BrokeComponentModel,
    #[error("it called exit, as some runtimes do after a panic; its log may say why")]
    Exited,
    #[error("it called a function of WASI that is not available; for HTTP, use the import telegraft:machine/calls")]
    UnavailableWasi,
    #[error("it has too many handles of WASI open, or waits for too many at once")]
    TooManyHandles,
}

/// A defect of an uploaded module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the details of the cause say it")]
pub enum Flaw {
    NotWasm,
    CoreModule,
    TooComplex,
    ForeignImport,
    WrongWorld,
    Undescribed,
    BadDescription,
    TooLarge,
}

/// A key that is too long for an index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum LongKey {
    /// Only in the replay of an engine that could not measure such a key.
    #[error(
        "the table {table} has an index on an expression or a virtual column ({index}), so statements with values over {max} \
         bytes cannot write to it, nor can any while a definition in the schema is that long; index an ordinary or a STORED \
         column instead"
    )]
    Computed { table: String, index: String, max: u64 },
    #[error(
        "a row of {table} would have {bytes} bytes: in a table WITHOUT ROWID the row is a key, and a key has at most {max}"
    )]
    Row { table: String, bytes: u64, max: u64 },
    #[error("a key of the index {index} of {table} would have {bytes} bytes: a key has at most {max}")]
    Index { index: String, table: String, bytes: u64, max: u64 },
}

/// What is wrong with a module's use of events or alarms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum BadOutput {
    #[error("only writes and migrations can do that")]
    OutsideWrite,
    #[error("a topic or a name must have 1 to {max} bytes, and no control characters")]
    Name { max: u64 },
    #[error("topics that begin with \"changes/\" are the host's")]
    ReservedTopic,
    #[error("the payload has {bytes} bytes, over the limit of {max}")]
    Payload { bytes: u64, max: u64 },
    #[error("one entry can have at most {count} events, calls and changes of alarms, with {bytes} bytes in all")]
    TooMany { count: u64, bytes: u64 },
}

/// What is wrong with a module's use of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum BadFileUse {
    #[error("only writes and migrations can attach or delete a file")]
    ChangeInRead,
    #[error("only reads can make a link to a file, because links expire: store or return its id instead")]
    LinkInWrite,
    #[error("the entry has too many events, calls, and changes of alarms and files: divide its work")]
    TooMany,
}

/// What is wrong with a module's use of the import `replies`, or with its result of a stream's step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum BadReply {
    #[error("only a unary read can wait: a write answers with a read that waits, and a stream polls")]
    WaitOutsideRead,
    #[error("only a client's unary write can answer with a read")]
    AnswerOutsideWrite,
    #[error("a write must answer with a unary read of its module that has the same type of reply")]
    NotARead,
    #[error("the request of the read has {bytes} bytes, over the limit of {max}: pass only a key")]
    LongRequest { bytes: u64, max: u64 },
    #[error("{code} is not the gRPC code of a failure, which is 1 to 16")]
    UnknownCode { code: u8 },
    #[error("a failure can have at most {count} details, with {bytes} bytes in all")]
    TooManyDetails { count: u64, bytes: u64 },
    #[error("an ErrorInfo among a failure's details must be well-formed, and must not have the domain \"telegraft\"")]
    HostsDetail,
    #[error("the result of a stream's step is not a telegraft.v1.StreamStepResult")]
    MalformedStep,
    #[error("the stream's cursor has {bytes} bytes, over the limit of {max}")]
    LongCursor { bytes: u64, max: u64 },
}

/// A detail of a module's failure: a protobuf message, as in `google.protobuf.Any`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusDetail {
    /// Ends with the full name of the message's type.
    pub type_url: String,
    /// The encoded message.
    pub value: Vec<u8>,
}

/// What is wrong with a module's call of an HTTP server or of another machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum BadOutgoing {
    #[error("{0}")]
    Output(BadOutput),
    #[error("the machine has {max} calls that are not done, which is the most; `telegraft machine calls` lists them")]
    TooManyPending { max: u64 },
    #[error("its {part} has {bytes} bytes, over the limit of {max}")]
    TooLarge { part: String, bytes: u64, max: u64 },
    #[error("the name of a handler must have 1 to 256 bytes, and no control characters")]
    Handler,
    #[error("the method {method:?} is not allowed: use capital letters, such as POST, and neither CONNECT nor TRACE")]
    Method { method: String },
    #[error(
        "its URL must begin with http:// or https:// and a host, and have no user or password. Percent-encode spaces, \
         backslashes, and all that is not ASCII"
    )]
    Url,
    #[error("{name:?} is not the name of a header")]
    HeaderName { name: String },
    #[error("the header {name} is the host's own")]
    HostsHeader { name: String },
    #[error("the value of the header {name} has a control character")]
    HeaderValue { name: String },
    #[error("the secret of the header {name} must have a name of 1 to 128 ASCII characters, without spaces")]
    Secret { name: String },
    #[error("its time limit of {ms} ms is over the maximum of {max}")]
    Timeout { ms: u32, max: u32 },
    #[error(
        "{name:?} is not the name of a machine, which has 1 to 128 lowercase letters (a-z), digits, '-', '_', '.' or '/', and \
         begins with a letter or a digit"
    )]
    Machine { name: String },
    #[error("{method:?} is not a full gRPC method name of at most 256 bytes, such as \"chat.v1.Chat/SendMessage\"")]
    MachineMethod { method: String },
}

/// The migration during which an activation or a rollback failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum Migration {
    #[error("the init of")]
    Init,
    #[error("the downgrade by")]
    Downgrade,
}

/// The reason for a rejection. Its text is for people; the head of this file says which parts are results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the text says it")]
pub enum Cause {
    /// The module itself rejected the call. Code and message are results.
    #[error("{message}")]
    Module { code: Code, message: String },

    #[error("the entry is not a command: its bytes cannot be decoded")]
    MalformedEntry,
    #[error("the command has no body")]
    EmptyCommand,
    #[error("client_id has {bytes} bytes, over the limit of {max}")]
    ClientIdTooLong { bytes: u64, max: u64 },
    #[error("a deferred foreign key is violated at the end of the write")]
    DeferredForeignKey,
    #[error(
        "request_id {request} of client {client:?} was already used for a different call, at index {first}; use a new \
         request_id"
    )]
    RequestReused { client: String, request: u64, first: u64 },
    #[error("request {request} of client {client:?} was applied at index {first}; its answer was too long to be kept")]
    AnswerNotKept { client: String, request: u64, first: u64 },

    #[error("no module is active: upload and activate one")]
    NoModuleActive,
    #[error("a module's digest is 64 hexadecimal digits or 32 bytes")]
    BadModuleDigest,
    #[error("no module with digest {digest} has been uploaded completely; upload it first")]
    ModuleUnknown { digest: String },
    #[error(
        "module {digest} cannot be activated: it is not a valid component for this version of the host; \
         `telegraft module inspect FILE` shows why"
    )]
    ModuleInvalid { digest: String },
    /// The module cannot be activated. `details` is not a result, because it contains the text of a validator, which
    /// may change.
    #[error("module {digest} cannot be activated: {details}")]
    ModuleUnusable { digest: String, flaw: Flaw, details: String },
    #[error(
        "module {name} {version} has schema version {schema}, but the data here has schema version {last}; activate a version \
         with schema {last} or later, or roll back"
    )]
    SchemaOlder { name: String, version: String, schema: u32, last: u32 },
    #[error("{migration} module {label} failed: {cause}")]
    MigrationFailed { migration: Migration, label: String, cause: Box<Cause> },

    #[error("a module has 1 to {max} bytes, not {size}")]
    UploadSize { size: u64, max: u64 },
    #[error("a chunk of a module must not be empty")]
    UploadEmptyPart,
    #[error(
        "module {digest} has been uploaded up to byte {received} of {size}, but this chunk begins at {offset} of {said}; \
         send the upload again from offset 0"
    )]
    UploadOutOfOrder { digest: String, received: u64, size: u64, offset: u64, said: u64 },
    #[error(
        "no chunk of module {digest} has been uploaded, but this chunk begins at {offset}; send the upload again from \
         offset 0"
    )]
    UploadNotBegun { digest: String, offset: u64 },
    #[error("the chunk ends at byte {end}, beyond the module's size of {size}")]
    UploadBeyondSize { end: u64, size: u64 },
    #[error("the module's bytes do not have the digest {digest}; send the upload again")]
    UploadDigestMismatch { digest: String },

    #[error("no module is active: there is nothing to roll back")]
    RollbackNoModule,
    #[error(
        "the active module is {active} {digest}, not {meant}, from which the rollback was requested: the rollback has already \
         happened, or another module was activated; check which module is active, and repeat the rollback if you still need it"
    )]
    RollbackFromAnother { active: String, digest: String, meant: String },
    #[error("no module was active before {active}: there is nothing to roll back to")]
    RollbackNothingBefore { active: String },
    #[error(
        "the module before {active} is {below}, not the requested one: the machine's modules have changed since the request; \
         check `telegraft machine history`, and repeat the rollback if you still need it"
    )]
    RollbackToAnother { active: String, below: String },
    #[error(
        "the schema version rose from {from} to {to} at index {at}, and module {active} offers no downgrade; restoring the \
         state kept then would discard {commands} {}: ask for that explicitly (--discard-since-activation)",
        writes(*commands)
    )]
    RollbackDiscards { from: u32, to: u32, at: u64, active: String, commands: u64 },
    #[error(
        "the schema version rose from {from} to {to} at index {at}, and module {active} offers no downgrade, and no state was \
         kept then"
    )]
    RollbackNoDowngrade { from: u32, to: u32, at: u64, active: String },
    #[error(
        "no state was kept when {active} was activated at index {at}: its schema version was the same as before, or older \
         states were removed to make room"
    )]
    RollbackNothingKept { active: String, at: u64 },
    /// The kept state cannot be restored. `details` is not a result.
    #[error("the kept state cannot be restored: {details}")]
    KeptStateRefused { details: String },
    #[error("an effect digest has 32 bytes")]
    ReportDigestLength,

    #[error("{}", limit_text(*limit, *max, *actual))]
    LimitReached { limit: Limit, max: u64, actual: Option<u64> },
    #[error(
        "the call passed more than {max} bytes to the store, the log and other imports; each use of one counts too"
    )]
    HandedOver { max: u64 },
    #[error("the read was canceled")]
    QueryCanceled,
    #[error("the module trapped{}: {trap}", if *instantiating { " while it was instantiated" } else { "" })]
    Trapped { instantiating: bool, trap: Trap },

    #[error(
        "the row id 9223372036854775807 is not available to a module (the largest one; SQLite would choose later ids at \
         random)"
    )]
    RowIdMax,
    #[error("{0}")]
    KeyTooLong(LongKey),
    #[error("more than five columns have the same name, for which SQLite makes up random ones; name them with AS")]
    RandomNames,
    /// SQLite rolled back the transaction. Its message is a result, because the engine's name contains SQLite's
    /// version.
    #[error(
        "the statement rolled back the transaction, which only the host may do ({sqlite}); do not use ROLLBACK in ON \
         CONFLICT or RAISE"
    )]
    TransactionLost { sqlite: String },

    #[error(
        "module {label} was activated for the engine [{engine}], and this host has [{own}], whose results could differ. Run the \
         version of Telegraft with that engine here; docs/operating/upgrade.md describes how a cluster moves to a new one"
    )]
    OtherEngine { label: String, engine: String, own: String },

    #[error(
        "rows of {table} refer to rows of {parent} that are not there, after the call dropped a table: put these rows into a \
         table of that name before the call ends, or change or delete those that refer to them before it drops the table"
    )]
    ReferencesLost { table: String, parent: String },
    /// A foreign key cannot be checked. SQLite's message is a result, because the engine's name contains SQLite's
    /// version.
    #[error("a foreign key to a table that the call dropped cannot be used any more: {sqlite}")]
    ReferenceUnusable { sqlite: String },
    #[error(
        "the schema would have {bytes} bytes: at most {max}, in which each table, index, view and trigger counts its text and \
         1024 bytes"
    )]
    SchemaTooLarge { bytes: u64, max: u64 },

    #[error("no module with digest {digest} is here; `telegraft module list` shows those that are")]
    RemoveUnknown { digest: String },
    #[error(
        "module {label} {digest} is active: activate another module first; it can be removed when no rollback needs it"
    )]
    RemoveActive { label: String, digest: String },
    #[error(
        "module {label} {digest} is needed for a rollback: it was active {rollbacks} {} ago. `telegraft module prune \
         --rollbacks {}` gives up the rollback to it, and older ones",
        activations(*rollbacks),
        rollbacks.saturating_sub(1)
    )]
    RemoveNeeded { label: String, digest: String, rollbacks: u64 },

    /// SQLite's message is a result, because the engine's name contains SQLite's version.
    #[error("the generated column {column} cannot be computed for a row that {table} already has: {sqlite}")]
    ColumnNotComputable { table: String, column: String, sqlite: String },

    #[error("the module cannot emit this event, or change this alarm: {0}")]
    BadOutput(BadOutput),

    #[error(
        "the machine has {max} modules, which is the most; `telegraft module prune` removes those that it does not need"
    )]
    TooManyModules { max: u64 },
    #[error(
        "the machine has activated modules of {max} names, which is the most; use one of these names, or another machine"
    )]
    TooManyNames { max: u64 },
    #[error("this write has crashed the hosts, so an operator had it recorded as failed: do not send it again")]
    Skipped,
    #[error("the machine is being renamed, replaced or dropped, or has been: try again")]
    Sealed,

    #[error("the module cannot make this call: {0}")]
    BadOutgoing(BadOutgoing),
    #[error("{method} is not a write, and machines can only call writes")]
    NotAWrite { method: String },
    #[error("the call must wait for earlier calls of its machine")]
    OutOfTurn,
    #[error("the calling machine has closed this route")]
    RouteClosed,
    #[error("the receiver has had this call before, and does not have its outcome any more")]
    OutcomeNotKept,

    /// An operator's statement cannot run. `why` is not a result: a machine without a module has no engine.
    #[error("{why}")]
    BadStatement { why: String },
    /// An operator's statement has failed for this row of its parameters, counted from 0. `why` is not a result.
    #[error("{why}")]
    RowRefused { row: u64, why: String },
    #[error(
        "a statement needs more than {} MiB of memory: have it use fewer long values at once, and not sort rows that have them",
        max >> 20
    )]
    StatementMemory { max: u64 },
    #[error(
        "the schema version rose from {from} to {to}, and module {active} offers no downgrade: activate a corrected module, or \
         give up the writes since then with `telegraft module rollback --discard-since-activation`"
    )]
    ReturnNoDowngrade { from: u32, to: u32, active: String },
    #[error("the active module has changed since the request: it was activated at index {at}, not {expected}")]
    ActivatedMeanwhile { at: u64, expected: u64 },
    #[error("the step of a revision has come after a later one")]
    LateStep,
    #[error("{0}")]
    BadFileUse(BadFileUse),

    /// Like [`Self::Module`], for a module that has set the failure's status.
    #[error("{message}")]
    ModuleStatus { code: Code, message: String, details: Vec<StatusDetail> },
    #[error("the module cannot answer in this way: {0}")]
    BadReply(BadReply),
    /// The read waits. The host runs it again when its data changes.
    #[error("the read has no answer yet, and can wait only if it is called by itself")]
    NotYet,
    /// The write was applied, and its effects are kept. The host answers its caller with this read.
    #[error("the write was applied, and its answer is that of the read {method}")]
    AnsweredByRead { method: String, request: Vec<u8> },
    #[error(
        "the write has expired: so many entries have followed its first attempt that a retry could apply it twice; read the \
         state to find out whether it was applied"
    )]
    AttemptTooOld,
    #[error(
        "the write's first attempt is {ahead_ms} ms ahead of the cluster's time: give it in milliseconds since the Unix epoch, \
         and check the client's clock"
    )]
    AttemptInFuture { ahead_ms: u64 },
    #[error(
        "the machine has forgotten this client's requests up to {highest}, so request {request} may have been applied before: \
         read the state to find out, and give a new write a higher request id or a new client id"
    )]
    RequestForgotten { request: u64, highest: u64 },
    #[error(
        "the machine has had {max} client ids {} within a day, and cannot track another one: use one client id for many \
         writes, or send the time of the write's first attempt (telegraft-first-attempt-ms)",
        if *is_of_caller { "of this caller" } else { "of all callers" }
    )]
    TooManyClients { max: u64, is_of_caller: bool },
    #[error(
        "the migration has failed on a copy but not on the machine, so its losses are unknown and nothing was changed: \
         repeat the command"
    )]
    FailedTrial,
}

fn activations(number: u64) -> &'static str {
    if number == 1 { "activation" } else { "activations" }
}

fn writes(number: u64) -> &'static str {
    if number == 1 { "write" } else { "writes" }
}

/// The message for a call that has exceeded a limit of `max`. Only the messages about the size of a reply or of a
/// module show `actual`.
fn limit_text(limit: Limit, max: u64, actual: Option<u64>) -> String {
    let name = limit.name();
    let actual = actual.unwrap_or_default();
    match limit {
        Limit::Fuel => format!("the call reached its limit of {max} units of fuel ({name})"),
        Limit::MemoryBytes => format!("the module reached its memory limit of {max} bytes ({name})"),
        Limit::ReplyBytes => format!("the module's reply of {actual} bytes is over the limit of {max} ({name})"),
        Limit::SqlSteps => format!("the call reached its limit of {max} SQL steps ({name})"),
        Limit::DatabaseBytes => format!("the machine's data would exceed its limit of {max} bytes ({name})"),
        Limit::Rows => format!("a query's result has more than {max} rows ({name})"),
        Limit::ResultBytes => format!("a query's result is over {max} bytes ({name})"),
        Limit::ModuleBytes => format!("the module has {actual} bytes, over the machine's limit of {max} ({name})"),
    }
}

impl Cause {
    /// The gRPC code for the client.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Module { code, .. } | Self::ModuleStatus { code, .. } => *code,
            Self::MalformedEntry
            | Self::AttemptInFuture { .. }
            | Self::EmptyCommand
            | Self::ClientIdTooLong { .. }
            | Self::RequestReused { .. }
            | Self::BadModuleDigest
            | Self::BadStatement { .. }
            | Self::UploadSize { .. }
            | Self::UploadEmptyPart
            | Self::UploadBeyondSize { .. }
            | Self::UploadDigestMismatch { .. }
            | Self::ReportDigestLength => Code::InvalidArgument,
            Self::ModuleUnknown { .. } | Self::RemoveUnknown { .. } => Code::NotFound,
            Self::AnswerNotKept { .. } | Self::OutcomeNotKept => Code::DataLoss,
            Self::NotAWrite { .. } => Code::Unimplemented,
            Self::MigrationFailed { cause, .. } => cause.code(),
            Self::LimitReached { limit: Limit::Fuel, .. } => Code::Aborted,
            Self::LimitReached { .. }
            | Self::HandedOver { .. }
            | Self::SchemaTooLarge { .. }
            | Self::StatementMemory { .. }
            | Self::TooManyModules { .. }
            | Self::TooManyNames { .. }
            | Self::TooManyClients { .. }
            | Self::BadFileUse(BadFileUse::TooMany)
            | Self::BadOutgoing(BadOutgoing::Output(BadOutput::TooMany { .. }))
            | Self::BadOutgoing(BadOutgoing::TooManyPending { .. } | BadOutgoing::TooLarge { .. })
            | Self::BadOutput(BadOutput::Payload { .. } | BadOutput::TooMany { .. }) => Code::ResourceExhausted,
            Self::QueryCanceled
            | Self::Skipped
            | Self::Sealed
            | Self::BadOutgoing(_)
            | Self::OutOfTurn
            | Self::RouteClosed
            | Self::BadOutput(_)
            | Self::Trapped { .. }
            | Self::RowIdMax
            | Self::KeyTooLong(_)
            | Self::RandomNames
            | Self::ActivatedMeanwhile { .. }
            | Self::LateStep
            | Self::FailedTrial
            | Self::BadFileUse(_)
            | Self::BadReply(_)
            | Self::AttemptTooOld
            | Self::RequestForgotten { .. }
            | Self::TransactionLost { .. } => Code::Aborted,
            Self::DeferredForeignKey
            | Self::NoModuleActive
            | Self::ModuleInvalid { .. }
            | Self::ModuleUnusable { .. }
            | Self::SchemaOlder { .. }
            | Self::UploadOutOfOrder { .. }
            | Self::UploadNotBegun { .. }
            | Self::RollbackNoModule
            | Self::RollbackFromAnother { .. }
            | Self::RollbackNothingBefore { .. }
            | Self::RollbackToAnother { .. }
            | Self::RollbackDiscards { .. }
            | Self::RollbackNoDowngrade { .. }
            | Self::ReturnNoDowngrade { .. }
            | Self::RollbackNothingKept { .. }
            | Self::KeptStateRefused { .. }
            | Self::OtherEngine { .. }
            | Self::ReferencesLost { .. }
            | Self::ReferenceUnusable { .. }
            | Self::RemoveActive { .. }
            | Self::RemoveNeeded { .. }
            | Self::RowRefused { .. }
            | Self::NotYet
            | Self::AnsweredByRead { .. }
            | Self::ColumnNotComputable { .. } => Code::FailedPrecondition,
        }
    }

    /// The variant's name in capitals, for programs. It stays the same when the text changes.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Module { .. } | Self::ModuleStatus { .. } => "MODULE",
            Self::MalformedEntry => "MALFORMED_ENTRY",
            Self::EmptyCommand => "EMPTY_COMMAND",
            Self::ClientIdTooLong { .. } => "CLIENT_ID_TOO_LONG",
            Self::DeferredForeignKey => "DEFERRED_FOREIGN_KEY",
            Self::RequestReused { .. } => "REQUEST_REUSED",
            Self::AnswerNotKept { .. } => "ANSWER_NOT_KEPT",
            Self::NoModuleActive => "NO_MODULE_ACTIVE",
            Self::BadModuleDigest => "BAD_MODULE_DIGEST",
            Self::ModuleUnknown { .. } => "MODULE_UNKNOWN",
            Self::ModuleInvalid { .. } => "MODULE_INVALID",
            Self::ModuleUnusable { .. } => "MODULE_UNUSABLE",
            Self::SchemaOlder { .. } => "SCHEMA_OLDER",
            Self::MigrationFailed { .. } => "MIGRATION_FAILED",
            Self::UploadSize { .. } => "UPLOAD_SIZE",
            Self::UploadEmptyPart => "UPLOAD_EMPTY_PART",
            Self::UploadOutOfOrder { .. } => "UPLOAD_OUT_OF_ORDER",
            Self::UploadNotBegun { .. } => "UPLOAD_NOT_BEGUN",
            Self::UploadBeyondSize { .. } => "UPLOAD_BEYOND_SIZE",
            Self::UploadDigestMismatch { .. } => "UPLOAD_DIGEST_MISMATCH",
            Self::RollbackNoModule => "ROLLBACK_NO_MODULE",
            Self::RollbackFromAnother { .. } => "ROLLBACK_FROM_ANOTHER",
            Self::RollbackNothingBefore { .. } => "ROLLBACK_NOTHING_BEFORE",
            Self::RollbackToAnother { .. } => "ROLLBACK_TO_ANOTHER",
            Self::RollbackDiscards { .. } => "ROLLBACK_DISCARDS",
            Self::RollbackNoDowngrade { .. } => "ROLLBACK_NO_DOWNGRADE",
            Self::RollbackNothingKept { .. } => "ROLLBACK_NOTHING_KEPT",
            Self::KeptStateRefused { .. } => "KEPT_STATE_REFUSED",
            Self::ReportDigestLength => "REPORT_DIGEST_LENGTH",
            Self::LimitReached { .. } => "LIMIT_REACHED",
            Self::HandedOver { .. } => "HANDED_OVER",
            Self::QueryCanceled => "QUERY_CANCELED",
            Self::Trapped { .. } => "TRAPPED",
            Self::RowIdMax => "ROW_ID_MAX",
            Self::KeyTooLong(_) => "KEY_TOO_LONG",
            Self::RandomNames => "RANDOM_NAMES",
            Self::TransactionLost { .. } => "TRANSACTION_LOST",
            Self::OtherEngine { .. } => "OTHER_ENGINE",
            Self::ReferencesLost { .. } => "REFERENCES_LOST",
            Self::ReferenceUnusable { .. } => "REFERENCE_UNUSABLE",
            Self::SchemaTooLarge { .. } => "SCHEMA_TOO_LARGE",
            Self::RemoveUnknown { .. } => "REMOVE_UNKNOWN",
            Self::RemoveActive { .. } => "REMOVE_ACTIVE",
            Self::RemoveNeeded { .. } => "REMOVE_NEEDED",
            Self::ColumnNotComputable { .. } => "COLUMN_NOT_COMPUTABLE",
            Self::BadOutput(_) => "BAD_OUTPUT",
            Self::TooManyModules { .. } => "TOO_MANY_MODULES",
            Self::TooManyNames { .. } => "TOO_MANY_NAMES",
            Self::Skipped => "SKIPPED",
            Self::Sealed => "SEALED",
            Self::BadOutgoing(_) => "BAD_OUTGOING_CALL",
            Self::NotAWrite { .. } => "NOT_A_WRITE",
            Self::OutOfTurn => "OUT_OF_TURN",
            Self::RouteClosed => "ROUTE_CLOSED",
            Self::OutcomeNotKept => "OUTCOME_NOT_KEPT",
            Self::BadStatement { .. } => "BAD_STATEMENT",
            Self::RowRefused { .. } => "ROW_REFUSED",
            Self::StatementMemory { .. } => "STATEMENT_MEMORY",
            Self::ReturnNoDowngrade { .. } => "RETURN_NO_DOWNGRADE",
            Self::ActivatedMeanwhile { .. } => "ACTIVATED_MEANWHILE",
            Self::LateStep => "LATE_STEP",
            Self::BadFileUse(_) => "BAD_FILE_USE",
            Self::BadReply(_) => "BAD_REPLY",
            Self::NotYet => "NOT_YET",
            Self::AnsweredByRead { .. } => "ANSWERED_BY_READ",
            Self::AttemptTooOld => "ATTEMPT_TOO_OLD",
            Self::AttemptInFuture { .. } => "ATTEMPT_IN_FUTURE",
            Self::RequestForgotten { .. } => "REQUEST_FORGOTTEN",
            Self::TooManyClients { .. } => "TOO_MANY_CLIENTS",
            Self::FailedTrial => "FAILED_TRIAL",
        }
    }

    /// Whether the call has not failed, but has put off its answer.
    #[must_use]
    pub fn defers_answer(&self) -> bool {
        matches!(self, Self::NotYet | Self::AnsweredByRead { .. })
    }

    /// The limit of the machine that was exceeded, which an operator can raise; `None` for other causes.
    #[must_use]
    pub fn limit(&self) -> Option<Limit> {
        match self {
            Self::LimitReached { limit, .. } => Some(*limit),
            Self::MigrationFailed { cause, .. } => cause.limit(),
            _ => None,
        }
    }

    /// The parts that are results, encoded for the effect digest: the cause's number and its values.
    #[must_use]
    pub fn for_digest(&self) -> Vec<u8> {
        self.without_details().encode()
    }

    /// All values, encoded for [`Cause::decode`]. Includes those that are not results, so that a repeated request gets
    /// the same answer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // This cannot fail, because the buffer is in memory and every type here can be encoded.
        postcard::to_vec(self).unwrap_or_default()
    }

    /// Decodes the result of [`Cause::encode`]; `None` for other bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes_exact(bytes).ok()
    }

    /// The cause without texts that are not results.
    fn without_details(&self) -> Self {
        let nothing = String::new;
        match self.clone() {
            Self::ModuleUnusable { digest, flaw, .. } => Self::ModuleUnusable { digest, flaw, details: nothing() },
            Self::KeptStateRefused { .. } => Self::KeptStateRefused { details: nothing() },
            Self::BadStatement { .. } => Self::BadStatement { why: nothing() },
            Self::RowRefused { row, .. } => Self::RowRefused { row, why: nothing() },
            Self::MigrationFailed { migration, label, cause } => {
                Self::MigrationFailed { migration, label, cause: Box::new(cause.without_details()) }
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_decoded() {
        let inner = Cause::LimitReached { limit: Limit::ReplyBytes, max: 5, actual: Some(9) };
        let migration = Migration::Init;
        let label = "chat 2".to_owned();
        let cause = Cause::MigrationFailed { migration, label, cause: Box::new(inner) };
        let encoded = cause.encode();
        assert_eq!(Cause::decode(&encoded), Some(cause));
        assert_eq!(Cause::decode(encoded.split_last().unwrap().1), None);
        assert_eq!(Cause::decode(&[encoded.as_slice(), &[0]].concat()), None);
        assert_eq!(Cause::decode(b"the text of an older version"), None);
    }

    #[test]
    fn words_that_are_no_result_do_not_enter_the_digest() {
        let unusable = |details: &str| Cause::ModuleUnusable {
            digest: "ab".to_owned(),
            flaw: Flaw::NotWasm,
            details: details.to_owned(),
        };
        assert_eq!(unusable("old words").for_digest(), unusable("new words").for_digest());
        assert_ne!(unusable("old words").encode(), unusable("new words").encode());
        let module = |message: &str| Cause::Module { code: Code::NotFound, message: message.to_owned() };
        assert_ne!(module("no such user").for_digest(), module("no user").for_digest());
    }

    #[test]
    fn a_migration_is_refused_for_what_went_wrong_in_it() {
        let inner = Cause::LimitReached { limit: Limit::Rows, max: 7, actual: None };
        let migration = Migration::Downgrade;
        let label = "a 1".to_owned();
        let cause = Cause::MigrationFailed { migration, label, cause: Box::new(inner.clone()) };
        assert_eq!((cause.code(), cause.limit()), (inner.code(), Some(Limit::Rows)));
        assert_eq!(cause.to_string(), format!("the downgrade by module a 1 failed: {inner}"));
    }
}
