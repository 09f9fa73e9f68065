//! The modules of the cluster, as this host has them. Owns what happens to a module before and after it is active.
//!
//! | file | owns |
//! |---|---|
//! | `signature` | the format of signed modules |
//! | `changes`, `names` | upload, activation, rollback and removal; how people name a module |
//! | `stored`, `unneeded` | the modules in the directory, and their removal |
//! | `cluster` | modules apart from any machine: uploads for a prefix, and how a machine gets one |
//! | `trials`, `readiness` | dry runs and rehearsals; the wait for all compilers before an activation |
//! | `tried` | the module that is kept between dry runs on many machines |
//! | `instances` | the compiler, and the end of idle instances |
//! | `services` | the gRPC services of the active modules |
//! | `descriptors` | the definitions of the host's own services, and how they are served beside a module's |
//! | `json`, `fields` | a module's messages to and from JSON; single fields of them |
//! | `requests` | the steps of operators' requests |

pub mod changes;
pub mod cluster;
pub mod descriptors;
pub mod fields;
pub mod instances;
pub mod json;
pub mod names;
pub mod readiness;
pub mod requests;
pub mod services;
pub mod signature;
pub mod stored;
pub mod trials;
pub mod tried;
pub mod unneeded;
