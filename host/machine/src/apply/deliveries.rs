//! Applies the calls of other machines: each once, and those of a stream in their order. Owns the decision whether a
//! delivery is a write, a repetition, or too early.

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use telegraft_ports::{Cause, MachineFault, Outcome};
use telegraft_proto::internal::Delivery;

use crate::{
    core::{Core, batch::Batch},
    state::calls::{Calls, inbox::StreamMark},
};

/// Size of a stream's kept outcomes above which its next call waits until the sender has them, in logical bytes.
const KEPT_BYTES_MAX: u64 = 2 << 20;

/// Whether the outcome of a delivery is stored until its sender has it. For a call without a handler, that is done only
/// from feature level 11 on, where deliveries name their sender.
fn keeps_outcome(delivery: &Delivery) -> bool {
    delivery.has_handler || delivery.sender != 0
}

impl Core {
    /// Decides whether the module runs for a call from another machine. `epoch` is that of the command.
    ///
    /// Returns `Continue` with the stream's mark if the module is to run; the caller passes the mark to
    /// [`Core::end_delivery`] afterwards. Returns `Break` with the entry's outcome if the call is a repetition, which
    /// gets its first outcome again, or if it is refused.
    pub(super) fn begin_delivery(
        &mut self,
        batch: &mut Batch,
        delivery: &Delivery,
        epoch: u64,
    ) -> Result<ControlFlow<Outcome, StreamMark>, MachineFault> {
        let refuse = |cause: Cause| Ok(Break(Err(cause.into())));
        let mut mark = batch.state().calls.stream_mark(self.conn()?, delivery.stream)?;
        // The sender has the results below `settled_below`, so their stored outcomes can go.
        let grown = batch.calls_mut().remove_settled_outcomes(self.conn()?, &mut mark, delivery.settled_below)?;
        if grown != 0 {
            batch.grow_data(grown);
            mark.write(self.conn()?)?;
        }
        if delivery.id <= mark.last_id {
            // This is a repetition. A lower number alone does not show that the call was applied: this machine may have
            // been restored from a backup, and have skipped it. Only a stored outcome shows that.
            let kept =
                if keeps_outcome(delivery) { mark.outcome(self.conn()?, delivery.id)? } else { Some(Ok(Bytes::new())) };
            return kept.map_or_else(|| refuse(Cause::OutcomeNotKept), |outcome| Ok(Break(outcome)));
        }
        if delivery.generation <= mark.closed_generation {
            return refuse(Cause::RouteClosed);
        }
        // A delivery without a call is a recall, which only asks for the outcome. There is none, so the route's
        // generation is closed: if the call itself still arrives, it will not be applied.
        let Some(call) = &delivery.call else {
            self.create_call_tables(batch)?;
            StreamMark { closed_generation: delivery.generation, ..mark }.write(self.conn()?)?;
            return refuse(Cause::RouteClosed);
        };
        if epoch < batch.state().fence {
            return refuse(Cause::Sealed);
        }
        // The call must wait if its predecessor has not been applied, or if too many outcomes wait for the sender.
        if delivery.previous > mark.last_id || mark.reply_bytes > KEPT_BYTES_MAX {
            return refuse(Cause::OutOfTurn);
        }
        // Another machine may call only the module's writes. Every gRPC method has a slash in its name, and the host's
        // own methods, such as the handler of alarms, have none.
        if !call.method.contains('/') || batch.active().and_then(|active| active.is_query(&call.method)) == Some(true) {
            let outcome = Err(Cause::NotAWrite { method: call.method.clone() }.into());
            return self.end_delivery(batch, delivery, mark, &outcome).map(|()| Break(outcome));
        }
        batch.count_command();
        Ok(Continue(mark))
    }

    /// Moves the stream's mark past a call that was applied, and stores the call's outcome for repetitions.
    pub(super) fn end_delivery(
        &mut self,
        batch: &mut Batch,
        delivery: &Delivery,
        mark: StreamMark,
        outcome: &Outcome,
    ) -> Result<(), MachineFault> {
        self.create_call_tables(batch)?;
        let mut mark = StreamMark { last_id: delivery.id, ..mark };
        if keeps_outcome(delivery) {
            // Without a handler nobody reads the reply, so only the fact of success is stored.
            let empty_reply = Ok(Bytes::new());
            let outcome = if delivery.has_handler || outcome.is_err() { outcome } else { &empty_reply };
            let grown = batch.calls_mut().keep_outcome(self.conn()?, &mut mark, outcome)?;
            batch.grow_data(grown);
        }
        if delivery.sender != 0 {
            self.create_peer_tables(batch)?;
            Calls::note_sender(self.conn()?, delivery.stream, delivery.sender)?;
        }
        mark.write(self.conn()?)
    }
}
