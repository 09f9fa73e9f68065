//! The host as a process of the operating system. Owns how its threads run, and how it ends.
//!
//! | file | owns |
//! |---|---|
//! | `faults` | what stops the host, and the tasks whose panics do |
//! | `tasks`, `panics` | the tasks of requests; the panics that the host has survived |
//! | `signals`, `systemd` | the order to stop; what the service manager is told |
//! | `priority`, `work_queue`, `periodic` | the precedence of threads, the queue of a pool, and the times of periodic tasks |
//! | `simulated` | conditions that tests simulate |
//! | `thread_safe` | the proof that large structs may be shared by threads |

pub mod faults;
pub mod panics;
pub mod periodic;
pub mod priority;
pub mod signals;
pub mod simulated;
pub mod systemd;
pub mod tasks;
pub mod thread_safe;
pub mod work_queue;

pub use telegraft_ports::overdue;
