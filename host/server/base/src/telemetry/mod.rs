//! What a host records about its own work, for operators (docs/operating/monitoring.md). A process runs one host, so
//! the records are static, and any thread can record without a handle. Nothing here affects what the host does.
//!
//! | module | owns |
//! |---|---|
//! | `histogram`, `meters`, `methods` | counters and durations: of the host, and of each gRPC method |
//! | `page` | the text of `/metrics` |
//! | `context` | the request id and the trace of the call that a task works for |
//! | `traces` | spans and their export |
//! | `ring` | the newest items of a series |
//! | `slow` | the threshold and the rate of the slow-command log |
//! | `stderr`, `recent` | the host's own log: its way to stderr, and its newest lines |

pub mod context;
pub mod histogram;
pub mod meters;
pub mod methods;
pub mod page;
pub mod recent;
pub mod ring;
pub mod slow;
pub mod stderr;
pub mod traces;
