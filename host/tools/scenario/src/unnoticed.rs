//! Failures that no step of a scenario sees: those of alarms and of handlers, and crashes that look like refusals.
//! Owns the decision whether such a failure is expected, a warning or an error.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use prost::Message as _;
use serde::Deserialize;
use telegraft_machine::{AlarmKey, MachineReader};
use telegraft_ports::{Cause, MachineFault, Rejection};
use telegraft_proto::internal::{Command, command::Body};
use telegraft_raft::Entry;

use crate::step_failure::StepFailure;

/// Maximum number of alarms among which the failed one is sought.
const ALARMS_SEARCHED_MAX: usize = 1_000;

/// What an unnoticed failure means for a scenario: its key `checks`.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Checks {
    /// It is a warning.
    Warn,
    /// It fails the seed.
    Strict,
}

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

/// Maximum number of warnings that are kept. Their texts may contain ids that differ with each seed.
const WARNINGS_MAX: usize = 10;

/// The warnings of all seeds that a scenario has played.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<BTreeSet<String>>);

impl Warnings {
    /// Keeps the first ones in alphabetical order, so that the result does not depend on which seed ends first.
    pub(crate) fn add(&self, new_warnings: BTreeSet<String>) {
        let mut warnings = self.0.lock();
        warnings.extend(new_warnings);
        while warnings.len() > WARNINGS_MAX {
            warnings.pop_last();
        }
    }

    pub(crate) fn texts(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}

impl Clone for Warnings {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.0.lock().clone()))
    }
}

/// How a scenario treats failures that no step expects.
#[derive(Clone, Debug, Default)]
pub(crate) struct FailurePolicy {
    /// `None` means warnings, because scenarios of earlier releases pass with such failures.
    pub checks: Option<Checks>,
    /// A failure is expected if its description contains one of these texts.
    pub expected_texts: Vec<String>,
}

impl FailurePolicy {
    /// Returns the warnings about a seed's failures.
    ///
    /// # Errors
    /// With strict checks, the first failure that is not expected.
    pub(crate) fn judge(&self, log: &FailureLog) -> Result<BTreeSet<String>, StepFailure> {
        let mut warnings = BTreeSet::new();
        for ModuleFailure { subject, rejection } in &log.failures {
            let description = format!("{subject} has failed: {}", rejection.message());
            if log.expected_rejections.contains(rejection)
                || self.expected_texts.iter().any(|text| description.contains(text))
            {
                continue;
            }
            if self.checks == Some(Checks::Strict) {
                let what = format!(
                    "{description}\n  what to do: correct the module. If this failure is intended, add a part of its \
                     text to expected_failures at the top of the scenario"
                );
                let step = "a failure that no step expects".to_owned();
                return Err(StepFailure { line: None, step, what, expected: None, actual: None, mistake: false });
            }
            warnings.insert(description);
        }
        Ok(warnings)
    }
}
