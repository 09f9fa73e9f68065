//! The machine as a whole: real components over real SQLite, one file for each group of behaviors.

mod administer;
mod batches;
mod begin_again;
mod callers;
mod closing;
mod context;
mod effects;
mod engines;
mod failures;
mod golden;
mod guests;
mod live;
mod modules;
mod probe;
mod reading;
mod recorded;
mod rehearsal;
mod removal;
mod replay;
mod reuse;
mod rollback;
mod select;
mod sessions;
mod snapshots;
mod stack;
mod trial;
