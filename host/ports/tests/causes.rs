//! Compares the results in rejections with a golden file. It has examples of every cause, each with its number, name,
//! code, bytes in the effect digest, and text.
//!
//! If a number, a code or the bytes for the digest differ from the file, results have changed: raise the engine's
//! settings number (`host/machine/src/options.rs`) in the same commit; `host/machine/tests/machine/golden.rs` requires
//! it. A name is for programs: clients may depend on it. A text may change freely. `UPDATE_GOLDENFILES=1 make test
//! IN=causes` writes the file again.

use std::{collections::BTreeSet, fmt::Write as _};

use telegraft_ports::{
    Cause, Code,
    cause::{BadFileUse, BadOutgoing, BadOutput, BadReply, Flaw, Limit, LongKey, Migration, StatusDetail, Trap},
};

const GOLDEN: &str = include_str!("causes.txt");

const HEAD: &str = "\
# Examples of every cause: number, name and code; the bytes for the effect digest; the text.
# Number, code and bytes are results: where one changes, raise the engine's settings number
# (host/machine/src/options.rs). The text may change freely.
# Written by host/ports/tests/causes.rs with UPDATE_GOLDENFILES=1.
";

/// Lists all variants of an enum. Does not compile if one is missing.
macro_rules! all {
    ($name:ident: $kind:ident = $($variant:ident),+ $(,)?) => {
        const $name: [$kind; [$(stringify!($variant)),+].len()] = {
            const fn _exhaustive(value: &$kind) {
                match value { $($kind::$variant => (),)+ }
            }
            [$($kind::$variant),+]
        };
    };
}

all!(
    CODES: Code = InvalidArgument,
    NotFound,
    AlreadyExists,
    PermissionDenied,
    ResourceExhausted,
    FailedPrecondition,
    Aborted,
    OutOfRange,
    Unimplemented,
    Internal,
    DataLoss,
    Unauthenticated,
    Cancelled,
    Unknown,
    DeadlineExceeded,
    Unavailable
);
all!(
    FLAWS: Flaw = NotWasm,
    CoreModule,
    TooComplex,
    ForeignImport,
    WrongWorld,
    Undescribed,
    BadDescription,
    TooLarge
);
all!(MIGRATIONS: Migration = Init, Downgrade);
all!(
    LIMITS: Limit = Fuel,
    MemoryBytes,
    ReplyBytes,
    SqlSteps,
    DatabaseBytes,
    Rows,
    ResultBytes,
    ModuleBytes
);
all!(
    TRAPS: Trap = Unreachable,
    StackOverflow,
    MemoryOutOfBounds,
    Misaligned,
    UndefinedElement,
    BadSignature,
    IntegerOverflow,
    DivisionByZero,
    BadConversion,
    OutOfFuel,
    AllocationTooLarge,
    BrokeComponentModel,
    Exited,
    UnavailableWasi,
    TooManyHandles
);

/// Examples of the cause after this one, by number; empty after the last. A new variant does not compile without an arm
/// here.
#[rustfmt::skip]
fn examples_after(cause: &Cause) -> Vec<Cause> {
    let text = |text: &str| text.to_owned();
    let digest = "ab".repeat(32);
    let below = "cd".repeat(32);
    let reached = |limit, actual| Cause::LimitReached { limit, max: 300, actual };
    let failed = |migration| {
        let inner = Cause::LimitReached { limit: Limit::SqlSteps, max: 300, actual: None };
        Cause::MigrationFailed { migration, label: "chat 2".to_owned(), cause: Box::new(inner) }
    };
    match cause {
        Cause::Module { .. } => vec![Cause::MalformedEntry],
        Cause::MalformedEntry => vec![Cause::EmptyCommand],
        Cause::EmptyCommand => vec![Cause::ClientIdTooLong { bytes: 300, max: 64 }],
        Cause::ClientIdTooLong { .. } => vec![Cause::DeferredForeignKey],
        Cause::DeferredForeignKey => vec![Cause::RequestReused { client: text("c"), request: 7, first: 300 }],
        Cause::RequestReused { .. } => vec![Cause::AnswerNotKept { client: text("c"), request: 7, first: 300 }],
        Cause::AnswerNotKept { .. } => vec![Cause::NoModuleActive],
        Cause::NoModuleActive => vec![Cause::BadModuleDigest],
        Cause::BadModuleDigest => vec![Cause::ModuleUnknown { digest }],
        Cause::ModuleUnknown { .. } => vec![Cause::ModuleInvalid { digest }],
        Cause::ModuleInvalid { .. } => {
            FLAWS.map(|flaw| Cause::ModuleUnusable { digest: digest.clone(), flaw, details: text("why") }).to_vec()
        }
        Cause::ModuleUnusable { .. } => {
            vec![Cause::SchemaOlder { name: text("chat"), version: text("1"), schema: 1, last: 2 }]
        }
        Cause::SchemaOlder { .. } => MIGRATIONS.map(failed).to_vec(),
        Cause::MigrationFailed { .. } => vec![Cause::UploadSize { size: 0, max: 300 }],
        Cause::UploadSize { .. } => vec![Cause::UploadEmptyPart],
        Cause::UploadEmptyPart => {
            vec![Cause::UploadOutOfOrder { digest, received: 1, size: 300, offset: 2, said: 301 }]
        }
        Cause::UploadOutOfOrder { .. } => vec![Cause::UploadNotBegun { digest, offset: 2 }],
        Cause::UploadNotBegun { .. } => vec![Cause::UploadBeyondSize { end: 301, size: 300 }],
        Cause::UploadBeyondSize { .. } => vec![Cause::UploadDigestMismatch { digest }],
        Cause::UploadDigestMismatch { .. } => vec![Cause::RollbackNoModule],
        Cause::RollbackNoModule => vec![Cause::RollbackFromAnother { active: text("chat 2"), digest, meant: below }],
        Cause::RollbackFromAnother { .. } => vec![Cause::RollbackNothingBefore { active: text("chat 2") }],
        Cause::RollbackNothingBefore { .. } => vec![Cause::RollbackToAnother { active: text("chat 2"), below }],
        Cause::RollbackToAnother { .. } => [1, 2]
            .map(|commands| Cause::RollbackDiscards { from: 1, to: 2, at: 300, active: text("chat 2"), commands })
            .to_vec(),
        Cause::RollbackDiscards { .. } => {
            vec![Cause::RollbackNoDowngrade { from: 1, to: 2, at: 300, active: text("chat 2") }]
        }
        Cause::RollbackNoDowngrade { .. } => vec![Cause::RollbackNothingKept { active: text("chat 2"), at: 300 }],
        Cause::RollbackNothingKept { .. } => vec![Cause::KeptStateRefused { details: text("why") }],
        Cause::KeptStateRefused { .. } => vec![Cause::ReportDigestLength],
        Cause::ReportDigestLength => LIMITS
            .map(|limit| reached(limit, matches!(limit, Limit::ReplyBytes | Limit::ModuleBytes).then_some(301)))
            .to_vec(),
        Cause::LimitReached { .. } => vec![Cause::HandedOver { max: 300 }],
        Cause::HandedOver { .. } => vec![Cause::QueryCanceled],
        Cause::QueryCanceled => {
            let starts = [Cause::Trapped { instantiating: true, trap: Trap::Unreachable }];
            starts.into_iter().chain(TRAPS.map(|trap| Cause::Trapped { instantiating: false, trap })).collect()
        }
        Cause::Trapped { .. } => vec![Cause::RowIdMax],
        Cause::RowIdMax => {
            let computed = text("t_by_length");
            let table = text("t");
            let index = text("t_by_k");
            let keys = [
                LongKey::Computed { table: table.clone(), index: computed, max: 8192 },
                LongKey::Row { table: table.clone(), bytes: 8193, max: 8192 },
                LongKey::Index { index, table, bytes: 8193, max: 8192 },
            ];
            keys.map(Cause::KeyTooLong).to_vec()
        }
        Cause::KeyTooLong(LongKey::Computed { .. } | LongKey::Row { .. } | LongKey::Index { .. }) => {
            vec![Cause::RandomNames]
        }
        Cause::RandomNames => vec![Cause::TransactionLost { sqlite: text("UNIQUE constraint failed: t.k") }],
        Cause::TransactionLost { .. } => {
            let engine = text("wasmtime 1");
            let own = text("wasmtime 2");
            vec![Cause::OtherEngine { label: text("chat 2"), engine, own }]
        }
        Cause::OtherEngine { .. } => vec![Cause::ReferencesLost { table: text("book"), parent: text("author") }],
        Cause::ReferencesLost { .. } => {
            vec![Cause::ReferenceUnusable { sqlite: text("foreign key mismatch - \"book\" referencing \"author\"") }]
        }
        Cause::ReferenceUnusable { .. } => vec![Cause::SchemaTooLarge { bytes: 5_000_000, max: 4_194_304 }],
        Cause::SchemaTooLarge { .. } => vec![Cause::RemoveUnknown { digest }],
        Cause::RemoveUnknown { .. } => vec![Cause::RemoveActive { label: text("chat 2"), digest }],
        Cause::RemoveActive { .. } => vec![Cause::RemoveNeeded { label: text("chat 1"), digest, rollbacks: 2 }],
        Cause::RemoveNeeded { .. } => {
            vec![Cause::ColumnNotComputable { table: text("t"), column: text("g"), sqlite: text("malformed JSON") }]
        }
        Cause::ColumnNotComputable { .. } => BAD_OUTPUTS.map(Cause::BadOutput).to_vec(),
        Cause::BadOutput(_) => vec![Cause::TooManyModules { max: 1_000 }],
        Cause::TooManyModules { .. } => vec![Cause::TooManyNames { max: 1_000 }],
        Cause::TooManyNames { .. } => vec![Cause::Skipped],
        Cause::Skipped => vec![Cause::Sealed],
        Cause::Sealed => bad_outgoing().map(Cause::BadOutgoing).to_vec(),
        Cause::BadOutgoing(_) => vec![Cause::NotAWrite { method: text("kv.v1.Kv/Get") }],
        Cause::NotAWrite { .. } => vec![Cause::OutOfTurn],
        Cause::OutOfTurn => vec![Cause::RouteClosed],
        Cause::RouteClosed => vec![Cause::OutcomeNotKept],
        Cause::OutcomeNotKept => vec![Cause::BadStatement { why: text("no such table: t") }],
        Cause::BadStatement { .. } => vec![Cause::RowRefused { row: 7, why: text("UNIQUE constraint failed: t.k") }],
        Cause::RowRefused { .. } => vec![Cause::StatementMemory { max: 256 << 20 }],
        Cause::StatementMemory { .. } => vec![Cause::ReturnNoDowngrade { from: 1, to: 2, active: text("chat 2") }],
        Cause::ReturnNoDowngrade { .. } => vec![Cause::ActivatedMeanwhile { at: 300, expected: 2 }],
        Cause::ActivatedMeanwhile { .. } => vec![Cause::LateStep],
        Cause::LateStep => BAD_FILE_USES.map(Cause::BadFileUse).to_vec(),
        Cause::BadFileUse(_) => {
            let details = vec![StatusDetail { type_url: text("type.googleapis.com/a.B"), value: vec![8, 1] }];
            vec![Cause::ModuleStatus { code: Code::Unavailable, message: text("busy"), details }]
        }
        Cause::ModuleStatus { .. } => BAD_REPLIES.map(Cause::BadReply).to_vec(),
        Cause::BadReply(_) => vec![Cause::NotYet],
        Cause::NotYet => vec![Cause::AnsweredByRead { method: text("a.B/C"), request: vec![8, 1] }],
        Cause::AnsweredByRead { .. } => vec![Cause::AttemptTooOld],
        Cause::AttemptTooOld => vec![Cause::AttemptInFuture { ahead_ms: 3_000 }],
        Cause::AttemptInFuture { .. } => vec![Cause::RequestForgotten { request: 3, highest: 17 }],
        Cause::RequestForgotten { .. } => vec![Cause::TooManyClients { max: 100_000, is_of_caller: true }],
        Cause::TooManyClients { .. } => vec![Cause::FailedTrial],
        Cause::FailedTrial => Vec::new(),
    }
}

fn bad_outgoing() -> [BadOutgoing; 13] {
    let text = str::to_owned;
    [
        BadOutgoing::Output(BadOutput::OutsideWrite),
        BadOutgoing::TooManyPending { max: 250_000 },
        BadOutgoing::TooLarge { part: text("value"), bytes: 70_000, max: 65_536 },
        BadOutgoing::Handler,
        BadOutgoing::Method { method: text("post") },
        BadOutgoing::Url,
        BadOutgoing::HeaderName { name: text("a b") },
        BadOutgoing::HostsHeader { name: text("host") },
        BadOutgoing::HeaderValue { name: text("accept") },
        BadOutgoing::Secret { name: text("authorization") },
        BadOutgoing::Timeout { ms: 400_000, max: 300_000 },
        BadOutgoing::Machine { name: text("Bank") },
        BadOutgoing::MachineMethod { method: text("Credit") },
    ]
}

const BAD_FILE_USES: [BadFileUse; 3] = [BadFileUse::ChangeInRead, BadFileUse::LinkInWrite, BadFileUse::TooMany];

const BAD_REPLIES: [BadReply; 9] = [
    BadReply::WaitOutsideRead,
    BadReply::AnswerOutsideWrite,
    BadReply::NotARead,
    BadReply::LongRequest { bytes: 3_000, max: 2_048 },
    BadReply::UnknownCode { code: 17 },
    BadReply::TooManyDetails { count: 16, bytes: 2_048 },
    BadReply::HostsDetail,
    BadReply::MalformedStep,
    BadReply::LongCursor { bytes: 70_000, max: 65_536 },
];

const BAD_OUTPUTS: [BadOutput; 5] = [
    BadOutput::OutsideWrite,
    BadOutput::Name { max: 256 },
    BadOutput::ReservedTopic,
    BadOutput::Payload { bytes: 70_000, max: 65_536 },
    BadOutput::TooMany { count: 10_000, bytes: 4_194_304 },
];

fn examples() -> Vec<Vec<Cause>> {
    let mut all = vec![CODES.map(|code| Cause::Module { code, message: "no such user".to_owned() }).to_vec()];
    while let Some(last) = all.last().and_then(|causes| causes.last()) {
        let next = examples_after(last);
        if next.is_empty() {
            break;
        }
        all.push(next);
    }
    all
}

fn number(cause: &Cause) -> u8 {
    let encoded = cause.for_digest();
    assert!(encoded[0] < 0x80, "numbers from 128 on have two bytes: decode them here");
    encoded[0]
}

#[test]
fn numbers_are_the_order_and_names_are_unique() {
    let all = examples();
    for (at, causes) in (0..).zip(&all) {
        assert!(causes.iter().all(|cause| number(cause) == at), "{causes:?}");
    }
    let names: BTreeSet<&str> = all.iter().flatten().map(Cause::name).collect();
    // Clients need not know whether a module has set its failure's status, so both causes are `MODULE`.
    assert_eq!(names.len(), all.len() - 1);
}

#[test]
fn every_cause_is_as_the_golden_file_has_it() {
    let mut lines = HEAD.to_owned();
    for cause in examples().into_iter().flatten() {
        let hex = cause.for_digest().iter().fold(String::new(), |mut hex, byte| {
            write!(hex, "{byte:02x}").unwrap();
            hex
        });
        assert_eq!(Cause::decode(&cause.encode()).as_ref(), Some(&cause));
        let number = number(&cause);
        let name = cause.name();
        let code = cause.code();
        writeln!(lines, "\n{number} {name} {code:?} {}\n{hex}\n{cause}", code as i32).unwrap();
    }
    if std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1") {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/causes.txt"), &lines).unwrap();
        return;
    }
    for (line, (found, golden)) in (1..).zip(lines.lines().zip(GOLDEN.lines())) {
        assert_eq!(found, golden, "line {line} of causes.txt: see the head of this test for what to do");
    }
    assert_eq!(lines.lines().count(), GOLDEN.lines().count(), "causes.txt has not all examples, or too many");
}
