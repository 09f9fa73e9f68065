//! Writes and reads of one machine. Owns the checks that every call passes, whichever service it came by.

use std::time::{Duration, Instant};

use bytes::Bytes;
use telegraft_directory::ClusterFeature;
use telegraft_machine::EarlierAttempt;
use telegraft_ports::Cause as Rejected;
use telegraft_proto::{
    internal::{Call, Caller, Command, command::Body},
    route,
    v1::{CallReply, Consistency, ReadCall, WriteCall},
};
use telegraft_raft::Index;
use telegraft_server_base::{
    admission::memory::ConnectionClass,
    refusal::{AppliedStatus, Cause, INDEX_KEY, ORIGIN_KEY, Refusal},
};
use telegraft_server_member::host::state::HostState;
use telegraft_server_replica::routing::reads::ModuleRead;
use tokio::task::spawn_blocking;
use tonic::Code;

use super::{
    call_recorder::{CallKind, CallRecorder},
    resolved::ResolvedMachine,
};
use crate::levels::check_feature;

/// Maximum length of a `client_id`, in bytes.
const CLIENT_ID_BYTES_MAX: usize = 64;
/// Maximum length of a method name, in bytes.
const METHOD_BYTES_MAX: usize = 256;
/// Time limit for confirming that a module or a method which this replica does not know does not exist.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl ResolvedMachine {
    /// Checks a write and has it applied.
    pub async fn write(
        &self,
        call: WriteCall,
        caller: Option<Caller>,
        timeout: Option<Duration>,
        connection_class: ConnectionClass,
    ) -> Result<CallReply, Refusal> {
        let deadline = self.writes.deadline(timeout);
        self.check_call(&call.machine, &call.origin, &call.method, call.payload.len(), deadline).await?;
        self.check_unary(&call.method)?;
        check_session(&call.client_id, call.request_id)?;
        self.check_first_attempt(&call)?;
        self.check_route(&call.method, caller.as_ref())?;
        let check = self.check_read_for(&call);
        let command = Command {
            client_id: call.client_id,
            request_id: call.request_id,
            caller,
            expires_index: call.expires_index,
            first_attempt_ms: call.first_attempt_ms,
            body: Some(Body::Call(Call { method: call.method.clone(), payload: call.payload })),
            ..Command::default()
        };
        if let Some(check) = check {
            Box::pin(self.check_unless_retry(check, &command, deadline, connection_class)).await?;
        }
        let command = self.guard_against_late_retries(command);
        let (index, payload) = self.admit_and_submit(command, &call.method, deadline, connection_class).await?;
        Ok(CallReply { payload, index, origin: self.origin.clone(), json: None })
    }

    /// Has the machine track the client of a write that has a session, and no guard of its own against a late retry.
    #[must_use]
    pub fn guard_against_late_retries(&self, command: Command) -> Command {
        let has_own_guard = command.expires_index != 0 || command.first_attempt_ms != 0;
        // The session of a route's write is the host's, whose retries expire.
        let is_of_route = command.caller.as_ref().is_some_and(|caller| caller.route.is_some());
        let tracks_client = !command.client_id.is_empty()
            && !has_own_guard
            && !is_of_route
            && self.host.directory.current().supports(ClusterFeature::TrackedClients);
        Command { tracks_client, ..command }
    }

    /// Has a client's command applied if the machine's queue has room, and records it as a call of `method`.
    pub(super) async fn admit_and_submit(
        &self,
        command: Command,
        method: &str,
        deadline: Instant,
        connection_class: ConnectionClass,
    ) -> Result<(Index, Bytes), Refusal> {
        let admitted = self.group.write_queue.admit(&self.host.ports.bounds, connection_class, deadline)?;
        let recording = CallRecorder::begin(self, CallKind::Write, method);
        let answer = recording.span.scope(self.submit(command, deadline)).await;
        admitted.end(&answer);
        recording.end(answer)
    }

    /// Refuses the time of a first attempt that could not guard its write.
    fn check_first_attempt(&self, call: &WriteCall) -> Result<(), Refusal> {
        if call.first_attempt_ms == 0 {
            return Ok(());
        }
        if call.client_id.is_empty() {
            return Err(Refusal::bad_call(
                "the time of a first attempt needs a session: set a client id and a request id",
            ));
        }
        check_first_attempts(&self.host)
    }

    /// The consistency of a read whose client has `asked` for this one. The module may demand more.
    pub(super) fn consistency_of(&self, method: &str, asked: Consistency) -> Consistency {
        let active = self.reader.active();
        let is_declared =
            active.is_some_and(|active| active.service.method(method).is_some_and(|one| one.is_linearizable));
        if is_declared { Consistency::Linearizable } else { asked }
    }

    /// The read that the module names as the *check* of a write: it must succeed before the write is proposed. `None`
    /// if the write's method has no check.
    fn check_read_for(&self, write: &WriteCall) -> Option<ReadCall> {
        let active = self.reader.active()?;
        let (method, takes_request) = active.service.check_of(&write.method)?;
        let payload = if takes_request { write.payload.clone() } else { Bytes::new() };
        Some(ReadCall { machine: write.machine.clone(), method: method.to_owned(), payload, ..ReadCall::default() })
    }

    /// Refuses a write whose check fails, unless the machine has answered it before. The write itself may be what makes
    /// the check fail, so its retry passes, and gets the first answer from the machine.
    async fn check_unless_retry(
        &self,
        check: ReadCall,
        command: &Command,
        deadline: Instant,
        connection_class: ConnectionClass,
    ) -> Result<(), Refusal> {
        let checked = self.run_check_read(check, &command.caller, deadline, connection_class).await;
        let Err(refusal) = checked else { return Ok(()) };
        if command.client_id.is_empty() || !matches!(refusal.cause, Cause::CheckFailed(_)) {
            return Err(refusal);
        }
        match self.find_earlier_attempt(command.clone(), deadline, connection_class).await {
            Ok(EarlierAttempt::Remembered) => Ok(()),
            Ok(EarlierAttempt::NotSeen) => Err(refusal),
            Ok(EarlierAttempt::MayBeForgotten) | Err(_) => Err(refusal.with_applied(AppliedStatus::Unknown)),
        }
    }

    /// Looks for an earlier attempt of a write, in a state with everything that was committed before.
    async fn find_earlier_attempt(
        &self,
        command: Command,
        deadline: Instant,
        connection_class: ConnectionClass,
    ) -> Result<EarlierAttempt, Refusal> {
        self.catch_up(Some(deadline.saturating_duration_since(Instant::now()))).await?;
        let needed = self.group.newest_applied_index();
        if self.group.applied_index() < needed && !self.group.until_visible(needed, deadline).await {
            return Err(Refusal::new(Cause::NotCaughtUp, "the machine is busy"));
        }
        // Any caller can cause this search, so it is limited like a read.
        let admitted = self.group.read_queue.admit(&self.host.ports.bounds, connection_class, deadline)?;
        let reader = self.reader.clone();
        let searched = spawn_blocking(move || reader.earlier_attempt(&command)).await;
        let found =
            searched.map_err(|error| Refusal::panicked("a search of sessions", error))?.map_err(Refusal::read_failed);
        admitted.end(&found);
        found
    }

    /// Runs the check of a write. A cheap local read is enough to let the write pass. But this replica may be behind,
    /// so if that read fails, a linearizable one decides.
    async fn run_check_read(
        &self,
        check: ReadCall,
        caller: &Option<Caller>,
        deadline: Instant,
        connection_class: ConnectionClass,
    ) -> Result<(), Refusal> {
        let ask = |consistency: Consistency| {
            let call = ReadCall { consistency: consistency.into(), ..check.clone() };
            self.query(call, caller.clone(), Some(deadline.saturating_duration_since(Instant::now())), connection_class)
        };
        if ask(Consistency::Local).await.is_ok() {
            return Ok(());
        }
        ask(Consistency::Linearizable).await.map(drop).map_err(|mut refusal| {
            // Unlike the machine, a check does not know whether an earlier attempt was applied.
            if let Cause::Rejected(code) = refusal.cause {
                refusal.cause = Cause::CheckFailed(code);
            }
            refusal
        })
    }

    /// Checks a read and answers it.
    pub async fn read(
        &self,
        call: ReadCall,
        caller: Option<Caller>,
        timeout: Option<Duration>,
        connection_class: ConnectionClass,
    ) -> Result<CallReply, Refusal> {
        self.check_unary(&call.method)?;
        let generation = self.reader.generation();
        let is_linearizable = call.consistency() == Consistency::Linearizable;
        let answer = self.query(call, caller, timeout, connection_class).await;
        // A read that is not linearizable may have missed the activation that added its method. So this host catches
        // up, and has the client retry if the module has changed. That does not apply while this host waits for another
        // engine, because the answer then comes from another host.
        if !is_linearizable && answer.as_ref().is_err_and(lacks_method) && self.group.status.waits_for().is_none() {
            self.catch_up(timeout).await?;
            if self.reader.generation() != generation {
                return Err(module_changed());
            }
        }
        answer
    }

    /// Looks for a module or a method in this replica. If it is missing, catches up and looks again: clients do not
    /// retry such a refusal, and this replica may not have applied the newest upload or activation yet.
    ///
    /// # Errors
    ///
    /// Returns the refusal of `look`, or that of [`Self::catch_up`].
    pub async fn find_or_catch_up<T>(
        &self,
        timeout: Option<Duration>,
        look: impl Fn() -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        match look() {
            Err(Refusal { cause: Cause::NotServed | Cause::NoModule | Cause::NoSuchModule, .. }) => {}
            found => return found,
        }
        self.catch_up(timeout).await?;
        look()
    }

    /// Waits until this replica has applied everything that was committed before.
    ///
    /// # Errors
    ///
    /// Returns a refusal that clients retry if that cannot be confirmed soon, or if the machine has lost its name.
    pub async fn catch_up(&self, timeout: Option<Duration>) -> Result<(), Refusal> {
        let deadline = self.writes.deadline(timeout).min(Instant::now() + self.host.majority_timeout(CATCH_UP_TIMEOUT));
        Box::pin(self.until_current(deadline)).await.map_err(|refusal| {
            let message = "this host has no method or module that fits the call, but may be behind: ask another host";
            Refusal::new(Cause::NotCaughtUp, message).with_leader(&refusal.leader)
        })?;
        self.check_name()
    }

    /// The refusal of a call that names another origin than this machine's.
    ///
    /// Origins have no order, so either the client or this host may be behind. A client starts over when it gets
    /// `OTHER_ORIGIN`. So this host says that only after majorities have confirmed that the name is this machine's, and
    /// how far its log is. Otherwise the client is sent to another host.
    async fn refuse_origin(&self, name: &str, deadline: Instant) -> Refusal {
        let host = &self.host;
        let deadline = deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
        let is_confirmed = tokio::time::timeout_at(deadline.into(), host.confirmations.confirm()).await;
        let is_current = is_confirmed.is_ok_and(|confirmed| confirmed.is_some())
            && host.directory.current().machine(name).is_some_and(|record| record.group == self.group.id)
            && self.until_current(deadline).await.is_ok();
        if !is_current {
            let message =
                "the call's origin is not that of this host's machine, which may be outdated: ask another host";
            return Refusal::new(Cause::NotCaughtUp, message);
        }
        let message = format!(
            "the call's index belongs to another log than this machine's, whose origin is {}: the name has got another \
             machine, or its cluster was recovered",
            self.origin
        );
        // A read may have been answered before this host has published the commit index.
        let index = self.group.positions.commit.get().max(self.group.newest_applied_index());
        Refusal::new(Cause::OtherOrigin, message)
            .with_metadata(ORIGIN_KEY, &self.origin)
            .with_metadata(INDEX_KEY, index)
    }

    /// Refuses a direct call of a method that answers a route. Its module relies on the host's check of the signature.
    pub fn check_route(&self, method: &str, caller: Option<&Caller>) -> Result<(), Refusal> {
        let is_direct = caller.is_none_or(|caller| caller.route.is_none());
        if is_direct && self.reader.active().is_some_and(|active| active.answers_route(method)) {
            Err(Refusal::bad_call(route::only_by_route(method)))
        } else {
            Ok(())
        }
    }

    /// Refuses a call of a method that streams.
    pub fn check_unary(&self, method: &str) -> Result<(), Refusal> {
        let active = self.reader.active();
        match active.as_ref().and_then(|active| active.service.method(method)) {
            Some(declared) if declared.stream.is_some() => Err(Refusal::bad_call(format!(
                "`{method}` is a subscription: call it as a gRPC stream, or with telegraft.v1.Events/Watch or `telegraft watch`"
            ))),
            Some(declared) if declared.runs_in_steps() => {
                Err(Refusal::bad_call(format!("`{method}` is a stream: call it by its own path, as a gRPC stream")))
            }
            _ => Ok(()),
        }
    }

    /// Whether a method of the active module is a subscription.
    pub fn is_subscription(&self, method: &str) -> bool {
        self.reader.active().is_some_and(|active| active.service.method(method).is_some_and(|one| one.stream.is_some()))
    }

    /// Like [`Self::read`], for any method that the module's `query` answers.
    pub async fn query(
        &self,
        call: ReadCall,
        caller: Option<Caller>,
        timeout: Option<Duration>,
        connection_class: ConnectionClass,
    ) -> Result<CallReply, Refusal> {
        let deadline = self.writes.deadline(timeout);
        self.check_call(&call.machine, &call.origin, &call.method, call.payload.len(), deadline).await?;
        self.check_route(&call.method, caller.as_ref())?;
        // `check_route` cannot judge a direct call of a method that the active module lacks. That check is repeated
        // after the read.
        let is_direct = caller.as_ref().is_none_or(|caller| caller.route.is_none());
        let is_unknown = is_direct && self.reader.active().is_none_or(|active| active.is_query(&call.method).is_none());
        let method_to_recheck = is_unknown.then(|| call.method.clone());
        let consistency = Consistency::try_from(call.consistency)
            .map_err(|e| Refusal::bad_call("`consistency` cannot be read").caused_by(e))?;
        let consistency = self.consistency_of(&call.method, consistency);
        // The client decides how long a read waits for an index, so that time says nothing about the queue.
        let waits_for_index = matches!(consistency, Consistency::AtLeast | Consistency::Unspecified);
        let is_queued = !waits_for_index || call.min_index <= self.group.newest_applied_index();
        let admit = || self.group.read_queue.admit(&self.host.ports.bounds, connection_class, deadline);
        let admitted = is_queued.then(admit).transpose()?;
        let recording = CallRecorder::begin(self, CallKind::Read, &call.method);
        let read = ModuleRead {
            method: call.method,
            payload: call.payload,
            caller,
            epoch: self.epoch,
            consistency,
            min_index: call.min_index,
        };
        let answer = self.reads.read(read, deadline).await;
        // A module in which the method answers a route may have been activated meanwhile, and the machine may have lost
        // its name.
        let route_checked = method_to_recheck.map_or(Ok(()), |method| self.check_route(&method, None));
        let answer = route_checked.and(self.check_name()).and(answer);
        if let Some(admitted) = admitted {
            admitted.end(&answer);
        }
        let (index, payload) = recording.end(answer)?;
        Ok(CallReply { payload, index, origin: self.origin.clone(), json: None })
    }

    /// Has an operator's change applied, and waits until this host has applied it too, so that its next answer shows
    /// it. That wait ends early at the deadline, or when the machine halts. Returns the log index and the machine's
    /// answer.
    pub async fn change(&self, body: Body, deadline: Instant) -> Result<(Index, Bytes), Refusal> {
        let (index, reply) = self.submit(Command { body: Some(body), ..Command::default() }, deadline).await?;
        tokio::select! {
            _ = self.group.until_visible(index, deadline) => {}
            _ = self.group.status.until_halted() => {}
        }
        Ok((index, reply))
    }

    /// Refuses a call that this host would answer from a halted machine.
    pub fn check_not_halted(&self) -> Result<(), Refusal> {
        self.group.status.halted().map_or(Ok(()), |why| Err(self.halted_refusal(&why)))
    }

    /// The refusal for calls to a halted machine; `why` is the reason for the halt.
    pub fn halted_refusal(&self, why: &str) -> Refusal {
        Refusal::halted(why).with_leader(&self.host.client_address(self.group.leader()))
    }

    /// Refuses a malformed call to the machine `name`, and one whose index belongs to another log. Waits until a new
    /// machine has the module of its template.
    async fn check_call(
        &self,
        name: &str,
        origin: &str,
        method: &str,
        payload_bytes: usize,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        check_form(&self.host, method, payload_bytes)?;
        self.check_origin(name, origin, deadline).await?;
        self.until_set_up(deadline).await
    }

    /// Refuses a call that is meant for another machine of this name. An empty origin stands for any.
    pub async fn check_origin(&self, name: &str, origin: &str, deadline: Instant) -> Result<(), Refusal> {
        if origin.is_empty() || origin == self.origin {
            return Ok(());
        }
        Err(Box::pin(self.refuse_origin(name, deadline)).await)
    }
}

/// Refuses a call with a malformed method, or too large a payload.
pub fn check_form(host: &HostState, method: &str, payload_bytes: usize) -> Result<(), Refusal> {
    // This also refuses the method of alarms, which has no slash.
    let well_formed = method.split('/').count() == 2 && !method.starts_with('/') && !method.ends_with('/');
    if !well_formed || method.len() > METHOD_BYTES_MAX {
        return Err(Refusal::bad_call(format!(
            "`method` must be a full gRPC method name of at most {METHOD_BYTES_MAX} bytes, such as \
             `chat.v1.Chat/SendMessage`. A module without a service takes any name with one slash, such as `counter/add`"
        )));
    }
    let limit = host.live_settings().requests.payload_bytes_max;
    if payload_bytes as u64 > limit {
        let message = format!(
            "the payload is {payload_bytes} bytes long, at most {limit} are allowed (requests.payload_bytes_max)"
        );
        return Err(Refusal::new(Cause::MessageTooLarge, message));
    }
    Ok(())
}

/// Refuses the time of a first attempt while some hosts would not know it.
pub fn check_first_attempts(host: &HostState) -> Result<(), Refusal> {
    check_feature(ClusterFeature::FirstAttempts, host.directory.current().level, "the time of a first attempt")
}

/// Refuses a write with a malformed session.
pub fn check_session(client_id: &str, request_id: u64) -> Result<(), Refusal> {
    if client_id.len() > CLIENT_ID_BYTES_MAX {
        return Err(Refusal::bad_call(format!(
            "`client_id` is {} bytes long, at most {CLIENT_ID_BYTES_MAX} are allowed",
            client_id.len()
        )));
    }
    if client_id.is_empty() != (request_id == 0) {
        return Err(Refusal::bad_call(
            "a session needs a `client_id` and a `request_id` that is greater than 0 and new for each write: set both, or neither",
        ));
    }
    Ok(())
}

/// Whether a read was rejected because there is no module, or because the module does not have the method.
fn lacks_method(refusal: &Refusal) -> bool {
    refusal.cause == Cause::Rejected(Code::Unimplemented) || refusal.is_rejection(&Rejected::NoModuleActive)
}

/// The refusal of a call that was checked against a module which is no longer active.
pub fn module_changed() -> Refusal {
    Refusal::new(Cause::Resume, "another module was activated during the call: try again")
}
