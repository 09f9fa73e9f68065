//! Operations on the cluster and its machines, by operators and by the host itself: changes of the cluster's hosts and
//! of a group's members, leadership transfers, checkpoints, alarms, detection of forked logs, the wait for compilers before an
//! activation, and trials of modules.

pub mod alarms;
pub mod checkpoints;
pub mod forks;
pub mod group_members;
pub mod hosts;
pub mod members;
pub mod readiness;
pub mod transfer;
pub mod trials;
