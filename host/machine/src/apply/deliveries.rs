//! Applies the calls of other machines: each once, and those of a stream in their order. Owns the decision whether a delivery
//! is a write, a repetition, or too early.

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use telegraft_ports::{Cause, MachineFault, Outcome};
use telegraft_proto::internal::Delivery;

use crate::{
    core::{Core, batch::Batch},
    state::calls::{Calls, received::Mark},
};

/// Size of a stream's kept outcomes above which its next call waits until the sender has them, in logical bytes.
const KEPT_BYTES_MAX: u64 = 2 << 20;

/// Whether the outcome of a delivery is kept until its sender has it.
fn is_kept(delivery: &Delivery) -> bool {
    delivery.has_handler || delivery.sender != 0
}

impl Core {
    /// Continues with the stream's mark if the module is to run, and otherwise breaks with the entry's outcome. `epoch` is that
    /// of the command.
    pub(super) fn begin_delivery(
        &mut self,
        batch: &mut Batch,
        delivery: &Delivery,
        epoch: u64,
    ) -> Result<ControlFlow<Outcome, Mark>, MachineFault> {
        let refuse = |cause: Cause| Ok(Break(Err(cause.into())));
        let mut mark = batch.now().calls.mark(self.conn()?, delivery.stream)?;
        let grown = batch.calls_mut().settle(self.conn()?, &mut mark, delivery.settled_below)?;
        if grown != 0 {
            batch.grow_data(grown);
            mark.write(self.conn()?)?;
        }
        if delivery.id <= mark.last_id {
            // A lower number alone does not show that a call was applied: this machine may have been restored, and passed it over.
            let kept =
                if is_kept(delivery) { mark.outcome(self.conn()?, delivery.id)? } else { Some(Ok(Bytes::new())) };
            return kept.map_or_else(|| refuse(Cause::OutcomeNotKept), |outcome| Ok(Break(outcome)));
        }
        if delivery.generation <= mark.closed {
            return refuse(Cause::RouteClosed);
        }
        let Some(call) = &delivery.call else {
            self.create_call_tables(batch)?;
            Mark { closed: delivery.generation, ..mark }.write(self.conn()?)?;
            return refuse(Cause::RouteClosed);
        };
        if epoch < batch.now().fence {
            return refuse(Cause::Sealed);
        }
        if delivery.previous > mark.last_id || mark.reply_bytes > KEPT_BYTES_MAX {
            return refuse(Cause::OutOfTurn);
        }
        // No gRPC method has a name without a slash, but the host's own ones have.
        if !call.method.contains('/') || batch.active().and_then(|active| active.is_query(&call.method)) == Some(true) {
            let outcome = Err(Cause::NotAWrite { method: call.method.clone() }.into());
            return self.end_delivery(batch, delivery, mark, &outcome).map(|()| Break(outcome));
        }
        batch.count_command();
        Ok(Continue(mark))
    }

    /// Records that a call was applied with this outcome.
    pub(super) fn end_delivery(
        &mut self,
        batch: &mut Batch,
        delivery: &Delivery,
        mark: Mark,
        outcome: &Outcome,
    ) -> Result<(), MachineFault> {
        self.create_call_tables(batch)?;
        let mut mark = Mark { last_id: delivery.id, ..mark };
        if is_kept(delivery) {
            let bare = Ok(Bytes::new());
            let outcome = if delivery.has_handler || outcome.is_err() { outcome } else { &bare };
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
