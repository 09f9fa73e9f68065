//! Which module a machine runs. Owns what happens to a module from its upload to its removal.
//!
//! | file | owns |
//! |---|---|
//! | `changes`, `names` | upload, activation, rollback and removal; how people name a module |
//! | `gate`, `breaking` | the checks that every change of a module passes; what breaks for its clients |
//! | `cluster` | modules apart from any machine: uploads for a prefix, and how a machine gets one |
//! | `dry_runs` | the options of dry runs |
//! | `requests` | the steps of operators' requests |
//! | `services` | the gRPC services of the active modules |
//! | `module_collector`, `compiled_cleanup` | the removal of modules from the directory; that of their compiled code |

mod breaking;
pub mod changes;
pub mod cluster;
mod compiled_cleanup;
pub mod dry_runs;
pub mod gate;
pub mod module_collector;
pub mod names;
pub mod requests;
pub mod services;
