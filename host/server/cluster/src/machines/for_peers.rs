//! What other hosts ask about the replicas on this one: their condition, the members of their groups, and reads.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use telegraft_ports::{Digest, WaitReason, conf_state};
use telegraft_proto::{
    internal::{ConditionReply, ConditionRequest, GroupMembers, LogEndsReply, ReadReply, ReadRequest},
    v1::Consistency,
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_replica::{Replica, routing::reads::ModuleRead};
use telegraft_wasm::Compiler;

use super::{resume::Resumer, running::RunningMachines};

/// The replica that another host asks for.
pub fn replica(running: &RunningMachines, group: u64) -> Result<Arc<Replica>, Refusal> {
    let missing = || Refusal::new(Cause::NoSuchTarget, format!("group {group} does not run on this host"));
    running.replica(group).ok_or_else(missing)
}

/// Answers another host's question about a replica: whether it runs, how far it has applied, whether a module is
/// compiled, and whether its log has another entry at an index than the caller's.
pub async fn condition(
    running: &RunningMachines,
    resumer: &Resumer,
    compiler: &Compiler,
    request: ConditionRequest,
) -> Result<ConditionReply, Refusal> {
    let prepared = match running.by_group(request.group) {
        Some(machine) => machine.readiness.prepare(&machine.reader, &request).await,
        None => ConditionReply::default(),
    };
    let ConditionRequest { group, module, entry_index, entry_term, .. } = request;
    // Only a host that waits for a module asks without an entry. If the replica does not run, that host is told "not
    // ready" or "halted" instead of being refused.
    if entry_index == 0 && running.replica(group).is_none() && running.will_run(group) {
        return Ok(ConditionReply::default());
    }
    let standing = resumer.standing(group);
    if entry_index == 0 && standing.is_some() && running.replica(group).is_none() {
        return Ok(ConditionReply { halted: true, standing, ..ConditionReply::default() });
    }
    let replica = replica(running, group)?;
    // A host that is stopping counts as halted, because it will soon apply nothing. So does a replica that waits for
    // another engine: it would hand a leadership straight back.
    let halted = replica.group.status.halted().is_some() || running.host.leading.is_stopping();
    // Read this first: a module's compilation begins before its entry counts as applied.
    let applied_index = replica.group.newest_applied_index();
    let digest = Digest::try_from(&*module);
    let module_ready = digest.is_ok_and(|digest| !compiler.is_compiling(&digest));
    let has_other_entry = replica.forks.differs_from(entry_index, entry_term).await;
    let awaits_engine = replica.group.status.waits_for() == Some(WaitReason::Entry);
    Ok(ConditionReply { halted, applied_index, module_ready, has_other_entry, awaits_engine, standing, ..prepared })
}

/// The members of those groups in which this host votes, if their majorities confirm them before the deadline.
pub async fn members(running: &RunningMachines, groups: BTreeSet<u64>, deadline: Instant) -> Vec<GroupMembers> {
    let host = &running.host;
    let replicas = groups.into_iter().filter_map(|group| running.replica(group));
    // Learners are left out, because a replica that is still catching up would delay the answer.
    let confirmations = replicas.filter(|replica| replica.is_voter(host.id())).map(|replica| async move {
        replica.until_current(host, deadline).await.ok()?;
        let members = Some(conf_state::to_proto(replica.group.members()));
        Some(GroupMembers { group: replica.group.id, members })
    });
    futures::future::join_all(confirmations).await.into_iter().flatten().collect()
}

impl RunningMachines {
    /// The last index of this host's log in each of the `groups`. This host has acknowledged no later entry. The index is 0
    /// where this host does not vote, or its log has forked.
    pub fn log_ends(&self, groups: &[u64]) -> LogEndsReply {
        let own = self.host.id();
        let voter = |group| self.replica(group).filter(|one| one.is_voter(own) && !one.group.status.has_forked());
        let ends = groups.iter().map(|group| voter(*group).map_or(0, |replica| replica.group.positions.last.get()));
        LogEndsReply { last_indexes: ends.collect() }
    }
}

/// Answers a read that another host cannot answer itself, if the machine still has the name that the caller has
/// resolved.
pub async fn read(running: &RunningMachines, request: ReadRequest) -> Result<ReadReply, Refusal> {
    let ReadRequest { group, method, payload, consistency, min_index, timeout_ms, caller, epoch } = request;
    let missing = || Refusal::new(Cause::Halted, "the machine does not run on this host");
    let machine = running.by_group(group).ok_or_else(missing)?;
    if let Some(why) = machine.group.status.halted() {
        return Err(Refusal::halted(&why));
    }
    let consistency = Consistency::try_from(consistency)
        .map_err(|e| Refusal::bad_call("`consistency` cannot be read").caused_by(e))?;
    let deadline = machine.writes.deadline(Some(Duration::from_millis(timeout_ms)));
    let answer =
        machine.reads.read(ModuleRead { method, payload, caller, epoch, consistency, min_index }, deadline).await;
    let (index, payload) = machine.check_epoch(epoch).and(answer)?;
    Ok(ReadReply { index, payload })
}
