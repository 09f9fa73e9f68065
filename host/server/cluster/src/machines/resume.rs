//! Resumes a machine that cannot continue by itself: its hosts have crashed at one of its entries or reads, an entry
//! fails on all of them, or no host has the engine that its log needs. Checks an operator's order against the standing
//! of all replicas, and records it in the directory.
//!
//! A replica that was halted like this stays halted until the directory has a new order, also across restarts, and the
//! directory takes an order only if it has got no other since the check. So no replica can apply an entry between the
//! check and the order that skips it. Each replica follows an order by starting again (`orders`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use telegraft_directory::{ClusterFeature, command_by};
use telegraft_machine::engine_name;
use telegraft_ports::WaitReason;
use telegraft_proto::internal::{
    Actor, ConditionRequest, MachineRecord, ReplicaStanding, ResumeMachine, StandIn, directory_command::Body,
    replica_standing::Halt,
};
use telegraft_raft::{Index, NodeId};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::calling::client::{Call, SHORT_TIMEOUT};
use telegraft_server_replica::{
    group::{state::GroupState, status::ReplicaStatus},
    process::{
        blame,
        crashes::{Crashes, Work},
    },
};

use super::{directory_handle::DirectoryHandle, running::RunningMachines};

/// Pauses between the looks at whether the replicas follow an order.
const POLL_PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(200));

/// How a machine is to continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeMode {
    /// The replicas that crashes or a failing entry have halted try again.
    Again,
    /// All replicas record this entry as failed.
    Skip(Index),
    /// One replica applies the rest of the log, although it was written for another engine.
    NewEngine,
}

/// The standing of each replica; `None` if its host does not answer.
type Standings = BTreeMap<NodeId, Option<ReplicaStanding>>;

/// Finds out why replicas have halted, and orders them to continue. Cheap to clone.
#[derive(Clone)]
pub struct Resumer {
    directory: DirectoryHandle,
    running: Arc<RunningMachines>,
    crashes: Arc<Crashes>,
}

impl Resumer {
    pub(super) fn new(directory: DirectoryHandle, running: Arc<RunningMachines>, crashes: Arc<Crashes>) -> Self {
        Self { directory, running, crashes }
    }

    /// If this host's replica has halted at an entry that fails, keeps it there also across restarts. Only then does its
    /// standing allow an order that skips the entry.
    pub(super) fn record_failed_entry(&self, group: &GroupState) {
        if let Some(WaitReason::FailedEntry(entry)) = group.status.waits_for() {
            blame::record_failed_entry(&self.crashes, group.id, group.resumption.count, entry);
        }
    }

    /// The *standing* of this host's replica of a group: whether and why it has halted, and how far it has applied.
    /// `None` if the replica does not run, unless the reason is that opening it has crashed the host repeatedly.
    pub fn standing(&self, group: u64) -> Option<ReplicaStanding> {
        let host = &self.directory.host;
        let crashes = &self.crashes;
        let base = ReplicaStanding { engine: engine_name().to_owned(), ..ReplicaStanding::default() };
        let Some(replica) = self.running.replica(group) else {
            let resumed = host.directory.current().machines.get(&group)?.resumed();
            crashes.halting_crash(group, resumed).filter(|crash| crash.work == Work::Open)?;
            return Some(ReplicaStanding { halt: Halt::Unopened.into(), resumed, ..base });
        };
        let group = &replica.group;
        let resumed = group.resumption.count;
        let applied_index = group.newest_applied_index();
        // A crash counts only if it would happen again: it was not at an entry, or at the next one to apply.
        let crash =
            crashes.halting_crash(group.id, resumed).filter(|it| it.entry == 0 || it.entry == applied_index + 1);
        let halt = match group.status.current() {
            ReplicaStatus::Runs | ReplicaStatus::Unsettled(_) => Halt::None,
            ReplicaStatus::Waits(WaitReason::State | WaitReason::Named(_), _) => Halt::Engine,
            ReplicaStatus::Waits(WaitReason::Data, _) => Halt::Data,
            ReplicaStatus::Waits(WaitReason::Entry, _) => Halt::Other,
            _ if crash.is_some() => Halt::Crashes,
            _ => Halt::Other,
        };
        // A replica that has lost its data has applied what its snapshots and its compacted log had.
        let known_applied = group.snapshots.index().max(group.positions.first.get().saturating_sub(1));
        let applied_index = if halt == Halt::Data { applied_index.max(known_applied) } else { applied_index };
        Some(ReplicaStanding {
            halt: halt.into(),
            crashed_at: crash.map_or(0, |crash| crash.entry),
            applied_index,
            last_index: group.positions.last.get(),
            resumed,
            ..base
        })
    }

    /// Asks for the standings of all hosts that have a replica of a machine, or are about to give theirs up.
    async fn standings(&self, record: &MachineRecord) -> Standings {
        let host = &self.directory.host;
        let group = record.group;
        let members = self.running.replica(group).map(|replica| replica.group.members()).unwrap_or_default();
        let directory = host.directory.current();
        let leaving = members.voters.iter().chain(&members.learners).filter(|id| directory.host(**id).is_some());
        let ids: BTreeSet<NodeId> = record.voters.iter().chain(&record.learners).chain(leaving).copied().collect();
        let ask = async |id: NodeId| {
            if id == host.id() {
                return self.standing(group);
            }
            let request = ConditionRequest { group, ..ConditionRequest::default() };
            Call::to(host, id).condition(request).await.ok()?.standing
        };
        let mut calls = Vec::new();
        for id in &ids {
            calls.push(ask(*id));
        }
        ids.iter().copied().zip(join_all(calls).await).collect()
    }

    /// Checks that a machine may continue in this way, and orders it. Returns the order when all replicas that answer
    /// follow it, or at the deadline.
    ///
    /// # Errors
    ///
    /// If the machine must not continue in this way, or the directory does not take the order.
    pub async fn resume(
        &self,
        name: &str,
        mode: ResumeMode,
        actor: Option<Actor>,
        deadline: Instant,
    ) -> Result<ResumeMachine, Refusal> {
        let host = &self.directory.host;
        let refuse = |message: String| Refusal::new(Cause::PreconditionFailed, message);
        let state = self.directory.current_state(deadline).await?;
        let record = state.machine(name).ok_or_else(|| host.unknown_machine(name))?;
        if !state.supports(ClusterFeature::Resumption) {
            return Err(refuse("a machine can be resumed when all hosts of the cluster run this version".to_owned()));
        }
        let order = plan_order(record, mode, &self.standings(record).await).map_err(refuse)?;
        self.directory.replica.writes.submit(command_by(actor, Body::ResumeMachine(order.clone())), deadline).await?;
        let has_followed =
            |it: &ReplicaStanding| it.resumed > order.count || (mode == ResumeMode::Again && it.halt() == Halt::None);
        let mut backoff = POLL_PAUSES;
        while Instant::now() + SHORT_TIMEOUT < deadline {
            tokio::time::sleep(backoff.next_pause()).await;
            if self.standings(record).await.values().flatten().all(has_followed) {
                break;
            }
        }
        Ok(order)
    }
}

/// Builds the order to resume a machine. The error says why the standings of its replicas do not allow that.
fn plan_order(record: &MachineRecord, mode: ResumeMode, standings: &Standings) -> Result<ResumeMachine, String> {
    let group = record.group;
    let count = record.resumed();
    let name = &record.name;
    let order = ResumeMachine { group, count, hosts: standings.keys().copied().collect(), ..ResumeMachine::default() };
    let answered = || standings.values().flatten();
    let runs =
        |standing: &Option<ReplicaStanding>| standing.as_ref().is_some_and(|standing| standing.halt() == Halt::None);
    if standings.values().all(runs) {
        return Err(format!("the machine {name} runs on all of its hosts: there is nothing to resume"));
    }
    match mode {
        ResumeMode::Again if answered().any(|standing| matches!(standing.halt(), Halt::Crashes | Halt::Unopened)) => {
            Ok(order)
        }
        ResumeMode::Again if answered().any(|standing| standing.halt() == Halt::Engine) => Err(format!(
            "{name} waits for another engine, so trying again would not help: see `telegraft status --machine {name}`"
        )),
        ResumeMode::Again => Err(format!(
            "neither a crash nor a failing entry has halted {name} on a host that answers: nothing was changed"
        )),
        ResumeMode::Skip(skip) => {
            let is_named = answered().any(|standing| standing.halt() == Halt::Crashes && standing.crashed_at == skip);
            let advice = if is_named {
                format!("Run `telegraft machine resume {name}`, so that the halted hosts try it again")
            } else {
                format!("`telegraft status --machine {name}` says what the machine needs")
            };
            if let Some((id, _)) = standings
                .iter()
                .find(|(_, standing)| standing.as_ref().is_some_and(|standing| standing.applied_index >= skip))
            {
                return Err(format!(
                    "host {id} has applied entry {skip}, so a client may have its result, and it cannot be recorded as failed. \
                     {advice}"
                ));
            }
            if !is_named {
                return Err(format!("no host has halted {name} at entry {skip}. {advice}"));
            }
            all_halted(standings, record, &[Halt::Crashes, Halt::Engine, Halt::Data])?;
            Ok(ResumeMachine { skip, ..order })
        }
        ResumeMode::NewEngine => {
            // A new replica without a log waits for the others, and cannot apply the old entries either.
            let mut with_log = standings.clone();
            with_log.retain(|_, standing| {
                standing.as_ref().is_none_or(|standing| standing.last_index > 0 || standing.halt() != Halt::None)
            });
            let all = all_halted(&with_log, record, &[Halt::Engine, Halt::Data])?;
            if let Some((id, _)) = all.iter().find(|(_, standing)| standing.engine != engine_name()) {
                return Err(format!("host {id} has another engine than this host: upgrade all hosts first"));
            }
            // The voter that has applied the most becomes the stand-in, and applies up to the end of the longest log.
            // If none has data, all take back what their rebuilds have set aside ([`super::orders::takes_back_data`]).
            let has_data = |standing: &ReplicaStanding| standing.halt() == Halt::Engine;
            let voters = all.iter().filter(|(id, _)| record.voters.contains(id));
            let (host, first) = voters
                .max_by_key(|(_, standing)| (has_data(standing), standing.applied_index))
                .ok_or("no voter has the machine's log")?;
            let after = if has_data(first) { first.applied_index } else { 0 };
            let through = all.iter().map(|(_, standing)| standing.last_index).max().unwrap_or(0);
            let stand_in = StandIn { host: *host, engine: first.engine.clone(), after, through };
            Ok(ResumeMachine { stand_in: Some(stand_in), ..order })
        }
    }
}

/// Checks that all replicas answer, follow the newest order, and are halted for one of these reasons.
fn all_halted<'s>(
    standings: &'s Standings,
    record: &MachineRecord,
    reasons: &[Halt],
) -> Result<Vec<(NodeId, &'s ReplicaStanding)>, String> {
    let count = record.resumed();
    let name = &record.name;
    let check = |(id, standing): (&NodeId, &'s Option<ReplicaStanding>)| match standing {
        None => Err(format!(
            "host {id} has a replica and does not answer, so it may have applied more than the others: start it, or replace \
             it if it is lost"
        )),
        Some(answer) if answer.resumed == count && reasons.contains(&answer.halt()) => Ok((*id, answer)),
        Some(_) => Err(format!(
            "the replica on host {id} may still continue by itself, or is halted for another reason: see `telegraft status \
             --machine {name}`"
        )),
    };
    standings.iter().map(check).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(halt: Halt, applied_index: Index) -> Option<ReplicaStanding> {
        let crashed_at = if halt == Halt::Crashes { applied_index + 1 } else { 0 };
        let engine = engine_name().to_owned();
        let last_index = applied_index + 10;
        Some(ReplicaStanding { halt: halt.into(), crashed_at, applied_index, last_index, resumed: 0, engine })
    }

    fn ordered(way: ResumeMode, replicas: [Option<ReplicaStanding>; 3]) -> Result<ResumeMachine, String> {
        let record = MachineRecord { group: 2, voters: vec![1, 2, 3], ..MachineRecord::default() };
        plan_order(&record, way, &(1..).zip(replicas).collect())
    }

    #[test]
    fn an_entry_is_skipped_only_if_no_replica_has_applied_it_or_still_can() {
        let crashed = || replica(Halt::Crashes, 6);
        let skip = |third| ordered(ResumeMode::Skip(7), [crashed(), crashed(), third]).map(|order| order.skip);
        assert_eq!(skip(crashed()), Ok(7));
        assert_eq!(skip(replica(Halt::Data, 0)), Ok(7));
        let outdated = crashed().map(|it| ReplicaStanding { resumed: 1, ..it });
        for (third, why) in [
            (replica(Halt::None, 7), "host 3 has applied entry 7"),
            (replica(Halt::Crashes, 8), "host 3 has applied entry 7"),
            (replica(Halt::None, 6), "host 3 may still continue"),
            (replica(Halt::Other, 6), "host 3 may still continue"),
            (replica(Halt::Unopened, 0), "host 3 may still continue"),
            (outdated, "host 3 may still continue"),
            (None, "host 3 has a replica and does not answer"),
        ] {
            assert!(skip(third).unwrap_err().contains(why), "{why}");
        }
        assert!(
            ordered(ResumeMode::Skip(8), [crashed(), crashed(), crashed()]).unwrap_err().contains("no host has halted")
        );
        let mistyped = ordered(ResumeMode::Skip(6), [crashed(), crashed(), crashed()]).unwrap_err();
        assert!(mistyped.contains("has applied entry 6") && mistyped.contains("telegraft status"), "{mistyped}");
    }

    #[test]
    fn the_replica_that_has_applied_most_stands_in_for_a_lost_engine() {
        let by = |third| ordered(ResumeMode::NewEngine, [replica(Halt::Engine, 4), replica(Halt::Engine, 6), third]);
        let StandIn { host, after, through, .. } = by(replica(Halt::Data, 0)).unwrap().stand_in.unwrap();
        assert_eq!((host, after, through), (2, 6, 16));
        let old = replica(Halt::Engine, 5).map(|it| ReplicaStanding { engine: "old".to_owned(), ..it });
        for third in [old, replica(Halt::None, 9), replica(Halt::Other, 9), None] {
            assert!(by(third).unwrap_err().contains("host 3"));
        }
        let without_data = [4, 9, 6].map(|compacted| replica(Halt::Data, compacted));
        let StandIn { host, after, through, .. } =
            ordered(ResumeMode::NewEngine, without_data).unwrap().stand_in.unwrap();
        assert_eq!((host, after, through), (2, 0, 19));
    }
}
