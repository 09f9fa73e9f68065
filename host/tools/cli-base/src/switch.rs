//! Activations and rollbacks. A migration may take longer than a host waits for a write (`requests.timeout_max`). The
//! command then waits for the result to appear in the machine's history.

use std::time::Duration;

use telegraft_proto::v1::{
    ActivateModule, ActivatedModule, GetHistory, HistoryEntry, ListModules, ModuleInfo, RollbackModule, RolledBack,
    detail_part::Part,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use crate::{
    connect::Connection,
    error_details::{Cause, Reason, WriteEffect},
    failure::{Failure, may_have_been_done, was_rejected},
    older_hosts,
    operation::Operation,
    safe_text::marked_lines,
};

/// Default time limit of a switch. An activation waits until every host has compiled the module, and both may migrate
/// all data.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval at which the history is read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of the history's newest entries that are searched for the result.
const ENTRIES_MAX: u32 = 100;

/// How the command has learned the result of a switch.
enum SwitchOutcome<T> {
    /// The host has replied with success.
    Replied(T),
    /// The host stopped waiting, and the result was found in the history later. It may be a refusal.
    Recorded(Box<RecordedSwitch>),
}

/// The result of a switch, as the machine's history has it.
struct RecordedSwitch {
    entry: HistoryEntry,
    /// The module that the entry names; `None` if the host does not list it.
    module: Option<ModuleInfo>,
}

/// Switches the machine to a module.
///
/// # Errors
///
/// Returns the cluster's refusal, or says that the outcome is unknown.
pub async fn activate(
    connection: &Connection,
    digest: &str,
    reuse: bool,
    allowed_losses: Vec<String>,
) -> Result<ActivatedModule, Failure> {
    let message = ActivateModule {
        machine: connection.machine.clone(),
        digest: digest.to_owned(),
        reuse,
        allowed_losses,
        ..ActivateModule::default()
    };
    let call = async { connection.modules().activate(connection.request_within(message, SWITCH_TIMEOUT)).await };
    let operation = Operation::in_machine(&connection.machine, "activating the module", "machine history");
    let is_result = |entry: &HistoryEntry| {
        matches!(&*entry.what, "activated" | "activation-refused") && entry.digest.starts_with(digest)
    };
    let outcome = operation.wait(call_and_await_result(connection, call, is_result)).await;
    match outcome.map_err(|status| switch_failure(&operation, connection, &status))? {
        SwitchOutcome::Replied(activated) => Ok(activated),
        SwitchOutcome::Recorded(recorded) => {
            check_not_refused(&recorded.entry, "the activation")?;
            Ok(ActivatedModule { index: recorded.entry.index, module: recorded.module, pending_work: None })
        }
    }
}

/// Rolls back from the module with the digest `from`, or from the active one if that is empty.
///
/// # Errors
///
/// Returns the cluster's refusal, or says that the outcome is unknown.
pub async fn roll_back(
    connection: &Connection,
    from: &str,
    discards: bool,
    allowed_losses: Vec<String>,
) -> Result<RolledBack, Failure> {
    let machine = connection.machine.clone();
    let message =
        RollbackModule { machine, discard_since_activation: discards, from_digest: from.to_owned(), allowed_losses };
    let call = async { connection.modules().rollback(connection.request_within(message, SWITCH_TIMEOUT)).await };
    let mut operation = Operation::in_machine(&connection.machine, "rolling back", "machine history");
    if !from.is_empty() {
        operation = operation.and_advise(&format!("Or repeat it with --from {from:.12}, which never rolls back twice"));
    }
    let is_result = |entry: &HistoryEntry| matches!(&*entry.what, "rolled-back" | "rollback-refused");
    let outcome = operation.wait(call_and_await_result(connection, call, is_result)).await.map_err(|status| {
        let mut failure = switch_failure(&operation, connection, &status);
        if discards && was_rejected(&status) {
            failure.message.push_str(
                "\n  what to do: try without --discard-since-activation; that works if the previous module can use the data \
                 unchanged, or if the active one can migrate it back",
            );
        }
        failure
    })?;
    match outcome {
        SwitchOutcome::Replied(rolled_back) => Ok(rolled_back),
        SwitchOutcome::Recorded(recorded) => {
            check_not_refused(&recorded.entry, "the rollback")?;
            Ok(rollback_reply(*recorded))
        }
    }
}

/// The failure of a switch. If a migration has failed, the message also names the command that explains its entry.
fn switch_failure(operation: &Operation, connection: &Connection, status: &Status) -> Failure {
    let failure = operation.failure(status);
    if failure.details.cause == Some(Cause::MigrationFailed) {
        failure.with_entry(&connection.machine)
    } else {
        failure
    }
}

/// Makes the call of a switch. If the host stops waiting before this command does, polls the history for the first new
/// entry that satisfies `is_result`.
async fn call_and_await_result<T>(
    connection: &Connection,
    call: impl Future<Output = Result<Response<T>, Status>>,
    is_result: impl Fn(&HistoryEntry) -> bool,
) -> Result<SwitchOutcome<T>, Status> {
    // Only entries after this index can be the result. Without it, an old entry could be mistaken for one.
    let index_before = history(connection, 1).await.map(|newest| newest.first().map_or(0, |entry| entry.index));
    let started_at = Instant::now();
    let status = match call.await {
        Ok(reply) => return Ok(SwitchOutcome::Replied(reply.into_inner())),
        Err(status) => status,
    };
    let is_under_way = status.code() == Code::DeadlineExceeded && may_have_been_done(&status);
    if !is_under_way {
        return Err(status);
    }
    let Some(index_before) = index_before else { return Err(status) };
    let result = async {
        loop {
            let oldest_first = history(connection, ENTRIES_MAX).await.into_iter().flatten().rev();
            if let Some(entry) = oldest_first.filter(|entry| entry.index > index_before).find(&is_result) {
                return entry;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let time_left = connection.timeout.or(SWITCH_TIMEOUT).saturating_sub(started_at.elapsed());
    let entry = timeout(time_left, result).await.map_err(|_| status)?;
    let listed =
        connection.modules().list(connection.request(ListModules { machine: connection.machine.clone() })).await;
    let module = listed.into_iter().flat_map(|list| list.into_inner().modules).find(|one| one.digest == entry.digest);
    Ok(SwitchOutcome::Recorded(Box::new(RecordedSwitch { entry, module })))
}

/// The newest entries of the history, the newest first. `None` if the call fails.
async fn history(connection: &Connection, limit: u32) -> Option<Vec<HistoryEntry>> {
    let request = connection.request(GetHistory { machine: connection.machine.clone(), limit });
    Some(connection.machines().history(request).await.ok()?.into_inner().entries)
}

/// Fails if an entry of the history records a refusal. `what` is "the activation" or "the rollback".
fn check_not_refused(entry: &HistoryEntry, what: &str) -> Result<(), Failure> {
    if matches!(&*entry.what, "activated" | "rolled-back") {
        return Ok(());
    }
    let index = entry.index;
    let why = marked_lines(&entry.detail);
    let mut failure = Failure::refused(format!(
        "{what} was refused at log index {index}: {why}\n  If an earlier command was still under way, this may be its result, \
         and this one may follow: see `telegraft machine history`"
    ));
    failure.details.reason = Some(Reason::Rejected);
    // The entry may be the result of an earlier command, in which case this one can still take effect.
    failure.details.applied = Some(WriteEffect::Unknown);
    Err(failure)
}

/// Reconstructs the reply of a rollback from its entry in the history.
fn rollback_reply(RecordedSwitch { entry, module }: RecordedSwitch) -> RolledBack {
    let data = older_hosts::rollback_data(&entry).to_owned();
    let mut done = RolledBack { module, index: entry.index, data, ..RolledBack::default() };
    for part in entry.parts.into_iter().filter_map(|part| part.part) {
        match part {
            Part::Digest(digest) => done.from_digest = digest,
            Part::Count(writes) => done.commands_lost = writes,
            Part::Words(_) | Part::Bytes(_) => {}
        }
    }
    done
}
