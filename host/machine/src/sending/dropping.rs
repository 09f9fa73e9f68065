//! Decides which machine a module's drop removes. Three rules keep it from a later machine of the same name:
//!
//! - The first attempt spares a machine that got its name after the write. The write has the index of the directory
//!   that its leader had applied, so a leader that lags can only spare too much.
//! - Before it, the route in the sender's log names the machine's group, and no repetition takes another one.
//! - A drop from a backup is not made at all: the original may have made it, and another cluster has other groups.

use bytes::Bytes;
use telegraft_proto::{
    internal::{DeliverReply, SetRoute},
    v1::call_result::Outcome,
};

use super::{
    results::{FailureCode, encode_result},
    shipment::Shipment,
};

/// The machine that has the name.
#[derive(Clone, Copy, Debug)]
pub struct NameHolder {
    /// Its group.
    pub group: u64,
    /// When it got the name, in microseconds since the Unix epoch.
    pub named_us: u64,
    /// The index of the directory at which it got the name; 0 if that was below feature level 14.
    pub named_index: u64,
    /// Whether a call of the drop's sender has created it. `named_us` is then the time of that call.
    pub is_created_by_sender: bool,
}

/// What is done with a drop.
#[derive(Clone, Debug)]
pub enum DropStep {
    /// This entry is proposed in the sender's log.
    Route(SetRoute),
    /// The machine of this group is dropped, if it still has the name. Even a failed attempt must be reported as sent.
    Drop(u64),
    /// The call ends with this reply.
    End(DeliverReply),
}

impl Shipment {
    /// Decides the next step of a drop, from a directory that a majority has just confirmed. `holder` is the machine
    /// that has the name now, if any, or an error if the sender may not drop the name. `exists` says whether a group
    /// exists.
    pub fn drop_step(
        &self,
        holder: Result<Option<NameHolder>, (FailureCode, String)>,
        exists: impl Fn(u64) -> bool,
    ) -> DropStep {
        let first = self.slots.first().map_or(0, |slot| slot.id);
        let routed_group = self.route.receiver;
        let name = &self.name;
        let may_be_sent = self.is_inherited || (routed_group != 0 && first <= self.sent_through);
        let fail = |code: FailureCode, why: String| DropStep::End(self.reply_with(code.failure(why, may_be_sent)));
        let spare = |why: &str| fail(FailureCode::Aborted, format!("the machine {name} is not dropped: {why}"));
        let is_newer = |holder: NameHolder| self.is_named_after_write(holder);
        match holder {
            Err((code, why)) => fail(code, why),
            _ if self.is_inherited => spare("the drop is from before a restore or a rollback of its sender"),
            // An earlier attempt may have been sent, and the machine that it was meant for is gone: the drop has
            // succeeded.
            Ok(holder) if may_be_sent && !exists(routed_group) && holder.is_none_or(is_newer) => {
                DropStep::End(self.dropped_reply())
            }
            Ok(None) => fail(FailureCode::NotFound, format!("there is no machine {name}")),
            Ok(Some(holder)) if is_newer(holder) => spare("it got its name after the write that drops it"),
            Ok(Some(holder)) if holder.group == routed_group => DropStep::Drop(routed_group),
            Ok(Some(_)) if may_be_sent => spare("the drop may have been meant for an earlier machine of that name"),
            // The group is first recorded in the sender's log, so that no repetition can drop another machine.
            Ok(Some(NameHolder { group: receiver, .. })) => {
                let generation = self.route.generation + 1;
                DropStep::Route(SetRoute { stream: self.stream, generation, receiver, first, doubted_through: 0 })
            }
        }
    }

    /// Whether a machine may have got its name after the write that asks for the drop.
    fn is_named_after_write(&self, holder: NameHolder) -> bool {
        let call = self.slots.first().and_then(|slot| slot.call.as_ref());
        let directory_index = call.map_or(0, |call| call.directory_index);
        // The times of one sender's calls follow their order. Below feature level 14, a write has only its time.
        if holder.is_created_by_sender || directory_index == 0 {
            holder.named_us > self.first_call_time_us()
        } else {
            holder.named_index > directory_index
        }
    }

    /// The reply to a drop that has succeeded.
    #[must_use]
    pub fn dropped_reply(&self) -> DeliverReply {
        self.reply_with(Outcome::Reply(Bytes::new()))
    }

    fn reply_with(&self, outcome: Outcome) -> DeliverReply {
        let results = self.slots.first().map(|slot| encode_result(slot.id, outcome)).into_iter().collect();
        DeliverReply { results, ..DeliverReply::default() }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use telegraft_proto::v1::{CallResult, OutgoingCall};

    use super::*;
    use crate::{sending::slot::Slot, state::calls::routes::Route};

    /// The drop with the number 1, from the time 100.
    fn shipment(receiver: u64, sent_through: u64) -> Shipment {
        let call = OutgoingCall { time_us: 100, ..OutgoingCall::default() };
        Shipment {
            name: "a".into(),
            slots: vec![Slot { id: 1, index: 1, call: Some(call.into()) }],
            stream: 1,
            route: Route { receiver, ..Route::default() },
            is_closed: false,
            previous: 0,
            settled_below: 0,
            sent_through,
            doubted_through: 0,
            is_inherited: false,
            is_drop: true,
            sender: 0,
        }
    }

    /// The step while the group 8 is the only one, and has had the name since `named_us`.
    fn step(shipment: &Shipment, named_us: Option<u64>) -> String {
        let holder = |named_us| NameHolder { group: 8, named_us, named_index: 0, is_created_by_sender: false };
        step_with(shipment, named_us.map(holder))
    }

    fn step_with(shipment: &Shipment, holder: Option<NameHolder>) -> String {
        match shipment.drop_step(Ok(holder), |group| group == 8) {
            DropStep::Route(route) => format!("route to {}", route.receiver),
            DropStep::Drop(group) => format!("drop {group}"),
            DropStep::End(reply) => match CallResult::decode(reply.results[0].clone()).unwrap().outcome {
                Some(Outcome::Failure(error)) => format!("code {}, {}", error.code, error.may_have_arrived),
                _ => "done".to_owned(),
            },
        }
    }

    #[test]
    fn the_directory_orders_a_drop_and_a_name_whatever_the_clocks_say() {
        let call = OutgoingCall { time_us: 100, directory_index: 20, ..OutgoingCall::default() };
        let shipment = Shipment { slots: vec![Slot { id: 1, index: 1, call: Some(call.into()) }], ..shipment(0, 0) };
        for (case, named_us, named_index, is_created_by_sender, expected) in [
            ("newer, by a slow clock", 50, 21, false, "code 10, false"),
            ("older, by a fast clock", 150, 20, false, "route to 8"),
            ("from before the upgrade", 150, 0, false, "route to 8"),
            ("created by an earlier call", 100, 21, true, "route to 8"),
            ("created by a later call", 101, 21, true, "code 10, false"),
        ] {
            let holder = NameHolder { group: 8, named_us, named_index, is_created_by_sender };
            assert_eq!(step_with(&shipment, Some(holder)), expected, "{case}");
        }
    }

    #[test]
    fn a_drop_removes_only_the_machine_that_it_was_meant_for() {
        for (case, shipment, named_us, expected) in [
            ("first call", shipment(0, 1), Some(100), "route to 8"),
            ("route of an earlier machine", shipment(7, 0), Some(50), "route to 8"),
            ("routed", shipment(8, 1), Some(50), "drop 8"),
            ("missing", shipment(7, 0), None, "code 5, false"),
            ("renamed", shipment(8, 1), None, "code 5, true"),
            ("late", shipment(0, 0), Some(101), "code 10, false"),
            ("late, behind another call", shipment(8, 0), Some(101), "code 10, false"),
            ("repeated", shipment(7, 1), None, "done"),
            ("repeated, with a successor", shipment(7, 1), Some(101), "done"),
            ("repeated, with a wrong clock", shipment(7, 1), Some(50), "code 10, true"),
            ("restored", Shipment { is_inherited: true, ..shipment(8, 0) }, Some(50), "code 10, true"),
        ] {
            assert_eq!(step(&shipment, named_us), expected, "{case}");
        }
    }
}
