//! The report of a command for many machines: equal outcomes once, every machine that has failed, and the exit code.

use std::collections::HashMap;

use serde_json::{Value, json};
use telegraft_cli_base::{
    error_details::WriteEffect,
    failure::{Failure, code_name},
    output::{Output, counted, format_count},
};

/// Maximum number of machines that a success or a question names. A failure names all.
const NAMED_MAX: usize = 10;

/// What a command has done or found in one machine.
pub struct MachineReport {
    text: String,
    json: Value,
}

impl MachineReport {
    /// Machines with the same `text` are reported together, so the text should have neither the machine's name nor a
    /// log index. `json` is an object, usually the one that the command prints for a single machine.
    pub fn new(text: impl Into<String>, json: Value) -> Self {
        Self { text: text.into(), json }
    }

    /// Prints it as the whole output of a command for one machine.
    pub fn print(&self, output: Output) -> Result<(), Failure> {
        if output.json {
            return output.json(&self.json);
        }
        output.line(&self.text);
        Ok(())
    }
}

/// What has become of each machine. Both lists are sorted by the machines' names.
pub struct Outcomes<T> {
    selector: String,
    /// The machines that have succeeded.
    pub done: Vec<(String, T)>,
    /// The machines that have failed.
    pub failed: Vec<(String, Failure)>,
}

impl<T> Outcomes<T> {
    /// Sorts the outcomes of a selector's machines.
    pub fn new(selector: &str, mut all: Vec<(String, Result<T, Failure>)>) -> Self {
        all.sort_by(|(one, _), (other, _)| one.cmp(other));
        let mut done = Vec::new();
        let mut failed = Vec::new();
        for (name, outcome) in all {
            match outcome {
                Ok(value) => done.push((name, value)),
                Err(failure) => failed.push((name.clone(), failure.for_machine(&name))),
            }
        }
        Self { selector: selector.to_owned(), done, failed }
    }

    /// Each machine's outcome.
    pub fn by_name(self) -> HashMap<String, Result<T, Failure>> {
        let failed = self.failed.into_iter().map(|(name, failure)| (name, Err(failure)));
        self.done.into_iter().map(|(name, value)| (name, Ok(value))).chain(failed).collect()
    }

    /// Converts each success, which may turn out to be a failure.
    pub fn and_then<U>(self, mut convert: impl FnMut(&str, T) -> Result<U, Failure>) -> Outcomes<U> {
        let converted = self.done.into_iter().map(|(name, value)| {
            let outcome = convert(&name, value);
            (name, outcome)
        });
        let failed = self.failed.into_iter().map(|(name, failure)| (name, Err(failure)));
        Outcomes::new(&self.selector, converted.chain(failed).collect())
    }

    /// The report for programs. `machines` has an object for each machine: its name, `ok`, and either the keys that
    /// `describe` returns or `error`.
    pub fn to_json(&self, describe: impl Fn(&T) -> Value) -> Value {
        let done = self.done.iter().map(|(name, value)| (name, true, describe(value)));
        let failed =
            self.failed.iter().map(|(name, failure)| (name, false, json!({ "error": failure.details.to_json() })));
        let mut all: Vec<_> = done.chain(failed).collect();
        all.sort_by_key(|(name, ..)| *name);
        let named = |(name, ok, mut object): (&String, bool, Value)| {
            object["machine"] = json!(name);
            object["ok"] = json!(ok);
            object
        };
        json!({
            "selector": self.selector, "succeeded": self.done.len(), "failed": self.failed.len(),
            "machines": all.into_iter().map(named).collect::<Vec<_>>(),
        })
    }

    /// Ends a command that has printed its successes.
    ///
    /// # Errors
    ///
    /// Names every machine that has failed, with its reason. The exit code is 1, whatever the reasons are.
    pub fn into_result(self) -> Result<(), Failure> {
        if self.failed.is_empty() {
            return Ok(());
        }
        let all = counted((self.done.len() + self.failed.len()) as u64, "machine");
        let mut failure = Failure::refused(format!("{} of {all} failed", format_count(self.failed.len() as u64)));
        failure.details.add("failed", self.failed.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>());
        for (first, names) in group_by_key(&self.failed, failure_key) {
            let example = match names.as_slice() {
                [name, _, ..] => format!("\n  for example, {name}: "),
                _ => "\n  ".to_owned(),
            };
            let why = first.message.replace('\n', "\n  ");
            failure.message.push_str(&format!("\n\n{}:{example}{why}", names.join(", ")));
        }
        Err(failure)
    }
}

impl Outcomes<MachineReport> {
    /// Prints the report.
    ///
    /// # Errors
    ///
    /// See [`Self::into_result`].
    pub fn report(self, output: Output) -> Result<(), Failure> {
        self.report_with(json!({}), output)
    }

    /// Like [`Self::report`]. The JSON also gets the keys of the object `more`.
    pub fn report_with(self, more: Value, output: Output) -> Result<(), Failure> {
        if output.json {
            let mut report = self.to_json(|done| done.json.clone());
            if let (Some(report), Value::Object(more)) = (report.as_object_mut(), more) {
                report.extend(more);
            }
            output.json(&report)?;
        } else if !self.done.is_empty() {
            output.line(&self.describe_successes());
        }
        self.into_result()
    }

    /// Lists the reports of the machines that succeeded. Machines whose reports have the same text share one paragraph.
    fn describe_successes(&self) -> String {
        let group = |(done, names): (&MachineReport, Vec<&str>)| {
            let machines = match names.as_slice() {
                [name] => (*name).to_owned(),
                _ => format!("{} ({})", counted(names.len() as u64, "machine"), abbreviate_names(names.into_iter())),
            };
            format!("{machines}:\n  {}", done.text.replace('\n', "\n  "))
        };
        group_by_key(&self.done, |_, done| done.text.clone()).into_iter().map(group).collect::<Vec<_>>().join("\n")
    }
}

/// Groups the machines whose outcomes have the same key. Returns the first outcome and the machines of each group, the
/// largest group first.
fn group_by_key<T>(outcomes: &[(String, T)], key: impl Fn(&str, &T) -> String) -> Vec<(&T, Vec<&str>)> {
    let mut groups = HashMap::new();
    for (name, outcome) in outcomes {
        groups.entry(key(name, outcome)).or_insert_with(|| (outcome, Vec::new())).1.push(name.as_str());
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by(|(_, one), (_, other)| other.len().cmp(&one.len()).then_with(|| one.cmp(other)));
    groups
}

/// A key that is equal for two machines which have failed for the same reason. It leaves out the machine's name, the
/// leader and the log index, which may differ.
fn failure_key(name: &str, failure: &Failure) -> String {
    let details = &failure.details;
    let parts = [
        details.code.map_or("", code_name),
        details.message.as_str(),
        details.applied.as_ref().map_or("", WriteEffect::name),
        details.note.as_deref().unwrap_or_default(),
    ];
    parts.map(|part| part.replace(name, "")).join("\n")
}

/// Joins the first [`NAMED_MAX`] names with commas, and adds the number of the others.
pub fn abbreviate_names<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX) as u64;
    let first = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if more == 0 { first } else { format!("{first} and {} more", format_count(more)) }
}

#[cfg(test)]
mod tests {
    use telegraft_cli_base::failure::FailureKind;

    use super::*;

    /// The machines `v/00` to `v/29`, in reverse order.
    fn outcomes(outcome: impl Fn(u32, &str) -> Result<MachineReport, Failure>) -> Outcomes<MachineReport> {
        let one = |number| {
            let name = format!("v/{number:02}");
            (name.clone(), outcome(number, &name))
        };
        Outcomes::new("v/*", (0..30).rev().map(one).collect())
    }

    #[test]
    fn equal_successes_are_told_once_and_the_usual_one_first() {
        let all =
            outcomes(|number, _| Ok(MachineReport::new(if number == 0 { "odd\none" } else { "usual" }, json!({}))));
        let usual = "v/01, v/02, v/03, v/04, v/05, v/06, v/07, v/08, v/09, v/10 and 19 more";
        assert_eq!(all.describe_successes(), format!("29 machines ({usual}):\n  usual\nv/00:\n  odd\n  one"));
        assert!(all.into_result().is_ok());
    }

    #[test]
    fn every_failed_machine_is_named_and_the_exit_code_is_1() {
        let all = outcomes(|number, name| match number {
            0 => Ok(MachineReport::new("done", json!({ "index": 7 }))),
            1 => Err(Failure::new(FailureKind::Unreachable, "broke")),
            _ => Err(Failure::usage(format!("{name} has no module"))),
        });
        let report = all.to_json(|done| done.json.clone());
        assert_eq!((&report["succeeded"], &report["failed"]), (&json!(1), &json!(29)));
        assert_eq!(report["machines"][0], json!({ "machine": "v/00", "ok": true, "index": 7 }));
        assert_eq!(report["machines"][1], json!({ "machine": "v/01", "ok": false, "error": { "message": "broke" } }));
        let Failure { kind, message, .. } = all.into_result().unwrap_err();
        assert_eq!(kind.exit_code(), 1);
        assert!(message.starts_with("29 of 30 machines failed") && message.ends_with("v/01:\n  broke"), "{message}");
        assert!((1..30).all(|number| message.contains(&format!("v/{number:02}"))), "{message}");
        assert_eq!(message.matches("has no module").count(), 1, "{message}");
    }
}
