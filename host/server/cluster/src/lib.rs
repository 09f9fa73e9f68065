//! The machines, modules and members of the cluster, as this host has them. Features run on top of this crate, and it
//! knows them only as [`machines::Feature`].
//!
//! | module | owns |
//! |---|---|
//! | `machines` | which replicas run here; machines by name, and their calls |
//! | `modules` | stored modules, their descriptors, signatures and trials |
//! | `activations` | uploads, activations and rollbacks |
//! | `operations` | what operators do to a machine: create, restore, rename, drop, shrink |
//! | `snapshots` | taking and sending snapshots, compaction of logs |
//! | `membership`, `balance` | the hosts of the cluster; how leaders are spread over them |
//! | `healing` | when the planner runs, and what it is told |
//! | `stop_check` | whether a host may stop now; when one that has started is ready |
//! | `configuration` | operators' changes of the configuration that the cluster stores |
//! | `switches` | which switches for tests are on |
//! | `from_peers` | which commands a leader takes from other hosts, and their submission |
//! | `requester`, `levels` | the requests of operators, and their records in the audit log; what needs all hosts to be upgraded |

#![deny(unsafe_code)]

pub mod activations;
pub mod balance;
pub mod configuration;
pub mod from_peers;
pub mod healing;
pub mod levels;
pub mod machines;
pub mod membership;
pub mod modules;
pub mod operations;
pub mod requester;
pub mod snapshots;
pub mod stop_check;
pub mod switches;
