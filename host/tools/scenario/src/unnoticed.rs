//! Failures that no step of a scenario sees: those of alarms and of handlers, and crashes that look like refusals.
//! Owns the decision whether such a failure is expected.

use prost::Message as _;
use telegraft_machine::{AlarmKey, MachineReader};
use telegraft_ports::{Cause, MachineFault, Rejection};
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::Entry;

use crate::step_failure::StepFailure;

/// Maximum number of alarms among which the failed one is sought.
const ALARMS_SEARCHED_MAX: usize = 1_000;

/// A failure of the module's code.
#[derive(Clone, Debug)]
pub(crate) struct ModuleFailure {
    /// What has failed, such as "the alarm \"lease\"".
    pub subject: String,
    pub rejection: Rejection,
}

impl ModuleFailure {
    /// The failure in an entry that was rejected, unless that is an ordinary refusal, which its caller gets. `reader`
    /// shows a state shortly after the entry.
    pub(crate) fn of_entry(
        entry: &Entry,
        rejection: &Rejection,
        reader: &MachineReader,
    ) -> Result<Option<Self>, MachineFault> {
        let body = Command::decode(entry.data.clone()).ok().and_then(|command| command.body);
        let subject = match body {
            Some(Body::FireAlarm(_)) => describe_failed_alarm(rejection, reader)?,
            Some(Body::EndCalls(_) | Body::HandleResult(_)) => "the handler of a call's result".to_owned(),
            Some(Body::Call(call)) if is_crash(rejection) => format!("the call {}", call.method),
            Some(Body::Delivery(_)) if is_crash(rejection) => "a call from a machine".to_owned(),
            _ => return Ok(None),
        };
        Ok(Some(Self { subject, rejection: rejection.clone() }))
    }
}

/// Whether the module's code has trapped, exceeded a limit or broken a rule, instead of refusing the call itself.
pub(crate) fn is_crash(rejection: &Rejection) -> bool {
    matches!(
        rejection.cause,
        Cause::Trapped { .. }
            | Cause::LimitReached { .. }
            | Cause::HandedOver { .. }
            | Cause::StatementMemory { .. }
            | Cause::SchemaTooLarge { .. }
            | Cause::DeferredForeignKey
            | Cause::TransactionLost { .. }
            | Cause::RowIdMax
            | Cause::KeyTooLong(_)
            | Cause::RandomNames
            | Cause::BadOutput(_)
            | Cause::BadOutgoing(_)
            | Cause::BadFileUse(_)
            | Cause::BadReply(_)
    )
}

/// An entry does not name its alarm, but an alarm keeps the beginning of its last failure's message.
fn describe_failed_alarm(rejection: &Rejection, reader: &MachineReader) -> Result<String, MachineFault> {
    let (_, _, alarms) = reader.list_alarms(&AlarmKey::FIRST, ALARMS_SEARCHED_MAX)?;
    let message = rejection.message();
    let failed = alarms.iter().find(|alarm| alarm.failures > 0 && message.starts_with(&alarm.failure));
    Ok(failed.map_or_else(|| "an alarm".to_owned(), |alarm| format!("the alarm {:?}", alarm.name)))
}

/// The failures of the modules' code in one seed, and the rejections that its steps have asked for.
#[derive(Debug, Default)]
pub(crate) struct FailureLog {
    pub failures: Vec<ModuleFailure>,
    pub expected_rejections: Vec<Rejection>,
}

impl FailureLog {
    /// Fails at the first failure that no step has asked for, and whose description has none of the `expected_texts`.
    pub(crate) fn check(&self, expected_texts: &[String]) -> Result<(), StepFailure> {
        for ModuleFailure { subject, rejection } in &self.failures {
            let description = format!("{subject} has failed: {}", rejection.message());
            if self.expected_rejections.contains(rejection)
                || expected_texts.iter().any(|text| description.contains(text))
            {
                continue;
            }
            let what = format!(
                "{description}\n  what to do: correct the module. If this failure is intended, add a part of its text \
                 to expected_failures at the top of the scenario"
            );
            let step = "a failure that no step expects".to_owned();
            return Err(StepFailure { line: None, step, what, expected: None, actual: None, mistake: false });
        }
        Ok(())
    }
}
