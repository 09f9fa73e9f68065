//! The replicated state machine: applies committed log entries to a module and its database. Implements the ports
//! [`Machine`](telegraft_ports::Machine) ([`SqliteMachine`]) and [`Queries`](telegraft_ports::Queries)
//! ([`MachineReader`]).
//!
//! A machine is a module (a Wasm component, run by `telegraft-wasm`) with one SQLite database (opened by
//! `telegraft-sqlite`). This crate makes it *replicated*: it applies the entries of the log in order, each exactly
//! once, so that every replica reaches the same state.
//!
//! # How an entry becomes state
//!
//! [`open()`] returns the writing and the reading half. [`SqliteMachine`] applies a batch of entries in one SQLite
//! transaction, which also updates the applied index, and each entry in a savepoint. A fresh instance of the active
//! module handles a call, because the memory of an instance is not state. The module's reply is the entry's outcome. If
//! the module rejects the call, traps, or exceeds a limit, only its entry is undone, and the reason is the outcome. Any
//! other failure is a `MachineFault`, after which the machine refuses all work and the node stops.
//!
//! # The modules
//!
//! Each module uses only modules above it.
//!
//! | module | what it is |
//! |---|---|
//! | `crashes` | what a machine does about entries that end its process |
//! | `options` | the settings of a host's machines; the engine's name |
//! | `engine_rules` | in what the engines of earlier releases differ, for replays of their archives |
//! | `state` | the machine's own tables (`state/schema.rs` lists them) and the parts of them that are kept in memory |
//! | `agree` | the effect digest, checkpoints that compare it, and the digest of the whole state |
//! | `outcomes` | the record of each applied entry, which a replay of the archive follows |
//! | `measure` | the cost of calls, for trials and benchmarks |
//! | `core` | the machine in this process, divided by lifetime: the process, the open transaction |
//! | `call` | calls of the module for an entry |
//! | `statement` | an operator's SQL, which needs no module |
//! | `modules` | upload, activation, rollback and removal of modules |
//! | `sending` | what the leader does next with the machine's calls of servers and other machines, without I/O |
//! | `read`, `load` | reads, which run concurrently with apply; loading a machine's state at its start |
//! | `snapshots` | the whole state in files, and its replacement; backups, and segments of the log |
//! | `apply` | entries, transactions, halting, short reads between entries; in `apply/reuse`, the audit of reused instances and replays |
//! | `open` | opening a machine |
//! | [`trial`] | trials of another module, explanations of entries, and shrinking, on copies of the state |
//!
//! Start reading at `apply_batch` in `apply`.
//!
//! # Why replicas agree
//!
//! Writes are replicated, not their effects, so applying an entry must give the same outcome, data and limits
//! everywhere.
//!
//! - `telegraft-wasm` makes Wasm deterministic, and `telegraft-sqlite` SQL, including what both charge.
//! - [`Limits`] are part of the activation entry and later ones. A host's own configuration
//!   ([`MachineOptions`], and `CompilerOptions`) decides only what is refused before it is
//!   replicated.
//! - Remembered answers and modules are bounded by indexes, limits and constants.
//! - A rejection's cause is a result too, so it contains no addresses and nothing that depends on the engine's state.
//!   (SQLite's messages come from the library that is compiled in, so hosts with different versions have different
//!   names of their engines: [`engine_name`].)
//!
//! [`MachineReader::state_digest`] hashes the whole state, to compare replicas.
//!
//! # Modules
//!
//! A module is uploaded through the log in chunks, and is identified by its SHA-256. When it is complete, its
//! compilation begins in the background. An activation entry switches to it, or is refused, at the same index on all
//! replicas. Schema versions are kept **by module name**: activating a module with another name leaves the tables of
//! the first unchanged, so a machine can switch from one module to another and back, and keep its data. `init` runs if
//! the name is new to the machine (`from-schema` is none) or its schema version has risen; a lower version than the
//! name's last one is refused. All modules of a machine share one set of tables, and must choose different names for
//! theirs.
//!
//! The checks before an upload are repeated at activation, because no host may trust the one that uploaded the module.
//!
//! # Sessions
//!
//! The answer to a request with a client id is kept for [`SESSION_ENTRIES`] entries, and returned again if the same
//! client repeats the request. A later repetition is refused, by the time of its first attempt or by its request id.
//!
//! # Events and alarms
//!
//! What a module emits or sets is collected with the entry's other effects, and stored in the same savepoint. A host
//! hears of events as soon as they are applied ([`MachineReader::listen`]), reads older ones from the database
//! ([`MachineReader::events`]), and filters both with a [`Subscription`].
//!
//! # Live reads
//!
//! [`LiveReads`] hears which rows entries change, and runs the reads again that may have used them.
//!
//! # Calls
//!
//! A module's calls of HTTP servers and other machines are stored like its alarms. This crate sends nothing, so neither
//! does a trial. A leader hears of them as soon as they are applied ([`MachineReader::listen_to_calls`]), and a
//! [`Sender`] tells it what to send and which entries to propose.
//!
//! # Files
//!
//! A machine has a row for each uploaded file ([`StoredFile`]), and never its bytes. A host may remove those once the
//! row is [`FileState::Deleted`], which no entry undoes. Reads get their links from the host's [`Linker`].
//!
//! # Durability and snapshots
//!
//! A commit survives a crash of the process at once, and a power loss after
//! [`make_durable`](telegraft_ports::Machine::make_durable): the log has what is lost before that. A snapshot is a
//! state of the database, in files ([`SnapshotFolder`]), never in memory. Restoring it replaces another machine's
//! database; a crash leaves the old state or the new one.
//!
//! # Not included
//!
//! Wall-clock limits: fuel and SQL steps bound every call.

#![deny(unsafe_code)]
#![warn(missing_docs)]
#![allow(rustdoc::private_intra_doc_links)]

mod agree;
mod apply;
mod call;
mod core;
mod crashes;
mod engine_rules;
mod load;
mod measure;
mod modules;
mod open;
mod options;
mod outcomes;
mod read;
mod sending;
mod snapshots;
mod state;
mod statement;
pub mod trial;

pub use self::{
    apply::{
        machine::SqliteMachine,
        outputs::{can_be_watched, sql_value},
        policy::CommitPolicy,
    },
    crashes::{CrashHalt, Failpoint, entry_being_applied, mark_skipped, set_entry_being_applied},
    engine_rules::is_first_engine,
    modules::catalog::{MODULES_MAX, NAMES_MAX, UPLOADS_MAX},
    open::{check_database, open, open_or_rebuild, open_with},
    options::{
        HostEnvironment, MachineOptions, ReadClock, SESSION_ENTRIES, engine_name, keep_temporary_files_in,
        rename_engine,
    },
    outcomes::{files::OutcomeFolder, record::OutcomeRecord, recorder::RecordComparison},
    read::{
        export::Export,
        indexes::compare_indexes_in_folder,
        live::OutsideWindow,
        live_reads::{LIVE_BYTES_MAX, LiveDigest, LiveEnd, LiveLane, LiveReads, LiveUpdate, LiveWork},
        reader::{LimitsAndUsage, MachineReader, calls_in_folder, check_restored_folder},
        retries::EarlierAttempt,
        select::{SelectAnswer, SelectError, SelectResult},
        short::{Read, ReadAnswer},
        subscription::{BadPosition, Position, RewoundSubscription, Subscription},
    },
    sending::{
        attempt::Attempt,
        dropping::{DropStep, NameHolder},
        requests::REPEATED_HEADER,
        results::FailureCode,
        retries::{RetryPauses, RetryState},
        sender::{Sender, Task},
        shipment::{
            DeliveryRejection, Receiver, SHIPMENT_CALLS_MAX, Shipment, ShipmentOutcome, Step,
            add_outcome_to_reply as answer_delivery, command_of as delivery_command,
        },
        slot::Slot,
    },
    snapshots::{
        arrival::has_arrived_intact,
        backup::{
            BackupFile, BackupInfo, BackupLabel, BackupLine, BackupState, BadBackup, back_up, back_up_images,
            back_up_without_modules, bootstrap_from_backup, inspect as inspect_backup, mark_unreleased, module_entry,
            read_backup,
        },
        check::ScrubReport,
        cluster_backup::{ClusterInfo, SavedMachine, inspect_cluster_backup, is_cluster_backup, verify_cluster_backup},
        cluster_writer::ClusterWriter,
        files::{BUNDLE, SnapshotFolder, decode_snapshot_info, encode_snapshot_info},
        images::MachineImages,
        segment::{BadSegment, Segment},
        take::DamagedKept,
    },
    state::{
        active::ActiveModule,
        attempts::ALARM_ATTEMPTS_MAX,
        calls::{
            CALLS_MAX, CallTotals,
            ledger::{Exchanges, Fact, Ledger, LedgerSnapshot},
            list::CallFilter,
            names::UNSENT_HEADERS,
            parts::wants_parts,
            peers::{origin_id, origin_in_same_cluster},
            pending::{DROP_METHOD, IDEMPOTENCY_KEY, is_drop, stream_of},
            routes::Route,
        },
        detail::{Detail as HistoryDetail, Part as HistoryPart},
        files::FileTotals,
        history::{HISTORY_LINES_MAX as HISTORY_KEPT, HistoryEvent, HistoryRecord},
        live::{
            AlarmSummary, EventWindow, EventsAndAlarms, WATCHED_TABLES_MAX,
            alarms::AlarmKey,
            events::{EntryEvents, EventRange},
        },
        published::{CallChange, CallListener, ChangeListener, Listener},
        record::ModuleRecord,
        sessions::{CLIENT_ID_BYTES_MAX, REPLY_BYTES_KEPT_MAX},
        settings::{InheritedVersion, Settings, Source as SettingSource},
    },
    statement::{row_violation, says_table_is_missing},
};
pub use telegraft_ports::Limits;
pub use telegraft_sqlite::{
    BackgroundWork, CHANGES_PREFIX, CHECKPOINT_BYTES, DuplicatedIndex, IndexFindings, Mark, Output, Rows,
    SQL_BYTES_MAX, THREAD_STACK_BYTES, TracedStatement, Value, check_library as check_sqlite, enable_memory_budgets,
    follow_anchors, keep_less_memory, quote, return_free_memory, stop_counting_memory,
    stored_files::{FileState, Linker, StoredFile},
};
pub use telegraft_states::{
    CHUNK_BYTES, FileImage, Image, IoThrottle, check_space,
    chunk::{ChunkCopy, ChunkId},
};
