//! [`Sources`]: chooses the replica from which a backup comes. It judges hosts as leaderships do, so a host that may not
//! lead is asked last, and one that is down or stalled is not asked at all.

use std::{sync::Arc, time::Instant};

use anyhow::anyhow;
use telegraft_directory::{has_replica, is_on_all_hosts};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::{Index, NodeId};
use telegraft_server_cluster::machines::{Machine, RunningMachines};
use telegraft_server_member::{
    host::{condition::is_fit_to_lead, state::HostState},
    peers::liveness::Verdict,
};

use crate::source::BackupSource;

/// Why a machine has no source.
pub(crate) const NO_SOURCE: &str = "no replica of the machine can be read now";

/// The replicas that this host can read. Cheap to clone.
#[derive(Clone)]
pub struct Sources {
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
}

impl Sources {
    /// The sources of a host.
    pub fn new(host: Arc<HostState>, running: Arc<RunningMachines>) -> Self {
        Self { host, running }
    }

    /// The best source of a machine. `None` if no replica can be read now.
    pub fn choose(&self, record: &MachineRecord) -> Option<BackupSource> {
        self.ranked(record, None).into_iter().next()
    }

    /// All sources of a machine, the best first.
    ///
    /// The replica on the host `previous` comes first if that host is fit, because other replicas may have the same
    /// rows in other pages, which would all be uploaded. Then follows this host's, which need not cross the network.
    pub fn ranked(&self, record: &MachineRecord, previous: Option<NodeId>) -> Vec<BackupSource> {
        let host = &*self.host;
        let mut sources: Vec<BackupSource> = self.own_replica(record).map(BackupSource::Here).into_iter().collect();
        let others = record.voters.iter().filter(|id| **id != host.id() && !host.is_down_or_stalled(**id));
        sources.extend(others.filter_map(|id| Some(BackupSource::Elsewhere(*id, host.peer(*id)?.channel.clone()))));
        sources.sort_by_key(|source| {
            let id = source.host();
            let is_fit = match source {
                BackupSource::Here(machine) => machine.group.status.current().unsound().is_none(),
                BackupSource::Elsewhere(..) => is_fit_peer(host, id),
            };
            (!is_fit, previous != Some(id), id != host.id(), host.hints.failed_at(record.group, id))
        });
        sources
    }

    /// The newest entry that changed a machine, or may have, according to the first replica that answers.
    pub async fn newest_change(&self, record: &MachineRecord) -> anyhow::Result<Index> {
        let mut first_refusal = None;
        for source in self.ranked(record, None) {
            let deadline = Instant::now() + self.host.settings.requests.timeout;
            match source.newest_change(&self.host, &record.name, deadline).await {
                Ok(index) => return Ok(index),
                Err(refusal) => first_refusal = first_refusal.or(Some(refusal)),
            }
        }
        Err(first_refusal.map_or_else(|| anyhow!(NO_SOURCE), Into::into))
    }

    /// Whether this host's replica of a machine has yet to start.
    pub fn is_starting(&self, record: &MachineRecord) -> bool {
        self.running.by_group(record.group).is_none() && self.running.will_run(record.group)
    }

    /// This host's replica, unless it is still being filled or is on its way out.
    pub fn own_replica(&self, record: &MachineRecord) -> Option<Arc<Machine>> {
        let own_id = self.host.id();
        let machine = self.running.by_group(record.group)?;
        let is_member = is_on_all_hosts(record) || (machine.replica.is_voter(own_id) && has_replica(record, own_id));
        (is_member || machine.group.leads()).then_some(machine)
    }
}

/// Whether another host answers, and could be given a leadership.
pub(crate) fn is_fit_peer(host: &HostState, id: NodeId) -> bool {
    host.steady_verdict(id) <= Verdict::Late && host.peer(id).is_some_and(|peer| is_fit_to_lead(host, &peer))
}
