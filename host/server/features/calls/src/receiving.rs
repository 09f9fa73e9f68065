//! The calls of another machine, at the host that leads the receiver. Their sender's leader has checked the permission.

use std::time::{Duration, Instant};

use telegraft_machine::{DeliveryRejection, SHIPMENT_CALLS_MAX, answer_delivery, delivery_command};
use telegraft_proto::internal::{DeliverReply, DeliverRequest};
use telegraft_server_base::refusal::{CAUSE_KEY, Cause, Refusal};
use telegraft_server_cluster::machines::{Machine, Machines, hold::Activity};

use crate::state::{Calls, MachineCalls};

/// Time after which a request gets no further round. The sender then asks again for the other calls.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(1);

/// A reply without results, which says why. The sender tries again later.
pub(super) fn empty_reply(why: impl Into<String>) -> DeliverReply {
    DeliverReply { why: why.into(), ..DeliverReply::default() }
}

/// Has the calls applied in their order, as far as that is possible now.
pub async fn receive(machines: &Machines, calls: &Calls, request: &DeliverRequest) -> DeliverReply {
    let host = &machines.host;
    let record = host.directory.current().machines.get(&request.group).cloned();
    let (Some((machine, outgoing)), Some(record)) = (calls.machines.get_by_group(request.group), record) else {
        return empty_reply(format!("the receiver does not run on host {}", host.id()));
    };
    if !machine.group.leads() {
        return DeliverReply { leader: machine.group.leader(), ..empty_reply("the receiver has no leader") };
    }
    if record.awaits_copies {
        return empty_reply("the receiver was restored, and takes writes when its data is on its other hosts");
    }
    if request.caller.is_some() && machine.hold.holds_back(Activity::Receiving, &machine.reader.call_totals()) {
        return empty_reply("the receiver was restored with other machines, and takes calls when it is released");
    }
    // This host's directory may not know yet that the new name has other settings. A recall has no epoch, and runs no
    // module.
    if request.epoch > record.epoch || (request.caller.is_some() && !machine.has_settings_since(record.named_at)) {
        return empty_reply("the receiver is getting another name");
    }
    if let Err(refusal) = machine.until_set_up(Instant::now() + DELIVERY_TIME_MAX).await {
        return empty_reply(refusal.full_message());
    }
    let reply = apply_in_rounds(&machine, &outgoing, request).await;
    if request.epoch == record.epoch && machine.check_epoch(request.epoch).is_err() {
        // The machine's log has a higher fence than the directory knows of. Resolving the name, as for a client's call,
        // repairs that, so that the sender's next attempt can succeed.
        let _ = machines.resolver.resolve_for_calls(&record.name).await;
    }
    reply
}

/// Proposes the request's calls round by round. The reply has the results of a prefix of them: it ends early when the
/// time is up, when this host stops leading, or when a call gets no result.
async fn apply_in_rounds(machine: &Machine, outgoing: &MachineCalls, request: &DeliverRequest) -> DeliverReply {
    let mut reply = DeliverReply::default();
    let started_at = Instant::now();
    let mut remaining = request.calls.get(..SHIPMENT_CALLS_MAX).unwrap_or(&request.calls).iter();
    while !remaining.as_slice().is_empty() && started_at.elapsed() < DELIVERY_TIME_MAX {
        let commands = remaining.clone().map(|delivery| delivery_command(request, delivery));
        let answers = outgoing.rounds.propose(&machine.group, &machine.writes, commands).await;
        for (answer, delivery) in answers.into_iter().zip(&mut remaining) {
            let outcome = match answer {
                Some(Ok((_, bytes))) => Ok(bytes),
                Some(Err(Refusal { cause: Cause::Rejected(code), message, mut metadata, .. })) => {
                    Err(DeliveryRejection {
                        cause: metadata.remove(CAUSE_KEY).unwrap_or_default(),
                        code: code as u32,
                        message,
                    })
                }
                Some(Err(refusal)) => return DeliverReply { why: refusal.full_message(), ..reply },
                None => return DeliverReply { why: "the receiver's leader has changed".to_owned(), ..reply },
            };
            if !answer_delivery(&mut reply, delivery, outcome) {
                return reply;
            }
        }
    }
    reply
}
