//! The simulator: whole nodes in a simulated world drawn from one seed.
//!
//! A node here is the real consensus core, the real node loop and the real machine (a Wasm guest with SQLite; or, many
//! times faster, a plain map with the same commands). Everything around it is a model that fails the way the real thing
//! can: the network drops, delays, duplicates and reorders; disks lose what was not synced, tear writes, fail, fill up
//! and flip bits; clocks drift; processes are paused, killed and restarted; operators change members, transfer
//! leadership, take snapshots, compact logs and swap modules; clients lose replies and retry on other nodes.
//!
//! # A run
//!
//! [`settings`] and [`plan`] are drawn from the seed: what the world is like, and what fails when. [`world`] processes
//! events from one queue, in the order of simulated time, until the faults have ended and the group has recovered. The
//! checkers in [`judge`] observe each step and, at the end, everything that clients saw. All randomness comes from the
//! seed: the same seed gives the same events, which [`trace`] proves by a digest.
//!
//! A violation is shrunk ([`shrink`]): faults are left out as long as the same rule is still violated, and the result
//! is reported as a readable trace.
//!
//! The feature `campaigns` (on by default) contains everything that draws such worlds. Without it the world itself is
//! still available, to be driven externally ([`driver`]): `telegraft module test` runs users' modules in it.
//!
//! # Where to look
//!
//! | file | owns |
//! |---|---|
//! | `run.rs`, `guests.rs`, `shrink.rs` | one seed from beginning to end; its machine and modules; fewer faults with the same outcome |
//! | `world.rs`, `events.rs`, `phases.rs` | the state, with the event queue and time; the processing of events; healing and convergence |
//! | `faults.rs` | the effects of faults and of operators' actions |
//! | `second.rs`, `counts.rs` | the second period of faults, with one subject; how often the rarer things happen |
//! | `slow_election.rs` | a last period, in which the leader dies while disks or links stay slow |
//! | `fetches.rs`, `backups.rs` | snapshots as files, and their streams; backups, and the machines restored from them |
//! | `repair.rs`, `upgrade.rs` | damaged data, quarantine and repair; two engines, and machines that wait for another host's state |
//! | `process.rs`, `stages.rs` | one node: its disks, node loop, log and machine stage; what each stage does when it is due |
//! | `disk/`, `machine/` | the log's model disk; the machines and what power losses leave of their files |
//! | `network.rs` | links, delays and losses |
//! | `clients.rs`, `requests.rs` | what clients request and record; how requests and replies travel |
//! | `subscribers.rs`, `live.rs`, `alarms.rs`, `scripts.rs` | subscribers and their turns; leaders that fire alarms; the writes that cause both |
//! | `driver.rs`, `external.rs` | the world for external drivers: their modules, faults on request; their clients |
//! | `judge/` | the checkers, with `telegraft-linearizability` |
//! | `defects.rs` | known bugs that can be reintroduced, to verify that the checkers find them |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod alarms;
mod backups;
pub mod clients;
pub mod counts;
#[cfg(feature = "defects")]
pub mod defects;
pub mod disk;
pub mod driver;
mod events;
mod external;
mod faults;
mod fetches;
#[cfg(feature = "campaigns")]
mod guests;
pub mod judge;
mod live;
pub mod machine;
pub mod network;
pub mod panics;
mod phases;
pub mod plan;
pub mod process;
mod repair;
mod requests;
#[cfg(feature = "campaigns")]
pub mod run;
mod scripts;
pub mod second;
pub mod settings;
#[cfg(feature = "campaigns")]
pub mod shrink;
mod slow_election;
mod stages;
pub mod subscribers;
pub mod trace;
mod upgrade;
pub mod world;
