//! The calls of a [`TestMachine`] that may wait.

use std::marker::PhantomData;

use prost::Message;

use super::machine::{TestMachine, WriteAnswer, decode};
use crate::{
    Caller, Module, Status,
    sqlite::wishes::{CallKind, ReadCall},
};

/// A unary call that may still wait, for [`TestMachine::answer`].
#[derive(Debug)]
pub struct StartedCall<Reply> {
    method: String,
    caller: Option<Caller>,
    progress: Progress,
    reply: PhantomData<fn() -> Reply>,
}

#[derive(Debug)]
enum Progress {
    Waiting(ReadCall),
    Answered(Result<Vec<u8>, Status>),
}

impl<M: Module> TestMachine<M> {
    /// Applies a write whose answer may have to wait: `machine.start_write::<Grant>("queue.v1.Queue/Lock", &request)`.
    pub fn start_write<Reply>(&mut self, method: &str, request: &impl Message) -> StartedCall<Reply> {
        let progress = match self.commit_write(method, &request.encode_to_vec()) {
            Ok(WriteAnswer::Reply(reply)) => Progress::Answered(Ok(reply)),
            Ok(WriteAnswer::ByRead(read)) => Progress::Waiting(read),
            Err(failure) => Progress::Answered(Err(self.status_of(failure))),
        };
        self.start(method, progress)
    }

    /// Starts a read that may have to wait.
    pub fn start_read<Reply>(&self, method: &str, request: &impl Message) -> StartedCall<Reply> {
        self.start(method, Progress::Waiting(ReadCall { method: method.to_owned(), request: request.encode_to_vec() }))
    }

    /// The answer that the client of a started call has; `None` while it waits. A failure comes with its gRPC code and
    /// its details.
    ///
    /// A waiting read runs when it starts, and again here. So it skips the states in between, as it may on a host.
    pub fn answer<Reply: Message + Default>(&self, call: &mut StartedCall<Reply>) -> Option<Result<Reply, Status>> {
        self.rerun(call);
        match &call.progress {
            Progress::Waiting(_) => None,
            Progress::Answered(Ok(reply)) => Some(decode(&call.method, reply).map_err(Status::from)),
            Progress::Answered(Err(status)) => Some(Err(status.clone())),
        }
    }

    fn start<Reply>(&self, method: &str, progress: Progress) -> StartedCall<Reply> {
        let caller = self.context.caller.clone();
        let mut call = StartedCall { method: method.to_owned(), caller, progress, reply: PhantomData };
        self.rerun(&mut call);
        call
    }

    /// Runs the read for which a call waits, if it still does.
    fn rerun<Reply>(&self, call: &mut StartedCall<Reply>) {
        let Progress::Waiting(ReadCall { method, request }) = &call.progress else { return };
        let result = self.run_read(CallKind::UnaryRead, call.caller.clone(), |store, context| {
            M::query(store, context, method, request)
        });
        if result.is_err() || !self.store.wishes.borrow().is_waiting {
            call.progress = Progress::Answered(result.map_err(|failure| self.status_of(failure)));
        }
    }
}
