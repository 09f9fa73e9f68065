//! The state that the other rooms share, of the host and of each group, and the two kinds of failure: a *refusal*
//! answers one call, a *fault* stops the host.

pub mod archive;
pub mod backups;
pub mod bounds;
pub mod certificate_names;
pub mod checks;
pub mod clock;
pub mod condition;
pub mod connections;
pub mod damage;
pub mod directory;
pub mod disk;
pub mod doubts;
pub mod engines;
pub mod faults;
pub mod files;
pub mod gate;
pub mod given_up;
pub mod group;
pub mod host;
pub mod identity;
pub mod memory;
pub mod queue;
pub mod queue_time;
pub mod refusal;
pub mod simulated;
pub mod snapshots;
pub mod space;
pub mod stop;
pub mod subscribers;
pub mod systemd;
pub mod telemetry;
pub mod tls;
pub mod troubles;
pub mod urgent;
pub mod visible;
