//! Applies one entry within the open transaction, in a savepoint of its own.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;
use telegraft_ports::{CallAbort, Cause, Code, MachineFault, Outcome, Rejection, cause::BadReply};
use telegraft_proto::{
    ON_RESULT,
    internal::{Activate, Call, Command, Delivery, Rollback, command::Body},
    route,
};
use telegraft_raft::Entry;
use telegraft_sqlite::fault;
use telegraft_wasm::{GuestRequest, log_overflow};

use super::{
    awaited_reads,
    entry::DecodedEntry,
    machine::SqliteMachine,
    reuse::audit::{Audit, EntryResult},
};
use crate::{
    agree::chain::{self, hash_schema},
    core::{Core, batch::Batch},
    options::engine_name,
    outcomes::record::OutcomeRecord,
    state::{
        calls::{inbox::StreamMark, results::UnhandledResult},
        clients::{self, TrackingLimits},
        first_attempts::{self, Admission},
        history::{self, HistoryEvent},
        receipts,
        session_request::session_request,
        sessions::SessionRequest,
    },
};

/// What the machine has to do for an entry, given the state before it. It is determined before the entry's savepoint
/// and completed after it, because the records of calls must change even if the module fails.
enum EntryWork<'a> {
    /// A client's write, with the id of its request if that has come through a route.
    Write(&'a Call, Option<&'a [u8]>),
    /// The next call of another machine's stream.
    Delivery(&'a Delivery, StreamMark),
    /// A result, also encoded for its handler.
    Result(Box<UnhandledResult>, Vec<u8>),
    /// A delivery or a repeated request for which the module does not run.
    Answered(Outcome),
    /// Any other entry.
    Other,
}

impl EntryWork<'_> {
    /// The call of the module that this work consists of, which may run in a reused instance. `None` for other work.
    fn module_call<'a>(&'a self, command: &'a Command) -> Option<GuestRequest<'a>> {
        let write = |call: &'a Call| GuestRequest::Apply {
            method: &call.method,
            payload: &call.payload,
            caller: command.caller.as_ref(),
        };
        match self {
            EntryWork::Write(call, _) => Some(write(call)),
            EntryWork::Delivery(delivery, _) => delivery.call.as_ref().map(write),
            EntryWork::Result(_, payload) => Some(GuestRequest::Apply { method: ON_RESULT, payload, caller: None }),
            EntryWork::Answered(_) | EntryWork::Other => None,
        }
    }

    /// The outcome of this work after it has succeeded with `reply`. A client's write may have named a read instead.
    /// The error is the reason to undo the work.
    fn outcome_of_success(&self, batch: &mut Batch, reply: Bytes) -> Result<Outcome, Cause> {
        let Some(read) = batch.take_awaited_read() else { return Ok(Ok(reply)) };
        let (EntryWork::Write(write, _), Some(active)) = (self, batch.active()) else {
            return Err(Cause::BadReply(BadReply::AnswerOutsideWrite));
        };
        let deferred = awaited_reads::outcome(active, &write.method, read).map_err(Cause::BadReply)?;
        Ok(Err(deferred.into()))
    }
}

/// How the run of a write or of a handler has ended.
struct CallRun {
    result: Result<Bytes, CallAbort>,
    /// Whether the result comes from an instance that has run earlier entries.
    reused: bool,
    /// Whether the first instance that ran it was worn.
    worn: bool,
}

impl SqliteMachine {
    /// Applies one entry within the open transaction: checks its session and the fence, runs it in a savepoint, extends
    /// the effect digest, and remembers the answer. If `known_rejection` is given, the entry is recorded as failed with
    /// it, and is not run.
    pub(super) fn apply_entry(
        &mut self,
        batch: &mut Batch,
        entry: &Entry,
        decoded: &DecodedEntry,
        known_rejection: Option<&Rejection>,
    ) -> Result<EntryResult, MachineFault> {
        let result = self.apply_command(batch, entry, decoded, known_rejection)?;
        if let EntryResult::Done(_) = result {
            self.recorder.end_entry(entry.index, &batch.meta().effects);
        }
        Ok(result)
    }

    /// Does the work of [`Self::apply_entry`], except for the entry's record.
    fn apply_command(
        &mut self,
        batch: &mut Batch,
        entry: &Entry,
        decoded: &DecodedEntry,
        known_rejection: Option<&Rejection>,
    ) -> Result<EntryResult, MachineFault> {
        batch.begin_entry(entry.index);
        let command = match decoded {
            DecodedEntry::Nothing => {
                self.core.note_empty_entry(batch)?;
                return Ok(EntryResult::Done(Ok(Bytes::new())));
            }
            DecodedEntry::Malformed => return Ok(EntryResult::refused(Cause::MalformedEntry)),
            DecodedEntry::Command(command) => command,
        };
        batch.set_time_and_entropy(command.time_us, (command.entropy_high, command.entropy_low));
        let Some(body) = &command.body else {
            return Ok(EntryResult::refused(Cause::EmptyCommand));
        };
        self.core.note_command(batch, command)?;
        let session = match session_request(command, body) {
            Ok(session) => session,
            Err(refused) => return Ok(EntryResult::refused(refused)),
        };
        if let Some(request) = &session
            && let Some(answer) = self.core.remembered_answer(entry.index, request)?
        {
            let first_attempt = self.core.first_entry_of_request(entry.index, request);
            self.retries.extend(first_attempt.map(|first_attempt| (entry.index, first_attempt)));
            return Ok(EntryResult::Done(answer));
        }
        // The session does not remember this refusal, because the same request may come again under the machine's
        // present name, and must then run.
        if command.epoch < batch.state().fence && body.is_by_name() {
            return Ok(EntryResult::refused(Cause::Sealed));
        }
        if let Some(cause) = self.core.late_retry_refusal(batch, command, session.as_ref())? {
            return Ok(EntryResult::refused(cause));
        }
        // Entries have an origin from feature level 10 on, and only then can replicas be shrunk.
        self.core.database_mut()?.ignore_pages(command.origin != 0);
        let archived_rejection = self.select_rules(batch)?;
        let work = self.core.begin_work(batch, command, body)?;
        let free_data_bytes = batch.limits().database_bytes.saturating_sub(batch.meta().data_bytes);
        self.core.database()?.effects().begin(i64::try_from(free_data_bytes).unwrap_or(i64::MAX));
        if let Some(watched) = &batch.state().live.watched {
            self.core.database()?.effects().watch(watched.clone());
        }
        let outcome = match (known_rejection, &work) {
            (None, EntryWork::Answered(outcome)) => outcome.clone(),
            (None, _) if command.skipped => Err(self.core.skip(batch, body)?),
            _ => {
                let outcome = match known_rejection.cloned().or(archived_rejection) {
                    Some(rejection) => Err(rejection),
                    None => match self.run_in_savepoint(batch, command, body, &work)? {
                        EntryResult::Done(outcome) => outcome,
                        aborted => return Ok(aborted),
                    },
                };
                self.recorder.note_run(&outcome);
                outcome
            }
        };
        let outcome = self.core.end_work(batch, body, work, outcome)?;
        // Checkpoints and reports compare the effect digest, and are not part of it.
        if !matches!(body, Body::Checkpoint(_) | Body::DigestReport(_)) && !self.core.skips_effect_digest() {
            let database = self.core.database()?;
            let schema = |hasher: &mut blake3::Hasher| hash_schema(database.host(), hasher);
            let effects =
                chain::extend_digest(database.effects(), &batch.meta().effects, entry.index, &outcome, schema)
                    .map_err(|e| fault("cannot read the schema", e))?;
            batch.set_effect_digest(effects);
        }
        if let Some(request) = &session {
            self.core.remember_answer(batch, request, &outcome)?;
        }
        Ok(EntryResult::Done(outcome))
    }

    /// Sets the rules and the limits under which the open entry runs. If it follows an archived record that has a
    /// rejection, returns that, and the entry must not run.
    fn select_rules(&mut self, batch: &mut Batch) -> Result<Option<Rejection>, MachineFault> {
        let record = self.record_to_follow(batch);
        let has_record = record.is_some();
        let rejection = record.and_then(OutcomeRecord::rejection);
        let rules = if has_record { self.rules.sql_without_bounds() } else { self.rules.sql };
        self.core.database_mut()?.set_rules(rules);
        self.core.set_headroom(batch, has_record);
        Ok(rejection)
    }

    /// The archived record that decides whether a limit rejects the open entry. This program's own engine follows none:
    /// it computes the right outcome even if the archiving replica had a wrong one. Without a module, the machine does
    /// not know which engine has applied the entry.
    fn record_to_follow(&self, batch: &Batch) -> Option<&OutcomeRecord> {
        let record = self.recorder.archived(batch.meta().applied)?;
        let is_own_engine = batch.active().is_some() && self.core.options().engine == engine_name();
        (!is_own_engine).then_some(record)
    }

    /// Runs an entry in a savepoint. If it succeeds, the savepoint is released, and the entry's events and calls are
    /// stored. If it is rejected, the savepoint is undone, unless SQLite has rolled back the whole transaction.
    fn run_in_savepoint(
        &mut self,
        batch: &mut Batch,
        command: &Command,
        body: &Body,
        work: &EntryWork<'_>,
    ) -> Result<EntryResult, MachineFault> {
        let index = batch.meta().applied;
        let before = batch.state().clone();
        self.core.execute("SAVEPOINT _telegraft_entry")?;
        let CallRun { result, reused, worn } = match work.module_call(command) {
            Some(ask) => match self.run_call(batch, &ask)? {
                ControlFlow::Break(aborted) => return Ok(aborted),
                ControlFlow::Continue(run) => run,
            },
            None => CallRun { result: self.run_other(batch, command, body), reused: false, worn: false },
        };
        let result = result.and_then(|reply| self.check_references().map(|()| reply));
        let result = result.and_then(|reply| {
            let outcome = work.outcome_of_success(batch, reply)?;
            self.core.release_files(batch, body)?;
            let outputs = self.core.take_outputs(batch, command).inspect_err(log_refused_outputs)?;
            // This comes last, because any other reason says more.
            if has_failed_trial(body) && batch.meta().activated == index {
                return Err(Cause::FailedTrial.into());
            }
            Ok((outcome, outputs))
        });
        match result {
            Ok((outcome, outputs)) => {
                self.core.execute("RELEASE _telegraft_entry")?;
                self.core.store_events(batch, outputs.events)?;
                self.core.store_calls(batch, outputs.calls)?;
                batch.grow_data(self.core.database()?.effects().growth_bytes());
                if batch.meta().activated == index {
                    self.core.note_module_change(batch, command, before.active.as_deref())?;
                }
                Ok(EntryResult::Done(outcome))
            }
            Err(ended) => {
                let rejection = ended.into_rejection()?;
                if self.core.undo_savepoint()? {
                    batch.undo_entry(before);
                    Ok(EntryResult::Done(Err(rejection)))
                } else if reused {
                    self.record_abort_by_reuse(index, rejection, worn)
                } else {
                    Ok(EntryResult::Aborted(rejection))
                }
            }
        }
    }

    /// Runs an entry that is neither a write nor a result for a handler.
    fn run_other(&mut self, batch: &mut Batch, command: &Command, body: &Body) -> Result<Bytes, CallAbort> {
        let index = batch.meta().applied;
        if let Some(turn) = command.turn {
            self.core.check_revision_fence(turn)?;
        }
        match body {
            Body::Activate(Activate { step: Some(step), .. }) | Body::Rollback(Rollback { step: Some(step), .. }) => {
                self.core.apply_rollout_step(batch, step, body)
            }
            Body::ModuleChunk(chunk) => self.core.apply_chunk(batch, index, chunk),
            Body::Activate(activate) => self.core.activate(batch, index, activate),
            Body::SetLimits(set) => self.core.set_limits(batch, set),
            Body::ChangeSettings(change) => self.core.change_settings(batch, change),
            Body::ChangeFiles(change) => self.core.change_files(batch, change),
            Body::RunSql(entry) => self.core.run_sql(batch, entry),
            Body::InheritSettings(entry) => self.core.inherit_settings(batch, entry),
            Body::Rollback(rollback) => self.core.roll_back(batch, index, rollback),
            Body::Remove(remove) => self.core.remove(batch, remove),
            Body::SetEngine(set) => self.core.set_engine(batch, index, set),
            Body::RepairIndexes(_) => self.core.repair_indexes(batch).map(|()| Bytes::new()).map_err(CallAbort::Fault),
            Body::EndReuse(end) => self.core.end_reuse(batch, end),
            // A replica that stands in for another engine ignores checkpoints: the digests of that engine's replicas
            // say nothing about its own.
            Body::Checkpoint(_) | Body::DigestReport(_) if self.core.stands_in(batch.state(), index) => {
                Ok(Bytes::new())
            }
            Body::Checkpoint(checkpoint) => self.core.apply_checkpoint(batch, index, checkpoint),
            Body::DigestReport(report) => self.core.apply_report(batch, report),
            Body::FireAlarm(_) => self.core.fire_alarm(batch),
            Body::ChangeAlarms(change) => self.core.change_alarms(batch, change),
            Body::SetEvents(set) => self.core.set_events(batch, set),
            Body::Seal(seal) => self.core.seal(batch, seal.epoch).map(|()| Bytes::new()).map_err(CallAbort::Fault),
            Body::EndCalls(end) => self.core.end_calls(batch, end),
            Body::SetRoute(set) => self.core.set_route(batch, set),
            Body::AmendCalls(amend) => self.core.amend_calls(batch, amend, command.origin),
            Body::Release(_) => self.core.release_calls(batch, command.origin),
            // `note_command` has applied it.
            Body::ResumeService(_) => Ok(Bytes::new()),
            // `HandleResult` gets here only if no result is due. Calls and deliveries never get here.
            Body::HandleResult(_) | Body::Call(_) | Body::Delivery(_) => Ok(Bytes::new()),
        }
    }

    /// Runs a write or a handler of a result, in a reused instance if the activation allows that, and twice if the
    /// entry is [audited](super::reuse::audit). Returns `Break` if the first run of an audit has aborted the
    /// transaction.
    fn run_call(
        &mut self,
        batch: &mut Batch,
        ask: &GuestRequest<'_>,
    ) -> Result<ControlFlow<EntryResult, CallRun>, MachineFault> {
        let index = batch.meta().applied;
        let mut reused = false;
        let mut worn = false;
        let result = match self.audit(batch, index, ask)? {
            Audit::Aborted { rejection, worn } => {
                return self.record_abort_by_reuse(index, rejection, worn).map(ControlFlow::Break);
            }
            audit @ (Audit::NotAudited | Audit::FreshRanFirst(_)) => {
                let may_reuse = self.may_reuse(batch, index);
                reused = may_reuse && batch.has_instance();
                let call = self.core.call_module(batch, ask, may_reuse);
                worn = call.worn;
                match call.answer {
                    Err(CallAbort::Fault(fault)) => return Err(fault),
                    // A reused instance that is worn or has died decides nothing, because that depends on its history.
                    // Its run is undone, and a fresh instance runs the entry.
                    _ if (call.worn || call.died) && self.core.undo_savepoint()? => {
                        reused = false;
                        self.core.execute("SAVEPOINT _telegraft_entry")?;
                        self.core.call_module(batch, ask, false).answer
                    }
                    result => {
                        if let Audit::FreshRanFirst(fresh_digest) = audit {
                            self.compare_runs(batch, index, fresh_digest, &result)?;
                        }
                        result
                    }
                }
            }
            Audit::ReusedRanFirst(reused_digest) => {
                // The reused instance has had its run, and a fresh one now decides. If no instance is kept, asking for
                // reuse also gives a fresh one, and keeps it for the next entries.
                let keep = !batch.has_instance();
                let result = self.core.call_module(batch, ask, keep).answer;
                self.compare_runs(batch, index, reused_digest, &result)?;
                result
            }
        };
        Ok(ControlFlow::Continue(CallRun { result, reused, worn }))
    }

    /// Rejects an entry after which rows refer to rows that do not exist.
    fn check_references(&self) -> Result<(), CallAbort> {
        if self.core.database()?.violates_foreign_keys() { Err(Cause::DeferredForeignKey.into()) } else { Ok(()) }
    }
}

/// Whether the entry changes the module, although its migration has failed on the gate's copy.
fn has_failed_trial(body: &Body) -> bool {
    matches!(
        body,
        Body::Activate(Activate { has_failed_trial: true, .. })
            | Body::Rollback(Rollback { has_failed_trial: true, .. })
    )
}

/// Says in the module's log where the entry's alarms and calls have exceeded a limit.
fn log_refused_outputs(ended: &CallAbort) {
    if let CallAbort::Rejected(rejection) = ended {
        log_overflow(&rejection.cause);
    }
}

impl Core {
    /// Why a write that no session has answered must not be applied, because it may be a late retry or could not be
    /// guarded against one. `None` if it may be applied.
    fn late_retry_refusal(
        &mut self,
        batch: &Batch,
        command: &Command,
        session: Option<&SessionRequest<'_>>,
    ) -> Result<Option<Cause>, MachineFault> {
        let session_entries = self.options().session_entries;
        let first_attempt_ms = command.first_attempt_ms;
        let admission = if first_attempt_ms != 0 {
            let conn = self.conn()?;
            let entry = batch.entry();
            // An earlier attempt may have come without that time, and was then tracked.
            if let Some(request) = session
                && let Some(cause) =
                    clients::forgotten_request(conn, entry, session_entries, request, first_attempt_ms)?
            {
                return Ok(Some(cause));
            }
            first_attempts::admit(conn, entry, session_entries, first_attempt_ms)?
        } else if command.tracks_client
            && let Some(request) = session
        {
            clients::admit(self.conn()?, batch.entry(), TrackingLimits::new(session_entries), request)?
        } else {
            return Ok(None);
        };
        match admission {
            Admission::Refused(cause) => return Ok(Some(cause)),
            Admission::Admitted { is_first: true } => self.database_mut()?.host_schema_changed(),
            Admission::Admitted { is_first: false } => {}
        }
        Ok(None)
    }

    /// Determines what an entry has to do, and changes the records of calls that must change whatever its outcome is.
    fn begin_work<'a>(
        &mut self,
        batch: &mut Batch,
        command: &'a Command,
        body: &'a Body,
    ) -> Result<EntryWork<'a>, MachineFault> {
        Ok(match body {
            Body::Call(call) => {
                let route = command.caller.as_ref().and_then(|caller| caller.route.as_deref());
                // A method that answers a route may be called only through that route. The host that took the write
                // checks that too, but it may not have had this module yet.
                if route.is_none()
                    && batch.state().active.as_ref().is_some_and(|active| active.answers_route(&call.method))
                {
                    return Ok(EntryWork::Answered(Err(Cause::Module {
                        code: Code::InvalidArgument,
                        message: route::only_by_route(&call.method),
                    }
                    .into())));
                }
                // A request through a route may have an id. If it was answered before, its receipt has the reply.
                let id = route.filter(|id| !id.is_empty());
                if let Some(id) = id
                    && let Some(reply) = receipts::stored_reply(self.conn()?, id)?
                {
                    return Ok(EntryWork::Answered(Ok(reply)));
                }
                batch.count_command();
                EntryWork::Write(call, id)
            }
            Body::Delivery(delivery) => match self.begin_delivery(batch, delivery, command.epoch)? {
                ControlFlow::Continue(mark) => EntryWork::Delivery(delivery, mark),
                ControlFlow::Break(outcome) => EntryWork::Answered(outcome),
            },
            _ => self.begin_result(batch, body)?.map_or(EntryWork::Other, |result| {
                let payload = result.result().encode_to_vec();
                EntryWork::Result(Box::new(result), payload)
            }),
        })
    }

    /// Records what follows from the outcome of an entry's savepoint. Returns the entry's outcome.
    fn end_work(
        &mut self,
        batch: &mut Batch,
        body: &Body,
        work: EntryWork<'_>,
        outcome: Outcome,
    ) -> Result<Outcome, MachineFault> {
        match (work, &outcome, body) {
            (EntryWork::Result(result, _), ..) => return self.end_result(batch, *result, outcome),
            (EntryWork::Delivery(delivery, mark), ..) => self.end_delivery(batch, delivery, mark, &outcome)?,
            (EntryWork::Write(_, Some(id)), Ok(reply), _) => {
                if receipts::add(self.conn()?, id, batch.meta().time_us, reply)? {
                    self.database_mut()?.host_schema_changed();
                }
            }
            (_, Ok(_), _) => {}
            (_, Err(rejection), Body::FireAlarm(_)) => self.postpone_alarm(batch, rejection)?,
            (_, Err(rejection), _) => self.record_refusal(batch, body, rejection)?,
        }
        Ok(outcome)
    }

    /// Records in the history that the open entry is not run, and returns its outcome.
    fn skip(&self, batch: &Batch, body: &Body) -> Result<Rejection, MachineFault> {
        let what = match body {
            Body::Call(_) | Body::Delivery(_) => "a write",
            Body::EndCalls(_) | Body::HandleResult(_) => "a result",
            Body::FireAlarm(_) => "an alarm",
            Body::RunSql(_) => "a statement",
            _ => "a change of the machine",
        };
        let module = batch.active().map(|active| &active.record);
        let detail = format!("{what} that no host could apply");
        history::add(self.conn()?, batch.meta(), HistoryEvent::EntrySkipped, module, detail)?;
        Ok(Cause::Skipped.into())
    }
}
