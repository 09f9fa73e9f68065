//! Takes one step with a *shipment*, a batch of calls for another machine: finds the machine that has the receiver's
//! name, and takes the calls to its leader.

use std::{collections::BTreeMap, time::Instant};

use parking_lot::Mutex;
use telegraft_directory::State;
use telegraft_machine::{FailureCode, Receiver, Shipment, ShipmentOutcome, Step, origin_in_same_cluster};
use telegraft_ports::chain;
use telegraft_proto::internal::{Command, DeliverReply, DeliverRequest, SetRoute, command::Body};
use telegraft_raft::NodeId;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::{Machine, Machines, first_write::CallSender};
use telegraft_server_member::calling::client::Call;

use crate::{
    permits::{authorize_write, machine_as_client, name_in},
    receiving::{empty_reply, receive},
    state::Calls,
};

/// The hosts that have last answered for receivers without a replica on this host, by their groups.
#[derive(Default)]
pub struct LeaderCache(Mutex<BTreeMap<u64, NodeId>>);

/// Takes the next step with a shipment of the machine `from`, whose slots are filled.
pub async fn ship(
    machines: &Machines,
    calls: &Calls,
    from: &Machine,
    leaders: &LeaderCache,
    shipment: &Shipment,
) -> Result<ShipmentOutcome, Refusal> {
    let deadline = from.writes.deadline(None);
    // This host's copy of the directory is enough for an ordinary delivery. Everything else needs the current state.
    let step = match next_step(from, &from.host.directory.current(), shipment).await? {
        deliver @ Step::Deliver(_) if !shipment.is_doubted() => deliver,
        _ => next_step(from, &*machines.directory.current_state(deadline).await?, shipment).await?,
    };
    let step = match step {
        Step::Refuse(FailureCode::NotFound, why) => create_receiver(machines, from, shipment, why).await?,
        other => other,
    };
    let send = async |request: DeliverRequest| {
        let receiver = if shipment.sender == 0 { 0 } else { origin_in_same_cluster(shipment.sender, request.group) };
        DeliverReply { receiver, ..deliver(machines, calls, leaders, request).await }
    };
    // A doubted call may already have been applied, by the receiver or by a former holder of its name. Each of those
    // must confirm that it has not applied the call, before the call is delivered.
    if let Step::Deliver(request) = &step
        && shipment.is_doubted()
    {
        for (group, name) in possible_receivers(&from.host.directory.current(), request.group) {
            let reply = send(shipment.inquiry(group)).await;
            if !reply.closed || !reply.results.is_empty() {
                let why = format!("{name} may have applied the call, and is asked: {}", reply.why);
                return Ok(ShipmentOutcome::Sent(DeliverReply { closed: false, why, ..reply }));
            }
        }
    }
    Ok(match step {
        Step::Deliver(request) | Step::Recall(request) => ShipmentOutcome::Sent(send(request).await),
        Step::Refuse(code, why) => ShipmentOutcome::Refused(code, why),
        Step::Route(route) => set_route(from, route, deadline).await?,
    })
}

/// Proposes a route in the sender's log, if this host still leads.
pub async fn set_route(from: &Machine, route: SetRoute, deadline: Instant) -> Result<ShipmentOutcome, Refusal> {
    let command = Command { body: Some(Body::SetRoute(route)), ..Command::default() };
    let lost = || Refusal::new(Cause::LeaderChanged, "the leader has changed");
    from.writes.submit_if_leader(command, deadline).await.ok_or_else(lost)?.map(|_| ShipmentOutcome::Routed)
}

/// The machines to ask before a doubted call goes to the machine of this group: that one, and all that have had its
/// name. Empty if there is no other one.
fn possible_receivers(directory: &State, group: u64) -> Vec<(u64, String)> {
    let Some(holder) = directory.machines.get(&group) else { return Vec::new() };
    let holders: Vec<_> = [&**holder].into_iter().chain(directory.former_holders(holder)).collect();
    if holders.len() == 1 {
        return Vec::new();
    }
    holders.iter().map(|machine| (machine.group, machine.name.clone())).collect()
}

/// Creates the missing receiver of a shipment, if one of the calls is a first write. Returns the step that is due then.
async fn create_receiver(
    machines: &Machines,
    from: &Machine,
    shipment: &Shipment,
    why: String,
) -> Result<Step, Refusal> {
    let host = &from.host;
    let name = &*shipment.name;
    let directory = host.confirmations.recent().await?;
    let who = machine_as_client(&directory, name_in(from, &directory)?);
    let mut refusal = Refusal::new(Cause::NoSuchTarget, why);
    if let Err(unknown) = machines.first_writes.permit_first_write(&who, name, refusal.clone()) {
        return Ok(Step::Refuse(FailureCode::NotFound, unknown.message));
    }
    let sender = CallSender { group: from.group.id, time_us: shipment.first_call_time_us() };
    // Each call is tried in turn, because some may be unable to create the machine, such as those of unknown methods.
    for call in shipment.new_calls() {
        let Err(refused) =
            machines.first_writes.create_by_write(&who, name, &call, Some(sender), from.writes.deadline(None)).await
        else {
            return next_step(from, &host.directory.current(), shipment).await;
        };
        match refused.cause {
            Cause::QuotaUsed => return Ok(Step::Refuse(FailureCode::ResourceExhausted, refused.message)),
            Cause::NoSuchTarget => break,
            Cause::BadCall | Cause::NotServed => {
                refusal.message = format!("there is no machine {name}: {}", refused.full_message())
            }
            _ => return Err(refused),
        }
    }
    Ok(Step::Refuse(FailureCode::NotFound, refusal.message))
}

/// What to do with a shipment, given who has the receiver's name in `directory` and whether the sender may write there.
async fn next_step(from: &Machine, directory: &State, shipment: &Shipment) -> Result<Step, Refusal> {
    let name = &*shipment.name;
    // A sender learns only of machines that it may call.
    let receiver = match (authorize_write(from, name).await, directory.machine(name)) {
        (Ok(caller), Some(record)) => Ok(Receiver { group: record.group, epoch: record.epoch, caller }),
        (Ok(_), None) => {
            // The calls wait for a machine that is still to be restored, because their failure would be final.
            let awaited = directory.unfinished_restores.check_not_awaited(name);
            awaited.map_err(|rejection| Refusal::new(Cause::Restoring, rejection.message()))?;
            Err((FailureCode::NotFound, format!("there is no machine {name}")))
        }
        (Err(Refusal { cause: Cause::Denied, message, .. }), _) => Err((FailureCode::PermissionDenied, message)),
        (Err(refusal), _) => return Err(refusal),
    };
    Ok(shipment.step(receiver, |group| directory.machines.contains_key(&group)))
}

/// Takes a request to the leader of its group. Tries the leader that this host's replica knows, else the host that last
/// answered, else a random voter, and follows one redirect.
async fn deliver(machines: &Machines, calls: &Calls, leaders: &LeaderCache, request: DeliverRequest) -> DeliverReply {
    let host = &machines.host;
    let group = request.group;
    let any_voter = || {
        let mut voters = host.directory.current().machines.get(&group)?.voters.clone();
        voters.retain(|id| !host.is_down(*id));
        voters.get(rand::random_range(0..voters.len().max(1))).copied()
    };
    let known_leader =
        machines.running.replica(group).map(|replica| replica.group.leader()).filter(|leader| *leader != 0);
    let cached_leader = leaders.0.lock().remove(&group);
    let Some(mut target) = known_leader.or(cached_leader).or_else(any_voter) else {
        return empty_reply("no host of the receiver is connected");
    };
    let mut reply = deliver_to_host(machines, calls, target, &request).await;
    if reply.leader != 0 {
        target = reply.leader;
        reply = deliver_to_host(machines, calls, target, &request).await;
    }
    if known_leader.is_none() && !reply.results.is_empty() {
        leaders.0.lock().insert(group, target);
    }
    reply
}

/// Delivers calls to the host `id`, which has the receiving machine, directly if that is this host. If the host does
/// not answer, the result is an empty reply that says so.
async fn deliver_to_host(machines: &Machines, calls: &Calls, id: NodeId, request: &DeliverRequest) -> DeliverReply {
    let host = &machines.host;
    if id == host.id() {
        return receive(machines, calls, request).await;
    }
    let answer = Call::to(host, id).deliver(request.clone()).await;
    answer.unwrap_or_else(|failure| {
        tracing::debug!(host = id, group = request.group, failure = %chain(&failure), "calls of a machine have no answer");
        empty_reply(format!("host {id}, which has the receiver, does not answer"))
    })
}
