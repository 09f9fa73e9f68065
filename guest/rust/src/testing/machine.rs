//! [`TestMachine`], a machine for a module's native tests. It runs on a host's store, and applies entries like a
//! host.

use std::{any::Any, marker::PhantomData, time::Duration};

use prost::Message;

use super::{
    answering_reads::check_answering_read,
    calls::{PendingCall, PendingCalls},
    live::{self, Event, EventsAndAlarms, PendingAlarm, Subscriber},
};
use crate::{
    CallError, Callee, Caller, Code, Command, Context, Downgrade, Failure, HttpResponse, MemoryStore, Module, ON_ALARM,
    ON_RESULT, Query, Question, Status, Stream,
    calls::Outcome,
    parts::PARTS_HEADER,
    random::mix,
    sqlite::wishes::{CallKind, ReadCall},
};

/// The time of the first entry: 2023-11-14 22:13:20 UTC.
pub(crate) const START_US: u64 = 1_700_000_000_000_000;
/// Time between two entries, in microseconds, unless a test advances it.
const STEP_US: u64 = 1_000;
/// Maximum number of alarms that fire in one call of `advance`. It ends a test whose alarm sets itself for the past.
const FIRINGS_MAX: usize = 1_000_000;

/// A machine for native tests of a module. It numbers entries, advances time, generates entropy, rolls back failed
/// writes, refuses statements that write in reads, keeps events and calls, and fires alarms. Two machines give the same
/// answers to the same calls. A [`TestNetwork`](crate::TestNetwork) connects several.
///
/// ```
/// use telegraft_guest::{Context, Failure, FailureCode, Module, Store, TestMachine, answer, unknown_method};
///
/// /// Counts; the messages are protobuf's `UInt64Value`. A module with its own service uses
/// /// `telegraft_guest::module!` instead of this code.
/// struct Counter;
///
/// impl Module for Counter {
///     const NAME: &'static str = "counter";
///     const VERSION: &'static str = "1.0.0";
///     const SCHEMA: u32 = 1;
///     const SERVICE: &'static [u8] = &[];
///
///     fn init(store: &dyn Store, _: &Context, _: Option<u32>) -> Result<(), Failure> {
///         store.execute("CREATE TABLE count (n INTEGER NOT NULL) STRICT", &[])?;
///         store.execute("INSERT INTO count VALUES (0)", &[])?;
///         Ok(())
///     }
///
///     fn apply(store: &dyn Store, _: &Context, method: &str, command: &[u8]) -> Result<Vec<u8>, Failure> {
///         match method {
///             "count.v1.Counter/Add" => answer(command, |more: u64| {
///                 store.execute("UPDATE count SET n = n + ?1", &[more.into()])?;
///                 if more == 0 {
///                     return Err(Failure::invalid_argument("nothing to add"));
///                 }
///                 Ok(more)
///             }),
///             _ => Err(unknown_method(Self::NAME, "commands", method)),
///         }
///     }
///
///     fn query(store: &dyn Store, _: &Context, method: &str, request: &[u8]) -> Result<Vec<u8>, Failure> {
///         match method {
///             "count.v1.Counter/Get" => answer(request, |(): ()| {
///                 Ok(store.first::<(u64,)>("SELECT n FROM count", &[])?.map_or(0, |(n,)| n))
///             }),
///             _ => Err(unknown_method(Self::NAME, "queries", method)),
///         }
///     }
/// }
///
/// let mut machine = TestMachine::<Counter>::new();
/// let added: u64 = machine.apply("count.v1.Counter/Add", &5_u64)?;
/// assert_eq!(added, 5);
/// let refused = machine.apply::<u64>("count.v1.Counter/Add", &0_u64).unwrap_err();
/// assert_eq!(refused.code, FailureCode::InvalidArgument);
/// assert_eq!(machine.query::<u64>("count.v1.Counter/Get", &())?, 5);
/// # Ok::<(), Failure>(())
/// ```
pub struct TestMachine<M> {
    pub(super) store: MemoryStore,
    /// The newest entry, with the caller of the next call.
    pub(super) context: Context,
    /// Time of the next entry, in microseconds since the Unix epoch.
    next_us: u64,
    /// The time to which the test has advanced. Reads have it, unless the newest entry's is later.
    clock_us: u64,
    live: EventsAndAlarms,
    calls: PendingCalls,
    /// Makes the entropy differ from that of other machines.
    pub(crate) salt: u64,
    module: PhantomData<M>,
}

/// How a write that is committed answers its client.
pub(super) enum WriteAnswer {
    Reply(Vec<u8>),
    ByRead(ReadCall),
}

impl<M: Module> TestMachine<M> {
    /// Creates a machine, and activates the module as entry 1.
    ///
    /// # Panics
    ///
    /// If the module's `init` fails on an empty store.
    #[must_use]
    #[track_caller]
    pub fn new() -> Self {
        Self::with_settings(&[])
    }

    /// Like [`TestMachine::new`], with settings that the migrations have too: `with_settings(&[("currency", "EUR")])`.
    ///
    /// # Panics
    ///
    /// If the module's `init` fails on an empty store.
    #[must_use]
    #[track_caller]
    pub fn with_settings(settings: &[(&str, &str)]) -> Self {
        let store = match MemoryStore::open() {
            Ok(store) => store,
            Err(error) => panic!("cannot open a store: {error:?}"),
        };
        let context = Context { index: 0, time_us: START_US, entropy: (0, 0), caller: None };
        let mut machine = Self {
            store,
            context,
            next_us: START_US,
            clock_us: START_US,
            live: EventsAndAlarms::default(),
            calls: PendingCalls::default(),
            salt: 0,
            module: PhantomData,
        };
        settings.iter().for_each(|(name, value)| machine.set_setting(name, value));
        machine.store.continuity.serving_since_us = START_US;
        if let Err(failure) = machine.without_caller(|store, context| M::init(store, context, None)) {
            panic!("the init of module {} failed on an empty store: {failure:?}", M::NAME);
        }
        machine
    }

    /// Adds a file as if the caller had uploaded it, and returns its id. Its link will be `/files/` and that id.
    ///
    /// # Panics
    ///
    /// If the store's process has ended.
    #[track_caller]
    pub fn upload(&mut self, name: &str, content_type: &str, content: &[u8]) -> String {
        match self.store.upload(name, content_type, content, &self.context.caller().principal) {
            Ok(id) => id,
            Err(error) => panic!("cannot upload a file: {error:?}"),
        }
    }

    /// Applies a write through the module's own dispatch and encoding. `method` is the full gRPC method name
    /// ("poll.v1.Polls/Vote").
    ///
    /// # Errors
    ///
    /// The module's failure, and INTERNAL for a reply that cannot be decoded as `Reply`. FAILED_PRECONDITION if the
    /// write is committed but its answer has to wait; see [`TestMachine::start_write`].
    pub fn apply<Reply: Message + Default>(&mut self, method: &str, request: &impl Message) -> Result<Reply, Failure> {
        decode(method, &self.apply_bytes(method, &request.encode_to_vec())?)
    }

    /// Like [`TestMachine::apply`], with bytes that need not be a valid message.
    ///
    /// # Errors
    ///
    /// The module's failure.
    pub fn apply_bytes(&mut self, method: &str, request: &[u8]) -> Result<Vec<u8>, Failure> {
        match self.commit_write(method, request)? {
            WriteAnswer::Reply(reply) => Ok(reply),
            WriteAnswer::ByRead(read) => self.query_bytes(&read.method, &read.request),
        }
    }

    /// Runs a read. `method` is the full gRPC method name.
    ///
    /// # Errors
    ///
    /// The module's failure, and INTERNAL for a reply that cannot be decoded as `Reply`. FAILED_PRECONDITION if the
    /// read waits; see [`TestMachine::start_read`].
    pub fn query<Reply: Message + Default>(&self, method: &str, request: &impl Message) -> Result<Reply, Failure> {
        decode(method, &self.query_bytes(method, &request.encode_to_vec())?)
    }

    /// Like [`TestMachine::query`], with bytes that need not be a valid message.
    ///
    /// # Errors
    ///
    /// The module's failure.
    pub fn query_bytes(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Failure> {
        self.read_at_once(self.context.caller.clone(), |store, context| M::query(store, context, method, request))
    }

    /// Calls one method as a write: `machine.command(|cx| Poll::vote(cx, request))`.
    ///
    /// # Errors
    ///
    /// The method's failure. FAILED_PRECONDITION if the write is committed and a read answers it, because the
    /// method's result is then no reply; see [`TestMachine::apply`] and [`TestMachine::start_write`].
    pub fn command<T>(&mut self, run: impl FnOnce(&Command<'_>) -> Result<T, Failure>) -> Result<T, Failure> {
        let reply = self.apply_entry(CallKind::UnaryWrite, |store, context| run(&Command::new(store, context)))?;
        match &self.store.wishes.borrow().answering_read {
            None => Ok(reply),
            Some(read) => Err(Failure::failed_precondition(format!(
                "the write is committed, and {} answers it: call it with `apply` or `start_write`",
                read.method
            ))),
        }
    }

    /// Calls one method as a read: `machine.read(|cx| Poll::get_poll(cx, request))`. Also gives access to the tables.
    ///
    /// # Errors
    ///
    /// The method's failure, and FAILED_PRECONDITION if it waits.
    pub fn read<T>(&self, run: impl FnOnce(&Query<'_>) -> Result<T, Failure>) -> Result<T, Failure> {
        self.read_at_once(self.context.caller.clone(), |store, context| run(&Query::new(store, context)))
    }

    /// Activates a newer version of the module.
    ///
    /// # Errors
    ///
    /// The failure of its `init`. The machine is then consumed, while a host would continue with the old version.
    pub fn upgrade<Newer: Module>(self) -> Result<TestMachine<Newer>, Failure> {
        let mut machine = self.with_module::<Newer>();
        if Newer::SCHEMA != M::SCHEMA {
            machine.store.is_next_entry_migration.set(true);
            machine.without_caller(|store, context| Newer::init(store, context, Some(M::SCHEMA)))?;
        }
        Ok(machine)
    }

    /// Rolls back to an older version of the module.
    ///
    /// # Errors
    ///
    /// The failure of the newer version's `downgrade`. The machine is then consumed.
    pub fn downgrade<Older: Module>(mut self) -> Result<TestMachine<Older>, Failure>
    where
        M: Downgrade,
    {
        if Older::SCHEMA != M::SCHEMA {
            self.store.is_next_entry_migration.set(true);
            self.without_caller(|store, context| M::downgrade(store, context, Older::SCHEMA))?;
        }
        Ok(self.with_module())
    }

    /// Sets who makes the following writes and reads: `machine.call_as(Caller::token("ada").with_role("admin"))`. At
    /// first the caller is anonymous.
    pub fn call_as(&mut self, caller: Caller) -> &mut Self {
        self.context.caller = Some(caller);
        self
    }

    /// Gives a setting a value, for the following writes and reads.
    pub fn set_setting(&mut self, name: &str, value: &str) {
        self.store.settings.insert(name.to_owned(), value.to_owned());
    }

    /// Removes a setting.
    pub fn remove_setting(&mut self, name: &str) {
        self.store.settings.remove(name);
    }

    /// The calls whose results have not been applied, the oldest first.
    #[must_use]
    pub fn calls(&self) -> Vec<PendingCall> {
        self.calls.pending.values().cloned().collect()
    }

    /// Ends the HTTP call with this number with a response, whatever its status, and runs its handler.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if no such call waits for a result. Otherwise the handler's failure: the result then stays, and
    /// [`TestMachine::advance`] applies it again.
    pub fn respond(&mut self, id: u64, response: HttpResponse) -> Result<(), Failure> {
        self.end_call(id, response.into())
    }

    /// Gives the next part of a response to the handler of [`Command::http_in_parts`]: whole events or lines.
    /// [`TestMachine::respond`] then gives it the rest.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if no such call waits for parts. Otherwise the handler's failure: as on a host, the call then ends
    /// with ABORTED, and the handler gets that error.
    pub fn respond_in_part(&mut self, id: u64, body: impl Into<Vec<u8>>) -> Result<(), Failure> {
        self.apply_part(id, body.into(), false)
    }

    /// Breaks off the attempt whose parts the handler has had, as a change of the leader does. The call stays pending.
    ///
    /// # Errors
    ///
    /// As [`TestMachine::respond_in_part`].
    pub fn interrupt(&mut self, id: u64) -> Result<(), Failure> {
        self.apply_part(id, Vec::new(), true)
    }

    /// Ends the call of another machine with a reply, and runs its handler.
    ///
    /// # Errors
    ///
    /// As [`TestMachine::respond`].
    pub fn reply(&mut self, id: u64, reply: &impl Question) -> Result<(), Failure> {
        self.end_call(id, Outcome::Reply(reply.encoded()))
    }

    /// Ends any call with an error, and runs its handler.
    ///
    /// # Errors
    ///
    /// As [`TestMachine::respond`].
    pub fn fail(&mut self, id: u64, error: CallError) -> Result<(), Failure> {
        self.end_call(id, error.into())
    }

    /// Advances the time of the next entry, and fires the alarms that become due, each in an entry at its time. Alarms
    /// fire only here. One that fails is tried again after growing pauses and then parked, as on a host;
    /// [`TestMachine::alarms`] shows its failure. The same holds for the handlers of calls, and [`TestMachine::calls`].
    ///
    /// # Panics
    ///
    /// If a million alarms fire, and more are due.
    #[track_caller]
    pub fn advance(&mut self, time: Duration) {
        let until_us = self.next_us.saturating_add(micros(time));
        let mut firings = 0;
        while let Some(due_us) = self.first_due_us().filter(|due_us| *due_us <= until_us) {
            firings += 1;
            assert!(firings <= FIRINGS_MAX, "alarms keep firing; the next one is {:?}", self.live.next_due());
            self.fire(due_us);
        }
        self.move_clock(until_us);
    }

    /// Lets time pass while the machine takes no writes, and then resumes its service in an entry, which sets
    /// [`Query::serving_since_us`]. The alarms that have become due fire in the next [`TestMachine::advance`]. Started
    /// calls and streams stay open, although a host may end them.
    pub fn simulate_outage(&mut self, time: Duration) {
        self.move_clock(self.next_us.saturating_add(micros(time)));
        self.store.continuity.serving_since_us = self.next_us;
        self.begin_entry();
    }

    /// Restores a backup of the present state after an outage of this length, so that [`Query::generation`] grows.
    pub fn simulate_restore(&mut self, time: Duration) {
        self.simulate_outage(time);
        let generation = &mut self.store.continuity.generation;
        *generation = (*generation + 1).max(self.context.time_us / 1_000);
    }

    /// The alarms that have not fired: the earliest first, the parked ones last.
    #[must_use]
    pub fn alarms(&self) -> Vec<PendingAlarm> {
        self.live.alarms()
    }

    /// The events of all writes that have succeeded, in their order.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        self.live.events()
    }

    /// Calls a subscription: `machine.subscribe(&PollsService::WATCH, &request)`. The subscription begins after
    /// the position in the request's field `after`; if that is empty, after the newest entry.
    ///
    /// # Errors
    ///
    /// The method's failure, and INVALID_ARGUMENT if `after` is not a position.
    pub fn subscribe<Request: Message, Item: Message>(
        &self,
        stream: &Stream<Request, Item>,
        request: &Request,
    ) -> Result<Subscriber<Item>, Failure> {
        let selection = self.query(stream.method(), request)?;
        let call = live::SubscribeCall {
            method: stream.method(),
            request: request.encode_to_vec(),
            caller: self.context.caller.clone(),
        };
        self.live.subscribe(stream, call, &selection, self.context.index)
    }

    /// Returns the messages that a subscriber has not had yet, each with its `position`.
    ///
    /// # Panics
    ///
    /// If the payload of a selected event is not a message of the stream.
    #[track_caller]
    pub fn receive<Item: Message + Default>(&self, subscriber: &mut Subscriber<Item>) -> Vec<Item> {
        let reselect = |live::SubscribeCall { method, request, caller }: &live::SubscribeCall| {
            let reply =
                self.read_at_once(caller.clone(), |store, context| M::query(store, context, method, request))?;
            crate::Selection::decode(reply.as_slice()).map_err(|error| Failure::internal(error.to_string()))
        };
        match self.live.receive(subscriber, self.context.index, reselect) {
            Ok(items) => items,
            Err(error) => panic!("the payload of an event is not a message of its stream: {error}"),
        }
    }

    /// What a client gets for the failure of the newest call: with the code and the details that the module has given
    /// to [`Query::failure`](crate::Query::failure).
    #[must_use]
    pub fn status_of(&self, failure: Failure) -> Status {
        match &self.store.wishes.borrow().status {
            Some(wished) => Status {
                code: Code::from_number(wished.code),
                message: failure.message,
                details: wished.details.clone(),
            },
            None => failure.into(),
        }
    }

    /// The newest entry: its index, time and entropy.
    #[must_use]
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The machine's store, with direct access to the tables.
    #[must_use]
    pub fn store(&self) -> &MemoryStore {
        &self.store
    }

    /// The time of the next alarm, or of the next attempt of a handler.
    fn first_due_us(&self) -> Option<u64> {
        self.live.next_due().map(|(due_us, _)| due_us).into_iter().chain(self.calls.next_due_us()).min()
    }

    /// Fires the alarm, or retries the handler, that is due first, at `due_us`. At equal times the alarm comes first.
    fn fire(&mut self, due_us: u64) {
        self.next_us = self.next_us.max(due_us);
        if let Some(alarm) = self.live.take_due(due_us) {
            let command = alarm.encode_to_vec();
            if let Err(failure) = self.without_caller(|store, context| M::apply(store, context, ON_ALARM, &command)) {
                self.live.postpone(alarm, self.context.time_us, failure);
            }
        } else if let Some((call, outcome)) = self.calls.take_next() {
            // The call keeps the failure.
            let _ = self.run_result_handler(call, outcome);
        }
    }

    /// Gives a pending call its result, and runs its handler. NOT_FOUND if the call is unknown or has a result already.
    fn end_call(&mut self, id: u64, outcome: Outcome) -> Result<(), Failure> {
        let is_waiting = self.calls.unanswered(id).is_some();
        let call = if is_waiting { self.calls.pending.remove(&id) } else { None };
        let call = call.ok_or_else(|| Failure::not_found(format!("no call {id} waits for a result")))?;
        self.run_result_handler(call, outcome)
    }

    /// Runs the handler of a pending call with a part, which may begin another attempt.
    fn apply_part(&mut self, id: u64, body: Vec<u8>, is_new_attempt: bool) -> Result<(), Failure> {
        let wants_parts = |call: &&PendingCall| match &call.callee {
            Callee::Http(request) => request.header(PARTS_HEADER).is_some(),
            Callee::Machine { .. } => false,
        };
        let call = self.calls.unanswered(id).filter(wants_parts).cloned();
        let call = call.ok_or_else(|| Failure::not_found(format!("no call {id} waits for parts")))?;
        let part_bytes = body.len() as u64;
        let Some(mut part) = self.calls.command_for_handler(&call, &Outcome::Part(body)) else { return Ok(()) };
        if is_new_attempt {
            part.offset = 0;
        }
        let command = part.encode_to_vec();
        if let Err(failure) = self.without_caller(|store, context| M::apply(store, context, ON_RESULT, &command)) {
            let message = "the handler has failed on a part of the response".to_owned();
            // If the handler fails on this too, the result stays, and `calls` shows that.
            let _ = self.fail(id, CallError { code: Code::Aborted, message, may_have_arrived: true });
            return Err(failure);
        }
        self.calls.offsets.insert(id, part.offset + part_bytes);
        Ok(())
    }

    /// Runs the handler of a call that is no longer among the pending ones. Puts it back if the handler fails.
    fn run_result_handler(&mut self, call: PendingCall, outcome: Outcome) -> Result<(), Failure> {
        let Some(result) = self.calls.command_for_handler(&call, &outcome) else { return Ok(()) };
        let command = result.encode_to_vec();
        let handled = self.without_caller(|store, context| M::apply(store, context, ON_RESULT, &command));
        handled
            .map(drop)
            .inspect_err(|failure| self.calls.postpone(call, outcome, self.context.time_us, failure.clone()))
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
    fn read_at_once<T>(
        &self,
        caller: Option<Caller>,
        run: impl FnOnce(&dyn crate::Store, &Context) -> Result<T, Failure>,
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

    /// Sets the time of the next entry and of reads, unless they are later already.
    fn move_clock(&mut self, time_us: u64) {
        self.next_us = self.next_us.max(time_us);
        self.clock_us = self.clock_us.max(time_us);
    }

    /// Runs a read of this caller, at the present time.
    pub(super) fn run_read<T>(
        &self,
        kind: CallKind,
        caller: Option<Caller>,
        run: impl FnOnce(&dyn crate::Store, &Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        // As on a host, a read does not have the entropy of the newest write.
        let entropy = (!self.context.entropy.0, self.context.entropy.1);
        let context = Context { time_us: self.context.time_us.max(self.clock_us), entropy, caller, ..self.context };
        self.store.begin(&context);
        self.store.read_of_kind(kind, |store| run(store, &context))
    }

    /// Gives the context the index, the time and the entropy of the next entry.
    fn begin_entry(&mut self) {
        let index = self.context.index + 1;
        // The entropy of consecutive entries has no pattern, as on a cluster.
        let caller = self.context.caller.take();
        self.context = Context { index, time_us: self.next_us, entropy: (mix(index ^ self.salt), mix(!index)), caller };
        self.next_us = self.next_us.saturating_add(STEP_US);
        self.store.begin(&self.context);
    }

    /// Applies `run` as the next entry. The index and the time advance even if it fails, but its events, alarms and
    /// calls are kept only if it succeeds.
    fn apply_entry<T>(
        &mut self,
        kind: CallKind,
        run: impl FnOnce(&MemoryStore, &Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.begin_entry();
        let reply = self.store.entry_of_kind(kind, |_| run(&self.store, &self.context))?;
        let mut outputs = self.store.take_outputs();
        self.calls.commit(self.context.time_us, std::mem::take(&mut outputs.calls));
        self.live.commit(self.context.index, self.context.time_us, outputs);
        Ok(reply)
    }

    /// Runs an entry of this caller that is not a client's unary write.
    pub(super) fn apply_by<T>(
        &mut self,
        caller: Option<Caller>,
        run: impl FnOnce(&MemoryStore, &Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let previous_caller = std::mem::replace(&mut self.context.caller, caller);
        let outcome = self.apply_entry(CallKind::Other, run);
        self.context.caller = previous_caller;
        outcome
    }

    /// Runs an entry that has no caller on a host: a migration, an alarm, or a result.
    fn without_caller<T>(
        &mut self,
        run: impl FnOnce(&MemoryStore, &Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.apply_by(None, run)
    }

    fn with_module<Other>(self) -> TestMachine<Other> {
        let Self { store, context, next_us, clock_us, live, calls, salt, module: PhantomData } = self;
        TestMachine { store, context, next_us, clock_us, live, calls, salt, module: PhantomData }
    }
}

impl<M: Module> Default for TestMachine<M> {
    fn default() -> Self {
        Self::new()
    }
}

/// A machine with any module, as a [`TestNetwork`](crate::TestNetwork) uses it.
pub(crate) trait NetworkMachine: Any {
    /// The time of the next entry.
    fn now_us(&self) -> u64;
    fn wait_until(&mut self, time_us: u64);
    /// The time of the next alarm, or of the next attempt of a handler.
    fn next_due_us(&self) -> Option<u64>;
    fn fire_next(&mut self);
    /// The pending calls with a higher number.
    fn calls_after(&self, id: u64) -> Vec<PendingCall>;
    fn unanswered(&self, id: u64) -> Option<PendingCall>;
    fn end(&mut self, id: u64, outcome: Outcome) -> Result<(), Failure>;
    fn apply_as(&mut self, caller: Caller, method: &str, request: &[u8]) -> Result<Vec<u8>, Status>;
}

impl<M: Module + 'static> NetworkMachine for TestMachine<M> {
    fn now_us(&self) -> u64 {
        self.next_us
    }

    fn wait_until(&mut self, time_us: u64) {
        self.move_clock(time_us);
    }

    fn next_due_us(&self) -> Option<u64> {
        self.first_due_us()
    }

    fn fire_next(&mut self) {
        if let Some(due_us) = self.first_due_us() {
            self.fire(due_us);
        }
    }

    fn calls_after(&self, id: u64) -> Vec<PendingCall> {
        self.calls.pending.range(id + 1..).map(|(_, call)| call.clone()).collect()
    }

    fn unanswered(&self, id: u64) -> Option<PendingCall> {
        self.calls.unanswered(id).cloned()
    }

    fn end(&mut self, id: u64, outcome: Outcome) -> Result<(), Failure> {
        self.end_call(id, outcome)
    }

    fn apply_as(&mut self, caller: Caller, method: &str, request: &[u8]) -> Result<Vec<u8>, Status> {
        let outcome = self.apply_by(Some(caller), |store, context| M::apply(store, context, method, request));
        outcome.map_err(|failure| self.status_of(failure))
    }
}

/// A duration in microseconds.
pub(crate) fn micros(time: Duration) -> u64 {
    time.as_micros().try_into().unwrap_or(u64::MAX)
}

pub(super) fn decode<Reply: Message + Default>(method: &str, reply: &[u8]) -> Result<Reply, Failure> {
    Reply::decode(reply)
        .map_err(|error| Failure::internal(format!("the reply of {method} is another message: {error}")))
}
