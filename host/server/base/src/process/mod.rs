//! The host as a process of the operating system. Owns how its threads run, and how it ends.
//!
//! | file | owns |
//! |---|---|
//! | `faults` | what stops the host, and how tasks are started |
//! | `signals`, `systemd` | the order to stop; what the service manager is told |
//! | `priority`, `work_queue`, `periodic` | the precedence of threads, the queue of a pool, and the times of periodic tasks |
//! | `backoff`, `file_watcher` | the pauses between attempts; files that are read again |
//! | `simulated` | conditions that tests simulate |
//! | `thread_safe` | the proof that large structs may be shared by threads |

pub mod backoff;
pub mod faults;
pub mod file_watcher;
pub mod periodic;
pub mod priority;
pub mod signals;
pub mod simulated;
pub mod systemd;
pub mod thread_safe;
pub mod work_queue;

pub use telegraft_ports::overdue;
