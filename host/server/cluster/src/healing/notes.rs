//! What `telegraft status` and the metrics say about healing, and about machines that are less safe than they could be.

use std::time::Duration;

use telegraft_conditions::{
    Condition, Subject,
    kinds::placement::{
        HEALING_AWAITS_UPGRADE, HEALING_PAUSED, HOST_LOST, HOST_RETURNING, MAJORITY_IN_ONE_ZONE, PEER_DISK_STALLED,
        REPLICAS_MOVED, SINGLE_REPLICA,
    },
};
use telegraft_config::settings::{format_duration, format_roughly};
use telegraft_directory::{ClusterFeature, DIRECTORY_GROUP, State, is_on_all_hosts, planner::goal};
use telegraft_proto::internal::MachineRecord;
use telegraft_raft::NodeId;
use telegraft_server_member::host::state::HostState;

/// How long `telegraft status` mentions a move.
const MENTIONED_FOR: Duration = Duration::from_secs(3 * 86_400);

/// The conditions of healing, which all hosts know alike.
pub(super) fn cluster_conditions(host: &HostState) -> Vec<Condition> {
    let state = host.directory.current();
    let of_cluster = |kind, message: String| Condition::new(kind, Subject::Cluster, message);
    let mut conditions = Vec::new();
    if state.is_healing_paused {
        let paused = "healing is paused, so the replicas of a lost host are not replaced: run `telegraft cluster healing resume`";
        conditions.push(of_cluster(&HEALING_PAUSED, paused.to_owned()));
    }
    conditions.extend(state.lost_hosts.iter().map(|id| lost_host_condition(host, &state, *id)));
    conditions.extend(describe_zones(host, &state).map(|message| of_cluster(&MAJORITY_IN_ONE_ZONE, message)));
    conditions.extend(describe_newest_move(host, &state).map(|message| of_cluster(&REPLICAS_MOVED, message)));
    conditions.extend(describe_single_replicas(&state).map(|message| of_cluster(&SINGLE_REPLICA, message)));
    // A host with a stalled disk may be unable to confirm the caller's token, and so cannot report the stall itself.
    for id in host.peer_ids().into_iter().filter(|id| host.is_stalled(*id) && !host.is_down(*id)) {
        let message = format!("host {id} reports a stalled disk; see docs/operating/healing.md");
        conditions.push(Condition::new(&PEER_DISK_STALLED, Subject::Peer(id), message));
    }
    if !state.supports(ClusterFeature::Healing) && state.active_hosts().any(|one| host.is_down_or_stalled(one.id)) {
        let message = "the replicas of a missing host are not replaced until all hosts are upgraded";
        conditions.push(of_cluster(&HEALING_AWAITS_UPGRADE, message.to_owned()));
    }
    conditions
}

/// The condition of the lost host `id`.
fn lost_host_condition(host: &HostState, state: &State, id: NodeId) -> Condition {
    let subject = Subject::Peer(id);
    if state.is_healing_paused {
        Condition::new(&HOST_LOST, subject, format!("host {id} was lost before the pause, and gets no replicas"))
    } else if host.is_down_or_stalled(id) {
        Condition::new(&HOST_LOST, subject, describe_loss(state, id))
    } else {
        let after = format_duration(host.live_settings().heal.after);
        let message = format!(
            "host {id} was lost, and is back: it gets replicas again when it has stayed for {after} (heal.after)"
        );
        Condition::new(&HOST_RETURNING, subject, message)
    }
}

/// The machines whose majority is in one zone although it need not be. A lost host counts as a place for them once it
/// is back.
pub(super) fn machines_in_one_zone<'s>(host: &HostState, state: &'s State) -> Vec<&'s MachineRecord> {
    goal::machines_with_majority_in_one_zone(state, |id| {
        !state.lost_hosts.contains(&id) || !host.is_down_or_stalled(id)
    })
}

/// The message about machines that have a majority of their voters in one zone. `None` if there are none.
fn describe_zones(host: &HostState, state: &State) -> Option<String> {
    let named = summarize_names(machines_in_one_zone(host, state).into_iter())?;
    let after = format_duration(host.live_settings().heal.after);
    Some(format!(
        "a majority of the voters is in one zone, whose loss would stop {named}. Healing moves a voter to another zone when a \
         healthy host with disk space has been up there for {after} (heal.after), except during a pause or an upgrade; see \
         docs/operating/healing.md"
    ))
}

/// The message about the newest move that the cluster has made by itself. `None` if there was none within
/// [`MENTIONED_FOR`].
fn describe_newest_move(host: &HostState, state: &State) -> Option<String> {
    let newest = state.newest_move()?;
    let age = Duration::from_secs(host.clock.now_us().saturating_sub(newest.time_us) / 1_000_000);
    (age < MENTIONED_FOR).then(|| {
        format!(
            "the cluster has moved replicas by itself, last {} ago: {} {}. `telegraft audit` has them all",
            format_roughly(age),
            newest.target,
            newest.detail
        )
    })
}

/// Names the first of these machines, and counts the others: "chat and 3 more". `None` if there are none.
fn summarize_names<'s>(mut machines: impl Iterator<Item = &'s MachineRecord>) -> Option<String> {
    let first = machines.next()?;
    let name = if first.group == DIRECTORY_GROUP { "the directory" } else { first.name.as_str() };
    Some(match machines.count() {
        0 => name.to_owned(),
        more => format!("{name} and {more} more"),
    })
}

/// Like [`summarize_names`], for the machines of a kind in the order of their names.
fn summarize_matching(state: &State, is_meant: impl Fn(&MachineRecord) -> bool) -> Option<String> {
    summarize_names(state.machines_with_prefix("", None).map(|machine| &**machine).filter(|machine| is_meant(machine)))
}

/// The message about a lost host that is still missing, with the machines that have not been moved off it.
fn describe_loss(state: &State, id: NodeId) -> String {
    if let Some(unrecoverable) = summarize_matching(state, |machine| machine.voters == [id]) {
        return format!(
            "host {id} is lost, and has the only replica of {unrecoverable}: start it if you can. Otherwise these need their backups; see docs/operating/repair/lost-host.md"
        );
    }
    let except = summarize_matching(state, |machine| machine.voters.contains(&id)).map(|remaining| {
        format!(", so far except for {remaining}: each needs its majority, and a further healthy host with disk space")
    });
    format!(
        "host {id} is lost, and its replicas go to other hosts{}. If it will not return, add a host and run `telegraft cluster remove {id}`; see docs/operating/healing.md",
        except.unwrap_or_default()
    )
}

/// The message about machines that have only one replica. A cluster of one host gets none, since it has no alternative.
fn describe_single_replicas(state: &State) -> Option<String> {
    // Returns unless there is a second active host.
    state.active_hosts().nth(1)?;
    let runs = |machine: &MachineRecord| machine.voters.iter().any(|id| !state.lost_hosts.contains(id));
    let single =
        summarize_matching(state, |machine| machine.replicas == 1 && !is_on_all_hosts(machine) && runs(machine))?;
    Some(format!(
        "the loss of one host would end the machines with one replica: {single}. `telegraft machine replicas 3 --machine NAME` adds two, and so does `replicas = 3` in a project"
    ))
}
