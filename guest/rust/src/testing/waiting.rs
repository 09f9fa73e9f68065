//! The calls of a [`TestMachine`] that may wait, and the statuses of its failures.

use std::marker::PhantomData;

use prost::Message;
use prost_types::{FileDescriptorSet, MethodDescriptorProto, method_options::IdempotencyLevel};

use super::{TestMachine, decode};
use crate::{
    Caller, Context, Failure, Module, Status, Store,
    sqlite::wishes::{CallKind, ReadCall},
};

/// The request of every method that answers an HTTP route.
const ROUTE_REQUEST: &str = ".telegraft.route.v1.RouteRequest";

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

/// How a write that is committed answers its client.
pub(super) enum WriteAnswer {
    Reply(Vec<u8>),
    ByRead(ReadCall),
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

    /// What a client gets for the failure of the newest call: with the code and the details that the module has given
    /// to [`Query::failure`](crate::Query::failure).
    #[must_use]
    pub fn status_of(&self, failure: Failure) -> Status {
        match &self.store.wishes.borrow().status {
            Some(status) => Status { message: failure.message, ..status.clone() },
            None => failure.into(),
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

    /// Applies a client's unary write, without running the read that may answer it.
    pub(super) fn commit_write(&mut self, method: &str, request: &[u8]) -> Result<WriteAnswer, Failure> {
        self.apply_entry(CallKind::UnaryWrite, |store, context| {
            let reply = M::apply(store, context, method, request)?;
            let Some(read) = store.wishes.borrow_mut().answering_read.take() else {
                return Ok(WriteAnswer::Reply(reply));
            };
            check_answering_read(M::SERVICE, method, &read.method)?;
            Ok(WriteAnswer::ByRead(read))
        })
    }

    /// Runs a unary read for a caller that cannot wait.
    pub(super) fn read_at_once<T>(
        &self,
        caller: Option<Caller>,
        run: impl FnOnce(&dyn Store, &Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let reply = self.run_read(CallKind::UnaryRead, caller, run)?;
        let mut wishes = self.store.wishes.borrow_mut();
        if wishes.is_waiting {
            wishes.status = None;
            return Err(Failure::failed_precondition(
                "the read has no answer yet: to wait for it, use `start_read` or `start_write`",
            ));
        }
        Ok(reply)
    }
}

/// Refuses a read that cannot answer this write. `service` has the module's descriptors.
fn check_answering_read(service: &[u8], write_name: &str, read_name: &str) -> Result<(), Failure> {
    let files = FileDescriptorSet::decode(service).unwrap_or_default();
    // A module without descriptors has no types to compare.
    let Some(write) = find_method(&files, write_name) else { return Ok(()) };
    if write.input_type() == ROUTE_REQUEST {
        return Err(Failure::aborted("a route cannot be answered by a read"));
    }
    let can_answer = find_method(&files, read_name).is_some_and(|read| {
        let is_read = read.options.as_ref().is_some_and(|it| it.idempotency_level() == IdempotencyLevel::NoSideEffects);
        let is_unary = !read.client_streaming() && !read.server_streaming();
        is_read && is_unary && read.input_type() != ROUTE_REQUEST && read.output_type() == write.output_type()
    });
    if can_answer {
        return Ok(());
    }
    Err(Failure::aborted(format!("{read_name} is not a unary read with the same reply as {write_name}")))
}

/// The method with this full gRPC name.
fn find_method<'a>(files: &'a FileDescriptorSet, name: &str) -> Option<&'a MethodDescriptorProto> {
    let (service_name, method_name) = name.split_once('/')?;
    let (package, service_name) = service_name.rsplit_once('.').unwrap_or(("", service_name));
    let mut services = files.file.iter().filter(|file| file.package() == package).flat_map(|file| &file.service);
    let service = services.find(|service| service.name() == service_name)?;
    service.method.iter().find(|method| method.name() == method_name)
}
