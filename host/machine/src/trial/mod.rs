//! Trials: show what another module would do to this machine before it is activated. They run on copies, in a folder of
//! their own, with the code that applies entries: a machine is opened over the copy and applies made-up entries (the
//! upload, the activation) at the indexes that they would have. Nothing is simulated, and nothing is replicated.
//!
//! - [`Trial::dry_run`]: the activation on a copy of the live state; [`dry_run_on_empty`] needs no machine.
//! - [`Trial::compare_code`]: the migrations and the service of a module beside those of the active one, without a copy.
//! - [`Trial::migration_size`]: the disk space that such an activation needs.
//! - [`Trial::dry_run_statement`]: an operator's statement on such a copy.
//! - [`Trial::rehearse`]: the newest writes of the log, replayed by the modules that were active and by the new one, on
//!   two copies of the state before them.
//! - [`Trial::with_state_at`]: reads of an older state, which is rebuilt like that of a rehearsal.
//! - [`Trial::explain`]: one entry, applied again to such a state, with a trace.
//! - [`Trial::salvage`]: a backup with the whole log, also the entries that are not known to be committed.
//! - [`Trial::shrink`]: a copy without free space, which follows the log and then replaces the live database.
//! - [`OfflineMachine`]: a machine on an unpacked backup, without a live machine. Restores replay logs on it.
//! - [`SqliteImport`]: a new machine from an ordinary SQLite file, also without one.
//!
//! Apart from that replacement, the live machine is only read. A [`copy`] takes only the space of what the trial
//! changes. A failure in a trial, including a fault of its disk, is an error of the trial and not a fault of the
//! machine.
//!
//! A copy need not survive a crash: nothing of it is synced, and its folder is removed with the [`TrialFolder`].

mod candidate;
mod changes;
mod code_comparison;
mod copy;
mod data_loss;
mod dry_run;
mod edit_cache;
mod edited_migrations;
mod effect_differences;
mod explain;
mod guest_tables;
mod import;
mod lineage;
mod live_check;
mod migration_size;
mod offline;
mod past;
mod rehearse;
mod replay;
mod schema_changes;
mod schema_parts;
mod setup;
mod shrink;
mod value_text;
mod window;

pub use telegraft_sqlite::SpaceDemand;

pub use self::{
    candidate::{Activation, Candidate},
    code_comparison::{CodeComparison, Predecessor, has_named_migrations, would_migrate},
    dry_run::{DryRun, dry_run_on_empty},
    edit_cache::EditCache,
    explain::CallExplanation,
    import::{ImportError, ImportProblem, ImportReport, Remedy, SqliteImport, TakenSchema},
    live_check::{LiveCheck, StaleRead},
    offline::{OfflineMachine, ReplayedEntries},
    past::ENTRIES_PER_TRANSACTION,
    rehearse::{Rehearsal, RehearsalEvent, RehearsalStage},
    replay::{Answer, Difference, ReplayCost},
    schema_changes::{Change, SchemaChange},
    setup::{StopCheck, Trial, TrialError, TrialFolder},
    shrink::{FileSizes, ReplacedDatabase, ShrunkCopy, file_bytes},
};
