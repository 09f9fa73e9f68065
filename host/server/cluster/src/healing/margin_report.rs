//! Gathers what this host knows for the [margin], and reports the result. It asks no other host and
//! wakes no group, so it works without a leader of the directory, and for machines that have no replica here.

use std::sync::Arc;

use parking_lot::Mutex;
use telegraft_conditions::{
    Condition, Subject,
    kinds::placement::{MARGIN_REDUCED, NO_MAJORITY, NO_MARGIN},
};
use telegraft_directory::State;
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::{Index, NodeId};
use telegraft_server_member::{host::state::HostState, peers::liveness::Verdict};
use telegraft_server_replica::group::{state::GroupState, status::ReplicaStatus};

use super::{
    margin::{self, ClusterView, Fitness, GroupList, GroupView, HostView, MarginAssessment, Standing},
    progress::{self, ProgressFindings},
};
use crate::{
    machines::{RunningMachines, problems::Problems},
    stop_check::{assessment::VoterShortcoming, reports::shortcoming_of},
};

/// An assessment, and what it was made from.
struct CachedAssessment {
    directory_index: Index,
    view: ClusterView,
    assessment: Option<Arc<MarginAssessment>>,
}

/// Reports the margin. It goes through all machines only if the directory or the view of the cluster has changed.
#[derive(Default)]
pub(super) struct MarginReporter(Mutex<Option<CachedAssessment>>);

impl MarginReporter {
    /// Adds the margin and its conditions to `problems`, unless this host has no directory yet.
    pub fn report(
        &self,
        host: &HostState,
        running: &RunningMachines,
        progress: &ProgressFindings,
        problems: &mut Problems,
    ) {
        let state = host.directory.current();
        let mut view = ClusterView::default();
        for record in state.present_hosts() {
            view.hosts.insert(record.id, HostView { zone: record.zone.clone(), fitness: fitness_of(host, record.id) });
        }
        // The last check only says which groups to look at, so a condition ends as soon as its cause does.
        for record in progress.irregular_groups().iter().filter_map(|group| state.machines.get(group)) {
            let group_view = match running.replica(record.group) {
                Some(replica) => view_of_running(host, &replica.group, record, progress),
                None => GroupView { configurations: Vec::new(), weak_replicas: vec![host.id()] },
            };
            view.groups.insert(record.group, group_view);
        }
        let Some(assessment) = self.assess(&state, view) else { return };
        problems.margin = Some(assessment.margin.clone());
        problems.conditions.extend(conditions(&assessment));
    }

    fn assess(&self, state: &State, view: ClusterView) -> Option<Arc<MarginAssessment>> {
        let mut cache = self.0.lock();
        cache.take_if(|cached| cached.directory_index != state.index || cached.view != view);
        let cached = cache.get_or_insert_with(|| {
            let assessment = margin::assess(state.machines.values().map(|record| &**record), &view);
            CachedAssessment { directory_index: state.index, view, assessment: assessment.map(Arc::new) }
        });
        cached.assessment.clone()
    }
}

fn fitness_of(host: &HostState, id: NodeId) -> Fitness {
    if host.steady_verdict(id) >= Verdict::Suspect {
        return Fitness::Down;
    }
    match shortcoming_of(host, id) {
        None => Fitness::Reliable,
        Some(VoterShortcoming::DiskStalled) => Fitness::Stalled,
        Some(VoterShortcoming::DiskFull) => Fitness::Full,
        Some(_) => Fitness::Weak,
    }
}

/// What this host knows now of a group that has a replica here.
fn view_of_running(
    host: &HostState,
    group: &GroupState,
    record: &MachineRecord,
    progress: &ProgressFindings,
) -> GroupView {
    let mut view = GroupView::default();
    if let Some(members) = progress::actual_members(host, group, record) {
        view.configurations.push(members.voters);
        if !members.voters_outgoing.is_empty() {
            view.configurations.push(members.voters_outgoing);
        }
    }
    if group.leads() {
        view.weak_replicas = progress.late_voters(host, group);
    }
    if is_own_replica_weak(group) {
        view.weak_replicas.push(host.id());
    }
    view
}

fn is_own_replica_weak(group: &GroupState) -> bool {
    match group.status.current() {
        ReplicaStatus::Runs | ReplicaStatus::Unsettled(_) => {
            group.positions.lacks_due_entries(group.newest_applied_index())
        }
        // A replica that waits for an upgrade of the others applies nothing, but its log counts for the majority.
        ReplicaStatus::Waits(reason, _) => !reason.is_engine(),
        ReplicaStatus::Halted(_) | ReplicaStatus::Unusable(_) | ReplicaStatus::Forked(_) => true,
    }
}

/// At most one condition for each standing, however many machines have it.
fn conditions(assessment: &MarginAssessment) -> Vec<Condition> {
    let mut conditions = Vec::new();
    for (standing, groups) in assessment.by_standing.iter().rev() {
        let names = describe_groups(groups);
        let hosts = describe_hosts(groups);
        let (kind, message) = match standing {
            Standing::Intact => continue,
            Standing::Reduced => (
                &MARGIN_REDUCED,
                format!(
                    "fewer further failures than usual would stop the writes of {names}, which cannot rely on {hosts}"
                ),
            ),
            Standing::Exhausted => {
                (&NO_MARGIN, format!("one more failure stops the writes of {names}, which cannot rely on {hosts}"))
            }
            Standing::OutOfSpace => {
                (&NO_MARGIN, format!("full disks stop the writes of {names}, which cannot rely on {hosts}"))
            }
            Standing::WithoutMajority => {
                let disconnected = describe_disconnected(&assessment.disconnected).unwrap_or_default();
                (&NO_MAJORITY, format!("there is no majority for {names}, which cannot rely on {hosts}{disconnected}"))
            }
        };
        conditions.push(Condition::new(kind, Subject::Cluster, message));
    }
    conditions
}

/// "chat, shop and 3 more".
fn describe_groups(groups: &GroupList) -> String {
    let names = groups.names.join(", ");
    match groups.count as usize - groups.names.len() {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// "host 2", or "hosts 2, 3".
fn describe_hosts(groups: &GroupList) -> String {
    let ids: Vec<String> = groups.unreliable_hosts.iter().map(NodeId::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "host" } else { "hosts" }, ids.join(", "))
}

/// The end of a message that names a machine whose hosts are all down. No host reports the status of such a machine.
fn describe_disconnected(groups: &GroupList) -> Option<String> {
    let first = groups.names.first()?;
    let others = if groups.count > 1 { format!(", nor are those of {} more", groups.count - 1) } else { String::new() };
    Some(format!("; no host of the machine {first} is connected{others}: see `telegraft machine list`"))
}
