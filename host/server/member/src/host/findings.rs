//! The replicas and hosts that this host has seen failing. Healing finds them and publishes them here, so that the
//! host's condition can tell the directory's leader when a survey is worth taking.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use telegraft_proto::internal::{ReplicaFailure, replica_failure::Stage};
use telegraft_raft::NodeId;

/// The findings of one host.
#[derive(Default)]
pub struct FailureFindings {
    failures: Mutex<Vec<ReplicaFailure>>,
    /// Whether one of the `failures` still lasts. Each frame to another host asks for this.
    has_present_failure: AtomicBool,
    long_absent_hosts: Mutex<Vec<NodeId>>,
}

impl FailureFindings {
    /// Publishes the replicas that fail, or did until they were replaced.
    pub fn set_failures(&self, failures: Vec<ReplicaFailure>) {
        self.has_present_failure.store(failures.iter().any(|failure| failure.stage() != Stage::Past), Relaxed);
        *self.failures.lock() = failures;
    }

    /// The replicas that fail, or did until they were replaced.
    pub fn failures(&self) -> Vec<ReplicaFailure> {
        self.failures.lock().clone()
    }

    /// Publishes the hosts that have been missed for `heal.after`, in one outage or in many.
    pub fn set_long_absent_hosts(&self, hosts: Vec<NodeId>) {
        *self.long_absent_hosts.lock() = hosts;
    }

    /// The hosts that have been missed for `heal.after`.
    pub fn long_absent_hosts(&self) -> Vec<NodeId> {
        self.long_absent_hosts.lock().clone()
    }

    /// Whether the planner may have something to replace.
    pub fn need_healing(&self) -> bool {
        self.has_present_failure.load(Relaxed) || !self.long_absent_hosts.lock().is_empty()
    }
}
