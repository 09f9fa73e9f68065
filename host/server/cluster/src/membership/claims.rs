//! Decides whether a host that has lost its data, or whose log is damaged, is replaced without an operator. Owns the
//! proof that it is the member, the wait for `heal.after`, and the checks beyond those of `telegraft cluster replace`.
//!
//! The host repeats its *claim* to all members (`joining`, `successor`), and any of them may remove it. The proof is
//! the member's certificate or the id of its data folder. Both can be copied, so the host must also have the member's
//! address, and the member must stay down for the whole wait.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_config::settings::format_duration;
use telegraft_directory::{ClusterFeature, GroupMembers, State, command, may_vote};
use telegraft_ports::truncate_text;
use telegraft_proto::internal::{
    HostClaim, HostRecord, HostState as Standing, JoinReply, LogEndsRequest, SetHostState, directory_command::Body,
    join_reply::Verdict,
};
use telegraft_raft::NodeId;
use telegraft_server_base::{
    process::faults::spawn_task,
    refusal::{Cause, Refusal},
};
use telegraft_server_member::calling::client::Call;

use crate::{healing, machines::Machines};

/// How long a claim lasts if it is not repeated.
const CLAIM_TTL: Duration = Duration::from_secs(30);
/// How long a claim lasts after its host was told to stop and start again.
const RESTART_MAX: Duration = Duration::from_secs(300);
/// Time limit for the member's groups to confirm their members, and for the removal.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum length of a reason, in bytes. The audit log keeps no more.
const REASON_BYTES_MAX: usize = 256;

const PAUSED: &str = "healing is paused until `telegraft cluster healing resume`";

/// The claims that this host hears, by member.
static CLAIMS: Mutex<BTreeMap<NodeId, PendingClaim>> = Mutex::new(BTreeMap::new());

/// A claim that is being repeated.
struct PendingClaim {
    folder_id: String,
    /// When the wait began. It begins again with each check, which wakes the member's groups.
    waiting_since: Instant,
    last_heard_at: Instant,
    stage: ClaimStage,
}

/// How far a claim has come.
#[derive(Clone, PartialEq, Eq)]
enum ClaimStage {
    /// It waits for `heal.after`. Has the reason why the last check has failed, if there was one.
    Waits(Option<String>),
    /// A check is under way. Has the reason why the previous check has failed, if there was one.
    Checking(Option<String>),
    /// The check has passed while the member still ran, so the member is told to stop. It is then checked again: only a
    /// check without the member proves that its groups keep their majorities.
    Passed,
}

/// Answers the claim of a member whose log is damaged.
pub(super) fn answer_member_claim(
    machines: &Arc<Machines>,
    caller: &HostRecord,
    claim: HostClaim,
) -> Result<JoinReply, Refusal> {
    let state = machines.host.directory.current();
    let proof = proven_by_folder(&state, caller);
    let verdict = if state.cluster_id.is_empty() {
        Err("another member is still starting".to_owned())
    } else {
        match proof {
            Ok(id) => hear(machines, id, &caller.folder_id, claim),
            Err(verdict) => Ok(verdict),
        }
    };
    let verdict = verdict.map_err(|why| Refusal::new(Cause::PreconditionFailed, why))?;
    Ok(JoinReply { verdict: verdict.into(), ..JoinReply::default() })
}

/// If a host that asks to join has been a member, takes that as its claim, and refuses it until the member is removed.
pub(super) fn check_returning_member(machines: &Arc<Machines>, caller: &HostRecord) -> Result<(), Refusal> {
    let Some(id) = proven_by_certificate(&machines.host.directory.current(), caller) else { return Ok(()) };
    let reason = "it has returned with its certificate and an empty data folder".to_owned();
    hear(machines, id, &caller.folder_id, HostClaim { reason, runs: false }).map(drop).map_err(|why| {
        let message = format!(
            "this is host {id} without its data folder, and {why}. Is the disk mounted? If the data is lost, you can also run \
             `telegraft cluster replace {id}`"
        );
        Refusal::new(Cause::PreconditionFailed, message)
    })
}

/// The member that a host with an empty data folder has been, if its certificate proves that, and it could join in its
/// place.
fn proven_by_certificate(state: &State, new: &HostRecord) -> Option<NodeId> {
    let old = state.host(state.holder_of_certificate(&new.certificate_name)?)?;
    // A member whose certificate name is not recorded may have the same certificate, which would then prove nothing.
    let is_its_own =
        state.present_hosts().all(|host| !host.certificate_name.is_empty() || host.state() == Standing::Invited);
    let can_join = state.hosts.values().all(|host| host.folder_id != new.folder_id)
        && state.host(new.id).is_none_or(|named| named.id == old.id);
    (is_its_own && can_join && is_replaceable(state, old, new)).then_some(old.id)
}

/// The id of the member whose file `identity` the caller has, if that member may be replaced and is not removed yet.
/// Otherwise the error is the final answer for the caller.
fn proven_by_folder(state: &State, caller: &HostRecord) -> Result<NodeId, Verdict> {
    let is_proven = |old: &&Arc<HostRecord>| {
        !old.folder_id.is_empty()
            && old.folder_id == caller.folder_id
            && (old.certificate_name.is_empty() || old.certificate_name == caller.certificate_name)
    };
    let old = state.hosts.get(&caller.id).filter(is_proven).filter(|old| is_replaceable(state, old, caller));
    if old.ok_or(Verdict::NeedsOperator)?.state() != Standing::Removed {
        return Ok(caller.id);
    }
    // A host that an operator has removed stays out. Only a removal after a claim has a reason.
    let target = caller.id.to_string();
    let mut removals = state.audit.after(0).filter(|it| it.action == "host.remove" && it.target == target);
    let was_claimed = removals.any(|it| it.actor.is_none() && !it.detail.is_empty());
    Err(if was_claimed { Verdict::Removed } else { Verdict::NeedsOperator })
}

/// Whether the cluster may replace the member `old` by `caller` without an operator.
///
/// The cluster must know healing, and the caller must understand the cluster's feature level and have the member's
/// address. A member that an operator has drained is left to the operator, because its successor would be an active
/// host.
fn is_replaceable(state: &State, old: &HostRecord, caller: &HostRecord) -> bool {
    state.supports(ClusterFeature::Healing)
        && caller.level >= state.level
        && old.peer_address == caller.peer_address
        && old.state() != Standing::Draining
}

/// Records the claim of a host that has proven to be member `id`, and starts the check once the claim has lasted for
/// `heal.after`.
///
/// Returns [`Verdict::Stop`] if a member that still runs has passed the check. In all other cases the host must repeat
/// its claim, and the error says what it waits for.
fn hear(machines: &Arc<Machines>, id: NodeId, folder_id: &str, claim: HostClaim) -> Result<Verdict, String> {
    let host = &machines.host;
    let now = Instant::now();
    let heal_after = host.live_settings().heal.after;
    let is_paused = host.directory.current().is_healing_paused;
    // The caller says that it does not run as the member, but some process does.
    let is_up_elsewhere = !claim.runs && !host.is_down(id);
    let mut claims = CLAIMS.lock();
    let ttl = |pending: &PendingClaim| {
        if pending.stage == ClaimStage::Passed && !claim.runs { RESTART_MAX } else { CLAIM_TTL }
    };
    // A claim for the same member from another data folder begins its wait anew.
    claims.retain(|other, pending| {
        now - pending.last_heard_at < ttl(pending) && (*other != id || pending.folder_id == folder_id)
    });
    let new_claim = || PendingClaim {
        folder_id: folder_id.to_owned(),
        waiting_since: now,
        last_heard_at: now,
        stage: ClaimStage::Waits(None),
    };
    let pending = claims.entry(id).or_insert_with(new_claim);
    pending.last_heard_at = now;
    if is_up_elsewhere {
        pending.waiting_since = now;
        return Err(format!("host {id} is still connected"));
    }
    if is_paused {
        return Err(PAUSED.to_owned());
    }
    let last_failure = match &pending.stage {
        ClaimStage::Waits(failure) | ClaimStage::Checking(failure) => failure.clone(),
        ClaimStage::Passed => None,
    };
    match &pending.stage {
        ClaimStage::Passed if claim.runs => return Ok(Verdict::Stop),
        ClaimStage::Waits(_) if now - pending.waiting_since < heal_after => {
            let waits = || format!("the cluster replaces it after {} (`heal.after`)", format_duration(heal_after));
            return Err(last_failure.unwrap_or_else(waits));
        }
        ClaimStage::Checking(_) => {}
        ClaimStage::Waits(_) | ClaimStage::Passed => {
            pending.stage = ClaimStage::Checking(last_failure.clone());
            let faults = machines.shared.faults.clone();
            spawn_task("claim", faults, decide_claim(machines.clone(), id, claim, now + CHECK_TIMEOUT));
        }
    }
    Err(last_failure.unwrap_or_else(|| "the cluster is checking whether it can replace it".to_owned()))
}

/// Checks whether the cluster can do without member `id`, and removes the member if it has stopped. Records the result
/// in the claim, where the member's next call finds it.
async fn decide_claim(machines: Arc<Machines>, id: NodeId, claim: HostClaim, deadline: Instant) {
    let next_stage = match check_replaceable(&machines, id, claim.runs, deadline).await {
        Ok(_) if claim.runs => Ok(ClaimStage::Passed),
        Ok(state) => remove(&machines, id, &claim, &state, deadline).await.map(|()| ClaimStage::Waits(None)),
        Err(refusal) => Err(refusal),
    };
    let failed = |why: Refusal| ClaimStage::Waits(Some(format!("it cannot be replaced yet: {}", why.message)));
    if let Some(pending) = CLAIMS.lock().get_mut(&id) {
        pending.waiting_since = Instant::now();
        pending.stage = next_stage.unwrap_or_else(failed);
    }
}

/// Checks that the cluster can do without member `id` now, and returns the state of the directory in which it can.
/// `runs` says whether the member still runs. Machines in which it has never had a vote lose nothing with it, so they
/// are not asked.
async fn check_replaceable(
    machines: &Machines,
    id: NodeId,
    runs: bool,
    deadline: Instant,
) -> Result<Arc<State>, Refusal> {
    let host = &machines.host;
    let refuse = |why: String| Refusal::new(Cause::PreconditionFailed, why);
    // A damaged host may be connected, and still not vote.
    let is_damaged = |other| CLAIMS.lock().get(&other).is_some_and(|heard| heard.last_heard_at.elapsed() < CLAIM_TTL);
    let is_up = |other| {
        if host.is_down(other) {
            false
        } else if other == id {
            // A member that has said that it runs is expected to be connected. The check assumes that it has stopped.
            !runs
        } else {
            !is_damaged(other) && !host.is_stalled(other)
        }
    };
    let has_majorities = |state: &State, groups: &[GroupMembers]| {
        state.check_replace(id, groups, is_up).map_err(|why| refuse(why.to_string()))
    };
    // First by this host's own knowledge: without a majority the groups cannot confirm their members, and would not say
    // why.
    has_majorities(&host.directory.current(), &machines.members.known())?;
    let groups = machines.members.confirmed_where(&|record| may_vote(record, id), deadline).await?;
    let state = host.directory.current();
    has_majorities(&state, &groups)?;
    if runs && let Some(group) = find_group_relying_on(machines, id, &groups).await {
        return Err(refuse(format!("too few other replicas of group {group} run: see `telegraft status`")));
    }
    let is_changing = |group: &GroupMembers| {
        let mut wanted = state.machines.get(&group.group).into_iter().flat_map(|record| &record.voters);
        wanted.any(|other| is_up(*other) && !group.has_vote(*other))
    };
    if state.is_healing_paused {
        Err(refuse(PAUSED.to_owned()))
    } else if state.host(id).is_none_or(|old| old.state() == Standing::Draining) {
        Err(refuse(format!("host {id} has just been drained or removed")))
    } else if state.vacancies().next().is_some() || groups.iter().any(is_changing) {
        Err(refuse("another host has yet to join, or to get its replicas".to_owned()))
    } else {
        Ok(state)
    }
}

/// Removes a member, unless another one has left since the state that was `checked`.
async fn remove(
    machines: &Arc<Machines>,
    id: NodeId,
    claim: &HostClaim,
    checked: &State,
    deadline: Instant,
) -> Result<(), Refusal> {
    let set = SetHostState {
        host_id: id,
        state: Standing::Removed.into(),
        active: checked.active_ids(),
        replaces: true,
        reason: format!("to be replaced: {}", truncate_text(&claim.reason, REASON_BYTES_MAX)),
        plan: healing::requests::plan_vacating(machines, None, id, deadline).await?,
    };
    machines.directory.replica.writes.submit(command(Body::SetHostState(set)), deadline).await.map(drop)
}

/// Finds a group that relies on the member `id`: its other voters with an intact log are no majority. This is needed
/// while the member runs, because the member may itself have been part of the majority that has confirmed the group's
/// members.
async fn find_group_relying_on(machines: &Machines, id: NodeId, groups: &[GroupMembers]) -> Option<u64> {
    let host = &machines.host;
    let mut intact = BTreeMap::<u64, usize>::new();
    let voting_groups = || groups.iter().filter(|group| group.has_vote(id));
    for other in host.peer_ids().into_iter().chain([host.id()]).filter(|other| *other != id) {
        let shared_groups: Vec<u64> =
            voting_groups().filter(|one| one.members.voters.contains(&other)).map(|one| one.group).collect();
        let reply = if other == host.id() {
            machines.running.log_ends(&shared_groups)
        } else {
            Call::to(host, other).log_ends(LogEndsRequest { groups: shared_groups.clone() }).await.unwrap_or_default()
        };
        for (group, last) in shared_groups.into_iter().zip(reply.last_indexes) {
            *intact.entry(group).or_default() += usize::from(last > 0);
        }
    }
    voting_groups()
        .find(|one| intact.get(&one.group).is_none_or(|count| *count <= one.members.voters.len() / 2))
        .map(|one| one.group)
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal::DirectoryState;

    use super::*;

    fn member(id: NodeId) -> HostRecord {
        HostRecord {
            id,
            folder_id: format!("folder {id}"),
            peer_address: format!("host-{id}:7401"),
            certificate_name: format!("host-{id}"),
            level: ClusterFeature::Healing.level(),
            state: Standing::Active.into(),
            ..HostRecord::default()
        }
    }

    #[test]
    fn only_the_member_itself_has_a_claim() {
        let proofs = |level, hosts: [HostRecord; 2], caller: HostRecord| {
            let state = State::from(DirectoryState { hosts: hosts.into(), level, ..DirectoryState::default() });
            let emptied = HostRecord { folder_id: "new".to_owned(), ..caller.clone() };
            (proven_by_certificate(&state, &emptied), proven_by_folder(&state, &caller))
        };
        let both = || [member(1), member(2)];
        let none = (None, Err(Verdict::NeedsOperator));
        assert_eq!(proofs(ClusterFeature::Healing.level(), both(), member(2)), (Some(2), Ok(2)));
        assert_eq!(proofs(ClusterFeature::Healing.level() - 1, both(), member(2)), none);
        let unnamed = |id| HostRecord { certificate_name: String::new(), ..member(id) };
        for caller in [unnamed(2), HostRecord { peer_address: "copy:7401".to_owned(), ..member(2) }] {
            assert_eq!(proofs(ClusterFeature::Healing.level(), both(), caller), none);
        }
        for by_operator in [Standing::Draining, Standing::Removed] {
            let hosts = [member(1), HostRecord { state: by_operator.into(), ..member(2) }];
            assert_eq!(proofs(ClusterFeature::Healing.level(), hosts, member(2)), none);
        }
        assert_eq!(proofs(ClusterFeature::Healing.level(), [unnamed(1), member(2)], member(2)), (None, Ok(2)));
        let only_the_address = HostRecord { folder_id: "other".to_owned(), ..unnamed(2) };
        assert_eq!(proofs(ClusterFeature::Healing.level(), [unnamed(1), unnamed(2)], only_the_address), none);
    }
}
