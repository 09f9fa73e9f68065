//! Whole-cluster tests of modules that coordinate clients, which call them with plain generated stubs.
//!
//! `metadata` has sessions, consistency and late retries. `time` has the clock of reads, leases and generations.
//! `calls` has calls that wait, `streams` the three kinds of streams, and `statuses` failures with details.
//! `transports` has the protocols besides gRPC, and `python` and `typescript` modules in those languages.

mod caller;
mod calls;
mod late_retries;
mod metadata;
mod python;
mod statuses;
mod streams;
mod time;
mod transports;
mod typescript;
