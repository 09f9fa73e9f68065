//! The orders by which a halted machine resumes. They are in the directory, because a halted machine applies none of
//! its own entries, and because all of its replicas must follow the same orders.

use bytes::Bytes;
use telegraft_ports::{Code, Outcome, Rejection};
use telegraft_proto::internal::{MachineRecord, ResumeMachine};

use crate::state::State;

/// Maximum number of skipped entries that a machine's record lists. A replica needs only those that its log still has.
const SKIPPED_MAX: usize = 1_000;

/// Records an order, unless the machine has got another order or another replica since the order was checked.
pub(crate) fn resume(state: &mut State, order: ResumeMachine) -> Outcome {
    let Some(machine) = state.machines.get(&order.group) else {
        return Err(Rejection::module(Code::NotFound, "the machine was dropped"));
    };
    let mut resumption = machine.resumption.clone().unwrap_or_default();
    let is_checked = machine.voters.iter().chain(&machine.learners).all(|host| order.hosts.contains(host));
    if resumption.count != order.count || !is_checked {
        let message = "the machine was resumed or has got another replica meanwhile: see `telegraft status`";
        return Err(Rejection::module(Code::Aborted, message));
    }
    resumption.count += 1;
    if order.skip > 0 {
        resumption.skipped.push(order.skip);
    }
    resumption.skipped.drain(..resumption.skipped.len().saturating_sub(SKIPPED_MAX));
    resumption.stand_in = order.stand_in.or(resumption.stand_in);
    let machine = MachineRecord { resumption: Some(resumption), ..MachineRecord::clone(machine) };
    state.put_machine(machine);
    Ok(Bytes::new())
}

/// What an order does, for the audit log.
pub(crate) fn detail(order: &ResumeMachine) -> String {
    match (&order.stand_in, order.skip) {
        (Some(by), _) => {
            format!("host {} applies the entries {} to {} with another engine", by.host, by.after + 1, by.through)
        }
        (None, 0) => String::new(),
        (None, skip) => format!("entry {skip} is recorded as failed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_holds_only_for_the_replicas_and_the_orders_that_were_checked() {
        let mut state = State::default();
        state.put_machine(MachineRecord { group: 2, voters: vec![1, 2], learners: vec![3], ..Default::default() });
        let mut order = |count, hosts: &[u64], skip| {
            let order = ResumeMachine { group: 2, count, hosts: hosts.to_vec(), skip, stand_in: None };
            resume(&mut state, order).map(drop).map_err(|refused| refused.code())
        };
        assert_eq!(order(0, &[1, 2], 7), Err(Code::Aborted));
        assert_eq!(order(0, &[1, 2, 3], 0), Ok(()));
        assert_eq!(order(0, &[1, 2, 3], 7), Err(Code::Aborted), "a replica may have applied it since");
        assert_eq!(order(1, &[1, 2, 3], 8), Ok(()));
        let resumption = state.machines[&2].resumption.clone().unwrap();
        assert_eq!((resumption.count, resumption.skipped), (2, vec![8]));
    }
}
