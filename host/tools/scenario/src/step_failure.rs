//! [`StepFailure`]: why a seed of a scenario has failed.

use telegraft_ports::chain;

use crate::failure::Failure;

/// The failure of a step, in the terms of the scenario's file.
#[derive(Clone, Debug)]
pub struct StepFailure {
    /// The step's line; `None` if no single step is the cause. The first line is 1.
    pub line: Option<usize>,
    /// A description of the step.
    pub step: String,
    /// What is wrong.
    pub what: String,
    /// The expected result, if there is one.
    pub expected: Option<String>,
    /// The actual result, if there is one.
    pub actual: Option<String>,
    /// Whether the file is wrong, not the module: a request cannot be encoded.
    pub mistake: bool,
}

impl StepFailure {
    /// Reports a `failure` that has no expected and actual result. `line` is `None` if no single step is the cause.
    pub(crate) fn from_failure(line: Option<usize>, step: &str, failure: &Failure) -> Self {
        let mistake = matches!(failure, Failure::BadCall(_));
        StepFailure { line, step: step.to_owned(), what: chain(failure), expected: None, actual: None, mistake }
    }
}
