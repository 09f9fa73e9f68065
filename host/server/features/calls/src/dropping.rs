//! Takes one step with a call that drops a machine. The drop itself is that of an operator, with its fence and its
//! audit record.

use std::sync::Arc;

use telegraft_directory::{ClusterFeature, MAIN_NAME};
use telegraft_machine::{DropStep, FailureCode, NameHolder, Shipment, ShipmentOutcome};
use telegraft_proto::internal::{DropMachine, begin_sealing::Change};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    operations::operation::MachineOperations,
};

use crate::{permits::authorize_drop, receiving::empty_reply, shipping::set_route};

const UPGRADE_UNFINISHED: &str =
    "a module can drop machines only when all hosts run this version: finish the upgrade first";

/// Takes the next step with a drop by the machine `sender`, whose slot is filled.
pub async fn step(machines: Arc<Machines>, sender: &Machine, shipment: &Shipment) -> Result<ShipmentOutcome, Refusal> {
    let name = &*shipment.name;
    let deadline = sender.writes.deadline(None);
    let directory = machines.directory.current_state(deadline).await?;
    let who = authorize_drop(sender, name).await?;
    // The machine that has the name now, if any, or why the call is refused.
    let holder = if !directory.supports(ClusterFeature::MachineDrops) {
        // The same code that the receiver answers if a leader of an earlier release delivers this call.
        Err((FailureCode::Unimplemented, UPGRADE_UNFINISHED.to_owned()))
    } else if name == MAIN_NAME {
        Err((FailureCode::PermissionDenied, format!("the machine {name} cannot be dropped")))
    } else if let Err(why) = &who {
        Err((FailureCode::PermissionDenied, why.clone()))
    } else {
        Ok(directory.machine(name).map(|record| NameHolder {
            group: record.group,
            named_us: record.named_us,
            named_index: record.named_index,
            is_created_by_sender: record.named_by == sender.group.id,
        }))
    };
    let group = match shipment.drop_step(holder, |group| directory.machines.contains_key(&group)) {
        DropStep::Route(route) => return set_route(sender, route, deadline).await,
        DropStep::End(reply) => return Ok(ShipmentOutcome::Sent(reply)),
        DropStep::Drop(group) => group,
    };
    let operation = MachineOperations::new(&machines).begin(who.map_err(Refusal::defect)?, None);
    let change = Change::Drop(DropMachine { name: name.to_owned(), sealed: None, group });
    let dropped = operation.drop_or_rename(change, false).await;
    Ok(ShipmentOutcome::Sent(
        dropped.map_or_else(|refusal| empty_reply(refusal.full_message()), |_| shipment.dropped_reply()),
    ))
}
