//! Takes one step with a call that drops a machine. The drop itself is that of an operator, with its fence and its
//! audit record.

use std::sync::Arc;

use telegraft_directory::{ClusterFeature, MAIN_NAME};
use telegraft_machine::{DropStep, FailureCode, Holder, Shipment, Shipped};
use telegraft_proto::internal::{DropMachine, begin_sealing::Change};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    operations::operation::Operation,
};

use crate::{permits::dropper, receiving::unanswered, shipping::set_route};

const TOO_EARLY: &str = "a module can drop machines only when all hosts run this version: finish the upgrade first";

/// Takes the next step with a drop by the machine `sender`, whose slot is filled.
pub async fn step(machines: Arc<Machines>, sender: &Machine, shipment: &Shipment) -> Result<Shipped, Refusal> {
    let name = &*shipment.name;
    let deadline = sender.writes.deadline(None);
    let directory = machines.current_directory(deadline).await?;
    let who = dropper(sender, name).await?;
    // The machine that has the name now, if any, or why the call is refused.
    let holder = if !directory.supports(ClusterFeature::MachineDrops) {
        // The same code that the receiver answers if a leader of an earlier release delivers this call.
        Err((FailureCode::Unimplemented, TOO_EARLY.to_owned()))
    } else if name == MAIN_NAME {
        Err((FailureCode::PermissionDenied, format!("the machine {name} cannot be dropped")))
    } else if let Err(why) = &who {
        Err((FailureCode::PermissionDenied, why.clone()))
    } else {
        Ok(directory.machine(name).map(|record| Holder { group: record.group, named_us: record.named_us }))
    };
    let group = match shipment.drop_step(holder, |group| directory.machines.contains_key(&group)) {
        DropStep::Route(route) => return set_route(sender, route, deadline).await,
        DropStep::End(reply) => return Ok(Shipped::Sent(reply)),
        DropStep::Drop(group) => group,
    };
    let operation = Operation { machines, who: who.map_err(Refusal::defect)?, timeout: None };
    let change = Change::Drop(DropMachine { name: name.to_owned(), sealed: None, group });
    let dropped = operation.unname(change, false).await;
    Ok(Shipped::Sent(dropped.map_or_else(|refusal| unanswered(refusal.told()), |_| shipment.dropped())))
}
