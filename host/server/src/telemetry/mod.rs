//! What a host records about its own work, for operators (docs/operating/monitoring.md). A process runs one host, so the records
//! are static, and any thread can record without a handle. Nothing here affects what the host does.
//!
//! | module | owns |
//! |---|---|
//! | `histogram`, `meters`, `methods` | counters and durations: of the host, and of each gRPC method |
//! | `context` | the request id and the trace of the call that a task works for |
//! | `calls`, `guests` | what is recorded of a client's write or read, and of the guest that runs for it |
//! | `ring`, `outcomes`, `journal` | the newest items of a series; how entries have ended, and failed reads; these and the lines of all machines |
//! | `slow` | the threshold and the rate of the slow-command log |
//! | `stderr`, `recent` | the host's own log: its way to stderr, and its newest lines |
//! | `traces`, `entries` | spans and their export; the traced log entries |
//! | `http` | the HTTP port: metrics and health checks |
//! | `bundle` | the files for `telegraft debug bundle` |

pub mod bundle;
pub mod calls;
pub mod context;
pub mod entries;
pub mod guests;
pub mod histogram;
pub mod http;
pub mod journal;
pub mod meters;
pub mod methods;
pub mod outcomes;
pub mod page;
pub mod recent;
mod ring;
pub mod slow;
pub mod stderr;
pub mod traces;
