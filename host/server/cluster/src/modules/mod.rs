//! The modules of the cluster, as this host has them. `activations` decides which one a machine runs.
//!
//! | file | owns |
//! |---|---|
//! | `signature` | the format of signed modules |
//! | `stored` | the modules in the directory |
//! | `trials`, `readiness` | dry runs and rehearsals; what all replicas are asked before an activation or a rollback |
//! | `compiled`, `space` | which modules stay compiled; whether the disk has room for an activation |
//! | `measurement` | the dry run that finds how much space a migration needs |
//! | `dry_run_cache` | the module that is kept between dry runs on many machines |
//! | `instances` | the compiler, and the end of idle instances |
//! | `descriptors` | the definitions of the host's own services, and how they are served beside a module's |
//! | `json`, `fields` | a module's messages to and from JSON; single fields of them |

pub mod compiled;
pub mod descriptors;
mod dry_run_cache;
pub mod fields;
pub mod instances;
pub mod json;
mod measurement;
pub mod readiness;
pub mod signature;
mod space;
pub mod stored;
pub mod trials;
